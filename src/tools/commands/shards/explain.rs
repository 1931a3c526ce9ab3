//! The command `quorate shard explain`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use comfy_table::Table;
use serde_json::{Map, Value as Json, json};

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::inspection::Inspection;
use quorate_base::types::log::RaftRole;
use quorate_base::types::operator::Goal;
use quorate_base::types::overview::{Explained, Finding};
use quorate_base::types::read_replicas::ReadReplicas;
use quorate_base::types::report::ShardReport;
use quorate_base::types::shard::Replica;
use quorate_base::types::{NodeId, ShardId};
use quorate_client::Admin;
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::busiest::{Busiest, listed};
use crate::commands::admin::cluster::{NODE_DEADLINE, ask_nodes};
use crate::commands::admin::crossings::{Border, CrossedShards, Crossings, listed_borders};
use crate::commands::admin::inspections::Inspector;
use crate::commands::admin::nodes::Nodes;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::table;
use crate::commands::common::{render, text};
use crate::commands::shards::target::TargetArgs;

#[derive(Debug, Args)]
#[command(after_help = "\
Shows the shard's last reported state, its rule, and the goals of placement for it, most urgent
first: each goal is reached, in progress, or held back for a reason. LAG is the number of log
entries that a replica lacks. A replica stays on a node that the rule excludes until there is a
suitable one; the goal `follow rule` is held back then.

The busiest keys and prefixes, and the writes that cross a border to another shard, come from a
sample of the requests of the last seconds, so their shares are estimates. Keys that you may not
read are left out.

An argument that looks like a shard ID, such as s5, is one unless --key, --base64 or --hex is given.

Example:
  quorate shard explain s5
  quorate shard explain user/4711
  quorate shard explain --key s5 -o json")]
pub struct ExplainArgs {
    #[command(flatten)]
    target: TargetArgs,
}

pub async fn run(args: ExplainArgs, context: &Context) -> Result<(), Failure> {
    args.target.check()?;
    let admin = context.admin()?;
    let cluster = ask_nodes(&admin, context).await?;
    let shard = args.target.find(&cluster)?;
    let explained = admin.explain(shard, None).await?;
    let read_replicas = read_replicas(&explained, &admin).await?;
    let nodes = Nodes::seen(&cluster);

    let inspections = inspect(shard, &admin, &cluster, context).await;
    let busiest = Busiest::of(inspections.iter().flat_map(|it| &it.shards).map(|(_, sample)| sample));
    let shards = cluster.shards();
    let crossings = Crossings::of(shards.iter().map(|view| &view.shard), &inspections, 1);
    let crossed = crossings.crossed_shards().into_iter().find(|crossed| crossed.contains(shard));

    if context.is_json() {
        let mut object = explained_object(&explained, &read_replicas, &nodes);
        object.insert("busiest_keys".into(), busiest.keys().iter().map(|share| share.json("key")).collect());
        object.insert(
            "busiest_prefixes".into(),
            busiest.prefixes().iter().map(|share| share.json("prefix")).collect(),
        );
        let borders = crossed.iter().flat_map(|crossed| &crossed.borders);
        object.insert("crossed_borders".into(), borders.map(Border::json).collect());
        return context.print_json(object);
    }
    let sampled = sample_lines(&busiest, crossed.as_ref());
    context.environment.print(shown(&explained, &read_replicas, sampled, &nodes))
}

/// Followers answer reads too, and the leader of any other shard can coordinate writes to this one. So all nodes are asked.
/// Errors only hide keys.
async fn inspect(
    shard: ShardId,
    admin: &Admin,
    cluster: &ClusterStatus,
    context: &Context,
) -> Vec<Inspection> {
    if shard == ShardId::PLACEMENT {
        return Vec::new();
    }
    let inspector = Inspector::new(admin, cluster, context.timeout().min(NODE_DEADLINE), context);
    let shards = cluster.shards();
    let own = shards.iter().filter(|view| view.shard.id == shard).flat_map(|view| &view.shard.replicas);
    let nodes: BTreeSet<NodeId> =
        cluster.nodes.keys().copied().chain(own.map(|replica| replica.node)).collect();
    inspector.inspect_answering(nodes.into_iter(), Some(shard)).await.into_values().collect()
}

