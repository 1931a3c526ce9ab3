//! Compares the rolling hashes of all replicas of the groups that this node leads, and quarantines diverged
//! replicas. Placement is small, so it has a hash of its whole state instead.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use quorate_api::error::Result;
use quorate_api::wire::request::{Call, Channel, Check, CheckResult, InternalRequest, ReplicaName};
use quorate_base::env::clock::Clock;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::TaskResult;
use quorate_base::telemetry::metrics;
use quorate_base::types::shard::HashAtPosition;
use quorate_base::types::{GroupId, NodeId, ReplicaId, shard};

use crate::node::members::member_list::Nodes;
use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::Replica;
use crate::node::selfcheck::checks::Checks;
use crate::node::selfcheck::comparison;
use crate::node::selfcheck::comparison::ComparisonResult;
use crate::placement;
use crate::raft::{Group, Leadership};

/// How long one replica may take to answer.
const ANSWER_MAX: Duration = Duration::from_secs(5);
/// The questions about so many shards are sent together, so that they share wake-ups and writes to sockets.
const COMPARED_AT_ONCE: usize = 32;

/// The options of comparing replicas.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Time between two comparisons of the rolling hashes.
    pub interval: Duration,
    /// The most bytes per second that all replicas together read to scrub the shards led by this node. 0
    /// turns scrubbing off.
    pub scrub_bytes_per_s: u64,
    /// The least time between the starts of two scrub rounds.
    pub scrub_interval: Duration,
}

/// Compares and rebuilds replicas. Clones share the state.
#[derive(Clone)]
pub struct SelfCheck {
    pub me: NodeId,
    pub options: Options,
    /// The replicas on this node.
    pub registry: Arc<Registry>,
    /// Checks and quarantines them.
    pub checks: Checks,
    /// Connections to other nodes.
    pub channel: Arc<dyn Channel>,
    /// All known nodes.
    pub nodes: Nodes,
    /// Whether this node's disk has enough free space for another replica.
    pub has_disk_space: Arc<dyn Fn() -> bool + Send + Sync>,
    pub clock: Clock,
    /// The wall time at which the last scrub round ended; `None` while scrubbing does not run.
    pub scrubbed_ms: Arc<Mutex<Option<u64>>>,
}

