//! A source and its standby are upgraded during writes: first `standby run`, then the nodes of both clusters. A planned promotion
//! is refused until the last node of the source is upgraded, and then loses nothing.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::testkit::processes::{Options, Processes};
use quorate::types::KeyRange;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::{ALL, earlier_program};
use crate::support::{self, READY, Rig, run, try_run, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_source_and_its_standby_are_upgraded_and_a_promotion_loses_nothing() {
    let Some(earlier) = earlier_program() else {
        return;
    };
    let this = Path::new(env!("CARGO_BIN_EXE_quorate"));
    let directory = tempfile::tempdir().unwrap();
    let make = |options| Processes::new(Options { binary: earlier.clone(), ..options }).unwrap();
    let mut source = Rig::start_with(3, &[], make).await;
    let options =
        Options { binary: earlier.clone(), nodes: 1, dir: directory.path().into(), arguments: Vec::new() };
    let mut standby = Processes::new(options).unwrap();
    standby.start(0).unwrap();
    let (from, to) = (source.endpoints(), standby.client_address(0));
    run(&to, "status --wait 60").await;
    let writer = tokio::spawn(write_until_refused(Kv::new(source.client(&ALL))));

    let mut earlier_run = copy(&earlier, &from, &to);
    wait_until_copied(&from, &to, "by-the-earlier-run").await;
    earlier_run.kill().await.unwrap();
    let mut this_run = copy(this, &from, &to);
    wait_until_copied(&from, &to, "between-earlier-nodes").await;

    standby.use_binary(this);
    standby.terminate(0, READY).await.unwrap();
    standby.start(0).unwrap();
    wait_until_copied(&from, &to, "into-an-upgraded-standby").await;
    assert_eq!(try_run(&to, "get copied --timeout 2s").await.unwrap_err().0, 2);

    let promotion = format!("standby promote --planned --close-source --source {from} --wait 60s");
    source.processes.use_binary(this);
    for node in ALL {
        if node == 2 {
            let (_, refusal) = try_run(&to, &promotion).await.unwrap_err();
            assert!(refusal.contains("n3") && refusal.contains("nothing was changed"), "{refusal}");
        }
        source.processes.terminate(node, READY).await.unwrap();
        source.processes.start(node).unwrap();
        source.ready(&ALL).await;
    }

    assert!(!writer.is_finished(), "a write has failed during the upgrade");
    run(&to, &promotion).await;
    assert!(timeout(READY, this_run.wait()).await.unwrap().unwrap().success());
    let acknowledged = writer.await.unwrap();
    let promoted = Kv::new(support::client_of(vec![to]));
    let range = KeyRange { start: order(0).into(), end: Some(order(acknowledged).into()) };
    assert_eq!(promoted.count(range, ReadOptions::default()).await.unwrap(), acknowledged);
}

fn copy(program: &Path, source: &str, standby: &str) -> Child {
    let mut command = Command::new(program);
    command.args(["standby", "run", "--source", source, "--endpoints", standby]);
    command.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap()
}

async fn wait_until_copied(source: &str, standby: &str, value: &str) {
    run(source, &format!("put copied {value}")).await;
    until(value, async || try_run(standby, "get copied --follower").await.is_ok_and(|found| found == value))
        .await;
}

/// Returns the number of acknowledged orders.
async fn write_until_refused(kv: Kv) -> u64 {
    let options = WriteOptions { id: None, deadline: Some(Duration::from_secs(15)) };
    let mut acknowledged = 0;
    while kv.put(order(acknowledged).into(), "paid".into(), options).await.is_ok() {
        acknowledged += 1;
        sleep(Duration::from_millis(20)).await;
    }
    acknowledged
}

fn order(number: u64) -> String {
    format!("order/{number:08}")
}
