//! What placement's leader observes: the latest reports of nodes and shards, and values derived over time.
//! Pure: times are durations since a moment that the caller chooses, measured by a monotonic clock.
//!
//! A new leader of placement starts without reports. It uses the recorded times since which nodes have not
//! reported, so that a dead node does not get the full waiting time again. It plans only once all nodes have
//! had time to report. While placement had no leader, no reports were received: after a power failure nodes
//! may start one after the other. So a node that was recorded as not reporting is considered dead only after
//! at least a fifth of the usual waiting time.
//!
//! A recorded descriptor does not say which replicas vote. Only a report with the same `epoch.conf` does. Without one,
//! nothing is planned for the shard, and its operator gets no step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_base::injected::is_injected;
use quorate_base::types::node::{Duty, Role};
use quorate_base::types::operator::{Action, Goal};
use quorate_base::types::policy::Policy;
use quorate_base::types::read_replicas::ReadReplicas;
use quorate_base::types::report::{AFTER_0_11_FEATURE_LEVEL, NodeReport, Report, ShardReport, Work};
use quorate_base::types::rule::{Rule, rule_of};
use quorate_base::types::shard::{Replica, ShardDescriptor};
use quorate_base::types::{Key, KeyRange, NodeId, ShardId, Timestamp};

use crate::placement::new_members::NewMembers;
use crate::placement::node::{Health, NodeView, slow_nodes, wrong_clocks};
use crate::placement::operator::pending_target;
use crate::placement::plan::SizeLimit;
use crate::placement::read_only;
use crate::placement::report_history::{LEADER_REPORT_AGE_MAX, NodeHistory, ShardHistory};
use crate::placement::shard::ShardView;
use crate::placement::state::PlacementState;
use crate::placement::view::View;

/// A node counts as starting for so long after it has said so.
const STARTING_AGE_MAX: Duration = Duration::from_secs(30);

/// The reports received since this node leads placement's group.
#[derive(Debug)]
pub struct ObservedState {
    began: Duration,
    nodes: BTreeMap<NodeId, NodeHistory>,
    shards: BTreeMap<ShardId, ShardHistory>,
    /// When a node has last answered that it is starting.
    starting: BTreeMap<NodeId, Duration>,
    new_members: NewMembers,
    /// The members that were dead in the last view.
    dead: BTreeSet<NodeId>,
    /// The descriptor of placement's own group.
    placement: Option<ShardDescriptor>,
}

impl ObservedState {
    /// No reports yet.
    pub fn new(began: Duration) -> ObservedState {
        ObservedState {
            began,
            nodes: BTreeMap::new(),
            shards: BTreeMap::new(),
            starting: BTreeMap::new(),
            new_members: NewMembers::default(),
            dead: BTreeSet::new(),
            placement: None,
        }
    }

    /// Records placement's own group, which this node has led since the observations began.
    pub fn record_placement(&mut self, descriptor: ShardDescriptor, mut report: ShardReport, now: Duration) {
        report.led_for = now.saturating_sub(self.began);
        let history = self.shards.entry(descriptor.id).or_default();
        history.record_members(&descriptor, now);
        history.report = Some((report, now));
        self.placement = Some(descriptor);
    }

    /// The descriptor of a recorded shard or of placement's group.
    pub fn descriptor<'a>(&'a self, state: &'a PlacementState, id: ShardId) -> Option<&'a ShardDescriptor> {
        match id {
            ShardId::PLACEMENT => self.placement.as_ref(),
            id => state.shard(id),
        }
    }

    pub fn record_report(&mut self, report: &Report, now: Duration) {
        self.nodes.entry(report.node.node).or_insert_with(|| NodeHistory::new(now)).record(report, now);
        for led in &report.led {
            let history = self.shards.entry(led.shard).or_default();
            // A replaced leader may not know yet that it was replaced.
            let is_late = history.report.as_ref().is_some_and(|(known, received_at)| {
                led.term < known.term && now < *received_at + LEADER_REPORT_AGE_MAX
            });
            if !is_late {
                history.has_changed_leader |=
                    history.report.as_ref().is_some_and(|(known, _)| known.leader != led.leader);
                history.record_expiring_keys(led, &report.usage);
                history.report = Some((led.clone(), now));
                history.counted_bytes =
                    report.counted_bytes.get(&led.shard).copied().or(history.counted_bytes);
                let old_versions = report.usage.old_version_bytes.get(&led.shard);
                history.old_version_bytes = old_versions.copied().unwrap_or(0);
                let requests = report.usage.requests.get(&led.shard);
                history.requests.latest = requests.cloned().map(Arc::new);
                history.record_work(led, &report.usage, now);
            }
        }
    }

