//! The command that lets a node return unused disk space.

use clap::Args;
use futures::FutureExt;
use futures::future::select_ok;
use indicatif::HumanBytes;
use serde_json::json;

use quorate_base::types::NodeId;
use quorate_base::types::inspection::InspectionQuery;
use quorate_client::Admin;

use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::admin::nodes::{NodeArgs, Nodes};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;

/// Less space in the buffer is not worth a remark.
const MENTIONED_BYTES_MIN: u64 = 1024 * 1024;

#[derive(Debug, Args)]
#[command(after_help = "\
Nodes do this by themselves when much space is unused, or when their disks fill. The node empties its
buffer of recent changes. It then copies its storage engine while it serves, if that returns at least
a third of it. The command waits for the end; Ctrl-C ends only the waiting. It exits with 1 if old
values in the engine are still kept, or if the disk has no space for the copy.

Example:
  quorate node defrag n1")]
pub struct DefragArgs {
    /// Name or ID of the node, such as n1
    #[arg(value_name = "NODE")]
    node: String,
    #[command(flatten)]
    by: NodeArgs,
    /// Copy the engine even if that returns less
    #[arg(long)]
    force: bool,
}

pub async fn run(args: DefragArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let members = Nodes::ask(&admin, context).await?;
    let node = members.find(&args.node, args.by)?;
    let name = members.shown(node);

    let before = buffer_bytes(&admin, node, context).await;
    let answer = admin.defrag(node, args.force).await.map_err(|error| members.in_error(error))?;
    let after = buffer_bytes(&admin, node, context).await;
    let returned = before.zip(after).map_or(0, |(before, after)| before.saturating_sub(after));
    let buffer = buffer_remark(returned, after.unwrap_or(0));
    if let Some(obstacle) = answer.obstacle {
        return Err(Failure::error(format!(
            "the engine of {name} has returned no disk space: {obstacle}{buffer}"
        )));
    }

    let engine = HumanBytes(answer.engine_bytes);
    let line = match answer.returned_bytes {
        Some(bytes) => format!("{name} has returned {}; its engine now has {engine}", HumanBytes(bytes)),
        None => format!("{name} needs no rewrite; its engine has {engine}"),
    };
    let object = json!({
        "node": node.0,
        "rewritten": answer.returned_bytes.is_some(),
        "returned_bytes": answer.returned_bytes.unwrap_or(0),
        "engine_bytes": answer.engine_bytes,
        "buffer_returned_bytes": returned,
        "buffer_bytes": after,
    });
    context.print_result(object, &(line + &buffer))
}

/// The disk space of a node's buffer; `None` if no endpoint reports it.
async fn buffer_bytes(admin: &Admin, node: NodeId, context: &Context) -> Option<u64> {
    let endpoints = context.endpoints();
    let query = InspectionQuery::new(Some(node), None);
    let ways: Vec<_> =
        endpoints.iter().map(|address| admin.inspect(address, query, NODE_DEADLINE).boxed()).collect();
    let inspection = select_ok(ways).await.ok()?.0;
    inspection.disk.map(|parts| parts.versions)
}

fn buffer_remark(returned_bytes: u64, kept_bytes: u64) -> String {
    let mut remark = String::new();
    if returned_bytes >= MENTIONED_BYTES_MIN {
        remark += &format!("; its buffer has returned {}", HumanBytes(returned_bytes));
    }
    if kept_bytes >= MENTIONED_BYTES_MIN {
        remark += &format!(
            "; {} of recent changes and replaced values are kept for 10 minutes, or until a backup ends",
            HumanBytes(kept_bytes)
        );
    }
    remark
}
