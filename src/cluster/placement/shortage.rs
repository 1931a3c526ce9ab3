//! Counts the nodes and replicas that a cluster lacks, for monitoring. Pure.

use quorate_base::types::policy::Policy;

use crate::placement::node::Health;
use crate::placement::shard::ShardView;
use crate::placement::view::View;

/// What a cluster lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Shortage {
    /// Members that do not report, without those that another node has replaced.
    pub silent_nodes: usize,
    /// Groups with fewer voters on reporting nodes than their rule requires. A single node is not meant to have more than
    /// one replica, so its groups do not count.
    pub groups_lacking_replicas: usize,
    /// Groups with fewer filled read replicas on reporting nodes than their rule asks for.
    pub groups_lacking_read_replicas: usize,
    /// The most log entries that a read replica lacks.
    pub read_replica_lag: u64,
}

impl Shortage {
    pub fn of(view: &View, policy: &Policy) -> Shortage {
        let is_silent = |node| view.health(node, policy) >= Health::Suspect;
        let lacks_replicas = |group: &&ShardView| {
            let live = group.voters().filter(|voter| !is_silent(voter.node)).count();
            view.nodes.len() > 1 && live < view.rule(group, policy).replicas
        };
        let lacks_read_replicas = |group: &&ShardView| {
            let working = || {
                group.descriptor.read_replicas().filter(|it| !is_silent(it.node) && group.is_filled(it.id))
            };
            view.wanted_read_replicas(group, policy).iter().any(|wanted| {
                let is_unmatched = view.nodes.keys().all(|node| !view.has_label(*node, &wanted.label));
                let count = working().filter(|it| view.has_label(it.node, &wanted.label)).count();
                is_unmatched || count < view.needed_count(group, wanted, policy)
            })
        };
        let lags = view.groups().flat_map(|group| &group.lags).filter(|(id, _)| id.is_read_replica());
        let silent = view.nodes.values().filter(|node| is_silent(node.id) && !node.is_replaced);
        Shortage {
            silent_nodes: silent.count(),
            groups_lacking_replicas: view.groups().filter(lacks_replicas).count(),
            groups_lacking_read_replicas: view.groups().filter(lacks_read_replicas).count(),
            read_replica_lag: lags.map(|(_, lag)| *lag).max().unwrap_or(0),
        }
    }
}
