//! The web console in headless Chromium.

use std::process::Stdio;
use std::time::Duration;

use futures::future::join_all;
use quorate::error::Result;
use quorate::testkit::processes::free_ports;
use quorate::types::request::{Mutation, Write, WriteKind};
use quorate::wire::request::{Call, KeyRequest, Request, Response};
use serde_json::Value as Json;
use tokio::process::Command;

use crate::support::browser::{self, Page};
use crate::support::{self, READY, Rig, machine, new_id, run, until};

/// A prefix of keys. As markup, it would lose its tags in the text of the page.
const MARKUP: &str = "<i>x</i>/";

#[tokio::test(flavor = "multi_thread")]
async fn the_console_of_a_restarted_node_shows_the_requests_and_errors_around_the_loss_of_another() {
    if !browser::is_installed().await {
        return support::skip("the console", "chromium is not installed");
    }
    let mut rig = Rig::start(&[]).await;
    let (first, backups) = (rig.processes.client_address(0), tempfile::tempdir().unwrap());
    run(&first, "keyspace create invoices --hash --parts 2").await;
    run(&first, "keyspace limit invoices --bytes 1MiB").await;
    run(&first, &format!("keyspace create marked --prefix {MARKUP}")).await;
    until("the keyspaces have shards", async || {
        let state = get(&rig, 0, "state.json").await;
        let shards = |keyspace: usize| state["keyspaces"][keyspace]["shards"].as_array().map(Vec::len);
        (shards(0), shards(1)) == (Some(2), Some(1))
    })
    .await;
    run(&first, "placement pause").await;
    run(&first, "shard split --at <u>y</u>").await;
    run(&first, &format!("backup create {} --prefix k", backups.path().display())).await;

    // Two of the three nodes forward their writes to the leader.
    let answers = join_all((0..90).map(|number| put(&rig, number % 3, READY))).await;
    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    assert_eq!(wait_for_writes(&rig, 0, 90).await["last_backup_ms"], Json::Null, "of some keys only");
    run(&first, &format!("backup create {}", backups.path().display())).await;

    rig.processes.kill_these(&[1, 2]).unwrap();
    let answers = join_all((0..5).map(|_| put(&rig, 0, Duration::from_secs(2)))).await;
    assert!(answers.iter().all(Result::is_err), "{answers:?}");
    let (_, state) = tokio::join!(wait_for_writes(&rig, 0, 95), get(&rig, 0, "state.json"));
    let outage = &state["outage"];
    assert_eq!(outage["without_majority"][0], "placement", "{state}");
    assert_eq!([0, 1, 2].map(|node| outage["nodes"][node]["answers"] == true), [true, false, false]);
    rig.processes.start(1).unwrap();
    rig.ready(&[0, 1]).await;
    let _watcher = support::command(&first, "watch k").stdout(Stdio::null()).spawn().unwrap();
    until("the restarted node has all facts", async || {
        let (history, state) = (get(&rig, 1, "history.json").await, get(&rig, 1, "state.json").await);
        let has_event = state["events"].to_string().contains("n3 stopped reporting");
        has_event && writes_in(&history) >= 95 && history["nodes"][0]["watches"] == 1
    })
    .await;

    assert!(support::try_run(&first, "cas k other --expect-absent").await.is_err());
    wait_for_writes(&rig, 1, 96).await;

    let page = browser::open(&format!("http://{}/console/#s1", rig.processes.http_address(1))).await;
    check_graphs(&page);
    check_cluster(&page);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tile_shows_the_name_of_its_leader_and_the_blank_at_the_end_of_its_key() {
    if !browser::is_installed().await {
        return support::skip("the console", "chromium is not installed");
    }
    let _permit = machine::take_permit();
    let directory = tempfile::tempdir().unwrap();
    let ports = free_ports(3).unwrap();
    let [client, node, http] = [0, 1, 2].map(|place| format!("127.0.0.1:{}", ports[place]));
    let mut serve = support::command(&client, "serve --name east-7 --data-dir");
    serve.arg(directory.path().join("data"));
    serve.args(["--listen-client", &client, "--listen-node", &node, "--listen-http", &http]);
    let _node = serve.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();

    until("the node serves", async || support::try_run(&client, "placement pause").await.is_ok()).await;
    let split = support::command(&client, "shard split --at").arg("mode ").output().await.unwrap();
    assert!(split.status.success(), "{split:?}");
    until("both shards have a leader", async || {
        let state = get_at(&http, "state.json").await;
        [0, 1].iter().all(|&shard: &usize| !state["shards"][shard]["leader"].is_null())
    })
    .await;

    let page = browser::open(&format!("http://{http}/console/")).await;
    page.assert_shows("strip", "east-7");
    page.assert_shows("strip", r"mode\x20");
}

fn check_graphs(page: &Page) {
    page.assert_shows("traffic-summary", " and 96 writes, of which 5 failed; 0 rejected; 1 failed condition");
    page.assert_shows("traffic-gaps", "no samples of n3 since");
    let [requests, errors] = [0, 1].map(|graph| heights_of_writes(page, graph));
    let peak =
        |heights: &[f64]| heights.iter().position(|height| heights.iter().all(|other| other <= height));
    let (busiest, failing) = (peak(&requests).unwrap(), peak(&errors).unwrap());
    assert!(busiest < failing && errors[busiest] < errors[failing], "{requests:?} {errors:?}");
    assert!(requests[failing] < requests[busiest], "no dip in {requests:?}");
}

fn check_cluster(page: &Page) {
    page.assert_shows("keyspace-rows", "invoices invoices/ hash 2 0 B 0 % of 1.0 MiB 0 ops/s");
    page.assert_shows("keyspace-rows", &format!("marked {MARKUP} ordered 1"));
    page.assert_shows("strip", "invoices 2 of 2");
    page.assert_shows("strip", "after marked");
    page.assert_shows("strip", "<u>y</u>");
    page.assert_shows("details-facts", &format!("From first key To {MARKUP}"));
    page.assert_shows("nodes", "up shards and placement");
    page.assert_shows("nodes", &format!("{} sled", env!("CARGO_PKG_VERSION")));
    for part in ["engine", ", versions", ", log", ", reserve"] {
        page.assert_shows("nodes", part);
    }
    page.assert_shows("watches", "1 open, not counting n3");
    page.assert_shows("backup", " ago, ");
    page.assert_shows("events", "n3 stopped reporting");
}

/// The heights of the points on the line of the writes in one of the graphs.
fn heights_of_writes(page: &Page, graph: usize) -> Vec<f64> {
    let figure = page.html("graphs").split("<figure").nth(graph + 1).unwrap();
    let path = figure.split("class=\"series writes\" d=\"").nth(1).unwrap().split('"').next().unwrap();
    let points = path.split(['M', 'L']).skip(1).map(|point| point.trim_end_matches("h0"));
    points.map(|point| -point.split_once(' ').unwrap().1.parse::<f64>().unwrap()).collect()
}

/// Sends exactly one request: a client would repeat it after an error.
async fn put(rig: &Rig, node: usize, deadline: Duration) -> Result<Response> {
    let operations = vec![Mutation::Put { key: "k".into(), value: "v".into() }];
    let write = Write { id: new_id(), kind: WriteKind::Keys { conditions: Vec::new(), operations } };
    let request = Request::Keys(KeyRequest::Write(write));
    rig.nodes[node].call(Call { request, deadline, forwarded: false, cluster: None }).await
}

/// Waits until the history of a node has this number of writes, and returns it.
async fn wait_for_writes(rig: &Rig, node: usize, count: u64) -> Json {
    let mut history = Json::Null;
    until("the history has the writes", async || {
        history = get(rig, node, "history.json").await;
        writes_in(&history) >= count
    })
    .await;
    assert_eq!(writes_in(&history), count);
    history
}

fn writes_in(history: &Json) -> u64 {
    let samples = history["samples"].as_array().into_iter().flatten();
    samples.map(|sample| sample["writes"]["count"].as_u64().unwrap()).sum()
}

async fn get(rig: &Rig, node: usize, file: &str) -> Json {
    get_at(&rig.processes.http_address(node), file).await
}

async fn get_at(address: &str, file: &str) -> Json {
    let url = format!("http://{address}/console/{file}");
    let output = Command::new("curl").args(["--silent", "--noproxy", "*", &url]).output().await.unwrap();
    serde_json::from_slice(&output.stdout).unwrap()
}
