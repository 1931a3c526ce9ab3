//! Finds the nodes that are meant for read replicas only. Pure.
//!
//! They have a label that a rule names for read replicas, and no rule allows voters on them. Such nodes can be far away. So they
//! get no voter of placement's own group either, and other nodes do not adapt their timeouts to them.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::read_replicas::ReadReplicas;
use quorate_base::types::rule::{Label, Labels, Rule};
use quorate_base::types::{Key, NodeId};

use crate::placement::state::PlacementState;

/// The labels that any rule names for read replicas.
pub fn named_labels(wanted: &BTreeMap<Key, Vec<ReadReplicas>>) -> BTreeSet<&Label> {
    wanted.values().flatten().map(|wanted| &wanted.label).collect()
}

/// Those of these labels that no node for voters has.
pub fn labels(nodes: &[&Labels], rules: &[Rule], wanted: &BTreeMap<Key, Vec<ReadReplicas>>) -> Vec<Label> {
    let has_default_rule = rules.iter().all(|rule| !rule.prefix.is_empty());
    let may_vote = |node: &Labels| has_default_rule || rules.iter().any(|rule| rule.refusal(node).is_none());
    let is_read_only = |label: &&Label| !nodes.iter().any(|node| label.is_on(node) && may_vote(node));
    named_labels(wanted).into_iter().filter(is_read_only).cloned().collect()
}

/// The members with such a label.
pub fn nodes(state: &PlacementState) -> Vec<NodeId> {
    let wanted = state.read_replicas();
    if wanted.is_empty() {
        return Vec::new();
    }
    let members: BTreeMap<NodeId, Labels> =
        state.members().map(|member| (member.id, state.node(member.id).labels)).collect();
    let labels = labels(&members.values().collect::<Vec<_>>(), state.rules(), &wanted);
    let read_only = members.iter().filter(|(_, node)| labels.iter().any(|label| label.is_on(node)));
    read_only.map(|(id, _)| *id).collect()
}
