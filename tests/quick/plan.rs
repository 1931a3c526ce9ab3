//! Runs placement on random clusters until it plans no more operators. Planning must end, every rule that can
//! be fulfilled must be fulfilled, no shard may have fewer replicas than before, and no change may be undone.
//! The plans include splits and merges.

#![allow(clippy::unwrap_used)]

use crate::drawing;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use drawing::{Drawing, OperatorResult};
use proptest::prelude::*;
use quorate::placement::node::Health;
use quorate::placement::{NodeView, ShardView};
use quorate::types::operator::{Action, Goal, Operator, Step};
use quorate::types::policy::Policy;
use quorate::types::rule::Rule;
use quorate::types::shard::Replica;
use quorate::types::{KeyRange, NodeId, ReplicaKind, ShardId};

/// After this number of rounds, placement must be finished.
const ROUNDS_MAX: usize = 2_000;
const LONG: Duration = Duration::from_secs(1_000_000);

/// The condition of a node. Most nodes are healthy.
fn condition() -> impl Strategy<Value = &'static str> {
    prop_oneof![
        12 => Just(""),
        1 => Just(" silent:10s"),
        2 => Just(" silent:400s"),
        1 => Just(" slow:1s"),
        1 => Just(" clock:1h"),
        1 => Just(" duty:drain"),
        1 => Just(" duty:leave"),
        1 => Just(" role:placement"),
        1 => Just(" capacity:300GiB"),
        1 => Just(" capacity:1GiB"),
    ]
}

fn rules() -> impl Strategy<Value = Vec<&'static str>> {
    let rule = prop_oneof![
        Just("rule * replicas:1"),
        Just("rule * replicas:5"),
        Just("rule * forbid:zone=a"),
        Just("rule c replicas:5"),
        Just("rule c require:zone=b"),
        Just("rule d lead:zone=a lead:zone=c"),
        Just("rule d forbid:zone=c replicas:1"),
        Just("rule * forbid:zone=d read:all:zone=d"),
        Just("rule * forbid:zone=c forbid:zone=d read:1:zone=c read:2:zone=d"),
        Just("rule c read:1:zone=a"),
        Just("rule d replicas:1 read:all:zone=b"),
    ];
    prop::collection::vec(rule, 0..3)
}

/// A random shard: the nodes of its replicas, and the rest of its description.
fn shard() -> impl Strategy<Value = (Vec<usize>, String)> {
    let size = prop_oneof![4 => 0u64..9, 4 => 9u64..60, 1 => 60u64..200];
    let load = prop_oneof![2 => 0u64..80, 4 => 0u64..300, 1 => 1_000u64..9_000];
    let sample = prop_oneof![Just("a30"), Just("a9,b9,c9"), Just("c9,d9,e9"), Just("f9")];
    let indexes = prop::collection::vec(0usize..9, 1..6);
    (indexes, size, load, sample, 0usize..6).prop_map(|(indexes, mib, operations, sample, learner)| {
        let learner = if learner == 0 { "+" } else { "" };
        let line = format!("{learner} {mib}MiB {operations}ops busy:3600s quiet:3600s sample:{sample}");
        (indexes, line)
    })
}

/// The lines that describe a random cluster.
fn cluster() -> impl Strategy<Value = Vec<String>> {
    let node = (prop_oneof![Just("a"), Just("b"), Just("c"), Just("d"), Just("")], condition());
    let nodes = prop::collection::vec(node, 1..9);
    let shards = prop::collection::vec(shard(), 1..10);
    (nodes, rules(), shards, 1usize..3, 1usize..9).prop_map(
        |(nodes, rules, shards, per_node, per_cluster)| {
            let names = (1..).zip(&nodes).map(|(id, (zone, _))| match *zone {
                "" => format!(" {id}"),
                zone => format!(" {id}@{zone}"),
            });
            let mut lines = vec![format!("cluster{}", names.collect::<String>())];
            let limits = format!("moves_per_node:{per_node} moves_per_cluster:{per_cluster}");
            lines.push(format!("policy {limits}"));
            lines.push("policy merge_sustained:2s merges_at_once:1".to_owned());
            let changed = (1..).zip(&nodes).filter(|(_, (_, condition))| !condition.is_empty());
            lines.extend(changed.map(|(id, (_, condition))| format!("node {id}{condition}")));
            lines.extend(rules.into_iter().map(str::to_owned));
            // Some rules begin in the middle of a shard.
            let bounds = "acegikmoqsu";
            for (at, (indexes, rest)) in shards.iter().enumerate() {
                let on: BTreeSet<usize> = indexes.iter().map(|index| index % nodes.len() + 1).collect();
                let on: Vec<String> = on.iter().map(usize::to_string).collect();
                let (start, end) = (&bounds[at..at + 1], &bounds[at + 1..at + 2]);
                let rest = match on.len() {
                    1 => rest.trim_start_matches('+'),
                    _ => rest,
                };
                let replicas = format!("{}* {}", on[0], on[1..].join(" "));
                lines.push(format!("shard {} {start}..{end} on {}{rest}", at + 1, replicas.trim()));
            }
            lines
        },
    )
}

