//! Nodes change their storage engine by a restart, and rewrite it while they serve.

use crate::support;

use std::cell::Cell;
use std::fs;
use std::process::Command;
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::engine::disk::EngineKind;
use quorate::types::{Key, KeyRange, Value};
use quorate::wire::request::{AdminRequest, StatusQuery};
use support::manual::{Shell, read};
use support::{FJALL, READY, Rig, SLED};
use tokio::time::{Instant, sleep};

fn engine_of(rig: &Rig, node: usize) -> EngineKind {
    EngineKind::of(&rig.processes.data(node).join("engine")).unwrap().unwrap()
}

/// Starts a node, and kills it this long after it has begun to copy its engine.
async fn kill_during_copy(rig: &mut Rig, node: usize, delay: Duration) {
    let copies = |rig: &Rig| rig.processes.log(node).matches("\"copying the engine").count();
    let (before, deadline) = (copies(rig), Instant::now() + READY);
    rig.processes.start(node).unwrap();
    while copies(rig) == before {
        assert!(Instant::now() < deadline, "no copy has begun");
        sleep(Duration::from_millis(1)).await;
    }
    sleep(delay).await;
    rig.processes.kill(node).unwrap();
}

/// The first command or option with this beginning in the manual's section on conversions.
fn documented(beginning: &str) -> String {
    let page = read("docs/sizing.md");
    let section = page.split("### Change the engine").nth(1).unwrap().split("\n#").next().unwrap();
    let mut quoted = section.split('`').skip(1).step_by(2);
    quoted.find(|text| text.starts_with(beginning)).unwrap().to_owned()
}

