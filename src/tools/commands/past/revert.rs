//! `quorate revert`: compares, checks, asks, and then writes. Every failure before the last step changes nothing.

use clap::Args;

use quorate_base::types::command::shell_word;
use quorate_base::types::keyspace::Definition;
use quorate_base::types::{KeyRange, Timestamp};

use crate::backup::hold::Hold;
use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::context::{Context, until_stopped};
use crate::commands::common::environment::temporary_directory;
use crate::commands::common::failure::Failure;
use crate::commands::common::job::{Job, JobArgs, Undo};
use crate::commands::common::moment::{Moment, Purpose};
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::copies::backup_common::explain_buckets;
use crate::commands::data::keys::{EncodingArgs, KeyspaceArgs, RangeArgs};
use crate::commands::past::backups::BackupsArgs;
use crate::commands::past::revert_report::{Report, Totals};
use crate::commands::past::revert_source::Comparer;
use crate::commands::past::revert_undo::plan_undo;
use crate::commands::past::revert_writes::{Pass, begin_job, check_writes, write};
use crate::commands::past::selection::{Selection, way_back};
use crate::revert::{Action, Comparison, Omission, Plan, Rules, Writer};

/// Space is freed first, since the mistake may have filled a keyspace or a disk. A full disk accepts only deletions.
const PASSES: [Pass; 3] = [
    |it| it.action() == Action::Delete,
    |it| it.action() != Action::Delete && !it.needs_space,
    |it| it.needs_space,
];
/// A revert of more keys says at its start how to continue, because a killed command cannot.
const QUICK_KEYS_MAX: u64 = 1_000;

#[derive(Debug, Args)]
#[command(after_help = "\
Updates the keys that had another value, creates the deleted ones again, and deletes the newer ones.
These are ordinary writes: watchers see them, and they can be reverted. They are not atomic together.
The cluster has the last 10 minutes; an earlier moment needs --backups.

A range deletion, an import and a revert print a command with --undo. It gives each key the value
that this job has replaced, and leaves out the keys that clients have changed since. It exits with 3
if a part of the history since then is missing.

A key that a client changes after the comparison is skipped and named, and the exit code is 1. Keys
with a time to live of up to 10 minutes may be locks, and are left out unless they were permanent at
the moment. Keys of etcd clients are left out too. Exits with 4 if no source has the moment. As in a
restore, each read or write of keys is tried for at least a minute, whatever --timeout says.

Example:
  quorate revert --prefix user/ --to 5m
  quorate revert --prefix user/ --to 5m --unchanged-since 3m
  quorate revert greeting --to 117812215154081792 --yes
  quorate revert --keyspace orders --to 2026-12-20T14:00:00Z --backups /backups --dry-run
  quorate revert --all --only-missing --to 2h --backups s3://backups/quorate --key-file backup.keys")]
