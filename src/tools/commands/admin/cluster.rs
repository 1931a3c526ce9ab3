//! Commands for the whole cluster and for health checks: status, health.

mod engines;
pub(crate) mod groups;
mod relayed;
mod survey;

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use comfy_table::Table;
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use quorate_api::error::Error;
use quorate_api::standby_record::Closure;
use quorate_api::wire::request::{GroupStatus, NodeStatus};
use quorate_base::types::inspection::Inspection;
use quorate_base::types::log::RaftRole;
use quorate_base::types::node_condition::NodeCondition;
use quorate_base::types::{GroupId, NodeId};
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::groups::{GroupView, Groups, leaderless, outage, without_majority};
use crate::commands::admin::inspections::{Inspector, condition_of};
use crate::commands::admin::nodes::Nodes;
use crate::commands::common::context::Context;
use crate::commands::common::failure::{Failure, Retry};
use crate::commands::common::render::{self, counted, table};
use crate::standby::{closing, reading};

pub(crate) use engines::{EngineForecast, engines_of};
pub(crate) use relayed::RelayedNodes;
pub(crate) use survey::{answering_addresses, ask_nodes, ask_nodes_directly, survey};

/// Time limit for the request to each node, so that a stopped node does not delay the command for long.
pub(crate) const NODE_DEADLINE: Duration = Duration::from_secs(2);
/// A disk that is full later is not mentioned.
const FORECAST_DAYS_MAX: u64 = 60;
/// Interval between two requests of `status --wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Time limits for explaining a failure: of each request, and of all. The command has already used its own time.
const EXPLAIN_DEADLINE: Duration = Duration::from_millis(500);
const EXPLAIN_MAX: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
#[command(after_help = "\
Exits with 0 if every group has a leader, with 1 if one has none, and with 2 if no node answers.
A leader that has lost its majority does not count, and has the role isolated. It is enough that one
node can be reached. With users, the state `refuses puts` is shown from the level view on.

Example:
  quorate status
  quorate status --wait 30 --endpoints n1:7400,n2:7400,n3:7400")]
pub struct StatusArgs {
    /// Wait up to this many seconds until every group has a leader
    #[arg(long, value_name = "SECONDS", default_value_t = 0)]
    wait: u64,
}

