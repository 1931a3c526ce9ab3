//! Counts the nodes and replicas that a cluster lacks, for monitoring. Pure.

use crate::placement::node::Health;
use crate::placement::shard::ShardView;
use crate::placement::view::View;
use crate::types::policy::Policy;

/// What a cluster lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Shortage {
    /// Members that do not report, without those that another node has replaced.
    pub silent_nodes: usize,
    /// Groups with fewer voters on reporting nodes than their rule requires. A single node is not meant to have more than
    /// one replica, so its groups do not count.
    pub groups_lacking_replicas: usize,
}

impl Shortage {
    pub fn of(view: &View, policy: &Policy) -> Shortage {
        let is_silent = |node| view.health(node, policy) >= Health::Suspect;
        let lacks_replicas = |group: &&ShardView| {
            let live = group.voters().filter(|voter| !is_silent(voter.node)).count();
            view.nodes.len() > 1 && live < view.rule(group, policy).replicas
        };
        let silent = view.nodes.values().filter(|node| is_silent(node.id) && !node.is_replaced);
        Shortage {
            silent_nodes: silent.count(),
            groups_lacking_replicas: view.groups().filter(lacks_replicas).count(),
        }
    }
}