    pub fn record_starting(&mut self, node: NodeId, now: Duration) {
        self.starting.insert(node, now);
    }

    /// The latest report of a node.
    pub fn node(&self, id: NodeId) -> Option<&NodeReport> {
        self.nodes.get(&id).map(|history| &history.report)
    }

    /// Whether a node had `--accept-certified` at its latest report.
    pub fn accepts_certified(&self, id: NodeId) -> bool {
        self.nodes.get(&id).is_some_and(|history| history.accepts_certified)
    }

    /// Whether a node was dead in the last view, or is no member.
    pub fn is_dead(&self, state: &PlacementState, id: NodeId) -> bool {
        self.dead.contains(&id) || state.member(id).is_none()
    }

    /// Whether a node has just joined, and has not reported yet.
    pub fn awaits_first_report(&self, id: NodeId) -> bool {
        self.new_members.contains(id) && !self.nodes.contains_key(&id)
    }

    /// The latest report of a shard, of any age.
    pub fn last_report(&self, id: ShardId) -> Option<&ShardReport> {
        let (report, _) = self.shards.get(&id)?.report.as_ref()?;
        Some(report)
    }

    /// The latest [`Report::counted_bytes`] of a shard.
    pub fn counted_bytes(&self, id: ShardId) -> Option<u64> {
        self.shards.get(&id)?.counted_bytes
    }

    /// The latest report of a shard's leader, if it is recent.
    pub fn shard(&self, id: ShardId, now: Duration) -> Option<&ShardReport> {
        let (report, received_at) = self.shards.get(&id)?.report.as_ref()?;
        (now < *received_at + LEADER_REPORT_AGE_MAX).then_some(report)
    }

    /// The policy for the present amount of data. Nodes that are down count, so that a failure causes no splits.
    pub fn policy(&self, state: &PlacementState) -> Policy {
        let bytes = state.shards().map(|shard| Some(self.last_report(shard.id)?.size.bytes)).sum();
        let nodes = state.members().map(|member| state.node(member.id));
        let nodes = nodes.filter(|node| node.duty != Duty::Leave && node.role != Role::Placement);
        let policy = Policy::for_data(state.settings(), bytes, nodes.count());

        // A node of 0.11.0 would split large shards when it leads placement. A node that has not reported does not count
        // as such a node: otherwise each election while a node is down would split them.
        let mut reports = state.members().filter_map(|member| self.node(member.id));
        if reports.any(|report| report.feature_level < AFTER_0_11_FEATURE_LEVEL) {
            return policy;
        }
        policy.with_raised_split_size(state.settings())
    }

    /// Whether all nodes that can report have done so or have had enough time.
    pub fn is_settled(&self, state: &PlacementState, policy: &Policy, now: Duration) -> bool {
        let mut members = state.members().map(|member| member.id);
        now >= self.began + policy.suspect_after.min(policy.replace_after)
            || members.all(|id| self.nodes.contains_key(&id) || state.node(id).is_silent())
    }

