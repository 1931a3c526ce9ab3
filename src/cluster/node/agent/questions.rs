//! Decides how often a node asks the others for their fitness. Pure.
//!
//! It asks the peers of its groups in each round, and so it does with a node whose link seems to fail. In a large cluster, it
//! asks the rest in turns. Otherwise the idle traffic would grow with the square of the nodes.

use std::time::Duration;

use quorate_api::wire::request::Fitness;
use quorate_base::types::NodeId;

pub(super) const ROUND: Duration = Duration::from_secs(1);
/// So many nodes are asked in each round, even if they share no group with this one.
const NODES_PER_ROUND: usize = 8;
/// With more rounds between two questions, a broken link would stop writes for longer than is promised.
const ROUNDS_MAX: usize = 5;

/// The schedule of one node.
#[derive(Debug, Clone, Copy)]
pub(super) struct Questions {
    me: NodeId,
    /// The rounds in which each node is asked at least once.
    rounds: u32,
}

impl Questions {
    pub(super) fn new(me: NodeId, members: usize) -> Questions {
        let rounds = members.saturating_sub(1).div_ceil(NODES_PER_ROUND).clamp(1, ROUNDS_MAX);
        Questions { me, rounds: rounds as u32 }
    }

    /// Whether a node that is no peer is asked in a round. `last` is `None` if it was silent or was never asked.
    pub(super) fn is_due(self, round: u64, node: NodeId, last: Option<&Fitness>) -> bool {
        last.is_none_or(|fitness| fitness.silent_nodes.contains(&self.me))
            || (round + self.me.0 + node.0).is_multiple_of(self.rounds.into())
    }

    /// How much older the news of a third node can be than with questions in each round: one node asks it late, and is itself
    /// asked late. For so long, a node that has stopped can seem to answer others.
    pub(super) fn lag(self) -> Duration {
        2 * (self.rounds - 1) * ROUND
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn questions_per_minute(members: usize, last: Option<&Fitness>) -> usize {
        (0..60).filter(|round| Questions::new(NodeId(1), members).is_due(*round, NodeId(2), last)).count()
    }

    #[test]
    fn a_large_cluster_asks_less_often_unless_a_link_fails() {
        let well = Fitness::default();
        assert_eq!(
            [2, 9, 12, 48, 1_000].map(|members| questions_per_minute(members, Some(&well))),
            [60, 60, 30, 12, 12]
        );

        let complaining = Fitness { silent_nodes: vec![NodeId(1)], ..well };
        assert_eq!([None, Some(&complaining)].map(|last| questions_per_minute(100, last)), [60, 60]);
    }
}
