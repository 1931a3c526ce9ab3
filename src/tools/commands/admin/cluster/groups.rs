//! Combines the reports of all nodes into the state of each group, and describes an outage. Pure.
//!
//! A leader keeps its role when it loses its followers, so its own report proves nothing. A node that does not answer
//! proves nothing either: it may only be unreachable from here. `survey.rs` settles such cases with a request.

use std::collections::BTreeMap;

use quorate_api::wire::request::GroupStatus;
use quorate_base::types::log::RaftRole;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, Key, NodeId};
use quorate_client::admin::ClusterStatus;

/// Further groups in a message are only counted.
const GROUPS_NAMED_MAX: usize = 10;

pub(crate) type Groups = BTreeMap<GroupId, GroupView>;

/// The leader of a group, as seen from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leadership {
    /// The node and a majority report that it leads, or the group has answered a request.
    Confirmed(NodeId),
    /// Replicas report this leader, but they are too few, or the leader is not among them.
    Reported(NodeId),
    /// There is no leader.
    None,
}

/// The state of one group, combined from the reports of all nodes.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct GroupView {
    pub(crate) leadership: Leadership,
    pub(crate) term: u64,
    /// The highest log index of all replicas. Lag is relative to it.
    pub(crate) last_index: u64,
    /// The newest description. `None` for placement, and for a shard that the caller may not see.
    pub(crate) shard: Option<ShardDescriptor>,
    pub(crate) replicas: Vec<(NodeId, GroupStatus)>,
}

impl GroupView {
    /// A group that no node has reported.
    pub(crate) fn unreported(shard: Option<ShardDescriptor>) -> GroupView {
        GroupView { leadership: Leadership::None, term: 0, last_index: 0, shard, replicas: Vec::new() }
    }

    fn of(replicas: Vec<(NodeId, GroupStatus)>, cluster: &ClusterStatus) -> GroupView {
        let reports = || replicas.iter().map(|(_, seen)| seen);
        let shards = reports().filter_map(|seen| seen.shard.as_ref());
        let shard = shards.max_by_key(|shard| (shard.epoch.bounds, shard.epoch.conf)).cloned();
        let term = reports().map(|seen| seen.term).max().unwrap_or(0);
        let last_index = reports().map(|seen| seen.last_index).max().unwrap_or(0);
        let view = GroupView { leadership: Leadership::None, term, last_index, shard, replicas };
        GroupView { leadership: view.reported_leadership(cluster), ..view }
    }

    pub(crate) fn leader(&self) -> Option<NodeId> {
        match self.leadership {
            Leadership::Confirmed(node) | Leadership::Reported(node) => Some(node),
            Leadership::None => None,
        }
    }

    /// A key in the shard. A successful read of it proves that there is a leader.
    pub(crate) fn probe_key(&self) -> Option<Key> {
        let start = self.shard.as_ref()?.range.start.clone();
        Some(if start.is_empty() { Key::from_static(&[0]) } else { start })
    }

    /// Whether none of the nodes that have reported a replica is ready.
    pub(crate) fn has_no_ready_node(&self, cluster: &ClusterStatus) -> bool {
        !self.replicas.iter().any(|(node, _)| cluster.nodes.get(node).is_some_and(|status| status.ready))
    }

    /// Whether too few replicas are left without the nodes that do not answer.
    pub(crate) fn lacks_majority(&self, cluster: &ClusterStatus) -> bool {
        let (answering, silent) = (self.voters().count(), self.silent_replicas(cluster));
        match self.shard {
            Some(_) => silent > 0 && answering <= silent,
            // Two voters are a majority of three, and some silent nodes may have no replica.
            None => silent > 0 && (answering < 2 || answering < silent),
        }
    }

    /// Only the newest term counts: a partitioned leader may not know that it was replaced.
    fn reported_leadership(&self, cluster: &ClusterStatus) -> Leadership {
        let newest = || self.replicas.iter().filter(|(_, seen)| seen.term == self.term);
        let Some(&(leader, _)) = newest().find(|(_, seen)| seen.has_role(RaftRole::Leader)) else {
            return match newest().find_map(|(_, seen)| seen.leader) {
                Some(node) if !cluster.nodes.contains_key(&node) => Leadership::Reported(node),
                Some(_) | None => Leadership::None,
            };
        };
        let followers =
            newest().filter(|(_, seen)| seen.has_role(RaftRole::Follower) && seen.leader == Some(leader));
        let voters = self.voters().count() + self.silent_replicas(cluster);
        // Nodes that answer the command may still be cut off from each other. Then none of them is ready.
        match (1 + followers.count()) * 2 > voters && !self.has_no_ready_node(cluster) {
            true => Leadership::Confirmed(leader),
            false => Leadership::Reported(leader),
        }
    }

