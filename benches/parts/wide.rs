//! The work of placement and of the routes in a cluster with many nodes and shards, and in a tenth of it. No node runs: the
//! benchmark calls their code with reports that it makes up.

use std::hint::black_box;
use std::time::Duration;

use quorate::env::clock::Clock;
use quorate::env::rng::Seeded;
use quorate::env::tasks::processor_time;
use quorate::node::placement::observed::ObservedCluster;
use quorate::node::routing::routes::Routes;
use quorate::placement::observed::ObservedState;
use quorate::placement::shortage::Shortage;
use quorate::placement::{PlacementCommand, PlacementState, View, plan, read_only};
use quorate::types::keyspace::{Keyspace, Layout};
use quorate::types::limits::Limited;
use quorate::types::node::Member;
use quorate::types::report::{Load, NodeReport, ProcessorUse, Report, ShardReport, Usage, Work};
use quorate::types::shard::{Epoch, Replica, ShardDescriptor, Size};
use quorate::types::{Incarnation, Key, KeyRange, NodeId, ReplicaId, ShardId, Timestamp};

const SHARDS_PER_NODE: u64 = 200;
const ZONES: u64 = 3;
const LIMITED_KEYSPACES: u64 = 10;
const TURNS: usize = 5;
/// Placement has observed the cluster for so long that no waiting time is left.
const NOW: Duration = Duration::from_secs(1_000);
const WALL: Timestamp = Timestamp(1 << 60);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Nodes of the larger cluster; each leads 200 shards
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(60..=1_000))]
    nodes: u64,
}

#[derive(Clone, Copy, PartialEq)]
enum Situation {
    Balanced,
    EmptyNode,
    HalfEmpty,
    DeadZone,
    BusyNodes,
}

struct Cluster {
    state: PlacementState,
    /// One of each running node.
    reports: Vec<Report>,
}

pub(crate) fn run(args: &Args) {
    let sizes = [args.nodes / 10, args.nodes];
    println!("| CPU time | {} nodes | {} nodes | ratio |\n|---|---|---|---|", sizes[0], sizes[1]);

    let balanced = sizes.map(|nodes| Cluster::new(nodes, Situation::Balanced));
    compare("a second of reports", &balanced, Cluster::second_of_reports);
    compare("learning all routes", &balanced, Cluster::learn_routes);
    compare("the view of a round, for which reports wait", &balanced, Cluster::view);
    compare("a round: balanced", &balanced, Cluster::round);
    for (name, situation) in [
        ("a round: an empty node", Situation::EmptyNode),
        ("a round: a dead zone", Situation::DeadZone),
        ("a round: half of the nodes are empty", Situation::HalfEmpty),
        ("a round: a tenth of the nodes are busy", Situation::BusyNodes),
    ] {
        compare(name, &sizes.map(|nodes| Cluster::new(nodes, situation)), Cluster::round);
    }
}

/// Prints the medians of both clusters, which take turns.
fn compare(name: &str, clusters: &[Cluster; 2], measure: fn(&Cluster) -> Duration) {
    let turns = [(); TURNS].map(|()| clusters.each_ref().map(measure));
    let [small, large] = [0, 1].map(|index| {
        let mut times = turns.map(|turn| turn[index]);
        times.sort();
        times[TURNS / 2].as_secs_f64() * 1_000.0
    });
    println!("| {name} | {small:.1} ms | {large:.1} ms | {:.1} |", large / small);
}

fn time_of<T>(work: impl FnOnce() -> T) -> Duration {
    let before = processor_time();
    black_box(work());
    processor_time() - before
}

impl Cluster {
    fn new(nodes: u64, situation: Situation) -> Cluster {
        let holders = match situation {
            Situation::EmptyNode => nodes - 1,
            Situation::HalfEmpty => nodes / 2,
            Situation::Balanced | Situation::DeadZone | Situation::BusyNodes => nodes,
        };
        let count = nodes * SHARDS_PER_NODE;
        let shards: Vec<_> = (0..count).map(|number| shard(number, count, holders)).collect();

        let mut reports: Vec<Report> = (1..=nodes).map(|node| report(node, situation)).collect();
        let is_running = |node: NodeId| situation != Situation::DeadZone || !node.0.is_multiple_of(ZONES);
        let mut random = Seeded::new(1);
        for shard in &shards {
            let running: Vec<_> = shard.replicas.iter().filter(|replica| is_running(replica.node)).collect();
            let leader = running[random.below(running.len() as u64) as usize];
            add_shard(
                &mut reports[leader.node.0 as usize - 1],
                shard,
                leader.id,
                (64 + random.below(64)) << 20,
            );
        }
        reports.retain(|report| is_running(report.node.node));
        Cluster { state: PlacementState::formed((1..=nodes).map(member).collect(), shards, 0), reports }
    }

