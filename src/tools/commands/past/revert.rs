//! `quorate revert`: compares, checks, asks, and then writes. Every failure before the last step changes nothing.

use std::cell::RefCell;
use std::collections::BTreeSet;

use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};

use quorate_base::types::command::shell_word;
use quorate_base::types::keyspace::Definition;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::backup::hold::Hold;
use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::consistency::Moment;
use crate::commands::common::context::{Context, until_interrupted};
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Steps;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::copies::backup_common::{warn_of_hash_keyspace, with_ticks};
use crate::commands::data::keys::{EncodingArgs, KeyspaceArgs, RangeArgs};
use crate::commands::past::backups::BackupsArgs;
use crate::commands::past::revert_report::{Report, Totals};
use crate::commands::past::revert_source::Comparer;
use crate::commands::past::selection::{Selection, way_back};
use crate::revert::{Action, Comparison, Plan, Rules, Writer};

/// Batches of about 1 MiB that are written at the same time.
const BATCHES_AT_ONCE: usize = 8;
/// A revert of more keys says at its start how to continue, because a killed command cannot.
const QUICK_KEYS_MAX: u64 = 1_000;

#[derive(Debug, Args)]
#[command(after_help = "\
Updates the keys that had another value, creates the deleted ones again, and deletes the newer ones.
These are ordinary writes: watchers see them, and they can be reverted. They are not atomic together.
The cluster has the last 10 minutes; an earlier moment needs --backups.

A key that a client changes after the comparison is skipped and named, and the exit code is 1. Keys
with a time to live of up to 10 minutes are left out, because they may be locks. So are the keys of
etcd clients. Exits with 4 if no source has the moment. As in a restore, each read or write of keys is
tried for at least a minute, whatever --timeout says.

Example:
  quorate revert --prefix user/ --to 5m
  quorate revert greeting --to 117812215154081792 --yes
  quorate revert --keyspace orders --to 2026-12-20T14:00:00Z --backups /backups --dry-run
  quorate revert --all --only-missing --to 2h --backups s3://backups/quorate --key-file backup.keys")]
pub struct RevertArgs {
    /// Key to revert
    #[arg(conflicts_with_all = ["prefix", "start", "end", "all"])]
    key: Option<String>,
    /// The moment before the mistake: a time ago such as 5m, a date such as 2026-12-20T02:00:03Z, or a version
    #[arg(long, value_name = "MOMENT", value_parser = Moment::parse)]
    to: Moment,
    #[command(flatten)]
    range: RangeArgs,
    /// Revert every key of the cluster
    #[arg(long, conflicts_with_all = ["prefix", "start", "end"])]
    all: bool,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    /// Only create deleted keys again
    #[arg(long)]
    only_missing: bool,
    /// Skip the keys that have changed after this moment, to continue an interrupted revert
    #[arg(long, value_name = "MOMENT", value_parser = Moment::parse)]
    unchanged_since: Option<Moment>,
    /// List all keys that differ, but change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask. Needed without a terminal
    #[arg(long, short)]
    yes: bool,
    #[command(flatten)]
    backups: BackupsArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
}

impl RevertArgs {
    /// The keys as they were given.
    fn keys(&self) -> Result<KeyRange, Failure> {
        let keys = match &self.key {
            Some(key) if key.is_empty() => return Err(Failure::bad_input("KEY must not be empty")),
            Some(key) => KeyRange::of_key(&self.encoding.decode("KEY", key)?),
            None => self.range.range(&self.encoding)?,
        };
        // An unset shell variable must not select every key.
        let is_all_meant = self.all || self.keyspace.keyspace.is_some() && !self.range.is_given();
        if keys == KeyRange::ALL && !is_all_meant {
            return Err(Failure::bad_input(
                "give KEY, a --prefix or --start that is not empty, --end, --keyspace, or --all for every key",
            ));
        }
        Ok(keys)
    }

