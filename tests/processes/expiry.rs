//! Keys with a time to live.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate::backup::file::sha256;
use quorate::env::clock::Clock;
use tokio::time::{Instant, sleep};

use crate::support::{Rig, SMALL_LOG, run, try_run, until};

async fn is_gone(nodes: &str, key: &str) -> bool {
    matches!(try_run(nodes, &format!("get {key}")).await, Err((4, _)))
}

/// The whole time to live of a key and its rest, in seconds.
async fn times_of(nodes: &str, key: &str) -> (u64, u64) {
    let read: serde_json::Value =
        serde_json::from_str(&run(nodes, &format!("get {key} -o json")).await).unwrap();
    (read["ttl_s"].as_u64().unwrap(), read["ttl_left_ms"].as_u64().unwrap() / 1_000)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_ends_after_its_time_but_not_during_a_pause_of_all_nodes() {
    let _alone = crate::support::machine::take_all_permits();
    let rig = Rig::start(&[]).await;
    let nodes = &rig.endpoints();
    run(nodes, "put kept 1 --ttl 2s").await;
    run(nodes, "put kept 2").await;
    let began = Instant::now();
    let version = run(nodes, "put counter 1 --ttl 2s").await.replace("version ", "");
    run(nodes, "add counter 1").await;
    let changes = run(nodes, &format!("watch counter --limit 2 --after {}", version.trim())).await;
    assert!(changes.lines().last().unwrap().starts_with("delete\tcounter"), "{changes}");
    assert!(began.elapsed() >= Duration::from_secs(2));
    assert_eq!(run(nodes, "get kept").await, "2");

    run(nodes, "cas lock a --expect-absent --ttl 6s").await;
    sleep(Duration::from_secs(1)).await;
    (0..3).for_each(|node| rig.processes.pause(node).unwrap());
    sleep(Duration::from_secs(7)).await;
    (0..3).for_each(|node| rig.processes.resume(node).unwrap());
    sleep(Duration::from_secs(1)).await;
    let renewed = run(nodes, "cas lock a --expect a --ttl 2s -o json").await;
    until("the lock ends", async || is_gone(nodes, "lock").await).await;
    // A repeated request gets its first result, although the lock is gone.
    let id = serde_json::from_str::<serde_json::Value>(&renewed).unwrap()["request_id"].take();
    let repeated = format!("cas lock a --expect a --ttl 2s --request-id {}", id.as_str().unwrap());
    let (code, error) = try_run(nodes, &repeated).await.unwrap_err();
    assert!(code == 1 && error.contains("its time to live is over"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_was_filled_by_a_snapshot_ends_its_keys() {
    let mut rig = Rig::start_nodes(1, SMALL_LOG).await;
    let nodes = &rig.endpoints();
    run(nodes, "placement pause").await;
    let added = rig.add(quorate::testkit::processes::TOKEN);
    rig.processes.start(added).unwrap();
    rig.ready(&[added]).await;
    run(nodes, "put lock a --ttl 12s").await;
    run(nodes, "bench put --clients 1 --keys 10 --duration 2s").await;
    until("the log is compacted", async || {
        crate::support::shard(&rig.ready(&[0]).await[0]).purged_index > 20
    })
    .await;
    run(nodes, "shard add-replica s1 --node n2").await;
    run(nodes, "shard transfer-leader s1 --to n2").await;
    assert_eq!(run(nodes, "get lock").await, "a");
    until("the lock ends", async || is_gone(nodes, "lock").await).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn exports_and_backups_keep_the_time_to_live() {
    let rig = Rig::start_nodes(1, &[]).await;
    let (nodes, directory) = (&rig.endpoints(), tempfile::tempdir().unwrap());
    let place = directory.path().display();
    run(nodes, "keyspace create k --hash --parts 1").await;
    run(nodes, "put a 1 --ttl 1h").await;
    run(nodes, &format!("backup create {place}/backups")).await;
    run(nodes, "put --keyspace k b 2 --ttl 2h").await;
    run(nodes, &format!("backup create {place}/backups --incremental")).await;
    run(nodes, &format!("export {place}/all.jsonl --keyspaces")).await;
    for command in [format!("restore {place}/backups --keep-expired"), format!("import {place}/all.jsonl")] {
        run(nodes, "delete --all").await;
        run(nodes, &command).await;
        assert!(run(nodes, "scan --prefix a -o json").await.contains(r#""ttl_s":3600"#), "{command}");
        assert!(
            run(nodes, "scan --keyspace k --prefix b -o json").await.contains(r#""ttl_s":7200"#),
            "{command}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_revives_no_session_and_outlasts_the_locks_of_the_lost_cluster() {
    let lost = Rig::start_nodes(1, &[]).await;
    let nodes = &lost.endpoints();
    let directory = tempfile::tempdir().unwrap();
    let place = directory.path().display();
    run(nodes, "put long 1 --ttl 1h").await;
    run(nodes, "put short 1 --ttl 6s").await;
    run(nodes, &format!("backup create {place}")).await;
    until("the short time ends", async || is_gone(nodes, "short").await).await;
    drop(lost);

    let lost_at = Instant::now();
    let rig = Rig::start_nodes(1, &[]).await;
    let nodes = &rig.endpoints();
    let restored = run(nodes, &format!("restore {place}")).await;
    assert!(restored.contains("restored 1 record") && restored.contains("1 expired"), "{restored}");
    assert!(lost_at.elapsed() >= Duration::from_secs(6));
    assert!(is_gone(nodes, "short").await);

    let (whole_s, left_s) = times_of(nodes, "long").await;
    assert!(whole_s == 3_600 && (3_300..=3_594).contains(&left_s), "{left_s} of {whole_s} s");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_announces_its_wait_for_locks_and_refuses_a_wrong_clock() {
    let lost = Rig::start_nodes(1, &[]).await;
    let nodes = &lost.endpoints();
    let directory = tempfile::tempdir().unwrap();
    let place = directory.path().display();
    run(nodes, "put cache 1 --ttl 10m").await;
    run(nodes, "put short 1 --ttl 2s").await;
    run(nodes, &format!("backup create {place}")).await;
    until("the short time ends", async || is_gone(nodes, "short").await).await;
    drop(lost);

    let rig = crate::history::start(1).await;
    let nodes = &rig.endpoints();
    let plan = run(nodes, &format!("restore {place} --dry-run")).await;
    assert!(plan.contains("would wait") && plan.contains("--ignore-locks"), "{plan}");
    let restored = run(nodes, &format!("restore {place} --ignore-locks")).await;
    assert!(restored.contains("restored 1 record") && restored.contains("1 expired"), "{restored}");

    crate::history::skip_to(&rig, 5).await;
    let (_, error) = try_run(nodes, &format!("restore {place} --ignore-locks --again")).await.unwrap_err();
    assert!(error.contains("ahead of that of this machine"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_and_a_restore_keep_the_end_and_the_whole_time_of_a_key() {
    let rig = Rig::start_nodes(1, &[]).await;
    let nodes = &rig.endpoints();
    let directory = tempfile::tempdir().unwrap();
    let place = directory.path().display();
    let now_s = Clock::system().wall_ms() / 1_000;
    let line =
        |key, end_s| format!(r#"{{"key":"{key}","ttl_end_unix_s":{end_s},"ttl_s":7200,"value":"1"}}"#) + "\n";
    let valid = line("session", now_s + 1_000);
    std::fs::write(directory.path().join("old.jsonl"), line("ended", now_s - 1) + &valid).unwrap();
    let check_session = async |left_s_max: u64| {
        let (whole_s, left_s) = times_of(nodes, "session").await;
        assert!(
            whole_s == 7_200 && (left_s_max - 300..=left_s_max).contains(&left_s),
            "{left_s} of {whole_s} s"
        );
    };

    run(nodes, &format!("import {place}/old.jsonl")).await;
    check_session(1_002).await;
    assert_eq!(run(nodes, "export").await, valid);
    run(nodes, &format!("backup create {place}/backups")).await;
    let verified = run(nodes, &format!("backup verify {place}/backups")).await;
    assert!(verified.starts_with(&sha256(valid.as_bytes())), "{verified}");

    for (option, left_s_max) in [("--keep-expired", 7_200), ("--again", 1_003)] {
        run(nodes, "delete session").await;
        run(nodes, &format!("restore {place}/backups {option}")).await;
        check_session(left_s_max).await;
        assert_eq!(run(nodes, "export").await, valid, "{option}");
    }
    run(nodes, "add session 1").await;
    check_session(7_200).await;

    run(nodes, &format!("import {place}/old.jsonl --keep-expired")).await;
    assert!(times_of(nodes, "ended").await.1 > 6_900);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_counter_ends_with_its_window_however_often_it_is_used() {
    let rig = Rig::start_nodes(1, &[]).await;
    let nodes = &rig.endpoints();
    let count = async || {
        let add = format!("add requests 1 --ttl 3s --request-id {}", crate::support::new_id());
        let number = run(nodes, &add).await;
        assert_eq!(run(nodes, &add).await, number, "a repeated request gets its first result");
        number.trim().to_owned()
    };
    let began = Instant::now();
    assert_eq!(count().await, "1");
    until("the counter begins again", async || count().await == "1").await;
    assert!(began.elapsed() >= Duration::from_secs(2));
    until("the unused counter ends", async || is_gone(nodes, "requests").await).await;

    run(nodes, "put permanent 5").await;
    assert_eq!(run(nodes, "add permanent 1 --ttl 1s").await.trim(), "6");
    assert!(!run(nodes, "get permanent -o json").await.contains("ttl"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_sets_times_to_live_and_an_import_of_a_read_keeps_them() {
    let rig = Rig::start_nodes(1, &[]).await;
    let (nodes, directory) = (&rig.endpoints(), tempfile::tempdir().unwrap());
    let file = directory.path().join("input");
    run(nodes, "shard split --at m").await;
    std::fs::write(&file, "put-ttl a 1 1h\nadd-ttl z 2 1h\n").unwrap();
    run(nodes, &format!("txn {}", file.display())).await;
    for key in ["a", "z"] {
        let line = run(nodes, &format!("get {key} -o json")).await;
        let read: serde_json::Value = serde_json::from_str(&line).unwrap();
        assert_eq!(read["ttl_s"], 3_600, "{line}");
        assert!((3_500_000..=3_600_000).contains(&read["ttl_left_ms"].as_u64().unwrap()), "{line}");
        run(nodes, &format!("delete {key}")).await;
        std::fs::write(&file, line).unwrap();
        run(nodes, &format!("import {}", file.display())).await;
        assert!(run(nodes, &format!("get {key} -o json")).await.contains(r#""ttl_s":3600"#));
    }
}
