//! `quorate restore`: stores the records of a backup that a cluster lacks.
//!
//! Keyspaces are created first, because a hash keyspace cannot be created over existing keys. Placement rules
//! come before the records too, so that these are stored where the rules want them. Limits come after the records,
//! since a keyspace can be above its limit. The keys of etcd clients get their keyspace at the end, see
//! [`crate::backup::etcd`].

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use clap::Args;
use futures::future::try_join_all;
use futures::stream;
use futures::stream::{StreamExt, TryStreamExt};
use serde_json::json;
use tokio::time::sleep;

use crate::backup::chain::{Backup, Chain, Part, Section};
use crate::backup::reader::{ReadError, WantedKeys};
use crate::backup::restorer::{Stored, store_absent};
use crate::backup::state::PartReader;
use crate::backup::store::Store;
use crate::backup::window::Window;
use crate::backup::{catalog, definitions, etcd, state};
use crate::client::{Admin, Kv};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::copies::backup::BackupArgs;
use crate::commands::copies::backup_common::{open_store, problems, warn_of_hash_keyspace, with_ticks};
use crate::env::sync::Locked;
use crate::etcd::names;
use crate::standby_record::revisions_in;
use crate::types::keyspace::{Keyspace, KeyspaceName, in_etcd_keyspace};
use crate::types::overview::Arrangement;
use crate::types::request::KeyVersion;
use crate::types::standby::is_internal_key;
use crate::types::{KeyRange, Timestamp};
use crate::wire::request::OverviewQuery;

