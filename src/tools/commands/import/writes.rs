//! Stores the records of an import while they are read.
//!
//! Records of one shard share a write. Writes run concurrently, but the last record of a key wins. Storing a
//! record twice is harmless, so an interrupted import continues at the first line that may be missing.

use std::collections::VecDeque;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use serde_json::json;
use tokio::time::{Instant, interval, sleep_until};

use quorate_api::error::{Advice, Effect, Error};
use quorate_base::types::cost::KEY_COST;
use quorate_base::types::keyspace::{Keyspace, in_etcd_keyspace};
use quorate_base::types::{Key, Timestamp};
use quorate_client::Kv;
use quorate_client::batches::{Batch, Batches, Entry};
use quorate_client::kv::{Outcome, WriteOptions};

use crate::commands::common::context::{Context, stop_signal};
use crate::commands::common::failure::{EXIT_ERROR, Failure};
use crate::commands::common::job::Undo;
use crate::commands::common::progress::Progress;
use crate::commands::common::records::Record;
use crate::commands::common::text;
use crate::commands::copies::etcd_import;
use crate::commands::copies::reading::items::Item;
use crate::commands::copies::reading::summary::TableSummary;
use crate::commands::import::args::ImportArgs;
use crate::commands::import::source::Records;
use crate::commands::import::tally::{KeyTally, repeated_rows};

/// The cost of the writes in progress. It fills a link with 100 ms round trip. Full: further writes wait.
const COST_IN_PROGRESS_MAX: usize = 4 * 1024 * 1024;
/// With a rate, the records of half a second are in progress, or this many. They arrive at once when a stalled cluster
/// continues.
const BURST_RECORDS_MIN: u64 = 256;
/// The rate limit applies to this period, since timers are too coarse for single records.
const RATE_WINDOW: Duration = Duration::from_millis(50);
/// How often the progress is shown while no write ends.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

/// Why the import stops early.
#[derive(Debug)]
pub(super) enum Stop {
    BadLine {
        line: u64,
        failure: Failure,
    },
    Unreadable(Failure),
    Refused {
        line: u64,
        key: Key,
        error: Error,
    },
    /// All records are stored, but etcd clients cannot use theirs yet.
    Unfinished(Failure),
    Interrupted,
}

/// A batch with the result of its write.
type Stored = (Batch, Result<Outcome, Error>);

fn cost_of(batch: &Batch) -> usize {
    batch.entries.iter().map(|entry| entry.key.len() + entry.value.len() + KEY_COST).sum()
}

async fn store(kv: Kv, batch: Batch) -> Stored {
    let puts = batch.entries.iter().map(Entry::put).collect();
    let written = kv.write(Vec::new(), puts, WriteOptions::default()).await;
    (batch, written.map(|written| written.outcome))
}

/// Whether parts of a refused write may succeed, as when its keys belong to several shards, or one record is invalid.
fn may_succeed_in_parts(error: &Error) -> bool {
    error.effect() == Effect::None && matches!(error.advice(), Advice::Fix)
}

pub(super) struct Import<'a> {
    kv: Kv,
    /// The keyspace given with `--keyspace`, to show its keys in messages.
    within: Option<Keyspace>,
    records_max: usize,
    /// Minimum time between two records.
    step: Duration,
    /// When the next record may be read.
    slot: Instant,
    /// The records that are being stored, numbered by their lines.
    batches: Batches,
    writes: FuturesUnordered<BoxFuture<'static, Stored>>,
    cost_in_progress: usize,
    /// `None` until there is a record that a revert can undo.
    undo: Option<Undo>,
    /// The last timestamp before the versions of the import.
    before: Option<Timestamp>,
    /// The first line that may not be stored.
    resume: Option<u64>,
    last_line: u64,
    /// Lines with their checksums, at least from the last one before any that may not be stored.
    checksums: VecDeque<(u64, u64)>,
    /// Only for rows.
    keys: Option<KeyTally>,
    pub(super) table: Option<TableSummary>,
    pub(super) stop: Option<Stop>,
    progress: Progress<'a>,
}