    fn voters(&self) -> impl Iterator<Item = &GroupStatus> {
        self.replicas.iter().map(|(_, seen)| seen).filter(|seen| !seen.has_role(RaftRole::Learner))
    }

    /// The voters on nodes that do not answer. Without a description, each of these nodes may have one.
    fn silent_replicas(&self, cluster: &ClusterStatus) -> usize {
        match &self.shard {
            Some(shard) => shard.voting_replicas().filter(|it| !cluster.nodes.contains_key(&it.node)).count(),
            None => cluster.silent.len(),
        }
    }
}

/// The groups that the nodes have reported.
pub(crate) fn view_groups(cluster: &ClusterStatus) -> Groups {
    let mut reports: BTreeMap<GroupId, Vec<(NodeId, GroupStatus)>> = BTreeMap::new();
    for (node, status) in &cluster.nodes {
        for group in &status.groups {
            reports.entry(group.group).or_default().push((*node, group.clone()));
        }
    }
    reports.into_iter().map(|(group, replicas)| (group, GroupView::of(replicas, cluster))).collect()
}

/// Whether a group may have all its replicas on nodes that do not answer.
pub(crate) fn may_be_incomplete(cluster: &ClusterStatus, groups: &Groups) -> bool {
    let has_all_keys = || {
        let mut next = Some(Key::new());
        for view in cluster.shards() {
            if next.as_ref() != Some(&view.shard.range.start) {
                return false;
            }
            next = view.shard.range.end;
        }
        next.is_none()
    };
    let has_all = || groups.contains_key(&GroupId::Placement) && has_all_keys();
    !cluster.silent.is_empty() && !has_all()
}

/// Why the cluster is unhealthy, or `None` if every group has a leader.
pub(crate) fn leaderless(groups: &Groups) -> Option<String> {
    if groups.is_empty() {
        return Some("the cluster has no groups yet: it is still forming".to_string());
    }
    let without = groups.iter().filter(|(_, view)| view.leadership == Leadership::None);
    let without: Vec<String> = without.map(|(group, _)| group.to_string()).collect();
    (!without.is_empty()).then(|| format!("no leader: {}", without.join(", ")))
}

/// The groups that have no leader, and cannot elect one without the nodes that do not answer.
pub(crate) fn without_majority(cluster: &ClusterStatus, groups: &Groups) -> Vec<String> {
    let lost = groups.iter().filter(|(_, view)| view.leader().is_none() && view.lacks_majority(cluster));
    lost.map(|(group, _)| group.to_string()).collect()
}

/// The nodes that do not answer and the consequence, if a group has no leader.
pub(crate) fn outage(cluster: &ClusterStatus, groups: &Groups) -> Option<String> {
    if cluster.silent.is_empty() || leaderless(groups).is_none() {
        return None;
    }
    let names: Vec<&str> = cluster.silent.values().map(|(member, _)| member.name.as_str()).collect();
    let silent = format!("no answer from {}", names.join(", "));
    let lost = without_majority(cluster, groups);
    if lost.is_empty() {
        return Some(silent);
    }
    Some(format!(
        "{silent}, which leaves {} without a majority; start or reconnect the nodes, or see `quorate recover --help` if \
         they are lost permanently",
        named(lost)
    ))
}

/// A warning about the groups with two voters, which are less available than those with one.
pub(crate) fn two_voters(cluster: &ClusterStatus, groups: &Groups) -> Option<String> {
    let has_two = |view: &GroupView| match &view.shard {
        Some(shard) => shard.voting_replicas().count() == 2,
        None => view.voters().count() == 2 && cluster.silent.is_empty(),
    };
    let fragile: Vec<String> =
        groups.iter().filter(|(_, view)| has_two(view)).map(|(group, _)| group.to_string()).collect();
    (!fragile.is_empty()).then(|| {
        format!(
            "{}: two voters survive no failure, since a majority needs both; add a third node, or see \
             `quorate node decommission --help` before you remove one",
            named(fragile)
        )
    })
}