fn sample_lines(busiest: &Busiest, crossed: Option<&CrossedShards<'_>>) -> Vec<String> {
    let mut lines = Vec::new();
    lines.extend(listed(&busiest.keys()).map(|keys| format!("busiest keys: {keys}")));
    lines.extend(listed(&busiest.prefixes()).map(|prefixes| format!("busiest prefixes: {prefixes}")));

    if let Some(crossed) = crossed {
        lines.push(format!("writes that cross a border: {}", listed_borders(&crossed.borders)));
        lines.extend(crossed.example_text().map(|keys| format!("  for example {keys}")));
        lines.push(
            "  give such keys a common prefix, outside of hash keyspaces; `quorate doctor` shows whether a merge helps".to_owned(),
        );
    }
    lines
}

/// The read replicas of the shard's rule.
async fn read_replicas(explained: &Explained, admin: &Admin) -> Result<Vec<ReadReplicas>, Failure> {
    if explained.shard.shard.id == ShardId::PLACEMENT {
        return Ok(Vec::new());
    }
    Ok(admin.overview(OverviewQuery::default(), None).await?.read_replicas(&explained.rule.prefix))
}

/// The goals that are not reached, with their reasons.
pub(crate) fn findings_held(findings: &[Finding]) -> Vec<String> {
    let open = findings.iter().filter(|found| found.state != IN_ORDER);
    open.map(line).collect()
}

fn line(found: &Finding) -> String {
    format!("{}: {}", Goal::title(&found.aim), found.text)
}

/// The state of a goal that is reached.
const IN_ORDER: &str = "in_order";

/// Explains in one sentence why placement has not reached its goals for a shard.
pub(crate) async fn held_back(admin: &Admin, shard: ShardId, deadline: Duration) -> Result<String, Failure> {
    let explained = admin.explain(shard, Some(deadline)).await?;
    let held = findings_held(&explained.findings);
    Ok(match held.is_empty() {
        true => "placement has nothing to do for this shard".to_owned(),
        false => held.join("; "),
    })
}

fn shown(
    explained: &Explained,
    read_replicas: &[ReadReplicas],
    sampled: Vec<String>,
    nodes: &Nodes,
) -> String {
    let shard = &explained.shard.shard;
    let (start, end) = render::bounds(&shard.range);
    let mut lines = vec![
        format!("{} from {start} to {end}", shard.id),
        format!("epoch   {}.{}", shard.epoch.bounds, shard.epoch.conf),
    ];
    match &explained.shard.report {
        Some(report) => lines.extend(report_lines(explained, report, nodes)),
        None => lines.push("leader  not reported yet".to_owned()),
    }
    lines.extend(sampled);
    let rule = &explained.rule;
    let applies_to = match rule.prefix.is_empty() {
        true => String::new(),
        false => format!(" (for {})", text::shown(&rule.prefix)),
    };
    lines.push(format!("rule    {}{applies_to}", render::rule_sentence(rule, read_replicas)));
    lines.push(String::new());
    lines.push(replica_table(explained, nodes).to_string());
    lines.push(String::new());
    let findings = explained.findings.iter();
    lines.extend(findings.map(|found| nodes.in_text(&line(found))));
    lines.join("\n") + "\n"
}

