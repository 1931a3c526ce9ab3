//! After the manual's restore and promotion, all callers have their former rights, with their former credentials.

use crate::support::manual::{blocks, read};
use crate::support::site::Site;

const CERTIFICATES: &str = "
quorate cert node n1
quorate cert client tenant former stranger standby reader
mkdir eu us && cp -r certs/standby eu && cp -r certs/n1 us";

const USERS: &str = "
export QUORATE_TLS_DIR=certs/n1
quorate put shop/a 1 && quorate put tenant/a 2 && quorate put secret 3
quorate role set shop --prefix shop/ --read --write
quorate role set tenant --prefix tenant/ --read
quorate role set admin --level admin
quorate role set reader --all-keys --read --level operate
quorate user create shop --role shop --token > shop.token
echo 'correct horse' | quorate user create password-user --role shop --password
quorate user create tenant --role tenant --certificate tenant
quorate user create standby --role admin --certificate standby
quorate user create reader --role reader --certificate reader
quorate user create former --certificate former && quorate user delete former";

/// Prints what each caller gets.
const REQUESTS: &str = r#"
for caller in 'certs --access-token-file shop.token' certs/tenant certs/former certs/stranger; do
    for key in shop/a tenant/a secret; do quorate get $key --tls-dir $caller || echo $?; done
    quorate put shop/b 4 --tls-dir $caller > /dev/null || echo $?
done
curl -s --cacert certs/ca.crt -d '{"name": "password-user", "password": "correct horse"}' \
    https://NODE:2379/v3/auth/authenticate | grep -o 'qt_[0-9a-f]*'"#;

async fn source() -> Site {
    let mut site = Site::create();
    site.run(CERTIFICATES).await;
    site.start("eu1", "--tls-dir ./certs/n1").await;
    site.run(USERS).await;
    site
}

async fn answers(site: &Site, node: &str) -> String {
    site.run(&REQUESTS.replace("NODE", node)).await
}

fn documented(page: &str) -> String {
    let page = read(page);
    blocks(&page, "sh")
        .into_iter()
        .find(|block| block.contains("--users"))
        .unwrap()
        .replace("/backups", "backups")
}

