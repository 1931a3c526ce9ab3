//! Finds the running nodes that this node cannot call, or that cannot call it. Pure.
//!
//! Only the node itself sees all its links: it knows which of its calls fail, and the other answers tell it the rest. So each
//! node counts its own, and leaders and placement compare these same numbers.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_api::wire::request::Fitness;
use quorate_base::injected::is_injected;
use quorate_base::types::NodeId;

/// A link counts when it has been broken for longer. After a restart or a partition, the next call succeeds within this time,
/// and all nodes notice that one has stopped.
pub(super) const UNREACHABLE_FOR_MIN: Duration = Duration::from_secs(3);

/// The other ends of the broken links, and how long each has been broken.
#[derive(Debug, Default)]
pub(super) struct BrokenLinks(BTreeMap<NodeId, Duration>);

impl BrokenLinks {
    /// `answers` has `None` for a silent node. `interval` is the planned time since the last call, which leaves out a pause of
    /// this process.
    pub(super) fn update(
        &mut self,
        me: NodeId,
        answers: &BTreeMap<NodeId, Option<&Fitness>>,
        interval: Duration,
    ) {
        let answers_another =
            |node| answers.values().flatten().any(|other| !other.silent_nodes.contains(node));
        let broken = answers.iter().filter(|(node, answer)| match answer {
            Some(fitness) => fitness.silent_nodes.contains(&me),
            None => answers_another(node) && !is_injected("cut-link-ignored"),
        });

        let before = |node| self.0.get(node).copied().unwrap_or_default();
        self.0 = broken.map(|(node, _)| (*node, before(node) + interval)).collect();
    }

    pub(super) fn count(&self) -> u32 {
        self.0.len() as u32
    }

    /// `lag` is how much later a large cluster notices that a node has stopped.
    pub(super) fn count_lasting(&self, lag: Duration) -> u32 {
        self.0.values().filter(|time| **time > UNREACHABLE_FOR_MIN + lag).count() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_is_broken_in_either_direction_unless_the_other_node_is_down() {
        let misses = |node| Fitness { silent_nodes: vec![NodeId(node)], ..Fitness::default() };
        let well = Fitness::default();
        let mut links = BrokenLinks::default();
        let mut update = |second: &Fitness, third: Option<&Fitness>| {
            let answers = [(NodeId(2), Some(second)), (NodeId(3), third)].into();
            links.update(NodeId(1), &answers, UNREACHABLE_FOR_MIN);
            [links.count(), links.count_lasting(Duration::ZERO)]
        };

        assert_eq!(update(&well, None), [1, 0]);
        assert_eq!(update(&well, Some(&misses(1))), [1, 1]);
        assert_eq!(update(&misses(3), None), [0, 0], "no node reaches n3");
        assert_eq!(update(&misses(1), None), [2, 0]);
    }
}