/// A run of placement, and the changes that it must not undo.
struct Run {
    drawing: Drawing,
    /// The initial state of the nodes. Unreachable and slow nodes stay as they are.
    nodes: BTreeMap<NodeId, NodeView>,
    added: BTreeSet<(ShardId, NodeId)>,
    relieved: BTreeSet<(ShardId, NodeId)>,
    /// For each shard, the number of voters and of reachable voters when its last operator was planned.
    planned_with: BTreeMap<ShardId, (usize, usize)>,
    /// All planned operators, printed when the test fails.
    history: Vec<String>,
}

impl Run {
    fn new(lines: &[String], rest: Duration) -> Run {
        let mut drawing = Drawing::default();
        for line in lines {
            drawing.answer(line);
        }
        drawing.policy.replica_rest = rest;
        drawing.policy.leader_rest = rest;
        // The current leaders have led for longer than any waiting time.
        for shard in drawing.view.shards.values_mut() {
            shard.led_for = LONG + LONG;
        }
        drawing.elect();
        Run {
            nodes: drawing.view.nodes.clone(),
            drawing,
            added: BTreeSet::new(),
            relieved: BTreeSet::new(),
            planned_with: BTreeMap::new(),
            history: Vec::new(),
        }
    }

    /// Runs until no operator is planned or running.
    fn settle(&mut self) {
        for _ in 0..ROUNDS_MAX {
            self.finish_learners();
            let planned = self.drawing.plan();
            self.check_plan(&planned);
            self.history.extend(planned.iter().map(ToString::to_string));
            let shards: Vec<ShardId> = planned.iter().map(|operator| operator.shard).collect();
            self.drawing.record(planned);
            if self.drawing.view.operators.is_empty() && self.is_finished() {
                return;
            }
            let counts = self.counts();
            let fresh = shards.into_iter().map(|shard| (shard, counts[&shard]));
            self.planned_with.extend(fresh);
            let results = self.drawing.step();
            results.iter().for_each(|(operator, result)| self.check_step(operator, result));
            self.check_counts();
            self.drawing.wait(Duration::from_secs(1));
            self.restore_node_health();
        }
        self.fail("placement does not stop planning");
    }

    /// Returns whether nothing is planned after the waiting time that follows a merge, either.
    fn is_finished(&mut self) -> bool {
        self.drawing.wait(self.drawing.policy.merge_sustained);
        self.restore_node_health();
        self.drawing.plan().is_empty()
    }

    /// The leader of a shard promotes learners that no operator handles.
    fn finish_learners(&mut self) {
        let live = live_nodes(&self.drawing);
        let operators = &self.drawing.view.operators;
        for (id, shard) in &mut self.drawing.view.shards {
            if let Some(learner) = shard.learner()
                && !operators.contains_key(id)
                && live.contains(&learner.node)
            {
                shard.learners.remove(&learner.id);
                shard.descriptor.epoch.conf += 1;
            }
        }
    }

    /// Undoes the effect of passing time on unreachable and slow nodes.
    fn restore_node_health(&mut self) {
        for (id, node) in &mut self.drawing.view.nodes {
            node.silent_for = self.nodes[id].silent_for;
            node.slow_ago = self.nodes[id].slow_ago;
        }
    }

