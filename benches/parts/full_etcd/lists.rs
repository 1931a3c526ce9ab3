//! Counts and lists of one client, whose requests go to the nodes in turn.

use std::time::Duration;

use quorate::types::KeyRange;
use quorate::wire::proto::etcd::{RangeRequest, RangeResponse};
use tokio::time::Instant;

use super::Args;
use crate::Failed;
use crate::client::Client;
use crate::client::etcd::RANGE;
use crate::measure::load::Done;
use crate::measure::requests::{Connections, Data};
use crate::measure::speed::Comparison;
use crate::parts::large::report::{begin_figures, begin_speeds, print_time};
use crate::stores::{Contestant, Routes};

/// A list in short pages reads one in this many of them. etcd would need many minutes for all.
const SHORT_PAGES_SAMPLED: u64 = 25;

pub(super) async fn compare(contestants: &[Contestant<'_>], args: &Args) -> Result<(), Failed> {
    let count = RangeRequest { count_only: true, ..all_keys() };
    begin_figures();
    for contestant in contestants {
        let mut longest = Duration::ZERO;
        for client in &mut Connections::open(&contestant.routes().await?).await?.clients {
            let began = Instant::now();
            read(client, &count, args.keys).await?;
            longest = longest.max(began.elapsed());
        }
        print_time(contestant.store, "the first count at a node", longest);
    }
    begin_speeds();
    for (name, request) in
        [("count", count), ("first page of 500", RangeRequest { limit: 500, ..all_keys() })]
    {
        let work = async |routes: &Routes, _| ask_each_node(routes, &request, args.keys).await;
        Comparison::of(contestants, args.turns, work).await?.print(name);
    }
    for (limit, one_in) in [(10_000, 1), (500, SHORT_PAGES_SAMPLED)] {
        let work = async |routes: &Routes, round| list(routes, args, limit, (round, one_in)).await;
        Comparison::of(contestants, args.turns, work)
            .await?
            .print(&format!("keys listed in pages of {limit}"));
    }
    Ok(())
}

fn all_keys() -> RangeRequest {
    let KeyRange { start, end } = KeyRange::of_prefix(Data::PREFIX.as_bytes());
    RangeRequest { key: start, range_end: end.unwrap_or_default(), ..Default::default() }
}

/// Checks the count of the answer.
async fn read(client: &mut Client, request: &RangeRequest, count: u64) -> Result<RangeResponse, Failed> {
    let page: RangeResponse = client.call(RANGE, request).await?;
    if page.count.unsigned_abs() != count {
        return Err(format!("the count is {} instead of {count}", page.count).into());
    }
    Ok(page)
}

async fn ask_each_node(routes: &Routes, request: &RangeRequest, keys: u64) -> Result<Done, Failed> {
    let (mut connections, began) = (Connections::open(routes).await?, Instant::now());
    for client in &mut connections.clients {
        read(client, request, keys).await?;
    }
    Ok(done(connections.clients.len() as u64, began))
}

/// Reads pages from all over the range, each with the count of the rest. The turns together read one in `one_in` of all pages.
async fn list(routes: &Routes, args: &Args, limit: u64, (round, one_in): (u64, u64)) -> Result<Done, Failed> {
    let (mut clients, began) = (Connections::open(routes).await?.clients, Instant::now());
    let step = (limit * one_in * args.turns.count).min(args.keys);
    let (mut request, mut keys) = (all_keys(), 0);
    for (number, first) in (round * step / args.turns.count..args.keys).step_by(step as usize).enumerate() {
        let (node, end) = (number % clients.len(), args.keys.min(first + limit));
        let mut next = first;
        // Quorate ends a page after 32 MiB.
        while next < end {
            (request.key, request.limit) = (Data::key(next), i64::try_from(end - next)?);
            let page = read(&mut clients[node], &request, args.keys - next).await?;
            if request.revision == 0 {
                request.revision = page.header.unwrap_or_default().revision;
            }
            next += page.kvs.len() as u64;
        }
        keys += end - first;
    }
    Ok(done(keys, began))
}

fn done(requests: u64, began: Instant) -> Done {
    Done { requests, per_second: requests as f64 / began.elapsed().as_secs_f64(), ..Done::default() }
}
