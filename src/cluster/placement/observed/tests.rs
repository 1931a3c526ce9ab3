//! Tests of the views that placement derives from reports.

use quorate_base::types::node::JoiningNode;
use quorate_base::types::operator::{Action, Goal, Operator};
use quorate_base::types::placement::{PlacementAnswer, PlacementCommand};
use quorate_base::types::report::{Load, ProcessorUse, Usage};
use quorate_base::types::shard::{Epoch, Size};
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
    let half = Load { operations: operations / 2, bytes: 0 };
    Report {
        usage: Usage { work: [(led.shard, Work { reads: half, writes: half })].into(), ..Usage::default() },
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
        Setup { observed: ObservedState::new(seconds(began_s)), state: state(3), policy: Policy::default() }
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
    assert_eq!([2, 3, 100].map(|node| setup.health(6, node)), [Health::Suspect, Health::Dead, Health::Up]);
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
    let settled = |setup: &Setup, at_s| setup.observed.is_settled(&setup.state, &setup.policy, seconds(at_s));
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
        |setup: &mut Setup, at_s| setup.current_view(at_s).shards[&ShardId(9)].work.cost(&setup.policy);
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

    let mut after_split = report(1, 1, 400);
    after_split.led[0].epoch.bounds = 1;
    setup.record_report(241, &Report { usage: Usage::default(), ..after_split.clone() });
    assert_eq!(setup.current_view(241).shards[&ShardId(9)].measured_for, None);
    setup.record_report(242, &after_split);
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

#[test]
fn a_restarted_node_is_not_free_until_its_processors_are_known() {
    let mut setup = Setup::new(0);
    let mut is_free_after = |at_s, percent: Option<u64>| {
        let mut report = report(2, 0, 0);
        report.node.processor_percent = percent;
        report.usage = Usage { processors: percent.map(|_| ProcessorUse::default()), ..Usage::default() };
        setup.record_report(at_s, &report);
        setup.current_view(at_s).nodes[&NodeId(2)].is_free(&setup.policy)
    };

    assert!(!is_free_after(1, None));
    assert!(is_free_after(20, None), "it may never measure them");
    assert!(is_free_after(21, Some(5)));
    assert!(!is_free_after(22, None) && !is_free_after(23, Some(5)));
    assert!(is_free_after(32, Some(5)));
}