/// Runs a command of the manual, whose example address stands for this one. Returns its output.
async fn run_documented(beginning: &str, address: String) -> String {
    let command = documented(beginning);
    let shell = Shell::new(vec![("10.0.0.1:7400".to_owned(), address)]);
    tokio::task::spawn_blocking(move || shell.documented_output(&command)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_documented_conversion_fails_no_request_and_loses_no_write() {
    let mut rig = Rig::start(&[]).await;
    let kv = Kv::new(rig.client(&[0, 1, 2]));
    let key = |number: usize| Key::from(format!("converted/{number:08}"));
    let value = |number: usize| Value::from(format!("{number:0300}"));
    let written = Cell::new(0_usize);
    let is_converted = Cell::new(false);

    let client = async {
        while !is_converted.get() {
            let number = written.get();
            kv.put(key(number), value(number), WriteOptions::default()).await.unwrap();
            written.set(number + 1);

            let earlier = kv.get(key(number / 2), ReadOptions::default()).await.unwrap();
            assert_eq!(earlier.found.map(|found| found.value), Some(value(number / 2)));
        }
    };
    let conversion = async {
        let option = documented("--engine ");
        let arguments: Vec<&str> = option.split(' ').collect();
        support::until("the client writes", async || written.get() >= 50).await;
        for node in 0..3 {
            assert!(rig.processes.terminate(node, READY).await.unwrap().success());
            rig.processes.set_arguments(node, &arguments);
            rig.processes.start(node).unwrap();
            run_documented("until ", rig.processes.client_address(node)).await;
        }
        is_converted.set(true);
    };
    tokio::join!(client, conversion);

    support::until("all nodes are listed with fjall", async || {
        run_documented("quorate node list", rig.endpoints()).await.matches(" fjall ").count() == 3
    })
    .await;
    let stored =
        support::scan(&rig.nodes, KeyRange::of_prefix(b"converted/"), ReadOptions::default().read).await;
    assert_eq!(stored.len(), written.get());
    assert!((0..written.get()).all(|number| stored[&key(number)].value == value(number)));
}

/// The tests of `engine/rewrite.rs` stop at each step of a conversion. Here the moments are left to chance.
#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_changes_to_fjall_and_back_under_writers_and_kills() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let writers = support::write(&rig.nodes, "engines/", 21);
    support::wait_acknowledged(&writers, 400, "with sled").await;
    for (flag, kind) in [(FJALL, EngineKind::Fjall), (SLED, EngineKind::Sled)] {
        for node in 0..3 {
            rig.processes.terminate(node, READY).await.unwrap();
            rig.processes.set_arguments(node, &[flag]);
            kill_during_copy(&mut rig, node, Duration::from_millis(20) * node as u32).await;
            rig.processes.start(node).unwrap();
            rig.ready(&[0, 1, 2]).await;
            assert_eq!(engine_of(&rig, node), kind);
            assert!(!rig.processes.data(node).join("engine.copy").exists());
            support::wait_acknowledged(&writers, 100, "after a conversion").await;
        }
        support::until("`node list` shows the engine of each node", async || {
            let listed = support::try_run(&rig.endpoints(), "node list --wide").await.unwrap_or_default();
            listed.lines().filter(|line| line.contains(&format!(" {} ", kind.name()))).count() == 3
        })
        .await;
        // Without the option, a node keeps its engine.
        rig.processes.kill(0).unwrap();
        let verified =
            Command::new(env!("CARGO_BIN_EXE_quorate")).arg("verify").arg(rig.processes.data(0)).output();
        assert!(verified.as_ref().unwrap().status.success(), "{verified:?}");
        rig.processes.set_arguments(0, &["--rewrite-engine"]);
        rig.processes.start(0).unwrap();
        rig.ready(&[0, 1, 2]).await;
        assert_eq!(engine_of(&rig, 0), kind);
    }
    support::stop_and_verify(writers, &rig.nodes).await;
}

/// The tests of `sled/rewritable.rs` stop at each step of a rewrite. Here the moments are left to chance.
#[tokio::test(flavor = "multi_thread")]
async fn nodes_that_are_killed_during_a_rewrite_keep_equal_replicas() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let writers = support::write(&rig.nodes, "rewrites/", 22);
    for node in 0..3 {
        support::wait_acknowledged(&writers, 200, "before a rewrite").await;
        let said = support::run(&rig.endpoints(), &format!("node defrag n{} --force", node + 1)).await;
        assert!(said.contains("has returned"), "{said}");

        rig.begin_rewrite(node).await;
        sleep(Duration::from_millis(30) * node as u32).await;
        rig.processes.kill(node).unwrap();
        support::run(&rig.endpoints(), &format!("verify {}", rig.processes.data(node).display())).await;
        rig.processes.start(node).unwrap();
        rig.ready(&[0, 1, 2]).await;
    }
    support::stop_and_verify(writers, &rig.nodes).await;

    support::until("the replicas are equal", async || {
        let mut hashes = Vec::new();
        for node in 0..3 {
            let request = AdminRequest::status(StatusQuery { state_hash: true });
            let status = rig.client(&[node]).ask(&rig.processes.client_address(node), request, READY).await;
            hashes.extend(status.ok().and_then(|status| support::shard(&status).state_hash));
        }
        hashes.len() == 3 && hashes.iter().all(|hash| *hash == hashes[0])
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn defrag_returns_the_old_versions_in_the_buffer_of_an_idle_follower() {
    let rig = crate::history::start(3).await;
    let nodes = &rig.endpoints();
    let file = tempfile::NamedTempFile::new().unwrap();
    let record = |number: u32| format!("{{\"key\":\"k{number}\",\"value\":\"{number:01000}\"}}\n");
    fs::write(file.path(), (0..200).map(record).collect::<String>()).unwrap();
    for _ in 0..20 {
        support::run(nodes, &format!("import {}", file.path().display())).await;
    }
    support::run(nodes, "node drain n3").await;

    let keeps_versions = async || support::run(nodes, "node defrag n3").await.contains("are kept");
    assert!(keeps_versions().await);
    for node in 0..3 {
        fs::write(rig.processes.faults_file(node), r#"{"clock_offset_ms": 1800000}"#).unwrap();
    }
    support::until("the buffer is empty", async || !keeps_versions().await).await;
}

/// The start hangs because a file of the engine is a pipe that no process writes to.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_keeps_its_replicas_while_it_is_starting() {
    let mut rig = Rig::start(support::SMALL_LOG).await;
    let first = rig.processes.client_address(0);
    support::run(&first, "placement set suspect_after 2s").await;
    rig.processes.terminate(2, READY).await.unwrap();
    let settings = rig.processes.data(2).join("engine/conf");
    fs::remove_file(&settings).unwrap();
    assert!(Command::new("mkfifo").arg(&settings).status().unwrap().success());
    rig.processes.start(2).unwrap();
    let health = async || {
        let nodes = support::run(&first, "node list").await;
        nodes.lines().find(|line| line.contains("n3")).unwrap().to_owned()
    };
    let deadline = Instant::now() + READY;
    while !health().await.contains("suspect") {
        assert!(Instant::now() < deadline, "{}", health().await);
    }
    // From now on, the node is dead unless placement knows that it is starting.
    support::run(&first, "placement set replace_after 2s").await;
    while !health().await.contains("suspect") {
        assert!(Instant::now() < deadline, "{}", health().await);
        sleep(Duration::from_millis(100)).await;
    }
}
