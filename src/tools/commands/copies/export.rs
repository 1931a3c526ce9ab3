//! `quorate export`: writes records as JSON Lines, in key order.
//!
//! An interrupted export continues after the last complete line of its file, at the moment that is saved beside it.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use futures::stream;
use futures::stream::StreamExt;

use quorate_api::error::Error;
use quorate_base::types::command::shell_word;
use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName, Layout, outside_etcd};
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_base::types::standby::{OWN_STATE, is_internal_key};
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl};
use quorate_client::Snapshots;
use quorate_client::kv::{ReadOptions, ScanOptions};

use crate::backup::hold::Hold;
use crate::commands::common::consistency::{PER_SHARD_ADVICE, PerShardArgs};
use crate::commands::common::context::{Context, until_interrupted};
use crate::commands::common::failure::{Failure, Retry};
use crate::commands::common::moment::{Moment, Purpose};
use crate::commands::common::progress::Progress;
use crate::commands::common::records::{Line, Record};
use crate::commands::common::render::counted;
use crate::commands::common::{records, text};
use crate::commands::copies::keyspace_map::KeyspaceMap;
use crate::commands::copies::output::Output;
use crate::commands::copies::{export_name, record_mapper};
use crate::commands::data::keys::{EncodingArgs, RangeArgs};
use crate::standby::reading;

/// Time limit for loading the keyspaces, with `--follower`, which must work without any majority.
const KEYSPACES_WAIT: Duration = Duration::from_secs(3);
/// Names of standard output. It is never replaced, even if it is a regular file: the shell has opened it.
const STANDARD_OUTPUT: [&str; 4] = ["-", "/dev/stdout", "/dev/fd/1", "/proc/self/fd/1"];

#[derive(Debug, Args)]
#[command(after_help = "\
Whatever its name, the file is JSON Lines in UTF-8, with one object on each line:
  {\"key\": TEXT, \"value\": TEXT}
Binary data is base64 in key_base64 and value_base64 instead. A key that expires also has ttl_s and
ttl_end_unix_s. `import` reads this format.

The file also defines the keyspaces, and an import creates them if they are missing.

The keys of etcd clients are included, for a new cluster. --without-etcd leaves them out.

A regular file appears under its name when it is complete; until then, the records are in
FILE.partial, and their timestamp is in FILE.partial.at. Only the owner can read new records.

After an error, the command exits with 1 or 2 and prints the command that continues the export.
That command has --cluster, because a restored cluster cannot continue it.

All shards are read at one timestamp, which is printed. It includes every write that was acknowledged
before. With --at TIMESTAMP, the same data is exported again. The timestamp must be within the last
10 minutes when the export begins. Without the level operate, the export must also end by then.
A standby is read at the end of its last round, unless --follower is given or --at names another time.

Example:
  quorate export all.jsonl
  quorate export users.jsonl --prefix user/
  quorate export orders.jsonl --keyspace orders
  quorate export all.jsonl --resume
  quorate export all.jsonl --at 5m
  quorate export | gzip > all.jsonl.gz")]
pub struct ExportArgs {
    /// File to write; - writes standard output
    #[arg(default_value = "-")]
    file: String,
    #[command(flatten)]
    range: RangeArgs,
    /// Export only this keyspace, with keys relative to it
    #[arg(long, value_name = "NAME")]
    keyspace: Option<KeyspaceName>,
    /// Leave out the definitions of the keyspaces. Another cluster then reads their records only if it has the same ones
    #[arg(long, conflicts_with = "keyspace")]
    without_keyspaces: bool,
    /// The default
    #[arg(long, hide = true, conflicts_with_all = ["keyspace", "without_keyspaces"])]
    keyspaces: bool,
    /// Leave out the keys of etcd clients
    #[arg(long, conflicts_with = "keyspace")]
    without_etcd: bool,
    /// Continue the partial file of an interrupted export
    #[arg(long)]
    resume: bool,
    /// The moment to read: `now`, which is the default, a time ago such as 5m, a date such as 2026-12-20T02:00:03Z, or the timestamp
    /// of an earlier export
    #[arg(long, value_name = "MOMENT", value_parser = Moment::parse, conflicts_with = "per_shard")]
    at: Option<Moment>,
    #[command(flatten)]
    shards: PerShardArgs,
    /// Read from any replica. Without --at, each shard can be outdated by any time
    #[arg(long)]
    follower: bool,
    #[command(flatten)]
    encoding: EncodingArgs,
    #[arg(skip)]
    is_of_standby: bool,
}

impl ExportArgs {
    /// The timestamp for all shards, after `now` or a time was replaced by one.
    fn timestamp(&self) -> Option<Timestamp> {
        match self.at {
            Some(Moment::At(at)) => Some(at),
            Some(Moment::Now | Moment::Ago(_) | Moment::Date(_)) | None => None,
        }
    }

    fn read_kind(&self) -> ReadKind {
        match (self.follower, self.is_of_standby) {
            (true, _) => ReadKind::Follower,
            (false, true) => OWN_STATE,
            (false, false) => ReadKind::Linearizable,
        }
    }

    /// A standby refuses the linearizable read with which a time is checked against all shards.
    fn purpose(&self) -> Purpose<'static> {
        if self.is_of_standby { Purpose::Read } else { Purpose::Copy }
    }

    fn at_flag(&self) -> Option<(&'static str, String)> {
        self.timestamp().map(|at| ("at", text::timestamp(at)))
    }

    fn is_to_standard_output(&self) -> bool {
        STANDARD_OUTPUT.contains(&self.file.as_str())
    }
}