    /// A revert of the same keys, with the same backups.
    fn command(&self, switches: &str, more: Vec<(&str, String)>, context: &Context) -> String {
        let all = if self.all { " --all" } else { "" };
        let words = format!("revert{all}{switches}{}{}", self.backups.switch(), self.encoding.flag());
        let keyspace = self.keyspace.keyspace.iter().map(|name| ("keyspace", name.to_string())).collect();
        let command = context
            .command(&words, &[keyspace, self.range.flags(), more, self.backups.place_flags()].concat());
        match &self.key {
            Some(key) if key.starts_with('-') => format!("{command} -- {}", shell_word(key)),
            Some(key) => format!("{command} {}", shell_word(key)),
            None => command,
        }
    }

    fn continuation(&self, to: Timestamp, writer: &Writer, context: &Context) -> String {
        let mut flags =
            vec![("to", text::timestamp(to)), ("unchanged-since", text::timestamp(writer.unchanged_since()))];
        flags.extend(self.backups.cluster_flag());
        let switches = [(self.only_missing, " --only-missing"), (self.yes, " --yes")];
        let switches: String =
            switches.into_iter().filter_map(|(is_given, switch)| is_given.then_some(switch)).collect();
        format!("to continue: {}", self.command(&switches, flags, context))
    }
}

/// A revert that has compared the keys.
struct Prepared {
    selection: Selection,
    to: Timestamp,
    comparison: Comparison,
    writer: Writer,
}

pub async fn run(args: RevertArgs, context: &Context) -> Result<(), Failure> {
    let Prepared { selection, to, comparison, writer } =
        prepare(&args, context).await.map_err(Failure::without_effect)?;
    let Comparison { mut plan, short_lived, has_earlier_keys } = comparison;
    let report = Report { selection: &selection, to, short_lived, context };
    report.warn(has_earlier_keys);
    if args.dry_run || plan.counts().total() == 0 {
        return report.print_plan(&mut plan);
    }
    check_writes(&mut plan, &writer, context).await.map_err(Failure::without_effect)?;
    if !args.yes {
        ask(&report.preview(&mut plan)?, context).await.map_err(Failure::without_effect)?;
    }
    let (next_step, before) = (args.continuation(to, &writer, context), writer.unchanged_since());
    let writing = async {
        if plan.counts().total() > QUICK_KEYS_MAX {
            context.environment.notify(format!("if this revert is interrupted, {next_step}"));
        }
        Hold::if_possible(context.snapshots()?, &selection.stored, before, write(&mut plan, &writer, &report))
            .await
    };
    let totals = until_interrupted(writing).await;
    let printed = totals.as_ref().map_or(Ok(()), |totals| report.print_result(totals, before));
    let undo = args.command("", vec![("to", text::timestamp(before))], context);
    context.note(&format!(
        "to undo this and all later writes to these keys (after 10 minutes, only with --backups): {undo}"
    ));
    let totals = totals.map_err(|failure| failure.unfinished("revert", &next_step))?;
    if totals.skipped > 0 {
        let reason = format!(
            "skipped {} that clients have changed since the comparison; all others were reverted",
            counted(totals.skipped, "key")
        );
        return Err(Failure::error(reason).with_kind("KEYS_SKIPPED"));
    }
    printed
}

async fn prepare(args: &RevertArgs, context: &Context) -> Result<Prepared, Failure> {
    let (keys, backups, kv) = (args.keys()?, args.backups.open()?, context.kv()?.outlasting_overload());
    let known = keyspaces(args, context).await?;
    let selection = Selection::new(keys, args.keyspace.keyspace.as_ref(), &known)?;
    if selection.keyspace.is_none() {
        warn_of_keyspaces(&selection.stored, &known, context);
    }
    let range = || selection.stored.clone();
    // A read at zero would be an invalid request.
    let to = args.to.timestamp(&kv, range()).await?.max(Timestamp(1));
    let unchanged_since = match args.unchanged_since {
        Some(moment) => Some(moment.timestamp(&kv, range()).await?),
        None => None,
    };
    let now = kv.now(range()).await?;
    if let Some(late) = unchanged_since.into_iter().chain([to]).find(|moment| *moment > now) {
        return Err(Failure::bad_input(format!(
            "{} is in the future; check its date and its zone",
            late.date()
        )));
    }
    let writer = Writer::new(kv.clone(), context.admin()?, now, unchanged_since);
    let rules = Rules { now, only_missing: args.only_missing };
    let comparer = Comparer { selection: &selection, to, rules, kv: &kv, context };
    let comparison = match &backups {
        Some(backups) if !args.backups.reads_cluster() => comparer.with_backups(backups, &known).await?,
        backups => comparer.with_any_source(backups.as_ref()).await?,
    };
    Ok(Prepared { selection, to, comparison, writer })
}

