//! `quorate revert` with real nodes: both sources, an interruption, and faults of the cluster.

use std::collections::BTreeSet;
use std::process::Stdio;

use futures::StreamExt;
use quorate::client::kv::WriteOptions;
use quorate::client::{Kv, WatchOptions};
use quorate::env::clock::Clock;
use quorate::types::read::WatchStart;
use quorate::types::request::Operation;
use quorate::types::{Key, KeyRange, Timestamp};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value as Json;
use tokio::io::AsyncWriteExt;
use tokio::process::Child;
use tokio::time::timeout;

use crate::backup_run::Paths;
use crate::history::{skip_to, start};
use crate::support::{self, READY, Rig, run, try_run};

/// With such slow syncs, a revert writes about 2,000 keys at a time. So one of [`MANY`] keys can be stopped halfway.
const SLOW_SYNC_MS: u64 = 550;
const MANY: usize = 20_000;

async fn now(rig: &Rig) -> Timestamp {
    Kv::new(rig.client(&[0])).now(KeyRange::ALL).await.unwrap()
}

async fn json(node: &str, words: &str) -> Json {
    serde_json::from_str(&run(node, &format!("{words} -o json")).await).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn both_kinds_of_keyspaces_are_reverted_from_both_sources_and_back() {
    let (rig, paths) = (start(1).await, Paths::new());
    let (node, place) = (&rig.endpoints(), &paths.place);
    let in_both = async |commands: &[&str]| {
        for command in commands {
            run(node, &format!("{command} --keyspace ordered")).await;
            run(node, &format!("{command} --keyspace hashed")).await;
        }
    };
    run(node, "keyspace create ordered").await;
    run(node, "keyspace create hashed --hash --parts 2").await;
    run(node, &format!("backup create {place}")).await;
    in_both(&["put a1 same", "put a2 right", "put a3 right", "put b right"]).await;
    let (right, to) = (run(node, "export").await, now(&rig).await.0);
    in_both(&["put a2 wrong", "delete a3", "put a4 wrong", "put b wrong"]).await;
    let wrong = run(node, "export").await;
    run(node, &format!("backup create {place} --incremental")).await;

    let there_and_back = async |source: &str| {
        let mut before = None;
        for keyspace in ["ordered", "hashed"] {
            let revert = format!("revert --keyspace {keyspace} --to {to} --yes{source}");
            let result = json(node, &format!("{revert} --prefix a")).await;
            assert_eq!(["updated", "created", "deleted"].map(|name| &result[name]), [1, 1, 1], "{result}");
            assert_eq!(json(node, &format!("{revert} b")).await["updated"], 1);
            before.get_or_insert(result["before"].as_str().unwrap().to_owned());
        }
        assert_eq!(run(node, "export").await, right);
        run(node, &format!("revert --all --yes --to {}", before.unwrap())).await;
        assert_eq!(run(node, "export").await, wrong);
    };
    there_and_back("").await;
    skip_to(&rig, 11).await;
    let (code, error) = try_run(node, &format!("revert --all --yes --to {to}")).await.unwrap_err();
    assert!(
        code == 4 && error.contains("the oldest readable moment is") && error.contains("add --backups"),
        "{error}"
    );
    there_and_back(&format!(" --backups {place}")).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_gets_back_a_listed_version_that_is_older_than_every_moment() {
    let (rig, paths) = (start(1).await, Paths::new());
    let (node, place) = (&rig.endpoints(), &paths.place);
    let version = json(node, "put k right").await["version"].as_str().unwrap().to_owned();
    run(node, "put other 1").await;
    run(node, &format!("backup create {place}")).await;
    for (minutes, source) in [(11, String::new()), (22, format!(" --backups {place}"))] {
        skip_to(&rig, minutes).await;
        run(node, "put k wrong").await;
        run(node, &format!("revert k --yes --to {version}{source}")).await;
        assert_eq!(run(node, "get k").await, "right");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_stay_and_a_long_time_to_live_gets_its_rest() {
    let rig = start(1).await;
    let node = &rig.endpoints();
    run(node, "put released mine --ttl 10m").await;
    run(node, "put session alice --ttl 1h").await;
    let to = json(node, "delete --all").await["before"].as_str().unwrap().to_owned();
    skip_to(&rig, 5).await;
    run(node, "cas held mine --expect-absent --ttl 10m").await;
    assert_eq!(json(node, &format!("revert --all --yes --to {to}")).await["short_lived"], 2);
    assert_eq!(run(node, "scan --keys-only").await, "held\nsession\n");
    let session = json(node, "get session").await;
    assert_eq!(session["ttl_s"], 3_600);
    assert!((3_000_000..=3_301_000).contains(&session["ttl_left_ms"].as_u64().unwrap()), "{session}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_command_trusts_a_date_while_the_cluster_has_another_time() {
    let rig = start(1).await;
    let node = &rig.endpoints();
    let version = json(node, "put k right").await["version"].as_str().unwrap().to_owned();
    let date = Timestamp::from_wall(Clock::system().wall_ms()).date();
    run(node, "put k later").await;

    for (offset_ms, problem) in [(-60_000, "behind the clock"), (60_000, "ahead of the clock")] {
        std::fs::write(rig.processes.faults_file(0), format!(r#"{{"clock_offset_ms": {offset_ms}}}"#))
            .unwrap();
        for command in [
            "get k --at".to_owned(),
            "scan --at".to_owned(),
            "export --at".to_owned(),
            "revert k --dry-run --to".to_owned(),
            format!("revert k --dry-run --to {version} --unchanged-since"),
            format!("revert k --dry-run --unchanged-since {date} --to"),
        ] {
            let words = format!("{command} {date}");
            support::until(&words, async || {
                try_run(node, &words).await.is_err_and(|(code, error)| code == 3 && error.contains(problem))
            })
            .await;
        }
    }

    run(node, &format!("history k --since {date}")).await;
    assert_eq!(run(node, "get k --at 5s").await, "later");
    assert_eq!(run(node, &format!("get k --at {version}")).await, "right");
}

fn key(number: usize) -> Key {
    format!("k/{number:05}").into()
}

fn delay_syncs(rig: &Rig, delay_ms: u64) {
    for node in 0..rig.processes.count() {
        std::fs::write(rig.processes.faults_file(node), format!(r#"{{"sync_delay_ms":{delay_ms}}}"#))
            .unwrap();
    }
}

/// A revert of deleted keys that has written some of them, and is paused.
struct Halfway {
    process: Child,
    /// The export before the deletion.
    expected: String,
    /// A watch of all changes since the deletion.
    watch: WatchOptions,
}

impl Halfway {
    async fn reach(rig: &Rig, kv: &Kv) -> Halfway {
        let nodes = &rig.endpoints();
        for first in (0..MANY).step_by(1_000) {
            let puts = (first..first + 1_000)
                .map(|number| Operation::Put { key: key(number), value: "right".into() });
            kv.write(Vec::new(), puts.collect(), WriteOptions::default()).await.unwrap();
        }
        let (expected, deleted) = (run(nodes, "export").await, json(nodes, "delete --prefix k/").await);
        let watch =
            WatchOptions { start: WatchStart::After(now(rig).await), ..WatchOptions::of(KeyRange::ALL) };
        let words =
            format!("revert --prefix k/ --yes --timeout 60s --to {}", deleted["before"].as_str().unwrap());
        delay_syncs(rig, SLOW_SYNC_MS);
        let process =
            support::command(nodes, &words).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let count = async || run(nodes, "scan --count --timeout 60s").await.trim().parse::<usize>().unwrap();
        support::until("the revert writes", async || {
            !run(nodes, "scan --limit 1 --follower").await.is_empty()
        })
        .await;
        let halfway = Halfway { process, expected, watch };
        halfway.signal(Signal::STOP);
        delay_syncs(rig, 0);
        assert!(count().await < MANY, "the revert has ended");
        halfway
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_raw(self.process.id().unwrap() as i32).unwrap(), signal).unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_brings_back_a_value_whose_replacement_has_expired() {
    let rig = start(1).await;
    let node = &rig.endpoints();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("keys.jsonl");
    std::fs::write(&file, r#"{"key":"k","value":"new","ttl_s":2}"#).unwrap();
    run(node, "put k old").await;

    let imported = json(node, &format!("import {}", file.display())).await;
    support::until("the key has expired", async || run(node, "scan").await.is_empty()).await;

    let (_, job) = imported["undo"].as_str().unwrap().split_once("--undo ").unwrap();
    run(node, &format!("revert --all --yes --undo {job}")).await;
    assert_eq!(run(node, "get k").await, "old");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_import_that_gets_sigterm_prints_its_undo() {
    let rig = start(1).await;
    let node = &rig.endpoints();
    let mut import = support::command(node, "import -");
    let mut import = import.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut input = import.stdin.take().unwrap();

    for key in ["a", "b"] {
        input.write_all(format!("{{\"key\":\"{key}\",\"value\":\"1\"}}\n").as_bytes()).await.unwrap();
        let scan = format!("scan --prefix {key}");
        support::until("the key is stored", async || !run(node, &scan).await.is_empty()).await;
    }
    kill_process(Pid::from_raw(import.id().unwrap() as i32).unwrap(), Signal::TERM).unwrap();

    let error = String::from_utf8(import.wait_with_output().await.unwrap().stderr).unwrap();
    assert!(error.contains("to undo") && error.contains("to continue"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_continuation_after_ctrl_c_keeps_what_clients_have_written_and_deleted() {
    let rig = start(1).await;
    let node = &rig.endpoints();
    let halfway = Halfway::reach(&rig, &Kv::new(rig.client(&[0]))).await;
    halfway.signal(Signal::INT);
    halfway.signal(Signal::CONT);
    let error = String::from_utf8(halfway.process.wait_with_output().await.unwrap().stderr).unwrap();
    let (_, continuation) =
        error.trim().split_once("the revert is unfinished; to continue: quorate ").expect(&error);
    for words in ["put k/00000 client", "delete k/00000", "put k/19999 client", "put k/new client"] {
        run(node, words).await;
    }
    let continued = support::command(node, continuation).output().await.unwrap();
    let printed = String::from_utf8(continued.stdout).unwrap();
    let skipped: BTreeSet<&str> = printed.lines().filter_map(|line| line.strip_prefix("skip ")).collect();
    assert_eq!((continued.status.code(), skipped), (Some(1), ["k/00000", "k/19999", "k/new"].into()));
    for words in [
        "cas k/00000 right --expect-absent",
        "cas k/19999 right --expect client",
        "delete k/new --expect client",
    ] {
        run(node, words).await;
    }
    assert!(run(node, "export").await == halfway.expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revert_outlasts_a_split_and_a_killed_leader_and_a_watch_sees_each_change_once() {
    let mut rig = start(3).await;
    let (nodes, kv) = (&rig.endpoints(), Kv::new(rig.client(&[0, 1, 2])));
    let halfway = Halfway::reach(&rig, &kv).await;
    run(nodes, "shard split --at k/15100 --timeout 60s").await;
    let leader = rig.leader().await;
    halfway.signal(Signal::CONT);
    rig.processes.kill(leader).unwrap();
    let output = halfway.process.wait_with_output().await.unwrap();
    assert!(output.status.success(), "{output:?}");
    assert!(run(nodes, "export --timeout 60s").await == halfway.expected);

    let (end, mut changed) = (kv.now(KeyRange::ALL).await.unwrap(), Vec::new());
    let mut batches =
        kv.watch(WatchOptions { progress: std::time::Duration::from_millis(200), ..halfway.watch });
    loop {
        let batch = timeout(READY, batches.next()).await.unwrap().unwrap().unwrap();
        changed.extend(batch.changes.into_iter().map(|change| change.key));
        if batch.resolved >= Some(end) {
            break;
        }
    }
    changed.sort();
    assert!(changed.iter().cloned().eq((0..MANY).map(key)), "{} changes", changed.len());
}
