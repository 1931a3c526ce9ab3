//! What the command has seen of a cluster, in rounds that are some seconds apart. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::ReadableShard;
use quorate_base::types::inspection::{Inspection, KeySample};
use quorate_base::types::keyspace::Definition;
use quorate_base::types::limits::KeyspaceUsage;
use quorate_base::types::log::RaftRole;
use quorate_base::types::overview::{Explained, NodeOverview, Overview, ShardOverview};
use quorate_base::types::policy::Policy;
use quorate_base::types::report::NodeReport;
use quorate_base::types::{GroupId, NodeId, ShardId};
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::busiest::Busiest;
use crate::commands::admin::cluster::groups::Groups;
use crate::commands::admin::nodes::Nodes;

/// The answers of one moment.
#[derive(Debug, Clone)]
pub(super) struct Round {
    /// When the nodes were inspected, since the start of the command.
    pub(super) at: Duration,
    pub(super) cluster: ClusterStatus,
    pub(super) groups: Groups,
    pub(super) inspections: BTreeMap<NodeId, Inspection>,
    pub(super) failed_calls: BTreeMap<Link, Error>,
    /// `None` if placement has not answered.
    pub(super) placement: Option<Placement>,
}

/// The way from one node to the node port of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Link {
    pub(super) from: NodeId,
    pub(super) to: NodeId,
}

/// The answers of the shards' leaders about their timestamps.
pub(super) type Timestamps = BTreeMap<GroupId, Result<ReadableShard>>;

/// The answers of placement.
#[derive(Debug, Clone, Default)]
pub(super) struct Placement {
    /// With all shards.
    pub(super) overview: Overview,
    pub(super) keyspaces: Vec<Definition>,
    pub(super) usage: Vec<KeyspaceUsage>,
    /// The shards with much load, or with a busy leader.
    pub(super) explained: Vec<Explained>,
    /// The storage engines of the nodes with much data.
    pub(super) engines: BTreeMap<NodeId, String>,
}

/// At least one round, the oldest first.
#[derive(Debug)]
pub(super) struct Observations {
    pub(super) rounds: Vec<Round>,
    /// The limits of placement, or their defaults if it has not answered.
    pub(super) policy: Policy,
    pub(super) timestamps: Timestamps,
    pub(super) members: Nodes,
}

/// The first and the last inspection of a node.
pub(super) struct Span<'a> {
    pub(super) first: &'a Inspection,
    pub(super) last: &'a Inspection,
    pub(super) length: Duration,
}

impl Span<'_> {
    /// How much a count has risen. 0 if the node has restarted.
    pub(super) fn rise(&self, count: impl Fn(&Inspection) -> u64) -> u64 {
        count(self.last).saturating_sub(count(self.first))
    }

    pub(super) fn per_second(&self, count: impl Fn(&Inspection) -> u64) -> f64 {
        self.rise(count) as f64 / self.length.as_secs_f64()
    }
}

/// The settings of an overview. Those of another release that this one does not know are left out.
pub(super) fn policy_of(overview: &Overview) -> Policy {
    let mut policy = Policy::default();
    overview.settings.iter().for_each(|setting| drop(policy.set(&setting.name, &setting.value)));
    policy
}

pub(super) fn leading_node(shard: &ShardOverview) -> Option<NodeId> {
    let leader = shard.report.as_ref()?.leader;
    Some(shard.shard.replicas.iter().find(|replica| replica.id == leader)?.node)
}

impl Round {
    /// What a node has measured for placement. `None` if that may be old.
    fn report(&self, node: NodeId) -> Option<&NodeReport> {
        match self.inspections.get(&node) {
            Some(inspection) => inspection.report.as_ref(),
            None => self.reporting(node)?.report.as_ref(),
        }
    }

    /// The node as placement sees it.
    pub(super) fn overview_of(&self, node: NodeId) -> Option<&NodeOverview> {
        self.placement.as_ref()?.overview.nodes.iter().find(|seen| seen.member.id == node)
    }

    /// The same, if the node reports to placement.
    pub(super) fn reporting(&self, node: NodeId) -> Option<&NodeOverview> {
        // Nodes report every second.
        self.overview_of(node)
            .filter(|seen| seen.report.is_some() && seen.silent_for < Duration::from_secs(3))
    }

