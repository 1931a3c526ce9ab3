//! Commands that change the administrative state of a node: drain, decommission, remove, recommission.
//!
//! After a change of its leader, placement may not have received all reports yet and counts too few replicas.
//! Therefore the nodes confirm the result before a command succeeds.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::access::Level;
use quorate_base::types::node::Duty;
use quorate_base::types::overview::{Arrangement, Overview};
use quorate_base::types::{NodeId, ShardId};
use quorate_client::Admin;

use crate::commands::admin::access;
use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::admin::nodes::{NodeArgs, Nodes};
use crate::commands::common::context::Context;
use crate::commands::common::copy_progress;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Countdown;
use crate::commands::common::waiting::Waiting;
use crate::commands::members::evacuation;
use crate::commands::members::evacuation::{Evacuation, STANDSTILL, Standstill, is_moving_off};
use crate::commands::members::lack::Lack;
use crate::commands::shards::{explain, manual_operators};

#[derive(Debug, Args)]
#[command(after_help = "\
Use it before a restart or an upgrade, and `node recommission` afterwards. The node transfers the
leadership of its shards and gets no new replicas; its replicas stay. Waits until the node leads no
shard. Without progress for 10 s, it prints the reason. Ctrl-C ends only the waiting.

Example:
  quorate node drain n4
  quorate node drain n4 --no-wait")]