    fn check_plan(&self, planned: &[Operator]) {
        let urgencies =
            planned.iter().map(|operator| Goal::ALL.iter().position(|goal| *goal == operator.goal));
        assert!(urgencies.is_sorted(), "{}", self.printed_history());
        let policy = &self.drawing.policy;
        let operators_in_progress = self.drawing.view.operators.values().chain(planned);
        let absorbed_shards = operators_in_progress.clone().filter_map(|it| it.action.absorbed());
        let absorbed_shards: Vec<ShardId> = absorbed_shards.collect();
        let mut taken = operators_in_progress.clone().map(|operator| operator.shard);
        assert!(absorbed_shards.len() <= policy.merges_at_once, "{}", self.printed_history());
        assert!(!taken.any(|it| absorbed_shards.contains(&it)), "{}", self.printed_history());
        let mut being_added: BTreeMap<NodeId, usize> = BTreeMap::new();
        for operator in operators_in_progress {
            let shard = &self.drawing.view.shards[&operator.shard];
            match operator.action.new_replica() {
                Some((to, ReplicaKind::Voter)) if shard.voter_on(to).is_none() => {
                    *being_added.entry(to).or_default() += 1;
                }
                _ => {}
            }
        }
        let most = being_added.values().copied().max().unwrap_or(0);
        assert!(most <= policy.moves_per_node, "{}", self.printed_history());
        let all: usize = being_added.values().sum();
        assert!(all <= policy.moves_per_cluster, "{}", self.printed_history());
    }

    fn check_step(&mut self, operator: &Operator, result: &OperatorResult) {
        let shard = operator.shard;
        match result {
            OperatorResult::Stepped(Step::AddReplica(node) | Step::AddReadReplica(node)) => {
                self.added.insert((shard, *node));
            }
            OperatorResult::Stepped(Step::RemoveReplica(replica)) => {
                if self.added.contains(&(shard, replica.node)) {
                    self.fail(&format!("{shard} added a replica on {} and removed it again", replica.node));
                }
            }
            OperatorResult::Stepped(Step::TransferLeader(node)) => {
                if self.relieved.contains(&(shard, *node)) {
                    self.fail(&format!("leadership of {shard} returns to {node}"));
                }
                let from = operator.voters.iter().map(|voter| voter.node);
                let from: Vec<NodeId> = from.filter(|from| from != node).collect();
                match &operator.action {
                    Action::Transfer { from, .. } => self.relieved.insert((shard, *from)),
                    Action::Move { from, .. } => self.relieved.insert((shard, from.node)),
                    _ => panic!("{operator} transfers leadership away from {from:?}"),
                };
            }
            // Splits and merges change the shards, so replicas may be added and removed again.
            OperatorResult::Stepped(Step::Split(_)) => {
                self.added.clear();
                self.relieved.clear();
            }
            OperatorResult::Stepped(Step::Merge { right, .. }) => {
                self.planned_with.remove(right);
            }
            OperatorResult::Done => {}
            OperatorResult::Stale | OperatorResult::Expired => self.fail(&format!("{operator}: {result:?}")),
        }
    }

    /// For each shard, the number of voters and of reachable voters.
    fn counts(&self) -> BTreeMap<ShardId, (usize, usize)> {
        let live = live_nodes(&self.drawing);
        let shards = self.drawing.view.shards.iter();
        let counted = shards.map(|(id, shard)| {
            let reachable = shard.voters().filter(|voter| live.contains(&voter.node));
            (*id, (shard.voters().count(), reachable.count()))
        });
        counted.collect()
    }

    /// Checks that no shard has lost a replica since its last operator was planned. The additional replica
    /// during a move does not count.
    fn check_counts(&self) {
        let (view, now) = (&self.drawing.view, self.counts());
        for (id, (voters, live)) in &self.planned_with {
            let wanted = view.rule(&view.shards[id], &self.drawing.policy).replicas;
            if now[id].0 < *voters.min(&wanted) || now[id].1 < *live.min(&wanted) {
                self.fail(&format!("{id} has fewer replicas than it had"));
            }
        }
    }

    fn fail(&self, what: &str) -> ! {
        panic!("{what}\n{}", self.printed_history());
    }

    fn printed_history(&self) -> String {
        self.history.join("\n")
    }
}

fn live_nodes(drawing: &Drawing) -> BTreeSet<NodeId> {
    let nodes = drawing.view.nodes.values();
    let live = nodes.filter(|node| node.health(&drawing.policy) < Health::Suspect);
    live.map(|node| node.id).collect()
}

