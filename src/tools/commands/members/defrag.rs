//! The command that lets a node return unused disk space.

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;

use crate::commands::admin::nodes::{NodeArgs, Nodes};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;

#[derive(Debug, Args)]
#[command(after_help = "\
Nodes do this by themselves when much space is unused, or when their disks fill. The node copies its
storage engine while it serves, if that returns at least a third of it. The command waits for the
end; Ctrl-C ends only the waiting. It exits with 1 if old values are still kept, or if the disk has
no space for the copy.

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

    let answer = admin.defrag(node, args.force).await.map_err(|error| members.in_error(error))?;
    if let Some(obstacle) = answer.obstacle {
        return Err(Failure::error(format!("{name} has returned no disk space: {obstacle}")));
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
    });
    context.print_result(object, &line)
}
