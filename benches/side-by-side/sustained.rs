//! Puts under constant load. Short turns do not show what a store puts off: merging files, collecting old versions,
//! splitting shards.
//!
//! Each store runs alone. etcd is measured before and after Quorate, since the speed of the machine can change in between.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Duration;

use crate::Args;
use crate::cluster::Failed;
use crate::load::{self, Case, Operation, Target, Turn};
use crate::store::Store;

const CASE: Case = Case { operation: Operation::Put, target: Target::Leader, clients: 64 };
/// One line of the table.
const LINE: Duration = Duration::from_secs(60);
/// etcd's speed hardly changes, so it is measured for a shorter time.
const ETCD_MAX: Duration = LINE;
/// The unit of `MetadataExt::blocks`.
const BLOCK_BYTES: u64 = 512;

/// Prints a line for each minute of each store.
pub(crate) async fn compare(args: &Args, duration: Duration, directory: &Path) -> Result<(), Failed> {
    println!(
        "| store | minute | puts/s | CPU ms per put | MiB of memory per node | MiB of disk space, all nodes |"
    );
    println!("|---|---|---|---|---|---|");
    if let Some(program) = &args.etcd {
        let data = directory.join("etcd-before");
        sustain(&Store::start_etcd(program, &data).await?, args, duration.min(ETCD_MAX), &data).await?;
    }
    let data = directory.join("quorate");
    let mut quorate = Store::start_quorate(data.clone(), args.api()).await?;
    sustain(&quorate, args, duration, &data).await?;
    let started = quorate.restart().await?;
    drop(quorate);
    if let Some(program) = &args.etcd {
        let data = directory.join("etcd-after");
        sustain(&Store::start_etcd(program, &data).await?, args, duration.min(ETCD_MAX), &data).await?;
    }
    println!("All nodes of Quorate were killed, and ready {started:.1?} after their start");
    Ok(())
}

async fn sustain(store: &Store, args: &Args, duration: Duration, data: &Path) -> Result<(), Failed> {
    load::fill(store, args.data).await?;
    let lines = duration.as_secs().div_ceil(LINE.as_secs());
    for minute in 1..=lines {
        let turn = Turn { round: minute, warm_up: Duration::ZERO, measured: duration.min(LINE) };
        let run = load::measure(store, CASE, args.data, turn).await?;
        println!(
            "| {} | {minute} | {:.0} | {:.3} | {} | {} |",
            store.kind.name(),
            run.per_second,
            run.cpu_seconds * 1_000.0 / run.requests as f64,
            store.memory_bytes()? >> 20,
            used_bytes(data)? >> 20,
        );
    }
    Ok(())
}

/// Disk space of a directory. A file that a node removes meanwhile does not count.
fn used_bytes(path: &Path) -> io::Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let used = match entry.file_type()?.is_dir() {
            true => used_bytes(&entry.path()),
            false => entry.metadata().map(|file| file.blocks() * BLOCK_BYTES),
        };
        match used {
            Ok(bytes) => sum += bytes,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(sum)
}