/// Returns whether a shard could be merged with its right neighbour now. Does not use the planner's
/// functions.
fn can_be_merged(drawing: &Drawing, left: &ShardView) -> bool {
    let (view, policy) = (&drawing.view, &drawing.policy);
    let nodes = |shard: &ShardView| -> BTreeSet<NodeId> {
        let voters = shard.voters().map(|voter| &view.nodes[&voter.node]);
        let fit = voters.filter(|node| node.fitness(ShardId(1), policy).is_ok());
        fit.map(|node| node.id).collect()
    };
    let is_whole = |shard: &ShardView| {
        let wanted = view.rule(shard, policy).replicas;
        let all = shard.descriptor.replicas.len();
        shard.leading().is_some() && all == wanted && nodes(shard).len() == wanted
    };
    let are_small = |one: &ShardView, other: &ShardView| {
        let operations = one.load.cost(policy) + other.load.cost(policy);
        one.bytes + other.bytes <= 16 << 20 && operations <= 200
    };
    let mut shards = view.shards.values();
    let end = left.descriptor.range.end.as_ref();
    let right = shards.find(|shard| Some(&shard.descriptor.range.start) == end);
    let mut shards = view.shards.values();
    let start = Some(&left.descriptor.range.start);
    let before = shards.find(|shard| shard.descriptor.range.end.as_ref() == start);
    right.is_some_and(|right| {
        let mut both = left.descriptor.range.clone();
        both.end.clone_from(&right.descriptor.range.end);
        // A shard that will be merged with its left neighbour waits for that merge.
        let waits = before.is_some_and(|before| are_small(before, left));
        let is_inside_one_rule = view.wanted_bound(&both).is_none();
        let are_on_same_nodes = nodes(left) == nodes(right);
        are_small(left, right)
            && is_whole(left)
            && is_whole(right)
            && are_on_same_nodes
            && is_inside_one_rule
            && !waits
    })
}

/// A read replica that is not wanted, or one that is missing although a node could have it.
fn read_replica_problem(drawing: &Drawing, shard: &ShardView) -> Option<String> {
    let (view, policy) = (&drawing.view, &drawing.policy);
    let mut others: Vec<NodeId> = shard.descriptor.read_replicas().map(|replica| replica.node).collect();
    for wanted in view.read_replicas.get(&view.rule(shard, policy).prefix).into_iter().flatten() {
        let staying = |node: &mut NodeId| {
            view.has_label(*node, &wanted.label) && view.nodes[node].keeps(ShardId(1), policy)
        };
        let (count, needed) = (others.extract_if(.., staying).count(), wanted.count.unwrap_or(usize::MAX));
        let has_free_node = view.nodes.values().any(|node| {
            let is_usable =
                node.fitness(ShardId(1), policy).is_ok() && node.has_disk_space(shard.bytes, policy);
            is_usable && wanted.label.is_on(&node.labels) && shard.descriptor.replica_on(node.id).is_none()
        });
        if count > needed || (count < needed && has_free_node) {
            return Some(format!("it has {count} read replicas instead of {wanted}"));
        }
    }
    (!others.is_empty()).then(|| format!("the read replicas on {others:?} are not wanted"))
}

