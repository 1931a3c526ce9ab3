//! `quorate import --sync`: makes the keys below a prefix equal to the input.
//!
//! It sorts the whole input and compares it with the cluster before its first write. Then it writes as a revert does, so a key
//! that a client has changed since the start stays as it is. Deletions come last.
//!
//! Nothing shows that a file is cut off at a line end, or that the writer of a pipe has failed. So each deletion needs a limit or
//! an answer, and a reload that may not delete writes nothing.

use std::cell::RefCell;

use futures::{StreamExt, TryStreamExt, stream};

use quorate_base::types::keyspace::{Definition, Layout};
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::Kv;

use crate::backup::hold::Hold;
use crate::commands::common::context::{Context, until_stopped};
use crate::commands::common::environment::temporary_directory;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::copies::backup_common::with_ticks;
use crate::commands::import::args::ImportArgs;
use crate::commands::import::deletions::{DeletionLimit, OwnKeys};
use crate::commands::import::source::{Input, Records};
use crate::commands::import::survey::{Doubt, Survey};
use crate::commands::past::revert::keyspaces;
use crate::commands::past::revert_report::{Report, Totals};
use crate::commands::past::revert_writes::{Pass, begin_job, check_writes, write};
use crate::commands::past::selection::Selection;
use crate::revert::{
    Action, Comparison, Counts, Difference, Plan, Sorter, Writer, compare, state_at, sync_difference,
};

/// The keys to delete that a refusal or a dry run names.
const NAMED_MAX: u64 = 10;
const NO_RECORD: &str = "the input has no record, so the program that writes it may have failed; nothing was changed; to \
     delete all keys, use `quorate delete --prefix`";
const PASSES: [Pass; 2] = [|it| it.action() != Action::Delete, |it| it.action() == Action::Delete];

pub(super) struct Reload<'a> {
    args: &'a ImportArgs,
    prefix: &'a str,
    selection: Selection,
    kv: Kv,
    /// Later writes of clients are kept.
    began: Timestamp,
    context: &'a Context,
}

/// The input, in the order of its keys.
struct SortedInput {
    sorter: Sorter,
    rows: u64,
    last_key: Option<Key>,
    /// The beginning of all keys, as the user would name them. `None` without a record.
    common: Option<Key>,
}

impl<'a> Reload<'a> {
    /// Call it before the input is read.
    pub(super) async fn begin(
        args: &'a ImportArgs,
        prefix: &'a str,
        kv: Kv,
        context: &'a Context,
    ) -> Result<Self, Failure> {
        let known = keyspaces(args.keyspace.is_some(), context).await?;
        let selection =
            Selection::new(KeyRange::of_prefix(prefix.as_bytes()), args.keyspace.as_ref(), &known)?;
        if selection.keyspace.is_none() {
            check_no_hash_keyspace(&selection.stored, &known)?;
        }

        let began = kv.now(selection.stored.clone()).await?;
        Ok(Reload { args, prefix, selection, kv, began, context })
    }

    pub(super) async fn run(&self, input: Input<'_>) -> Result<(), Failure> {
        let (comparison, survey, writer) = self.prepare(input).await.map_err(Failure::without_effect)?;
        let Comparison { mut plan, left_out, .. } = comparison;
        let report = Report { selection: &self.selection, to: self.began, left_out, context: self.context };
        report.note_left_out(" because of its short time to live");

        if let Some(key) = survey.maybe_cut_key() {
            let key = text::shown(&self.selection.user_key(key));
            self.context.note(&format!("warning: the last row has no line end, so {key} may be cut off"));
        }

        let deleted = plan.counts().deleted;
        let doubt = survey.doubt(deleted, self.args.delete_at_most);
        if self.args.dry_run || doubt.is_some() {
            self.name_deletions(&mut plan, &survey)?;
        }
        if self.args.dry_run {
            if let Some(doubt) = doubt {
                self.context
                    .note(&format!("a script would stop here: {}", self.refusal(doubt, deleted, &survey)));
            }
            return self.print_preview(plan.counts(), &survey);
        }
        if let Some(doubt) = doubt {
            if let Some(table) = &survey.table {
                self.context.note(&table.text());
            }
            self.ask(doubt, deleted, &survey).await?;
        }

        check_writes(&mut plan, &writer, self.context).await.map_err(Failure::without_effect)?;
        self.carry_out(plan, writer, &report, &survey).await
    }