/// Tries to read a foreign key with these certificates, during some work and once after it.
async fn with_intruders<T>(site: &Site, intruders: &[&str], work: impl Future<Output = T>) -> T {
    let attempt = async || {
        for name in intruders {
            assert_ne!(
                site.try_run(&format!("quorate get secret --follower --tls-dir certs/{name}")).await.0,
                0,
                "{name} has read the key"
            );
        }
    };
    let result = tokio::select! {
        result = work => result,
        never = async { loop { attempt().await } } => never,
    };
    attempt().await;
    result
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_keep_their_rights_after_a_restore() {
    let mut site = source().await;
    site.run("quorate user delete certified --tls-dir certs/n1 && quorate backup new-key backup.keys").await;
    let before = answers(&site, "eu1").await;
    site.run("quorate backup create backups --key-file backup.keys --tls-dir certs/reader").await;
    site.expect("cat backups/*/*/manifest.json", 0, r#""users": "","#).await;
    site.expect("quorate backup list backups -o json", 0, r#""users":true"#).await;
    site.kill_first();

    site.start("us1", "--tls-dir ./us/n1").await;
    let restore = documented("docs/backup.md");
    site.expect(
        &restore.replace("--users", "--users --dry-run"),
        0,
        "user standby: level admin, roles: admin",
    )
    .await;
    let (_, refusal) = site.try_run(&restore.replace("certs/n1", "certs/stranger")).await;
    assert!(refusal.contains("level admin; nothing was changed"), "{refusal}");

    with_intruders(&site, &["tenant", "former"], site.expect(&restore, 0, "restored 5 users and 4 roles"))
        .await;
    assert_eq!(answers(&site, "us1").await, before);
    site.expect(&restore.replace("--users", "--only-users"), 3, "add --again").await;
    let restore = restore.replace("--users", "--users --again");
    site.expect(&restore, 0, "restored 0 users and 0 roles; kept 5").await;
    site.expect(&restore.replace("--users", "--only-users -o json"), 0, r#""kept":5"#).await;

    let older = "--only-users --backup $(find . -type d -name '20*Z-*' -printf '%f\\n' | sort | head -1)";
    site.expect(&restore.replace("--users", older), 0, "deleted after this backup return").await;

    site.run("quorate backup create own --tls-dir certs/n1 && quorate user delete shop --tls-dir certs/n1")
        .await;
    site.run("quorate backup create own --tls-dir certs/n1").await;
    let older = "quorate restore own --users --backup $(ls own/* | head -1) --tls-dir certs/n1";
    site.expect(older, 0, "restored 0 users").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn certificates_of_users_that_are_not_restored_are_refused() {
    let mut site = source().await;
    site.run("quorate user create certified --tls-dir certs/n1").await;
    site.run("quorate backup create backups --tls-dir certs/reader").await;
    site.run("quorate backup create shop --prefix shop/ --tls-dir certs/reader").await;

    site.start("us1", "--tls-dir ./us/n1").await;
    site.expect("quorate restore shop --users --tls-dir us/n1", 3, "has no users").await;
    for place in ["backups", "shop"] {
        site.expect(&format!("quorate restore {place} --tls-dir us/n1"), 3, "or add --accept-open").await;
    }
    site.expect("quorate get shop/a --tls-dir certs/stranger", 4, "").await;
    site.run("quorate user create certified --tls-dir us/n1").await;
    site.run("export QUORATE_TLS_DIR=us/n1; quorate role set tenant --all-keys --read; quorate user create reader --token").await;
    site.expect("quorate restore shop --accept-open --tls-dir us/n1", 0, "restored 1 record").await;

    let restore =
        site.expect("quorate restore backups --users --again --tls-dir us/n1", 1, "user tenant is skipped");
    with_intruders(&site, &["tenant", "reader", "former"], restore).await;
    site.expect("quorate get secret --tls-dir certs/stranger", 0, "3").await;

    site.run("quorate user delete certified --tls-dir us/n1").await;
    site.expect("quorate restore backups --only-users --again --tls-dir us/n1", 1, "this one refuses them")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn callers_keep_their_rights_after_a_promotion() {
    let mut site = source().await;
    let before = answers(&site, "eu1").await;
    site.start("us1", "--tls-dir ./us/n1").await;
    site.run("quorate user create local --token --tls-dir us/n1").await;

    let _run = site.spawn(&documented("docs/standby.md"));
    let first_copy =
        site.until("quorate standby status --tls-dir us/n1 | grep 'behind; users were last compared'");
    with_intruders(&site, &["tenant", "former"], first_copy).await;

    site.run("quorate get secret --follower --tls-dir certs/reader && quorate user delete reader --endpoints eu1:7400 --tls-dir certs/n1").await;
    site.until("quorate get secret --follower --tls-dir certs/reader 2>&1 | grep 'the user was deleted'")
        .await;

    site.kill_first();
    site.expect("quorate standby promote --wait 2s --tls-dir us/n1", 0, "users were last compared").await;
    assert_eq!(answers(&site, "us1").await, before);
    site.expect("quorate user list --tls-dir us/n1", 0, "local").await;
    site.expect("quorate scan --tls-dir us/n1 | grep standby/", 1, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_planned_promotion_takes_the_last_change_of_users_along_and_ends_them_in_the_source() {
    let mut site = source().await;
    site.start("us1", "--tls-dir ./us/n1").await;
    let _run = site.spawn(&documented("docs/standby.md"));
    site.until("quorate standby status --tls-dir us/n1 | grep 'behind; users were last compared'").await;

    let in_source = "--endpoints eu1:7400 --tls-dir certs/n1 --timeout 3s";
    site.run(&format!("quorate user delete reader {in_source}")).await;
    let source = "--source eu1:7400 --source-tls-dir certs/n1";
    let promote =
        format!("quorate standby promote --planned --close-source {source} --wait 30s --tls-dir us/n1");
    site.expect(&promote, 0, "users are copied up to the closure").await;

    site.expect("quorate user list --tls-dir us/n1 | grep '^reader'", 1, "").await;
    site.expect(&format!("quorate user delete shop {in_source}"), 2, "it is closed").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_without_users_copies_only_while_it_refuses_strangers() {
    let mut site = source().await;
    site.start("us1", "--tls-dir ./us/n1").await;
    let run = documented("docs/standby.md").replace("--users", "");
    site.expect(&run, 3, "or add --accept-open").await;
    let without_tls = format!(
        "{} 2>&1 | grep 'use --source-tls-dir'",
        run.trim().replace("--source-tls-dir eu/standby", "")
    );
    site.run(&without_tls).await;

    site.run("quorate user delete certified --tls-dir us/n1").await;
    let _run = site.spawn(&documented("docs/standby.md").replace("--users", "2> run.log"));
    let first_copy = site.until("quorate standby status --tls-dir us/n1 | grep behind");
    with_intruders(&site, &["tenant", "stranger"], first_copy).await;

    site.run("quorate user create certified --tls-dir us/n1").await;
    site.until("grep 'the copying has stopped' run.log").await;
}
