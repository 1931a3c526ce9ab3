//! One scheduling round of placement's leader: ends operators, records which nodes report, and plans. Pure:
//! the caller applies the returned changes in order.
//!
//! `node/placement/observed.rs` builds the view and calls [`upkeep`], then [`planned`]. `node/placement/driver.rs`
//! proposes the changes to placement's group. `operator.rs` follows an operator from plan to completion.

use quorate_base::types::node::Member;
use quorate_base::types::operator::Operator;
use quorate_base::types::placement::PlacementCommand;
use quorate_base::types::policy::Policy;
use quorate_base::types::{NodeId, Timestamp};

use crate::placement::node::Health;
use crate::placement::observed::ObservedState;
use crate::placement::operator_end::end_reason;
use crate::placement::state::PlacementState;
use crate::placement::view::View;
use crate::placement::{access, certified, node_removal, plan};

/// The most operators in one log entry. They take a few hundred kilobytes.
const RECORDED_AT_ONCE_MAX: usize = 256;

/// A change of placement's state, with the events that administrators see.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Change {
    /// The command to apply.
    pub command: PlacementCommand,
    /// What happened, one line each. Empty for changes that administrators need not see.
    pub events: Vec<String>,
}

/// All changes of a round except new operators. Apply them in order, before the changes from [`planned`].
pub fn upkeep(
    state: &PlacementState,
    observed: &ObservedState,
    view: &View,
    policy: &Policy,
    now: Timestamp,
) -> Vec<Change> {
    let mut changes = ended_operators(state, view, policy, now);
    changes.extend(node_descriptions(state, observed));
    changes.extend(reporting_changes(state, observed, view, policy, now));
    changes.extend(node_removals(state, view, policy));
    if let Some(command) = access::removal_of_secrets(state) {
        changes.push(Change { command, events: Vec::new() });
    }
    if let Some(command) = certified::closing_after_upgrade(state, observed) {
        let event = "the cluster has users, so certificates without a user are now refused".to_owned();
        changes.push(Change { command, events: vec![event] });
    }
    changes
}

/// The changes that record new operators. This is the long part of a round, and it needs only the view.
pub fn planned(state: &PlacementState, view: &View, policy: &Policy, now: Timestamp) -> Vec<Change> {
    if state.is_paused() { Vec::new() } else { recorded_operators(plan(view, policy, now)) }
}

/// Ends operators that are done or cannot continue.
fn ended_operators(state: &PlacementState, view: &View, policy: &Policy, now: Timestamp) -> Vec<Change> {
    let ended = state.operators().filter_map(|(operator, change)| {
        let reason = end_reason(operator, view, policy, now)?;
        Some(Change {
            command: PlacementCommand::EndOperator { shard: operator.shard, change },
            events: vec![format!("{reason}: {operator}")],
        })
    });
    ended.collect()
}

/// Records labels and roles that nodes report, where they differ from the recorded ones.
fn node_descriptions(state: &PlacementState, observed: &ObservedState) -> Vec<Change> {
    let mut changes = Vec::new();
    for member in state.members() {
        let Some(report) = observed.node(member.id) else {
            continue;
        };
        let record = state.node(member.id);
        if record.labels == report.labels && record.role == report.role {
            continue;
        }

        let command = PlacementCommand::DescribeNode {
            node: member.id,
            labels: report.labels.clone(),
            role: report.role,
        };
        changes.push(Change { command, events: Vec::new() });
    }
    changes
}

/// Records nodes that have stopped reporting, and nodes that report again.
fn reporting_changes(
    state: &PlacementState,
    observed: &ObservedState,
    view: &View,
    policy: &Policy,
    now: Timestamp,
) -> Vec<Change> {
    let mut changes = Vec::new();
    for node in view.nodes.values() {
        let is_silent = node.health(policy) >= Health::Suspect;
        let was_silent = state.node(node.id).is_silent();
        if is_silent == was_silent || observed.awaits_first_report(node.id) {
            continue;
        }

        let name = name_of(state, node.id);
        if is_silent {
            let silent_ms = u64::try_from(node.silent_for.as_millis()).unwrap_or(u64::MAX);
            let since = Timestamp::from_wall(now.wall_ms().saturating_sub(silent_ms));
            changes.push(Change {
                command: PlacementCommand::SetSilentSince { node: node.id, since: Some(since) },
                events: vec![format!("{name} stopped reporting")],
            });
        } else {
            changes.push(Change {
                command: PlacementCommand::SetSilentSince { node: node.id, since: None },
                events: vec![format!("{name} reports again")],
            });
        }
    }
    changes
}

