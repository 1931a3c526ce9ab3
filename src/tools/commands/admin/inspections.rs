//! Asks nodes for their measurements.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join_all, select_ok};

use quorate_api::error::Result;
use quorate_base::types::inspection::{Inspection, InspectionQuery};
use quorate_base::types::node_condition::NodeCondition;
use quorate_base::types::{NodeId, ShardId};
use quorate_client::Admin;
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::answering_addresses;
use crate::commands::common::context::Context;

/// A caller without the level `view` has no inspections, and so does not see that a node refuses puts.
pub(crate) fn condition_of(
    node: NodeId,
    cluster: &ClusterStatus,
    inspection: Option<&Inspection>,
) -> NodeCondition {
    let is_ready = cluster.nodes.get(&node).map(|status| status.ready);
    NodeCondition::of(is_ready, inspection.is_some_and(|inspection| inspection.refuses_puts))
}

/// Inspects the nodes of a cluster.
pub(crate) struct Inspector<'a> {
    admin: &'a Admin,
    cluster: &'a ClusterStatus,
    /// A node that asks the others, which may be unreachable from here.
    relay: Option<String>,
    each: Duration,
}

impl<'a> Inspector<'a> {
    pub(crate) fn new(
        admin: &'a Admin,
        cluster: &'a ClusterStatus,
        each: Duration,
        context: &Context,
    ) -> Inspector<'a> {
        Inspector { admin, cluster, relay: answering_addresses(cluster, context).into_iter().next(), each }
    }

    /// The results of these nodes.
    pub(crate) async fn inspect(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        shard: Option<ShardId>,
    ) -> BTreeMap<NodeId, Result<Inspection>> {
        let answers = nodes.map(async |node| (node, self.inspect_one(node, shard).await));
        join_all(answers).await.into_iter().collect()
    }

    /// Like [`Inspector::inspect`], without the nodes that have failed.
    pub(crate) async fn inspect_answering(
        &self,
        nodes: impl Iterator<Item = NodeId>,
        shard: Option<ShardId>,
    ) -> BTreeMap<NodeId, Inspection> {
        let answers = self.inspect(nodes, shard).await.into_iter();
        answers.filter_map(|(node, answer)| Some((node, answer.ok()?))).collect()
    }

    /// Tries both ways at once: the address that a node advertises may be unreachable, and the relay may not know the request.
    async fn inspect_one(&self, node: NodeId, shard: Option<ShardId>) -> Result<Inspection> {
        let own = self.cluster.nodes.get(&node).map(|status| &status.member.client_address);
        let relay = self.relay.as_ref().filter(|relay| Some(*relay) != own);
        let query = InspectionQuery::new(Some(node), shard);
        let ways =
            own.into_iter().chain(relay).map(|address| self.admin.inspect(address, query, self.each).boxed());
        Ok(select_ok(ways).await?.0)
    }
}