    /// The state of the cluster at this moment. Also updates what later views need. `wall` is the cluster's
    /// clock.
    pub fn current_view(
        &mut self,
        state: &PlacementState,
        policy: &Policy,
        now: Duration,
        wall: Timestamp,
    ) -> View {
        self.update_histories(state, policy, now);
        self.new_members.update(state.members().map(|member| member.id).collect(), now);
        let members = state.members();
        let nodes = members.map(|member| (member.id, self.node_view(state, policy, member.id, (now, wall))));
        let mut nodes: BTreeMap<NodeId, NodeView> = nodes.collect();
        self.remember_outliers(&mut nodes, &read_only::nodes(state), policy, now);
        self.remember_busy_nodes(&mut nodes, policy, now);
        let dead = nodes.values().filter(|node| node.health(policy) == Health::Dead);
        self.dead = dead.map(|node| node.id).collect();

        let shards = state.shards();
        let operators = state.operators();
        let read_replicas = state.read_replicas();
        let mut view = View {
            shards: shards.map(|shard| (shard.id, self.shard_view(shard, now))).collect(),
            placement: self.placement.as_ref().map(|placement| self.shard_view(placement, now)),
            placement_rule: placement_rule(&nodes, state.rules(), &read_replicas, policy),
            rules: state.rules().to_vec(),
            read_replicas,
            keyspaces: state
                .keyspaces()
                .filter(|known| !known.retired)
                .map(|known| known.keyspace.clone())
                .collect(),
            operators: operators.map(|(operator, _)| (operator.shard, operator.clone())).collect(),
            nodes,
        };
        self.remember_lack_of_room(&mut view, policy, now);
        view
    }

    /// Removes shards and nodes that no longer exist, and measures how long values of the others have lasted.
    fn update_histories(&mut self, state: &PlacementState, policy: &Policy, now: Duration) {
        self.shards.retain(|id, _| *id == ShardId::PLACEMENT || state.shard(*id).is_some());
        self.nodes.retain(|id, _| state.member(*id).is_some());
        self.starting.retain(|_, answered| now < *answered + STARTING_AGE_MAX);
        for shard in state.shards() {
            let history = self.shards.entry(shard.id).or_default();
            history.record_members(shard, now);
            history.record_load(shard.epoch.bounds, policy, now);
            history.record_sample(policy, now);
            history.requests.update(&shard.range, policy, now);
        }
        for shard in state.shards().chain(self.placement.as_ref()) {
            let operator = state.operator(shard.id).filter(|_| !state.is_paused());
            let pending = operator.and_then(|(operator, change)| {
                let (node, time_limit) = pending_target(operator, &self.shard_view(shard, now), policy)?;
                Some((change, node, time_limit))
            });
            let history = self.shards.entry(shard.id).or_default();
            history.record_target(pending, now);

            if let Some((operator, _)) = operator
                && let (Goal::EvenLoad, Action::Transfer { to, .. }) = (operator.goal, &operator.action)
                && history.rejections.get(to) == Some(&now)
                && let Some(target) = self.nodes.get_mut(to)
            {
                target.refused_leader = Some(now);
            }
        }
    }

    /// Marks nodes that are slow or have a wrong clock, or were so recently.
    fn remember_outliers(
        &mut self,
        nodes: &mut BTreeMap<NodeId, NodeView>,
        read_only: &[NodeId],
        policy: &Policy,
        now: Duration,
    ) {
        for slow in slow_nodes(nodes, policy) {
            if let Some(history) = self.nodes.get_mut(&slow) {
                history.slow = Some(now);
            }
        }
        for (wrong, ahead_ms) in wrong_clocks(nodes, read_only, policy) {
            if let Some(history) = self.nodes.get_mut(&wrong) {
                history.wrong_clock = Some((now, ahead_ms));
            }
        }
        for node in nodes.values_mut() {
            let Some(history) = self.nodes.get(&node.id) else {
                continue;
            };
            let ago = |at: Duration| now.saturating_sub(at);
            node.slow_ago = history.slow.map(ago);
            node.has_refused_leader = history.refused_leader.is_some_and(|at| ago(at) < policy.slow_recovery);
            let wrong = history.wrong_clock;
            let wrong = wrong.filter(|(at, _)| ago(*at) < policy.slow_recovery);
            node.clock_ahead_ms = wrong.map(|(_, ahead_ms)| ahead_ms);
        }
    }

    fn remember_busy_nodes(
        &mut self,
        nodes: &mut BTreeMap<NodeId, NodeView>,
        policy: &Policy,
        now: Duration,
    ) {
        for (id, history) in &mut self.nodes {
            let Some(node) = nodes.get_mut(id) else { continue };
            history.busy_since = node.bottleneck(policy).map(|_| history.busy_since.unwrap_or(now));
            node.busy_for = history.busy_since.map_or(Duration::ZERO, |since| now.saturating_sub(since));
        }
    }

