//! Nodes with much data: both engines and etcd.
//!
//! The stores take turns while they are filled and while they answer requests. The other figures are of events that change a
//! store, such as a deletion. Each is measured once, while the other stores are idle, and has no ratio.
//!
//! Ten million keys need about 30 GB below `TMPDIR`, and 20 GiB of memory for etcd.

mod args;
pub(super) mod report;
mod speeds;
mod replicas;
mod deletion;
mod copies;

use std::path::Path;
use std::time::Duration;

pub(crate) use self::args::Args;
use self::args::Part;
use self::report::{Failures, print_memory, print_time};
use crate::Failed;
use crate::measure::requests::{Data, Operation};
use crate::stores::Store;

/// The load just before the nodes are killed.
const LAST_PUTS: Duration = Duration::from_secs(5);

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let (mut stores, mut failures) = (Vec::new(), Failures::default());
    for engine in &args.engines {
        stores.push(args.start(engine, directory).await?);
    }
    stores.extend(Store::maybe_start_etcd(args.etcd.as_deref(), directory, args.nodes.into()).await?);
    failures.note("load", speeds::fill(&stores, args).await?.check());
    failures.note("rest after the load", speeds::rest(&stores, args).await);
    if args.has(Part::Gets) {
        failures.note("gets", speeds::gets(&stores, args).await);
    }
    if args.has(Part::Puts) {
        failures.note("puts", speeds::puts(&stores, args).await);
    }
    // The last one first: etcd needs most of the memory.
    while let Some(store) = stores.pop() {
        Box::pin(measure_events(store, args, directory, &mut failures)).await?;
    }
    failures.into_result()
}

/// The parts that change the cluster come after those that need it unchanged.
async fn measure_events(
    mut store: Store,
    args: &Args,
    directory: &Path,
    failures: &mut Failures,
) -> Result<(), Failed> {
    let name = store.name.clone();
    let is_etcd = store.is_etcd();
    let files = tempfile::tempdir_in(directory)?;
    let backup = files.path().join("backup");
    let mut note =
        |part: &str, result: Result<(), Failed>| failures.note(&format!("{part} with {name}"), result);

    if args.has(Part::Restart) {
        note("restart", restart(&mut store, args).await);
    }
    let has_backup = args.has(Part::Restore) && note("backup", copies::back_up(&mut store, &backup).await);
    if args.has(Part::Replica) || args.has(Part::Removal) {
        note("replica", replicas::measure(&mut store, args).await);
    }
    if args.has(Part::Deletion) && !is_etcd {
        note("deletion", deletion::measure(&store, args).await);
    }
    if args.has(Part::Space) && !is_etcd {
        note("space", deletion::returned_space(&mut store, args).await);
    }

    store.remove()?;
    if has_backup {
        note("restore", copies::restore(&name, &backup, args, directory).await);
    }
    Ok(())
}

async fn restart(store: &mut Store, args: &Args) -> Result<(), Failed> {
    args.send_for(LAST_PUTS, Operation::Put, &store.routes().await?).await?;
    let time = store.restart(&Data::key(0)).await?;
    print_time(store, "all nodes ready after kill -9", time);
    print_memory(store, "after that start")
}
