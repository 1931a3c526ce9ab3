//! Asks nodes for their storage engines, and finds out whether another engine is advised.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::node::Member;
use quorate_base::types::{NodeId, engine_advice};
use quorate_client::Admin;
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::RelayedNodes;

/// The storage engines of the nodes that answer.
pub(crate) async fn engines_of(
    admin: &Admin,
    members: &[&Member],
    each: Duration,
) -> BTreeMap<NodeId, String> {
    let answers = join_all(members.iter().map(|member| admin.engine_of(&member.client_address, each))).await;
    members.iter().zip(answers).filter_map(|(member, answer)| Some((member.id, answer.ok()??))).collect()
}

/// One line for all nodes that are advised to change their engine. Errors are ignored: they only hide the advice.
pub(super) async fn advice(
    admin: &Admin,
    cluster: &ClusterStatus,
    relayed: &RelayedNodes,
    each: Duration,
) -> Option<String> {
    let overview = admin.overview(OverviewQuery { shards: true }, Some(each)).await.ok()?;
    let mut large = engine_advice::large_nodes(&overview);
    // A node that cannot be reached would delay the command a second time.
    large.retain(|member| cluster.nodes.contains_key(&member.id) && !relayed.contains(member.id));
    let engines = engines_of(admin, &large, each).await;
    engine_advice::for_cluster(&overview, &engines)
}
