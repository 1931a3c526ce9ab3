//! The deletion of many keys: its time, the scans behind the deleted keys, and the disk space that it frees.

use std::time::Duration;

use futures::TryStreamExt as _;
use quorate::client::Kv;
use quorate::client::kv::{ReadOptions, ScanOptions};
use quorate::types::request::ReadKind;
use quorate::types::{KeyRange, ReplicaId};
use tokio::time::{Instant, sleep};

use super::args::Args;
use super::report::{print, print_disk, print_time};
use crate::Failed;
use crate::client::library::connect_to_one;
use crate::measure::requests::Data;
use crate::stores::Store;
use crate::stores::cluster::timed;

const DELETED_KEYS_MAX: u64 = 1_000_000;
/// Time limit for a read, and for a replica to apply the deletion.
const READ_MAX: Duration = Duration::from_secs(60);
const FROM_OWN_REPLICA: ReadOptions = ReadOptions { read: ReadKind::Follower, deadline: Some(READ_MAX) };
const POLL: Duration = Duration::from_millis(10);

pub(super) async fn measure(store: &Store, args: &Args) -> Result<(), Failed> {
    let keys = DELETED_KEYS_MAX.min(args.keys / 5);
    print_time(store, &format!("deletion of {keys} keys"), delete_below(store, keys).await?);
    for node in 0..usize::from(args.nodes) {
        scan_through(store, node, keys).await?;
    }
    Ok(())
}

/// Only sled needs a rewrite.
pub(super) async fn returned_space(store: &mut Store, args: &Args) -> Result<(), Failed> {
    delete_below(store, args.keys / 2).await?;
    sleep(args.history).await;
    print_disk(store, args, "after half of the keys were deleted")?;
    if store.name == "sled" {
        store.cluster_mut()?.processes.set_arguments(0, &["--rewrite-engine"]);
        let time = store.cluster_mut()?.restart().await?;
        print_time(store, "start with --rewrite-engine", time);
        print_disk(store, args, "after that")?;
    }
    Ok(())
}

async fn delete_below(store: &Store, end: u64) -> Result<Duration, Failed> {
    let end = Data::key(end);
    timed(store.cluster()?.command(&["delete", "--start", "bench/", "--end", str::from_utf8(&end)?])).await
}

async fn scan_through(store: &Store, node: usize, deleted: u64) -> Result<(), Failed> {
    let cluster = store.cluster()?;
    let (kv, began) = (connect_to_one(&cluster.processes.client_address(node)), Instant::now());
    // This also opens the connection.
    while kv.get(Data::key(deleted - 1), FROM_OWN_REPLICA).await?.found.is_some() {
        if began.elapsed() > READ_MAX {
            return Err(format!("n{} has not applied the deletion after {READ_MAX:?}", node + 1).into());
        }
        sleep(POLL).await;
    }
    let (first, replica) = scan_behind(&kv, deleted).await?;
    let (second, _) = scan_behind(&kv, deleted).await?;
    // With more than three nodes, some have no replica of the shard.
    let is_own = cluster.status(node).await?.groups.iter().any(|group| group.replica == replica);
    let remark = if is_own { "" } else { "; answered by another node" };
    let figure = format!("scan with limit 1 behind them through n{}: the first; the next", node + 1);
    print(store, &figure, format!("{first:.2?}; {second:.2?}{remark}"));
    Ok(())
}

/// Returns the time until the first key has arrived, and the replica that has sent it.
async fn scan_behind(kv: &Kv, deleted: u64) -> Result<(Duration, ReplicaId), Failed> {
    let range = KeyRange { start: Data::key(0), end: None };
    let scan = ScanOptions { limit: Some(1), options: FROM_OWN_REPLICA, ..ScanOptions::of(range) };
    let (began, mut pages) = (Instant::now(), kv.scan(scan));
    while let Some(page) = pages.try_next().await? {
        let Some(item) = page.items.first() else { continue };
        return match item.key == Data::key(deleted) {
            true => Ok((began.elapsed(), page.answered.replica)),
            false => Err(format!("the scan has found {:?} instead of key {deleted}", item.key).into()),
        };
    }
    Err("the scan has found no key".into())
}