fn report_lines(explained: &Explained, report: &ShardReport, nodes: &Nodes) -> [String; 3] {
    let mut replicas = explained.shard.shard.replicas.iter();
    let leader = replicas.find(|replica| replica.id == report.leader);
    let leader = leader.map_or("unknown replica".to_owned(), |it| nodes.shown(it.node));
    let (term, led_for) = (report.term, render::seconds(report.led_for));
    let bytes = |bytes| indicatif::HumanBytes(bytes).to_string();
    [
        format!("leader  {leader} for {led_for}, term {term}"),
        format!("size    {}, {}", render::counted(report.size.keys, "key"), bytes(report.size.bytes)),
        format!("load    {} operations/s, {}/s", report.load.operations, bytes(report.load.bytes)),
    ]
}

/// Role and lag of a replica; `None` if they are unknown.
fn role(replica: Replica, report: Option<&ShardReport>) -> (Option<&'static str>, Option<u64>) {
    let Some(report) = report else {
        return (replica.id.is_read_replica().then_some(render::READ_REPLICA), None);
    };
    let mut lags = report.lags.iter();
    let lag = lags.find(|(id, _)| *id == replica.id).map(|(_, lag)| *lag);
    if replica.id == report.leader {
        return (Some(RaftRole::Leader.as_str()), lag.or(Some(0)));
    }
    let role = match report.learners.contains(&replica.id) {
        _ if replica.id.is_read_replica() => render::READ_REPLICA,
        true => RaftRole::Learner.as_str(),
        false => RaftRole::Follower.as_str(),
    };
    (Some(role), lag)
}

fn replica_table(explained: &Explained, nodes: &Nodes) -> Table {
    let mut table = table(&["REPLICA", "NODE", "ROLE", "LAG"]);
    for replica in &explained.shard.shard.replicas {
        let (role, lag) = role(*replica, explained.shard.report.as_ref());
        table.add_row([
            replica.id.to_string(),
            nodes.shown(replica.node),
            role.unwrap_or(render::NONE).to_owned(),
            lag.map_or(render::NONE.to_owned(), |lag| lag.to_string()),
        ]);
    }
    table
}

fn explained_object(
    explained: &Explained,
    read_replicas: &[ReadReplicas],
    nodes: &Nodes,
) -> Map<String, Json> {
    let shard = &explained.shard.shard;
    let report = explained.shard.report.as_ref();
    let mut object = render::shard_object(shard);
    let leader = report.and_then(|report| {
        let mut replicas = shard.replicas.iter();
        replicas.find(|replica| replica.id == report.leader)
    });
    object.insert("leader".into(), leader.map(|leader| leader.node.0).into());
    object.insert("leader_name".into(), leader.and_then(|leader| nodes.name(leader.node)).into());
    if let Some(report) = report {
        object.insert("term".into(), report.term.into());
        object.insert("led_for_s".into(), report.led_for.as_secs().into());
        object.insert("keys".into(), report.size.keys.into());
        object.insert("bytes".into(), report.size.bytes.into());
        let load = json!({ "operations": report.load.operations, "bytes": report.load.bytes });
        object.insert("load_per_s".into(), load);
    }
    let replicas = shard.replicas.iter().map(|replica| {
        let (role, lag) = role(*replica, report);
        json!({ "replica": replica.id.0, "node": replica.node.0, "node_name": nodes.name(replica.node), "role": role, "lag": lag })
    });
    object.insert("replicas".into(), replicas.collect::<Vec<Json>>().into());
    let rule = render::rule_object(&explained.rule, read_replicas);
    object.insert("rule".into(), rule.into());
    let findings = explained.findings.iter();
    let findings =
        findings.map(|found| json!({ "aim": found.aim, "state": found.state, "text": found.text }));
    object.insert("findings".into(), findings.collect::<Vec<Json>>().into());
    object
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn goals_in_order_are_not_listed_as_held() {
        let found = |goal: &str, state: &str, text: &str| Finding {
            aim: goal.to_owned(),
            state: state.to_owned(),
            text: text.to_owned(),
            reason: String::new(),
            obstacle: None,
        };
        let findings = [found("repair", "in_order", "in order"), found("vacate", "held", "held: no node")];
        assert_eq!(findings_held(&findings), ["empty node: held: no node"]);
    }
}
