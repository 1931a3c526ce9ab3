//! `quorate delete`. A range is deleted in steps, as a job that `revert` can undo.

use std::cell::RefCell;
use std::time::Duration;

use clap::Args;
use serde_json::json;

use quorate_base::types::request::Operation;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{Outcome, WriteOptions};
use quorate_client::snapshot::first_key;

use crate::backup::restorer::DELETION_STEP_KEYS;
use crate::commands::common::context::{Context, until_stopped};
use crate::commands::common::failure::Failure;
use crate::commands::common::job::{Job, JobArgs, Undo};
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::common::waiting::with_progress;
use crate::commands::data::keys::{
    EncodingArgs, Expected, KeyspaceArgs, RangeArgs, RetryArgs, failure_of_unrepeatable, print_conditional,
    print_written,
};

/// Time limit of each step of a range deletion. A large node with sled pauses for many seconds when its buffer is full.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Args)]
#[command(after_help = "\
Deleting a key that does not exist succeeds. An empty --prefix, or an empty --start without --end,
is refused: use --all to delete every key. For a range, standard error has the command that gets the
keys back, and the last moment before the deletion. With -o json, these are the fields undo and before.

Example:
  quorate delete greeting
  quorate delete lock --expect worker-1
  quorate delete --prefix session/
  quorate delete --keyspace orders --all")]
pub struct DeleteArgs {
    /// Key to delete
    #[arg(conflicts_with_all = ["prefix", "start", "end", "all", "job"])]
    key: Option<String>,
    /// Delete KEY only if it has this value; exit codes as for cas
    #[arg(long, value_name = "VALUE", requires = "key", conflicts_with_all = ["prefix", "start", "end", "all", "expect_version"])]
    expect: Option<String>,
    /// Delete KEY only if it has this version
    #[arg(long, value_name = "VERSION", requires = "key", conflicts_with_all = ["prefix", "start", "end", "all"])]
    expect_version: Option<u64>,
    #[command(flatten)]
    range: RangeArgs,
    /// Delete every key of the cluster, or of --keyspace
    #[arg(long, conflicts_with_all = ["prefix", "start", "end"])]
    all: bool,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
    #[command(flatten)]
    retry: RetryArgs,
    #[command(flatten)]
    continued: JobArgs,
}

/// Deletes a key or a range of keys.
pub async fn delete(args: DeleteArgs, context: &Context) -> Result<(), Failure> {
    let Some(key) = &args.key else {
        return delete_range(args, context).await;
    };
    let key = args.encoding.decode("KEY", key)?;
    let options = args.retry.options();
    let kv = args.keyspace.kv(context)?;
    if args.expect.is_none() && args.expect_version.is_none() {
        let written = kv.delete(key.clone(), options).await?;
        if matches!(written.outcome, Outcome::Done { deleted: 0, .. }) {
            maybe_warn_of_escapes(&args, context);
        }
        return print_written(&key, written, context);
    }
    let DeleteArgs { expect, expect_version, .. } = args;
    let expected = Expected { expect, expect_version, expect_absent: false, expect_present: false };
    let condition = expected.condition(key.clone(), &args.encoding)?;
    let written = kv.write(vec![condition.clone()], vec![Operation::Delete { key }], options).await;
    print_conditional(&condition, written.map_err(failure_of_unrepeatable)?, &kv, context).await
}

/// Warns after a key or prefix has matched nothing, if it looks like escaped output of `ls` or `scan`.
fn maybe_warn_of_escapes(args: &DeleteArgs, context: &Context) {
    let given = args.key.as_ref().or(args.range.prefix.as_ref()).filter(|_| !args.encoding.is_given());
    let Some(given) = given else { return };
    let Some(bytes) = text::unescaped(given) else { return };

    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    let option = if args.key.is_some() { "" } else { " --prefix" };
    let keyspace = Vec::from_iter(args.keyspace.keyspace.iter().map(|name| ("keyspace", name.to_string())));
    let command = context.command(&format!("delete --hex{option} {hex}"), &keyspace);
    context.note(&format!(
        "warning: {given} matches no key; ls and scan print keys with escapes, but arguments are taken literally; \
         if it is from their output, run: {command}"
    ));
}