    /// Succeeds only if the user confirms the deletions at a terminal.
    async fn ask(&self, doubt: Doubt, deleted: u64, survey: &Survey) -> Result<(), Failure> {
        let environment = &self.context.environment;
        let has_terminal = environment.stdin_is_terminal && self.args.file != "-";
        if !has_terminal || doubt == Doubt::ShortPrefix || self.args.delete_at_most.is_some() {
            return Err(Failure::bad_input(self.refusal(doubt, deleted, survey)));
        }

        if environment.confirm(&format!("{}. Delete them?", survey.lack(deleted))).await? {
            Ok(())
        } else {
            Err(Failure::error("not confirmed; nothing was changed"))
        }
    }

    fn refusal(&self, doubt: Doubt, deleted: u64, survey: &Survey) -> String {
        let lack = survey.lack(deleted);
        let mut advised = self.args.clone();
        let cause = match doubt {
            Doubt::CutOff => {
                return format!(
                    "{lack}, and its last row has no line end, as if it were cut off; nothing was changed; if the input \
                     is complete, add a line end to it"
                );
            }
            Doubt::ShortPrefix => {
                advised.sync = Some(survey.own_keys.better_prefix.clone());
                return format!(
                    "--sync would delete {}, but all keys of the input begin with {}, so the prefix may be too short; \
                     nothing was changed; to use a longer one: {}",
                    text::shown(survey.foreign_key.as_deref().unwrap_or_default()),
                    text::shown(&survey.own_keys.beginning),
                    advised.command(&[], self.context)
                );
            }
            Doubt::NoLimit => "and deletions need --delete-at-most".to_owned(),
            Doubt::AboveLimit(limit) => format!("which is more than the limit of {limit}"),
        };

        advised.delete_at_most = Some(DeletionLimit::Keys(deleted));
        let command = advised.command(&[], self.context);
        format!("{lack}, {cause}; nothing was changed; to delete these keys: {command}")
    }

    async fn prepare(&self, input: Input<'_>) -> Result<(Comparison, Survey, Writer), Failure> {
        let mut progress = Progress::start(&self.context.environment, "read", input.bytes_total);
        let (sorted, reader) = input.consume(self.context, |records| self.sort(records, &mut progress)).await;
        progress.clear();
        let sorted = sorted?;
        let table = reader.finish().await?;
        let Some(common) = &sorted.common else {
            return Err(Failure::bad_input(NO_RECORD));
        };
        let own_keys = OwnKeys::new(self.prefix, self.args.format.key_beginning(), common);

        let now = self.kv.now(self.selection.stored.clone()).await?;
        let writer = Writer::new(self.kv.clone(), self.context.admin()?, now, Some(self.began));
        let mut survey = Survey::new(sorted.rows, sorted.last_key, table, own_keys);
        let comparison = self.compare(sorted.sorter, &mut survey, now).await?;
        Ok((comparison, survey, writer))
    }

    async fn sort(&self, mut records: Records, progress: &mut Progress<'_>) -> Result<SortedInput, Failure> {
        let mut sorter = Sorter::new(temporary_directory());
        let mut last_key = None;
        let mut common: Option<Key> = None;
        let parts = self.selection.parts();
        while let Some(item) = records.recv().await {
            let record =
                item.content.map_err(|failure| failure.with_context(format!("line {}", item.line)))?;
            if !parts.iter().any(|part| part.contains(&record.key)) || !self.selection.contains(&record.key) {
                let key = text::shown(&self.selection.user_key(&record.key));
                let prefix = text::shown(self.prefix.as_bytes());
                return Err(Failure::bad_input(format!(
                    "line {}: key {key} is outside of --sync {prefix}",
                    item.line
                )));
            }

            let key = self.selection.user_key(&record.key);
            let common = common.get_or_insert_with(|| key.clone());
            common.truncate(common.iter().zip(&key).take_while(|(one, other)| one == other).count());

            last_key = Some(record.key.clone());
            sorter.add(record.key, record.value, record.ttl)?;
            progress.advance(1, item.bytes);
        }
        Ok(SortedInput { sorter, rows: progress.records(), last_key, common })
    }

