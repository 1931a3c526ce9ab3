//! A cluster of the last release with TLS and users is upgraded and gets a second certificate, while that release's commands write.
//! A certificate without a user is refused all the time.

use std::cell::Cell;
use std::path::Path;

use crate::support::site::Site;
use crate::support::tls::use_certificates;
use crate::support::{READY, Rig};
use crate::upgrade::earlier_program;

#[tokio::test(flavor = "multi_thread")]
async fn users_outlast_an_upgrade_and_a_certificate_without_a_user_stays_refused() {
    let Some(earlier) = earlier_program() else {
        return;
    };
    let site = Site::create();
    let dir = site.directory.path();
    site.run("quorate cert node n1 n2 n3 && company-cert kv ec /CN=kv serverAuth DNS:kv.example.com").await;
    site.run("quorate cert client shop stranger").await;
    let mut rig = Rig::new(&earlier, dir, &[]);
    use_certificates(&mut rig, &dir.join("certs"), "n1");
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;

    let options = format!("--endpoints {} --timeout 60s", rig.endpoints());
    let old = format!("{} {options} --tls-dir certs/n1", earlier.display());
    let new = format!("quorate {options} --tls-dir certs/n1");
    site.run(&format!(
        "{old} role set all --all-keys --read && {old} user create ann --role all --token > token"
    ))
    .await;
    site.run(&format!(
        "{old} role set shop --prefix shop/ --write && {old} user create shop --role shop --certificate shop"
    ))
    .await;
    let printed = site.run(&format!("{new} backup create before 2>&1")).await;
    assert!(!printed.contains("the backup lacks the users"), "{printed}");
    site.expect("quorate backup list before -o json", 0, r#""users":true"#).await;

    let is_upgraded = Cell::new(false);
    let upgrading = async {
        upgrade(&mut rig, &site).await;
        is_upgraded.set(true);
    };
    let write = async {
        while !is_upgraded.get() {
            site.run(&format!("{old} put greeting hello")).await;
            site.run(&format!("{} {options} --tls-dir certs/shop put shop/a 1", earlier.display())).await;
        }
    };
    tokio::join!(upgrading, write);

    site.expect(
        &format!("{new} backup create after && quorate backup list after -o json"),
        0,
        r#""users":true"#,
    )
    .await;
    site.run(&format!("{old} delete greeting && {old} restore after")).await;
    let get = format!(
        "quorate {options} get greeting --tls-dir company --tls-name kv.example.com --access-token-file token"
    );
    site.expect(&get, 0, "hello").await;
}

async fn upgrade(rig: &mut Rig, site: &Site) {
    let dir = site.directory.path();
    rig.processes.use_binary(Path::new(env!("CARGO_BIN_EXE_quorate")));
    for node in 0..3 {
        restart_with_second_certificate(rig, dir, node).await;

        let address = rig.processes.client_address(node);
        let put = format!("quorate put a 1 --endpoints {address} --timeout 60s --tls-dir certs/stranger");
        site.run(&format!("{put} 2>&1 | grep 'stranger belongs to no user'")).await;
    }
}

async fn restart_with_second_certificate(rig: &mut Rig, dir: &Path, node: usize) {
    let own = format!("--tls-dir={}/certs/n{}", dir.display(), node + 1);
    let external = format!("--external-tls-dir={}/kv", dir.display());
    rig.processes.terminate(node, READY).await.unwrap();
    rig.processes.set_arguments(node, &[own.as_str(), external.as_str()]);
    rig.processes.start(node).unwrap();
    rig.ready(&[0, 1, 2]).await;
}
