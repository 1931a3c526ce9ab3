//! The zones of the nodes as numbers. A plan asks for them millions of times, which is too often to compare labels. Pure.

use std::collections::BTreeMap;

use quorate_base::types::rule::Rule;

use crate::placement::view::View;

/// For each label by which a rule spreads replicas, the zones of the nodes in the order of their ids.
pub(super) struct Zones<'a>(BTreeMap<&'a str, Vec<Option<usize>>>);

/// The zones of some replicas of one shard.
pub(super) struct Crowding<'z> {
    /// The zone of each node, by the node's index.
    zones: &'z [Option<usize>],
    /// The zone of each replica that has one.
    occupied: Vec<usize>,
}

impl<'a> Zones<'a> {
    pub(super) fn of(view: &'a View, default: &'a Rule) -> Zones<'a> {
        let mut zones = BTreeMap::new();
        for rule in view.rules.iter().chain([default, &view.placement_rule]) {
            zones.entry(rule.spread.as_str()).or_insert_with(|| zone_numbers(view, rule));
        }
        Zones(zones)
    }

    /// The zones of the replicas on the nodes with these indexes.
    pub(super) fn crowding(&self, rule: &Rule, indexes: impl Iterator<Item = usize>) -> Crowding<'_> {
        let zones = &self.0[rule.spread.as_str()];
        let occupied = indexes.filter_map(|index| zones[index]).collect();
        Crowding { zones, occupied }
    }
}

impl Crowding<'_> {
    /// How many of the replicas are in the zone of the node with this index; 0 if it has no zone.
    pub(super) fn at(&self, index: usize) -> usize {
        self.occupied.iter().filter(|zone| Some(**zone) == self.zones[index]).count()
    }
}

/// The zone of each node. The number of a zone is the index of its first node.
fn zone_numbers(view: &View, rule: &Rule) -> Vec<Option<usize>> {
    let mut numbers = BTreeMap::new();
    let mut zones = Vec::with_capacity(view.nodes.len());
    for (index, node) in view.nodes.values().enumerate() {
        let Some(zone) = rule.zone(&node.labels) else {
            zones.push(None);
            continue;
        };
        let number = *numbers.entry(zone).or_insert(index);
        zones.push(Some(number));
    }
    zones
}
