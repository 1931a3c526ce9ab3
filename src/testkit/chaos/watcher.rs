//! Observes the leaders of all shards by polling every node.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;

use quorate_api::wire::request::{AdminRequest, Call, NodeStatus, StatusQuery};
use quorate_base::env::sync::Locked;
use quorate_base::types::log::RaftRole;
use quorate_base::types::{GroupId, ShardId};

use crate::chaos::evaluation::LeaderChange;
use crate::mix::Target;

/// Interval between polls.
const INTERVAL: Duration = Duration::from_millis(150);
/// Timeout of one poll, so that a paused node does not delay the others.
const PATIENCE: Duration = Duration::from_millis(300);

/// The observed leaders. Clones share the same data.
#[derive(Debug, Clone, Default)]
pub struct ObservedLeaders {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Debug, Default)]
struct Inner {
    /// The newest observed term of each shard, with its leader.
    leads: BTreeMap<ShardId, (u64, Option<usize>)>,
    /// The last known leader of each shard. A period without a leader does not count as a change.
    last: BTreeMap<ShardId, usize>,
    changes: usize,
    log: Vec<LeaderChange>,
}

impl ObservedLeaders {
    /// The node that leads the most shards; the first one if several do.
    pub fn leader(&self) -> Option<usize> {
        let mut counts: BTreeMap<usize, usize> = BTreeMap::new();
        for (_, leader) in self.with(|inner| inner.leads.clone()).into_values() {
            if let Some(node) = leader {
                *counts.entry(node).or_default() += 1;
            }
        }
        let most = counts.values().copied().max()?;
        let mut nodes = counts.into_iter();
        nodes.find(|(_, count)| *count == most).map(|(node, _)| node)
    }

    /// The number of leader changes and of shards.
    pub fn counts(&self) -> (usize, usize) {
        self.with(|inner| (inner.changes, inner.leads.len()))
    }

    /// All observed changes in order.
    pub fn log(&self) -> Vec<LeaderChange> {
        self.with(|inner| inner.log.clone())
    }

    fn with<T>(&self, action: impl FnOnce(&mut Inner) -> T) -> T {
        // The data is consistent after each statement.
        action(&mut self.inner.locked())
    }

    /// Processes the status of all nodes. `None`: a node did not respond.
    fn take(&self, target: &Target, statuses: &[Option<NodeStatus>]) {
        let at = target.moment();
        let mut reported: BTreeMap<ShardId, (u64, Option<usize>)> = BTreeMap::new();
        for (node, status) in statuses.iter().enumerate() {
            for group in status.iter().flat_map(|status| &status.groups) {
                let GroupId::Shard(shard) = group.group else {
                    continue;
                };
                // Only the node's own role counts, because other nodes may have outdated information.
                let leader = group.has_role(RaftRole::Leader).then_some(node);
                let known = reported.entry(shard).or_insert((group.term, leader));
                if group.term > known.0 {
                    *known = (group.term, leader);
                } else if group.term == known.0 {
                    known.1 = known.1.or(leader);
                }
            }
        }
        self.with(|inner| {
            for (shard, (term, leader)) in reported {
                let known = inner.leads.get(&shard).copied();
                if known.is_some_and(|(newest, _)| newest > term) {
                    continue;
                }
                inner.leads.insert(shard, (term, leader));
                if let Some(node) = leader {
                    let before = inner.last.insert(shard, node);
                    inner.changes += usize::from(before.is_some_and(|before| before != node));
                }
                if known.map(|(_, leader)| leader) != Some(leader) {
                    inner.log.push(LeaderChange { at, shard: shard.to_string(), node: leader });
                }
            }
        });
    }
}

/// Polls the nodes until the future is dropped.
pub async fn watch(target: Target, observed_leaders: ObservedLeaders) {
    loop {
        let statuses = statuses(&target, false, PATIENCE).await;
        observed_leaders.take(&target, &statuses);
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Requests the status of each node once. `None`: no response in time.
pub async fn statuses(target: &Target, state_hash: bool, patience: Duration) -> Vec<Option<NodeStatus>> {
    let asked = target.addresses.iter().map(|address| async move {
        let request = AdminRequest::status(StatusQuery { state_hash });
        let call = Call { request, deadline: patience, forwarded: false, cluster: None };
        let answer = target.channel.address(address).ask(call);
        match tokio::time::timeout(patience, answer).await {
            Ok(Ok(status)) => Some(*status),
            Ok(Err(_)) | Err(_) => None,
        }
    });
    join_all(asked).await
}
