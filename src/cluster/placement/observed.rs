//! What placement's leader observes: the latest reports of nodes and shards, and values derived over time.
//! Pure: times are durations since a moment that the caller chooses, measured by a monotonic clock.
//!
//! A new leader of placement starts without reports. It uses the recorded times since which nodes have not
//! reported, so that a dead node does not get the full waiting time again. It plans only once all nodes have
//! had time to report. While placement had no leader, no reports were received: after a power failure nodes
//! may start one after the other. So a node that was recorded as not reporting is considered dead only after
//! at least a fifth of the usual waiting time.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::types::node::{Duty, Role};
use quorate_base::types::policy::Policy;
use quorate_base::types::read_replicas::ReadReplicas;
use quorate_base::types::report::{NodeReport, Report, ShardReport};
use quorate_base::types::rule::{Rule, rule_of};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{Key, KeyRange, NodeId, ShardId, Timestamp};

use crate::placement::node::{Health, NodeView, slow_nodes, wrong_clocks};
use crate::placement::operator::pending_target;
use crate::placement::read_only;
use crate::placement::report_history::{LEADER_REPORT_AGE_MAX, MovingAverage, NodeHistory, ShardHistory};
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
        let node = report.node.clone();
        let before = self.nodes.remove(&node.node);
        let history = NodeHistory::new(node, now, before);
        self.nodes.insert(history.report.node, history);
        for led in &report.led {
            let history = self.shards.entry(led.shard).or_default();
            // A replaced leader may not know yet that it was replaced.
            let is_late = history.report.as_ref().is_some_and(|(known, received_at)| {
                led.term < known.term && now < *received_at + LEADER_REPORT_AGE_MAX
            });
            if !is_late {
                history.has_changed_leader |=
                    history.report.as_ref().is_some_and(|(known, _)| known.leader != led.leader);
                history.report = Some((led.clone(), now));
                history.counted_bytes =
                    report.counted_bytes.get(&led.shard).copied().or(history.counted_bytes);
                history.average_load = Some(match history.average_load {
                    Some(average_load) => average_load.with(led.load, now),
                    None => MovingAverage::of(led.load, now),
                });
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
        Policy::for_data(state.settings(), bytes, nodes.count())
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
        let members = state.members();
        let nodes = members.map(|member| (member.id, self.node_view(state, policy, member.id, (now, wall))));
        let mut nodes: BTreeMap<NodeId, NodeView> = nodes.collect();
        self.remember_outliers(&mut nodes, &read_only::nodes(state), policy, now);
        let shards = state.shards();
        let operators = state.operators();
        let read_replicas = state.read_replicas();
        View {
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
        }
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
        }
        for shard in state.shards().chain(self.placement.as_ref()) {
            let operator = state.operator(shard.id).filter(|_| !state.is_paused());
            let pending = operator.and_then(|(operator, change)| {
                let (node, time_limit) = pending_target(operator, shard, policy)?;
                Some((change, node, time_limit))
            });
            let history = self.shards.entry(shard.id).or_default();
            history.record_target(pending, now);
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
            let wrong = history.wrong_clock;
            let wrong = wrong.filter(|(at, _)| ago(*at) < policy.slow_recovery);
            node.clock_ahead_ms = wrong.map(|(_, ahead_ms)| ahead_ms);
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
        if let Some((report, _)) = &history.report {
            shard.learners = report.learners.iter().copied().collect();
            shard.bytes = report.size.bytes;
            shard.keys = report.size.keys;
            shard.load = report.load;
            shard.average_load = history.average_load.map_or(report.load, MovingAverage::load);
            shard.sample = report.sample.clone();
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
            clock_ms: history.and_then(NodeHistory::clock_ms),
            clock_ahead_ms: None,
            processor_percent: report.and_then(|report| report.processor_percent),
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
mod tests {
    use quorate_base::types::node::JoiningNode;
    use quorate_base::types::operator::{Action, Goal, Operator};
    use quorate_base::types::placement::{PlacementAnswer, PlacementCommand};
    use quorate_base::types::report::Load;
    use quorate_base::types::shard::{Epoch, Replica, Size};
    use quorate_base::types::{Incarnation, ReplicaId};

    use super::*;

    const WALL: Timestamp = Timestamp::from_wall(1_000_000);

    fn seconds(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn shard(replicas: &[u64]) -> ShardDescriptor {
        let replicas = replicas.iter().map(|id| Replica { id: ReplicaId(*id), node: NodeId(id % 10) });
        ShardDescriptor {
            id: ShardId(9),
            range: KeyRange::ALL,
            epoch: Epoch::default(),
            replicas: replicas.collect(),
        }
    }

    fn state(nodes: u64) -> PlacementState {
        let members = (1..=nodes).map(|id| {
            let joining_node = JoiningNode {
                incarnation: Incarnation([id as u8; 16]),
                name: format!("n{id}"),
                node_address: String::new(),
                client_address: String::new(),
            };
            joining_node.into_member(NodeId(id))
        });
        PlacementState::formed(members.collect(), vec![shard(&[1, 2, 3])], 100)
    }

    fn report(node: u64, term: u64, operations: u64) -> Report {
        let led = ShardReport {
            shard: ShardId(9),
            epoch: Epoch::default(),
            leader: ReplicaId(node),
            term,
            led_for: seconds(7),
            learners: Vec::new(),
            lags: vec![(ReplicaId(2), 5)],
            size: Size::default(),
            load: Load { operations, bytes: 0 },
            sample: Vec::new(),
        };
        Report {
            node: NodeReport { node: NodeId(node), sync: Duration::from_millis(1), ..NodeReport::default() },
            led: match term {
                0 => Vec::new(),
                _ => vec![led],
            },
            ..Report::default()
        }
    }

    /// Reports, state and policy, second by second.
    struct Setup {
        observed: ObservedState,
        state: PlacementState,
        policy: Policy,
    }

    impl Setup {
        fn new(began_s: u64) -> Setup {
            Setup {
                observed: ObservedState::new(seconds(began_s)),
                state: state(3),
                policy: Policy::default(),
            }
        }

        fn record_report(&mut self, at_s: u64, report: &Report) {
            self.observed.record_report(report, seconds(at_s));
        }

        fn current_view(&mut self, at_s: u64) -> View {
            let Setup { observed, state, policy } = self;
            observed.current_view(state, policy, seconds(at_s), WALL)
        }

        fn health(&mut self, at_s: u64, node: u64) -> Health {
            let view = self.current_view(at_s);
            view.health(NodeId(node), &self.policy)
        }
    }

    #[test]
    fn missing_reports_count_from_the_last_report_or_the_start_of_the_term() {
        let mut setup = Setup::new(100);
        setup.record_report(101, &report(1, 0, 0));
        assert_eq!(setup.health(104, 1), Health::Up);
        assert_eq!(setup.health(104, 2), Health::Up);
        assert_eq!(setup.health(106, 1), Health::Suspect);
        assert_eq!(setup.health(105, 2), Health::Suspect);
        assert_eq!(setup.health(400, 2), Health::Dead);
    }

    #[test]
    fn a_silent_member_is_dead_while_another_one_with_its_name_and_address_reports() {
        let mut setup = Setup::new(0);
        for (incarnation, name, address) in [(4, "n3", ""), (5, "n2", "elsewhere")] {
            setup.state.apply(PlacementCommand::AddMember(JoiningNode {
                incarnation: Incarnation([incarnation; 16]),
                name: name.to_owned(),
                node_address: address.to_owned(),
                client_address: String::new(),
            }));
        }
        assert_eq!(setup.health(5, 3), Health::Suspect, "the new node has not reported");
        setup.record_report(6, &report(100, 0, 0));
        setup.record_report(6, &report(101, 0, 0));
        assert_eq!(
            [2, 3, 100].map(|node| setup.health(6, node)),
            [Health::Suspect, Health::Dead, Health::Up]
        );
        // The old node returns with its volume.
        setup.record_report(7, &report(3, 0, 0));
        assert_eq!([3, 100].map(|node| setup.health(7, node)), [Health::Up, Health::Up]);
        assert_eq!([3, 100].map(|node| setup.health(11, node)), [Health::Up, Health::Dead]);
    }

    #[test]
    fn a_node_that_has_just_joined_is_not_replaced_by_its_predecessor() {
        let mut setup = Setup::new(0);
        setup.record_report(100, &report(3, 0, 0));
        setup.state.apply(PlacementCommand::AddMember(JoiningNode {
            incarnation: Incarnation([4; 16]),
            name: "n3".to_owned(),
            node_address: String::new(),
            client_address: String::new(),
        }));
        assert!(!setup.current_view(102).nodes[&NodeId(100)].is_replaced);
    }

    #[test]
    fn a_new_leader_uses_the_recorded_time_of_the_last_report() {
        let mut setup = Setup::new(100);
        let since = Some(Timestamp::from_wall(WALL.wall_ms() - 299_000));
        let node = NodeId(2);
        setup.state.apply(PlacementCommand::SetSilentSince { node, since });
        assert_eq!(setup.health(101, 2), Health::Suspect);
        let since = Some(Timestamp::from_wall(WALL.wall_ms() - 300_000));
        setup.state.apply(PlacementCommand::SetSilentSince { node, since });
        // The node may be starting, so it gets a fifth of the waiting time to report.
        assert_eq!(setup.health(101, 2), Health::Suspect);
        assert_eq!(setup.health(159, 2), Health::Suspect);
        assert_eq!(setup.health(160, 2), Health::Dead);
        // A report counts more than the recorded time.
        setup.record_report(102, &report(2, 0, 0));
        assert_eq!(setup.health(102, 2), Health::Up);
    }

    #[test]
    fn observations_are_settled_when_all_nodes_have_reported_or_had_time_to() {
        let mut setup = Setup::new(100);
        let settled =
            |setup: &Setup, at_s| setup.observed.is_settled(&setup.state, &setup.policy, seconds(at_s));
        setup.record_report(101, &report(1, 0, 0));
        setup.record_report(101, &report(2, 0, 0));
        assert!(!settled(&setup, 104));
        assert!(settled(&setup, 105));
        setup.record_report(101, &report(3, 0, 0));
        assert!(settled(&setup, 101));
        let mut setup = Setup::new(100);
        setup.record_report(101, &report(1, 0, 0));
        setup.record_report(101, &report(2, 0, 0));
        setup.state.apply(PlacementCommand::SetSilentSince { node: NodeId(3), since: Some(WALL) });
        assert!(settled(&setup, 101), "it is recorded as not reporting");
    }

    #[test]
    fn the_report_of_the_later_term_counts_while_it_is_recent() {
        let mut setup = Setup::new(0);
        let leader = |setup: &mut Setup, at_s| {
            let view = setup.current_view(at_s);
            view.shards[&ShardId(9)].leader.map(|replica| replica.0)
        };
        assert_eq!(leader(&mut setup, 1), None);
        setup.record_report(1, &report(1, 4, 0));
        setup.record_report(2, &report(2, 5, 0));
        setup.record_report(3, &report(1, 4, 0));
        assert_eq!(leader(&mut setup, 3), Some(2));
        assert_eq!(leader(&mut setup, 7), None, "it has not reported for 5 s");
        setup.record_report(7, &report(1, 4, 0));
        assert_eq!(leader(&mut setup, 7), Some(1), "terms may start again with a new disk");
    }

    #[test]
    fn duration_of_high_load_and_age_of_replicas_count_from_the_first_view() {
        let mut setup = Setup::new(0);
        setup.record_report(1, &report(1, 1, 5_000));
        setup.current_view(1);
        setup.state.apply(PlacementCommand::RecordShard(ShardDescriptor {
            epoch: Epoch { conf: 1, bounds: 0 },
            ..shard(&[1, 2, 13])
        }));
        setup.current_view(4);
        let view = setup.current_view(6);
        let shard = &view.shards[&ShardId(9)];
        assert_eq!(shard.busy_for, seconds(5));
        assert_eq!(shard.arrived, BTreeMap::from([(ReplicaId(13), seconds(2))]));
        setup.record_report(7, &report(1, 1, 10));
        setup.current_view(7);
        setup.record_report(8, &report(1, 1, 5_000));
        let view = setup.current_view(9);
        assert_eq!(view.shards[&ShardId(9)].busy_for, Duration::ZERO);
    }

    #[test]
    fn the_average_load_follows_lasting_changes_only() {
        let mut setup = Setup::new(0);
        let average_load =
            |setup: &mut Setup, at_s| setup.current_view(at_s).shards[&ShardId(9)].average_load.operations;
        setup.record_report(1, &report(1, 1, 200));
        assert_eq!(average_load(&mut setup, 1), 200, "the first report counts fully");
        for at_s in 2..60 {
            setup.record_report(at_s, &report(1, 1, 200 + 100 * (at_s % 2)));
            let now = average_load(&mut setup, at_s);
            assert!((200..260).contains(&now), "{now} after {at_s} s");
        }
        for at_s in 60..240 {
            setup.record_report(at_s, &report(1, 1, 1_000));
        }
        assert!((990..=1_000).contains(&average_load(&mut setup, 240)));
        let shard = ShardDescriptor { epoch: Epoch { conf: 0, bounds: 1 }, ..shard(&[1, 2, 3]) };
        setup.state.apply(PlacementCommand::RecordShard(shard));
        setup.current_view(241);
        setup.record_report(242, &report(1, 1, 400));
        assert_eq!(average_load(&mut setup, 242), 400, "the average starts anew with another range");
    }

    #[test]
    fn quiet_time_restarts_with_more_load_or_another_range() {
        let mut setup = Setup::new(0);
        let quiet_for = |setup: &mut Setup, at_s| setup.current_view(at_s).shards[&ShardId(9)].quiet_for;
        assert_eq!(quiet_for(&mut setup, 1), Duration::ZERO, "nothing is known");
        setup.record_report(2, &report(1, 1, 200));
        quiet_for(&mut setup, 2);
        assert_eq!(quiet_for(&mut setup, 9), seconds(7));
        setup.record_report(10, &report(1, 1, 201));
        assert_eq!(quiet_for(&mut setup, 10), Duration::ZERO);
        setup.record_report(11, &report(1, 1, 0));
        quiet_for(&mut setup, 11);
        assert_eq!(quiet_for(&mut setup, 13), seconds(2));
        let merged = ShardDescriptor { epoch: Epoch { conf: 0, bounds: 1 }, ..shard(&[1, 2, 3]) };
        setup.state.apply(PlacementCommand::RecordShard(merged));
        assert_eq!(quiet_for(&mut setup, 14), Duration::ZERO);
        assert_eq!(quiet_for(&mut setup, 15), seconds(1));
    }

    #[test]
    fn a_node_that_does_not_accept_a_replica_in_time_is_remembered() {
        let mut setup = Setup::new(0);
        let add = Operator {
            shard: ShardId(9),
            goal: Goal::Repair,
            action: Action::Add { to: NodeId(4) },
            reason: String::new(),
            epoch: Epoch::default(),
            voters: shard(&[1, 2, 3]).replicas,
            bytes: 0,
            expires: Timestamp::from_wall(WALL.wall_ms() * 2),
        };
        let record = PlacementCommand::RecordOperators(vec![add.clone()]);
        assert_eq!(setup.state.apply(record), PlacementAnswer::Recorded);
        let pending = |setup: &mut Setup, at_s| {
            setup.record_report(at_s, &report(1, 1, 0));
            let view = setup.current_view(at_s);
            let shard = &view.shards[&ShardId(9)];
            (shard.target_waited.as_secs(), shard.rejected_by.len())
        };
        assert_eq!(pending(&mut setup, 1), (0, 0));
        setup.current_view(8);
        assert_eq!(pending(&mut setup, 9), (0, 0), "it had no leader for a while");
        assert_eq!(pending(&mut setup, 38), (29, 0));
        assert_eq!(pending(&mut setup, 39), (30, 1));
        let (_, change) = setup.state.operator(ShardId(9)).unwrap();
        let shard = ShardId(9);
        setup.state.apply(PlacementCommand::EndOperator { shard, change });
        assert_eq!(pending(&mut setup, 40), (0, 1));
        // The node is chosen again as the last resort.
        setup.state.apply(PlacementCommand::RecordOperators(vec![add]));
        assert_eq!(pending(&mut setup, 41), (0, 1));
        assert_eq!(pending(&mut setup, 42), (1, 1));
    }

    #[test]
    fn a_wrong_clock_is_remembered_and_delayed_reports_are_tolerated() {
        let mut setup = Setup::new(0);
        let mut health = |at_s: u64, third_ahead_ms: i64| {
            for (node, ahead_ms) in [(1, 0), (2, 0), (3, third_ahead_ms)] {
                let clock_ms = WALL.wall_ms() + at_s * 1_000;
                let mut sent_report = report(node, 0, 0);
                sent_report.node.clock_ms = clock_ms.saturating_add_signed(ahead_ms);
                setup.record_report(at_s, &sent_report);
            }
            setup.health(at_s, 3)
        };
        assert_eq!(health(1, 0), Health::Up);
        // Some reports arrive 5 s late.
        for at_s in 2..=7 {
            assert_eq!(health(at_s, -5_000), Health::Up, "{at_s}");
        }
        assert_eq!(health(8, -5_000), Health::WrongClock);
        assert_eq!(health(9, 0), Health::WrongClock);
        assert_eq!(health(67, 0), Health::WrongClock);
        assert_eq!(health(68, 0), Health::Up);
        assert_eq!(health(69, 60_000), Health::WrongClock);
    }

    #[test]
    fn the_first_reports_of_two_paused_nodes_do_not_make_the_third_clock_wrong() {
        let mut setup = Setup::new(0);
        for (at_s, delay_ms) in [(20, 13_000), (21, 0), (22, 0), (23, 0)] {
            for (node, delay_ms) in [(1, delay_ms), (2, delay_ms), (3, 0)] {
                let mut sent_report = report(node, 0, 0);
                sent_report.node.clock_ms = WALL.wall_ms() + at_s * 1_000 - delay_ms;
                setup.record_report(at_s, &sent_report);
            }
            assert_eq!(setup.health(at_s, 3), Health::Up, "{at_s}");
        }
    }

    #[test]
    fn a_slow_node_is_remembered() {
        let mut setup = Setup::new(0);
        let slow = |at_ms| {
            let mut slow = report(3, 0, 0);
            slow.node.sync = Duration::from_millis(at_ms);
            slow
        };
        for node in [1, 2] {
            setup.record_report(1, &report(node, 0, 0));
        }
        setup.record_report(1, &slow(90));
        setup.current_view(1);
        for at_s in [2, 3] {
            for node in [1, 2] {
                setup.record_report(at_s, &report(node, 0, 0));
            }
            setup.record_report(at_s, &slow(1));
        }
        let view = setup.current_view(3);
        assert_eq!(view.nodes[&NodeId(3)].slow_ago, Some(seconds(2)));
        assert_eq!(view.nodes[&NodeId(1)].slow_ago, None);
    }
}
