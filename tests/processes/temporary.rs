//! `quorate dev --temporary`, alone and through the Rust library.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Stdio;

use quorate::client::kv::ScanOptions;
use quorate::client::testing::Cluster;
use quorate::client::{Kv, Options};
use quorate::types::KeyRange;
use serde_json::Value as Json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::support::{READY, machine, run};

const PROGRAM: &str = env!("CARGO_BIN_EXE_quorate");

#[tokio::test(flavor = "multi_thread")]
async fn a_test_kills_pauses_and_restarts_nodes() {
    let _permit = machine::take_permit();
    let cluster = Cluster::start_program(PROGRAM, 3).await.unwrap();
    let kv = Kv::connect_with(cluster.endpoints(), Options::default().timeout(READY)).unwrap();

    // A transaction that scans needs the releases of all nodes, also of one that is killed at once.
    let killed = cluster.kill_leader(b"k \xff").await.unwrap();
    let stored = kv.transact(async |txn| {
        txn.scan(ScanOptions::of(KeyRange::of_prefix(b"k"))).await?;
        txn.put("k", "stored");
        Ok(())
    });
    stored.await.unwrap();
    let refusal = cluster.pause(&killed).await.unwrap_err().to_string();
    assert_eq!(refusal, format!("{killed} is not running; restart it"));

    cluster.restart(&killed).await.unwrap();
    let paused = cluster.leader("k").await.unwrap();
    cluster.pause(&paused).await.unwrap();
    assert_ne!(cluster.leader("k").await.unwrap(), paused);
    cluster.resume(&paused).await.unwrap();

    for node in cluster.nodes() {
        cluster.kill(&node.name).await.unwrap();
    }
    for node in cluster.nodes() {
        cluster.restart(&node.name).await.unwrap();
    }
    assert_eq!(run(cluster.endpoints(), "get k").await.trim(), "stored");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_small_and_is_removed_with_the_input_even_if_it_is_paused() {
    let _permit = machine::take_permit();
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(PROGRAM);
    command.args(["dev", "--temporary", "--nodes=1", "-ojson"]).env("TMPDIR", dir.path());
    let mut dev = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(dev.stdout.take().unwrap()).lines();
    let mut read = async || lines.next_line().await.unwrap().unwrap().parse::<Json>().unwrap();

    let endpoints = read().await["endpoints"].as_str().unwrap().to_owned();
    run(&endpoints, "put k v").await;
    dev.stdin.as_mut().unwrap().write_all(b"stop n1\npause n1\n").await.unwrap();
    assert!(read().await["error"].as_str().unwrap().contains("is not valid"));
    assert_eq!(read().await["node"], "n1");
    assert!(bytes_in(dir.path()) <= 32 << 20, "{} bytes", bytes_in(dir.path()));

    // Unlike the port, which another program may get, a connection belongs to this node.
    let connection = TcpStream::connect(&endpoints).await.unwrap();
    drop(dev.stdin.take());
    assert!(dev.wait().await.unwrap().success());
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    tokio::time::timeout(READY, connection.readable()).await.expect("the node has ended").unwrap();
}

fn bytes_in(path: &Path) -> u64 {
    match fs::read_dir(path) {
        Ok(entries) => entries.map(|entry| bytes_in(&entry.unwrap().path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}