fn range_of(args: &DeleteArgs) -> Result<KeyRange, Failure> {
    if !args.all && !args.range.is_given() {
        return Err(Failure::bad_input("nothing to delete: give KEY, --prefix, --start and --end, or --all"));
    }
    if args.retry.request_id.is_some() {
        return Err(Failure::bad_input(
            "--request-id works only with KEY: a range is deleted by several writes, and can safely be deleted again",
        ));
    }
    let range = args.range.range(&args.encoding)?;
    // An unset shell variable must not delete every key.
    if !args.all && range == KeyRange::ALL {
        return Err(Failure::bad_input(
            "an empty --prefix or --start selects every key; nothing was deleted; to delete every key use --all",
        ));
    }
    Ok(range)
}

async fn delete_range(args: DeleteArgs, context: &Context) -> Result<(), Failure> {
    let range = range_of(&args)?;
    let deadline = context.global.timeout.unwrap_or(DELETION_TIMEOUT);
    context.check_endpoints().await?;
    context.pin_cluster(deadline).await?;
    let kv = args.keyspace.kv(context)?;

    let job = args.continued.begin(&kv, first_key(&range), context).await;
    let mut undo = Undo::print("deletion", job, undo_command(&args, job, context), context);
    let kv = kv.for_job(job.tag);

    let before = args.continued.job.map(|job| job.start);
    let deletion = RefCell::new(Deletion { keys: 0, before });
    let progress = || format!("deleted {} so far", counted(deletion.borrow().keys, "key"));
    let deleting = until_stopped(delete_in_steps(&kv, &range, deadline, &deletion));
    let done = with_progress(deleting, progress, context).await;

    let Deletion { keys, before } = deletion.take();
    match before {
        Some(before) => undo.print_moment(before, context),
        None if done.is_ok() => maybe_warn_of_escapes(&args, context),
        None => {}
    }

    let when = format!(
        "after {} were deleted (to continue, repeat the command with --job {})",
        counted(keys, "key"),
        undo.job
    );
    done.map_err(|failure| failure.of_several_requests().with_context(when).with_undo(Some(&undo)))?;

    context.print_result(
        json!({ "deleted": keys, "before": before.map(text::timestamp), "undo": before.map(|_| undo.command) }),
        &format!("deleted {keys}"),
    )
}

fn undo_command(args: &DeleteArgs, job: Job, context: &Context) -> String {
    let mut flags = Vec::from_iter(args.keyspace.keyspace.iter().map(|name| ("keyspace", name.to_string())));
    flags.extend(args.range.flags());
    flags.push(("undo", job.to_string()));
    context.command(&format!("revert{}", args.encoding.flag()), &flags)
}

/// What the steps of a range deletion have done.
#[derive(Debug, Default)]
struct Deletion {
    keys: u64,
    /// The last timestamp before its versions.
    before: Option<Timestamp>,
}

async fn delete_in_steps(
    kv: &Kv,
    range: &KeyRange,
    deadline: Duration,
    deletion: &RefCell<Deletion>,
) -> Result<(), Failure> {
    let options = WriteOptions { deadline: Some(deadline), ..WriteOptions::default() };
    let mut resume = None;
    loop {
        let (page, version) =
            kv.delete_range_with_version(range.clone(), resume, DELETION_STEP_KEYS, options).await?;

        if page.deleted > 0 {
            let mut deletion = deletion.borrow_mut();
            deletion.keys += u64::from(page.deleted);
            // Each shard has its own timestamps, so a later step can have a lower one.
            deletion.before =
                deletion.before.into_iter().chain([Timestamp(version.0.saturating_sub(1))]).min();
        }

        resume = page.resume;
        if resume.is_none() {
            return Ok(());
        }
    }
}
