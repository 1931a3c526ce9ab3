//! Tokens are replaced while their clients run, and nodes warn before the last one ends.

use std::time::Duration;

use quorate::client::{Kv, Options};
use tokio::time::Instant;

use crate::support::site::Site;

const AS_ROOT: &str = "--tls-dir certs/n1";

async fn start() -> Site {
    let mut site = Site::create();
    site.run("quorate cert node n1").await;
    site.start("n1", "--tls-dir ./certs/n1").await;
    site.run(&format!("quorate role set all --all-keys --read --write --level view {AS_ROOT}")).await;
    site.run(&format!("quorate user create shop --role all --token --expires 1h {AS_ROOT} > token")).await;
    site
}

/// Reads often enough to use a stream, and for long enough that the client reads its file again.
async fn keep_reading(kv: &Kv) {
    let began = Instant::now();
    while began.elapsed() < Duration::from_millis(1_200) {
        kv.get("a".into(), Default::default()).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_and_watches_outlive_the_token_in_their_file() {
    let site = start().await;
    let directory = site.directory.path();
    let options = Options::default().tls_dir(directory.join("certs")).token_file(directory.join("token"));
    let kv = Kv::connect_with(&site.with_real_addresses("n1:7400"), options).unwrap();
    let _watch = site.spawn("quorate watch a -o json --tls-dir certs --access-token-file token > seen");
    site.until("grep resolved seen").await;

    site.run(&format!("quorate user token shop {AS_ROOT} > new")).await;
    for damage in ["mv token old", ": > token", "head -c 40 new > token"] {
        site.run(damage).await;
        keep_reading(&kv).await;
    }

    let revoke = |file: &str| {
        format!("quorate user revoke shop $(printf %s $(cat {file}) | sha256sum | head -c 8) {AS_ROOT}")
    };
    let replace = format!("cp new token; {}; quorate put a later {AS_ROOT}", revoke("old"));
    tokio::join!(site.run(&replace), keep_reading(&kv));
    keep_reading(&kv).await;
    site.until("grep later seen").await;

    site.run(&revoke("new")).await;
    let refusal = kv.get("a".into(), Default::default()).await.err().unwrap().to_string();
    assert!(refusal.contains("unknown or was deleted"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn doctor_and_a_metric_report_the_end_of_a_last_token() {
    let site = start().await;
    let metrics = "curl -sS --cacert certs/ca.crt --oauth2-bearer $(cat token) https://n1:7402/metrics";
    site.run(&format!("quorate user create brief --token --expires 1s {AS_ROOT}")).await;
    site.until(&format!("{metrics} | grep '^quorate_token_renewals_due 1'")).await;
    let doctor = "quorate doctor --duration 1s --tls-dir certs --access-token-file token";
    site.expect(doctor, 1, "The last token of user brief").await;

    site.run(&format!("quorate user token brief --expires 1h {AS_ROOT}")).await;
    site.until(&format!("{metrics} | grep '^quorate_token_renewals_due 0'")).await;
}
