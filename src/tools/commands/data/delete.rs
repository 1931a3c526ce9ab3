//! `quorate delete`. A range is deleted in steps, whose versions identify the deletion for `revert`.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::pin::pin;
use std::time::Duration;

use clap::Args;
use futures::FutureExt;
use serde_json::json;
use tokio::time::timeout;

use quorate_api::error::Effect;
use quorate_base::types::request::Operation;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{Outcome, WriteOptions};

use crate::backup::restorer::DELETION_STEP_KEYS;
use crate::commands::common::context::{Context, until_stopped};
use crate::commands::common::environment::temporary_directory;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::common::waiting::with_progress;
use crate::commands::data::keys::{
    EncodingArgs, Expected, KeyspaceArgs, RangeArgs, RetryArgs, failure_of_unrepeatable, print_conditional,
    print_written,
};
use crate::revert::{DeletionStep, DeletionSteps, Versions};

/// Time limit of each step of a range deletion. A large node with sled pauses for many seconds when its buffer is full.
const DELETION_TIMEOUT: Duration = Duration::from_secs(60);
/// How long Ctrl-C waits for the running step, whose version the undo needs.
const LAST_STEP_WAIT: Duration = Duration::from_secs(2);
/// More versions would make a command too long to copy.
const LISTED_MAX: usize = 16;

#[derive(Debug, Args)]
#[command(after_help = "\
Deleting a key that does not exist succeeds. An empty --prefix, or an empty --start without --end,
is refused: use --all to delete every key. After the deletion of a range, standard error has the
last moment before it, and the command that gets the keys back. With -o json, these are the fields
before and undo. After several steps, that command names a file in TMPDIR or /var/tmp.

Example:
  quorate delete greeting
  quorate delete lock --expect worker-1
  quorate delete --prefix session/
  quorate delete --keyspace orders --all")]
pub struct DeleteArgs {
    /// Key to delete
    #[arg(conflicts_with_all = ["prefix", "start", "end", "all"])]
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

    let deletion = RefCell::new(Deletion::default());
    let progress = || format!("deleted {} so far", counted(deletion.borrow().keys, "key"));
    let done =
        with_progress(delete_until_interrupted(&kv, &range, deadline, &deletion), progress, context).await;

    let Deletion { keys, steps, has_unknown_step, .. } = deletion.take();
    let undo = Undo::prepare(steps, has_unknown_step, context);
    let command = undo.as_ref().map(|undo| undo.command(&args, context));
    if let (Some(undo), Some(command)) = (&undo, &command) {
        undo.note(command, context);
    }

    let when = format!("after {} were deleted (it is safe to repeat the command)", counted(keys, "key"));
    done.map_err(|failure| failure.of_several_requests().with_context(when))?;

    if keys == 0 {
        maybe_warn_of_escapes(&args, context);
    }

    let before = undo.map(|undo| text::timestamp(undo.versions.before()));
    context.print_result(
        json!({ "deleted": keys, "before": before, "undo": command }),
        &format!("deleted {keys}"),
    )
}

/// What `revert` needs to find the writes of a deletion.
struct Undo {
    versions: Versions,
    steps_file: Option<PathBuf>,
}

impl Undo {
    /// Saves the steps if there are several. `None` if no key is known to be deleted.
    fn prepare(steps: Vec<DeletionStep>, has_unknown_step: bool, context: &Context) -> Option<Undo> {
        // Each shard has its own timestamps, so a later step can have a lower one.
        let versions = steps.iter().filter_map(|step| step.version);
        let versions: BTreeSet<Timestamp> = versions.filter(|version| *version != Timestamp::ZERO).collect();
        let is_short = versions.len() <= LISTED_MAX;
        let versions = Versions::of_steps(versions, !has_unknown_step)?;
        if steps.len() == 1 && !has_unknown_step {
            return Some(Undo { versions, steps_file: None });
        }

        let directory = temporary_directory();
        match DeletionSteps::new(steps, has_unknown_step).save(&directory) {
            Ok(file) if is_short => Some(Undo { versions, steps_file: Some(file) }),
            Ok(file) => Some(Undo { versions: versions.span(), steps_file: Some(file) }),
            Err(error) => {
                let directory = directory.display();
                context.note(&format!(
                    "warning: cannot save the steps for an exact undo in {directory}: {error}"
                ));
                Some(Undo { versions, steps_file: None })
            }
        }
    }

    fn command(&self, args: &DeleteArgs, context: &Context) -> String {
        let mut flags =
            Vec::from_iter(args.keyspace.keyspace.iter().map(|name| ("keyspace", name.to_string())));
        flags.extend(args.range.flags());
        flags.push(("undo-delete", self.versions.to_string()));
        flags.extend(self.steps_file.iter().map(|file| ("steps", file.display().to_string())));

        let all = if args.all { " --all" } else { "" };
        context.command(&format!("revert{all}{}", args.encoding.flag()), &flags)
    }

    fn note(&self, command: &str, context: &Context) {
        let date = self.versions.before().date();
        let before = text::timestamp(self.versions.before());
        context.note(&format!("the keys existed until {date}; for 10 minutes, read them with --at {before}"));

        let is_open = matches!(self.versions, Versions::Span { last: None, .. });
        let others = if is_open { ", with those that clients have deleted since then" } else { "" };
        context.note(&format!("to get them back{others}: {command}"));
    }
}

/// What the steps of a range deletion have done.
#[derive(Debug, Default)]
struct Deletion {
    keys: u64,
    /// The answered steps. One that has deleted nothing has the version `ZERO`.
    steps: Vec<DeletionStep>,
    /// Whether one more step may have deleted keys.
    has_unknown_step: bool,
    /// No further step begins.
    is_interrupted: bool,
}

async fn delete_until_interrupted(
    kv: &Kv,
    range: &KeyRange,
    deadline: Duration,
    deletion: &RefCell<Deletion>,
) -> Result<(), Failure> {
    let mut deleting = pin!(delete_in_steps(kv, range, deadline, deletion));
    let interruption = match until_stopped(deleting.as_mut().map(Ok)).await {
        Ok(done) => return done,
        Err(interruption) => interruption,
    };

    deletion.borrow_mut().is_interrupted = true;
    let _ = timeout(LAST_STEP_WAIT, deleting).await;
    Err(interruption)
}

async fn delete_in_steps(
    kv: &Kv,
    range: &KeyRange,
    deadline: Duration,
    deletion: &RefCell<Deletion>,
) -> Result<(), Failure> {
    let options = WriteOptions { deadline: Some(deadline), ..WriteOptions::default() };
    let mut resume = None;
    while !deletion.borrow().is_interrupted {
        deletion.borrow_mut().has_unknown_step = true;
        let step = kv.delete_range_with_version(range.clone(), resume, DELETION_STEP_KEYS, options).await;

        let mut deletion = deletion.borrow_mut();
        deletion.has_unknown_step = step.as_ref().is_err_and(|error| error.effect() == Effect::Unknown);
        let (page, version) = step?;
        deletion.keys += u64::from(page.deleted);
        let version = if page.deleted > 0 { version } else { Timestamp::ZERO };
        deletion.steps.push(DeletionStep { version: Some(version), end: page.resume.clone() });

        resume = page.resume;
        if resume.is_none() {
            break;
        }
    }
    Ok(())
}