/// A list of groups for a message.
pub(crate) fn named(mut groups: Vec<String>) -> String {
    if groups.len() > GROUPS_NAMED_MAX {
        let more = groups.split_off(GROUPS_NAMED_MAX).len();
        groups.push(format!("and {more} more"));
    }
    groups.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_api::error::Error;
    use quorate_api::wire::request::NodeStatus;
    use quorate_base::types::node::Member;
    use quorate_base::types::shard::{Epoch, Replica};
    use quorate_base::types::{ClusterId, Incarnation, KeyRange, ReplicaId, ShardId};

    const SHARD: GroupId = GroupId::Shard(ShardId(1));

    /// A node's report about placement and about the only shard: node, role, term, known leader.
    type Report = (u64, &'static str, u64, Option<u64>);

    fn member(id: u64) -> Member {
        Member {
            id: NodeId(id),
            incarnation: Incarnation([0; 16]),
            name: format!("n{id}"),
            node_address: String::new(),
            client_address: String::new(),
        }
    }

    fn node(&(id, role, term, leader): &Report) -> (NodeId, NodeStatus) {
        let replicas = (1..=3).map(|id| Replica { id: ReplicaId(id), node: NodeId(id) }).collect();
        let shard =
            ShardDescriptor { id: ShardId(1), range: KeyRange::ALL, epoch: Epoch::default(), replicas };
        let group = |group, shard| GroupStatus {
            group,
            replica: ReplicaId(id),
            role: role.to_owned(),
            leader: leader.map(NodeId),
            term,
            last_index: 9,
            applied_index: 9,
            purged_index: 0,
            shard,
            state_hash: None,
        };
        let status = NodeStatus {
            cluster: ClusterId([0; 16]),
            member: member(id),
            version: String::new(),
            uptime_s: 0,
            ready: true,
            free_bytes: 0,
            disk_full_in_s: None,
            lineage: Default::default(),
            groups: vec![group(GroupId::Placement, None), group(SHARD, Some(shard))],
            members: Vec::new(),
        };
        (NodeId(id), status)
    }

    /// Three nodes. Those without a report do not answer.
    fn cluster(reports: &[Report]) -> ClusterStatus {
        let silent = (1..=3).filter(|id| reports.iter().all(|report| report.0 != *id));
        let silent = silent.map(|id| (NodeId(id), (member(id), Error::unavailable("the node", "refused"))));
        let nodes = reports.iter().map(node).collect();
        ClusterStatus { nodes, silent: silent.collect(), unreachable: BTreeMap::new() }
    }

    fn check(reports: &[Report], expected: Leadership) {
        let views = view_groups(&cluster(reports));
        assert_eq!([GroupId::Placement, SHARD].map(|id| views[&id].leadership), [expected; 2], "{reports:?}");
    }

    #[test]
    fn the_leader_is_the_one_of_the_newest_term() {
        check(&[(1, "leader", 3, Some(1)), (2, "candidate", 4, None)], Leadership::None);
        check(&[(2, "follower", 3, Some(1)), (3, "follower", 3, Some(1))], Leadership::Reported(NodeId(1)));
        check(&[(1, "follower", 3, None), (2, "follower", 3, Some(1))], Leadership::None);
        check(&[(1, "follower", 3, None)], Leadership::None);
    }

    #[test]
    fn only_a_majority_confirms_a_leader() {
        let (leader, reported) = ((1, "leader", 3, Some(1)), Leadership::Reported(NodeId(1)));
        check(&[leader, (2, "follower", 3, Some(1))], Leadership::Confirmed(NodeId(1)));
        check(&[leader], reported);
        check(&[leader, (2, "learner", 3, Some(1))], reported);
        let mut cut_off = cluster(&[leader, (2, "follower", 3, Some(1)), (3, "follower", 3, Some(1))]);
        cut_off.nodes.values_mut().for_each(|status| status.ready = false);
        assert_eq!(view_groups(&cut_off)[&SHARD].leadership, reported);
    }

    #[test]
    fn an_outage_names_a_recovery_only_if_a_majority_is_missing() {
        let described = |reports: &[Report]| {
            let cluster = cluster(reports);
            outage(&cluster, &view_groups(&cluster))
        };
        assert_eq!(described(&[(1, "leader", 3, Some(1)), (2, "follower", 3, Some(1))]), None);
        let election = described(&[(1, "candidate", 4, None), (2, "follower", 3, None)]);
        assert_eq!(election.unwrap(), "no answer from n3");
        assert_eq!(
            described(&[(1, "candidate", 4, None)]).unwrap(),
            "no answer from n2, n3, which leaves placement, s1 without a majority; start or reconnect the nodes, or see \
             `quorate recover --help` if they are lost permanently"
        );
    }

    #[test]
    fn keys_without_a_reported_shard_may_be_on_silent_nodes() {
        let mut cluster = cluster(&[(1, "leader", 3, Some(1))]);
        assert!(!may_be_incomplete(&cluster, &view_groups(&cluster)));
        let shard = cluster.nodes.get_mut(&NodeId(1)).unwrap().groups[1].shard.as_mut().unwrap();
        shard.range.end = Some("m".into());
        assert!(may_be_incomplete(&cluster, &view_groups(&cluster)));
    }

    #[test]
    fn a_cluster_without_groups_is_unhealthy() {
        assert!(leaderless(&BTreeMap::new()).is_some());
    }
}
