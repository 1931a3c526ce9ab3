//! Asks the voters of a shard which of them leads it, when other nodes do not answer this one. That has two purposes:
//!
//! - A shard is not lost while its leader answers and has a majority, since requests need only the link to that leader.
//! - A request must not wait at a silent node. Placement corrects routes too, but its own leader may be among the silent nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;

use quorate_api::wire::request::{Call, InternalRequest};
use quorate_base::injected::is_injected;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, NodeId};

use crate::health::readiness::{Availability, has_majority};
use crate::host::Host;

const ANSWER_MAX: Duration = Duration::from_millis(500);

/// Those of the doubtful shards that an `answering` node leads with a majority. Also points their routes to that node.
/// `unserved` has replicas on this node, and `without_majority` other shards.
pub(super) async fn find_led(
    host: &Host,
    unserved: &BTreeMap<GroupId, Availability>,
    without_majority: &[ShardDescriptor],
    answering: &BTreeSet<NodeId>,
) -> BTreeSet<GroupId> {
    let mut others = answering.clone();
    others.remove(&host.identity.node);

    let mut doubtful = local_without_majority(host, unserved, &others);
    doubtful.extend_from_slice(without_majority);
    doubtful.extend(routed_to_silent(host, answering));
    doubtful.sort_by_key(|shard| shard.id);
    doubtful.dedup_by_key(|shard| shard.id);

    let mut by_voter: BTreeMap<NodeId, Vec<&ShardDescriptor>> = BTreeMap::new();
    for shard in doubtful.iter().filter(|_| !is_injected("leader-not-asked")) {
        for voter in shard.voting_replicas().filter(|voter| others.contains(&voter.node)) {
            by_voter.entry(voter.node).or_default().push(shard);
        }
    }

    let calls: Vec<_> = by_voter.iter().map(|(node, shards)| led_by(host, *node, shards)).collect();
    join_all(calls).await.into_iter().flatten().collect()
}

/// The shards whose replica here has no leader, and in which the `others` are no majority.
fn local_without_majority(
    host: &Host,
    unserved: &BTreeMap<GroupId, Availability>,
    others: &BTreeSet<NodeId>,
) -> Vec<ShardDescriptor> {
    let ids = unserved.iter().filter(|(id, it)| **id != GroupId::Placement && **it == Availability::Unserved);
    let replicas = ids.filter_map(|(id, _)| host.replicas.registry.shard(id.as_shard()).ok());
    let without_majority = replicas.filter(|replica| !has_majority(&replica.group().membership(), others));
    without_majority.map(|replica| replica.reader().descriptor()).collect()
}

/// The shards without a replica here whose requests would go to a node that does not answer.
fn routed_to_silent(host: &Host, answering: &BTreeSet<NodeId>) -> Vec<ShardDescriptor> {
    if host.cluster.members.list().iter().all(|member| answering.contains(&member.id)) {
        return Vec::new();
    }

    let mut shards = host.cluster.router.shards_not_routed_to(answering);
    shards.retain(|shard| host.replicas.registry.shard_of(&shard.range.start).is_err());
    shards
}

/// Empty if the node does not answer.
async fn led_by(host: &Host, node: NodeId, shards: &[&ShardDescriptor]) -> Vec<GroupId> {
    let request = InternalRequest::led_shards(shards.iter().map(|shard| shard.range.start.clone()).collect());
    let call = Call { request, deadline: ANSWER_MAX, forwarded: false, cluster: None };
    let led = host.cluster.channel.node(node).ask(call).await.unwrap_or_default();

    for shard in &led {
        host.cluster.router.learn(shard, Some(node));
    }

    // This node may have missed a merge, so the ids can differ.
    let is_led = |shard: &ShardDescriptor| led.iter().any(|led| led.range.contains(&shard.range.start));
    shards.iter().filter(|shard| is_led(shard)).map(|shard| shard.id.group()).collect()
}
