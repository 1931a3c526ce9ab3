//! `quorate history`: prints the versions of a key from the cluster, and then the earlier ones from backups.

use std::cell::Cell;
use std::num::{NonZeroU32, NonZeroU64};

use clap::Args;
use futures::{StreamExt, TryStreamExt};
use serde_json::json;

use quorate_api::wire::output::change_object;
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::backup::chain::Backup;
use crate::backup::reader::ReadError;
use crate::backup::versions::{Entry, Period, Timeline};
use crate::backup::{definitions, reader, versions};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::moment::{Moment, Purpose};
use crate::commands::common::progress::Steps;
use crate::commands::common::{render, text};
use crate::commands::data::keys::{EncodingArgs, KeyspaceArgs};
use crate::commands::past::backups::{Backups, BackupsArgs};
use crate::commands::past::selection::Selection;

/// Backups that are read at the same time. Each can have a file of 16 MiB in memory.
const BACKUPS_AT_ONCE: usize = 8;
const DELETED: &str = "(deleted)";
/// The table shortens longer values.
const VALUE_CHARS_MAX: usize = 200;

#[derive(Debug, Args)]
#[command(after_help = "\
Prints the newest version first. The cluster has the versions of the last 10 minutes, and the value
before them. Incremental backups have all earlier ones. A time that no source has is printed as a
gap, and standard error says where the history begins. An expiry looks like a deletion.

The table shortens values to 200 characters. With -o json, each version is one line with its whole
value. A gap has the fields gap_after and gap_before, and the last line has only the field since.
Exits with 4 if there is no version.

Example:
  quorate history greeting
  quorate history --keyspace orders 1001 --backups /backups --since 2d
  quorate history config/limits --limit 2 -o json")]
pub struct HistoryArgs {
    /// Key to read
    key: String,
    /// Maximum number of versions [default: all]
    #[arg(long, value_name = "COUNT")]
    limit: Option<NonZeroU32>,
    /// Leave out the versions before this moment: a time ago such as 2h, a date such as 2026-12-20T02:00:03Z, or a version
    #[arg(long, value_name = "MOMENT", value_parser = parse_since)]
    since: Option<Moment>,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    backups: BackupsArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
}

pub async fn run(args: HistoryArgs, context: &Context) -> Result<(), Failure> {
    let (key, backups) = (args.encoding.decode("KEY", &args.key)?, args.backups.open()?);
    let keyspace = args.keyspace.keyspace.as_ref();
    let known = if keyspace.is_some() { context.admin()?.keyspaces(None).await? } else { Vec::new() };
    let selection = Selection::new(KeyRange::of_key(&key), keyspace, &known)?;
    let (kv, since) = (context.kv()?, args.since.unwrap_or(Moment::At(Timestamp::ZERO)));
    let since =
        since.timestamp(&kv, selection.stored.clone(), Purpose::Listing(&context.environment)).await?;
    let listing = Listing {
        key,
        since,
        limit: args.limit,
        timeline: Cell::default(),
        printed: Cell::default(),
        context,
    };
    if args.backups.reads_cluster() {
        let mut pages = kv.history(selection.stored.start.clone(), args.limit);
        while !listing.is_complete()
            && let Some(page) = pages.try_next().await?
        {
            listing.print(Period { since: page.since, up_to: Timestamp::MAX, versions: page.versions })?;
        }
    }
    if let Some(backups) = backups.as_ref().filter(|_| !listing.is_complete()) {
        print_backups(backups, selection.keyspace.as_ref(), &listing).await?;
    }
    listing.end(backups.is_some())
}

async fn print_backups(
    backups: &Backups<'_>,
    keyspace: Option<&Keyspace>,
    listing: &Listing<'_>,
) -> Result<(), Failure> {
    let context = listing.context;
    let folders = backups.folders(context).await?;
    let own_past = backups.own_past(context).await?;
    let read = async |backup: Result<Backup, ReadError>| {
        let backup = backup?;
        if own_past.excludes(&backup.manifest) {
            return Ok(None);
        }
        let key = stored_key(&listing.key, keyspace, &backup);
        let period = versions::read(&backups.store, &backup, &key, listing.timeline.get()).await?;
        Ok::<_, ReadError>(period.map(|period| (backup, period)))
    };
    let manifests = reader::backups(&backups.store, folders.iter().rev().collect());
    let mut periods = manifests.map(|(_, backup)| read(backup)).buffered(BACKUPS_AT_ONCE);
    let mut progress = Steps::start(&context.environment, "read backup", folders.len() as u64);
    while !listing.is_complete()
        && let Some(period) = periods.next().await
    {
        match period {
            Ok(None) => {}
            Ok(Some((backup, period))) => {
                backups.check(&backup)?;
                progress.hidden(|| listing.print(period))?;
            }
            // Its time becomes a gap, unless another backup has it.
            Err(error) if error.is_of_bad_backup() => {
                progress.hidden(|| context.environment.notify(format!("warning: skipped {error}")));
            }
            Err(error) => return Err(error.into()),
        }
        progress.advance();
    }
    progress.clear();
    Ok(())
}

