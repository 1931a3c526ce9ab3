//! Commands for the whole cluster and for health checks: status, health.

use std::collections::BTreeMap;
use std::time::Duration;

use clap::Args;
use comfy_table::{ContentArrangement, Table, presets};
use serde_json::{Value as Json, json};
use tokio::time::Instant;

use crate::client::admin::ClusterStatus;
use crate::client::kv::ReadOptions;
use crate::client::{Admin, Kv};
use crate::commands::common::context::Context;
use crate::commands::common::failure::{Failure, Retry};
use crate::commands::common::render::counted;
use crate::error::Error;
use crate::standby::reading;
use crate::types::{GroupId, Key, NodeId};
use crate::wire::request::{GroupStatus, NodeStatus};

/// Time limit for the request to each node, so that a stopped node does not delay the command for long.
pub(crate) const NODE_DEADLINE: Duration = Duration::from_secs(2);
/// A disk that is full later is not mentioned.
const FORECAST_DAYS_MAX: u64 = 60;
/// Interval between two requests of `status --wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The role of a leading replica.
pub(crate) const LEADER: &str = "leader";

#[derive(Debug, Args)]
#[command(after_help = "\
Exits with 0 if every group has a leader, with 1 if one has none, and with 2 if no node answers.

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
    let kv = context.kv()?;
    let each = context.timeout().min(NODE_DEADLINE);
    let end = Instant::now() + Duration::from_secs(args.wait);
    loop {
        let seen = load_groups(&admin, &kv, each).await;
        if is_final(&seen) || Instant::now() + POLL_INTERVAL > end {
            let (cluster, groups) = seen?;
            let source = match leaderless(&groups) {
                None => reading::source_of(&admin).await,
                Some(_) => None,
            };
            print_status(&cluster, &groups, source, context)?;
            let unhealthy = |why| Err(Failure::error(why).with_kind("NO_LEADER"));
            return leaderless(&groups).map_or(Ok(()), unhealthy);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

type LoadedGroups = Result<(ClusterStatus, BTreeMap<GroupId, GroupView>), Failure>;

/// Whether waiting for a better result is unnecessary or useless.
fn is_final(seen: &LoadedGroups) -> bool {
    match seen {
        Ok((_, groups)) => leaderless(groups).is_none(),
        Err(failure) => failure.retry == Some(Retry::AfterChange),
    }
}

async fn load_groups(admin: &Admin, kv: &Kv, each: Duration) -> LoadedGroups {
    let cluster = admin.cluster(each).await?;
    let mut groups = view_groups(&cluster);
    for group in groups.values_mut() {
        if let (Leadership::Reported(node), Some(probe)) = (group.leadership, &group.probe) {
            let options = ReadOptions { deadline: Some(each), ..ReadOptions::default() };
            let answer = kv.get(probe.clone(), options).await;
            group.leadership = match answer {
                Ok(_) => Leadership::Confirmed(node),
                // The caller may not read the shard, so the report of the other replicas counts.
                Err(Error::PermissionDenied { .. }) => Leadership::Reported(node),
                Err(_) => Leadership::None,
            };
        }
    }
    Ok((cluster, groups))
}

/// The leader of a group, as seen from outside.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Leadership {
    /// The node reports that it leads, or a read through it succeeded.
    Confirmed(NodeId),
    /// Other replicas report this leader, but the node does not answer.
    Reported(NodeId),
    /// There is no leader.
    None,
}

/// The state of one group, combined from the reports of all nodes.
#[derive(Debug, Clone, PartialEq)]
struct GroupView {
    leadership: Leadership,
    term: u64,
    /// The highest log index of all replicas. Lag is relative to it.
    last_index: u64,
    /// A key in the shard. A successful read of it proves that there is a leader.
    probe: Option<Key>,
    replicas: Vec<(NodeId, GroupStatus)>,
}

fn view_groups(cluster: &ClusterStatus) -> BTreeMap<GroupId, GroupView> {
    let mut reports: BTreeMap<GroupId, Vec<(NodeId, GroupStatus)>> = BTreeMap::new();
    for (node, status) in &cluster.nodes {
        for group in &status.groups {
            let replicas = reports.entry(group.group).or_default();
            replicas.push((*node, group.clone()));
        }
    }
    let views = reports.into_iter().map(|(group, replicas)| {
        let term = replicas.iter().map(|(_, seen)| seen.term).max();
        let last_index = replicas.iter().map(|(_, seen)| seen.last_index).max();
        let probe = replicas.iter().find_map(|(_, seen)| {
            let shard = seen.shard.as_ref()?;
            let start = shard.range.start.clone();
            Some(if start.is_empty() { Key::from_static(&[0]) } else { start })
        });
        let view = GroupView {
            leadership: leadership(&replicas, term.unwrap_or(0), cluster),
            term: term.unwrap_or(0),
            last_index: last_index.unwrap_or(0),
            probe,
            replicas,
        };
        (group, view)
    });
    views.collect()
}

/// Only the newest term counts: a partitioned leader may not know that it was replaced.
fn leadership(replicas: &[(NodeId, GroupStatus)], term: u64, cluster: &ClusterStatus) -> Leadership {
    let newest = || replicas.iter().filter(|(_, seen)| seen.term == term);
    if let Some((node, _)) = newest().find(|(_, seen)| seen.role == LEADER) {
        return Leadership::Confirmed(*node);
    }
    let named = newest().find_map(|(_, seen)| seen.leader);
    match named {
        Some(node) if !cluster.nodes.contains_key(&node) => Leadership::Reported(node),
        _ => Leadership::None,
    }
}

/// Why the cluster is unhealthy, or `None` if every group has a leader.
fn leaderless(groups: &BTreeMap<GroupId, GroupView>) -> Option<String> {
    if groups.is_empty() {
        return Some("the cluster has no groups yet: it is still forming".to_string());
    }
    let without = groups.iter().filter(|(_, view)| view.leadership == Leadership::None);
    let without: Vec<String> = without.map(|(group, _)| group.to_string()).collect();
    (!without.is_empty()).then(|| format!("no leader: {}", without.join(", ")))
}

fn print_status(
    cluster: &ClusterStatus,
    groups: &BTreeMap<GroupId, GroupView>,
    source: Option<String>,
    context: &Context,
) -> Result<(), Failure> {
    if context.is_json() {
        let mut object = status_json(cluster, groups);
        if let Some(source) = source {
            object["standby_of"] = source.into();
        }
        return context.print_json(object);
    }
    let summary = leaderless(groups).unwrap_or_else(|| "every group has a leader".to_owned());
    context.environment.print(format!("{summary}\n"))?;
    if let Some(status) = cluster.nodes.values().next() {
        let role = source.map(|source| format!(", a standby of cluster {source}: it refuses writes"));
        context.environment.print(format!("cluster {}{}\n\n", status.cluster, role.unwrap_or_default()))?;
    }
    context.environment.print(format!("{}\n\n", node_table(cluster)))?;
    context.environment.print(format!("{}\n", group_table(groups)))?;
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
    for (address, error) in &cluster.unreachable {
        context.environment.notify(format!("{address}: {error}"));
    }
    for (member, error) in cluster.silent.values() {
        let address = &member.client_address;
        context.environment.notify(format!("{} at {address}: {error}", member.name));
    }
    Ok(())
}

/// A table without borders, so that tools such as awk can read it.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_preset(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(header);
    table
}