/// Removes members that have left the cluster permanently.
fn node_removals(state: &PlacementState, view: &View, policy: &Policy) -> Vec<Change> {
    let removable = node_removal::removable(state, view, policy).into_iter();
    let changes = removable.map(|member| Change {
        command: PlacementCommand::RecordMember(Member::removed(member.id, member.incarnation)),
        events: vec![format!(
            "{} was removed from the cluster: it is down and has no replicas",
            name_of(state, member.id)
        )],
    });
    changes.collect()
}

fn name_of(state: &PlacementState, node: NodeId) -> String {
    state.member(node).map_or_else(|| node.to_string(), |member| member.label())
}

/// Records the operators in batches, one for each log entry.
fn recorded_operators(mut planned: Vec<Operator>) -> Vec<Change> {
    let mut changes = Vec::new();
    while !planned.is_empty() {
        let rest = planned.split_off(planned.len().min(RECORDED_AT_ONCE_MAX));
        let batch = std::mem::replace(&mut planned, rest);
        changes.push(Change {
            events: batch.iter().map(ToString::to_string).collect(),
            command: PlacementCommand::RecordOperators(batch),
        });
    }
    changes
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use quorate_base::types::node::{Duty, JoiningNode};
    use quorate_base::types::operator::{Action, Goal};
    use quorate_base::types::report::{AFTER_0_11_FEATURE_LEVEL, NodeReport, Report, ShardReport};
    use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor, Size};
    use quorate_base::types::{Incarnation, KeyRange, ReplicaId, ShardId};

    const WALL: Timestamp = Timestamp::from_wall(1_000_000);

    fn shard(bounds: u64) -> ShardDescriptor {
        let replicas = (1..=3).map(|id| Replica { id: ReplicaId(id), node: NodeId(id) });
        ShardDescriptor {
            id: ShardId(9),
            range: KeyRange::ALL,
            epoch: Epoch { conf: 1, bounds },
            replicas: replicas.collect(),
        }
    }

    /// A cluster in which each node has reported at second 0, and one shard with the given size.
    struct Setup {
        state: PlacementState,
        observed: ObservedState,
        policy: Policy,
    }

    impl Setup {
        fn new(bytes: u64) -> Setup {
            Setup::of(3, bytes)
        }

        fn of(nodes: u64, bytes: u64) -> Setup {
            let members = (1..=nodes).map(|id| {
                let joining_node = JoiningNode {
                    incarnation: Incarnation([id as u8; 16]),
                    name: format!("host-{id}"),
                    node_address: String::new(),
                    client_address: String::new(),
                };
                joining_node.into_member(NodeId(id))
            });
            let mut setup = Setup {
                state: PlacementState::formed(members.collect(), vec![shard(1)], 100),
                observed: ObservedState::new(Duration::ZERO),
                policy: Policy::default(),
            };
            (1..=nodes).for_each(|node| setup.report(node, bytes));
            setup
        }

        fn report(&mut self, node: u64, bytes: u64) {
            self.report_at(0, node, bytes, Duration::ZERO);
        }

        fn report_at(&mut self, at_s: u64, node: u64, bytes: u64, sync: Duration) {
            let led = ShardReport {
                shard: ShardId(9),
                epoch: self.state.shard(ShardId(9)).unwrap().epoch,
                leader: ReplicaId(1),
                term: 1,
                led_for: Duration::from_secs(100),
                learners: Vec::new(),
                lags: (1..=3).map(|id| (ReplicaId(id), 0)).collect(),
                size: Size { keys: 9, bytes },
                load: quorate_base::types::report::Load::default(),
                sample: Vec::new(),
            };
            let report = Report {
                node: NodeReport {
                    node: NodeId(node),
                    capacity_bytes: 1 << 40,
                    sync,
                    ..NodeReport::default()
                },
                led: match node {
                    1 => vec![led],
                    _ => Vec::new(),
                },
                ..Report::default()
            };
            self.observed.record_report(&report, Duration::from_secs(at_s));
        }

        /// All nodes report at that second; the fourth with the given sync time.
        fn round_with_four(&mut self, at_s: u64, sync_ms: u64) -> Vec<String> {
            for node in 1..=4 {
                let sync = if node == 4 { sync_ms } else { 1 };
                self.report_at(at_s, node, 0, Duration::from_millis(sync));
            }
            self.round(at_s)
        }

        fn with_replica_added_on_n4() -> (Setup, Operator) {
            let mut setup = Setup::of(4, 0);
            let add = Operator {
                shard: ShardId(9),
                goal: Goal::Repair,
                action: Action::Add { to: NodeId(4) },
                reason: "for the test".to_owned(),
                epoch: shard(1).epoch,
                voters: shard(1).replicas,
                bytes: 0,
                expires: Timestamp::from_wall(WALL.wall_ms() * 2),
            };
            let record = PlacementCommand::RecordOperators(vec![add.clone()]);
            setup.state.apply(record);
            (setup, add)
        }

        /// Records a fourth replica, without a report that says whether it votes.
        fn record_replica_on_n4(&mut self) {
            let mut grown = shard(1);
            grown.epoch.conf += 1;
            grown.replicas.push(Replica { id: ReplicaId(4), node: NodeId(4) });
            self.state.apply(PlacementCommand::RecordShard(grown));
        }

        /// The replica on this node is being moved, and n4 has become a voter.
        fn with_copied_replica(from: usize) -> (Setup, Operator) {
            let (_, add) = Setup::with_replica_added_on_n4();
            let from = shard(1).replicas[from - 1];
            let operator = Operator { action: Action::Move { from, to: NodeId(4) }, ..add };

            let mut setup = Setup::of(4, 0);
            setup.state.apply(PlacementCommand::RecordOperators(vec![operator.clone()]));
            setup.round(0);
            setup.record_replica_on_n4();
            (setup, operator)
        }

        /// Runs a round at that second, applies its changes and returns the events.
        fn round(&mut self, at_s: u64) -> Vec<String> {
            let now = Duration::from_secs(at_s);
            let wall = Timestamp::from_wall(WALL.wall_ms() + at_s * 1_000);
            let view = self.observed.current_view(&self.state, &self.policy, now, wall);
            let mut changes = upkeep(&self.state, &self.observed, &view, &self.policy, wall);
            changes.extend(planned(&self.state, &view, &self.policy, wall));
            let events = changes.iter().flat_map(|change| change.events.clone());
            let events = events.collect();
            for change in changes {
                self.state.apply(change.command);
            }
            events
        }
    }

    const SPLIT: &str = "s9: split in the middle (split by size: it has 600 MiB, the limit is 512 MiB)";

    #[test]
    fn an_operator_is_recorded_once_and_ended_when_done() {
        let mut setup = Setup::new(600 << 20);
        assert_eq!(setup.round(0), [SPLIT]);
        assert_eq!(setup.round(1), [""; 0], "it is in progress");
        setup.state.apply(PlacementCommand::RecordShard(shard(2)));
        setup.report(1, 300 << 20);
        assert_eq!(setup.round(2), [format!("done: {SPLIT}")]);
        assert_eq!(setup.state.operators().count(), 0);
    }

    /// A new leader of placement, and the report of an upgraded node about a shard of 2 GiB.
    fn large_shard() -> (Setup, Report) {
        let mut setup = Setup::new(2 << 30);
        let mut report = Report {
            led: Vec::from_iter(setup.observed.last_report(ShardId(9)).cloned()),
            ..Report::default()
        };
        report.node.feature_level = AFTER_0_11_FEATURE_LEVEL;
        report.led[0].size.keys = 2_000_000;
        setup.observed = ObservedState::new(Duration::ZERO);
        (setup, report)
    }

    /// These nodes send the report, and a round follows with the policy that placement derives. Returns the planned splits.
    fn splits_after(setup: &mut Setup, report: &Report, nodes: &[u64], at_s: u64) -> Vec<String> {
        for node in nodes {
            let mut report = report.clone();
            report.node.node = NodeId(*node);
            setup.observed.record_report(&report, Duration::from_secs(at_s));
        }
        setup.policy = setup.observed.policy(&setup.state);
        let mut events = setup.round(at_s);
        events.retain(|event| event.contains("split by size"));
        events
    }

    #[test]
    fn a_large_shard_is_split_for_an_older_node_but_not_for_one_that_has_not_reported() {
        let (mut setup, mut report) = large_shard();
        assert_eq!(splits_after(&mut setup, &report, &[1, 2], 10), [""; 0]);

        report.node.feature_level -= 1;
        assert_eq!(
            splits_after(&mut setup, &report, &[3], 11),
            ["s9: split in the middle (split by size: it has 2048 MiB, the limit is 512 MiB)"]
        );
    }

    #[test]
    fn only_a_lasting_lack_of_room_splits_a_large_shard() {
        let (mut setup, mut report) = large_shard();
        let mut splits = |at_s, spare_gibs: u64| {
            report.usage.disk.spare_bytes = Some(spare_gibs << 30);
            splits_after(&mut setup, &report, &[1, 2, 3], at_s)
        };
        for (at_s, spare_gibs) in [(0, 1), (299, 1), (300, 7), (301, 5), (600, 5)] {
            assert_eq!(splits(at_s, spare_gibs), [""; 0], "at {at_s} s");
        }

        let split = "s9: split in the middle (split by size: it has 2048 MiB, the limit is 512 MiB, \
                     because n1 lacks the disk space for a copy of the shard)";
        assert_eq!(splits(601, 5), [split]);
    }

    #[test]
    fn the_log_for_an_absent_node_splits_no_shard() {
        let (mut setup, mut report) = large_shard();
        report.usage.disk.spare_bytes = Some(5 << 30);
        assert_eq!(splits_after(&mut setup, &report, &[1, 2, 3], 0), [""; 0]);
        assert_eq!(splits_after(&mut setup, &report, &[1, 2], 299), [""; 0]);
        assert_eq!(splits_after(&mut setup, &report, &[1, 2, 3], 301), [""; 0]);
    }

    #[test]
    fn the_number_of_expiring_keys_outlasts_an_election() {
        let (mut setup, mut report) = large_shard();
        report.usage.expiring_keys.insert(ShardId(9), 1_500_000);
        setup.state.apply(PlacementCommand::SetPaused(true));
        assert_eq!(splits_after(&mut setup, &report, &[1, 2, 3], 0), [""; 0]);

        report.usage.expiring_keys.clear();
        report.led[0].led_for = Duration::ZERO;
        setup.state.apply(PlacementCommand::SetPaused(false));
        let split = "s9: split in the middle (split by size: it has 2048 MiB, the limit is 512 MiB, \
                     because more than 1000000 keys have a time to live)";
        assert_eq!(splits_after(&mut setup, &report, &[1, 2, 3], 1), [split]);
    }

    /// Copying alone can make a node slow, and a slow node may have been chosen as the last resort.
    #[test]
    fn a_slow_node_can_get_a_replica_but_not_the_leadership() {
        let (mut setup, add) = Setup::with_replica_added_on_n4();
        assert_eq!(setup.round_with_four(1, 900), [""; 0]);
        let (_, change) = setup.state.operator(ShardId(9)).unwrap();
        let shard = ShardId(9);
        setup.state.apply(PlacementCommand::EndOperator { shard, change });
        let four = Replica { id: ReplicaId(4), node: NodeId(4) };
        let mut shard = self::shard(1);
        shard.epoch.conf += 1;
        shard.replicas.push(four);
        setup.state.apply(PlacementCommand::RecordShard(shard));
        let transfer = Operator { action: Action::Transfer { from: NodeId(1), to: NodeId(4) }, ..add };
        let ended = "cancelled, the target node is no longer suitable";
        let events = vec![format!("{ended}: {transfer}")];
        setup.state.apply(PlacementCommand::RecordOperators(vec![transfer]));
        assert_eq!(setup.round_with_four(2, 900)[..1], events);
    }

    #[test]
    fn adding_a_replica_fails_early_when_the_node_does_not_accept_it() {
        let (mut setup, add) = Setup::with_replica_added_on_n4();
        for at_s in 0..30 {
            assert_eq!(setup.round_with_four(at_s, 1), [""; 0]);
        }
        let failure = format!("failed, the target node did not accept it: {add}");
        assert_eq!(setup.round_with_four(30, 1), [failure]);
    }

    #[test]
    fn a_copy_is_not_done_until_a_report_shows_the_new_voter() {
        let (mut setup, add) = Setup::with_replica_added_on_n4();
        setup.record_replica_on_n4();
        assert_eq!(setup.round(0), [""; 0], "a learner counts as a voter after an older report");

        setup.observed = ObservedState::new(Duration::ZERO);
        (2..=4).for_each(|node| setup.report(node, 0));
        assert_eq!(setup.round(1), [""; 0], "a learner counts as a voter without a report");

        setup.report(1, 0);
        assert_eq!(setup.round(2), [format!("done: {add}")]);
    }

    #[test]
    fn no_voter_is_removed_for_a_replica_that_may_be_a_learner() {
        let mut setup = Setup::of(4, 0);
        setup.record_replica_on_n4();
        assert_eq!(setup.round(0), [""; 0], "a learner counts as a voter");

        setup.report(1, 0);
        let events = setup.round(1);
        assert!(events[0].ends_with("(remove surplus: it has 4 replicas instead of 3)"), "{events:?}");
    }

    #[test]
    fn an_operator_times_out() {
        let mut setup = Setup::new(600 << 20);
        assert_eq!(setup.round(0), [SPLIT]);
        let end_s = setup.policy.split_time(Size { keys: 9, bytes: 600 << 20 }).as_secs() + 1;
        (1..=3).for_each(|node| {
            setup.observed.record_report(
                &Report {
                    node: NodeReport { node: NodeId(node), ..NodeReport::default() },
                    ..Report::default()
                },
                Duration::from_secs(end_s),
            );
        });
        let failure = format!("timed out: {SPLIT}");
        assert_eq!(setup.round(end_s), [failure]);
    }

    #[test]
    fn while_paused_nodes_are_still_observed_and_nothing_is_planned() {
        let mut setup = Setup::new(600 << 20);
        setup.state.apply(PlacementCommand::SetPaused(true));
        assert_eq!(setup.round(0), [""; 0]);
        let silent = [
            "n1 (host-1) stopped reporting",
            "n2 (host-2) stopped reporting",
            "n3 (host-3) stopped reporting",
        ];
        assert_eq!(setup.round(5), silent);
        assert_eq!(setup.round(6), [""; 0], "already recorded");
        let since = setup.state.node(NodeId(1)).silent_since;
        assert_eq!(since, Some(WALL), "the time of its last report");
    }

    #[test]
    fn a_new_node_has_time_for_its_first_report() {
        let mut setup = Setup::new(0);
        let round = |setup: &mut Setup, at_s| {
            (1..=3).for_each(|node| setup.report_at(at_s, node, 0, Duration::ZERO));
            setup.round(at_s)
        };
        assert_eq!(round(&mut setup, 60), [""; 0]);

        setup.state.apply(PlacementCommand::AddMember(JoiningNode {
            incarnation: Incarnation([4; 16]),
            name: "new".to_owned(),
            node_address: String::new(),
            client_address: String::new(),
        }));
        assert_eq!(round(&mut setup, 61), [""; 0]);
        assert_eq!(round(&mut setup, 91), ["n100 (new) stopped reporting"]);
    }

    #[test]
    fn a_drained_node_gets_no_replicas_and_loses_its_leaders_first() {
        let mut setup = Setup::new(1);
        let move_away = |from, to| Operator {
            shard: ShardId(9),
            goal: Goal::EvenBytes,
            action: Action::Move {
                from: Replica { id: ReplicaId(from), node: NodeId(from) },
                to: NodeId(to),
            },
            reason: "even".to_owned(),
            epoch: shard(1).epoch,
            voters: shard(1).replicas,
            bytes: 0,
            expires: Timestamp::MAX,
        };
        let drain = |node| PlacementCommand::SetDuty { node: NodeId(node), duty: Duty::Drain };
        let joining_node = JoiningNode {
            incarnation: Incarnation([4; 16]),
            name: "host-4".to_owned(),
            node_address: String::new(),
            client_address: String::new(),
        };
        let joined = joining_node.into_member(NodeId(100));
        setup.state.apply(PlacementCommand::RecordMember(joined));
        let begin = |setup: &mut Setup| {
            let moves = vec![move_away(3, 100)];
            setup.state.apply(PlacementCommand::RecordOperators(moves));
        };
        begin(&mut setup);
        assert_eq!(setup.round(0), [""; 0], "it continues");
        setup.state.apply(drain(100));
        let ended = "cancelled, the target node is no longer suitable: \
                     s9: move r3 from n3 to n100 (even bytes: even)";
        assert_eq!(setup.round(0), [ended]);
        setup.state.apply(PlacementCommand::SetDuty { node: NodeId(100), duty: Duty::Serve });
        begin(&mut setup);
        setup.state.apply(drain(1));
        let ended =
            "cancelled, the leadership is transferred first: s9: move r3 from n3 to n100 (even bytes: even)";
        assert_eq!(setup.round(0), [ended]);
        let transfer = "s9: transfer leadership from n1 to n2 (move leader: n1 is being drained)";
        assert_eq!(setup.round(0), [transfer]);
    }

    #[test]
    fn a_transfer_to_a_replica_that_does_not_take_it_fails() {
        let mut setup = Setup::new(1);
        setup.state.apply(PlacementCommand::SetDuty { node: NodeId(1), duty: Duty::Drain });
        let round = |setup: &mut Setup, at_s| {
            (1..=3).for_each(|node| setup.report_at(at_s, node, 1, Duration::ZERO));
            setup.round(at_s)
        };
        let transfer =
            |to| format!("s9: transfer leadership from n1 to n{to} (move leader: n1 is being drained)");
        assert_eq!(round(&mut setup, 0), [transfer(2)]);
        for at_s in 1..6 {
            assert_eq!(round(&mut setup, at_s), [""; 0], "it has {at_s} s");
        }
        let failure = |to| format!("failed, the target node did not accept it: {}", transfer(to));
        assert_eq!(round(&mut setup, 6), [failure(2)]);
        assert_eq!(round(&mut setup, 7), [transfer(3)]);
    }

    #[test]
    fn the_old_replica_stays_when_the_new_one_stops_reporting() {
        let mut setup = Setup::of(4, 1);
        let mut grown = shard(1);
        let from = grown.replicas[2];
        let step = Operator {
            shard: ShardId(9),
            goal: Goal::EvenBytes,
            action: Action::Move { from, to: NodeId(4) },
            reason: "even".to_owned(),
            epoch: grown.epoch,
            voters: grown.replicas.clone(),
            bytes: 0,
            expires: Timestamp::MAX,
        };
        let moves = PlacementCommand::RecordOperators(vec![step]);
        setup.state.apply(moves);
        grown.epoch.conf += 1;
        grown.replicas.push(Replica { id: ReplicaId(4), node: NodeId(4) });
        setup.state.apply(PlacementCommand::RecordShard(grown));
        setup.report(1, 1);
        assert_eq!(setup.round(1), [""; 0], "it continues");
        (1..=3).for_each(|node| setup.report_at(5, node, 1, Duration::ZERO));
        let said = setup.round(5);
        let ended =
            "cancelled, the target node is no longer suitable: s9: move r3 from n3 to n4 (even bytes: even)";
        assert_eq!(said[0], ended);
        assert_eq!(said[1..], ["n4 (host-4) stopped reporting"]);
    }

    #[test]
    fn a_move_is_undone_if_its_target_does_not_get_the_leadership() {
        let (mut setup, operator) = Setup::with_copied_replica(1);
        for at_s in 0..30 {
            assert_eq!(setup.round_with_four(at_s, 900), [""; 0]);
        }
        assert_eq!(
            setup.round_with_four(30, 900),
            [format!("failed, the target node did not accept it: {operator}")]
        );
        assert_eq!(
            setup.round_with_four(31, 900),
            ["s9: remove r4 from n4 (remove surplus: it has 4 replicas instead of 3)"]
        );
    }

    #[test]
    fn the_new_replica_of_a_move_replaces_a_voter_that_has_died() {
        let (mut setup, operator) = Setup::with_copied_replica(2);
        let at_s = setup.policy.replace_after.as_secs();
        [1, 2, 4].into_iter().for_each(|node| setup.report_at(at_s, node, 0, Duration::ZERO));

        assert_eq!(setup.round(at_s)[0], format!("cancelled, the shard is repaired first: {operator}"));
        assert_eq!(
            setup.round(at_s),
            ["s9: remove r3 from n3 (remove surplus: it has 4 replicas instead of 3)"]
        );
    }

    #[test]
    fn the_old_versions_of_a_shard_must_fit_on_the_target() {
        let (mut setup, add) = Setup::with_replica_added_on_n4();
        let mut report = Report::default();
        report.node.node = NodeId(4);
        report.usage.disk.spare_bytes = Some(200 << 20);
        setup.observed.record_report(&report, Duration::ZERO);
        assert_eq!(setup.round(0), [""; 0]);

        report.node.node = NodeId(1);
        report.led = Vec::from_iter(setup.observed.last_report(ShardId(9)).cloned());
        report.usage.old_version_bytes.insert(ShardId(9), 250 << 20);
        setup.observed.record_report(&report, Duration::ZERO);
        assert_eq!(setup.round(0), [format!("cancelled, the target node has too little disk space: {add}")]);
    }

    #[test]
    fn a_merge_ends_when_either_shard_changes() {
        let right =
            |bounds| ShardDescriptor { id: ShardId(10), range: KeyRange::of_prefix(b"m"), ..shard(bounds) };
        let merge = Operator {
            shard: ShardId(9),
            goal: Goal::Merge,
            action: Action::Merge { right: ShardId(10), epoch: right(7).epoch },
            reason: "cold".to_owned(),
            epoch: shard(1).epoch,
            voters: shard(1).replicas,
            bytes: 0,
            expires: Timestamp::MAX,
        };
        let begin = |setup: &mut Setup| {
            setup.state.apply(PlacementCommand::RecordShard(right(7)));
            let merges = vec![merge.clone()];
            setup.state.apply(PlacementCommand::RecordOperators(merges));
        };
        let mut setup = Setup::new(1);
        begin(&mut setup);
        assert_eq!(setup.round(0), [""; 0], "it continues");
        setup.state.apply(PlacementCommand::RecordShard(right(8)));
        let changed = "cancelled, the right neighbour has changed: s9: merge with s10 (merge: cold)";
        assert_eq!(setup.round(1), [changed]);
        let mut setup = Setup::new(1);
        begin(&mut setup);
        setup.state.apply(PlacementCommand::RecordShard(shard(8)));
        assert_eq!(setup.round(0), ["done: s9: merge with s10 (merge: cold)"]);
        assert_eq!(setup.state.shard(ShardId(10)), None);
        let mut setup = Setup::new(1);
        begin(&mut setup);
        let left_half =
            ShardDescriptor { range: KeyRange { start: "".into(), end: Some("g".into()) }, ..shard(8) };
        setup.state.apply(PlacementCommand::RecordShard(left_half));
        assert_eq!(setup.round(0), ["cancelled, the shard has changed: s9: merge with s10 (merge: cold)"]);
    }

    #[test]
    fn an_operator_ends_when_its_shard_no_longer_exists() {
        let mut setup = Setup::new(1);
        let right = ShardDescriptor { id: ShardId(10), range: KeyRange::of_prefix(b"m"), ..shard(7) };
        setup.state.apply(PlacementCommand::RecordShard(right.clone()));
        let order = Operator {
            shard: ShardId(10),
            goal: Goal::Order,
            action: Action::Add { to: NodeId(2) },
            reason: "why".to_owned(),
            epoch: right.epoch,
            voters: right.replicas,
            bytes: 0,
            expires: Timestamp::MAX,
        };
        let orders = vec![order];
        setup.state.apply(PlacementCommand::RecordOperators(orders));
        setup.state.apply(PlacementCommand::RecordShard(shard(8)));
        let ended = "cancelled, the shard no longer exists: s10: add a replica on n2 (why)";
        assert_eq!(setup.round(0), [ended]);
    }

    #[test]
    fn new_labels_of_a_node_are_recorded() {
        let mut setup = Setup::new(1);
        let labels = [("zone".to_owned(), "a".to_owned())];
        let report = Report {
            node: NodeReport { node: NodeId(2), labels: labels.into(), ..NodeReport::default() },
            ..Report::default()
        };
        setup.observed.record_report(&report, Duration::ZERO);
        setup.round(0);
        let record = setup.state.node(NodeId(2));
        assert_eq!(record.labels, report.node.labels);
        let before = setup.state.clone();
        setup.round(1);
        assert_eq!(setup.state, before);
    }
}
