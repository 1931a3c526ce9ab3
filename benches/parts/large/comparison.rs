//! Puts on one cluster, in turns with and without the comparison of the replicas' stored data.
//!
//! Only the options of a node control the comparison, so the nodes restart for each change. Both kinds of turn therefore begin
//! with an empty cache about equally often. Placement is paused, and the same nodes lead in all turns.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::types::{NodeId, ShardId};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::args::Args;
use super::report::{begin_figures, begin_speeds, print};
use crate::Failed;
use crate::client::Way;
use crate::measure::requests::Operation;
use crate::measure::speed::{Comparison, OpenTurn, Turn};
use crate::stores::cluster::{Cluster, Scrub};
use crate::stores::{Contestant, Store};

const SCRUBS: [Scrub; 2] = [Scrub::Never, Scrub::Always];
const STATES: [&str; 2] = ["replicas are not compared", "replicas are compared"];
const COMPARED_BYTES: &str = "quorate_scrubbed_bytes_total";
/// Time limit for the first page. A node that leads nothing at its start waits for 10 seconds.
const FIRST_PAGE_MAX: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(200);

type Leaders = BTreeMap<ShardId, NodeId>;

/// The turns of one kind, and what the nodes have compared during them.
struct Kind {
    scrub: Scrub,
    bytes: f64,
    time: Duration,
}

pub(super) async fn measure(store: &mut Store, args: &Args) -> Result<(), Failed> {
    store.cluster()?.set_paused(true).await?;
    let leaders = store.cluster()?.leaders().await?;
    let measured = compare(store, &leaders, args).await;
    let switched = switch(store, Scrub::Never, &leaders).await;
    measured.and(switched).and(store.cluster()?.set_paused(false).await)
}

async fn compare(store: &mut Store, leaders: &Leaders, args: &Args) -> Result<(), Failed> {
    let mut kinds = SCRUBS.map(|scrub| Kind { scrub, bytes: 0.0, time: Duration::ZERO });
    // The first turn must not be the only one with a full cache.
    restart(store, leaders).await?;
    let turn = async |kind: &mut Kind, _: u64| {
        switch(store, kind.scrub, leaders).await?;
        kind.take_turn(store, args).await
    };
    let results = args.turns.take(kinds.as_mut_slice(), turn).await?;
    let comparison = Comparison::of_states(Contestant::new(store, Way::Stream), &STATES, results);
    begin_speeds();
    comparison.print("puts");
    begin_figures();
    for (kind, state) in kinds.iter().zip(STATES) {
        let speed = kind.bytes / 1e6 / kind.time.as_secs_f64();
        print(store, &format!("data compared while {state}"), format!("{speed:.2} MB/s"));
    }
    comparison.check()
}

impl Kind {
    /// A node that compares is never idle, so neither kind of turn waits for that.
    async fn take_turn(&mut self, store: &Store, args: &Args) -> Result<Turn, Failed> {
        let (cluster, turn) = (store.cluster()?, OpenTurn::begin(Contestant::new(store, Way::Stream)).await?);
        let (before, began) = (all_compared_bytes(cluster).await?, Instant::now());
        let done = args.send(Operation::Put, &turn.routes).await?;
        self.bytes += all_compared_bytes(cluster).await? - before;
        self.time += began.elapsed();
        turn.end(done).await
    }
}

async fn switch(store: &mut Store, scrub: Scrub, leaders: &Leaders) -> Result<(), Failed> {
    if store.cluster()?.scrub() == scrub {
        return Ok(());
    }
    store.cluster_mut()?.set_scrub(scrub);
    restart(store, leaders).await
}

/// Returns when all leaders compare, or when the nodes are idle if they do not compare.
async fn restart(store: &mut Store, leaders: &Leaders) -> Result<(), Failed> {
    store.cluster_mut()?.restart().await?;
    let cluster = store.cluster()?;
    cluster.move_leaders(leaders).await?;
    if cluster.scrub() == Scrub::Never {
        return store.wait_idle().await;
    }
    let began = Instant::now();
    for node in 0..cluster.processes.count() {
        let id = cluster.status(node).await?.member.id;
        while leaders.values().any(|leader| *leader == id) && compared_bytes(cluster, node).await? == 0.0 {
            if began.elapsed() > FIRST_PAGE_MAX {
                return Err(format!("{id} has compared nothing within {FIRST_PAGE_MAX:?}").into());
            }
            sleep(POLL).await;
        }
    }
    Ok(())
}

async fn all_compared_bytes(cluster: &Cluster) -> Result<f64, Failed> {
    let mut sum = 0.0;
    for node in 0..cluster.processes.count() {
        sum += compared_bytes(cluster, node).await?;
    }
    Ok(sum)
}

/// The bytes that a node has compared as a leader since its start.
async fn compared_bytes(cluster: &Cluster, node: usize) -> Result<f64, Failed> {
    let address = cluster.processes.http_address(node);
    let (mut socket, mut page) = (TcpStream::connect(&address).await?, String::new());
    socket.write_all(format!("GET /metrics HTTP/1.0\r\nHost: {address}\r\n\r\n").as_bytes()).await?;
    socket.read_to_string(&mut page).await?;
    let value = page.lines().find_map(|line| line.strip_prefix(COMPARED_BYTES));
    Ok(value.ok_or_else(|| format!("{address} has no metric {COMPARED_BYTES}"))?.trim().parse::<f64>()?)
}
