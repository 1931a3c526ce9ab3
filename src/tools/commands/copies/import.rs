//! `quorate import`: stores the records of a JSON file.
//!
//! A regular file is checked completely before the first write. Standard input is checked while it is stored,
//! so records before an invalid line are stored. Records are first mapped to their stored keys, which
//! determine the shard. Records of one shard share a write. Writes run concurrently, but records with the
//! same key are stored in file order. Storing a record twice is harmless, so an interrupted import continues
//! at the first line that may be missing.

use std::fs::File;
use std::io;
use std::io::Read;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use clap::Args;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, interval, sleep_until};

use quorate_api::error::{Advice, Effect, Error};
use quorate_base::types::command::shell_word;
use quorate_base::types::cost::KEY_COST;
use quorate_base::types::keyspace::{Keyspace, KeyspaceName, in_etcd_keyspace};
use quorate_base::types::{Key, Timestamp};
use quorate_client::Kv;
use quorate_client::batches::{Batch, Batches, Entry};
use quorate_client::kv::{Outcome, WriteOptions};

use crate::commands::common::context::Context;
use crate::commands::common::failure::{EXIT_ERROR, Failure, Retry};
use crate::commands::common::progress::Progress;
use crate::commands::common::records::{Dialect, Line, Record};
use crate::commands::common::text;
use crate::commands::copies::etcd_import::EtcdImport;
use crate::commands::copies::import_preview::Preview;
use crate::commands::copies::lines::{Item, Reading};
use crate::commands::copies::record_mapper::RecordMapper;
use crate::commands::copies::{etcd_import, lines};

