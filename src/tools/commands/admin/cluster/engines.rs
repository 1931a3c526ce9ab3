//! Asks nodes for their storage engines, and finds out whether another engine is advised: now, or after an import or a
//! restore.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::engine_advice::{self, Growth};
use quorate_base::types::node::Member;
use quorate_base::types::overview::Overview;
use quorate_base::types::{KeyRange, NodeId};
use quorate_client::Admin;
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::{NODE_DEADLINE, RelayedNodes};
use crate::commands::common::context::Context;

/// A forecast is made after each such amount of records. So a smaller import or restore makes no call for it.
const FORECAST_STEP_BYTES: u64 = 16 * 1024 * 1024;

/// Says once, on standard error, that the records of a command may outgrow sled. It asks the cluster at most once. Errors, such as
/// a missing right, only hide the advice.
pub(crate) struct EngineForecast {
    growth: Growth,
    /// With the engines. It is not renewed, or the records that were stored meanwhile would count twice.
    cluster: Option<(Overview, BTreeMap<NodeId, String>)>,
    is_done: bool,
}

impl EngineForecast {
    /// `range` contains the keys of all records.
    pub(crate) fn new(range: KeyRange) -> EngineForecast {
        EngineForecast { growth: Growth { range, bytes: 0 }, cluster: None, is_done: false }
    }

    /// Counts further records, before they are stored.
    pub(crate) async fn add(&mut self, bytes: u64, context: &Context) {
        let steps_before = self.growth.bytes / FORECAST_STEP_BYTES;
        self.growth.bytes = self.growth.bytes.saturating_add(bytes);
        if self.is_done || self.growth.bytes / FORECAST_STEP_BYTES == steps_before || context.is_json() {
            return;
        }

        if self.cluster.is_none() {
            self.cluster = overview_with_engines(context).await;
        }
        let Some((overview, engines)) = &self.cluster else {
            self.is_done = true;
            return;
        };
        if let Some(advice) = engine_advice::after_growth(overview, engines, &self.growth) {
            context.note(&format!("note: {advice}"));
            self.is_done = true;
        }
    }
}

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

async fn overview_with_engines(context: &Context) -> Option<(Overview, BTreeMap<NodeId, String>)> {
    let admin = context.admin().ok()?;
    let each = context.timeout().min(NODE_DEADLINE);
    let overview = admin.overview(OverviewQuery { shards: true }, Some(each)).await.ok()?;

    // A silent node would only delay the command.
    let members: Vec<&Member> = overview
        .nodes
        .iter()
        .filter(|node| !["suspect", "dead"].contains(&node.health.as_str()))
        .map(|node| &node.member)
        .collect();
    let engines = engines_of(&admin, &members, each).await;
    Some((overview, engines))
}