/// Parts of the keys that are read at the same time. Each is in a file of its own.
const PARTS_AT_ONCE: usize = 8;
/// Batches of about 1 MiB that are stored at the same time. They are neighbors, because engines store ascending keys faster.
const BATCHES_AT_ONCE: usize = 8;
/// A clock that is behind the backup is waited for, but not longer than this.
const CLOCK_BEHIND_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(after_help = "\
Restores keyspaces, placement rules, settings and records. Keys, keyspaces, rules and settings that
the cluster has are not changed, so an interrupted restore is continued by the same command.
Limits of keyspaces and users are set after the records.

Let clients in after the end: a repeated restore would bring back keys that they have deleted. The
cluster must be at least 5 minutes old then, or a write that a client has sent to the lost cluster
could be repeated.

Keys of etcd clients are restored into a cluster whose etcd API was not used yet. The API answers
UNAVAILABLE until the end. Clients then read all keys again, since earlier revisions are compacted.

With --to, the keys get the values that they had at that time.

Example:
  quorate restore /backups
  quorate restore s3://backups/quorate
  quorate restore /backups --dry-run
  quorate restore /backups --to 2026-12-20T01:59:30Z
  quorate restore /backups --backup 20261220T020003.120Z-1597676574 --prefix user/")]
pub struct RestoreArgs {
    /// Directory or s3://BUCKET/PATH with the backups
    place: String,
    #[command(flatten)]
    backup: BackupArgs,
    /// Restore only keys that begin with this prefix
    #[arg(long, value_name = "KEY", conflicts_with = "keyspace")]
    prefix: Option<String>,
    /// Restore only this keyspace
    #[arg(long, value_name = "NAME")]
    keyspace: Option<KeyspaceName>,
    /// Leave out the keys of etcd clients
    #[arg(long)]
    without_etcd: bool,
    /// Restore a backup that is not complete
    #[arg(long)]
    accept_incomplete: bool,
    /// Read the selected keys and print their number, but change nothing
    #[arg(long)]
    dry_run: bool,
}

pub async fn run(args: RestoreArgs, context: &Context) -> Result<(), Failure> {
    let store = open_store(&args.place)?;
    let keys = match (&args.keyspace, &args.prefix) {
        (Some(name), _) => WantedKeys::Keyspace(name.clone()),
        (None, Some(prefix)) => WantedKeys::Range(KeyRange::of_prefix(prefix.as_bytes())),
        (None, None) => WantedKeys::All,
    };
    let chain = args.backup.open(&args.place, &store, keys).await?;
    let backup = chain.last();
    let name = &backup.folder.name;
    let problems = problems(&backup.manifest);
    if !problems.is_empty() && !args.accept_incomplete && !args.dry_run {
        return Err(Failure::bad_input(format!(
            "backup {name} is not complete:\n{}\nnothing was changed; to restore the rest: --accept-incomplete",
            problems.join("\n")
        )));
    }
    let damaged = |reason| Failure::error(format!("backup {name}: {reason}; nothing was changed"));
    let definitions = chain.definitions().map_err(damaged)?;
    let selection = Selection::new(&args, &chain, &definitions)?;
    warn_of_hash_keyspace(&selection.range, &definitions::keyspaces(&definitions), context);
    let sections = chain.sections(&selection.range);
    if args.dry_run {
        return print_plan(&store, &chain, &selection, &problems, context).await;
    }
    let (kv, admin) = (context.kv()?.outlasting_overload(), context.admin()?);
    for keyspace in selection.etcd_keyspaces() {
        if etcd::has_revisions(&kv, &keyspace).await? {
            return Err(etcd_is_in_use(&keyspace, "nothing was changed"));
        }
    }
    let age = wait_for_clock(&admin, &chain).await?;
    let (limits, first): (Vec<_>, Vec<_>) = definitions.into_iter().partition(definitions::is_limit);
    define(first, &selection, &admin, context).await?;
    for keyspace in selection.etcd_keyspaces() {
        if !etcd::begin(&kv, &keyspace).await.map_err(|error| interrupted(error.into()))? {
            return Err(etcd_is_in_use(&keyspace, "no key was restored"));
        }
    }
    let progress = Mutex::new(Progress::start(&context.environment, "restored", Some(bytes_of(&sections))));
    let restored = async {
        let restoring =
            Restoring { store: &store, selection: &selection, progress: &progress, kv: Some(&kv) };
        let tick = || progress.locked().advance(0, 0);
        let stored = with_ticks(restoring.restore(&chain, &sections), tick).await?;
        for keyspace in selection.etcd_keyspaces() {
            let created = admin.arrange(Arrangement::CreateKeyspace(keyspace.clone()), None).await;
            // Otherwise the first request of an etcd client creates it.
            if keyspace.is_of_tenant() {
                created?;
            }
        }
        define(limits, &selection, &admin, context).await?;
        // Last and without a pause, since a keyspace with a revision is not restored again.
        for keyspace in selection.etcd_keyspaces() {
            if !etcd::finish(&kv, &keyspace, selection.newest_revision(&keyspace), age).await? {
                context.environment.notify(etcd::stays_closed(&keyspace.name));
            }
        }
        Ok::<Stored, Failure>(stored)
    };
    let restored = restored.await;
    let progress = progress.into_inner().expect("nothing panics under this lock");
    progress.clear();
    let Stored { stored, skipped } = restored.map_err(interrupted)?;
    let seconds = progress.elapsed().as_secs_f64();
    let (records, time) = (counted(stored, "record"), catalog::time_of(chain.at));
    let line = format!(
        "restored {records} as of {time} from backup {name} in {seconds:.1} s; {skipped} existed and were kept"
    );
    let timestamp = text::timestamp(chain.at);
    let object = json!({
        "backup": name, "time": time, "timestamp": timestamp, "restored": stored, "skipped": skipped,
        "seconds": seconds,
    });
    context.print_result(object, &line)
}

/// The failure of a restore that has begun. Even if the last request changed nothing, earlier ones may have.
fn interrupted(failure: Failure) -> Failure {
    let failure = failure.of_several_requests();
    let message = failure.message.map(|message| {
        let cause = message.replace("; nothing was changed", "");
        format!("{cause}; the restore is unfinished; to continue, repeat the command when the cause is gone")
    });
    Failure { message, ..failure }
}

fn etcd_is_in_use(keyspace: &Keyspace, effect: &str) -> Failure {
    Failure::bad_input(format!(
        "etcd clients have used the keyspace {} of this cluster already, and its revisions would go back; {effect}; \
         restore into a new cluster before its etcd clients connect, add --without-etcd, or restore single \
         keyspaces with --keyspace",
        keyspace.name
    ))
}

/// The restored revision would hide from etcd clients that keys are missing, and the rest could not be restored later.
fn etcd_is_divided() -> Failure {
    Failure::bad_input(
        "these are only a part of the keys of etcd clients, which can be restored only together; nothing was changed; \
         restore all of them, or leave them out with --without-etcd",
    )
    .with_kind("PART_OF_ETCD_KEYS")
}

/// The keys to restore.
struct Selection {
    range: KeyRange,
    /// The time of the restored state.
    at: Timestamp,
    /// The keyspaces of etcd clients by name, with their newest revisions in the files that were read.
    etcd: BTreeMap<String, AtomicI64>,
}

impl Selection {
    fn new(args: &RestoreArgs, chain: &Chain, definitions: &[Arrangement]) -> Result<Selection, Failure> {
        let range = selected_range(args, definitions)?;
        let manifest = &chain.last().manifest;
        let defined = definitions::keyspaces(definitions).into_iter().map(|known| known.keyspace);
        let defined = defined.filter(Keyspace::is_for_etcd).map(|keyspace| keyspace.name.to_string());
        let names: BTreeSet<String> = manifest.all_etcd_keyspaces().into_iter().chain(defined).collect();
        // The backup itself can have a part of the keys only.
        let restored = range.intersect(&manifest.range());
        let mut etcd = BTreeMap::new();
        for keyspace in names.into_iter().filter_map(|name| name.parse().ok()).map(Keyspace::for_etcd) {
            let keys = keyspace.range();
            if args.without_etcd || !restored.overlaps(&keys) {
                continue;
            }
            if !restored.covers(&keys) {
                return Err(etcd_is_divided());
            }
            etcd.insert(keyspace.name.to_string(), AtomicI64::default());
        }
        Ok(Selection { range, at: chain.at, etcd })
    }

    /// The keyspaces of etcd clients.
    fn etcd_keyspaces(&self) -> Vec<Keyspace> {
        let names = self.etcd.keys().filter_map(|name| name.parse().ok());
        names.map(Keyspace::for_etcd).collect()
    }

    fn newest_revision(&self, keyspace: &Keyspace) -> i64 {
        self.etcd.get(keyspace.name.as_str()).map_or(0, |newest| newest.load(Ordering::Relaxed))
    }

    /// Whether a record is restored. Also records the revisions of the backup.
    fn takes(&self, KeyVersion { key, value, version, .. }: &KeyVersion) -> bool {
        let age = Duration::from_millis(self.at.wall_ms().saturating_sub(version.wall_ms()));
        let value = value.as_deref().unwrap_or_default();
        // A standby records 0 for a keyspace without a revision. Its age must not turn that into one.
        let recorded = revisions_in(key, value, Duration::ZERO).into_iter().map(|(_, revision)| revision);
        for ((name, revision), recorded) in revisions_in(key, value, age).into_iter().zip(recorded) {
            if let Some(newest) = self.etcd.get(name.as_str()).filter(|_| recorded > 0) {
                newest.fetch_max(revision, Ordering::Relaxed);
            }
        }
        let Some((name, stored)) = in_etcd_keyspace(key) else {
            return self.range.contains(key) && !is_internal_key(key);
        };
        let is_selected = std::str::from_utf8(name).is_ok_and(|name| self.etcd.contains_key(name));
        is_selected && self.range.contains(key) && names::is_restored(stored)
    }
}

/// Whether it creates a keyspace for etcd clients.
fn is_of_etcd(definition: &Arrangement) -> bool {
    matches!(definition, Arrangement::CreateKeyspace(keyspace) if keyspace.is_for_etcd())
}

fn selected_range(args: &RestoreArgs, definitions: &[Arrangement]) -> Result<KeyRange, Failure> {
    let Some(name) = &args.keyspace else {
        let prefix = args.prefix.as_deref().unwrap_or_default();
        return Ok(KeyRange::of_prefix(prefix.as_bytes()));
    };
    let keyspaces = definitions::keyspaces(definitions).into_iter();
    let mut named = keyspaces.filter(|known| known.keyspace.name == *name);
    let keyspace = named.next().map(|known| known.keyspace);
    let missing = || Failure::not_found(format!("the backup has no keyspace {name}; nothing was changed"));
    Ok(keyspace.ok_or_else(missing)?.range())
}

/// Size of the files that are read.
fn bytes_of(sections: &[Section<'_>]) -> u64 {
    sections.iter().flat_map(|section| &section.parts).map(|part| part.full.1.bytes).sum()
}

/// Reads the selected keys, and prints what would be restored.
async fn print_plan(
    store: &Store,
    chain: &Chain,
    selection: &Selection,
    problems: &[String],
    context: &Context,
) -> Result<(), Failure> {
    let sections = chain.sections(&selection.range);
    let progress = Mutex::new(Progress::start(&context.environment, "read", Some(bytes_of(&sections))));
    let read = Restoring { store, selection, progress: &progress, kv: None }.restore(chain, &sections).await;
    let progress = progress.into_inner().expect("nothing panics under this lock");
    progress.clear();
    read?;
    let Backup { folder, manifest } = chain.last();
    let (name, time, records) = (&folder.name, catalog::time_of(chain.at), progress.records());
    let object = json!({
        "backup": name, "cluster": manifest.cluster, "time": time, "records": records, "bytes": progress.bytes(),
        "complete": problems.is_empty(),
    });
    let line = format!(
        "backup {name} of cluster {} has {} as of {time}; nothing was changed",
        manifest.cluster,
        counted(records, "record")
    );
    context.print_result(object, &[&[line][..], problems].concat().join("\n"))
}

/// Versions must not go back: clients may have seen the versions in the backup. Returns the age of the restored
/// state.
async fn wait_for_clock(admin: &Admin, chain: &Chain) -> Result<Duration, Failure> {
    let start = chain.last().manifest.start.clone();
    let clock = admin.raise_timestamp(start, Timestamp::ZERO, None).await?;
    let time_ms = chain.at.wall_ms();
    let behind_ms = time_ms.saturating_sub(clock.clock_ms);
    let behind = Duration::from_millis(behind_ms);
    if behind > CLOCK_BEHIND_MAX {
        return Err(Failure::error(format!(
            "the clock of the cluster is {} s behind the time of the backup; nothing was changed; correct the clocks",
            behind.as_secs()
        )));
    }
    sleep(behind).await;
    Ok(Duration::from_millis(clock.clock_ms.saturating_sub(time_ms)))
}

/// Creates the keyspaces, rules and settings that the cluster lacks. For a part of the keys, only the keyspaces
/// in it.
async fn define(
    mut definitions: Vec<Arrangement>,
    selection: &Selection,
    admin: &Admin,
    context: &Context,
) -> Result<(), Failure> {
    let Selection { range, etcd, .. } = selection;
    definitions.retain(|definition| match definition {
        Arrangement::CreateKeyspace(keyspace) if keyspace.is_for_etcd() => {
            etcd.contains_key(keyspace.name.as_str())
        }
        Arrangement::CreateKeyspace(keyspace) => keyspace.reaches_into(range),
        _ => *range == KeyRange::ALL,
    });
    if definitions.is_empty() {
        return Ok(());
    }
    let keyspaces = admin.keyspaces(None).await?;
    let overview = admin.overview(OverviewQuery::default(), None).await?;
    let missing = definitions::missing(definitions, &keyspaces, &overview);
    let missing = missing.map_err(|reason| Failure::bad_input(format!("{reason}; nothing was changed")))?;
    for arrangement in missing.into_iter().filter(|definition| !is_of_etcd(definition)) {
        let name = match &arrangement {
            Arrangement::CreateKeyspace(keyspace) => format!("keyspace {}", keyspace.name),
            Arrangement::SetRule(rule) => format!("the placement rule for {}", rule.prefix.escape_ascii()),
            Arrangement::SetSetting { name, .. } => format!("the setting {name}"),
            other => format!("{other:?}"),
        };
        let created = admin.arrange(arrangement, None).await;
        created.map_err(|error| Failure::from(error).with_context(format!("create {name}")))?;
        context.environment.notify(format!("created {name}"));
    }
    Ok(())
}

/// Stores records in a cluster.
struct Restoring<'a, 'b> {
    store: &'a Store,
    selection: &'a Selection,
    progress: &'a Mutex<Progress<'b>>,
    /// `None`: the records are only counted.
    kv: Option<&'a Kv>,
}

impl Restoring<'_, '_> {
    /// Stores all records.
    async fn restore(&self, chain: &Chain, sections: &[Section<'_>]) -> Result<Stored, Failure> {
        let (mut all, window) = (Stored::default(), Window::default());
        for section in sections {
            let changes = state::changes(self.store, chain, section).await?;
            for parts in section.parts.chunks(PARTS_AT_ONCE) {
                let readers = parts.iter().map(|part| PartReader::open(self.store, part, &changes));
                let batches =
                    try_join_all(readers).await?.into_iter().zip(parts).flat_map(|(mut reader, part)| {
                        iter::from_fn(move || reader.batch().transpose()).map(move |batch| (part, batch))
                    });
                let storing = batches.map(|(part, batch)| self.restore_batch(&window, part, batch));
                let mut storing = stream::iter(storing).buffer_unordered(BATCHES_AT_ONCE);
                while let Some(stored) = storing.try_next().await? {
                    all += stored;
                }
            }
        }
        Ok(all)
    }

    async fn restore_batch(
        &self,
        window: &Window,
        part: &Part<'_>,
        batch: Result<Vec<KeyVersion>, ReadError>,
    ) -> Result<Stored, Failure> {
        let mut batch = batch?;
        batch.retain(|record| self.selection.takes(record));
        let (file, records) = (part.full.1, batch.len() as u64);
        let stored = match self.kv {
            Some(kv) => store_absent(kv, window, batch).await?,
            None => Stored::default(),
        };
        self.progress.locked().advance(records, file.bytes * records / file.records.max(1));
        Ok(stored)
    }
}
