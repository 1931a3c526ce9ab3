//! Observes the leaders of all shards by polling every node.
//!
//! `driver.rs` uses the observations to aim faults at a leader, and the report shows them. They do not affect the verdict.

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
use crate::observed::Moment;

/// Interval between polls.
const POLL_INTERVAL: Duration = Duration::from_millis(150);
/// Timeout of one poll, so that a paused node does not delay the others.
const POLL_TIMEOUT: Duration = Duration::from_millis(300);

/// The observed leaders. Clones share the same data.
#[derive(Debug, Clone, Default)]
pub struct ObservedLeaders {
    inner: Arc<Mutex<Inner>>,
}

/// The numbers for the progress line.
#[derive(Debug, Clone, Copy)]
pub struct LeaderCounts {
    pub leader_changes: usize,
    pub shards: usize,
}

/// Consistent after each statement, so a poisoned lock is harmless.
#[derive(Debug, Default)]
struct Inner {
    /// The newest observed term of each shard, with its leader.
    current: BTreeMap<ShardId, Leadership>,
    /// The last known leader of each shard. A period without a leader does not count as a change.
    last_leader: BTreeMap<ShardId, usize>,
    leader_changes: usize,
    log: Vec<LeaderChange>,
}

/// The leader of a shard in one term.
#[derive(Debug, Clone, Copy)]
struct Leadership {
    term: u64,
    /// The index of the node. `None`: no responding node reported itself as the leader.
    leader: Option<usize>,
}

impl ObservedLeaders {
    /// The node that leads the most shards; the first one if several do.
    pub fn leader(&self) -> Option<usize> {
        let current = self.inner.locked().current.clone();
        let mut shards_led: BTreeMap<usize, usize> = BTreeMap::new();
        for node in current.into_values().filter_map(|leadership| leadership.leader) {
            *shards_led.entry(node).or_default() += 1;
        }

        let most = shards_led.values().copied().max()?;
        shards_led.into_iter().find(|(_, count)| *count == most).map(|(node, _)| node)
    }

    /// The number of leader changes and of shards.
    pub fn counts(&self) -> LeaderCounts {
        let inner = self.inner.locked();
        LeaderCounts { leader_changes: inner.leader_changes, shards: inner.current.len() }
    }

    /// All observed changes in order.
    pub fn log(&self) -> Vec<LeaderChange> {
        self.inner.locked().log.clone()
    }

    /// Records one poll of all nodes. `None`: a node did not respond.
    fn record_poll(&self, at: Moment, statuses: &[Option<NodeStatus>]) {
        let reported = newest_leaderships(statuses);

        let mut inner = self.inner.locked();
        for (shard, leadership) in reported {
            inner.record(at, shard, leadership);
        }
    }
}

impl Inner {
    fn record(&mut self, at: Moment, shard: ShardId, reported: Leadership) {
        // The nodes with the newest term may have missed this poll.
        let known = self.current.get(&shard).copied();
        if known.is_some_and(|known| known.term > reported.term) {
            return;
        }
        self.current.insert(shard, reported);

        if let Some(node) = reported.leader {
            let previous = self.last_leader.insert(shard, node);
            if previous.is_some_and(|previous| previous != node) {
                self.leader_changes += 1;
            }
        }

        if known.is_none_or(|known| known.leader != reported.leader) {
            self.log.push(LeaderChange { at, shard: shard.to_string(), node: reported.leader });
        }
    }
}

/// The newest term that any node reports for each shard, with the leader of that term.
fn newest_leaderships(statuses: &[Option<NodeStatus>]) -> BTreeMap<ShardId, Leadership> {
    let mut newest: BTreeMap<ShardId, Leadership> = BTreeMap::new();
    for (node, status) in statuses.iter().enumerate() {
        let Some(status) = status else { continue };
        for group in &status.groups {
            let GroupId::Shard(shard) = group.group else { continue };

            // Only the node's own role counts, because other nodes may have outdated information.
            let leader = if group.has_role(RaftRole::Leader) { Some(node) } else { None };
            let reported = Leadership { term: group.term, leader };

            let known = newest.entry(shard).or_insert(reported);
            if reported.term > known.term {
                *known = reported;
            } else if reported.term == known.term {
                known.leader = known.leader.or(leader);
            }
        }
    }
    newest
}

/// Polls the nodes until the future is dropped.
pub async fn watch(target: Target, observed_leaders: ObservedLeaders) {
    loop {
        let statuses = statuses(&target, false, POLL_TIMEOUT).await;
        observed_leaders.record_poll(target.moment(), &statuses);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Requests the status of each node once. `None`: no response in time.
pub async fn statuses(target: &Target, state_hash: bool, timeout: Duration) -> Vec<Option<NodeStatus>> {
    let requests = target.addresses.iter().map(|address| async move {
        let request = AdminRequest::status(StatusQuery { state_hash });
        let call = Call { request, deadline: timeout, forwarded: false, cluster: None };
        let answer = target.channel.address(address).ask(call);
        match tokio::time::timeout(timeout, answer).await {
            Ok(Ok(status)) => Some(*status),
            Ok(Err(_)) | Err(_) => None,
        }
    });
    join_all(requests).await
}
