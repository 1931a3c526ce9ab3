//! Opens the input of an import, checks it if it is a file, and passes its records on with their stored keys.

use std::fs::File;
use std::io;
use std::io::Read;
use std::ops::Range;
use std::path::Path;

use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use quorate_base::env::clock::Clock;
use quorate_base::types::KeyRange;
use quorate_base::types::keyspace::Keyspace;

use crate::commands::admin::cluster::EngineForecast;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::records::{Line, Record};
use crate::commands::copies::reading::items::{self, Found, Item, Reading};
use crate::commands::copies::reading::summary::TableSummary;
use crate::commands::copies::record_mapper::RecordMapper;
use crate::commands::import::args::ImportArgs;
use crate::commands::import::expired::ExpiredRecords;

/// Groups of lines that are read but not mapped. Each has one line and at most 1 MiB more. Full: reading waits.
const GROUPS_WAITING_MAX: usize = 4;
/// Records that are mapped but not in a batch. Full: mapping waits.
const RECORDS_WAITING_MAX: usize = 64;
/// From the year 2001 to 2096.
const UNIX_TIMES_S: Range<u32> = 1_000_000_000..4_000_000_000;

/// Ends after the first invalid line.
pub(super) type Records = mpsc::Receiver<Item<Result<Record, Failure>>>;

/// Input that is not read yet.
pub(super) struct Input<'a> {
    name: String,
    source: Box<dyn Read + Send>,
    reading: Reading,
    record_mapper: &'a mut RecordMapper,
    expired: ExpiredRecords,
    /// `None` for a regular file, which is counted as a whole when it is opened.
    forecast: Option<EngineForecast>,
    /// Only a regular file has a length, and can be read again.
    pub(super) bytes_total: Option<u64>,
    /// All keys begin with it.
    pub(super) key_prefix: String,
}

/// The thread that reads the input.
pub(super) struct Reader {
    name: String,
    thread: JoinHandle<io::Result<Option<TableSummary>>>,
}

impl<'a> Input<'a> {
    /// Checks a regular file completely.
    pub(super) async fn open(
        args: &ImportArgs,
        record_mapper: &'a mut RecordMapper,
        context: &Context,
    ) -> Result<Self, Failure> {
        // All keys of an etcd keyspace are imported together.
        let from_line =
            if record_mapper.within().is_some_and(Keyspace::is_for_etcd) { 1 } else { args.from_line };
        let checksum = args.checksum.filter(|_| from_line > 1);
        let reading =
            Reading { from_line, checksum, format: args.format.format(), advisor: args.advisor(context) };

        let name = args.file.clone();
        let (source, is_file) = open_source(&name, context)?;
        let found =
            if is_file { Some(check(args, reading.clone(), record_mapper, context).await?) } else { None };
        let bytes_total = found.as_ref().map(|found| found.bytes);
        let key_prefix = found
            .as_ref()
            .map_or(args.format.key_beginning(), |found| found.contents.key_prefix())
            .to_owned();
        let expired = ExpiredRecords::new(args.keep_expired);

        let range = record_mapper
            .within()
            .map_or_else(|| KeyRange::of_prefix(key_prefix.as_bytes()), Keyspace::range);
        let mut forecast = EngineForecast::new(range);
        let forecast = match bytes_total {
            Some(bytes) => {
                forecast.add(bytes, context).await;
                None
            }
            None => Some(forecast),
        };
        Ok(Input { name, source, reading, record_mapper, expired, forecast, bytes_total, key_prefix })
    }

    /// Reads and maps the records for as long as their consumer runs.
    pub(super) async fn consume<F: Future>(
        self,
        context: &Context,
        consumer: impl FnOnce(Records) -> F,
    ) -> (F::Output, Reader) {
        let Input { name, source, reading, record_mapper, mut expired, forecast, .. } = self;
        let (sender, lines) = mpsc::channel(GROUPS_WAITING_MAX);
        let thread = tokio::task::spawn_blocking(move || items::read_items(source, reading, &sender));

        let (sender, records) = mpsc::channel(RECORDS_WAITING_MAX);
        let mapping = async {
            map_all(record_mapper, &mut expired, forecast, lines, sender, context).await;
            std::future::pending().await
        };
        let result = tokio::select! {
            result = consumer(records) => result,
            never = mapping => never,
        };
        if let Some(remark) = expired.remark() {
            context.environment.notify(remark);
        }
        (result, Reader { name, thread })
    }
}