    fn observed(&self) -> ObservedState {
        let mut observed = ObservedState::new(Duration::ZERO);
        for at in [Duration::ZERO, NOW] {
            self.reports.iter().for_each(|report| observed.record_report(report, at));
            observed.current_view(&self.state, &observed.policy(&self.state), at, WALL);
        }
        observed
    }

    fn view(&self) -> Duration {
        let mut observed = self.observed();
        let mut view = View::default();
        time_of(|| view = observed.current_view(&self.state, &observed.policy(&self.state), NOW, WALL))
    }

    fn round(&self) -> Duration {
        let mut observed = self.observed();
        time_of(|| {
            let policy = observed.policy(&self.state);
            let view = observed.current_view(&self.state, &policy, NOW, WALL);
            (Shortage::of(&view, &policy), plan(&view, &policy, WALL))
        })
    }

    /// What placement's leader does for each report, spread over a real second.
    fn second_of_reports(&self) -> Duration {
        let state = self.with_limits();
        let mut since = 0;
        while state.changes_since(since).upto > since {
            since = state.changes_since(since).upto;
        }

        let observed = ObservedCluster::new(Clock::system());
        self.reports.iter().for_each(|report| drop(observed.record_report(1, report, &state)));
        let times = self.reports.iter().map(|report| {
            std::thread::park_timeout(Duration::from_secs(1) / self.reports.len() as u32);
            time_of(|| {
                let steps = observed.record_report(1, report, &state);
                let level = observed.feature_level(1, &state);
                (
                    steps,
                    level,
                    state.changes_since(since),
                    observed.limits(1, &state),
                    read_only::nodes(&state),
                )
            })
        });
        times.sum()
    }

    fn with_limits(&self) -> PlacementState {
        let mut state = self.state.clone();
        for number in 0..LIMITED_KEYSPACES {
            let name = format!("space{number}").parse().expect("the name is valid");
            let keyspace = Keyspace { name, prefix: format!("key/{number}").into(), layout: Layout::Ordered };
            let name = Limited::Keyspace(keyspace.name.clone()).setting();
            state.apply(PlacementCommand::CreateKeyspace(keyspace));
            state.apply(PlacementCommand::SetSetting { name, value: Some(u64::MAX.to_string()) });
        }
        state
    }

    fn learn_routes(&self) -> Duration {
        let mut routes = Routes::default();
        time_of(|| self.state.shards().for_each(|shard| routes.learn(shard, None)))
    }
}

fn member(node: u64) -> Member {
    Member {
        id: NodeId(node),
        incarnation: Incarnation(u128::from(node).to_be_bytes()),
        name: format!("n{node}"),
        node_address: format!("n{node}:7401"),
        client_address: format!("n{node}:7400"),
    }
}

/// A shard with a replica in each zone, on the first `holders` nodes.
fn shard(number: u64, count: u64, holders: u64) -> ShardDescriptor {
    let bound = |number: u64| Key::from(format!("key/{:09}", number * 1_000_000_000 / count));
    let replicas = (0..ZONES).map(|zone| {
        let nodes_of_zone = (holders - zone).div_ceil(ZONES);
        let index = (number + number / nodes_of_zone * zone) % nodes_of_zone;
        Replica { id: ReplicaId(1 + number * ZONES + zone), node: NodeId(1 + index * ZONES + zone) }
    });
    ShardDescriptor {
        id: ShardId(number + 1),
        range: KeyRange {
            start: if number == 0 { Key::new() } else { bound(number) },
            end: (number + 1 < count).then(|| bound(number + 1)),
        },
        epoch: Epoch::default(),
        replicas: replicas.collect(),
    }
}

fn report(node: u64, situation: Situation) -> Report {
    let percent = if situation == Situation::BusyNodes && node.is_multiple_of(10) { 95 } else { 20 };
    let processors =
        ProcessorUse { allowed_millicores: 8_000, available_millicores: 8_000, own_millicores: percent * 80 };
    Report {
        node: NodeReport {
            node: NodeId(node),
            labels: [("zone".to_owned(), format!("z{}", node % ZONES))].into(),
            capacity_bytes: 2 << 40,
            processor_percent: Some(percent),
            ..NodeReport::default()
        },
        usage: Usage { processors: Some(processors), ..Usage::default() },
        ..Report::default()
    }
}

/// The shards of a busier node have more load.
fn add_shard(report: &mut Report, shard: &ShardDescriptor, leader: ReplicaId, bytes: u64) {
    let load = Load { operations: 5 * report.node.processor_percent.unwrap_or(0), bytes: 0 };
    report.usage.work.insert(shard.id, Work { reads: load, ..Work::default() });
    report.node.used_bytes += ZONES * bytes;
    report.led.push(ShardReport {
        shard: shard.id,
        epoch: shard.epoch,
        leader,
        term: 1,
        led_for: NOW,
        learners: Vec::new(),
        lags: shard.replicas.iter().map(|replica| (replica.id, 0)).collect(),
        size: Size { keys: bytes / 1_024, bytes },
        load,
        sample: Vec::new(),
    });
}