pub struct DrainArgs {
    #[command(flatten)]
    which: Which,
    /// Return when the request is recorded, without waiting for its end
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Moves all replicas of the node to others and waits until it can be stopped safely. Without progress
for 10 s, it prints the reason. Ctrl-C ends only the waiting. Then stop the node: 30 s later it is
removed from the cluster.

As many nodes must remain as the placement rules have replicas. To keep only one or two nodes, give
every rule one replica: `quorate rule set '' --replicas 1`. Two nodes survive no failure.

It also works for a dead node. The command exits with 1 if neither the node nor placement says
whether it still has a replica of the placement group.

Several nodes are emptied together, so that no replica moves from one of them to another. The
command prints one line or JSON object for each node.

Example:
  quorate node decommission n4
  quorate node decommission n4 n5 --if-exists --no-wait")]
pub struct DecommissionArgs {
    #[command(flatten)]
    which: Several,
    /// Return when the request is recorded, without waiting for its end
    #[arg(long)]
    no_wait: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Use it for a node that will not return. Its replicas must have been replaced, which happens after
`replace_after` (5 min) or at once with `node decommission`. Otherwise, or if the node still
answers, the command changes nothing and prints what the node has.

The ID of the node is never used again. If the node returns, it stops with an error: start it with
an empty data directory and --join to add it as a new node.

Example:
  quorate node remove n4")]
pub struct RemoveArgs {
    #[command(flatten)]
    which: Which,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Reverts `node drain` and `node decommission`: the node may lead and get replicas again. Placement
moves leaders and replicas to it as needed for balance.

Example:
  quorate node recommission n4")]
pub struct RecommissionArgs {
    #[command(flatten)]
    which: Several,
}

#[derive(Debug, Args)]
struct Which {
    /// Name or ID of the node, such as n4
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    by: NodeArgs,
}

#[derive(Debug, Args)]
struct Several {
    /// Names or IDs of the nodes, such as n4. A name selects all nodes that have it
    #[arg(value_name = "NODE", required = true)]
    nodes: Vec<String>,
    #[command(flatten)]
    by: NodeArgs,
    /// Skip nodes that do not exist
    #[arg(long)]
    if_exists: bool,
}

/// Moves all leaders off a node.
pub async fn drain(args: DrainArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let members = members(&admin).await?;
    let node = members.find(&args.which.node, args.which.by)?;
    let name = members.shown(node);

    let set = admin.arrange(Arrangement::SetDuty { node, duty: Duty::Drain }, None).await;
    set.map_err(|error| members.in_error(error))?;
    if args.no_wait {
        return print_recorded(node, Duty::Drain, &format!("draining {name}"), context);
    }
    let done = wait(node, &[node], &members, Evacuation::Drain, context).await?;
    if done.leads_placement {
        let transfer = context.command("shard transfer-leader placement", &[]);
        context
            .environment
            .notify(format!("{name} still leads the placement group; to transfer it: {transfer}"));
    }
    let object = json!({ "node": node.0, "duty": Duty::Drain.as_str(), "leaders": 0 });
    context.print_result(object, &format!("{name} is drained: it leads no shards"))
}

/// Moves all leaders and replicas off nodes.
pub async fn decommission(args: DecommissionArgs, context: &Context) -> Result<(), Failure> {
    let members = members(&context.admin()?).await?;
    let nodes = set_duties(&args.which, Duty::Leave, &members, context).await?;
    for &node in &nodes {
        if args.no_wait {
            print_recorded(node, Duty::Leave, &format!("decommissioning {}", members.shown(node)), context)?;
        } else {
            await_decommission(node, &nodes, &members, context).await?;
        }
    }
    Ok(())
}

async fn await_decommission(
    node: NodeId,
    all: &[NodeId],
    members: &Nodes,
    context: &Context,
) -> Result<(), Failure> {
    let name = members.shown(node);
    let done = wait(node, all, members, Evacuation::Decommission, context).await?;
    if !done.is_known {
        return Err(Failure::error(format!(
            "{name} does not answer: it has no replicas of shards, but may still have one of the placement group; \
             repeat the command"
        )));
    }
    let duty = Duty::Leave.as_str();
    let object = json!({ "node": node.0, "duty": duty, "leaders": 0, "replicas": 0, "safe": true });
    let line = format!("{name} is decommissioned: it is safe to stop it and delete its data");
    context.print_result(object, &line)?;
    advise_on_certificate(&name, context);
    Ok(())
}

fn advise_on_certificate(name: &str, context: &Context) {
    if context.global.tls_dir.is_some() {
        context.environment.notify(format!(
            "delete the certificate of {name} too: its holder can do everything in the cluster until it expires"
        ));
    }
}

pub async fn recommission(args: RecommissionArgs, context: &Context) -> Result<(), Failure> {
    let members = members(&context.admin()?).await?;
    for node in set_duties(&args.which, Duty::Serve, &members, context).await? {
        print_recorded(node, Duty::Serve, &format!("{} is back in service", members.shown(node)), context)?;
    }
    Ok(())
}

/// Removes a dead node from the cluster.
pub async fn remove(args: RemoveArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let members = members(&admin).await?;
    let node = members.find(&args.which.node, args.which.by)?;
    let name = members.shown(node);

    let arrangement = Arrangement::RemoveNode { node };
    admin.arrange(arrangement, None).await.map_err(|error| members.in_error(error))?;
    let object = json!({ "node": node.0, "removed": true });
    context.print_result(object, &format!("{name} was removed from the cluster"))?;
    advise_on_certificate(&name, context);
    Ok(())
}

fn print_recorded(node: NodeId, duty: Duty, line: &str, context: &Context) -> Result<(), Failure> {
    let object = json!({ "node": node.0, "duty": duty.to_string() });
    context.print_result(object, line)
}

/// Records the administrative state, and returns the ids of the nodes. Changes nothing unless all nodes are found.
async fn set_duties(
    which: &Several,
    duty: Duty,
    members: &Nodes,
    context: &Context,
) -> Result<Vec<NodeId>, Failure> {
    let admin = context.admin()?;
    let mut nodes = Vec::new();
    for word in &which.nodes {
        match which.if_exists && members.lacks(word, which.by) {
            true => context.environment.notify(format!("node {word} does not exist; skipped")),
            false => nodes.extend(members.find_all(word, which.by)?),
        }
    }
    nodes.sort();
    nodes.dedup();

    for (done, &node) in nodes.iter().enumerate() {
        let set = admin.arrange(Arrangement::SetDuty { node, duty }, None).await;
        set.map_err(|error| match done {
            0 => members.in_error(error),
            _ => members.in_error(error).with_context(format!(
                "the duty of {} is now {duty}; {}",
                members.all_shown(&nodes[..done]),
                members.shown(node)
            )),
        })?;
    }
    Ok(nodes)
}

/// Placement answers requests for unknown nodes only after a delay, so nodes are looked up first.
async fn members(admin: &Admin) -> Result<Nodes, Failure> {
    let overview = admin.overview(OverviewQuery::default(), None).await;
    Ok(Nodes::listed(&overview.map_err(access::needs(Level::Operate))?))
}

/// The result of waiting.
struct Done {
    leads_placement: bool,
    /// Whether the placement group certainly has no replica on the node.
    is_known: bool,
}

/// Waits for one of `all` nodes that the command evacuates.
async fn wait(
    node: NodeId,
    all: &[NodeId],
    members: &Nodes,
    evacuation: Evacuation,
    context: &Context,
) -> Result<Done, Failure> {
    let admin = context.admin()?;
    let cancel = context.command(&format!("node recommission {}", members.arguments(all)), &[]);
    let in_force =
        format!("the {} of {} continues; to cancel it: {cancel}", evacuation.name(), members.all_shown(all));
    let mut waiting = Waiting::start(context, in_force)?;
    let mut countdown = Countdown::start(&context.environment);
    let ended =
        wait_with(node, &members.shown(node), evacuation, &admin, &mut waiting, &mut countdown, context)
            .await;
    countdown.clear();
    ended
}

async fn wait_with(
    id: NodeId,
    name: &str,
    evacuation: Evacuation,
    admin: &Admin,
    waiting: &mut Waiting<'_>,
    countdown: &mut Countdown<'_>,
    context: &Context,
) -> Result<Done, Failure> {
    let each = context.timeout().min(NODE_DEADLINE);
    let mut standstill = Standstill::default();
    let mut done_since: Option<Duration> = None;
    let mut last_reason = String::new();
    loop {
        let overview = waiting.poll().await?;
        let mut nodes = overview.nodes.iter();
        let Some(node) = nodes.find(|node| node.member.id == id) else {
            return removed(name, evacuation);
        };
        if node.duty != evacuation.duty() {
            return Err(canceled(name, node.duty, evacuation));
        }
        let mut remaining = evacuation::reported_by_placement(node);
        if evacuation.is_done(remaining)
            && let Ok(cluster) = admin.cluster(each).await
        {
            remaining = evacuation::reported_by_nodes(&cluster, id);
            let mut is_known = evacuation::has_no_placement_replica(&cluster, node);
            // The node does not answer, but placement knows its own group.
            if !is_known
                && evacuation == Evacuation::Decommission
                && let Ok(group) = admin.explain(ShardId::PLACEMENT, Some(each)).await
            {
                remaining.placement = group.shard.shard.replica_on(id).is_some();
                is_known = true;
            }
            let since = *done_since.get_or_insert(waiting.elapsed());
            if evacuation.is_done(remaining) && evacuation.is_certain(waiting.elapsed() - since) {
                return Ok(Done { leads_placement: overview.driver == id, is_known });
            }
        }
        let (count, line) = evacuation.progress(remaining);
        let done_for = done_since.filter(|_| evacuation.is_done(remaining)).map(|at| waiting.elapsed() - at);
        match done_for.map(Evacuation::last_wait).or(activity(&overview, id, admin).await) {
            Some(activity) => countdown.show(count, &format!("{line}; {activity}")),
            None => countdown.show(count, &line),
        }
        if evacuation.is_done(remaining) {
            continue;
        }
        done_since = None;
        if standstill.observe(remaining, waiting.elapsed())
            && let Some(reason) = reason(id, evacuation, admin, context).await
            && reason != last_reason
        {
            countdown.notify(&format!("no progress for {} s: {reason}", STANDSTILL.as_secs()));
            last_reason = reason;
        }
    }
}

/// One of the changes in progress that move something off the node.
async fn activity(overview: &Overview, node: NodeId, admin: &Admin) -> Option<String> {
    let operator = overview.operators.iter().find(|operator| operator.from_node == Some(node))?;
    Some(manual_operators::activity(operator, overview, copy_progress::of_operator(admin, operator).await))
}

/// Placement removes a node only when it has no replicas.
fn removed(name: &str, evacuation: Evacuation) -> Result<Done, Failure> {
    match evacuation {
        Evacuation::Decommission => Ok(Done { leads_placement: false, is_known: true }),
        Evacuation::Drain => {
            Err(Failure::not_found(format!("{name} was removed from the cluster during the drain")))
        }
    }
}

fn canceled(name: &str, duty: Duty, evacuation: Evacuation) -> Failure {
    let what = evacuation.name();
    Failure::error(format!("the {what} of {name} was canceled by another command; its duty is now {duty}"))
}

/// Explains why there is no progress, for one of the remaining shards. An error is only shown: waiting
/// continues. `None` if all of them are being moved; the line of progress describes that.
async fn reason(node: NodeId, evacuation: Evacuation, admin: &Admin, context: &Context) -> Option<String> {
    let each = context.timeout().min(NODE_DEADLINE);
    let query = OverviewQuery { shards: true };
    let overview = match admin.overview(query, Some(each)).await {
        Ok(overview) => overview,
        Err(error) => return Some(error.to_string()),
    };
    if overview.paused {
        let resume = context.command("placement resume", &[]);
        return Some(format!("placement is paused; to resume it: {resume}"));
    }
    let Some(shard) = evacuation.remaining_shard(&overview, node) else {
        return Some("placement has not received all reports yet".to_owned());
    };
    if is_moving_off(&overview, shard, node) {
        return None;
    }

    let held = explain::held_back(admin, shard, each).await.unwrap_or_else(|failure| failure.to_string());
    let held = Nodes::listed(&overview).in_text(&held);
    let group = shard.group();
    Some(match lack(node, evacuation, shard, &overview) {
        Some(lack) => {
            format!("{group}: {held}\n{}", lack.advice(&overview, |words| context.command(words, &[])))
        }
        None => format!("{group}: {held}"),
    })
}

/// What the cluster lacks for one of the remaining shards, or for placement's group.
fn lack(node: NodeId, evacuation: Evacuation, shard: ShardId, overview: &Overview) -> Option<Lack> {
    let Some(shard) = overview.shards.iter().map(|known| &known.shard).find(|known| known.id == shard) else {
        return Lack::of_placement(overview);
    };
    match evacuation {
        Evacuation::Drain => Lack::of_drain(shard),
        // A read replica needs no replacement.
        Evacuation::Decommission if shard.read_replicas().any(|replica| replica.node == node) => None,
        Evacuation::Decommission => Lack::of_shard(overview, shard),
    }
}