impl Reader {
    /// Fails if the reader has stopped before the end of the input. Call it only after the last record.
    pub(super) async fn finish(self) -> Result<Option<TableSummary>, Failure> {
        let read = self.thread.await.map_err(|error| Failure::error(error.to_string()))?;
        read.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => Failure::bad_input(format!("{}: {error}", self.name)),
            _ => Failure::error(format!("{}: {error}", self.name)),
        })
    }
}

/// Also returns whether it is a regular file.
fn open_source(name: &str, context: &Context) -> Result<(Box<dyn Read + Send>, bool), Failure> {
    if name == "-" {
        return Ok((context.environment.take_stdin()?, false));
    }
    if is_backup(name) {
        return Err(Failure::bad_input(format!(
            "{name} is no file of records; nothing was changed; to restore a backup, use `quorate restore PLACE`, with \
             the place that `backup create` got"
        )));
    }

    let refused = |error: io::Error| Failure::bad_input(format!("{name}: {error}"));
    let file = File::open(name).map_err(refused)?;
    let is_file = file.metadata().map_err(refused)?.is_file();
    Ok((Box::new(file), is_file))
}

async fn check(
    args: &ImportArgs,
    reading: Reading,
    record_mapper: &mut RecordMapper,
    context: &Context,
) -> Result<Found, Failure> {
    let name = &args.file;
    let within = record_mapper.within().cloned();
    let path = name.clone();
    let check = move || items::check_file(Path::new(&path), reading, within.as_ref());
    let found = tokio::task::spawn_blocking(check).await;
    let found = found.map_err(|error| Failure::error(error.to_string()))?;
    let mut found =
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
            let command = without.continuation(args.from_line, context);
            let message = failure.message.map(|message| {
                format!("{name}: {message}; nothing was imported; to import the other records: {command}")
            });
            Failure { message, ..failure }
        })?;
    }
    for (line, content) in found.about_keyspaces.drain(..) {
        let mapped = record_mapper.map_line(content, context).await;
        let location = format!("{name}: no record was imported; line {line}");
        mapped.map_err(|failure| failure.with_context(location))?;
    }
    Ok(found)
}

/// Whether the name is that of a folder or a bucket.
fn is_backup(name: &str) -> bool {
    Path::new(name).is_dir() || name.starts_with("s3://")
}

/// Maps lines to records with their stored keys, until the end or the first error.
async fn map_all(
    record_mapper: &mut RecordMapper,
    expired: &mut ExpiredRecords,
    mut forecast: Option<EngineForecast>,
    mut groups: mpsc::Receiver<Vec<Item<Result<Line, String>>>>,
    records: mpsc::Sender<Item<Result<Record, Failure>>>,
    context: &Context,
) {
    let clock = Clock::system();
    let mut has_warned = false;
    while let Some(group) = groups.recv().await {
        if let Some(forecast) = &mut forecast {
            let bytes: u64 = group.iter().map(|item| item.bytes).sum();
            forecast.add(bytes, context).await;
        }
        for item in group {
            if !has_warned && let Some(warning) = ttl_warning(&item) {
                context.environment.notify(warning);
                has_warned = true;
            }
            let mapped = match item.content {
                Ok(content) => record_mapper.map_line(content, context).await,
                Err(reason) => Err(Failure::bad_input(reason)),
            };
            let mapped = mapped.map(|record| expired.filter(record?, clock.wall_ms()));
            let Some(content) = mapped.transpose() else {
                continue;
            };
            let is_bad = content.is_err();
            let item = Item { line: item.line, bytes: item.bytes, checksum: item.checksum, content };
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