pub async fn run(mut args: ExportArgs, context: &Context) -> Result<(), Failure> {
    if args.resume && args.is_to_standard_output() {
        return Err(Failure::bad_input("--resume needs a FILE: standard output cannot be continued"));
    }
    if args.resume && matches!(args.at, Some(Moment::Now | Moment::Ago(_))) {
        let reason = "--resume needs the timestamp of the interrupted export, not --at now or a time ago";
        return Err(Failure::bad_input(reason));
    }

    let range = args.range.range(&args.encoding)?;
    context.pin_cluster(context.timeout()).await?;
    let scope = Scope::of(&args, range, context).await?;
    let mut range = scope.stored_range();
    args.is_of_standby = reading::is_standby(&context.kv()?, &context.admin()?, &range).await;

    let resumed = args.resume.then(|| Target::resume(&args, &scope)).transpose()?.flatten();
    let at = match &resumed {
        Some(target) => moment_to_resume(&args, target, &range, context).await?,
        None => new_moment(&args, &range, context).await?,
    };
    args.at = at.map(Moment::At);

    let mut target = resumed.map_or_else(|| Target::create(&args), Ok)?;
    if let Some(output) = &target.output {
        output.save_moment(at)?;
    }
    // The reader of a named pipe may convert the lines.
    if target.output.as_ref().is_some_and(Output::is_resumable)
        && let Some(warning) = export_name::warning(&args.file)
    {
        context.environment.notify(warning);
    }
    match &target.last_key {
        Some(last) => range.start = range.start.max(after(last)),
        None => target.write(&scope.definitions(), context)?,
    }

    let mut progress = Progress::start(&context.environment, "exported", None);
    let copying = copy(&args, &scope, range.clone(), &mut target, &mut progress, context);
    let copying = async {
        match args.timestamp().filter(|_| !range.is_empty()) {
            Some(at) => Hold::if_possible(context.snapshots()?, &range, at, copying).await,
            None => copying.await,
        }
    };
    let result = until_interrupted(copying).await;
    progress.clear();
    match result {
        Ok(()) => {
            if let Some(output) = target.output {
                output.finish()?;
            }
            let at = args.timestamp().map(|at| format!(" at timestamp {}", text::timestamp(at)));
            context.environment.notify(progress.summary() + &at.unwrap_or_default());
            Ok(())
        }
        // Standard output was closed by its reader.
        Err(failure) if failure.message.is_none() => Err(failure),
        // Continuing would fail with the same error, for example because the caller may not read the keys.
        Err(failure)
            if progress.records() == 0
                && failure.retry == Some(Retry::AfterChange)
                && !target.has_lost_moment =>
        {
            Err(failure)
        }
        Err(failure) => {
            let records = counted(progress.records(), "record");
            let mut next = String::new();
            if target.has_lost_moment {
                args.at = None;
                next += "its moment is no longer kept, so begin again, or read each further shard at its own moment with --per-shard; ";
            }
            next += &next_step(&args, &scope, &range, &target, context);
            let failure = failure.with_context(format!("after {records}"));
            Err(Failure { message: failure.message.map(|message| format!("{message}; {next}")), ..failure })
        }
    }
}

