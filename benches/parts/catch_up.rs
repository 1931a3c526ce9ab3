//! A watch of the etcd API that begins in the past. Each turn has new changes, so that no store can reuse earlier work.

use std::path::{Path, PathBuf};

use quorate::types::KeyRange;
use quorate::wire::proto::etcd::WatchCreateRequest;
use tokio::time::{Instant, timeout};

use crate::Failed;
use crate::client::watch::{ANSWER_MAX, watch_etcd};
use crate::client::{Client, Way};
use crate::measure::load::Done;
use crate::measure::requests::Data;
use crate::measure::speed::Comparison;
use crate::measure::turns::Turns;
use crate::stores::cluster::Setup;
use crate::stores::{Contestant, Routes, Store};

#[derive(clap::Args)]
pub(crate) struct Args {
    /// The etcd program; without it, etcd is left out
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Also measure another build of Quorate
    #[arg(long, value_name = "PATH")]
    other_build: Option<PathBuf>,
    /// Number of keys, which all change before each watch. The default is more than a node of Quorate lists in memory
    #[arg(long, default_value_t = 300_000, value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    #[command(flatten)]
    turns: Turns,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let setup = Setup { has_etcd_api: true, ..Setup::default() };
    let mut stores = vec![Store::start_quorate("Quorate", directory, &setup).await?];
    if let Some(program) = args.other_build.clone() {
        let other = Setup { program, has_etcd_api: true, ..Setup::default() };
        stores.push(Store::start_quorate("the other build", directory, &other).await?);
    }
    stores.extend(Store::maybe_start_etcd(args.etcd.as_deref(), directory, setup.nodes).await?);

    let contestants: Vec<_> = stores.iter().map(|store| Contestant::new(store, Way::Calls)).collect();
    let turn = async |routes: &Routes, _| change_and_watch(routes, args.keys).await;
    let comparison = Comparison::of(&contestants, args.turns, turn).await?;
    Comparison::print_header(&["request"]);
    comparison.print("missed events");
    Ok(())
}

async fn change_and_watch(routes: &Routes, keys: u64) -> Result<Done, Failed> {
    let leader = &routes.addresses[routes.leader_of(Data::PREFIX.as_bytes())];
    let before = Client::open(routes.api, leader, None).await?.put("turn".into(), "1".into()).await?;
    Data { keys, ..Data::SMALL }.fill(routes, 0..keys).await?;

    let KeyRange { start: key, end } = KeyRange::of_prefix(Data::PREFIX.as_bytes());
    let start_revision = i64::try_from(before + 1)?;
    let create =
        WatchCreateRequest { key, range_end: end.unwrap_or_default(), start_revision, ..Default::default() };

    let began = Instant::now();
    let mut responses = watch_etcd(leader, vec![create]).await?;
    let mut events = 0;
    while events < keys {
        let response = timeout(ANSWER_MAX, responses.message()).await??.ok_or("the stream has ended")?;
        events += response.events.len() as u64;
    }
    Ok(Done {
        requests: events,
        per_second: events as f64 / began.elapsed().as_secs_f64(),
        ..Done::default()
    })
}
