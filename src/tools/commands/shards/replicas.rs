//! Commands for the replicas of a shard: add-replica, remove-replica.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use quorate_api::error::Error;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{NodeId, ReplicaId, ShardId};
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::ask_nodes;
use crate::commands::admin::nodes::{NodeArgs, Nodes};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::waiting::{with_asked_progress, with_progress};
use crate::commands::common::{copy_progress, text};

/// Time limit of the change. A new replica first receives a snapshot of the shard.
const CHANGE_DEADLINE: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
#[command(after_help = "\
Waits until the new replica has all data and votes. If this takes longer than --timeout (120s), the
change continues in the background; repeat the command to wait again.

Example:
  quorate shard add-replica s1 --node n4")]
pub struct AddReplicaArgs {
    /// Shard, such as s1
    #[arg(value_parser = text::decode_shard)]
    shard: ShardId,
    /// Name or ID of the node for the new replica
    #[arg(long, value_name = "NODE")]
    node: String,
    #[command(flatten)]
    by: NodeArgs,
}

pub async fn add(args: AddReplicaArgs, context: &Context) -> Result<(), Failure> {
    let shard = args.shard;
    let admin = context.admin()?;
    let nodes = Nodes::ask(&admin, context).await?;
    let node = nodes.find(&args.node, args.by)?;
    let name = nodes.shown(node);
    let deadline = Some(deadline(context));
    let progress = || async {
        match copy_progress::to_node(&admin, shard, node).await {
            Some(copy) => format!("{shard} on {name}: {}", copy_progress::text(copy)),
            None => format!("waiting for the copy of {shard} on {name}"),
        }
    };
    let changed = with_asked_progress(admin.add_replica(shard, node, deadline), progress, context).await;
    let changed = changed.map_err(|error| nodes.in_error(error))?;
    print(&changed, &format!("added a replica of {shard} on {name}"), context)
}

#[derive(Debug, Args)]
#[command(after_help = "\
The node deletes the replica's data in the background. If the node is down, it does so after its
restart.

Example:
  quorate shard remove-replica s1 --node n4
  quorate shard remove-replica s1 --replica r17")]
pub struct RemoveReplicaArgs {
    /// Shard, such as s1
    #[arg(value_parser = text::decode_shard)]
    shard: ShardId,
    #[command(flatten)]
    which: Which,
    #[command(flatten)]
    by: NodeArgs,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
struct Which {
    /// Name or ID of the node whose replica is removed
    #[arg(long, value_name = "NODE")]
    node: Option<String>,
    /// ID of the replica, as shown by `quorate status`
    #[arg(long, value_name = "REPLICA", value_parser = decode_replica)]
    replica: Option<ReplicaId>,
}

pub async fn remove(args: RemoveReplicaArgs, context: &Context) -> Result<(), Failure> {
    let RemoveReplicaArgs { shard, which, by } = args;
    let admin = context.admin()?;
    let cluster = ask_nodes(&admin, context).await?;
    let replica = match (which.replica, which.node) {
        (Some(replica), _) => with_number(&cluster, shard, replica),
        (None, Some(node)) => {
            replica_on(&cluster, shard, Nodes::ask(&admin, context).await?.find(&node, by)?)?
        }
        (None, None) => return Err(Error::invalid("replica", "--node or --replica is required").into()),
    };
    let deadline = Some(deadline(context));
    let progress = || format!("waiting for {shard} to remove {replica}");
    let changed = with_progress(admin.remove_replica(shard, replica, deadline), progress, context).await;
    let changed = changed.map_err(|error| Nodes::seen(&cluster).in_error(error))?;
    print(&changed, &format!("removed replica {replica} of {shard}"), context)
}

fn deadline(context: &Context) -> Duration {
    context.global.timeout.unwrap_or(CHANGE_DEADLINE)
}

/// People read only the number of a read replica, which is a part of its id.
fn with_number(cluster: &ClusterStatus, shard: ShardId, given: ReplicaId) -> ReplicaId {
    let shards = cluster.shards();
    let mut read_replicas =
        shards.iter().filter(|view| view.shard.id == shard).flat_map(|view| view.shard.read_replicas());
    read_replicas.find(|replica| replica.id.number() == given.0).map_or(given, |replica| replica.id)
}

/// Finds the replica of a shard on a node in the newest reported membership.
fn replica_on(cluster: &ClusterStatus, shard: ShardId, node: NodeId) -> Result<ReplicaId, Failure> {
    let groups = cluster.nodes.values().flat_map(|status| &status.groups);
    let known = groups.filter_map(|group| group.shard.as_ref());
    let latest = known.filter(|known| known.id == shard).max_by_key(|known| known.epoch.conf);
    let found = latest.and_then(|shard| shard.replica_on(node));
    let missing =
        || Error::NotFound { what: format!("a replica of {shard} on {}", Nodes::seen(cluster).shown(node)) };
    Ok(found.ok_or_else(missing)?.id)
}

fn print(shard: &ShardDescriptor, line: &str, context: &Context) -> Result<(), Failure> {
    let replicas = shard.replicas.iter();
    let replicas = replicas.map(|it| json!({ "replica": it.id.0, "node": it.node.0 }));
    let object = json!({
        "shard": shard.id.to_string(),
        "conf_epoch": shard.epoch.conf,
        "replicas": replicas.collect::<Vec<_>>(),
    });
    context.print_result(object, line)
}

fn decode_replica(text: &str) -> Result<ReplicaId, String> {
    let number = text.strip_prefix('r').unwrap_or(text).parse::<u64>();
    match number {
        Ok(number) if number > 0 => Ok(ReplicaId(number)),
        Ok(_) | Err(_) => Err("must be a replica ID such as r4".to_string()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    enum Commands {
        Add(AddReplicaArgs),
        Remove(RemoveReplicaArgs),
    }

    #[test]
    fn a_replica_is_selected_by_node_or_by_id() {
        let removed = |words: &[&str]| {
            let words = ["quorate", "remove"].iter().chain(words);
            match Commands::try_parse_from(words) {
                Ok(Commands::Remove(args)) => Ok((args.shard, args.which.node, args.which.replica)),
                Ok(other) => panic!("{other:?}"),
                Err(error) => Err(error.kind()),
            }
        };
        let shard = ShardId(1);
        let by_node = removed(&["s1", "--node", "n4"]);
        assert_eq!(by_node, Ok((shard, Some("n4".to_owned()), None)));
        let by_id = removed(&["1", "--replica", "r17"]);
        assert_eq!(by_id, Ok((shard, None, Some(ReplicaId(17)))));
        for wrong in [
            &["s1"][..],
            &["placement", "--node", "n4"],
            &["s1", "--replica", "r0"],
            &["s1", "--node", "n4", "--replica", "r17"],
        ] {
            assert!(removed(wrong).is_err(), "{wrong:?}");
        }
        let added = Commands::try_parse_from(["quorate", "add", "s2", "--node", "3"]);
        assert!(matches!(added, Ok(Commands::Add(args)) if args.shard == ShardId(2) && args.node == "3"));
    }
}
