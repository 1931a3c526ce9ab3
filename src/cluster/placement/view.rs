//! The state of the cluster at one moment, as the input for planning. Pure.
//!
//! A view combines placement's replicated state (nodes, rules, operators, shard descriptors) with the nodes'
//! latest reports. Each scheduling round creates a new one. Reports arrive late and out of order. So key
//! ranges may overlap or leave gaps, a shard may name replicas on removed nodes, and two nodes may both
//! report that they lead it. The planner must not assume that shards are consistent with each other.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::operator::Operator;
use quorate_base::types::policy::Policy;
use quorate_base::types::read_replicas::ReadReplicas;
use quorate_base::types::rule::{Label, Rule, rule_of};
use quorate_base::types::{Key, KeyRange, NodeId, ShardId, rule};

use crate::placement::node::{Health, NodeView};
use crate::placement::read_only;
use crate::placement::shard::ShardView;

/// The cluster at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct View {
    /// Every member.
    pub nodes: BTreeMap<NodeId, NodeView>,
    /// Every shard.
    pub shards: BTreeMap<ShardId, ShardView>,
    /// Placement's own group, as a shard without keys; `None` while it has not been observed.
    pub placement: Option<ShardView>,
    /// The rule for placement's group.
    pub placement_rule: Rule,
    /// The placement rules, in any order.
    pub rules: Vec<Rule>,
    /// The read replicas of the rules that have any, by prefix.
    pub read_replicas: BTreeMap<Key, Vec<ReadReplicas>>,
    /// The keyspaces that are not deleted, in any order.
    pub keyspaces: Vec<Keyspace>,
    /// The operators in progress, at most one per shard.
    pub operators: BTreeMap<ShardId, Operator>,
}

/// A key at which a shard must begin.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WantedBound<'a> {
    pub key: Key,
    /// The keyspace that requires it; `None` for a placement rule.
    pub of: Option<&'a Keyspace>,
}

impl fmt::Display for WantedBound<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = self.key.escape_ascii();
        match self.of {
            None => write!(f, "a placement rule begins or ends at {at}"),
            Some(keyspace) => write!(f, "keyspace {} must be split at {at}", keyspace.name),
        }
    }
}

impl View {
    /// The rule that applies to a shard.
    pub fn rule<'a>(&'a self, shard: &ShardView, policy: &'a Policy) -> &'a Rule {
        if shard.is_placement() {
            return &self.placement_rule;
        }
        rule_of(&self.rules, &policy.rule, &shard.descriptor.range)
    }

    /// The read replicas that a shard should have. Placement's group needs one replica for each label, so that a recovery can
    /// continue with the nodes of any of them.
    pub fn wanted_read_replicas(&self, shard: &ShardView, policy: &Policy) -> Cow<'_, [ReadReplicas]> {
        if !shard.is_placement() {
            return self
                .read_replicas
                .get(&self.rule(shard, policy).prefix)
                .map_or(&[][..], Vec::as_slice)
                .into();
        }
        let hosts = || self.nodes.values().filter(|node| node.is_for(ShardId::PLACEMENT));
        let is_needed = |label: &&Label| {
            hosts().any(|node| label.is_on(&node.labels))
                && !shard.voters().any(|voter| self.has_label(voter.node, label))
        };
        let labels = read_only::named_labels(&self.read_replicas).into_iter().filter(is_needed);
        labels.map(|label| ReadReplicas { count: Some(1), label: label.clone() }).collect()
    }

    /// How many read replicas a shard needs on nodes with a label. For `all`, nodes count until they are dead or leave.
    pub fn needed_count(&self, shard: &ShardView, wanted: &ReadReplicas, policy: &Policy) -> usize {
        wanted.count.unwrap_or_else(|| {
            let nodes = self.nodes.values().filter(|node| wanted.label.is_on(&node.labels));
            let staying = nodes.filter(|node| node.keeps(shard.descriptor.id, policy));
            staying
                .filter(|node| shard.descriptor.voting_replicas().all(|voter| voter.node != node.id))
                .count()
        })
    }

    pub fn has_label(&self, node: NodeId, label: &Label) -> bool {
        self.nodes.get(&node).is_some_and(|node| label.is_on(&node.labels))
    }

    /// A key inside the range at which a shard must end and another begin, because of a placement rule or a
    /// keyspace. `None` when one shard may cover the whole range. Of several keys it returns the middle one,
    /// so that a shard with many such keys is divided in few rounds.
    pub fn wanted_bound(&self, range: &KeyRange) -> Option<WantedBound<'_>> {
        let of_rules = rule::bounds_inside(&self.rules, range);
        let of_rules = of_rules.map(|key| WantedBound { key, of: None });
        let near = self.keyspaces.iter();
        let near = near.filter(|keyspace| keyspace.reaches_into(range));
        let of_keyspaces = near.flat_map(|keyspace| {
            let bounds = keyspace.bounds().into_iter();
            bounds.map(|key| WantedBound { key, of: Some(keyspace) })
        });
        let is_inside = |bound: &WantedBound<'_>| range.has_inside(&bound.key);
        let of_rules = of_rules.filter(|bound| self.undivided(&bound.key).is_none());
        let mut bounds: Vec<_> = of_rules.chain(of_keyspaces.filter(is_inside)).collect();
        bounds.sort_by(|one, other| one.key.cmp(&other.key));
        let middle = bounds.len().checked_sub(1)? / 2;
        Some(bounds.swap_remove(middle))
    }

    /// The keyspace that must not be split at a key.
    pub fn undivided(&self, at: &Key) -> Option<&Keyspace> {
        let mut whole = self.keyspaces.iter().filter(|keyspace| keyspace.stays_whole());
        whole.find(|keyspace| keyspace.range().has_inside(at))
    }

    /// The keyspace because of which a shard must not be split.
    pub fn whole_keyspace(&self, range: &KeyRange) -> Option<&Keyspace> {
        let mut whole = self.keyspaces.iter().filter(|keyspace| keyspace.stays_whole());
        whole.find(|keyspace| keyspace.reaches_into(range))
    }

    /// A shard, or placement's group.
    pub fn shard(&self, id: ShardId) -> Option<&ShardView> {
        match id {
            ShardId::PLACEMENT => self.placement.as_ref(),
            id => self.shards.get(&id),
        }
    }

    /// The shards by their first key. If two have the same first key, the newer bounds win: the other shard has
    /// not been reported again yet.
    pub fn shards_by_start(&self) -> BTreeMap<&Key, &ShardView> {
        let mut shards: Vec<&ShardView> = self.shards.values().collect();
        shards.sort_by_key(|shard| shard.descriptor.epoch.bounds);
        shards.into_iter().map(|shard| (&shard.descriptor.range.start, shard)).collect()
    }

    /// Placement's group and all shards.
    pub fn groups(&self) -> impl Iterator<Item = &ShardView> {
        self.placement.iter().chain(self.shards.values())
    }

    /// The health of a node. A node that is no longer a member counts as dead.
    pub fn health(&self, node: NodeId, policy: &Policy) -> Health {
        let known = self.nodes.get(&node);
        known.map_or(Health::Dead, |node| node.health(policy))
    }
}