impl SelfCheck {
    /// Compares the rolling hashes of all led groups until `stop`.
    pub async fn compare(self, stop: CancellationToken) -> TaskResult {
        let mut ticks = interval(self.options.interval);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            // Here, because scrubbing can wait for a long time.
            self.report_scrub_age();
            let mut led: Vec<Group> = self.led().iter().map(|replica| replica.group().clone()).collect();
            led.extend(self.registry.group(GroupId::Placement).ok().filter(|group| group.leading().is_ok()));
            for groups in led.chunks(COMPARED_AT_ONCE) {
                let compared = join_all(groups.iter().map(|group| self.compare_rolling_hashes(group)));
                if stop.run_until_cancelled(compared).await.is_none() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    pub(super) fn report_scrub_age(&self) {
        let Some(scrubbed_ms) = *self.scrubbed_ms.locked() else {
            return;
        };
        let age = Duration::from_millis(self.clock.wall_ms().saturating_sub(scrubbed_ms));
        metrics::scrub_age(if self.led().is_empty() { Duration::ZERO } else { age });
    }

    /// The replicas on this node that are leaders and not quarantined.
    pub(super) fn led(&self) -> Vec<Replica> {
        let mut replicas = self.registry.shards();
        replicas.retain(|replica| {
            let leads = matches!(*replica.group().leadership().borrow(), Leadership::Leading { .. });
            leads && replica.is_filled() && !replica.reader().is_quarantined()
        });
        replicas
    }

    async fn compare_rolling_hashes(&self, group: &Group) {
        let others = self.others(group);
        let asked = others.iter().map(|other| async {
            (other.id, rolling_hashes(group.id(), self.ask(group, *other, Check::RollingHashes).await))
        });
        let mut reports = join_all(asked).await;

        // Read last, so that it includes the positions that the others have passed by now.
        let own = self.checks.check(name_of(group), Check::RollingHashes).await;
        reports.push((group.replica(), rolling_hashes(group.id(), own)));
        let values = comparison::at_common_position(&reports);
        metrics::replicas_compared();
        self.handle_result(group, "applied entries", comparison::compare(&values, voters(&others))).await;
    }

    /// The other replicas of a group. None if this one has just ended.
    pub(super) fn others(&self, group: &Group) -> Vec<shard::Replica> {
        let mut replicas =
            self.registry.descriptor(group.id()).map(|known| known.replicas).unwrap_or_default();
        replicas.retain(|other| other.id != group.replica());
        replicas
    }

    /// Logs a comparison result, and quarantines diverged replicas.
    pub(super) async fn handle_result<T: std::fmt::Debug>(
        &self,
        group: &Group,
        what: &str,
        result: ComparisonResult<T>,
    ) {
        let shard = group.id().as_shard();
        let (expected, diverged) = match result {
            ComparisonResult::Equal => return,
            ComparisonResult::Undecided(values) => {
                metrics::replicas_differ();
                let values = values.iter().map(|(id, value)| format!("{id}: {value:?}"));
                let values = values.collect::<Vec<String>>().join(", ");
                error!(
                    %shard, what, values,
                    "replicas differ and there is no majority: compare their data, and remove the wrong \
                     replica"
                );
                return;
            }
            ComparisonResult::Diverged { expected, diverged } => (expected, diverged),
        };
        for (id, found) in diverged {
            metrics::replicas_differ();
            error!(%shard, replica = %id, what, ?found, ?expected, "replica diverged from the others");
            if let Err(error) = self.quarantine(group, id).await {
                warn!(%shard, replica = %id, %error, "replica not quarantined yet; retrying");
            }
        }
    }

    pub(super) async fn quarantine(&self, leader: &Group, diverged: ReplicaId) -> Result<()> {
        if diverged == leader.replica() {
            return self.checks.check(name_of(leader), Check::Quarantine).await.map(drop);
        }
        let others = self.others(leader);
        let diverged = others.into_iter().find(|other| other.id == diverged);
        match diverged {
            Some(diverged) => self.ask(leader, diverged, Check::Quarantine).await.map(drop),
            None => Ok(()),
        }
    }

    pub(super) async fn ask(&self, of: &Group, peer: shard::Replica, check: Check) -> Result<CheckResult> {
        let name = ReplicaName { shard: of.id().as_shard(), replica: peer.id };
        let request = InternalRequest::check_replica(name, check);
        let call = Call { request, deadline: ANSWER_MAX, forwarded: true, cluster: None };
        self.channel.node(peer.node).ask(call).await
    }

    pub(super) async fn state_of_others(&self, of: &Group) -> comparison::OtherReplicas {
        let mut others = self.others(of);
        others.retain(|other| !other.id.is_read_replica());
        let asked = others.iter().map(|other| async {
            let answer = self.ask(of, *other, Check::RollingHashes).await;
            answer.map(|checked| (other.id, checked))
        });
        let mut state_of_others = comparison::OtherReplicas { all: others.len(), ..Default::default() };
        for (id, checked) in join_all(asked).await.into_iter().flatten() {
            state_of_others.answering += 1;
            match checked {
                CheckResult::RollingHashes(_) => state_of_others.healthy.push(id),
                CheckResult::Quarantined => state_of_others.quarantined.push(id),
                CheckResult::RangeHash(_) | CheckResult::Unreadable => {}
            }
        }
        state_of_others
    }
}

fn name_of(group: &Group) -> ReplicaName {
    ReplicaName { shard: group.id().as_shard(), replica: group.replica() }
}

/// The hashes in an answer that can be compared with those of this node.
fn rolling_hashes(group: GroupId, answer: Result<CheckResult>) -> Vec<HashAtPosition> {
    let Ok(CheckResult::RollingHashes(mut hashes)) = answer else {
        return Vec::new();
    };
    hashes.retain(|hash| group != GroupId::Placement || placement::machine::is_comparable(hash));
    hashes
}

/// The number of voters in the group of a leader with these other replicas.
pub(super) fn voters(others: &[shard::Replica]) -> usize {
    1 + others.iter().filter(|other| !other.id.is_read_replica()).count()
}
