//! The command `quorate shard merge`.

use std::time::Duration;

use clap::Args;
use serde_json::json;
use tokio::time::Instant;

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::access::Level;
use quorate_base::types::key::merged;
use quorate_base::types::operator::Goal;
use quorate_base::types::overview::{Arrangement, OperatorOverview, Overview};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{KeyRange, ShardId, Timestamp};
use quorate_client::Admin;
use quorate_client::admin::ShardView;

use crate::commands::admin::access;
use crate::commands::admin::cluster::ask_nodes;
use crate::commands::admin::nodes::Nodes;
use crate::commands::common::context::Context;
use crate::commands::common::failure::{EXIT_BAD_INPUT, Failure};
use crate::commands::common::text;
use crate::commands::common::waiting::POLL_INTERVAL;
use crate::commands::shards::manual_operators;
use crate::commands::shards::target::TargetArgs;

/// How often the result is checked: nodes other than the leader learn of the merge later.
const CHECKS_MAX: u32 = 5;
/// How long other changes of the shards are waited for, unless `--timeout` is given. One of them can copy a replica.
const OTHER_CHANGES_MAX: Duration = Duration::from_secs(120);

#[derive(Debug, Args)]
#[command(after_help = "\
Merges the shard with the next shard in key order, and keeps the ID of the first one. No data moves:
both must be on the same nodes, have the same rule, and be small enough together not to be split
again. Requests to them may be delayed for a moment. Waits for the end of the merge and exits with 1
if it failed, or after --timeout if that is given. Ctrl-C and --timeout end only the waiting; to stop
the merge, use `quorate operator cancel`.

If placement is changing one of the shards, the command first waits for that, for up to --timeout
(120s). If balancing separates the shards again after `shard move`, run `placement pause`, bring them
together with `shard add-replica` and `shard remove-replica`, merge with --no-wait, and run
`placement resume`.

An argument that looks like a shard ID, such as s5, is one unless --key, --base64 or --hex is given.

Example:
  quorate shard merge s5
  quorate shard merge s5 --with s9
  quorate shard merge user/4711 --no-wait")]
pub struct MergeArgs {
    #[command(flatten)]
    target: TargetArgs,
    /// Merge only if this shard is the right neighbor; succeed if it no longer exists, as after an automatic merge
    #[arg(long, value_name = "SHARD", value_parser = text::decode_shard)]
    with: Option<ShardId>,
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
    let cluster = ask_nodes(&admin, context).await?;
    let shards = cluster.shards();
    let left = args.target.find(&cluster)?;
    if let Some(right) = args.with.filter(|right| is_gone(&shards, *right)) {
        let object = json!({ "shard": left.to_string(), "right": right.to_string(), "merged": true });
        return context.print_result(
            object,
            &format!("{right} does not exist, or was merged already; nothing was changed"),
        );
    }

    let pair = pair(&shards, left)?;
    let right = pair.right.id;
    if let Some(wanted) = args.with.filter(|wanted| *wanted != right) {
        let reason = format!("the right neighbor of {left} is {right}, not {wanted}; nothing was changed");
        return Err(Failure::bad_input(reason));
    }

    let started = Instant::now();
    let requested = request(&pair, started, &admin, context).await?;
    let object = |is_merged: bool| json!({ "shard": left.to_string(), "right": right.to_string(), "merged": is_merged });
    if let Some(since) = requested {
        if args.no_wait {
            return context.print_result(object(false), &format!("merging {right} into {left}"));
        }
        let ended = wait(left, started, context).await?;
        check(&pair, since, &ended, &admin, context).await?;
    }
    context.print_result(object(true), &format!("merged {right} into {left}"))
}

/// Whether other shards are known for all keys. Otherwise the shard may be on nodes that do not answer.
fn is_gone(shards: &[ShardView], id: ShardId) -> bool {
    let others = shards.iter().filter(|view| view.shard.id != id).map(|view| view.shard.range.clone());
    merged(others) == [KeyRange::ALL]
}