/// The timestamp for an export that begins. `None`: each shard has its own.
async fn new_moment(
    args: &ExportArgs,
    range: &KeyRange,
    context: &Context,
) -> Result<Option<Timestamp>, Failure> {
    if let Some(at) = end_of_round(args, range, context).await? {
        return Ok(Some(at));
    }

    match args.at {
        None if args.follower || args.shards.per_shard || range.is_empty() => Ok(None),
        // No moment has whole writes of its source, which the user has been told.
        None if args.is_of_standby => Ok(None),
        None => now(range, context).await.map(Some).map_err(|failure| failure.or_try(PER_SHARD_ADVICE)),
        Some(Moment::Now) => now(range, context).await.map(Some),
        Some(moment @ (Moment::Ago(_) | Moment::Date(_) | Moment::At(_))) => {
            moment.timestamp(&context.kv()?, range.clone(), args.purpose()).await.map(Some)
        }
    }
}

async fn now(range: &KeyRange, context: &Context) -> Result<Timestamp, Failure> {
    match context.snapshots()?.now(range).await {
        // This asks one shard after the other, but needs only the right to read.
        Err(Error::PermissionDenied { .. }) => Ok(context.kv()?.now(range.clone()).await?),
        now => Ok(now?),
    }
}

/// The timestamp of the records in a partial file, unless the user has given it up.
async fn moment_to_resume(
    args: &ExportArgs,
    target: &Target,
    range: &KeyRange,
    context: &Context,
) -> Result<Option<Timestamp>, Failure> {
    if args.at.is_none() && (args.follower || args.shards.per_shard) {
        return Ok(None);
    }

    let saved = target.output.as_ref().and_then(Output::saved_moment);
    let given = match args.at {
        Some(moment) => Some(moment.timestamp(&context.kv()?, range.clone(), args.purpose()).await?),
        None => None,
    };
    let reason = match (saved, given) {
        (None, None) => {
            "the partial file does not have one moment; begin again, or continue with --per-shard".to_owned()
        }
        (Some(saved), Some(given)) if saved != given => {
            format!(
                "the partial file has the timestamp {}; leave out --at, or begin again",
                text::timestamp(saved)
            )
        }
        (Some(at), _) | (None, Some(at)) => return Ok(Some(at)),
    };
    Err(Failure::bad_input(format!("--resume: {reason}")))
}

/// The timestamp for an export of a standby, at which all writes of its source are whole.
async fn end_of_round(
    args: &ExportArgs,
    range: &KeyRange,
    context: &Context,
) -> Result<Option<Timestamp>, Failure> {
    let (kv, admin) = (context.kv()?.outlasting_overload(), context.admin()?);
    let is_latest = args.at.map_or(!args.follower, |at| at == Moment::Now);
    if !is_latest || !args.is_of_standby {
        return Ok(None);
    }
    let reason = match reading::end_of_round(&kv, &admin, range).await {
        Ok(Some(at)) => {
            if let Some(complete) = reading::stale_since(&kv, at, kv.clock(range.clone()).await?).await? {
                context.environment.notify(reading::stale_reason(complete));
            }
            return Ok(Some(at));
        }
        Ok(None) => reading::MIXED.to_owned(),
        Err(error) => format!("the export can have a part of a round of the standby: {error}"),
    };
    context.environment.notify(reason);
    Ok(None)
}

