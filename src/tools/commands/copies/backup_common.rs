//! What the commands for backups and restores share: the storage, its failures, progress and messages.

use std::io;
use std::time::Duration;

use tokio::time::sleep;

use crate::backup::catalog;
use crate::backup::manifest::Manifest;
use crate::backup::reader::ReadError;
use crate::backup::store::{Store, StoreError};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::types::KeyRange;
use crate::types::keyspace::{Definition, Layout};

const TICK_INTERVAL: Duration = Duration::from_secs(5);

/// Opens the storage of backups.
pub fn open_store(place: &str) -> Result<Store, Failure> {
    let store = Store::open(place, &|name| std::env::var(name).ok());
    store.map_err(|reason| Failure::bad_input(format!("{place}: {reason}; nothing was changed")))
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
            ReadError::Ambiguous(reason) => Failure::bad_input(reason).with_kind("SEVERAL_BACKUPS"),
            ReadError::Damaged { .. } => Failure::error(error.to_string()),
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

/// In a hash keyspace, the bucket comes before the key. So a `--prefix` with the beginning of a key does not find it.
pub fn warn_of_hash_keyspace(range: &KeyRange, keyspaces: &[Definition], context: &Context) {
    for Definition { keyspace, retired } in keyspaces {
        let is_part = keyspace.reaches_into(range) && !range.covers(&keyspace.range());
        if is_part && !retired && matches!(keyspace.layout, Layout::Hash(_)) {
            context.environment.notify(format!(
                "warning: this prefix selects buckets of the hash keyspace {}, not keys that begin with it; for all its \
                 keys, use --prefix {}",
                keyspace.name,
                keyspace.prefix.escape_ascii()
            ));
        }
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