/// The keyspaces of the cluster. If they are only needed for warnings, a revert also works without placement.
async fn keyspaces(args: &RevertArgs, context: &Context) -> Result<Vec<Definition>, Failure> {
    if args.keyspace.keyspace.is_none() && args.backups.reads_cluster() {
        return Ok(context.admin()?.keyspaces(Some(NODE_DEADLINE)).await.unwrap_or_default());
    }
    Ok(context.admin()?.keyspaces(None).await?)
}

fn warn_of_keyspaces(range: &KeyRange, known: &[Definition], context: &Context) {
    warn_of_hash_keyspace(range, known, context);
    for Definition { keyspace, retired } in known {
        if *retired && keyspace.reaches_into(range) && !keyspace.is_for_etcd() {
            let name = &keyspace.name;
            context.note(&format!(
                "warning: keyspace {name} stays deleted, even if its stored keys return; {}",
                way_back(name)
            ));
        }
    }
}

/// Fails if the caller may not write a key of the plan, or if the cluster is a standby. Rights change only at the bounds of the
/// ranges in roles, so one key between two bounds stands for all.
async fn check_writes(plan: &mut Plan, writer: &Writer, context: &Context) -> Result<(), Failure> {
    // A cluster without TLS has no roles, and refuses this request.
    let roles = context
        .admin()?
        .access(Some(NODE_DEADLINE))
        .await
        .map(|access| access.table.roles)
        .unwrap_or_default();
    let ranges = roles.into_iter().flat_map(|role| role.keys).map(|grant| grant.range);
    let bounds: BTreeSet<Key> = ranges.flat_map(|range| range.end.into_iter().chain([range.start])).collect();
    let mut unchecked_from = Key::new();
    for batch in plan.batches()? {
        for key in batch?.into_iter().map(|replacement| replacement.record.key) {
            if key >= unchecked_from {
                writer.check(key.clone()).await?;
                let Some(bound) = bounds.iter().find(|bound| **bound > key) else { return Ok(()) };
                unchecked_from = bound.clone();
            }
        }
    }
    Ok(())
}

async fn ask(preview: &str, context: &Context) -> Result<(), Failure> {
    if !context.environment.stdin_is_terminal {
        context.note(preview);
        return Err(Failure::bad_input(
            "standard input is not a terminal; nothing was changed; to revert these keys, add --yes",
        ));
    }
    let question =
        format!("{preview}\nThis is not atomic: until it ends, readers see keys of both moments. Continue?");
    if context.environment.confirm(&question).await? { Ok(()) } else { Err(Failure::error("not confirmed")) }
}

async fn write(plan: &mut Plan, writer: &Writer, report: &Report<'_>) -> Result<Totals, Failure> {
    let progress =
        RefCell::new(Steps::start(&report.context.environment, "reverted at least", plan.counts().total()));
    let mut totals = Totals::default();
    // Deletions come first, since the mistake may have filled a keyspace or a disk.
    for is_deletion in [true, false] {
        let batches = stream::iter(plan.batches()?).map(async |batch| {
            let mut batch = batch?;
            batch.retain(|replacement| (Action::of(replacement) == Action::Delete) == is_deletion);
            Ok::<_, Failure>(writer.write(batch).await?)
        });
        let mut batches = batches.buffer_unordered(BATCHES_AT_ONCE);
        while let Some(reverted) =
            with_ticks(batches.try_next(), || progress.borrow_mut().advance_by(0)).await?
        {
            progress.borrow().hidden(|| report.add(&reverted, &mut totals));
            progress.borrow_mut().advance_by(reverted.counts.total() + reverted.skipped.len() as u64);
        }
    }
    progress.borrow().clear();
    Ok(totals)
}