/// In the backup of another cluster, a keyspace with the same name can have another layout.
fn stored_key(key: &Key, keyspace: Option<&Keyspace>, backup: &Backup) -> Key {
    let Some(keyspace) = keyspace else { return key.clone() };
    let defined =
        definitions::keyspaces(&definitions::decode(&backup.manifest.definitions).unwrap_or_default());
    defined
        .iter()
        .map(|it| &it.keyspace)
        .find(|it| it.name == keyspace.name)
        .unwrap_or(keyspace)
        .stored_key(key)
}

/// Prints the entries as they are found, so that memory does not depend on their number.
struct Listing<'a> {
    key: Key,
    since: Timestamp,
    limit: Option<NonZeroU32>,
    timeline: Cell<Timeline>,
    printed: Cell<Printed>,
    context: &'a Context,
}

#[derive(Clone, Copy, Default)]
struct Printed {
    has_header: bool,
    versions: u64,
    oldest: Timestamp,
}

impl Listing<'_> {
    fn is_at_limit(&self) -> bool {
        self.limit.is_some_and(|limit| self.printed.get().versions >= limit.get().into())
    }

    fn is_complete(&self) -> bool {
        self.is_at_limit() || self.timeline.get().since().is_some_and(|known| known <= self.since)
    }

    fn print(&self, period: Period) -> Result<(), Failure> {
        let mut timeline = self.timeline.get();
        if timeline.since().is_none() && period.up_to != Timestamp::MAX {
            self.context.note(&format!("this history ends with the last backup, at {}", period.up_to.date()));
        }
        for entry in timeline.add(period).into_iter().take_while(|_| !self.is_at_limit()) {
            match entry {
                Entry::Version(found) if found.version < self.since => break,
                Entry::Version(found) => self.print_version(KeyVersion { key: self.key.clone(), ..found })?,
                Entry::Gap { after, before } => self.print_line(
                    json!({ "gap_after": text::timestamp(after), "gap_before": text::timestamp(before) }),
                    &format!(
                        " (gap: no source has the versions between {} and {})",
                        after.date(),
                        before.date()
                    ),
                )?,
            }
        }
        self.timeline.set(timeline);
        self.context.environment.flush()
    }

    fn print_version(&self, found: KeyVersion) -> Result<(), Failure> {
        self.printed.update(|it| Printed { versions: it.versions + 1, oldest: found.version, ..it });
        let (mut object, time) = (change_object(&found), found.version.date());
        object.insert("time".to_owned(), time.clone().into());
        let value = match found.value {
            None => DELETED.to_owned(),
            Some(value) if value == DELETED => format!("\"{DELETED}\""),
            Some(value) => value_cell(&value),
        };
        self.print_line(object.into(), &row(&time, &text::timestamp(found.version), &value))
    }

    fn print_line(&self, object: serde_json::Value, line: &str) -> Result<(), Failure> {
        if !self.printed.get().has_header && !self.context.is_json() {
            self.printed.update(|it| Printed { has_header: true, ..it });
            self.context.environment.print(row("TIME", "VERSION", "VALUE\n"))?;
        }
        self.context.print_result(object, line)
    }

    /// Says where the history begins.
    fn end(&self, has_backups: bool) -> Result<(), Failure> {
        let (key, printed) = (text::shown(&self.key), self.printed.get());
        let uncovered = || Failure::not_found(format!("no backup covers the key {key}"));
        let known = self.timeline.get().since().ok_or_else(uncovered)?;
        let since = if self.is_at_limit() { printed.oldest } else { known.max(self.since) };
        let advice =
            if has_backups || self.is_complete() { "" } else { "; for earlier versions, add --backups" };
        if printed.versions == 0 {
            return Err(Failure::not_found(format!(
                "no version of key {key} is known since {}{advice}",
                since.date()
            )));
        }
        if self.context.is_json() {
            return self.context.print_json(json!({ "since": text::timestamp(since) }));
        }
        if !self.is_complete() {
            self.context.environment.notify(format!("this history begins at {}{advice}", since.date()));
        }
        Ok(())
    }
}

/// Any number is a valid lower bound for versions.
fn parse_since(text: &str) -> Result<Moment, String> {
    match text.parse::<NonZeroU64>() {
        Ok(version) => Ok(Moment::At(Timestamp(version.get()))),
        Err(_) => Moment::parse(text),
    }
}

fn value_cell(value: &[u8]) -> String {
    let shown = text::shown(value);
    if shown.chars().count() <= VALUE_CHARS_MAX {
        return shown;
    }
    format!("{} ({} bytes; -o json prints all)", render::shortened(&shown, VALUE_CHARS_MAX), value.len())
}

fn row(time: &str, version: &str, value: &str) -> String {
    format!(" {time:24}  {version:18}  {value}")
}