    fn remember_lack_of_room(&mut self, view: &mut View, policy: &Policy, now: Duration) {
        for (id, history) in &mut self.shards {
            // The others keep a long log for an absent replica, and return its space afterwards.
            let is_present = |replica: &Replica| {
                view.nodes.get(&replica.node).is_some_and(|node| node.health(policy) < Health::Suspect)
            };
            let lacks_room = view.shards.get(id).is_some_and(|shard| {
                SizeLimit::lacks_room(view, policy, shard) && shard.descriptor.replicas.iter().all(is_present)
            });
            if !lacks_room {
                history.lacks_room_since = None;
            } else if let Some(shard) = view.shards.get_mut(id) {
                shard.lacks_room_for = now.saturating_sub(*history.lacks_room_since.get_or_insert(now));
            }
        }
    }

    /// The state of one shard at this moment.
    pub fn shard_view(&self, descriptor: &ShardDescriptor, now: Duration) -> ShardView {
        let mut shard = ShardView::new(descriptor.clone());
        let Some(history) = self.shards.get(&descriptor.id) else {
            return shard;
        };
        let ago = |at: Duration| now.saturating_sub(at);
        let arrivals = history.arrivals.iter();
        shard.arrived = arrivals.map(|(replica, at)| (*replica, ago(*at))).collect();
        shard.has_changed_leader = history.has_changed_leader;
        shard.busy_for = history.busy_since.map_or(Duration::ZERO, ago);
        shard.quiet_for = history.quiet_since.map_or(Duration::ZERO, ago);
        shard.target_waited = history.pending.map_or(Duration::ZERO, |(_, since)| ago(since));
        shard.rejected_by = history.rejections.keys().copied().collect();
        shard.are_voters_known = is_injected("voters-assumed")
            || history.report.as_ref().is_some_and(|(report, _)| report.epoch.conf == descriptor.epoch.conf);
        if let Some((report, _)) = &history.report {
            shard.learners = report.learners.iter().copied().collect();
            shard.bytes = report.size.bytes;
            shard.old_version_bytes = history.old_version_bytes;
            shard.keys = report.size.keys;
            shard.expiring_keys = history.expiring_keys;
            shard.load = report.load;
            shard.work =
                history.work.map_or(Work { reads: report.load, ..Work::default() }, |average| average.work());
            let current = history.work.filter(|average| average.bounds == report.epoch.bounds);
            shard.measured_for = current.map(|average| ago(average.began));
            shard.earlier_sample = history.earlier_sample.clone();
            shard.sample = report.sample.clone();
            shard.requests = history.requests.latest.clone();
            shard.earlier_requests = history.requests.earlier.clone();
            shard.crossing_for = history.requests.crossing_since.map_or(Duration::ZERO, ago);
        }
        if let Some(report) = self.shard(descriptor.id, now) {
            shard.leader = Some(report.leader);
            shard.led_for = report.led_for;
            shard.lags = report.lags.iter().copied().collect();
        }
        shard
    }

    fn node_view(
        &self,
        state: &PlacementState,
        policy: &Policy,
        id: NodeId,
        (now, wall): (Duration, Timestamp),
    ) -> NodeView {
        let record = state.node(id);
        let history = self.nodes.get(&id);
        let report = history.map(|history| &history.report);
        let silent_for = match history {
            Some(history) => now.saturating_sub(history.received_at),
            None => self.silent_since_recorded(record.silent_since, policy, (now, wall)),
        };
        NodeView {
            id,
            silent_for,
            is_starting: self.starting.contains_key(&id),
            is_replaced: silent_for >= policy.suspect_after && self.is_replaced(state, policy, id, now),
            labels: report.map_or(record.labels, |report| report.labels.clone()),
            role: report.map_or(record.role, |report| report.role),
            duty: record.duty,
            capacity_bytes: report.map_or(0, |report| report.capacity_bytes),
            used_bytes: report.map_or(0, |report| report.used_bytes),
            sync: report.map_or(Duration::ZERO, |report| report.sync),
            round_trip: report.map_or(Duration::ZERO, |report| report.round_trip),
            slow_ago: None,
            has_refused_leader: false,
            clock_ms: history.and_then(NodeHistory::clock_ms),
            clock_ahead_ms: None,
            processor_percent: report.and_then(|report| report.processor_percent),
            processors: history.and_then(|history| history.processors),
            apply_percent: history.map_or(0, |history| history.apply_percent),
            disk: history.map(|history| history.disk).unwrap_or_default(),
            broken_links: history.map_or(0, |history| history.broken_links),
            busy_for: Duration::ZERO,
            is_new: history.is_none_or(|history| now < history.began + policy.split_sustained),
        }
    }

