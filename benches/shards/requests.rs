//! Requests over the number of shards. The stores take short turns, so that a change of the machine's speed affects all.

use std::collections::BTreeMap;
use std::path::Path;

use futures::future::try_join_all;

use crate::Args;
use crate::chart::{Chart, Series};
use crate::client::Api;
use crate::cluster::{Failed, cpu_seconds};
use crate::etcd::{Etcd, leader_among};
use crate::load::{self, Operation, Routes};
use crate::sharded::Sharded;

/// The number of clients that the chart shows.
const CHART_CLIENTS: u64 = 64;

enum Store {
    /// With the number of its build.
    Quorate(Box<Sharded>, usize),
    Etcd(Etcd),
}

/// A kind of request and a number of clients.
type Case = (Operation, u64);
/// The number of shards and that of the build; `None` is etcd.
type Name = Option<(u64, usize)>;
type Results = BTreeMap<Case, BTreeMap<Name, Turns>>;

#[derive(Default)]
struct Turns {
    speeds: Vec<f64>,
    requests: u64,
    entries: u64,
    cpu_seconds: f64,
}

pub(crate) async fn compare(args: &Args, directory: &Path) -> Result<(), Failed> {
    let mut stores = start(args, directory).await?;
    let mut results = Results::new();
    for _ in 0..args.rounds {
        for case in
            args.operations.iter().flat_map(|operation| args.clients.iter().map(|count| (*operation, *count)))
        {
            for store in &stores {
                store
                    .take_turn(case, args, results.entry(case).or_default().entry(store.name()).or_default())
                    .await?;
            }
        }
        // Each store then follows another one.
        stores.reverse();
    }
    print(&results);
    match &args.charts {
        Some(directory) => chart(&results, &args.shards).write(&directory.join("shards.svg")),
        None => Ok(()),
    }
}

async fn start(args: &Args, directory: &Path) -> Result<Vec<Store>, Failed> {
    let mut clusters = Vec::new();
    for (build, program) in args.builds.iter().enumerate() {
        for shards in &args.shards {
            clusters.push((
                Sharded::start(program, directory.join(format!("{build}-{shards}")), *shards).await?,
                build,
            ));
        }
    }
    try_join_all(clusters.iter().map(|(sharded, _)| sharded.balance_quickly())).await?;
    let stores = clusters.into_iter().map(|(sharded, build)| Store::Quorate(Box::new(sharded), build));
    let mut stores: Vec<Store> = stores.collect();
    if let Some(program) = &args.etcd {
        stores.push(Store::Etcd(Etcd::start(program, &directory.join("etcd"), 3).await?));
    }
    for store in &stores {
        load::fill(&store.routes().await?).await?;
    }
    Ok(stores)
}

impl Store {
    fn name(&self) -> Name {
        match self {
            Store::Quorate(sharded, build) => Some((sharded.shards, *build)),
            Store::Etcd(_) => None,
        }
    }

    async fn routes(&self) -> Result<Routes, Failed> {
        match self {
            Store::Quorate(sharded, _) => sharded.routes().await,
            Store::Etcd(etcd) => {
                let addresses = etcd.addresses();
                Ok(Routes { api: Api::Etcd, leaders: vec![leader_among(&addresses).await?], addresses })
            }
        }
    }

    /// The processor time of all nodes, and the number of log entries if it is known.
    async fn totals(&self) -> Result<(f64, u64), Failed> {
        let (pids, entries) = match self {
            Store::Quorate(sharded, _) => (sharded.cluster.pids(), sharded.entries().await?),
            Store::Etcd(etcd) => (etcd.pids(), 0),
        };
        Ok((pids.into_iter().map(cpu_seconds).sum::<Result<f64, Failed>>()?, entries))
    }

    async fn take_turn(&self, case: Case, args: &Args, turns: &mut Turns) -> Result<(), Failed> {
        let (routes, before) = (self.routes().await?, self.totals().await?);
        let mut done = load::run(&routes, case, args.turn).await?;
        let after = self.totals().await?;
        turns.speeds.push(done.per_second);
        turns.requests += done.requests;
        turns.cpu_seconds += after.0 - before.0;
        turns.entries += after.1 - before.1;
        done.errors.pop().map_or(Ok(()), Err)
    }
}

impl Turns {
    /// The median, since another program may have disturbed a turn.
    fn speed(&self) -> f64 {
        let mut speeds = self.speeds.clone();
        speeds.sort_by(f64::total_cmp);
        speeds[speeds.len() / 2]
    }
}

fn print(results: &Results) {
    println!(
        "| request | clients | shards | per second | ratio to etcd | to one shard | CPU ms | requests per entry |"
    );
    println!("|{}", "---|".repeat(8));
    for ((operation, clients), stores) in results {
        for (name, turns) in stores {
            let ratio = |other| {
                stores
                    .get(&other)
                    .map_or(String::new(), |other| format!("{:.2}", turns.speed() / other.speed()))
            };
            let per_entry = match (operation, name) {
                (Operation::Put | Operation::Transfer, Some(_)) => {
                    format!("{:.1}", turns.requests as f64 / turns.entries as f64)
                }
                _ => String::new(),
            };
            println!(
                "| {operation:?} | {clients} | {} | {:.0} | {} | {} | {:.3} | {per_entry} |",
                shown(*name),
                turns.speed(),
                ratio(None),
                ratio(Some((1, name.map_or(0, |(_, build)| build)))),
                turns.cpu_seconds * 1_000.0 / turns.requests as f64,
            );
        }
    }
}

fn shown(name: Name) -> String {
    match name {
        None => "etcd".to_owned(),
        Some((shards, 0)) => shards.to_string(),
        Some((shards, build)) => format!("{shards}, build {}", build + 1),
    }
}

fn chart(results: &Results, shards: &[u64]) -> Chart {
    let series = |name, operation| {
        let stores = results.get(&(operation, CHART_CLIENTS))?;
        let etcd = stores.get(&None)?.speed();
        Some(Series {
            name,
            values: shards.iter().map(|count| stores[&Some((*count, 0))].speed() / etcd).collect(),
        })
    };
    Chart {
        title: format!("Speed with {CHART_CLIENTS} clients, as a multiple of etcd's"),
        unit: "shards",
        steps: shards.to_vec(),
        series: [series("puts", Operation::Put), series("gets", Operation::Get)]
            .into_iter()
            .flatten()
            .collect(),
    }
}
