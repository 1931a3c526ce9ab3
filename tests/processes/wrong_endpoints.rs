//! An address of the wrong port or of another cluster gives an error that says which one is right.

#![allow(clippy::unwrap_used)]

use std::time::Duration;

use quorate::error::Error;
use quorate::testkit::processes::Processes;
use quorate::types::request::{Mutation, ReadKind, Write, WriteKind};
use quorate::wire::request::{Get, KeyRequest};
use serde_json::Value as Json;
use tokio::io::copy_bidirectional;
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;
use tokio::task::JoinSet;

use crate::support::{Rig, new_id, run, try_run, until};

#[tokio::test(flavor = "multi_thread")]
async fn the_http_port_refers_clients_and_joining_nodes_to_their_own_ports() {
    let rig = Rig::start_nodes(1, &[]).await;
    let http = rig.processes.http_address(0);
    let (code, error) = try_run(&http, "get key").await.unwrap_err();
    assert!(code == 3 && error.contains("port for HTTP; use the one for clients, 7400"), "{code}: {error}");

    let dir = tempfile::tempdir().unwrap();
    let mut node = Command::new(env!("CARGO_BIN_EXE_quorate"));
    node.args(["serve", "--name=n2", "--join", &http, "--data-dir"]).arg(dir.path().join("n2")).args([
        "--listen-client=127.0.0.1:0",
        "--listen-node=127.0.0.1:0",
        "--listen-http=127.0.0.1:0",
    ]);
    let ended = node.kill_on_drop(true).output().await.unwrap();
    let error = String::from_utf8(ended.stderr).unwrap();
    assert_eq!(ended.status.code(), Some(3), "{error}");
    assert!(error.contains("port for HTTP; use the one for other nodes, 7401"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_etcd_port_refers_commands_to_their_own_port() {
    let make = |options| {
        let mut processes = Processes::new(options).unwrap();
        processes.set_arguments(0, &["--listen-etcd", &processes.etcd_address(0)]);
        processes
    };
    let rig = Rig::start_with(1, &[], make).await;

    for command in ["get key", "put key value --timeout 2s", "status"] {
        let (_, error) = try_run(&rig.processes.etcd_address(0), command).await.unwrap_err();
        assert!(error.contains("port for etcd clients or for other nodes"), "{command}: {error}");
    }
}

async fn cluster_at(endpoints: &str, options: &str) -> String {
    let status: Json =
        serde_json::from_str(&run(endpoints, &format!("status -o json{options}")).await).unwrap();
    status["cluster"].as_str().unwrap().to_owned()
}

/// Both nodes have the same id.
#[tokio::test(flavor = "multi_thread")]
async fn endpoints_of_two_clusters_are_refused_unless_one_is_chosen() {
    let (first, second) = (Rig::start_nodes(1, &[]).await, Rig::start_nodes(1, &[]).await);
    let endpoints = [first.endpoints(), second.endpoints()];
    let clusters = [cluster_at(&endpoints[0], "").await, cluster_at(&endpoints[1], "").await];
    let both = endpoints.join(",");
    let backups = tempfile::tempdir().unwrap();
    run(&endpoints[0], "put key value").await;
    run(&endpoints[0], &format!("backup create {}", backups.path().display())).await;
    let restore = format!("restore {}", backups.path().display());
    let changes = ["delete --prefix old/", "import -", &restore, "keyspace create new", "placement pause"];
    for command in ["status", "node list", "shard list"].into_iter().chain(changes) {
        let (code, error) = try_run(&both, command).await.unwrap_err();
        assert_eq!(code, 3, "{command}: {error}");
        for (endpoint, cluster) in endpoints.iter().zip(&clusters) {
            assert!(
                error.contains(&format!("{endpoint} belongs to cluster {cluster}")),
                "{command}: {error}"
            );
        }
    }
    assert_eq!(cluster_at(&both, &format!(" --cluster {}", clusters[1])).await, clusters[1]);
    run(&both, &format!("keyspace create new --cluster {}", clusters[1])).await;
    assert!(run(&endpoints[1], "keyspace list").await.contains("new"));
}

/// Passes all connections to another address.
async fn relay(listener: TcpListener, to: String) {
    let mut connections = JoinSet::new();
    while let Ok((mut from, _)) = listener.accept().await {
        let mut to = TcpStream::connect(&to).await.unwrap();
        connections.spawn(async move { copy_bidirectional(&mut from, &mut to).await });
    }
}

/// Single attempts, since the library would repeat a refusal at another node.
#[tokio::test(flavor = "multi_thread")]
async fn another_cluster_at_the_node_port_of_a_dead_leader_is_no_error_of_the_client() {
    let other = Rig::start_nodes(1, &[]).await;
    let mut rig = Rig::start(&[]).await;
    let leader = rig.leader().await;
    let follower = (leader + 1) % 3;
    let (sender, address) = (rig.client(&[follower]), rig.processes.client_address(follower));

    rig.processes.kill(leader).unwrap();
    let listener = TcpListener::bind(rig.processes.node_address(leader)).await.unwrap();
    let mut tasks = JoinSet::new();
    tasks.spawn(relay(listener, other.processes.node_address(0)));

    until("the follower serves requests", async || {
        let get = KeyRequest::get(Get { key: "k".into(), read: ReadKind::Linearizable });
        let operations = vec![Mutation::Delete { key: "k".into() }];
        let write = KeyRequest::write(Write {
            id: new_id(),
            kind: WriteKind::Keys { conditions: Vec::new(), operations },
        });

        let limit = Duration::from_secs(2);
        let (read, written) =
            tokio::join!(sender.ask(&address, get, limit), sender.ask(&address, write, limit));
        let errors = [read.err(), written.err()];
        let is_passed_on = |error: &Error| error.to_string().contains("this node belongs to cluster");
        assert!(!errors.iter().flatten().any(is_passed_on), "{errors:?}");
        errors == [None, None]
    })
    .await;
}

/// As in a container of compose: one advertised address leads to another node, and one leads nowhere.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_only_other_nodes_reach_differs_from_one_that_is_down() {
    let make = |options| {
        let mut processes = Processes::new(options).unwrap();
        processes.set_arguments(1, &["--advertise-client", &processes.client_address(0)]);
        processes.set_arguments(2, &["--advertise-client", &processes.etcd_address(2)]);
        processes
    };
    let mut rig = Rig::start_with(3, &[], make).await;
    let first = &rig.processes.client_address(0);
    let shows = async |words: &str, text: &str, count: usize| {
        let is_shown =
            async || try_run(first, words).await.is_ok_and(|out| out.matches(text).count() == count);
        until(&format!("`{words}` shows {text} {count} times"), is_shown).await;
    };

    shows("status", "no answer", 0).await;
    shows("status -o json", r#""relayed":true"#, 2).await;
    shows("node list", "no answer", 0).await;
    shows("shard list", "silent", 0).await;

    rig.processes.kill(2).unwrap();
    shows("status", "no answer", 1).await;
    shows("node list", "no answer", 1).await;
    shows("shard list", "silent", 1).await;
}
