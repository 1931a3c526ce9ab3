//! The command `quorate shard merge`.

use std::time::Duration;

use clap::Args;
use serde_json::json;

use quorate_base::types::ShardId;
use quorate_base::types::overview::{Arrangement, OperatorOverview, Overview};
use quorate_base::types::shard::ShardDescriptor;
use quorate_client::Admin;
use quorate_client::admin::ShardView;

use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::waiting::POLL_INTERVAL;
use crate::commands::shards::manual_operators;
use crate::commands::shards::target::TargetArgs;

/// How often the result is checked: nodes other than the leader learn of the merge later.
const CHECKS_MAX: u32 = 5;

#[derive(Debug, Args)]
#[command(after_help = "\
Merges the shard with the next shard in key order, and keeps the ID of the first one. No data moves:
both must be on the same nodes, have the same rule, and be small enough together not to be split
again. Requests to them may be delayed for a moment. Waits for the end of the merge and exits with 1
if it failed, or after --timeout if that is given. Ctrl-C and --timeout end only the waiting; to stop
the merge, use `quorate operator cancel`.

An argument that looks like a shard ID, such as s5, is one unless --key, --base64 or --hex is given.

Example:
  quorate shard merge s5
  quorate shard merge user/4711 --no-wait")]
pub struct MergeArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Return when the merge is recorded, without waiting for its end
    #[arg(long)]
    no_wait: bool,
}

/// The shards to merge.
#[derive(Debug, PartialEq, Eq)]
struct Pair {
    left: ShardId,
    right: ShardDescriptor,
}

/// Merges two shards.
pub async fn run(args: MergeArgs, context: &Context) -> Result<(), Failure> {
    args.target.check()?;
    let admin = context.admin()?;
    let cluster = admin.cluster(each(context)).await?;
    let pair = pair(&cluster.shards(), args.target.find(&cluster)?)?;
    let (left, right) = (pair.left, pair.right.id);
    let arrangement = Arrangement::MergeShard { shard: left };
    let is_requested = |operator: &OperatorOverview| operator.right_shard == Some(right);
    manual_operators::submit(&admin, left, arrangement, is_requested).await?;
    let mut object = json!({ "shard": left.to_string(), "right": right.to_string() });
    object["merged"] = (!args.no_wait).into();
    if args.no_wait {
        return context.print_result(object, &format!("merging {right} into {left}"));
    }
    let ended = wait(left, context).await?;
    check(&pair, &ended, &admin, context).await?;
    context.print_result(object, &format!("merged {right} into {left}"))
}

/// Waits until the operator has ended, but not longer than an explicit `--timeout`.
async fn wait(left: ShardId, context: &Context) -> Result<Overview, Failure> {
    let ended = manual_operators::wait(left, "merge", context);
    let Some(limit) = context.global.timeout else {
        return ended.await;
    };
    tokio::time::timeout(limit, ended).await.unwrap_or_else(|_| {
        let (limit, in_force) =
            (humantime::format_duration(limit), manual_operators::in_force(left, "merge", context));
        Err(Failure::error(format!("{left} was not merged within {limit}; {in_force}")).with_kind("TIMEOUT"))
    })
}

fn pair(shards: &[ShardView], left: ShardId) -> Result<Pair, Failure> {
    let mut shards = shards.iter().map(|view| &view.shard);
    let known = shards.clone().find(|shard| shard.id == left);
    let known = known.ok_or_else(|| Failure::unreachable(format!("no reachable node has {left}")))?;
    let Some(end) = &known.range.end else {
        let reason = format!("{left} is the last shard and has no right neighbor; nothing was changed");
        return Err(Failure::bad_input(reason));
    };
    let right = shards.find(|shard| shard.range.start == end);
    let missing = || Failure::unreachable(format!("no reachable node has the right neighbor of {left}"));
    let right = right.ok_or_else(missing)?.clone();
    Ok(Pair { left, right })
}

/// Checks with the nodes that the shards are merged.
async fn check(pair: &Pair, ended: &Overview, admin: &Admin, context: &Context) -> Result<(), Failure> {
    for attempt in 0..CHECKS_MAX {
        tokio::time::sleep(POLL_INTERVAL * attempt.min(1)).await;
        if is_one(&admin.shards(each(context)).await?, pair) {
            return Ok(());
        }
    }
    let (left, right) = (pair.left, pair.right.id);
    let message = format!("{right} was not merged into {left}");
    let failure = manual_operators::failure_with_events(message, left, ended);
    Err(Failure::error(format!(
        "{failure}\nShards do not merge during a long backup or export, and for 5 minutes after it. \
         For other reasons, see the log of the leader of {left}."
    )))
}

fn is_one(shards: &[ShardView], pair: &Pair) -> bool {
    let mut shards = shards.iter().map(|view| &view.shard);
    let left = shards.find(|shard| shard.id == pair.left);
    left.is_some_and(|left| left.range.contains(&pair.right.range.start))
}

/// Time limit for the request to each node.
fn each(context: &Context) -> Duration {
    context.timeout().min(NODE_DEADLINE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::KeyRange;
    use quorate_base::types::shard::Epoch;

    fn shard(id: u64, start: &'static str, end: &'static str) -> ShardView {
        ShardView {
            shard: ShardDescriptor {
                id: ShardId(id),
                range: KeyRange { start: start.into(), end: (!end.is_empty()).then(|| end.into()) },
                epoch: Epoch::default(),
                replicas: Vec::new(),
            },
            leader: None,
            replicas: Vec::new(),
        }
    }

    #[test]
    fn the_right_neighbor_begins_where_the_shard_ends() {
        let shards = [shard(1, "", "g"), shard(2, "g", "m"), shard(3, "m", "")];
        let right = |id| pair(&shards, ShardId(id)).map(|pair| pair.right.id);
        assert_eq!(right(1), Ok(ShardId(2)));
        assert_eq!(right(2), Ok(ShardId(3)));
        let last = right(3).unwrap_err();
        assert_eq!(last.to_string(), "s3 is the last shard and has no right neighbor; nothing was changed");
        let apart = pair(&[shard(1, "", "g"), shard(3, "m", "")], ShardId(1));
        let error = apart.unwrap_err().to_string();
        assert_eq!(error, "no reachable node has the right neighbor of s1");
    }

    #[test]
    fn shards_are_merged_when_the_left_one_contains_the_start_of_the_right_one() {
        let both = [shard(1, "", "g"), shard(2, "g", "m")];
        let pair = pair(&both, ShardId(1)).unwrap();
        assert!(!is_one(&both, &pair));
        assert!(is_one(&[shard(1, "", "m")], &pair));
        assert!(!is_one(&[], &pair));
    }
}