    async fn compare(
        &self,
        input: Sorter,
        survey: &mut Survey,
        now: Timestamp,
    ) -> Result<Comparison, Failure> {
        let progress = RefCell::new(Progress::start(&self.context.environment, "compared", None));
        let select = |mut batch: Vec<KeyVersion>| {
            batch.retain(|record| self.selection.contains(&record.key));
            progress.borrow_mut().advance(batch.len() as u64, batch.iter().map(|it| it.bytes() as u64).sum());
            batch
        };
        let present = stream::iter(self.selection.parts()).flat_map(|part| state_at(&self.kv, part, now));
        let wanted = stream::iter(input.into_sorted()?).map_ok(|record| vec![record]);

        let difference = |wanted: Option<KeyVersion>, present: Option<KeyVersion>| {
            survey.add(wanted.as_ref(), present.as_ref());
            let difference = sync_difference(wanted, present);
            if survey.foreign_key.is_none()
                && let Difference::Replace(planned) = &difference
            {
                let key = self.selection.user_key(planned.key());
                survey.foreign_key = Some(key).filter(|key| !survey.own_keys.contains(key));
            }
            difference
        };

        let plan = Plan::new(temporary_directory());
        let comparing =
            compare::<Failure>(wanted.err_into(), present.map_ok(select).err_into(), difference, plan);
        let comparing =
            Hold::if_possible(self.context.snapshots()?, &self.selection.stored, self.began, comparing);
        let comparison = with_ticks(comparing, || progress.borrow_mut().advance(0, 0)).await;
        progress.borrow().clear();
        comparison
    }

    /// If there are keys of another program among them, names only those.
    fn name_deletions(&self, plan: &mut Plan, survey: &Survey) -> Result<(), Failure> {
        let is_named = |key: &Key| survey.foreign_key.is_none() || !survey.own_keys.contains(key);
        let mut left = plan.counts().deleted.min(NAMED_MAX) as usize;
        let mut batches = plan.batches()?;
        while left > 0
            && let Some(batch) = batches.next()
        {
            let batch = batch?;
            let deletions = batch.iter().filter(|it| it.action() == Action::Delete);
            for key in deletions.map(|it| self.selection.user_key(it.key())).filter(is_named).take(left) {
                self.context.note(&format!("would delete {}", text::shown(&key)));
                left -= 1;
            }
        }
        Ok(())
    }

    fn print_preview(&self, counts: Counts, survey: &Survey) -> Result<(), Failure> {
        let Counts { created, updated, deleted } = counts;
        let equal = survey.equal(counts);
        let mut line =
            format!("keys to import: {created} new, {updated} changed, {equal} equal, {deleted} to delete");
        let object = survey.result(counts, equal, &mut line);
        self.context.print_result(object, &(line + "; nothing was imported"))
    }

    async fn carry_out(
        &self,
        mut plan: Plan,
        mut writer: Writer,
        report: &Report<'_>,
        survey: &Survey,
    ) -> Result<(), Failure> {
        let job = begin_job(self.args.continued, &mut plan, &mut writer, self.context).await?;
        let undo = job.map(|job| self.args.print_undo(job, self.prefix, self.context));

        let planned = plan.counts();
        let writing = write(&mut plan, &PASSES, "wrote at least", &writer, report, Totals::default());
        let writing =
            Hold::if_possible(self.context.snapshots()?, &self.selection.stored, self.began, writing);
        let totals = until_stopped(writing).await;

        let again = self.args.continuing(undo.as_ref()).continuation(1, self.context);
        let again = format!("to begin again: {again}");
        let totals =
            totals.map_err(|failure| failure.unfinished("import", &again).with_undo(undo.as_ref()))?;

        self.print_result(&totals, survey.equal(planned), survey, undo.map(|undo| undo.command))?;
        if totals.skipped > 0 {
            let keys = counted(totals.skipped, "key");
            let reason = format!(
                "skipped {keys} that have changed or expired since the import began; the other differences were written"
            );
            return Err(Failure::error(reason).with_kind("KEYS_SKIPPED"));
        }
        Ok(())
    }

    fn print_result(
        &self,
        totals: &Totals,
        equal: u64,
        survey: &Survey,
        undo: Option<String>,
    ) -> Result<(), Failure> {
        let Counts { created, updated, deleted } = totals.counts;
        let mut line =
            format!("synchronized: {created} new, {updated} changed, {equal} equal, {deleted} deleted");

        let mut object = survey.result(totals.counts, equal, &mut line);
        object["skipped"] = totals.skipped.into();
        object["before"] = text::timestamp(self.began).into();
        object["undo"] = undo.into();
        self.context.print_result(object, &line)?;
        self.context.environment.flush()
    }
}

/// Its stored keys begin with a bucket, so none of them would be in the input.
fn check_no_hash_keyspace(range: &KeyRange, known: &[Definition]) -> Result<(), Failure> {
    let mut keyspaces = known.iter().filter(|it| !it.retired).map(|it| &it.keyspace);
    match keyspaces.find(|it| matches!(it.layout, Layout::Hash(_)) && it.reaches_into(range)) {
        None => Ok(()),
        Some(keyspace) => Err(Failure::bad_input(format!(
            "the prefix of --sync reaches into the hash keyspace {name}; to import its keys, use --keyspace {name}, with keys and a \
             prefix within it",
            name = keyspace.name
        ))),
    }
}