/// A problem of a shard that placement could solve. Does not use the planner's functions.
fn solvable_problem(drawing: &Drawing, shard: &ShardView) -> Option<String> {
    let (view, policy) = (&drawing.view, &drawing.policy);
    let rule: &Rule = view.rule(shard, policy);
    let live = live_nodes(drawing);
    let leader = shard.leading().filter(|leading| live.contains(&leading.node))?;
    let voters: Vec<NodeId> = shard.voters().map(|voter| voter.node).collect();
    let fit = |node: &NodeId| {
        let known = view.nodes.get(node);
        known.is_some_and(|node| node.fitness(ShardId(1), policy).is_ok())
    };
    let zone = |node: &NodeId| rule.zone(&view.nodes[node].labels);
    let others_in_zone = |node: &NodeId| {
        let others = voters.iter().filter(|other| *other != node);
        others.filter(|other| zone(other).is_some() && zone(other) == zone(node)).count()
    };
    let free: Vec<NodeId> = view
        .nodes
        .values()
        .filter(|node| fit(&node.id) && rule.refusal(&node.labels).is_none())
        .filter(|node| shard.descriptor.replica_on(node.id).is_none())
        .filter(|node| node.has_disk_space(shard.bytes, policy))
        .map(|node| node.id)
        .collect();
    if view.wanted_bound(&shard.descriptor.range).is_some() {
        return Some("it has keys of two rules or parts of keyspaces".to_owned());
    }
    if shard.bytes >= policy.split_bytes {
        return Some("it is too large".to_owned());
    }
    if can_be_merged(drawing, shard) {
        return Some("it could be merged with its neighbour".to_owned());
    }
    if let Some(problem) = read_replica_problem(drawing, shard) {
        return Some(problem);
    }
    if let Some(learner) = shard.learner() {
        // An unreachable node may return and catch up.
        let is_suspect = view.health(learner.node, policy) == Health::Suspect;
        return (!is_suspect).then(|| format!("{learner:?} is still a learner"));
    }
    if voters.len() < rule.replicas && !free.is_empty() {
        return Some(format!("it has too few replicas, and {free:?} are suitable"));
    }
    let reachable = voters.iter().filter(|node| live.contains(node)).count();
    let is_dead = |node: &NodeId| view.health(*node, policy) == Health::Dead;
    if voters.len() > rule.replicas {
        let majority = (voters.len() - 1) / 2 + 1;
        let can_remove_dead = voters.iter().any(is_dead) && reachable >= majority;
        let can_remove_live = reachable > rule.replicas && reachable > majority;
        // Otherwise it is not known yet which replicas will remain.
        return (can_remove_dead || can_remove_live).then(|| "it has too many replicas".to_owned());
    }
    for node in &voters {
        let known = &view.nodes[node];
        let is_leaving = matches!(known.fitness(ShardId(1), policy), Err(unfit) if format!("{unfit}") == "is being decommissioned");
        let is_excluded = rule.refusal(&known.labels).is_some();
        if (is_dead(node) || is_leaving || is_excluded) && !free.is_empty() {
            return Some(format!("the replica on {node} must move, and {free:?} are suitable"));
        }
        let is_less_crowded = |other: &NodeId| {
            let same = zone(other).is_some() && zone(other) == zone(node);
            others_in_zone(other) - usize::from(same) < others_in_zone(node)
        };
        // A replica that was moved recently stays, even if a better node is available now.
        let moved_recently = |voter: &Replica| voter.node == *node && shard.moved_recently(voter.id, policy);
        if !shard.voters().any(|voter| moved_recently(&voter)) && free.iter().any(is_less_crowded) {
            return Some(format!("{node} is in a crowded zone, and one of {free:?} is not"));
        }
    }
    let others = shard.voters().filter(|voter| voter.id != leader.id);
    let can_lead: Vec<NodeId> = others.map(|voter| voter.node).filter(fit).collect();
    if !fit(&leader.node) && !can_lead.is_empty() {
        return Some(format!(
            "the leader is on {}, which is unsuitable; {can_lead:?} could lead",
            leader.node
        ));
    }
    let prefers = |node: &NodeId| rule.prefers(&view.nodes[node].labels);
    if !prefers(&leader.node) && can_lead.iter().any(prefers) {
        return Some(format!("the leader is on {}, but the rule prefers one of {can_lead:?}", leader.node));
    }
    None
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(250) })]

    #[test]
    fn plans_end_fulfil_all_rules_and_undo_nothing(lines in cluster()) {
        let mut run = Run::new(&lines, LONG);
        run.settle();
        for (id, shard) in &run.drawing.view.shards {
            if let Some(solvable_problem) = solvable_problem(&run.drawing, shard) {
                run.fail(&format!("{id}: {solvable_problem}"));
            }
        }
    }

    /// Without waiting times between changes, balancing must end too.
    #[test]
    fn plans_end_without_waiting_times(lines in cluster()) {
        let mut run = Run::new(&lines, Duration::ZERO);
        for _ in 0..ROUNDS_MAX {
            run.added.clear();
            run.relieved.clear();
            let planned = run.drawing.plan();
            run.drawing.record(planned);
            if run.drawing.view.operators.is_empty() && run.is_finished() {
                break;
            }
            run.finish_learners();
            run.drawing.step();
            run.drawing.wait(Duration::from_secs(1));
            run.restore_node_health();
        }
        prop_assert!(run.drawing.view.operators.is_empty(), "placement does not stop planning");
    }
}