impl<'a> Import<'a> {
    pub(super) fn new(
        kv: Kv,
        args: &ImportArgs,
        within: Option<Keyspace>,
        progress: Progress<'a>,
    ) -> Import<'a> {
        let step = args.rate.map(|rate| Duration::from_secs(1).div_f64(rate as f64));
        let burst = args.rate.map_or(u64::MAX, |rate| (rate / 2).max(BURST_RECORDS_MIN));
        Import {
            kv,
            within,
            records_max: usize::try_from(args.in_flight.min(burst)).unwrap_or(usize::MAX),
            step: step.unwrap_or_default(),
            slot: Instant::now(),
            batches: Batches::default(),
            writes: FuturesUnordered::new(),
            cost_in_progress: 0,
            undo: None,
            before: args.continued.job.map(|job| job.start),
            resume: None,
            last_line: args.from_line - 1,
            checksums: VecDeque::new(),
            keys: args.format.has_rows().then(KeyTally::new),
            table: None,
            stop: None,
            progress,
        }
    }

    /// Runs until all records are stored or, after an error, until all writes have ended. All keys begin with `prefix`.
    pub(super) async fn run(
        &mut self,
        mut items: Records,
        args: &ImportArgs,
        prefix: &str,
        context: &Context,
    ) {
        let mut interrupt = Box::pin(stop_signal());
        let mut ticks = interval(TICK_INTERVAL);
        let mut ended = false;
        loop {
            let goes_on = self.stop.is_none();
            // Records before an invalid line are still stored, until a write fails.
            if self.resume.is_none() {
                self.start_writes();
            }
            // Without routes each record needs its own write, so none is taken in advance.
            let has_room = self.batches.has_room(self.records_max) && !self.batches.lacks_route();
            let may_take = goes_on && !ended && has_room;
            if self.writes.is_empty() && !may_take {
                return self.progress.clear();
            }
            let slot = (!self.step.is_zero()).then_some(self.slot);
            let item = async {
                if let Some(slot) = slot {
                    sleep_until(slot).await;
                }
                items.recv().await
            };
            // Cancel-safe: a branch changes something only when it is selected.
            tokio::select! {
                biased;
                Ok(()) = &mut interrupt, if !matches!(self.stop, Some(Stop::Interrupted)) => self.interrupt(),
                Some(stored) = self.writes.next(), if !self.writes.is_empty() => self.finish_batch(stored),
                item = item, if may_take => match item {
                    Some(item) => {
                        if self.undo.is_none() && let Ok(record) = &item.content {
                            self.maybe_begin_job(&record.key, args, prefix, context).await;
                        }
                        self.take(item);
                    }
                    None => ended = true,
                },
                _ = ticks.tick(), if !self.writes.is_empty() => self.progress.advance(0, 0),
            }
        }
    }

    /// The job begins only with its first record, since the writer of a pipe can take longer than the history is kept.
    async fn maybe_begin_job(&mut self, key: &Key, args: &ImportArgs, prefix: &str, context: &Context) {
        // A revert cannot change the keys of etcd clients.
        if in_etcd_keyspace(key).is_none() {
            let job = args.continued.begin(&self.kv, key.clone(), context).await;
            self.undo = Some(args.print_undo(job, prefix, context));
            self.kv = self.kv.for_job(job.tag);
        }
    }

    fn take(&mut self, item: Item<Result<Record, Failure>>) {
        let now = Instant::now();
        let oldest = now.checked_sub(RATE_WINDOW).unwrap_or(now);
        self.slot = (self.slot + self.step).max(oldest);
        let line = item.line;
        match item.content {
            Ok(Record { key, value, ttl, .. }) => {
                self.last_line = line;
                self.keep_checksum(line, item.checksum);
                if let Some(keys) = &mut self.keys {
                    keys.add(&key, 0);
                }
                let entry = Entry { number: line, bytes: item.bytes, key, value, ttl };
                self.batches.add(entry, |key| self.kv.shard_range(key));
            }
            Err(failure) => self.stop = Some(Stop::BadLine { line, failure }),
        }
    }

    fn keep_checksum(&mut self, line: u64, checksum: u64) {
        // The search for the first busy line takes long, so it is done only before the list would grow.
        if self.checksums.len() == self.checksums.capacity() {
            let first_open = self.batches.first_busy().unwrap_or(line).min(self.resume.unwrap_or(line));
            let stored = self.checksums.partition_point(|(line, _)| *line < first_open);
            self.checksums.drain(..stored.saturating_sub(1));
            self.checksums.reserve(self.checksums.len());
        }
        self.checksums.push_back((line, checksum));
    }

    fn start_writes(&mut self) {
        while self.cost_in_progress < COST_IN_PROGRESS_MAX
            && let Some(batch) = self.batches.start().or_else(|| self.batches.start_full())
        {
            self.cost_in_progress += cost_of(&batch);
            self.writes.push(Box::pin(store(self.kv.clone(), batch)));
        }
    }

    fn finish_batch(&mut self, (batch, written): Stored) {
        self.cost_in_progress -= cost_of(&batch);
        if batch.entries.len() > 1 && written.as_ref().is_err_and(may_succeed_in_parts) {
            self.batches.divide(batch);
            return;
        }
        self.batches.finish(&batch, |key| self.kv.shard_range(key));
        // Each shard has its own timestamps, so a later write can have a lower one.
        if let Ok(Outcome::Done { version, .. }) = written {
            self.before = self.before.into_iter().chain(version.0.checked_sub(1).map(Timestamp)).min();
        }

        let bytes = batch.covered().map(|entry| entry.bytes);
        match written {
            Ok(_) => self.progress.advance(batch.covered().count() as u64, bytes.sum()),
            Err(error) => self.refuse(&batch, error),
        }
    }

    fn refuse(&mut self, batch: &Batch, error: Error) {
        batch.covered().for_each(|entry| self.resume_at(entry.number));

        let entry = &batch.entries[0];
        if self.stop.is_none() {
            self.stop = Some(Stop::Refused { line: entry.number, key: entry.key.clone(), error });
        }
    }

    /// Does not wait for running writes, so their records count as not stored.
    fn interrupt(&mut self) {
        self.stop = Some(Stop::Interrupted);
        self.writes.clear();
        if let Some(first) = self.batches.first_busy() {
            self.resume_at(first);
        }
    }

    fn resume_at(&mut self, line: u64) {
        self.resume = Some(self.resume.map_or(line, |first| first.min(line)));
    }

    /// Prints the result.
    pub(super) fn finish(mut self, args: &ImportArgs, context: &Context) -> Result<(), Failure> {
        if let Some(undo) = &mut self.undo
            && let Some(before) = self.before
        {
            undo.print_moment(before, context);
        }
        if let Some(stop) = self.stop.take() {
            return Err(self.into_failure(stop, args, context));
        }

        let mut object = json!({
            "records": self.progress.records(),
            "bytes": self.progress.bytes(),
            "seconds": self.progress.elapsed().as_secs_f64(),
            "before": self.before.map(text::timestamp),
            "undo": self.undo.map(|undo| undo.command),
        });
        let mut summary = self.progress.summary();
        if let Some(keys) = self.keys {
            let repeated = self.progress.records() - keys.count()[0];
            object["repeated"] = repeated.into();
            summary += &repeated_rows(repeated);
        }
        if let Some(table) = &self.table {
            table.add_to(&mut object, &mut summary);
        }
        context.print_result(object, &summary)
    }

    fn into_failure(mut self, stop: Stop, args: &ImportArgs, context: &Context) -> Failure {
        let unsent = self.batches.unsent().map(|entry| entry.number).min();
        self.resume_at(unsent.unwrap_or(self.last_line + 1));
        let has_no_record =
            self.last_line == 0 || self.checksums.is_empty() && matches!(stop, Stop::Unreadable(_));
        let mut failure = match stop {
            Stop::BadLine { line, failure } => {
                self.resume_at(line);
                failure.with_context(format!("line {line}"))
            }
            Stop::Refused { line, key, error } => {
                let within = self.within.as_ref();
                let key = within.and_then(|it| it.user_key(&key)).unwrap_or(key);
                let key = text::shown(&key);
                Failure::from(error).with_context(format!("line {line}, key {key}"))
            }
            Stop::Unreadable(failure) | Stop::Unfinished(failure) => failure,
            Stop::Interrupted => Failure::new(EXIT_ERROR, "interrupted"),
        };
        // The request id is not needed: storing the record again is harmless.
        failure = failure.of_several_requests();
        // The message can end with a command for input of another format.
        if has_no_record && failure.kind == "INVALID" {
            return failure.with_context("nothing was imported");
        }

        let line = self.resume.unwrap_or(1).max(args.from_line);
        let records = match self.progress.records() {
            1 => "1 record was".to_owned(),
            records => format!("{records} records were"),
        };
        let last_stored = self.checksums.iter().rfind(|(stored, _)| *stored < line);
        let checksum = last_stored.map(|(_, checksum)| *checksum).or(args.checksum);
        let without_etcd = args.without_etcd || failure.kind == etcd_import::IN_USE;
        let command = ImportArgs { without_etcd, checksum, ..args.continuing(self.undo.as_ref()) }
            .continuation(line, context);
        failure.message =
            failure.message.map(|message| format!("{message}; {records} stored; to continue: {command}"));
        failure.with_undo(self.undo.as_ref())
    }
}
