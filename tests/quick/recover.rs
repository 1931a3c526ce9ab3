//! Draws clusters in which `quorate recover` is run: which nodes run, reach and know each other, and what the command names.
//!
//! The command and the coordinator's census are real. The nodes are a model, and have no shards.

mod model;

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use clap::Parser;
use quorate::client::RequestIds;
use quorate::commands::common::context::Context;
use quorate::commands::common::environment::Environment;
use quorate::commands::common::global::Global;
use quorate::commands::members::recover::{self, RecoverArgs};
use quorate::env::rng::Seeded;
use quorate::types::NodeId;

use model::{Cluster, Network, Node, tunnel_to};

const CASES: u64 = 10_000;

#[tokio::test(start_paused = true)]
async fn every_node_that_answers_continues_or_the_command_refuses() {
    let mut accepted = 0;
    for seed in 0..CASES {
        let mut case = Case::with_lost_nodes(seed);
        for _ in 0..=case.randomness.below(4) {
            case.disturb();
        }

        let has_plan = case.randomness.below(2) == 0;
        let Ok(survivors) = case.run(&Network::of(case.cluster.clone()), has_plan).await else { continue };
        let answering = case.cluster.answering(&case.endpoints, &survivors);
        let left_out: Vec<_> = answering.difference(&survivors).collect();
        assert!(
            left_out.is_empty(),
            "seed {seed}: split brain, {left_out:?} answer and are left out: {case:?}"
        );
        accepted += 1;
    }
    assert!((CASES / 10..CASES * 9 / 10).contains(&accepted), "{accepted} cases were accepted");
}

#[tokio::test(start_paused = true)]
async fn a_recovery_and_its_repetition_succeed_if_the_lost_nodes_are_gone() {
    for seed in 0..CASES / 10 {
        let case = Case::with_lost_nodes(seed);
        let network = Network::of(case.cluster.clone());
        let running: BTreeSet<NodeId> = case.cluster.running().map(|node| node.member.id).collect();
        for has_plan in [false, true, true] {
            assert_eq!(case.run(&network, has_plan).await, Ok(running.clone()), "seed {seed}: {case:?}");
        }
    }
}

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    global: Global,
    #[command(flatten)]
    recover: RecoverArgs,
}

#[derive(Debug)]
struct Case {
    randomness: Seeded,
    cluster: Cluster,
    endpoints: Vec<String>,
    lost: Vec<String>,
}

impl Case {
    /// Some nodes are really gone, and the command is right. Successors or other clusters can have their names and addresses.
    fn with_lost_nodes(seed: u64) -> Case {
        let mut randomness = Seeded::new(seed);
        let count = 3 + randomness.below(3);
        let survivors = 1 + randomness.below(count - 1);
        let cluster = Cluster { nodes: (1..=count).map(Node::new).collect(), ..Cluster::default() };
        let mut case = Case { randomness, cluster, endpoints: Vec::new(), lost: Vec::new() };

        (0..survivors as usize).for_each(|index| case.add_survivor(index));
        (survivors as usize..count as usize).for_each(|index| case.lose(index));
        let first = case.randomness.below(case.endpoints.len() as u64);
        case.endpoints.rotate_left(first as usize);
        case
    }

    fn add_survivor(&mut self, index: usize) {
        let node = &mut self.cluster.nodes[index];
        match self.randomness.below(4) {
            0 if index > 0 => {}
            1 => {
                node.is_hidden = true;
                self.endpoints.push(tunnel_to(node.member.id));
            }
            _ => self.endpoints.push(node.address.clone()),
        }
    }

    fn lose(&mut self, index: usize) {
        self.cluster.nodes[index].is_running = false;
        let lost = self.cluster.nodes[index].member.clone();
        let mut successor = Node::new(self.cluster.nodes.len() as u64 + 1);
        successor.member.name.clone_from(&lost.name);
        self.lost.push(if self.randomness.below(4) == 0 { lost.id.to_string() } else { lost.name });

        match self.randomness.below(6) {
            0 => return self.cluster.foreign_addresses.push(lost.client_address),
            1 => self.cluster.nodes.push(successor),
            2 => self.cluster.nodes.push(successor.at(&lost.client_address)),
            _ => {}
        }
        if self.randomness.below(2) == 0 {
            self.endpoints.push(lost.client_address);
        }
    }

    /// Adds a fault of the cluster, or a mistake of the administrator.
    fn disturb(&mut self) {
        let Cluster { nodes, cut, cut_later, .. } = &mut self.cluster;
        let ids: Vec<NodeId> = nodes.iter().map(|node| node.member.id).collect();
        let [one, other] = [(); 2].map(|()| self.randomness.below(ids.len() as u64) as usize);
        let cut = if self.randomness.below(4) == 0 { cut_later } else { cut };
        let links_to_one = ids.iter().map(|from| (*from, ids[one]));

        match self.randomness.below(12) {
            0..=2 => {
                nodes[one].is_running = true;
                cut.extend(links_to_one.filter(|_| self.randomness.below(8) > 0));
            }
            3 => nodes[one].is_running ^= true,
            4 => cut.extend([(ids[one], ids[other])]),
            5 => nodes[one].unknown.extend([ids[other]]),
            6 => nodes.iter_mut().for_each(|node| node.unknown.extend([ids[one]])),
            7 => nodes[one].refuses_command = true,
            8 => nodes[one].is_hidden = true,
            9 => {
                let address = nodes[one].address.clone();
                nodes[one].address = std::mem::replace(&mut nodes[other].address, address);
            }
            10 => self.lost.push(nodes[one].member.name.clone()),
            _ => self.endpoints.insert(other.min(self.endpoints.len()), tunnel_to(ids[one])),
        }
    }

    /// The nodes that continue, or the error of the command.
    async fn run(&self, network: &Network, has_plan: bool) -> Result<BTreeSet<NodeId>, String> {
        let plan = if has_plan { "--plan 1" } else { "" };
        let words =
            format!("recover --endpoints {} --lost {} {plan}", self.endpoints.join(","), self.lost.join(","));
        let line = CommandLine::try_parse_from(words.split_whitespace()).unwrap();

        let channel = network.clone();
        let ids = || RequestIds::new(|| 0, || [0; 10]);
        let environment = Environment::new(
            move || Arc::new(channel.clone()) as _,
            ids,
            io::empty(),
            io::sink(),
            io::sink(),
        );
        let result = recover::run(line.recover, &Context::new(line.global, environment)).await;
        result.map(|()| network.survivors()).map_err(|failure| failure.to_string())
    }
}
