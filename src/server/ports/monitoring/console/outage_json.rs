//! Describes groups without a majority in the JSON that the web console reads. Pure.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value as Json, json};

use quorate_base::types::node::Member;
use quorate_base::types::overview::Overview;
use quorate_base::types::{GroupId, NodeId};
use quorate_storage::machine::Membership;

use crate::health::readiness::has_majority;
use crate::ports::monitoring::overview_json::is_reporting;

pub(super) type Memberships = BTreeMap<GroupId, Membership>;

/// The shards that have no majority on the nodes that report to placement. After a change of placement's leader, that
/// can be wrong.
pub(super) fn suspected_shards(overview: &Overview) -> Memberships {
    let reporting = overview.nodes.iter().filter(|node| is_reporting(node));
    let reporting: BTreeSet<NodeId> = reporting.map(|node| node.member.id).collect();
    let shards = overview.shards.iter().map(|known| {
        let mut voters = known.shard.replicas.clone();
        voters.retain(|replica| known.report.as_ref().is_none_or(|it| !it.learners.contains(&replica.id)));
        (known.shard.id.group(), Membership::of(&voters))
    });
    shards.filter(|(_, membership)| !has_majority(membership, &reporting)).collect()
}

/// All members and the groups that have no majority on the `answering` ones; null if there is no such group.
pub(super) fn outage_json(members: &[Member], answering: &BTreeSet<NodeId>, groups: &Memberships) -> Json {
    // A new replica does not know its group yet.
    let known = groups.iter().filter(|(_, membership)| !membership.nodes.is_empty());
    let lost = known.filter(|(_, membership)| !has_majority(membership, answering));
    let lost: Vec<String> = lost.map(|(group, _)| group.to_string()).collect();
    if lost.is_empty() || members.iter().all(|member| answering.contains(&member.id)) {
        return Json::Null;
    }
    let nodes = members.iter().map(|member| {
        json!({
            "id": member.id.0,
            "name": member.name,
            "address": member.client_address,
            "answers": answering.contains(&member.id),
        })
    });
    json!({ "nodes": nodes.collect::<Vec<Json>>(), "without_majority": lost })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::shard::Replica;
    use quorate_base::types::{Incarnation, ReplicaId, ShardId};

    fn outage(answering: &[u64]) -> Json {
        let members = [1, 2, 3, 4].map(|id| Member {
            id: NodeId(id),
            incarnation: Incarnation([0; 16]),
            name: format!("n{id}"),
            node_address: String::new(),
            client_address: String::new(),
        });
        let on = |nodes: [u64; 3]| {
            Membership::of(&nodes.map(|id| Replica { id: ReplicaId(id), node: NodeId(id) }))
        };
        let groups =
            Memberships::from([(GroupId::Placement, on([1, 2, 3])), (ShardId(1).group(), on([2, 3, 4]))]);
        outage_json(&members, &answering.iter().copied().map(NodeId).collect(), &groups)
    }

    #[test]
    fn an_outage_has_the_groups_whose_majority_does_not_answer() {
        assert_eq!(outage(&[1, 2, 3]), Json::Null);
        assert_eq!(outage(&[1])["without_majority"], json!(["placement", "s1"]));
        let partial = outage(&[1, 2]);
        assert_eq!(partial["without_majority"], json!(["s1"]));
        assert_eq!(partial["nodes"][2], json!({ "id": 3, "name": "n3", "address": "", "answers": false }));
    }
}
