//! Remembers which node leads placement. Pure.

use quorate_api::error::Error;
use quorate_base::types::{GroupId, NodeId};

/// Chooses the node for requests to placement: the last reported leader, otherwise one host after the other.
/// If no host reports a leader, all nodes are tried: the replicas may have moved while this node was down.
pub(super) struct LeaderCache {
    hosts: Vec<NodeId>,
    next: usize,
    leader_hint: Option<NodeId>,
}

impl LeaderCache {
    /// Begins with this node if it is a host, since that costs no network call.
    pub(super) fn new(hosts: Vec<NodeId>, me: NodeId) -> LeaderCache {
        assert!(!hosts.is_empty(), "placement has at least one replica");
        let own = hosts.iter().position(|host| *host == me);
        LeaderCache { next: own.unwrap_or(me.0 as usize % hosts.len()), hosts, leader_hint: None }
    }

    pub(super) fn node(&self) -> NodeId {
        self.leader_hint.unwrap_or(self.hosts[self.next])
    }

    /// Updates the hosts from the leader. Requests continue to go to the last node.
    pub(super) fn learn(&mut self, hosts: Vec<NodeId>) {
        if hosts.is_empty() || hosts == self.hosts {
            return;
        }
        self.leader_hint.get_or_insert(self.hosts[self.next]);
        self.hosts = hosts;
        self.next = 0;
    }

    /// If several requests fail at one node, only the first one changes the target.
    pub(super) fn refused(&mut self, asked: NodeId, error: &Error, nodes: &dyn Fn() -> Vec<NodeId>) {
        if asked != self.node() {
            return;
        }
        self.leader_hint = match error {
            Error::NotLeader { group: GroupId::Placement, leader } => {
                leader.filter(|leader| *leader != asked)
            }
            _ => None,
        };
        if self.leader_hint.is_none() {
            self.next += 1;
        }
        if self.next == self.hosts.len() {
            let known = nodes().into_iter();
            let others = known.filter(|node| !self.hosts.contains(node));
            let others: Vec<NodeId> = others.collect();
            self.hosts.extend(others);
            self.next %= self.hosts.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::placement::client::leader::not_leader;
    use quorate_base::types::ShardId;

    fn leader_cache(me: u64) -> LeaderCache {
        LeaderCache::new(vec![NodeId(1), NodeId(2), NodeId(3)], NodeId(me))
    }

    /// Each step: the node that is asked, and the leader that it reports.
    fn check(me: u64, steps: &[(u64, Option<u64>)]) {
        let mut leader_cache = leader_cache(me);
        for (asked, leader_hint) in steps {
            assert_eq!(leader_cache.node(), NodeId(*asked), "{steps:?}");
            leader_cache.refused(NodeId(*asked), &not_leader(leader_hint.map(NodeId)), &Vec::new);
        }
    }

    #[test]
    fn a_host_asks_itself_first_and_then_the_reported_leader() {
        check(2, &[(2, Some(3)), (3, Some(1)), (1, None), (3, None), (1, None)]);
        check(4, &[(2, None), (3, None), (1, None), (2, None)]);
    }

    #[test]
    fn several_failures_of_one_leader_change_the_target_once() {
        let mut leader_cache = leader_cache(1);
        leader_cache.refused(NodeId(1), &not_leader(Some(NodeId(3))), &Vec::new);
        let unreachable = Error::unavailable("n3", "no connection");
        for _ in 0..3 {
            leader_cache.refused(NodeId(3), &unreachable, &Vec::new);
        }
        assert_eq!(leader_cache.node(), NodeId(2));
    }

    #[test]
    fn a_host_that_reports_itself_without_leading_is_not_retried() {
        check(1, &[(1, Some(1)), (2, None)]);
    }

    #[test]
    fn if_no_host_reports_a_leader_all_nodes_are_asked() {
        let mut leader_cache = leader_cache(1);
        let nodes = || (1..=5).map(NodeId).collect();
        let mut asked = Vec::new();
        for _ in 0..6 {
            asked.push(leader_cache.node().0);
            leader_cache.refused(leader_cache.node(), &not_leader(None), &nodes);
        }
        assert_eq!(asked, [1, 2, 3, 4, 5, 1]);
    }

    #[test]
    fn the_hosts_reported_by_the_leader_replace_the_known_ones() {
        let mut leader_cache = leader_cache(1);
        leader_cache.refused(NodeId(1), &not_leader(Some(NodeId(5))), &Vec::new);
        leader_cache.learn(vec![NodeId(4), NodeId(5), NodeId(6)]);
        assert_eq!(leader_cache.node(), NodeId(5));
        leader_cache.refused(NodeId(5), &not_leader(None), &Vec::new);
        assert_eq!(leader_cache.node(), NodeId(5), "the second host");
    }

    #[test]
    fn the_leader_of_another_group_is_ignored() {
        let mut leader_cache = leader_cache(1);
        let other = Error::NotLeader { group: GroupId::Shard(ShardId(1)), leader: Some(NodeId(3)) };
        leader_cache.refused(NodeId(1), &other, &Vec::new);
        assert_eq!(leader_cache.node(), NodeId(2));
    }
}