async fn copy(
    args: &ExportArgs,
    scope: &Scope,
    range: KeyRange,
    target: &mut Target,
    progress: &mut Progress<'_>,
    context: &Context,
) -> Result<(), Failure> {
    if range.is_empty() {
        return target.flush(context);
    }
    let parts = if args.without_etcd { outside_etcd(&range) } else { vec![range] };
    let kv = context.kv()?.outlasting_overload().for_one_cluster().per_shard();
    let snapshots = Snapshots::new(kv.clone(), context.admin()?);
    let mut pages = stream::iter(parts).flat_map(|part| {
        let scan =
            |read| ScanOptions { options: ReadOptions { read, deadline: None }, ..ScanOptions::of(part) };
        match (args.timestamp(), args.read_kind()) {
            // This needs only the right to read, but a standby refuses it.
            (Some(at), ReadKind::Linearizable) => kv.scan(scan(ReadKind::At(at))),
            (Some(at), read) => snapshots.scan(scan(read), at),
            (None, read) => kv.scan(scan(read)),
        }
    });

    while let Some(page) = pages.next().await {
        let is_lost = args.at.is_some() && page.as_ref().is_err_and(Error::is_history_lost);
        target.has_lost_moment = is_lost && target.last_key.is_some();
        let mut page = page?;
        let last_key = page.items.last().map(|item| item.key.clone());
        for KeyVersion { key, value, version, ttl } in page.take_versions() {
            let ttl = ttl.map(|ttl| ttl.copied(version));
            let Some(mut line) = scope.line(&key, &value.unwrap_or_default(), ttl) else {
                continue;
            };
            line.push('\n');
            target.write(&line, context)?;
            progress.advance(1, line.len() as u64);
        }
        // Only flushed records count as written. An export that continues after a lost record would omit it.
        target.flush(context)?;
        target.last_key = last_key.or(target.last_key.take());
    }
    Ok(())
}

/// The exported records and the form of their keys.
enum Scope {
    /// Records in a range of stored keys, with their stored keys. `keyspaces` are those that the file defines.
    Stored { range: KeyRange, keyspaces: KeyspaceMap },
    /// Records of one keyspace, with keys relative to it.
    Within { range: KeyRange, keyspace: Keyspace },
}

impl Scope {
    async fn of(args: &ExportArgs, range: KeyRange, context: &Context) -> Result<Scope, Failure> {
        if let Some(name) = &args.keyspace {
            let keyspace = record_mapper::keyspace_named(name, context).await?;
            return Ok(Scope::Within { range, keyspace });
        }
        if args.without_keyspaces {
            return Ok(Scope::Stored { range, keyspaces: KeyspaceMap::default() });
        }
        let mut definitions = load_keyspaces(args, context).await?;
        definitions.retain(|known| !(args.without_etcd && known.keyspace.is_for_etcd()));
        Ok(Scope::Stored { range, keyspaces: KeyspaceMap::new(definitions) })
    }

    /// Definitions of all exported keyspaces that can have keys in the range, one on each line.
    fn definitions(&self) -> String {
        let Scope::Stored { range, keyspaces } = self else {
            return String::new();
        };
        let lines = keyspaces.inside(range).map(records::format_keyspace);
        lines.map(|line| line + "\n").collect()
    }

    /// The range of stored keys to read. Keys of any range can be in every bucket of a hash keyspace.
    fn stored_range(&self) -> KeyRange {
        match self {
            Scope::Stored { range, .. } => range.clone(),
            Scope::Within { range, keyspace } => match keyspace.layout {
                Layout::Ordered => keyspace.stored_range(range),
                Layout::Hash(_) => keyspace.range(),
            },
        }
    }

    fn line(&self, stored: &Key, value: &[u8], ttl: Option<Ttl>) -> Option<String> {
        match self {
            Scope::Stored { .. } if is_internal_key(stored) => None,
            Scope::Stored { keyspaces, .. } => {
                let keyspace = keyspaces.hash_keyspace_of(stored);
                let name = keyspace.map(|keyspace| &keyspace.name);
                Some(records::format(stored, value, ttl, name))
            }
            Scope::Within { range, keyspace } => {
                let key = keyspace.user_key(stored).filter(|key| range.contains(key))?;
                Some(records::format(&key, value, ttl, None))
            }
        }
    }

    /// The stored key of a record that this export has written.
    fn stored_key(&self, record: Record) -> Key {
        match self {
            Scope::Stored { .. } => record.key,
            Scope::Within { keyspace, .. } => keyspace.stored_key(&record.key),
        }
    }
}

async fn load_keyspaces(args: &ExportArgs, context: &Context) -> Result<Vec<Definition>, Failure> {
    let may_leave_out = args.follower && !args.keyspaces;
    match context.admin()?.keyspaces(may_leave_out.then_some(KEYSPACES_WAIT)).await {
        Ok(definitions) => Ok(definitions),
        Err(error) if may_leave_out => {
            context.environment.notify(format!("the export has no definitions of keyspaces: {error}"));
            Ok(Vec::new())
        }
        Err(error) => Err(Failure::from(error).or_try("if only placement is down, use --without-keyspaces")),
    }
}