    /// Whether another member with the name and address of this one reports. It may be the older of the two: a node whose
    /// volume was not mounted joins as a new one, and later returns with its data. But a newer one that has never reported
    /// may have just joined, while the last report of the older one is still recent.
    fn is_replaced(&self, state: &PlacementState, policy: &Policy, id: NodeId, now: Duration) -> bool {
        let is_recent = |history: &NodeHistory| now < history.received_at + policy.suspect_after;
        let mut reporting = state.members().filter(|other| self.nodes.get(&other.id).is_some_and(is_recent));
        let may_count = |other: NodeId| other > id || self.nodes.contains_key(&id);
        state
            .member(id)
            .is_some_and(|member| reporting.any(|other| may_count(other.id) && other.can_replace(member)))
    }

    /// How long a node without a report has not reported, according to the record of earlier leaders. At
    /// least the time of observation; short enough that the node gets a fifth of the waiting time to report.
    fn silent_since_recorded(
        &self,
        since: Option<Timestamp>,
        policy: &Policy,
        (now, wall): (Duration, Timestamp),
    ) -> Duration {
        let recorded = match since.map_or(0, Timestamp::wall_ms) {
            0 => Duration::ZERO,
            since_ms => Duration::from_millis(wall.wall_ms().saturating_sub(since_ms)),
        };
        let observed_for = now.saturating_sub(self.began);
        let recorded_max = policy.replace_after * 4 / 5 + observed_for;
        recorded.min(recorded_max).max(observed_for)
    }
}

/// The rule for placement's group: three replicas, or five if at least five suitable nodes are not dead. They
/// are spread as the rule for all keys says, and avoid the nodes that are meant for read replicas only. Only a
/// decommission can ask for fewer than three.
pub fn placement_rule(
    nodes: &BTreeMap<NodeId, NodeView>,
    rules: &[Rule],
    read_replicas: &BTreeMap<Key, Vec<ReadReplicas>>,
    policy: &Policy,
) -> Rule {
    let labels: Vec<_> = nodes.values().map(|node| &node.labels).collect();
    let forbidden = read_only::labels(&labels, rules, read_replicas);
    let voting = nodes.values().filter(|node| !forbidden.iter().any(|label| label.is_on(&node.labels)));
    let voting: Vec<&NodeView> = voting.collect();
    let hosts = voting.iter().filter(|node| node.keeps(ShardId::PLACEMENT, policy));
    Rule {
        replicas: match hosts.count() {
            hosts @ 1..3 if may_shrink(&voting, rules, policy) => hosts,
            0..5 => 3,
            5.. => 5,
        },
        spread: rule_of(rules, &policy.rule, &KeyRange::ALL).spread.clone(),
        forbidden,
        ..Rule::default()
    }
}

/// Whether a decommission leaves fewer than three of these nodes, and no rule needs more than remain. All that remain
/// must report: a failure must never shrink the group, or leave it on the nodes that are about to stop.
fn may_shrink(nodes: &[&NodeView], rules: &[Rule], policy: &Policy) -> bool {
    let (leaving, staying): (Vec<&NodeView>, Vec<&NodeView>) =
        nodes.iter().copied().partition(|node| node.duty == Duty::Leave);
    let general = rule_of(rules, &policy.rule, &KeyRange::ALL);
    leaving.iter().any(|node| node.is_for(ShardId::PLACEMENT))
        && staying.len() < 3
        && staying.iter().all(|node| node.health(policy) < Health::Suspect)
        && rules.iter().chain([general]).all(|rule| rule.replicas <= staying.len())
}

#[cfg(test)]
mod tests;