/// Time limit of a write including retries. Longer than any failover.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Groups of lines that are read but not mapped. Each has one line and at most 256 KiB more. Full: reading waits.
const GROUPS_WAITING_MAX: usize = 4;
/// Records that are mapped but not in a batch. Full: mapping waits.
const RECORDS_WAITING_MAX: usize = 64;
/// The cost of the writes in progress. It fills a link with 100 ms round trip. Full: further writes wait.
const COST_IN_PROGRESS_MAX: usize = 4 * 1024 * 1024;
/// With a rate, the records of half a second are in progress, or this many. They arrive at once when a stalled cluster
/// continues.
const BURST_RECORDS_MIN: u64 = 256;
/// The rate limit applies to this period, since timers are too coarse for single records.
const RATE_WINDOW: Duration = Duration::from_millis(50);
/// From the year 2001 to 2096.
const UNIX_TIMES_S: Range<u32> = 1_000_000_000..4_000_000_000;
/// How often the progress is shown while no write ends.
const TICK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Args)]
#[command(after_help = "\
The file is JSON Lines in UTF-8 or UTF-16, with one object on each line:
  {\"key\": TEXT, \"value\": TEXT}
Binary data is base64 in key_base64 and value_base64 instead. Import reads the output of `export`,
`scan -o json` and `get -o json`. It also reads an array of such objects, and objects over several
lines; each of them then counts as a line. A key can be a whole number. CSV and compressed files
are refused.

Keyspaces that the file defines are created if they are missing. With --keyspace,
keys are relative to the keyspace, as `export --keyspace` writes them.

Keys of etcd clients are imported as by a restore: into a cluster whose etcd API was not used yet, and
the API answers UNAVAILABLE until the end. --without-etcd leaves them out.

Each request is retried for up to --timeout (60s), and for four minutes while the cluster is overloaded.
After an error, the command exits with 1, 2 or 3 and prints the command that continues the import.
Storing a record twice is harmless.

Standard error has the command that undoes the import; with -o json, it is the field undo. That
command needs the same input, and keeps what clients have written since.

Example:
  quorate import users.jsonl --dry-run
  quorate import users.jsonl
  quorate import orders.jsonl --keyspace orders
  quorate import users.jsonl --from-line 1201
  zcat users.jsonl.gz | quorate import -")]
pub struct ImportArgs {
    /// File to read; - reads standard input
    file: String,
    /// Store the records in this keyspace
    #[arg(long, value_name = "NAME")]
    keyspace: Option<KeyspaceName>,
    /// Leave out the keys of etcd clients
    #[arg(long)]
    without_etcd: bool,
    /// The file is from `consul kv export`, whose values are base64. Its flags are not stored
    #[arg(long)]
    consul: bool,
    /// Maximum number of records that are being stored at the same time
    #[arg(long, value_name = "N", default_value_t = 16_384, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    in_flight: u64,
    /// Maximum number of records per second
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    rate: Option<u64>,
    /// First line to import, to continue an interrupted import
    #[arg(long, value_name = "LINE", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    from_line: u64,
    /// The version before the interrupted import, so that one command undoes all its parts
    #[arg(long, value_name = "VERSION", requires = "from_line")]
    began_after: Option<u64>,
    /// Count the new, changed and equal keys, but change nothing
    #[arg(long)]
    dry_run: bool,
}

/// Why the import stops early.
#[derive(Debug)]
enum Stop {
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

pub async fn run(args: ImportArgs, context: &Context) -> Result<(), Failure> {
    let deadline = context.global.timeout.unwrap_or(TIMEOUT);
    let new_kv = || context.separate_kv(0, deadline).map(|kv| kv.outlasting_overload());
    let etcd = EtcdImport::new(new_kv()?, args.without_etcd);
    let mut record_mapper = RecordMapper::start(args.keyspace.as_ref(), etcd, context).await?;
    if args.dry_run {
        record_mapper.set_dry_run();
    }

    let within = record_mapper.within().cloned();
    let (source, bytes_total) = open(&args, &mut record_mapper, context).await?;
    context.check_endpoints().await?;
    pin_cluster(&args, deadline, context).await?;
    let kv = new_kv()?;

    let (sender, lines) = mpsc::channel(GROUPS_WAITING_MAX);
    let reading = reading(&args, within.as_ref());
    let reader = tokio::task::spawn_blocking(move || lines::read_items(source, reading, &sender));
    let (sender, records) = mpsc::channel(RECORDS_WAITING_MAX);
    let mapping = map_all(&mut record_mapper, lines, sender, context);

    if args.dry_run {
        let mut progress = Progress::start(&context.environment, "compared", bytes_total);
        let preview = alongside(mapping, Preview::of(records, &kv, &mut progress)).await;
        progress.clear();

        let preview = preview.map_err(Failure::without_effect)?;
        end_of_input(reader, &args.file).await?;
        return preview.print(context);
    }

    let progress = Progress::start(&context.environment, "imported", bytes_total);
    let mut import = Import::new(kv, &args, within, progress);
    alongside(mapping, import.run(records)).await;
    import.progress.clear();

    if import.stop.is_none() {
        import.stop = end_of_input(reader, &args.file).await.err().map(Stop::Unreadable);
    }
    if import.stop.is_none() {
        import.stop = record_mapper.etcd.finish(context).await.err().map(Stop::Unfinished);
    }

    // Only a regular file has a length, and can be read again.
    let input = if bytes_total.is_some() { &args.file } else { "-" };
    let undo = import.writes_done.undo_command(input, &args, context);
    if let Some(undo) = &undo {
        let how = if input == "-" { ", pipe the same input into" } else { "" };
        context.note(&format!("to undo the import{how}: {undo}"));
    }
    import.finish(&args, undo, context)
}

/// The lines before a position are stored only in this cluster.
async fn pin_cluster(args: &ImportArgs, deadline: Duration, context: &Context) -> Result<(), Failure> {
    let mut pinned = context.pin_cluster(deadline).await;
    if let Err(failure) = &mut pinned
        && failure.retry != Some(Retry::AfterChange)
        && let Some(message) = &mut failure.message
    {
        let command = continue_command(args, args.from_line, context);
        message.push_str(&format!("; 0 records were stored; to continue: {command}"));
    }
    pinned
}

/// Runs `mapping` for as long as the consumer of its records runs.
async fn alongside<T>(mapping: impl Future<Output = ()>, consumer: impl Future<Output = T>) -> T {
    let mapping = async {
        mapping.await;
        std::future::pending().await
    };
    tokio::select! {
        result = consumer => result,
        never = mapping => never,
    }
}

/// Fails if the reader has stopped before the end of the file.
async fn end_of_input(reader: JoinHandle<io::Result<()>>, file: &str) -> Result<(), Failure> {
    let read = reader.await.map_err(|error| Failure::error(error.to_string()))?;
    read.map_err(|error| match error.kind() {
        io::ErrorKind::InvalidData => Failure::bad_input(format!("{file}: {error}")),
        _ => Failure::error(format!("{file}: {error}")),
    })
}

fn reading(args: &ImportArgs, within: Option<&Keyspace>) -> Reading {
    // All keys of an etcd keyspace are imported together.
    let from_line = if within.is_some_and(Keyspace::is_for_etcd) { 1 } else { args.from_line };
    Reading { from_line, dialect: if args.consul { Dialect::Consul } else { Dialect::Quorate } }
}

/// Opens the source. Checks a regular file completely and returns its length.
async fn open(
    args: &ImportArgs,
    record_mapper: &mut RecordMapper,
    context: &Context,
) -> Result<(Box<dyn Read + Send>, Option<u64>), Failure> {
    if args.file == "-" {
        return Ok((context.environment.take_stdin()?, None));
    }
    let name = args.file.clone();
    if is_backup(&name) {
        return Err(Failure::bad_input(format!(
            "{name} is no file of records; nothing was changed; to restore a backup, use `quorate restore PLACE`, with \
             the place that `backup create` got"
        )));
    }

    let refused = |error: io::Error| Failure::bad_input(format!("{name}: {error}"));
    let file = File::open(&args.file).map_err(refused)?;
    let is_file = file.metadata().map_err(refused)?.is_file();
    if !is_file {
        return Ok((Box::new(file), None));
    }
    let within = record_mapper.within().cloned();
    let path = args.file.clone();
    let reading = reading(args, within.as_ref());
    let check = move || lines::check_file(Path::new(&path), reading, within.as_ref());
    let found = tokio::task::spawn_blocking(check).await;
    let found = found.map_err(|error| Failure::error(error.to_string()))?;
    let found =
        found.map_err(|error| Failure::bad_input(format!("{name}: {error}; nothing was imported")))?;
    if !found.bad.is_empty() {
        let mut message = format!("{name}: nothing was imported");
        for (line, reason) in found.bad {
            message.push_str(&format!("; line {line}: {reason}"));
        }
        return Err(Failure::bad_input(message));
    }
    for keyspace in &found.etcd_keyspaces {
        record_mapper.etcd.check(keyspace).await.map_err(|failure| {
            let without = ImportArgs { without_etcd: true, ..args.clone() };
            let command = continue_command(&without, args.from_line, context);
            let message = failure.message.map(|message| {
                format!("{name}: {message}; nothing was imported; to import the other records: {command}")
            });
            Failure { message, ..failure }
        })?;
    }
    for (line, content) in found.about_keyspaces {
        let mapped = record_mapper.map_line(content, context).await;
        let location = format!("{name}: no record was imported; line {line}");
        mapped.map_err(|failure| failure.with_context(location))?;
    }
    Ok((Box::new(file), Some(found.bytes)))
}

/// Whether the name is that of a folder or a bucket.
fn is_backup(name: &str) -> bool {
    Path::new(name).is_dir() || name.starts_with("s3://")
}

/// Maps lines to records with their stored keys, until the end or the first error.
async fn map_all(
    record_mapper: &mut RecordMapper,
    mut groups: mpsc::Receiver<Vec<Item<Result<Line, String>>>>,
    records: mpsc::Sender<Item<Result<Record, Failure>>>,
    context: &Context,
) {
    let mut has_warned = false;
    while let Some(group) = groups.recv().await {
        for item in group {
            if !has_warned && let Some(warning) = ttl_warning(&item) {
                context.environment.notify(warning);
                has_warned = true;
            }
            let mapped = match item.content {
                Ok(content) => record_mapper.map_line(content, context).await,
                Err(reason) => Err(Failure::bad_input(reason)),
            };
            let Some(content) = mapped.transpose() else {
                continue;
            };
            let is_bad = content.is_err();
            let item = Item { line: item.line, bytes: item.bytes, content };
            if records.send(item).await.is_err() || is_bad {
                return;
            }
        }
    }
}

/// Other stores take the time at which a key ends.
fn ttl_warning(item: &Item<Result<Line, String>>) -> Option<String> {
    let Ok(Line::Record(Record { ttl: Some(ttl), .. })) = &item.content else { return None };
    let seconds = ttl.seconds();
    let years = seconds / (365 * 24 * 3_600);
    UNIX_TIMES_S.contains(&seconds).then(|| {
        format!("warning: line {}: ttl_s {seconds} means {years} years from now; it is a duration, not a Unix time", item.line)
    })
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

/// The versions that an import has made.
#[derive(Default)]
struct WritesDone {
    /// The last timestamp before them.
    before: Option<Timestamp>,
    last: Option<Timestamp>,
    /// Whether a write has an unknown outcome, and so may have a version after `last`.
    has_unknown: bool,
    /// A revert cannot change the keys of etcd clients.
    has_revertible_keys: bool,
}

impl WritesDone {
    fn add(&mut self, batch: &Batch, written: &Result<Outcome, Error>) {
        self.has_revertible_keys |= batch.entries.iter().any(|entry| in_etcd_keyspace(&entry.key).is_none());
        self.has_unknown |= written.as_ref().is_err_and(|error| error.effect() == Effect::Unknown);

        // Each shard has its own timestamps, so a later write can have a lower one.
        if let Ok(Outcome::Done { version, .. }) = written {
            self.before = self.before.into_iter().chain(version.0.checked_sub(1).map(Timestamp)).min();
            self.last = self.last.max(Some(*version));
        }
    }

    fn undo_command(&self, input: &str, args: &ImportArgs, context: &Context) -> Option<String> {
        let before = self.before.filter(|_| self.has_revertible_keys)?;
        let until = self.last.filter(|_| !self.has_unknown);

        let mut flags = Vec::from_iter(args.keyspace.iter().map(|name| ("keyspace", name.to_string())));
        flags.extend([("undo-import", input.to_owned()), ("to", text::timestamp(before))]);
        flags.extend(until.map(|until| ("until", text::timestamp(until))));
        Some(context.command("revert", &flags))
    }
}

struct Import<'a> {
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
    writes_done: WritesDone,
    /// The first line that may not be stored.
    resume: Option<u64>,
    last_line: u64,
    stop: Option<Stop>,
    progress: Progress<'a>,
}

impl<'a> Import<'a> {
    fn new(kv: Kv, args: &ImportArgs, within: Option<Keyspace>, progress: Progress<'a>) -> Import<'a> {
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
            writes_done: WritesDone { before: args.began_after.map(Timestamp), ..WritesDone::default() },
            resume: None,
            last_line: args.from_line - 1,
            stop: None,
            progress,
        }
    }

    /// Runs until all records are stored or, after an error, until all writes have ended.
    async fn run(&mut self, mut items: mpsc::Receiver<Item<Result<Record, Failure>>>) {
        let mut interrupt = Box::pin(tokio::signal::ctrl_c());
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
                return;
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
                    Some(item) => self.take(item),
                    None => ended = true,
                },
                _ = ticks.tick(), if !self.writes.is_empty() => self.progress.advance(0, 0),
            }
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
                let entry = Entry { number: line, bytes: item.bytes, key, value, ttl };
                self.batches.add(entry, |key| self.kv.shard_range(key));
            }
            Err(failure) => self.stop = Some(Stop::BadLine { line, failure }),
        }
    }

    fn start_writes(&mut self) {
        // The first write runs alone, so that the undo also covers later ones that get no answer.
        let cost_max = if self.writes_done.last.is_some() { COST_IN_PROGRESS_MAX } else { 1 };
        while self.cost_in_progress < cost_max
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
        self.writes_done.add(&batch, &written);

        let bytes = batch.entries.iter().map(|entry| entry.bytes);
        match written {
            Ok(_) => self.progress.advance(batch.entries.len() as u64, bytes.sum()),
            Err(error) => self.refuse(&batch.entries[0], error),
        }
    }

    fn refuse(&mut self, entry: &Entry, error: Error) {
        self.resume_at(entry.number);
        if self.stop.is_none() {
            self.stop = Some(Stop::Refused { line: entry.number, key: entry.key.clone(), error });
        }
    }

    /// Does not wait for running writes, so their records count as not stored.
    fn interrupt(&mut self) {
        self.stop = Some(Stop::Interrupted);
        self.writes_done.has_unknown |= !self.writes.is_empty();
        self.writes.clear();
        if let Some(first) = self.batches.first_busy() {
            self.resume_at(first);
        }
    }

    fn resume_at(&mut self, line: u64) {
        self.resume = Some(self.resume.map_or(line, |first| first.min(line)));
    }

    fn finish(mut self, args: &ImportArgs, undo: Option<String>, context: &Context) -> Result<(), Failure> {
        let Some(stop) = self.stop.take() else {
            let object = json!({
                "records": self.progress.records(),
                "bytes": self.progress.bytes(),
                "seconds": self.progress.elapsed().as_secs_f64(),
                "before": self.writes_done.before.map(text::timestamp),
                "undo": undo,
            });
            return context.print_result(object, &self.progress.summary());
        };
        let unsent = self.batches.unsent().map(|entry| entry.number).min();
        self.resume_at(unsent.unwrap_or(self.last_line + 1));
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
        let line = self.resume.unwrap_or(1).max(args.from_line);
        let records = match self.progress.records() {
            1 => "1 record was".to_owned(),
            records => format!("{records} records were"),
        };
        let without_etcd = args.without_etcd || failure.kind == etcd_import::IN_USE;
        let began_after = self.writes_done.before.map(|before| before.0);
        let command =
            continue_command(&ImportArgs { without_etcd, began_after, ..args.clone() }, line, context);
        failure.message =
            failure.message.map(|message| format!("{message}; {records} stored; to continue: {command}"));
        Err(failure)
    }
}

fn continue_command(args: &ImportArgs, line: u64, context: &Context) -> String {
    let keyspace = args.keyspace.as_ref().map(|name| ("keyspace", name.to_string()));
    let rate = args.rate.map(|rate| ("rate", rate.to_string()));
    let began_after = args.began_after.map(|version| ("began-after", version.to_string()));
    let from_line = Some(("from-line", line.to_string()));
    let flags: Vec<_> = [keyspace, rate, began_after, from_line].into_iter().flatten().collect();

    let etcd = if args.without_etcd { " --without-etcd" } else { "" };
    let consul = if args.consul { " --consul" } else { "" };
    let dry_run = if args.dry_run { " --dry-run" } else { "" };
    context.command(&format!("import {}{etcd}{consul}{dry_run}", shell_word(&args.file)), &flags)
}
