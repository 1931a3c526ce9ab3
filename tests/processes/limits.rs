//! Limits for keyspaces and users.

#![allow(clippy::unwrap_used)]

use std::path::Path;

use crate::support::{self, Rig, run, try_run, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_full_keyspace_refuses_puts_until_keys_are_deleted() {
    let rig = Rig::start(&[]).await;
    let nodes = &rig.endpoints();
    assert_eq!(try_run(nodes, "keyspace limit orders --bytes 1KiB").await.unwrap_err().0, 4);
    run(nodes, "keyspace create orders").await;
    run(nodes, "keyspace limit orders --bytes 1KiB").await;
    assert!(run(nodes, "placement settings").await.contains("keyspace_bytes.orders"));
    run(nodes, &format!("put --keyspace orders large {}", "x".repeat(2_000))).await;
    let put = async || try_run(nodes, "put --keyspace orders small 1 -o json").await;
    until("puts are refused", async || put().await.is_err_and(|(_, error)| error.contains("KEYSPACE_FULL")))
        .await;
    until("other keys are accepted", async || try_run(nodes, "put other 1").await.is_ok()).await;
    run(nodes, "delete --keyspace orders large").await;
    until("puts are accepted", async || put().await.is_ok()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_above_its_rate_is_refused_and_others_are_not() {
    let directory = tempfile::tempdir().unwrap();
    let certs = directory.path().join("certs");
    let mut rig = Rig::new(Path::new(env!("CARGO_BIN_EXE_quorate")), directory.path(), &[]);
    let (node, shown) = (&rig.processes.client_address(0), certs.display());
    run(node, &format!("cert node n1 n2 n3 --dir {shown}")).await;
    run(node, &format!("cert client alice bob --dir {shown}")).await;
    support::tls::use_certificates(&mut rig, &certs, "bob");
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    let by =
        async |name: &str, words: &str| try_run(node, &format!("{words} --tls-dir {shown}/{name}")).await;
    by("n1", "role set all --prefix k --read --write").await.unwrap();
    for user in ["alice", "bob"] {
        by("n1", &format!("user create {user} --role all --certificate {user}")).await.unwrap();
    }
    by("n1", "user limit alice --operations-per-second 1").await.unwrap();
    let is_refused = async |name| {
        let reads =
            futures::future::join_all([(); 5].map(|()| by(name, "scan --prefix k --timeout 1s -o json")))
                .await;
        reads.into_iter().any(|read| read.is_err_and(|(_, error)| error.contains("OVERLOADED")))
    };
    until("alice is refused", async || is_refused("alice").await).await;
    assert!(!is_refused("bob").await);
    by("n1", "user limit alice --operations-per-second 0").await.unwrap();
    until("alice is accepted", async || !is_refused("alice").await).await;
}