/// Requests the merge when no other change is in its way, or at the time limit. Returns placement's time before the
/// request, or `None` if the shards were merged meanwhile.
async fn request(
    pair: &Pair,
    started: Instant,
    admin: &Admin,
    context: &Context,
) -> Result<Option<Timestamp>, Failure> {
    let limit = context.global.timeout.unwrap_or(OTHER_CHANGES_MAX);
    let is_requested = |operator: &OperatorOverview| operator.right_shard == Some(pair.right.id);
    let (mut refusal, mut shown) = (None, String::new());
    loop {
        let overview = admin.overview(OverviewQuery { shards: true }, None).await;
        let overview = overview.map_err(access::needs(Level::Operate))?;
        let shards = ask_nodes(admin, context).await?.shards();
        if is_one(&shards, pair) {
            return Ok(None);
        }
        check_neighbors(&shards, pair)?;
        if let Some(change) = other_change(pair, &shards, &overview).filter(|_| started.elapsed() < limit) {
            if change != shown && !context.is_json() {
                context.environment.notify(format!("waiting: {}", Nodes::listed(&overview).in_text(&change)));
            }
            (refusal, shown) = (None, change);
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        if let Some(refusal) = refusal {
            return Err(refusal);
        }
        let arrangement = Arrangement::MergeShard { shard: pair.left };
        match manual_operators::submit(admin, pair.left, arrangement, is_requested).await {
            // Placement may have begun another change since the overview.
            Err(failure) if failure.exit_code == EXIT_BAD_INPUT => refusal = Some(failure),
            submitted => return submitted.map(|()| Some(overview.at)),
        }
    }
}

/// Placement would merge the left shard with its present neighbor, which the user may not have meant.
fn check_neighbors(shards: &[ShardView], wanted: &Pair) -> Result<(), Failure> {
    let (left, right) = (wanted.left, wanted.right.id);
    if pair(shards, left)?.right.id == right {
        return Ok(());
    }
    Err(Failure::error(format!(
        "{left} was split meanwhile, so {right} is no longer its neighbor; nothing was changed"
    )))
}

/// A change of one of the shards that must end before the merge can begin.
fn other_change(pair: &Pair, shards: &[ShardView], overview: &Overview) -> Option<String> {
    let is_of_pair = |id: ShardId| id == pair.left || id == pair.right.id;
    let mut operators = overview.operators.iter();
    if let Some(operator) =
        operators.find(|it| is_of_pair(it.shard) || it.right_shard.is_some_and(is_of_pair))
    {
        let is_requested =
            operator.aim == Goal::Order.as_str() && operator.right_shard == Some(pair.right.id);
        let paused = if overview.paused { ", but placement is paused" } else { "" };
        return (!is_requested)
            .then(|| format!("{}: {} is in progress{paused}", operator.shard, operator.action));
    }
    let mut seen = shards.iter().map(|view| &view.shard).filter(|shard| is_of_pair(shard.id));
    if let Some(shard) = seen.find(|shard| !manual_operators::is_reported(shard, overview)) {
        return Some(format!("the last change of {} has not been reported to placement yet", shard.id));
    }
    let mut known = overview.shards.iter().filter(|known| is_of_pair(known.shard.id));
    let growing = known.find(|known| {
        let mut learners = known.report.iter().flat_map(|report| &report.learners);
        learners.any(|learner| !learner.is_read_replica())
    })?;
    Some(format!("a replica of {} is being added", growing.shard.id))
}

/// Waits until the operator has ended, but not longer than an explicit `--timeout`.
async fn wait(left: ShardId, started: Instant, context: &Context) -> Result<Overview, Failure> {
    let ended = manual_operators::wait(left, "merge", context);
    let Some(limit) = context.global.timeout else {
        return ended.await;
    };
    tokio::time::timeout(limit.saturating_sub(started.elapsed()), ended).await.unwrap_or_else(|_| {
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
        let before = shards.find(|shard| shard.range.end.as_ref() == Some(&known.range.start));
        let advice = before.map(|before| format!("; to merge it with its left neighbor, name {}", before.id));
        let reason = format!(
            "{left} is the last shard and has no right neighbor; nothing was changed{}",
            advice.unwrap_or_default()
        );
        return Err(Failure::bad_input(reason));
    };
    let right = shards.find(|shard| shard.range.start == end);
    let missing = || Failure::unreachable(format!("no reachable node has the right neighbor of {left}"));
    let right = right.ok_or_else(missing)?.clone();
    Ok(Pair { left, right })
}

/// Checks with the nodes that the shards are merged.
async fn check(
    pair: &Pair,
    since: Timestamp,
    ended: &Overview,
    admin: &Admin,
    context: &Context,
) -> Result<(), Failure> {
    for attempt in 0..CHECKS_MAX {
        tokio::time::sleep(POLL_INTERVAL * attempt.min(1)).await;
        if is_one(&ask_nodes(admin, context).await?.shards(), pair) {
            return Ok(());
        }
    }
    let (left, right) = (pair.left, pair.right.id);
    let message = format!("{right} was not merged into {left}");
    let failure = manual_operators::failure_with_events(message, left, since, ended);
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

#[cfg(test)]
mod tests {
    use super::*;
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
        assert_eq!(
            last.to_string(),
            "s3 is the last shard and has no right neighbor; nothing was changed; to merge it with its left neighbor, name s2"
        );
        let apart = pair(&[shard(1, "", "g"), shard(3, "m", "")], ShardId(1));
        let error = apart.unwrap_err().to_string();
        assert_eq!(error, "no reachable node has the right neighbor of s1");
    }

    #[test]
    fn a_shard_is_gone_only_if_others_have_all_keys() {
        let shards = [shard(1, "", "g"), shard(3, "g", "")];
        assert!(is_gone(&shards, ShardId(2)));
        assert!(!is_gone(&shards, ShardId(3)));
        assert!(!is_gone(&shards[..1], ShardId(3)));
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