    /// The samples of a shard, one of each node that has requests for it.
    pub(super) fn samples(&self, shard: ShardId) -> impl Iterator<Item = &KeySample> {
        let samples = self.inspections.values().flat_map(|inspection| &inspection.shards);
        samples.filter(move |(id, _)| *id == shard).map(|(_, sample)| sample)
    }
}

impl Observations {
    pub(super) fn new(rounds: Vec<Round>, timestamps: Timestamps) -> Observations {
        let members = Nodes::seen(&rounds.last().expect("there is at least one round").cluster);
        let placement = rounds.iter().rev().find_map(|round| round.placement.as_ref());
        let policy = placement.map(|placement| policy_of(&placement.overview)).unwrap_or_default();
        Observations { rounds, policy, timestamps, members }
    }

    pub(super) fn last(&self) -> &Round {
        self.rounds.last().expect("there is at least one round")
    }

    /// The last two rounds. What only one round shows may be an election, or a step of a change.
    pub(super) fn recent(&self) -> &[Round] {
        &self.rounds[self.rounds.len().saturating_sub(2)..]
    }

    pub(super) fn placement(&self) -> Option<&Placement> {
        self.recent().iter().rev().find_map(|round| round.placement.as_ref())
    }

    /// All members.
    pub(super) fn nodes(&self) -> BTreeSet<NodeId> {
        let cluster = &self.last().cluster;
        cluster.nodes.keys().chain(cluster.silent.keys()).copied().collect()
    }

    /// The name of a node, with its id if the name is ambiguous.
    pub(super) fn name(&self, node: NodeId) -> String {
        self.members.shown(node)
    }

    pub(super) fn names(&self, nodes: &[NodeId]) -> String {
        self.members.all_shown(nodes)
    }

    /// The name alone.
    pub(super) fn given_name(&self, node: NodeId) -> Option<&str> {
        self.members.name(node)
    }

    /// The last reports of the nodes.
    pub(super) fn reports(&self) -> BTreeMap<NodeId, &NodeReport> {
        let last = |node| self.recent().iter().rev().find_map(|round| round.report(node));
        self.nodes().into_iter().filter_map(|node| Some((node, last(node)?))).collect()
    }

    /// The lower median of a value in the reports of each node, so that a short peak does not count.
    pub(super) fn typical<T: Ord + Copy>(&self, value: impl Fn(&NodeReport) -> T) -> BTreeMap<NodeId, T> {
        let median = |node| {
            let mut values: Vec<T> =
                self.rounds.iter().filter_map(|round| round.report(node)).map(&value).collect();
            values.sort_unstable();
            values.get(values.len().checked_sub(1)? / 2).copied()
        };
        self.reports().into_keys().filter_map(|node| Some((node, median(node)?))).collect()
    }

    /// The last inspections of the nodes.
    pub(super) fn inspections(&self) -> BTreeMap<NodeId, &Inspection> {
        let all = self.recent().iter().flat_map(|round| &round.inspections);
        all.map(|(node, inspection)| (*node, inspection)).collect()
    }

    /// For the nodes that were inspected at least twice.
    pub(super) fn spans(&self) -> BTreeMap<NodeId, Span<'_>> {
        let span = |node| {
            let mut all =
                self.rounds.iter().filter_map(|round| Some((round.at, round.inspections.get(&node)?)));
            let ((began, first), (ended, last)) = (all.next()?, all.next_back()?);
            (began < ended).then(|| Span { first, last, length: ended - began })
        };
        self.nodes().into_iter().filter_map(|node| Some((node, span(node)?))).collect()
    }

    /// The shards with a sample in the last round.
    pub(super) fn sampled_shards(&self) -> BTreeSet<ShardId> {
        self.last()
            .inspections
            .values()
            .flat_map(|inspection| &inspection.shards)
            .map(|(shard, _)| *shard)
            .collect()
    }

    pub(super) fn busiest_in(&self, shard: ShardId) -> Busiest {
        Busiest::of(self.recent().iter().flat_map(|round| round.samples(shard)))
    }

    /// The number of groups that a node leads.
    pub(super) fn led_by(&self, node: NodeId) -> usize {
        let replicas = self.last().groups.values().flat_map(|view| &view.replicas);
        replicas.filter(|(on, it)| *on == node && it.has_role(RaftRole::Leader)).count()
    }

    /// Such as `n2 leads 4 of 12 groups`.
    pub(super) fn leaders_on(&self, node: NodeId) -> String {
        format!("{} leads {} of {} groups", self.name(node), self.led_by(node), self.last().groups.len())
    }
}