pub struct RevertArgs {
    /// Key to revert
    #[arg(conflicts_with_all = ["prefix", "start", "end", "all"])]
    key: Option<String>,
    /// The moment before the mistake: a time ago such as 5m, a date such as 2026-12-20T02:00:03Z, or a version
    #[arg(long, value_name = "MOMENT", value_parser = Moment::parse, required_unless_present = "undo")]
    to: Option<Moment>,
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
    /// Undo only the writes of the deletion, import or revert that has printed this word. Replaces --to
    #[arg(long, value_name = "JOB", conflicts_with_all = ["to", "only_missing", "from_cluster"])]
    undo: Option<Job>,
    /// Also revert keys with a time to live of up to 10 minutes, such as sessions. A lock can get two holders
    #[arg(long)]
    include_short_lived: bool,
    /// Skip the keys that have changed after this moment, such as the end of the mistake
    #[arg(long, value_name = "MOMENT", value_parser = Moment::parse)]
    unchanged_since: Option<Moment>,
    #[command(flatten)]
    continued: JobArgs,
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
        let is_limited = self.keyspace.keyspace.is_some() || self.undo.is_some();
        let is_all_meant = self.all || is_limited && !self.range.is_given();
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
        let short_lived = if self.include_short_lived { " --include-short-lived" } else { "" };
        let words =
            format!("revert{all}{short_lived}{switches}{}{}", self.backups.switch(), self.encoding.flag());
        let keyspace = self.keyspace.keyspace.iter().map(|name| ("keyspace", name.to_string())).collect();
        let command = context
            .command(&words, &[keyspace, self.range.flags(), more, self.backups.place_flags()].concat());
        match &self.key {
            Some(key) if key.starts_with('-') => format!("{command} -- {}", shell_word(key)),
            Some(key) => format!("{command} {}", shell_word(key)),
            None => command,
        }
    }

    fn continuation(&self, to: Timestamp, job: Option<Job>, writer: &Writer, context: &Context) -> String {
        let mut flags = Vec::from_iter(self.undo.map(|undone| ("undo", undone.to_string())));
        flags.extend(self.to.map(|_| ("to", text::timestamp(to))));
        // An undo finds the later writes of clients by itself.
        if self.undo.is_none() || self.unchanged_since.is_some() {
            flags.push(("unchanged-since", text::timestamp(writer.unchanged_since())));
        }
        flags.extend(job.map(|job| ("job", job.to_string())));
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

    let Comparison { mut plan, left_out, has_earlier_keys } = comparison;
    let report = Report { selection: &selection, to, left_out, context };
    report.warn(has_earlier_keys);
    if plan.counts().total() == 0 && report.left_out.contains_key(&Omission::OtherWrite) {
        context.note(&format!(
            "to undo the other writes too, revert these keys with only --to {}",
            text::timestamp(to)
        ));
    }

    let mut totals = Totals::default();
    if writer.skips_compared_keys() {
        plan = without_skipped(plan, &writer, &report, &mut totals).await.map_err(Failure::without_effect)?;
    }
    if args.dry_run || plan.counts().total() + totals.skipped == 0 {
        return report.print_plan(&mut plan, totals.skipped);
    }

    check_writes(&mut plan, &writer, context).await.map_err(Failure::without_effect)?;
    if !args.yes {
        ask(&report.preview(&mut plan, totals.skipped)?, context).await.map_err(Failure::without_effect)?;
    }
    carry_out(&args, plan, writer, &report, totals).await
}

/// Writes a confirmed plan, and prints the result. `totals` has the keys that were skipped before.
async fn carry_out(
    args: &RevertArgs,
    mut plan: Plan,
    mut writer: Writer,
    report: &Report<'_>,
    totals: Totals,
) -> Result<(), Failure> {
    let context = report.context;
    let job = begin_job(args.continued, &mut plan, &mut writer, context).await?;
    let undo = job.map(|job| {
        Undo::print("revert", job, args.command("", vec![("undo", job.to_string())], context), context)
    });
    let next_step = args.continuation(report.to, job, &writer, context);
    let before = writer.unchanged_since();

    let writing = async {
        if plan.counts().total() > QUICK_KEYS_MAX {
            context.environment.notify(format!("if this revert is interrupted, {next_step}"));
        }
        let writing = write(&mut plan, &PASSES, "reverted at least", &writer, report, totals);
        Hold::if_possible(context.snapshots()?, &report.selection.stored, before, writing).await
    };
    let totals = until_stopped(writing).await;
    let totals =
        totals.map_err(|failure| failure.unfinished("revert", &next_step).with_undo(undo.as_ref()))?;

    let printed = report.print_result(&totals, before, undo.as_ref());
    if totals.skipped > 0 {
        let reason = format!(
            "skipped {} that clients have changed since {}; all others were reverted",
            counted(totals.skipped, "key"),
            before.date()
        );
        return Err(Failure::error(reason).with_kind("KEYS_SKIPPED"));
    }
    printed
}