/// How to continue after an error: the end of the error message.
fn next_step(
    args: &ExportArgs,
    scope: &Scope,
    range: &KeyRange,
    target: &Target,
    context: &Context,
) -> String {
    if target.output.as_ref().is_some_and(Output::is_resumable) {
        return format!("to continue: {}", resume_command(args, context));
    }
    let Some(last_key) = &target.last_key else {
        return "repeat the command".to_owned();
    };
    let rest = KeyRange { start: after(last_key), end: range.end.clone() };
    let rest = match scope {
        Scope::Stored { .. } => rest,
        Scope::Within { keyspace, .. } if keyspace.layout == Layout::Ordered => keyspace.user_range(&rest),
        Scope::Within { .. } => {
            return "repeat the command, or export to a regular file, which can be continued".to_owned();
        }
    };
    let mut flags = keyspace_flag(args);
    flags.push(("start", hex(&rest.start)));
    flags.extend(rest.end.as_ref().map(|end| ("end", hex(end))));
    flags.extend(args.at_flag());
    let command = format!("export --hex{}", switches(args));
    format!("to get the remaining records: {}", context.command(&command, &flags))
}

/// The same export with `--resume`.
fn resume_command(args: &ExportArgs, context: &Context) -> String {
    let command =
        format!("export {} --resume{}{}", shell_word(&args.file), switches(args), args.encoding.flag());
    let mut flags = [keyspace_flag(args), args.range.flags()].concat();
    flags.extend(args.at_flag());
    context.command(&command, &flags)
}

/// The options without a value that a continuation needs too.
fn switches(args: &ExportArgs) -> String {
    let switches = [
        (args.without_keyspaces, " --without-keyspaces"),
        (args.without_etcd, " --without-etcd"),
        (args.follower, " --follower"),
        (args.at.is_none() && !args.follower, " --per-shard"),
    ];
    switches.into_iter().filter(|(is_given, _)| *is_given).map(|(_, switch)| switch).collect()
}

fn keyspace_flag(args: &ExportArgs) -> Vec<(&'static str, String)> {
    args.keyspace.iter().map(|name| ("keyspace", name.to_string())).collect()
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The first key after `key`.
fn after(key: &[u8]) -> Key {
    Bytes::from([key, &[0]].concat())
}

/// The destination of the lines.
struct Target {
    /// `None` for standard output.
    output: Option<Output>,
    /// The stored key of the last record that was flushed.
    last_key: Option<Key>,
    /// The shards no longer keep the moment of these records.
    has_lost_moment: bool,
}

impl Target {
    fn create(args: &ExportArgs) -> Result<Target, Failure> {
        let output =
            if args.is_to_standard_output() { None } else { Some(Output::create(Path::new(&args.file))?) };
        Ok(Target { output, last_key: None, has_lost_moment: false })
    }

    /// `None` if the partial file has no record. Some definitions may be missing then, so it is written from the start.
    fn resume(args: &ExportArgs, scope: &Scope) -> Result<Option<Target>, Failure> {
        let name = Path::new(&args.file);
        let (output, last_line) = Output::resume(name)?;
        let last = last_line.map(|line| records::parse(&line)).transpose();
        let last = last.map_err(|reason| {
            let name = name.display();
            Failure::bad_input(format!("{name}.partial is not an export; its last line is invalid: {reason}"))
        })?;

        let Some(Line::Record(record)) = last else { return Ok(None) };
        Ok(Some(Target {
            output: Some(output),
            last_key: Some(scope.stored_key(record)),
            has_lost_moment: false,
        }))
    }

    fn write(&mut self, line: &str, context: &Context) -> Result<(), Failure> {
        match &mut self.output {
            None => context.environment.print(line),
            Some(output) => output.write(line.as_bytes()),
        }
    }

    fn flush(&mut self, context: &Context) -> Result<(), Failure> {
        match &mut self.output {
            None => context.environment.flush(),
            Some(output) => output.flush(),
        }
    }
}