fn node_table(cluster: &ClusterStatus) -> Table {
    let mut table = table(&["NODE", "NAME", "CLIENTS", "NODES", "STATE", "UP", "FREE", "VERSION"]);
    for (id, status) in &cluster.nodes {
        let member = &status.member;
        table.add_row([
            id.to_string(),
            member.name.clone(),
            member.client_address.clone(),
            member.node_address.clone(),
            if status.ready { "ready" } else { "not ready" }.to_string(),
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
            "no answer".to_string(),
        ]);
    }
    table
}

fn group_table(groups: &BTreeMap<GroupId, GroupView>) -> Table {
    let mut table = table(&["GROUP", "LEADER", "TERM", "NODE", "REPLICA", "ROLE", "APPLIED", "LAG", "LOG"]);
    for (group, view) in groups {
        for (node, seen) in &view.replicas {
            table.add_row([
                group.to_string(),
                leader_of(view).map_or("none".to_string(), |leader| leader.to_string()),
                seen.term.to_string(),
                node.to_string(),
                seen.replica.to_string(),
                seen.role.clone(),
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

fn leader_of(view: &GroupView) -> Option<NodeId> {
    match view.leadership {
        Leadership::Confirmed(node) | Leadership::Reported(node) => Some(node),
        Leadership::None => None,
    }
}

fn status_json(cluster: &ClusterStatus, groups: &BTreeMap<GroupId, GroupView>) -> Json {
    let answered = cluster.nodes.values().map(node_json);
    let silent = cluster.silent.iter().map(|(id, (member, error))| {
        json!({
            "id": id.0,
            "name": member.name,
            "client_address": member.client_address,
            "node_address": member.node_address,
            "error": error.to_string(),
        })
    });
    let id = cluster.nodes.values().next().map(|status| status.cluster.to_string());
    json!({
        "cluster": id,
        "healthy": leaderless(groups).is_none(),
        "nodes": answered.chain(silent).collect::<Vec<Json>>(),
        "groups": groups.iter().map(|(id, view)| group_json(*id, view)).collect::<Vec<Json>>(),
    })
}

fn node_json(status: &NodeStatus) -> Json {
    json!({
        "id": status.member.id.0,
        "name": status.member.name,
        "client_address": status.member.client_address,
        "node_address": status.member.node_address,
        "version": status.version,
        "uptime_s": status.uptime_s,
        "ready": status.ready,
        "free_bytes": free_space(status),
        "disk_full_in_s": status.disk_full_in_s,
    })
}

/// The free disk space of a node; `None` before it has checked its disk.
fn free_space(status: &NodeStatus) -> Option<u64> {
    (status.free_bytes != u64::MAX).then_some(status.free_bytes)
}

fn group_json(group: GroupId, view: &GroupView) -> Json {
    let replicas = view.replicas.iter().map(|(node, seen)| {
        json!({
            "node": node.0,
            "replica": seen.replica.0,
            "role": seen.role,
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
        "leader": leader_of(view).map(|leader| leader.0),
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
    use crate::types::node::Member;
    use crate::types::{ClusterId, Incarnation, ReplicaId};

    /// A node's report about the placement group: node, role, term, known leader.
    type Report = (u64, &'static str, u64, Option<u64>);

    fn cluster(reports: &[Report]) -> ClusterStatus {
        let nodes = reports.iter().map(|(id, role, term, leader)| {
            let member = Member {
                id: NodeId(*id),
                incarnation: Incarnation([0; 16]),
                name: format!("n{id}"),
                node_address: String::new(),
                client_address: String::new(),
            };
            let group = GroupStatus {
                group: GroupId::Placement,
                replica: ReplicaId(*id),
                role: (*role).to_string(),
                leader: leader.map(NodeId),
                term: *term,
                last_index: 9,
                applied_index: 9,
                purged_index: 0,
                shard: None,
                state_hash: None,
            };
            let status = NodeStatus {
                cluster: ClusterId([0; 16]),
                member,
                version: String::new(),
                uptime_s: 0,
                ready: true,
                free_bytes: 0,
                disk_full_in_s: None,
                groups: vec![group],
                members: Vec::new(),
            };
            (NodeId(*id), status)
        });
        ClusterStatus { nodes: nodes.collect(), silent: BTreeMap::new(), unreachable: BTreeMap::new() }
    }

    fn check(reports: &[Report], expected: Leadership) {
        let views = view_groups(&cluster(reports));
        assert_eq!(views[&GroupId::Placement].leadership, expected, "{reports:?}");
    }

    #[test]
    fn the_leader_is_the_one_of_the_newest_term() {
        let led = Leadership::Confirmed(NodeId(1));
        check(&[(1, "leader", 3, Some(1)), (2, "follower", 3, Some(1))], led);
        check(&[(1, "leader", 3, Some(1)), (2, "candidate", 4, None)], Leadership::None);
        check(&[(2, "follower", 3, Some(1)), (3, "follower", 3, Some(1))], Leadership::Reported(NodeId(1)));
        check(&[(1, "follower", 3, None), (2, "follower", 3, Some(1))], Leadership::None);
        check(&[(1, "follower", 3, None)], Leadership::None);
    }

    #[test]
    fn waiting_ends_at_errors_that_need_a_change() {
        let is_final = |error: Error| is_final(&Err(error.into()));
        assert!(!is_final(Error::unavailable("n1", "it is starting")));
        assert!(is_final(Error::Unauthenticated { reason: "this port requires TLS".into() }));
        assert!(is_final(Error::invalid("address", "this is the port for other nodes")));
    }

    #[test]
    fn a_cluster_without_groups_is_unhealthy() {
        assert!(leaderless(&BTreeMap::new()).is_some());
    }
}
