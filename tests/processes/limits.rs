//! Limits for keyspaces and users.

#![allow(clippy::unwrap_used)]

use std::path::Path;

use quorate::wire::proto::etcd::kv_client::KvClient;
use quorate::wire::proto::etcd::maintenance_client::MaintenanceClient;
use quorate::wire::proto::etcd::{AlarmRequest, CompactionRequest, PutRequest};

use crate::etcd;
use crate::support::{self, Rig, new_id, run, try_run, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_full_keyspace_refuses_puts_until_keys_are_deleted() {
    let rig = Rig::start(&[]).await;
    let nodes = &rig.endpoints();
    assert_eq!(try_run(nodes, "keyspace limit orders --bytes 1KiB").await.unwrap_err().0, 4);
    run(nodes, "keyspace create orders").await;
    run(nodes, "keyspace limit orders --bytes 1KiB").await;
    assert!(run(nodes, "placement settings").await.contains("keyspace_bytes.orders"));
    run(nodes, &format!("put --keyspace orders large {}", "x".repeat(2_000))).await;
    let put = async || try_run(nodes, &format!("put --keyspace orders {} 1 -o json", new_id())).await;
    until("puts are refused", async || put().await.is_err_and(|(_, error)| error.contains("KEYSPACE_FULL")))
        .await;
    until("other keys are accepted", async || try_run(nodes, "put other 1").await.is_ok()).await;
    run(nodes, "delete --keyspace orders --all").await;
    until("puts are accepted", async || put().await.is_ok()).await;
}

/// The size and the limit of the only keyspace.
async fn usage(nodes: &str) -> (u64, Option<u64>) {
    let list: serde_json::Value = serde_json::from_str(&run(nodes, "keyspace list -o json").await).unwrap();
    (list["keyspaces"][0]["bytes"].as_u64().unwrap(), list["keyspaces"][0]["limit_bytes"].as_u64())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_keyspace_accepts_writes_that_need_no_more_space() {
    let rig = Rig::start(&[]).await;
    let (nodes, directory) = (&rig.endpoints(), tempfile::tempdir().unwrap());
    run(nodes, "keyspace create jobs").await;
    run(nodes, "shard split --at jobs/m").await;
    run(nodes, "put jobs/done 9").await;
    run(nodes, "put jobs/lock mine --ttl 5m").await;
    for job in 1..=4 {
        run(nodes, &format!("put jobs/queue/{job} {}", "x".repeat(1_000))).await;
    }
    run(nodes, "keyspace limit jobs --bytes 1KiB").await;
    let is_refused =
        |answer: Result<String, (i32, String)>| answer.is_err_and(|(_, it)| it.contains("its limit"));
    for shard in ["jobs/a", "jobs/z"] {
        let put = async || try_run(nodes, &format!("put {shard}{} 1", new_id())).await;
        until("new keys are refused", async || is_refused(put().await)).await;
    }
    let txn = async |lines: &str| {
        let file = directory.path().join("txn");
        std::fs::write(&file, lines).unwrap();
        try_run(nodes, &format!("txn --keyspace jobs {}", file.display())).await
    };
    run(nodes, "cas jobs/lock mine --expect mine --ttl 5m").await;
    run(nodes, "put jobs/queue/1 cancelled").await;
    run(nodes, "add jobs/done 1").await;
    txn("put finished/2 yes\ndelete queue/2").await.unwrap();
    assert!(is_refused(txn("put finished/5 yes\ndelete queue/5").await));
    assert!(is_refused(try_run(nodes, "put jobs/lock longer").await));
    assert!(is_refused(try_run(nodes, "add jobs/failed 1").await));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_size_of_a_keyspace_is_right_after_splits_during_writes() {
    let rig = Rig::start_nodes(1, &[]).await;
    let nodes = &rig.endpoints();
    run(nodes, "keyspace create logs").await;
    let writes = run(nodes, "bench put --prefix logs/a --keys 100000 --clients 8 --duration 3s");
    let splits = async {
        until("keys are written", async || !run(nodes, "scan --prefix logs/ --limit 1").await.is_empty())
            .await;
        run(nodes, "shard split --at logs/z --at logs/y --at logs/x --at logs/w").await;
    };
    tokio::join!(writes, splits);
    run(nodes, "delete --keyspace logs --all").await;
    run(nodes, "put logs/key value").await;
    until("one key is counted", async || usage(nodes).await == (13, None)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_current_keys_of_etcd_clients_count_and_monitoring_shows_them() {
    let rig = etcd::start(1).await;
    let (nodes, channel) = (&rig.endpoints(), etcd::connect(&rig.processes.etcd_address(0)).await);
    run(nodes, "keyspace create etcd --etcd").await;
    run(nodes, "keyspace limit etcd --bytes 4KiB").await;
    let put = async |key: &str, bytes: usize| {
        let put =
            PutRequest { key: key.repeat(500).into(), value: vec![0; bytes].into(), ..Default::default() };
        KvClient::new(channel.clone()).put(put).await
    };
    for _ in 0..40 {
        put("a", 100).await.unwrap();
    }
    let is_counted = async |bytes: u64| (bytes..bytes + 200).contains(&usage(nodes).await.0);
    until("one key is counted", async || is_counted(600).await).await;
    let compaction = CompactionRequest { revision: 30, physical: true };
    KvClient::new(channel.clone()).compact(compaction).await.unwrap();
    put("b", 4_000).await.unwrap();
    until("two keys are counted", async || is_counted(5_100).await).await;

    let alarms =
        async || MaintenanceClient::new(channel.clone()).alarm(AlarmRequest::default()).await.unwrap();
    until("there is an alarm", async || !alarms().await.into_inner().alarms.is_empty()).await;
    assert!(put("c", 1).await.unwrap_err().message().contains("space exceeded"));
    // The revisions in the record get longer meanwhile.
    for _ in 0..40 {
        put("a", 100).await.unwrap();
    }
    let metrics = || {
        let url = format!("http://{}/metrics", rig.processes.http_address(0));
        String::from_utf8(std::process::Command::new("curl").args(["-s", &url]).output().unwrap().stdout)
            .unwrap()
    };
    assert!(metrics().contains("quorate_keyspace_size_bytes{keyspace=\"etcd\"} 5"));
    assert!(metrics().contains("quorate_keyspace_limit_bytes{keyspace=\"etcd\"} 4096"));
    run(nodes, "keyspace limit etcd --bytes 0").await;
    until("the series are gone", async || !metrics().contains("{keyspace=")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_above_its_rate_is_refused_and_others_are_not() {
    let _alone = support::machine::take_all_permits();
    let directory = tempfile::tempdir().unwrap();
    let certs = directory.path().join("certs");
    let mut rig = Rig::new(Path::new(env!("CARGO_BIN_EXE_quorate")), directory.path(), &[]);
    let (node, shown) = (&rig.processes.client_address(0), certs.display());
    run(node, &format!("cert node n1 n2 n3 --dir {shown}")).await;
    run(node, &format!("cert client alice bob olga --dir {shown}")).await;
    support::tls::use_certificates(&mut rig, &certs, "bob");
    rig.processes.start_all().unwrap();
    rig.ready(&[0, 1, 2]).await;
    let by =
        async |name: &str, words: &str| try_run(node, &format!("{words} --tls-dir {shown}/{name}")).await;
    by("n1", "role set all --prefix k --read --write").await.unwrap();
    for user in ["bob", "alice"] {
        by("n1", &format!("user create {user} --role all --certificate {user}")).await.unwrap();
    }
    let limit = "user limit alice --operations-per-second 1";
    assert!(by("bob", limit).await.unwrap_err().1.contains("the level operate"));
    assert_eq!(by("n1", "user limit carol --operations-per-second 1").await.unwrap_err().0, 4);
    by("n1", "role set operator --level operate").await.unwrap();
    by("n1", "user create olga --role operator --certificate olga").await.unwrap();
    by("olga", limit).await.unwrap();
    let is_refused = async |name| {
        let reads =
            futures::future::join_all([(); 5].map(|()| by(name, "scan --prefix k --timeout 1s -o json")))
                .await;
        reads.into_iter().any(|read| read.is_err_and(|(_, error)| error.contains("OVERLOADED")))
    };
    until("alice is refused", async || is_refused("alice").await).await;
    assert!(!is_refused("bob").await);
    by("olga", "user limit alice --operations-per-second 0").await.unwrap();
    until("alice is accepted", async || !is_refused("alice").await).await;
}
