//! What the commands for backups and restores share: the storage, its failures, progress and messages.

use std::io;
use std::path::Path;
use std::time::Duration;

use futures::future::{ready, try_join_all};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::sleep;

use quorate_base::telemetry::resources::Resources;
use quorate_base::types::KeyRange;
use quorate_base::types::keyspace::{Definition, Layout};

use crate::backup::catalog;
use crate::backup::chain::{DataFile, read_together};
use crate::backup::manifest::Manifest;
use crate::backup::reader::ReadError;
use crate::backup::store::{Store, StoreError};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Progress;
use crate::commands::copies::backup_keys;

/// The kind of failure if the options fit more than one backup.
pub(super) const SEVERAL_BACKUPS: &str = "SEVERAL_BACKUPS";

const TICK_INTERVAL: Duration = Duration::from_secs(5);
/// Each check uses a core, and has up to 16 MiB of files in memory.
const CHECKS_AT_ONCE_MAX: usize = 6;

/// Opens the storage of backups, with the keys in a file.
pub fn open_store(place: &str, key_file: Option<&Path>) -> Result<Store, Failure> {
    let store = Store::open(place, &|name| std::env::var(name).ok());
    let store =
        store.map_err(|reason| Failure::bad_input(format!("{place}: {reason}; nothing was changed")))?;
    Ok(store.with_keys(backup_keys::read(key_file)?))
}

impl From<StoreError> for Failure {
    fn from(error: StoreError) -> Failure {
        match &error {
            StoreError::Directory(missing) if missing.kind() == io::ErrorKind::NotFound => {
                Failure::not_found(error.to_string())
            }
            _ if error.is_temporary() => Failure::unreachable(error.to_string()),
            _ => Failure::error(error.to_string()),
        }
    }
}

impl From<ReadError> for Failure {
    fn from(error: ReadError) -> Failure {
        match error {
            ReadError::NotFound(reason) => Failure::not_found(reason),
            ReadError::Ambiguous(reason) => Failure::bad_input(reason).with_kind(SEVERAL_BACKUPS),
            ReadError::Damaged { .. } | ReadError::Unreadable { .. } | ReadError::Misplaced { .. } => {
                Failure::error(error.to_string())
            }
            ReadError::NeedsKey { .. } => {
                Failure::bad_input(format!("{error}; use a --key-file that has it; nothing was changed"))
                    .with_kind("NEEDS_KEY")
            }
            ReadError::Storage(error) => Failure::from(error).with_context("read the backups"),
        }
    }
}

/// Calls `tick` every few seconds until `work` ends, so that the progress is also shown while the work waits. Cancel-safe if
/// `work` is.
pub async fn with_ticks<T>(work: impl Future<Output = T>, mut tick: impl FnMut()) -> T {
    let ticks = async {
        loop {
            sleep(TICK_INTERVAL).await;
            tick();
        }
    };
    tokio::select! {
        biased;
        result = work => result,
        never = ticks => never,
    }
}

/// Reads files and compares them with their manifests. Needs no key.
pub async fn check_files(store: &Store, files: &[DataFile<'_>], context: &Context) -> Result<(), ReadError> {
    let bytes = files.iter().map(|file| file.entry.bytes).sum();
    let mut progress = Progress::start(&context.environment, "checked", Some(bytes));
    let mut rest = files;
    let groups = std::iter::from_fn(|| {
        rest.split_off(..read_together(rest.iter().copied())).filter(|group| !group.is_empty())
    });
    let checks: Vec<_> = groups.map(|group| check_together(store, group)).collect();

    let checks = stream::iter(checks).buffered(Resources::find().cores.min(CHECKS_AT_ONCE_MAX));
    let checked = checks.try_for_each(|group| {
        group.iter().for_each(|file| progress.advance(file.entry.records, file.entry.bytes));
        ready(Ok(()))
    });
    let checked = checked.await;
    progress.clear();
    checked
}

async fn check_together<'a>(
    store: &Store,
    files: &'a [DataFile<'a>],
) -> Result<&'a [DataFile<'a>], ReadError> {
    try_join_all(files.iter().map(|file| file.read_stored(store))).await?;
    Ok(files)
}

/// In a hash keyspace, the bucket comes before the key. So a `--prefix` with the beginning of a key does not find it. Returns the
/// explanation for such a range.
pub fn explain_buckets(range: &KeyRange, keyspaces: &[Definition]) -> Option<String> {
    let Definition { keyspace, .. } = keyspaces.iter().find(|Definition { keyspace, retired }| {
        let is_part = keyspace.reaches_into(range) && !range.covers(&keyspace.range());
        is_part && !retired && matches!(keyspace.layout, Layout::Hash(_))
    })?;
    Some(format!(
        "this prefix selects buckets of the hash keyspace {}, not keys that begin with it; for all its keys, use --prefix {}",
        keyspace.name,
        keyspace.prefix.escape_ascii()
    ))
}

/// Fails if a backup or a restore of the range would lack keys that the user has meant.
pub fn check_hash_keyspaces(range: &KeyRange, keyspaces: &[Definition]) -> Result<(), Failure> {
    match explain_buckets(range, keyspaces) {
        Some(reason) => Err(Failure::bad_input(format!("{reason}; nothing was changed"))),
        None => Ok(()),
    }
}

/// What a backup lacks, one line for each problem.
pub fn problems(manifest: &Manifest) -> Vec<String> {
    let lack = match manifest.previous {
        Some(_) => "have no changes since the backup before",
        None => "are missing",
    };
    let missing = manifest.missing.iter().map(|part| {
        let range = KeyRange { start: part.start.clone(), end: part.end.clone() };
        format!("  keys {range} {lack}: {}", part.reason)
    });
    let outside = manifest.outside.iter().map(|part| {
        let range = KeyRange { start: part.start.clone(), end: part.end.clone() };
        let writes = if part.may_miss_writes { "; acknowledged writes may be missing" } else { "" };
        format!("  keys {range} are as of {}{writes}: {}", catalog::time_of(part.to), part.reason)
    });
    let definitions = (!manifest.definitions_complete)
        .then(|| "  keyspaces, rules and settings are missing: placement did not return them".to_owned());
    missing.chain(outside).chain(definitions).collect()
}