/// Prints nodes and groups. Fails if a group has no leader.
pub async fn status(args: StatusArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let each = context.timeout().min(NODE_DEADLINE);
    let end = Instant::now() + Duration::from_secs(args.wait);
    loop {
        // With `--wait`, this loop repeats the question.
        let mut cluster = if args.wait == 0 {
            ask_nodes_directly(&admin, context).await
        } else {
            admin.cluster(each).await
        };
        let mut relayed = RelayedNodes::default();
        if let Ok(cluster) = &mut cluster {
            relayed = RelayedNodes::ask(&admin, cluster, context).await;
        }

        let seen = async { survey(cluster?, each, context).await }.await;
        if is_final(&seen) || Instant::now() + POLL_INTERVAL > end {
            let (cluster, groups) = seen?;
            let source = match leaderless(&groups) {
                None => reading::source_of(&admin).await,
                Some(_) => None,
            };
            let inspector = Inspector::new(&admin, &cluster, each, context);
            let inspections = inspector.inspect_answering(cluster.nodes.keys().copied(), None).await;
            let role = Role { source, closure: closing::closure_in(inspections.values()) };
            print_status(
                &cluster,
                &conditions_of(&cluster, &inspections),
                &relayed,
                &groups,
                &role,
                context,
            )?;
            // Not for scripts: with JSON, standard error is for the error object.
            if !context.is_json()
                && leaderless(&groups).is_none()
                && let Some(advice) = engines::advice(&admin, &cluster, &relayed, each).await
            {
                context.environment.notify(format!("note: {advice}"));
            }
            let failed = |why| Err(Failure::error(why).with_kind("NO_LEADER"));
            return unhealthy(&cluster, &groups).map_or(Ok(()), failed);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// For the nodes that have answered.
type Conditions = BTreeMap<NodeId, NodeCondition>;

fn conditions_of(cluster: &ClusterStatus, inspections: &BTreeMap<NodeId, Inspection>) -> Conditions {
    cluster.nodes.keys().map(|&node| (node, condition_of(node, cluster, inspections.get(&node)))).collect()
}

/// Why a cluster refuses clients, if it does.
struct Role {
    /// Set for a standby.
    source: Option<String>,
    closure: Option<Closure>,
}

impl Role {
    /// What follows the id of the cluster.
    fn remark(&self) -> String {
        const REFUSAL: &str = "it refuses writes, and all reads except follower reads";
        match (&self.closure, &self.source) {
            (Some(closure), _) => {
                format!(", {}: {REFUSAL}\n{}", closing::state_of(closure), closing::advice_for(closure))
            }
            (None, Some(source)) => format!(", a standby of cluster {source}: {REFUSAL}"),
            (None, None) => String::new(),
        }
    }
}

type LoadedGroups = Result<(ClusterStatus, Groups), Failure>;

/// Whether waiting for a better result is unnecessary or useless.
fn is_final(seen: &LoadedGroups) -> bool {
    match seen {
        Ok((_, groups)) => leaderless(groups).is_none(),
        Err(failure) => failure.retry == Some(Retry::AfterChange),
    }
}

/// Adds to the error of a command that the cluster has an outage, if that can be the cause. The error itself names only
/// the last attempt.
pub async fn explain_failure(mut failure: Failure, context: &Context) -> Failure {
    if !["UNAVAILABLE", "TIMEOUT", "NOT_LEADER", "UNKNOWN_OUTCOME"].contains(&failure.kind) {
        return failure;
    }
    let Ok(admin) = context.admin() else {
        return failure;
    };
    let each = context.timeout().min(EXPLAIN_DEADLINE);
    let seen = async { survey(admin.cluster(each).await?, each, context).await };
    if let Ok(Ok((cluster, groups))) = tokio::time::timeout(EXPLAIN_MAX, seen).await
        && let Some(outage) = outage(&cluster, &groups)
    {
        failure.message = failure.message.map(|message| format!("{message}\n{outage}"));
    }
    failure
}

/// Why the cluster is unhealthy, in one sentence; `None` if every group has a leader.
fn unhealthy(cluster: &ClusterStatus, groups: &Groups) -> Option<String> {
    let leaderless = leaderless(groups)?;
    Some(match outage(cluster, groups) {
        Some(outage) => format!("{leaderless}; {outage}"),
        None => leaderless,
    })
}

/// The first line of the status.
fn summary(cluster: &ClusterStatus, conditions: &Conditions, groups: &Groups) -> String {
    let leaders = unhealthy(cluster, groups).unwrap_or_else(|| "every group has a leader".to_owned());
    let full: Vec<NodeId> =
        conditions.keys().copied().filter(|node| conditions[node] == NodeCondition::RefusesPuts).collect();
    if full.is_empty() {
        return leaders;
    }
    format!(
        "{leaders}; too little disk space for puts on {}, see `quorate doctor`",
        Nodes::seen(cluster).all_shown(&full)
    )
}

fn print_status(
    cluster: &ClusterStatus,
    conditions: &Conditions,
    relayed: &RelayedNodes,
    groups: &Groups,
    role: &Role,
    context: &Context,
) -> Result<(), Failure> {
    if context.is_json() {
        let mut object = status_json(cluster, conditions, relayed, groups);
        if let Some(source) = &role.source {
            object["standby_of"] = source.as_str().into();
        }
        if let Some(closure) = &role.closure {
            object["closed_for"] = closure.standby.as_str().into();
        }
        return context.print_json(object);
    }
    context.environment.print(format!("{}\n", summary(cluster, conditions, groups)))?;
    if let Some(status) = cluster.nodes.values().next() {
        context.environment.print(format!("cluster {}{}\n\n", status.cluster, role.remark()))?;
    }
    context.environment.print(format!("{}\n\n", node_table(cluster, conditions)))?;
    context.environment.print(format!("{}\n", group_table(groups, &Nodes::seen(cluster))))?;
    for status in cluster.nodes.values() {
        if let Some(days) = status
            .disk_full_in_s
            .map(|seconds| seconds.div_ceil(86_400))
            .filter(|days| *days <= FORECAST_DAYS_MAX)
        {
            context.environment.print(format!(
                "{}: disk full in {}\n",
                status.member.name,
                counted(days, "day")
            ))?;
        }
    }
    if let Some(warning) = groups::two_voters(cluster, groups) {
        context.environment.notify(format!("warning: {warning}"));
    }
    relayed.notify(context);
    let is_silent_member =
        |address: &str| cluster.silent.values().any(|(member, _)| member.client_address == address);
    for (address, error) in cluster.unreachable.iter().filter(|(address, _)| !is_silent_member(address)) {
        context.environment.notify(format!("{address}: {error}"));
    }
    for (member, error) in cluster.silent.values() {
        let address = &member.client_address;
        context.environment.notify(format!("{} at {address}: {error}", member.name));
    }
    Ok(())
}

fn node_table(cluster: &ClusterStatus, conditions: &Conditions) -> Table {
    let mut table = table(&["NODE", "NAME", "CLIENTS", "NODES", "STATE", "UP", "FREE", "VERSION"]);
    for (id, status) in &cluster.nodes {
        let member = &status.member;
        table.add_row([
            id.to_string(),
            member.name.clone(),
            member.client_address.clone(),
            member.node_address.clone(),
            conditions[id].as_str().to_owned(),
            humantime::format_duration(Duration::from_secs(status.uptime_s)).to_string(),
            free_space(status).map_or("unknown".to_owned(), |free| indicatif::HumanBytes(free).to_string()),
            status.version.clone(),
        ]);
    }
    for (id, (member, _)) in &cluster.silent {
        table.add_row([
            id.to_string(),
            member.name.clone(),
            member.client_address.clone(),
            member.node_address.clone(),
            NodeCondition::NoAnswer.as_str().to_owned(),
        ]);
    }
    table
}

fn group_table(groups: &Groups, nodes: &Nodes) -> Table {
    let mut table = table(&["GROUP", "LEADER", "TERM", "NODE", "REPLICA", "ROLE", "APPLIED", "LAG", "LOG"]);
    for (group, view) in groups {
        for (node, seen) in &view.replicas {
            table.add_row([
                group.to_string(),
                view.leader().map_or("none".to_string(), |leader| nodes.shown(leader)),
                seen.term.to_string(),
                nodes.shown(*node),
                seen.replica.to_string(),
                shown_role(view, *node, seen).to_owned(),
                seen.applied_index.to_string(),
                view.last_index.saturating_sub(seen.applied_index).to_string(),
                match seen.purged_index < seen.last_index {
                    true => format!("{}..{}", seen.purged_index + 1, seen.last_index),
                    false => "empty".to_owned(),
                },
            ]);
        }
    }
    table
}

/// A leader keeps its role when it has lost its majority, or does not know its successor yet.
fn shown_role<'a>(view: &GroupView, node: NodeId, seen: &'a GroupStatus) -> &'a str {
    if seen.has_role(RaftRole::Leader) && view.leader() != Some(node) {
        return "isolated";
    }
    render::role(seen.replica, &seen.role)
}

fn status_json(
    cluster: &ClusterStatus,
    conditions: &Conditions,
    relayed: &RelayedNodes,
    groups: &Groups,
) -> Json {
    let answered =
        cluster.nodes.values().map(|status| node_json(status, conditions[&status.member.id], relayed));
    let silent = cluster.silent.iter().map(|(id, (member, error))| {
        json!({
            "id": id.0,
            "name": member.name,
            "client_address": member.client_address,
            "node_address": member.node_address,
            "state": NodeCondition::NoAnswer.as_str(),
            "error": error.to_string(),
        })
    });
    let id = cluster.nodes.values().next().map(|status| status.cluster.to_string());
    let nodes = Nodes::seen(cluster);
    json!({
        "cluster": id,
        "healthy": leaderless(groups).is_none(),
        "without_majority": without_majority(cluster, groups),
        "nodes": answered.chain(silent).collect::<Vec<Json>>(),
        "groups": groups.iter().map(|(id, view)| group_json(*id, view, &nodes)).collect::<Vec<Json>>(),
    })
}

fn node_json(status: &NodeStatus, condition: NodeCondition, relayed: &RelayedNodes) -> Json {
    json!({
        "id": status.member.id.0,
        "name": status.member.name,
        "client_address": status.member.client_address,
        "node_address": status.member.node_address,
        "version": status.version,
        "uptime_s": status.uptime_s,
        "ready": status.ready,
        "state": condition.as_str(),
        "relayed": relayed.contains(status.member.id),
        "free_bytes": free_space(status),
        "disk_full_in_s": status.disk_full_in_s,
    })
}

/// The free disk space of a node; `None` before it has checked its disk.
fn free_space(status: &NodeStatus) -> Option<u64> {
    (status.free_bytes != u64::MAX).then_some(status.free_bytes)
}

fn group_json(group: GroupId, view: &GroupView, nodes: &Nodes) -> Json {
    let replicas = view.replicas.iter().map(|(node, seen)| {
        json!({
            "node": node.0,
            "node_name": nodes.name(*node),
            "replica": seen.replica.0,
            "role": render::role(seen.replica, &seen.role),
            "leader": seen.leader.map(|leader| leader.0),
            "term": seen.term,
            "last_index": seen.last_index,
            "applied_index": seen.applied_index,
            "purged_index": seen.purged_index,
            "lag": view.last_index.saturating_sub(seen.applied_index),
            "state_hash": seen.state_hash.map(|hash| format!("{hash:016x}")),
        })
    });
    json!({
        "group": group.to_string(),
        "leader": view.leader().map(|leader| leader.0),
        "leader_name": view.leader().and_then(|leader| nodes.name(leader)),
        "term": view.term,
        "replicas": replicas.collect::<Vec<Json>>(),
    })
}

#[derive(Debug, Args)]
#[command(after_help = "\
Checks only the first of --endpoints, without credentials. Exits with 0 if the node is ready, with 1
if it is not, and with 2 if it does not answer.

Example:
  quorate health --timeout 1s")]
pub struct HealthArgs {}

/// Fails if the node is not ready.
pub async fn health(_args: HealthArgs, context: &Context) -> Result<(), Failure> {
    let deadline = context.global.timeout.unwrap_or(NODE_DEADLINE);
    let endpoints = context.endpoints();
    let Some(endpoint) = endpoints.first() else {
        return Err(Error::invalid("endpoints", "must contain a node").into());
    };
    let admin = context.admin()?;
    if !admin.is_ready(endpoint, deadline).await? {
        return Err(Failure::error(format!("{endpoint} is not ready")).with_kind("NOT_READY"));
    }
    let mut object = json!({ "ready": true });
    // Only known callers learn the name.
    if context.is_json()
        && let Ok(status) = admin.status_of(endpoint, deadline).await
    {
        object["name"] = status.member.name.into();
    }
    context.print_result(object, "ready")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_ends_at_errors_that_need_a_change() {
        let is_final = |error: Error| is_final(&Err(error.into()));
        assert!(!is_final(Error::unavailable("n1", "it is starting")));
        assert!(is_final(Error::Unauthenticated { reason: "this port requires TLS".into() }));
        assert!(is_final(Error::invalid("address", "this is the port for other nodes")));
    }
}