async fn prepare(args: &RevertArgs, context: &Context) -> Result<Prepared, Failure> {
    let (keys, backups) = (args.keys()?, args.backups.open()?);
    context.check_endpoints().await?;
    context.pin_cluster(context.timeout()).await?;
    let kv = context.kv()?.outlasting_overload();
    let known = keyspaces(args.keyspace.keyspace.is_some() || !args.backups.reads_cluster(), context).await?;
    let selection = Selection::new(keys, args.keyspace.keyspace.as_ref(), &known)?;
    if selection.keyspace.is_none() {
        warn_of_keyspaces(&selection.stored, &known, context);
    }

    let range = || selection.stored.clone();
    let to = match (args.undo, args.to) {
        (Some(job), _) => job.start,
        (None, to) => to.expect("clap requires one of both").timestamp(&kv, range(), Purpose::Copy).await?,
    };
    // A read at zero would be an invalid request.
    let to = to.max(Timestamp(1));
    let unchanged_since = match args.unchanged_since {
        Some(moment) => Some(moment.timestamp(&kv, range(), Purpose::Copy).await?),
        None => None,
    };
    let now = kv.now(range()).await?;
    // The start of a job can be from the faster clock of another node.
    let now = args.undo.filter(|job| job.earliest() <= now).map_or(now, |job| now.max(job.start));
    if let Some(late) = unchanged_since.into_iter().chain([to]).find(|moment| *moment > now) {
        return Err(Failure::bad_input(format!(
            "{} is in the future; check its date and its zone",
            late.date()
        )));
    }

    let writer = Writer::new(kv.clone(), context.admin()?, now, unchanged_since);
    let rules = Rules { now, only_missing: args.only_missing, include_short_lived: args.include_short_lived };
    let comparer = Comparer {
        selection: &selection,
        to,
        is_time: args.to.is_some_and(Moment::is_time),
        rules,
        kv: &kv,
        context,
    };
    let comparison = match (args.undo, &backups) {
        (Some(job), backups) => plan_undo(job, &comparer, backups.as_ref()).await,
        (None, Some(backups)) if !args.backups.reads_cluster() => {
            comparer.with_backups(backups, &known).await
        }
        (None, backups) => comparer.with_any_source(backups.as_ref()).await,
    };
    let comparison = comparison.map_err(|failure| advise_narrowing(failure, args))?;
    Ok(Prepared { selection, to, comparison, writer })
}

/// Adds advice to a failure that a smaller selection avoids.
fn advise_narrowing(mut failure: Failure, args: &RevertArgs) -> Failure {
    let Some(message) = &mut failure.message else {
        return failure;
    };

    if failure.kind == "PERMISSION_DENIED" && args.undo.is_some() {
        message.push_str("; run the command once for each prefix that you may read, with --prefix");
    } else if matches!(failure.field.as_deref(), Some("at" | "at_least")) {
        // The timestamp is ahead of the clock of a leader.
        message.push_str(
            "; run the command once for each shard, with --start and --end from `quorate shard list`",
        );
    }
    failure
}

/// Names the keys that the writer would skip, and removes them from the plan. So a preview shows what the run does.
async fn without_skipped(
    mut plan: Plan,
    writer: &Writer,
    report: &Report<'_>,
    totals: &mut Totals,
) -> Result<Plan, Failure> {
    let mut rest = Plan::new(temporary_directory());
    for batch in plan.batches()? {
        let batch = batch?;
        let found = writer.find_skipped(&batch).await?;
        report.add(&found, totals);

        let mut unchanged = batch.into_iter().filter(|it| !found.skipped.contains(it.key()));
        unchanged.try_for_each(|it| rest.add(it))?;
    }
    Ok(rest)
}

/// The keyspaces of the cluster. If they are only needed for warnings, the command also works without placement.
pub(crate) async fn keyspaces(are_needed: bool, context: &Context) -> Result<Vec<Definition>, Failure> {
    if !are_needed {
        return Ok(context.admin()?.keyspaces(Some(NODE_DEADLINE)).await.unwrap_or_default());
    }
    Ok(context.admin()?.keyspaces(None).await?)
}

fn warn_of_keyspaces(range: &KeyRange, known: &[Definition], context: &Context) {
    // No refusal, since the undo of a deletion has the same prefix as that had.
    if let Some(reason) = explain_buckets(range, known) {
        context.environment.notify(format!("warning: {reason}"));
    }
    for Definition { keyspace, retired } in known.iter().filter(|it| it.keyspace.reaches_into(range)) {
        let name = &keyspace.name;
        if !retired && keyspace.is_for_etcd() {
            context.note(&format!("left out: keyspace {name}, which has the keys of etcd clients"));
        }
        if *retired && !keyspace.is_for_etcd() {
            context.note(&format!(
                "warning: keyspace {name} stays deleted, even if its stored keys return; {}",
                way_back(name)
            ));
        }
    }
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
