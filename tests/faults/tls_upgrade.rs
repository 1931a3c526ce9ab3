//! A cluster of the last release with TLS and users is upgraded and gets a second certificate, while that release's commands write.

use std::cell::Cell;
use std::path::Path;

use crate::support::site::Site;
use crate::support::tls::use_certificates;
use crate::support::{READY, Rig};
use crate::upgrade::{BEFORE_0_7, earlier_program, release_of};

#[tokio::test(flavor = "multi_thread")]
async fn earlier_commands_work_with_a_second_certificate_and_with_backups_of_users() {
    let Some(earlier) = earlier_program() else {
        return;
    };
    let site = Site::create();
    let dir = site.directory.path();
    site.run("quorate cert node n1 n2 n3 && company-cert kv ec /CN=kv serverAuth DNS:kv.example.com").await;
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
    let has_users = !BEFORE_0_7.contains(&release_of(&earlier).await.as_str());
    let printed = site.run(&format!("{new} backup create before 2>&1")).await;
    assert_eq!(printed.contains("the backup lacks the users"), !has_users, "{printed}");
    site.expect("quorate backup list before -o json", 0, &format!(r#""users":{has_users}"#)).await;

    let is_upgraded = Cell::new(false);
    let upgrade = async {
        restart_with_second_certificate(&mut rig, dir).await;
        is_upgraded.set(true);
    };
    let write = async {
        while !is_upgraded.get() {
            site.run(&format!("{old} put greeting hello")).await;
        }
    };
    tokio::join!(upgrade, write);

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

async fn restart_with_second_certificate(rig: &mut Rig, dir: &Path) {
    let dir = dir.display();
    rig.processes.use_binary(Path::new(env!("CARGO_BIN_EXE_quorate")));
    for node in 0..3 {
        rig.processes.terminate(node, READY).await.unwrap();
        rig.processes.set_arguments(
            node,
            &[&format!("--tls-dir={dir}/certs/n{}", node + 1), &format!("--external-tls-dir={dir}/kv")],
        );
        rig.processes.start(node).unwrap();
        rig.ready(&[0, 1, 2]).await;
    }
}
