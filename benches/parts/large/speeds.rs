//! The parts in which all stores take turns: the load, and gets and puts.

use futures::future::try_join_all;

use super::args::Args;
use super::report::{begin_figures, begin_speeds, print, print_disk, print_memory};
use crate::Failed;
use crate::client::Way;
use crate::measure::fill::Filling;
use crate::measure::requests::Operation;
use crate::measure::speed::{Comparison, OpenTurn, Turn};
use crate::stores::{Contestant, Routes, Store};

const WARM_UP_TURNS: u32 = 15;

/// A store that is being filled.
struct Loading<'a> {
    contestant: Contestant<'a>,
    filling: Filling,
}

/// Fails if a key could not be stored. The result has the requests that failed on the way.
pub(super) async fn fill(stores: &[Store], args: &Args) -> Result<Comparison, Failed> {
    let contestants: Vec<_> = stores.iter().map(|store| Contestant::new(store, Way::Calls)).collect();
    let mut loadings: Vec<_> = contestants.iter().map(|contestant| Loading::new(*contestant, args)).collect();
    begin_figures();
    let turn = async |loading: &mut Loading<'_>, round: u64| loading.take_turn(round, args).await;
    let results = args.turns.take(&mut loadings, turn).await;
    loadings.iter().for_each(Loading::print_waits);
    let comparison = Comparison::of_turns(&contestants, results?);
    begin_speeds();
    comparison.print("keys stored");
    Ok(comparison)
}

/// Waits until the stores are at rest after the load, and prints what they use.
pub(super) async fn rest(stores: &[Store], args: &Args) -> Result<(), Failed> {
    begin_figures();
    stores.iter().try_for_each(|store| print_memory(store, "after the load"))?;
    try_join_all(stores.iter().map(Store::wait_at_rest)).await?;
    for store in stores {
        print_disk(store, args, "at rest")?;
        if let Ok(cluster) = store.cluster() {
            print(store, "shards", cluster.overview().await?.shards.len());
        }
    }
    Ok(())
}

pub(super) async fn gets(stores: &[Store], args: &Args) -> Result<(), Failed> {
    compare(stores, Operation::Get, "gets", args).await
}

/// Puts with filled caches, and with the work that earlier puts have left.
pub(super) async fn puts(stores: &[Store], args: &Args) -> Result<(), Failed> {
    for store in stores {
        args.send_for(WARM_UP_TURNS * args.turn, Operation::Put, &store.routes().await?).await?;
    }
    compare(stores, Operation::Put, "puts", args).await
}

async fn compare(stores: &[Store], operation: Operation, name: &str, args: &Args) -> Result<(), Failed> {
    let work = async |routes: &Routes, _: u64| args.send_for(args.turn, operation, routes).await;
    let comparison = Comparison::of(&with_all_ways(stores), args.turns, work).await?;
    begin_speeds();
    comparison.print(name);

    begin_figures();
    stores.iter().try_for_each(|store| print_memory(store, &format!("after the {name}")))?;
    comparison.check()
}

fn with_all_ways(stores: &[Store]) -> Vec<Contestant<'_>> {
    let mut contestants = Vec::new();
    for store in stores {
        contestants.extend(store.has_library().then(|| Contestant::new(store, Way::Library)));
        contestants.push(Contestant::new(store, Way::Calls));
    }
    contestants
}

impl<'a> Loading<'a> {
    fn new(contestant: Contestant<'a>, args: &Args) -> Loading<'a> {
        Loading { contestant, filling: Filling::new(args.data()) }
    }

    async fn take_turn(&mut self, round: u64, args: &Args) -> Result<Turn, Failed> {
        let (store, filling) = (self.contestant.store, &self.filling);
        let [first, end] = [round, round + 1].map(|round| round * args.keys / args.turns.count);
        let turn = OpenTurn::begin(self.contestant).await?;
        let done = filling.store(&turn.routes, first..end).await.map_err(|error| {
            let logs = store.cluster().map(|cluster| cluster.processes.logs()).unwrap_or_default();
            format!("fill {}: {error}\n{logs}", store.name)
        })?;
        print(store, &format!("keys stored per second, up to {end}"), done.per_second.round());
        turn.end_when_idle(done).await
    }

    fn print_waits(&self) {
        let (store, filling) = (self.contestant.store, &self.filling);
        if !store.is_etcd() {
            print(store, "writes refused as OVERLOADED", filling.refusals.get());
            print(store, "writes repeated for a split or a new leader", filling.redirections.get());
        }
        print(
            store,
            "slowest write, with its repetitions",
            format!("{} ms", filling.slowest.get().as_millis()),
        );
    }
}
