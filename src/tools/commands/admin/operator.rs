//! Commands for operators, the changes that placement makes to shards: list, cancel.

use clap::{Args, Subcommand};
use futures::future::join_all;
use serde_json::{Value as Json, json};

use quorate_api::error::Error;
use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::access::Level;
use quorate_base::types::inspection::CopyProgress;
use quorate_base::types::operator::Goal;
use quorate_base::types::overview::{Arrangement, OperatorOverview, Overview, ShardOverview};
use quorate_base::types::{NodeId, ShardId};

use crate::commands::admin::access;
use crate::commands::admin::nodes::Nodes;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::table;
use crate::commands::common::{copy_progress, render, text};

#[derive(Debug, Subcommand)]
pub enum OperatorCommand {
    /// List the changes in progress, with their reasons
    List(ListArgs),
    /// Cancel the change of a shard
    Cancel(CancelArgs),
}

pub async fn run(command: OperatorCommand, context: &Context) -> Result<(), Failure> {
    match command {
        OperatorCommand::List(ListArgs {}) => list(context).await,
        OperatorCommand::Cancel(args) => cancel(args, context).await,
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
An operator is a change that placement makes to one shard, such as moving a replica. A shard has at
most one. GOAL is what placement wants to achieve, NEXT the next step with the progress of its copy,
and EXPIRES the time after which the operator is canceled. Replicas that `shard add-replica` is adding
are listed too; `shard remove-replica` cancels them.

Example:
  quorate operator list
  quorate operator list -o json")]
pub struct ListArgs {}

async fn list(context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let overview = admin.overview(OverviewQuery { shards: true }, None).await?;
    let additions = manual_additions(&overview);
    let copies = join_all(overview.operators.iter().map(|it| copy_progress::of_operator(&admin, it))).await;
    let added_copies =
        join_all(additions.iter().map(|it| copy_progress::to_node(&admin, it.shard, it.node))).await;

    if context.is_json() {
        let mut operators: Vec<Json> = overview.operators.iter().map(operator_json).collect();
        for (operator, copy) in operators.iter_mut().zip(copies) {
            operator["copy"] = copy.map(copy_progress::json).into();
        }
        let additions: Vec<Json> =
            additions.iter().zip(added_copies).map(|(it, copy)| addition_json(it, copy)).collect();
        let list = json!({ "paused": overview.paused, "operators": operators, "additions": additions });
        return context.print_json(list);
    }

    let nodes = Nodes::listed(&overview);
    let mut table = table(&["SHARD", "GOAL", "ACTION", "NEXT", "EXPIRES", "REASON"]);
    for (operator, copy) in overview.operators.iter().zip(copies) {
        let progress = copy.map(|copy| format!(" ({})", copy_progress::text(copy))).unwrap_or_default();
        table.add_row([
            operator.shard.to_string(),
            Goal::title(&operator.aim).to_owned(),
            nodes.in_text(&operator.action),
            nodes.in_text(&operator.step) + &progress,
            render::until(overview.at, operator.expires),
            nodes.in_text(&operator.reason),
        ]);
    }
    for (addition, copy) in additions.iter().zip(added_copies) {
        table.add_row([
            addition.shard.to_string(),
            Goal::title(Goal::Order.as_str()).to_owned(),
            format!("add a replica on {}", nodes.shown(addition.node)),
            copy.map_or_else(|| "make it a voter".to_owned(), copy_progress::text),
            "-".to_owned(),
            "added without placement, as by `shard add-replica`".to_owned(),
        ]);
    }
    if overview.paused {
        context.environment.notify("placement is paused");
    }
    context.environment.print(format!("{table}\n"))
}

/// A replica that does not vote yet, and for which placement has no operator.
struct Addition {
    shard: ShardId,
    node: NodeId,
}

fn manual_additions(overview: &Overview) -> Vec<Addition> {
    let mut additions = Vec::new();
    for ShardOverview { shard, report, .. } in &overview.shards {
        let Some(report) = report else { continue };
        if overview.operators.iter().any(|operator| operator.shard == shard.id) {
            continue;
        }

        let new =
            shard.replicas.iter().filter(|it| report.learners.contains(&it.id) && !it.id.is_read_replica());
        additions.extend(new.map(|replica| Addition { shard: shard.id, node: replica.node }));
    }
    additions
}

fn addition_json(addition: &Addition, copy: Option<CopyProgress>) -> Json {
    json!({ "shard": addition.shard.to_string(), "node": addition.node.0, "copy": copy.map(copy_progress::json) })
}

fn operator_json(operator: &OperatorOverview) -> Json {
    json!({
        "shard": operator.shard.to_string(),
        "number": operator.number,
        "aim": operator.aim,
        "action": operator.action,
        "next": operator.step,
        "reason": operator.reason,
        "expires_ms": operator.expires.wall_ms(),
    })
}

#[derive(Debug, Args)]
#[command(after_help = "\
Steps that were already done are not undone. Placement may plan the same change again; to prevent
it, use `placement pause`.

Example:
  quorate operator cancel s5")]
pub struct CancelArgs {
    /// Shard whose operator is canceled, such as s5
    #[arg(value_parser = text::decode_shard)]
    shard: ShardId,
}

async fn cancel(args: CancelArgs, context: &Context) -> Result<(), Failure> {
    let shard = args.shard;
    let admin = context.admin()?;
    let overview = admin.overview(OverviewQuery::default(), None).await;
    let overview = overview.map_err(access::needs(Level::Operate))?;
    let operator = operator_of(&overview, shard)?;
    let arrangement = Arrangement::CancelOperator { shard, number: operator.number };
    admin.arrange(arrangement, None).await.map_err(|error| match error {
        Error::NotFound { .. } => {
            Failure::not_found(format!("the operator of {shard} has just ended; nothing was canceled"))
        }
        other => other.into(),
    })?;
    let line = format!("canceled: {shard}: {}", Nodes::listed(&overview).in_text(&operator.action));
    context.print_result(operator_json(operator), &line)
}

fn operator_of(overview: &Overview, shard: ShardId) -> Result<&OperatorOverview, Failure> {
    let mut operators = overview.operators.iter();
    let found = operators.find(|operator| operator.shard == shard);
    found.ok_or_else(|| Failure::not_found(format!("{shard} has no operator; nothing was canceled")))
}
