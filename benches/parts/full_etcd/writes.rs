//! Puts and updates of random keys, and puts during a compaction.

use std::time::Duration;

use futures::future::try_join_all;
use quorate::commands::measure::load::Sequence;
use quorate::wire::proto::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use quorate::wire::proto::etcd::request_op::Request;
use quorate::wire::proto::etcd::{
    CompactionRequest, CompactionResponse, Compare, PutRequest, RequestOp, TxnRequest, TxnResponse,
};
use tokio::time::Instant;

use super::Args;
use crate::Failed;
use crate::client::Client;
use crate::client::etcd::{COMPACT, TXN};
use crate::client::watch::PrefixWatch;
use crate::measure::load::{self, Done, Worker};
use crate::measure::requests::{Connections, Data, Load, Operation, Target};
use crate::measure::speed::{Comparison, WARM_UP_DIVISOR};
use crate::parts::large::report::{begin_figures, begin_speeds, print, print_time};
use crate::stores::{Contestant, Routes, Store};

const CLIENTS: usize = 64;
const CLIENTS_DURING_COMPACTION: usize = 8;
/// The clients that make the revisions for a compaction.
const REVISING_CLIENTS: u64 = 256;

pub(super) async fn compare(contestants: &[Contestant<'_>], args: &Args) -> Result<(), Failed> {
    begin_speeds();
    let puts = Comparison::of_load(contestants, puts(CLIENTS, args), args.turns, args.turn).await?;
    puts.print("puts");
    let work = async |routes: &Routes, round| update(routes, round, args).await;
    let updates = Comparison::of(contestants, args.turns, work).await?;
    updates.print("updates");
    puts.check().and(updates.check())
}

/// Clients of etcd send their requests to all nodes.
fn puts(clients: usize, args: &Args) -> Load {
    Load { operation: Operation::Put, target: Target::Any, clients, data: args.data() }
}

async fn update(routes: &Routes, round: u64, args: &Args) -> Result<Done, Failed> {
    let connections = Connections::open(routes).await?;
    let updater = |(number, client): (u64, &Client)| Updater {
        client: client.clone(),
        data: args.data(),
        random: Sequence::new(1 << 60 | round << 32 | number),
    };
    let mut updaters = (0..).zip(connections.clients.iter().cycle().take(CLIENTS)).map(updater).collect();
    let (watch, began) = (PrefixWatch::open(&routes.addresses[0], Data::PREFIX).await?, Instant::now());
    let done = load::run(&mut updaters, args.turn / WARM_UP_DIVISOR, load::after(args.turn)).await?;
    done.with_events(watch, began).await
}

/// Compares the revision of a random key, and stores a value. The comparison always holds, so it needs no read before.
struct Updater {
    client: Client,
    data: Data,
    random: Sequence,
}

impl Worker for Updater {
    async fn request(&mut self) -> Result<(), Failed> {
        let (key, value) =
            (Data::key(self.random.below(self.data.keys)), self.random.value(self.data.value_bytes));
        let compare = Compare {
            result: CompareResult::Greater.into(),
            target: CompareTarget::Mod.into(),
            key: key.clone(),
            target_union: Some(TargetUnion::ModRevision(0)),
            ..Default::default()
        };
        let put =
            RequestOp { request: Some(Request::RequestPut(PutRequest { key, value, ..Default::default() })) };
        let update = TxnRequest { compare: vec![compare], success: vec![put], failure: Vec::new() };
        let response: TxnResponse = self.client.call(TXN, &update).await?;
        if response.succeeded { Ok(()) } else { Err("a stored key was not found".into()) }
    }
}

/// A second compaction follows the first, since it meets what that has left.
pub(super) async fn during_compaction(store: &Store, args: &Args) -> Result<(), Failed> {
    let routes = store.routes().await?;
    let mut leader = Connections::open(&routes).await?.leader_of(&[]).clone();
    let revise = async |number: u64| {
        let mut client = leader.clone();
        for _ in 0..args.revisions.div_ceil(REVISING_CLIENTS) {
            client.put(format!("revised/{number}").into(), "".into()).await?;
        }
        Ok::<_, Failed>(())
    };
    try_join_all((0..REVISING_CLIENTS).map(revise)).await?;
    store.wait_idle().await?;
    begin_figures();
    let puts = puts(CLIENTS_DURING_COMPACTION, args);
    for (turn, name) in [(10, "a compaction"), (20, "the next one")] {
        let before =
            puts.run(&routes, turn, Duration::ZERO, load::after(args.turn)).await?.without_errors()?;
        let revision = i64::try_from(leader.put("revised/0".into(), "".into()).await?)?;
        let (compaction, began) = (CompactionRequest { revision, physical: true }, Instant::now());
        let compact = async { leader.call::<CompactionResponse>(COMPACT, &compaction).await.map(drop) };
        let during = puts.run(&routes, turn + 1, Duration::ZERO, compact).await?.without_errors()?;
        print_time(store, name, began.elapsed());
        let (share, slowest) = (during.per_second / before.per_second, during.latencies.percentile_ms(100));
        let figures = format!("{share:.2} of {:.0} per second; {slowest:.0} ms", before.per_second);
        print(store, "puts meanwhile: their speed; the slowest", figures);
    }
    Ok(())
}
