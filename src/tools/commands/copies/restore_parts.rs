//! Divides a restore into parts that fill different shards at the same time. One reader in key order would fill one shard at a
//! time, and leave all nodes without a replica of it idle.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::OverviewQuery;
use quorate_base::telemetry::resources::Resources;
use quorate_base::types::keyspace::in_etcd_keyspace;
use quorate_base::types::node::{Duty, Role};
use quorate_base::types::overview::NodeOverview;
use quorate_base::types::rule::Rule;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{Key, KeyRange, NodeId, Timestamp};
use quorate_client::Admin;

use crate::backup::chain::Files;
use crate::backup::ranges;
use crate::commands::common::waiting::POLL_INTERVAL;

/// With smaller parts, moving their shards takes more time than it saves.
const PART_BYTES_MIN: u64 = 32 * 1024 * 1024;
/// Empty shards move within seconds, unless rules or the other data of the nodes keep them where they are.
const SPREAD_MAX: Duration = Duration::from_secs(15);
const TRANSFER_MAX: Duration = Duration::from_secs(2);

/// The number of nodes to which shards can move.
pub(super) async fn nodes(admin: &Admin) -> usize {
    // The caller may lack the right, which a restore of keys does not need.
    let overview = admin.overview(OverviewQuery::default(), None).await.unwrap_or_default();
    let takes_shards = |node: &&NodeOverview| {
        node.duty == Duty::Serve && node.report.as_ref().is_some_and(|report| report.role != Role::Placement)
    };
    if overview.paused { 0 } else { overview.nodes.iter().filter(takes_shards).count() }
}

/// Ranges of about the same size that cover `range`, at most one for each node. `files` are those of the range.
pub(super) fn divide(range: &KeyRange, files: &Files<'_>, nodes: usize) -> Vec<KeyRange> {
    let sizes: Vec<_> = files.parts.iter().map(|part| (&part.range.start, part.full.entry.bytes)).collect();
    let borders = borders(&sizes, nodes.min(ranges::of_restore(Resources::find().memory_bytes())));
    if !can_spread(borders.len() + 1, nodes) {
        return vec![range.clone()];
    }
    let starts = [range.start.clone()].into_iter().chain(borders.clone());
    let ends = borders.into_iter().map(Some).chain([range.end.clone()]);
    starts.zip(ends).map(|(start, end)| KeyRange { start, end }).collect()
}

/// Whether the replicas of the parts can be placed so that no node has all parts.
fn can_spread(parts: usize, nodes: usize) -> bool {
    parts * Rule::default().replicas <= (parts - 1) * nodes
}

/// `files` has the first key and the size of each. The keys of an etcd keyspace must stay in one shard.
fn borders(files: &[(&Key, u64)], count: usize) -> Vec<Key> {
    let total: u64 = files.iter().map(|(_, bytes)| bytes).sum();
    let count = (count as u64).min(total / PART_BYTES_MIN).max(1);
    let (mut borders, mut before) = (Vec::new(), 0);
    for (start, bytes) in files {
        let next = borders.len() as u64 + 1;
        let is_due = before > 0 && next < count && before + bytes / 2 >= total / count * next;
        if is_due && in_etcd_keyspace(start).is_none() {
            borders.push(Key::clone(start));
        }
        before += bytes;
    }
    borders
}

/// Gives each part its own shard, and waits until placement has moved these to other nodes. Copies would be slow once the
/// restore keeps the nodes busy. Returns whether each node has fewer than all of them.
pub(super) async fn spread(admin: &Admin, starts: &[Key], nodes: usize) -> Result<bool> {
    for (number, start) in starts.iter().enumerate().skip(1) {
        match split_at(admin, start, number).await {
            // A hash keyspace is only split between its buckets, but it has several shards already.
            Ok(()) | Err(Error::Invalid { .. }) => {}
            Err(error) => return Err(error),
        }
    }
    let until = Instant::now() + SPREAD_MAX;
    loop {
        let overview = admin.overview(OverviewQuery { shards: true }, None).await?;
        let shards = overview.shards.iter().map(|it| &it.shard);
        let shards: Vec<_> =
            shards.filter(|it| starts.iter().any(|start| it.range.contains(start))).collect();
        let replicas: Vec<NodeId> = shards.iter().flat_map(|it| &it.replicas).map(|it| it.node).collect();
        let of_node = |node: &NodeId| replicas.iter().filter(|other| *other == node).count();
        let most = replicas.iter().map(of_node).max().unwrap_or(0);
        let is_even = most <= replicas.len().div_ceil(nodes) && most < shards.len();
        if (is_even && overview.operators.is_empty()) || Instant::now() >= until {
            return Ok(most < shards.len());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Lets a shard begin with a key. The new shards get different leaders, since placement first moves replicas that do not lead.
async fn split_at(admin: &Admin, key: &Key, number: usize) -> Result<()> {
    let shard = admin.reach_timestamp(key.clone(), Timestamp::ZERO, None).await?.shard;
    if shard.range.start == key {
        return Ok(());
    }
    let leader = |new: &ShardDescriptor| new.replicas[number % new.replicas.len()].node;
    let (_, new) = admin.split_shard(shard.id, key.clone(), None).await?;
    // That node may lead already, or be unable to.
    let _ = admin.transfer_leader(new.id.group(), Some(leader(&new)), Some(TRANSFER_MAX)).await;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fewer_nodes_need_more_parts_to_divide_their_work() {
        let fewest_parts = |nodes| (1..=12).find(|parts| can_spread(*parts, nodes));
        assert_eq!([0, 3, 4, 5, 6].map(fewest_parts), [None, None, Some(4), Some(3), Some(2)]);
    }

    #[test]
    fn borders_divide_the_bytes_evenly_but_no_keyspace_of_etcd_clients() {
        let borders = |starts: &[&'static str], bytes, count| {
            let starts: Vec<Key> = starts.iter().copied().map(Key::from).collect();
            borders(&starts.iter().map(|start| (start, bytes)).collect::<Vec<_>>(), count)
        };
        assert_eq!(borders(&["", "b", "c", "d", "e", "f"], PART_BYTES_MIN, 3), ["c", "e"]);
        assert_eq!(borders(&["", "b", "c"], 2 * PART_BYTES_MIN, 12), ["b", "c"]);
        assert_eq!(borders(&["", "b", "c"], PART_BYTES_MIN / 2, 6), [""; 0]);
        assert_eq!(borders(&["", "\0etcd/etcd/ka", "\0etcd/etcd/kb", "d"], PART_BYTES_MIN, 2), ["d"]);
    }
}
