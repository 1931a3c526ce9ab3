//! Runs placement on a model of an overloaded cluster, whose busiest node limits the speed. Placement must use the nodes, and
//! then come to rest although all measurements are noisy, and while the data grows.

use std::collections::BTreeMap;
use std::time::Duration;

use proptest::prelude::*;
use quorate::commands::measure::load::Sequence;
use quorate::placement::ShardView;
use quorate::types::operator::{Action, SplitPoint};
use quorate::types::policy::Policy;
use quorate::types::report::ProcessorUse;
use quorate::types::{Key, NodeId};

use crate::drawing::{Drawing, set_work};

const KEYS: u64 = 64_000;
const GIB: u64 = 1 << 30;
const ROUND: Duration = Duration::from_secs(5);
const OPERATIONS_PER_MILLICORE: f64 = 20.0;
/// What a write costs a follower, as a share of its cost for the leader.
const FOLLOWER_SHARE: f64 = 0.4;

/// All keys get the same share of the requests.
struct Model {
    drawing: Drawing,
    millicores: BTreeMap<NodeId, u64>,
    write_percent: u64,
    /// The requests, as a share of what the cluster can handle.
    demand_percent: u64,
    noise: Sequence,
}

impl Model {
    /// The shards begin on the first three nodes.
    fn new(millicores: &[u64], zones: u64, shards: u64, write_percent: u64) -> Model {
        let mut drawing = Drawing::default();
        for node in 1..=millicores.len() as u64 {
            drawing.answer(&format!("nodes {node}@{}", node % zones));
        }

        let followers = if millicores.len() < 3 { "" } else { "2 3" };
        for shard in 0..shards {
            let [start, end] = [shard, shard + 1].map(|part| part * KEYS / shards);
            drawing.answer(&format!("shard {} {start:05}..{end:05} on 1* {followers} 64KiB", shard + 1));
        }
        let millicores = (1..).map(NodeId).zip(millicores.iter().copied()).collect();
        Model { drawing, millicores, write_percent, demand_percent: 100, noise: Sequence::new(zones) }
    }

    /// Spreads so many bytes evenly over all keys, and takes the default policy for them.
    fn store(&mut self, bytes: u64) {
        for shard in self.drawing.view.shards.values_mut() {
            shard.bytes = bytes * keys_of(shard).count() as u64 / KEYS;
        }
        self.drawing.refresh();

        let settings = BTreeMap::new();
        let policy = Policy::for_data(&settings, Some(bytes), self.millicores.len());
        self.drawing.policy = policy.with_raised_split_size(&settings);
        self.drawing.policy.rule.replicas = self.millicores.len().min(3);
    }

    /// Returns the planned operators.
    fn run(&mut self, minutes: u64) -> Vec<String> {
        let mut operators = Vec::new();
        for _ in 0..60 * minutes / ROUND.as_secs() {
            self.measure();
            self.drawing.wait(ROUND);
            let mut planned = self.drawing.plan();
            operators.extend(planned.iter().map(ToString::to_string));

            // The borders of this model must be numbers.
            for operator in &mut planned {
                if let Action::Split { at: at @ SplitPoint::Middle } = &mut operator.action {
                    let keys = keys_of(&self.drawing.view.shards[&operator.shard]);
                    *at = SplitPoint::Key(format!("{:05}", keys.start.midpoint(keys.end)).into());
                }
            }
            self.drawing.record(planned);
            self.drawing.step();
        }
        operators
    }

    /// The speed of the cluster at which a node would be saturated.
    fn speed_max(&self, node: NodeId) -> f64 {
        let shards =
            self.drawing.view.shards.values().filter(|shard| shard.descriptor.replica_on(node).is_some());
        let cost = |shard: &ShardView| {
            let role = if shard.leading().unwrap().node == node { 1.0 } else { self.follower_cost() };
            role * keys_of(shard).count() as f64 / KEYS as f64
        };
        OPERATIONS_PER_MILLICORE * self.millicores[&node] as f64 / shards.map(cost).sum::<f64>().max(1e-9)
    }

    fn follower_cost(&self) -> f64 {
        FOLLOWER_SHARE * self.write_percent as f64 / 100.0
    }

    fn speed(&self) -> f64 {
        self.millicores.keys().map(|node| self.speed_max(*node)).fold(f64::MAX, f64::min)
    }

    /// The share of all processors that does work.
    fn efficiency(&self) -> f64 {
        let capacity = OPERATIONS_PER_MILLICORE * self.millicores.values().sum::<u64>() as f64;
        self.speed() * (1.0 + 2.0 * self.follower_cost()) / capacity
    }