/// When two nodes join three others, every node must get its share, and little more data than necessary may
/// move.
#[test]
fn new_nodes_receive_their_share_of_data_and_leaders() {
    let mut drawing = Drawing::default();
    drawing.answer("cluster 1 2 3 4 5");
    for shard in 1..=100 {
        let leader = shard % 3 + 1;
        let others: String = (1..=3).filter(|node| *node != leader).map(|node| format!(" {node}")).collect();
        drawing
            .answer(&format!("shard {shard} {shard:03}..{:03} on {leader}*{others} 30MiB 50ops", shard + 1));
    }
    let mut moves = 0;
    loop {
        let planned = drawing.plan();
        moves += planned.iter().filter(|operator| matches!(operator.action, Action::Move { .. })).count();
        drawing.record(planned);
        if drawing.view.operators.is_empty() {
            break;
        }
        drawing.step();
        drawing.wait(Duration::from_secs(1));
    }
    let shards = drawing.view.shards.values();
    let replicas = shards.clone().flat_map(|shard| shard.voters().map(|voter| voter.node));
    let leaders = shards.map(|shard| shard.leading().unwrap().node);
    let count = |nodes: Vec<NodeId>| -> Vec<usize> {
        let on = |node: u64| nodes.iter().filter(|other| **other == NodeId(node)).count();
        (1..=5).map(on).collect()
    };
    let (replicas, leaders) = (count(replicas.collect()), count(leaders.collect()));
    // 60 replicas and 20 leaders on each node, and at least 120 moves.
    assert!(replicas.iter().all(|count| (57..=63).contains(count)), "{replicas:?}");
    assert!(leaders.iter().all(|count| (18..=22).contains(count)), "{leaders:?}");
    assert!(moves <= 120, "{moves} moves, {replicas:?}");
}

#[test]
fn a_repair_gets_faster_with_more_nodes_unless_its_limit_is_set() {
    let rounds = |settings: BTreeMap<String, String>| {
        let mut drawing = Drawing::default();
        drawing.answer(&(1..=100).fold("cluster".to_owned(), |line, node| format!("{line} {node}")));
        drawing.policy.moves_per_cluster = Policy::for_data(&settings, None, 100).moves_per_cluster;
        for shard in 1..=100 {
            let [leader, follower] = [shard, shard + 1].map(|number| 2 + number % 99);
            drawing.answer(&format!(
                "shard {shard} {shard:03}..{:03} on {leader}* {follower} 1 30MiB",
                shard + 1
            ));
        }
        drawing.view.nodes.get_mut(&NodeId(1)).unwrap().silent_for = LONG;

        let is_repaired = |_: &usize| {
            drawing.record(drawing.plan());
            drawing.step();
            drawing.view.shards.values().all(|shard| shard.voter_on(NodeId(1)).is_none())
        };
        (1..ROUNDS_MAX).find(is_repaired).unwrap()
    };
    let fixed = [("moves_per_cluster".to_owned(), "8".to_owned())].into();
    assert_eq!([fixed, BTreeMap::new()].map(rounds), [27, 5]);
}

/// A fourth node gets a quarter of a hash keyspace, as complete shards. Nothing else moves.
#[test]
fn a_new_node_receives_its_share_of_a_hash_keyspace_in_whole_shards() {
    const PARTS: u64 = 64;
    let mut drawing = Drawing::default();
    drawing.answer("cluster 1 2 3");
    drawing.answer("rule * replicas:1");
    drawing.answer(&format!("keyspace orders buckets:1024 parts:{PARTS}"));
    let bounds = drawing.view.keyspaces[0].bounds();
    assert_eq!(bounds.len() as u64, PARTS + 1);
    for (shard, bounds) in (1..).zip(bounds.windows(2)) {
        let node = shard % 3 + 1;
        drawing.answer(&format!("shard {shard} a..b on {node}* 30MiB 50ops"));
        let shard = drawing.view.shards.get_mut(&ShardId(shard)).unwrap();
        shard.descriptor.range.start = bounds[0].clone();
        shard.descriptor.range.end = Some(bounds[1].clone());
    }
    let layout = |drawing: &Drawing| -> Vec<_> {
        let shards = drawing.view.shards.values();
        let nodes = shards.map(|shard| (shard.descriptor.range.clone(), shard.leading().unwrap()));
        nodes.map(|(range, leader)| (range, leader.node)).collect()
    };
    let before = layout(&drawing);
    drawing.answer("nodes 4");
    loop {
        let planned = drawing.plan();
        drawing.record(planned);
        if drawing.view.operators.is_empty() {
            break;
        }
        drawing.step();
        drawing.wait(Duration::from_secs(1));
    }
    let after = layout(&drawing);
    let ranges = |layout: &[(KeyRange, NodeId)]| -> Vec<KeyRange> {
        layout.iter().map(|(range, _)| range.clone()).collect()
    };
    assert_eq!(ranges(&before), ranges(&after), "no shard was split");
    let moved: Vec<NodeId> = before
        .iter()
        .zip(&after)
        .filter(|(before, after)| before.1 != after.1)
        .map(|(_, after)| after.1)
        .collect();
    assert!(moved.iter().all(|node| *node == NodeId(4)), "{moved:?}");
    let share = PARTS as usize / 4;
    assert!((share - 3..=share).contains(&moved.len()), "{}", moved.len());
}
