//! The command `quorate shard move`.

use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::access::Level;
use quorate_base::types::overview::{Arrangement, OperatorOverview, Overview};
use quorate_base::types::{NodeId, ShardId, Timestamp};
use quorate_client::Admin;
use quorate_client::admin::ShardView;

use crate::commands::admin::access;
use crate::commands::admin::cluster::ask_nodes;
use crate::commands::admin::nodes::{NodeArgs, Nodes};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::text;
use crate::commands::common::waiting::POLL_INTERVAL;
use crate::commands::shards::manual_operators;

/// How often the result is checked. Placement learns of the move from the shard's leader; the nodes that
/// answer first may learn of it later.
const CHECKS_MAX: u32 = 5;

#[derive(Debug, Args)]
#[command(after_help = "\
Copies the data to the new node first, then removes the old replica, so the number of replicas never
drops. Waits for the end of the move and exits with 1 if it failed. Ctrl-C ends only the waiting; to
stop the move, use `quorate operator cancel`.

Example:
  quorate shard move s5 --from n1 --to n4
  quorate shard move s5 --from n1 --to n4 --no-wait")]
pub struct MoveArgs {
    /// Shard, such as s5
    #[arg(value_parser = text::decode_shard)]
    shard: ShardId,
    /// Name or ID of the node that has the replica
    #[arg(long, value_name = "NODE")]
    from: String,
    /// Name or ID of the new node
    #[arg(long, value_name = "NODE")]
    to: String,
    #[command(flatten)]
    by: NodeArgs,
    /// Return when the move is recorded, without waiting for its end
    #[arg(long)]
    no_wait: bool,
}

/// The requested move.
#[derive(Debug, Clone, Copy)]
struct Move {
    shard: ShardId,
    from: NodeId,
    to: NodeId,
}

/// Moves a replica.
pub async fn run(args: MoveArgs, context: &Context) -> Result<(), Failure> {
    let admin = context.admin()?;
    let nodes = Nodes::ask(&admin, context).await?;
    let wanted = Move {
        shard: args.shard,
        from: nodes.find(&args.from, args.by)?,
        to: nodes.find(&args.to, args.by)?,
    };
    let Move { shard, from, to } = wanted;
    let before = wait_until_reported(shard, &admin, context).await?;
    if !args.no_wait && before.paused {
        let resume = context.command("placement resume", &[]);
        return Err(Failure::error(format!(
            "placement is paused; nothing was changed; to resume it: {resume}"
        )));
    }
    let arrangement = Arrangement::MoveReplica { shard, from, to };
    let is_requested =
        |operator: &OperatorOverview| (operator.from_node, operator.to_node) == (Some(from), Some(to));
    manual_operators::submit(&admin, shard, arrangement, is_requested).await?;
    let mut object = json!({ "shard": shard.to_string(), "from": from.0, "to": to.0 });
    object["moved"] = (!args.no_wait).into();
    let what = format!("a replica of {shard} from {} to {}", nodes.shown(from), nodes.shown(to));
    if args.no_wait {
        return context.print_result(object, &format!("moving {what}"));
    }
    let overview = manual_operators::wait(shard, "move", context).await?;
    check(wanted, before.at, &overview, &admin, context).await?;
    context.print_result(object, &format!("moved {what}"))
}

/// The state of placement when it knows the shard as the nodes do, or at the time limit.
async fn wait_until_reported(shard: ShardId, admin: &Admin, context: &Context) -> Result<Overview, Failure> {
    let until = Instant::now() + context.timeout();
    let shards = ask_nodes(admin, context).await?.shards();
    let seen = shards.iter().map(|view| &view.shard).find(|seen| seen.id == shard);
    loop {
        let overview = admin.overview(OverviewQuery { shards: true }, None).await;
        let overview = overview.map_err(access::needs(Level::Operate))?;
        if seen.is_none_or(|seen| manual_operators::is_reported(seen, &overview)) || Instant::now() >= until {
            return Ok(overview);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Checks with the nodes that the replica has moved.
async fn check(
    wanted: Move,
    since: Timestamp,
    ended: &Overview,
    admin: &Admin,
    context: &Context,
) -> Result<(), Failure> {
    let mut seen = String::new();
    for attempt in 0..CHECKS_MAX {
        tokio::time::sleep(POLL_INTERVAL * attempt.min(1)).await;
        let shards = ask_nodes(admin, context).await?.shards();
        match locate(&shards, wanted) {
            Location::There => return Ok(()),
            Location::Elsewhere(nodes) => seen = nodes,
        }
    }
    let Move { shard, from, to } = wanted;
    let message = format!("no replica of {shard} was moved from {from} to {to}: {seen}");
    Err(manual_operators::failure_with_events(Nodes::listed(ended).in_text(&message), shard, since, ended))
}

/// Where the replicas of the shard are.
#[derive(Debug, PartialEq, Eq)]
enum Location {
    /// The new node has a replica and the old one has none.
    There,
    /// The move did not happen. Where the replicas are, for the error.
    Elsewhere(String),
}

fn locate(shards: &[ShardView], wanted: Move) -> Location {
    let Some(view) = shards.iter().find(|view| view.shard.id == wanted.shard) else {
        return Location::Elsewhere("no reachable node has the shard".to_owned());
    };
    let is_on = |node| view.shard.replica_on(node).is_some();
    if is_on(wanted.to) && !is_on(wanted.from) {
        return Location::There;
    }
    let nodes = view.shard.replicas.iter().map(|it| it.node.to_string());
    let nodes = nodes.collect::<Vec<String>>().join(", ");
    Location::Elsewhere(format!("its replicas are on {nodes}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
    use quorate_base::types::{KeyRange, ReplicaId};

    fn on(nodes: &[u64]) -> Vec<ShardView> {
        let replicas = nodes.iter().map(|node| Replica { id: ReplicaId(*node), node: NodeId(*node) });
        let shard = ShardDescriptor {
            id: ShardId(1),
            range: KeyRange::ALL,
            epoch: Epoch::default(),
            replicas: replicas.collect(),
        };
        vec![ShardView { shard, leader: None, replicas: Vec::new() }]
    }

    #[test]
    fn a_move_is_complete_when_only_the_new_node_has_a_replica() {
        let wanted = Move { shard: ShardId(1), from: NodeId(1), to: NodeId(4) };
        let elsewhere = |text: &str| Location::Elsewhere(text.to_owned());
        assert_eq!(locate(&on(&[4, 2]), wanted), Location::There);
        assert_eq!(locate(&on(&[1, 4]), wanted), elsewhere("its replicas are on n1, n4"));
        assert_eq!(locate(&on(&[1, 2]), wanted), elsewhere("its replicas are on n1, n2"));
        assert_eq!(locate(&[], wanted), elsewhere("no reachable node has the shard"));
    }
}