    fn measure(&mut self) {
        let speed = self.speed() * (self.demand_percent as f64 / 100.0);
        for (id, millicores) in self.millicores.clone() {
            let percent = (100.0 * speed / self.speed_max(id)) as u64;
            let node = self.drawing.view.nodes.get_mut(&id).unwrap();
            node.processor_percent = Some(percent);
            node.processors = Some(ProcessorUse {
                allowed_millicores: millicores,
                available_millicores: millicores,
                own_millicores: millicores * percent / 100,
            });
        }

        for shard in self.drawing.view.shards.values_mut() {
            let keys = keys_of(shard);
            let count = keys.end - keys.start;
            shard.load.operations = speed as u64 * count / KEYS * (98 + self.noise.below(5)) / 100;
            set_work(shard, self.write_percent);

            let mut key = |part| keys.start + (count * part + self.noise.below(count)) / 20;
            shard.sample = (0..20).map(|part| format!("{:05}", key(part)).into()).collect();
            shard.earlier_sample = shard.sample.clone();
        }
    }
}

fn keys_of(shard: &ShardView) -> std::ops::Range<u64> {
    // A border is shortened: `32` is just below the key `32000`.
    let number = |key: &Key| format!("{:0<5}", str::from_utf8(key).unwrap()).parse().unwrap();
    number(&shard.descriptor.range.start)..number(shard.descriptor.range.end.as_ref().unwrap())
}

#[test]
fn nine_equal_nodes_are_used_with_few_shards() {
    for (write_percent, shards_max) in [(100, 7), (0, 14)] {
        let mut model = Model::new(&[150; 9], 9, 1, write_percent);
        let operators = model.run(5);
        assert!(model.efficiency() > 0.7, "{}: {operators:#?}", model.efficiency());
        assert!(model.drawing.view.shards.len() <= shards_max, "{operators:#?}");
    }
}

#[test]
fn three_nodes_merge_many_busy_shards() {
    let mut model = Model::new(&[600; 3], 3, 64, 100);
    let operators = model.run(25);
    assert!((6..=12).contains(&model.drawing.view.shards.len()), "{operators:#?}");
}

/// The data begins in one shard, so each merge would undo a split.
#[test]
fn no_split_is_undone_while_the_data_grows_through_days_and_nights() {
    for (nodes, spare_gibs) in [(1, 90), (3, 90), (3, 4), (4, 90), (9, 90)] {
        let mut model = Model::new(&vec![150; nodes], 9, 1, 100);
        for node in 1..=nodes {
            model.drawing.answer(&format!("node {node} spare:{spare_gibs}GiB"));
        }

        let mut operators = Vec::new();
        let mut bytes = GIB;
        for demand_percent in [100, 1].repeat(4) {
            model.store(bytes);
            model.demand_percent = demand_percent;
            operators.extend(model.run(7));
            bytes += bytes / 2;
        }

        let has_merge = operators.iter().any(|operator| operator.contains("(merge"));
        assert!(!has_merge, "{nodes} nodes: {operators:#?}");
        let limit = model.drawing.policy.split_size_max().bytes;
        assert!(model.drawing.view.shards.values().all(|shard| shard.bytes < limit), "{operators:#?}");
    }
}

#[test]
fn an_idle_large_shard_is_neither_split_nor_moved() {
    for nodes in [6, 9] {
        let mut model = Model::new(&vec![150; nodes], 3, 1, 100);
        model.store(3 * GIB);
        model.demand_percent = 0;
        assert_eq!(model.run(7), [""; 0]);
    }
}

#[test]
fn the_load_of_a_large_shard_spreads_to_new_nodes() {
    let mut model = Model::new(&[150; 3], 9, 1, 100);
    model.store(2 * GIB);
    model.run(2);
    let first_speed = model.speed();

    for node in 4..=9 {
        model.drawing.answer(&format!("nodes {node}@{}", node % 9));
        model.millicores.insert(NodeId(node), 150);
    }
    let operators = model.run(10);
    assert!(model.speed() > 1.5 * first_speed, "{first_speed} and then {}: {operators:#?}", model.speed());
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::with_cases(24) })]

    #[test]
    fn placement_comes_to_rest_and_loses_no_speed(
        millicores in prop::collection::vec(prop::sample::select(&[80, 150, 150, 300]), 3..10),
        zones in prop::sample::select(&[3, 4, 9]),
        shards in 1u64..5,
        write_percent in prop::sample::select(&[0, 30, 100]),
    ) {
        let mut model = Model::new(&millicores, zones, shards, write_percent);
        let first_speed = model.speed();
        let early = model.run(15);
        prop_assert!(model.speed() >= 0.95 * first_speed, "{early:#?}");

        let late = model.run(10);
        prop_assert!(late.len() <= 2, "{early:#?} and later {late:#?}");
    }
}
