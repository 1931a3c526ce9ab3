//! A node in a container with little memory, under crowds of clients.
//!
//! Each load of `crowds/loads.rs` runs alone, and then all at once. Their readers stop or read slowly at first, and then read on. The
//! node must live, small requests must succeed meanwhile, and every client must get its answer.
//!
//! `QUORATE_CROWDS=gets,scans` selects loads, and `QUORATE_CROWD_TIMES=10` multiplies their clients.

mod cluster;
mod loads;
mod readers;

use std::cell::Cell;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep, timeout};

use quorate::client::Kv;
use quorate::env::open_files;

use crate::support;
use cluster::Cluster;
use loads::Load;

/// How long the readers of a load stop. The node has read all that it will by then.
const PAUSE: Duration = Duration::from_millis(1_500);
/// This only detects a hang.
const LOAD_MAX: Duration = Duration::from_secs(150);
/// How long readers that have stopped may delay another client. The node needs 5 s; the rest is for slow machines.
const DELAY_MAX: Duration = Duration::from_secs(20);
const IDLE_CONNECTIONS: usize = 600;
/// In the run of all loads at once, each has this part of its clients.
const TOGETHER_DIVISOR: usize = 4;

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_512_mib_lives_through_each_crowd_and_all_at_once() {
    run_crowds(512).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_1_gib_lives_through_each_crowd_and_all_at_once() {
    run_crowds(1_024).await;
}

async fn run_crowds(limit_mib: u64) {
    if let Some(why) = cluster::cannot_run() {
        return support::skip("crowds", &why);
    }
    let _alone = support::machine::take_all_permits();
    open_files::raise_limit();
    let cluster = Cluster::start(limit_mib).await;
    let loads = selected(loads::all(&cluster));
    let times = std::env::var("QUORATE_CROWD_TIMES").map_or(1, |times| times.parse().unwrap());

    for load in &loads {
        watched(&cluster, load.name, load.run(load.clients * times, Instant::now() + PAUSE)).await;
    }
    watched(&cluster, "beside stopped readers", read_beside_stopped_readers(&cluster)).await;
    watched(&cluster, "idle connections", stay_idle(&cluster)).await;

    // Long enough for the node to close connections.
    let resumed = Instant::now() + 4 * PAUSE;
    let crowds =
        join_all(loads.iter().map(|load| load.run(load.clients * times / TOGETHER_DIVISOR, resumed)));
    let all = async { drop(tokio::join!(crowds, cluster.back_up(), cluster.copy_in_and_out())) };
    watched(&cluster, "all at once", all).await;
    cluster.check_budgets_are_empty().await;
}

fn selected(mut loads: Vec<Load>) -> Vec<Load> {
    if let Ok(names) = std::env::var("QUORATE_CROWDS") {
        loads.retain(|load| names.split(',').any(|name| name == load.name));
    }
    loads
}

/// The readers of the crowd never read on, so the node must close their connections.
async fn read_beside_stopped_readers(cluster: &Cluster) {
    let large_read = loads::batch_gets(cluster);
    for load in loads::stopping(cluster) {
        let other_client = async {
            sleep(PAUSE).await;
            let began = Instant::now();
            let read = timeout(DELAY_MAX, large_read.run(1, began)).await;
            read.expect("stopped readers have delayed another client");
            println!("a large read beside stopped {} takes {:.1?}", load.name, began.elapsed());
        };

        tokio::select! {
            () = load.run(load.clients, Instant::now() + LOAD_MAX) => panic!("stopped readers have ended"),
            () = other_client => {}
        }
    }
}

/// Connections must keep no buffer of their last answer.
async fn stay_idle(cluster: &Cluster) {
    let resident_mib = || cluster.resident_kib().expect("the node runs") / 1_024;
    let before_mib = resident_mib();
    let mut connections = Vec::new();
    for exchange in loads::before_idling(cluster).iter().cycle().take(IDLE_CONNECTIONS) {
        connections.push(exchange.keep_open().await);
    }

    let grown_mib = resident_mib().saturating_sub(before_mib);
    assert!(grown_mib < IDLE_CONNECTIONS as u64 / 5, "idle connections keep {grown_mib} MiB");
}

/// Runs a load to its end, while the node must live and answer small requests.
async fn watched(cluster: &Cluster, name: &str, load: impl Future<Output = ()>) {
    let began = Instant::now();
    let (stop, stopped) = oneshot::channel();
    let address = cluster.addresses.clients.clone();
    // On a thread of its own, so that the clients of the load do not delay it.
    let probe = tokio::task::spawn_blocking(move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(slowest_small_request(address, stopped))
    });

    let peak_mib = AtomicU64::new(0);
    tokio::select! {
        biased;
        () = cluster.ended(&peak_mib) => panic!("{name}: the node has ended after {peak_mib:?} MiB"),
        ended = timeout(LOAD_MAX, load) => ended.unwrap_or_else(|_| panic!("{name}: some clients have no answer")),
    }

    // The probe may have failed already.
    let _ = stop.send(());
    let slowest = probe.await.unwrap();
    println!(
        "{name}: {:.1?}, at most {peak_mib:?} MiB, slowest small request {slowest:.2?}",
        began.elapsed()
    );
}

async fn slowest_small_request(address: String, stopped: oneshot::Receiver<()>) -> Duration {
    let kv = Kv::new(cluster::client_of_one(&address));
    let mut slowest = Duration::ZERO;
    let has_load_ended = Cell::new(false);
    let requests = async {
        for key in ["near/small", "far/small"].into_iter().cycle().take_while(|_| !has_load_ended.get()) {
            let began = Instant::now();
            kv.put(key.into(), "v".into(), Default::default()).await.expect("a small put has failed");
            let written = Instant::now();
            kv.get(key.into(), Default::default()).await.expect("a small get has failed");
            slowest = slowest.max(written - began).max(written.elapsed());
            sleep(Duration::from_millis(50)).await;
        }
    };

    // The request in progress counts, unless the test has failed.
    let failed = async {
        if stopped.await.is_ok() {
            has_load_ended.set(true);
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = requests => {}
        () = failed => {}
    }
    slowest
}
