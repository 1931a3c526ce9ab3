//! The zones of the nodes as numbers. A plan asks for them millions of times, which is too often to compare labels. Pure.

use std::collections::BTreeMap;

use quorate_base::types::rule::Rule;

use crate::placement::view::View;

/// For each label by which a rule spreads replicas, the zones of the nodes in the order of their ids.
pub(super) struct Zones<'a>(BTreeMap<&'a str, Vec<Option<usize>>>);

/// The zones of some replicas of one shard.
pub(super) struct Crowding<'z> {
    zones: &'z [Option<usize>],
    taken: Vec<usize>,
}

impl<'a> Zones<'a> {
    pub(super) fn of(view: &'a View, default: &'a Rule) -> Zones<'a> {
        let mut zones = BTreeMap::new();
        for rule in view.rules.iter().chain([default, &view.placement_rule]) {
            zones.entry(rule.spread.as_str()).or_insert_with(|| numbered(view, rule));
        }
        Zones(zones)
    }

    /// For replicas on the nodes with these indexes.
    pub(super) fn crowding(&self, rule: &Rule, indexes: impl Iterator<Item = usize>) -> Crowding<'_> {
        let zones = &self.0[rule.spread.as_str()];
        Crowding { zones, taken: indexes.filter_map(|index| zones[index]).collect() }
    }
}

impl Crowding<'_> {
    /// How many of the replicas are in the zone of the node with this index; 0 if it has no zone.
    pub(super) fn at(&self, index: usize) -> usize {
        self.taken.iter().filter(|zone| Some(**zone) == self.zones[index]).count()
    }
}

/// The number of a zone is the index of its first node.
fn numbered(view: &View, rule: &Rule) -> Vec<Option<usize>> {
    let mut numbers = BTreeMap::new();
    let nodes = view.nodes.values().enumerate();
    nodes.map(|(index, node)| Some(*numbers.entry(rule.zone(&node.labels)?).or_insert(index))).collect()
}
