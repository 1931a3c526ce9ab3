//! Restores the revisions of the etcd API, for each keyspace by itself.
//!
//! Clients must not see a revision again that the lost cluster has used for something else, or their watches miss
//! changes. So the last write of a restore is one revision above all that the lost cluster can have reached. It is
//! also the compacted revision: clients read all keys again and watch from there. Keys keep the revisions of their last
//! changes.
//!
//! Between [`begin`] and [`finish`] the keyspace has no revision. The API answers nothing then, and nodes accept native
//! writes to the keyspace.

use std::time::Duration;

use futures::TryStreamExt;

use quorate_api::error::Result;
use quorate_api::etcd::{command, names};
use quorate_base::types::keyspace::{Keyspace, KeyspaceName};
use quorate_base::types::request::{Condition, Operation};
use quorate_base::types::standby::OWN_STATE;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};

use crate::backup::restorer::DELETION_STEP_KEYS;

/// Whether the cluster has revisions, which a restore would set back.
pub async fn has_revisions(kv: &Kv, keyspace: &Keyspace) -> Result<bool> {
    has_keys(kv, keyspace.stored_range(&names::revisions_from(0))).await
}

/// Whether a range has at least one key. A standby answers too.
pub async fn has_keys(kv: &Kv, range: KeyRange) -> Result<bool> {
    // From the end: the newest revision is always there, while millions of older ones may have been removed.
    let options = ReadOptions { read: OWN_STATE, deadline: None };
    let mut pages = kv.scan(ScanOptions {
        limit: Some(1),
        keys_only: true,
        reverse: true,
        options,
        ..ScanOptions::of(range)
    });
    while let Some(page) = pages.try_next().await? {
        if !page.items.is_empty() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Keeps the nodes from making revisions until [`finish`]. Returns false if there are some already.
pub async fn begin(kv: &Kv, keyspace: &Keyspace) -> Result<bool> {
    let compacted = keyspace.with_prefix(&names::compacted());
    let conditions = vec![absent(keyspace.with_prefix(&names::revision(1))), absent(compacted.clone())];
    let mark = Operation::Put { key: compacted, value: names::encode(&0_i64) };
    let written = kv.write(conditions, vec![mark], WriteOptions::default()).await?;
    // If only the second condition has failed, an interrupted restore has left the mark.
    if matches!(written.outcome, Outcome::ConditionFailed { condition: 0, .. }) {
        return Ok(false);
    }
    remove_unfinished_copy(kv, keyspace).await?;
    Ok(true)
}

/// Removes what `quorate etcd copy` has left, since a restore keeps the keys that exist.
async fn remove_unfinished_copy(kv: &Kv, keyspace: &Keyspace) -> Result<()> {
    let copying = keyspace.with_prefix(&names::copying());
    if kv.get(copying.clone(), ReadOptions::default()).await?.found.is_none() {
        return Ok(());
    }
    // A new version of the mark ends a copy that still runs.
    kv.put(keyspace.with_prefix(&names::compacted()), names::encode(&0_i64), WriteOptions::default()).await?;
    for copied in [names::records(&KeyRange::ALL), names::leases(), names::all_attachments()] {
        let mut range = keyspace.stored_range(&copied);
        while let Some(resume) =
            kv.delete_range(range.clone(), DELETION_STEP_KEYS, WriteOptions::default()).await?.resume
        {
            range.start = resume;
        }
    }
    kv.delete(copying, WriteOptions::default()).await.map(drop)
}

/// Ends a restore, an import or a promotion by creating the current revision. `newest` is the highest revision in the copied
/// data, 0 without one, and `age` is the age of that data. Returns whether the keyspace is open now.
///
/// Keys without a revision were copied while the keyspace was being filled, so keys or leases can be missing. They stay
/// closed, as an unfinished `quorate etcd copy`.
pub async fn finish(kv: &Kv, keyspace: &Keyspace, newest: i64, age: Duration) -> Result<bool> {
    if newest == 0 && has_keys(kv, keyspace.stored_range(&names::records(&KeyRange::ALL))).await? {
        // The new version of the first mark ends the writes of a `standby run`.
        let marks = vec![
            Operation::Put { key: keyspace.with_prefix(&names::compacted()), value: names::encode(&0_i64) },
            Operation::Put { key: keyspace.with_prefix(&names::copying()), value: Key::new() },
        ];
        kv.write(Vec::new(), marks, WriteOptions::default()).await?;
        return Ok(false);
    }
    open(kv, keyspace, next_revision(kv, keyspace, newest, age).await?, None).await?;
    Ok(true)
}

/// The revision with which copied data continues. Clients may also have seen the first revision of the unused keyspace, which is
/// high after a recovery.
pub async fn next_revision(kv: &Kv, keyspace: &Keyspace, newest: i64, age: Duration) -> Result<i64> {
    let epoch = kv.shard_epoch(keyspace.with_prefix(&names::token())).await?;
    let seen = Some(names::first_revision(epoch)).filter(|first| *first > 1);
    Ok(names::revision_after_loss(newest.max(seen.unwrap_or(0)), age))
}

/// The warning for a keyspace that [`finish`] has left closed.
pub fn stays_closed(name: &KeyspaceName) -> String {
    format!(
        "warning: keyspace {name} stays closed, because its keys are from the time of an unfinished copy or restore into \
         it; complete it with `quorate etcd copy`, or restore it from another backup"
    )
}

/// Creates this revision and compacts all earlier ones. Returns false if it exists, or if the condition does not hold.
pub async fn open(kv: &Kv, keyspace: &Keyspace, revision: i64, only_if: Option<Condition>) -> Result<bool> {
    let (key, changes) = command::list(revision, &[]);
    let key = keyspace.with_prefix(&key);
    let operations = vec![
        Operation::Put { key: key.clone(), value: changes.unwrap_or_default() },
        Operation::Put { key: keyspace.with_prefix(&names::compacted()), value: names::encode(&revision) },
        Operation::Delete { key: keyspace.with_prefix(&names::source_revision()) },
        Operation::Delete { key: keyspace.with_prefix(&names::copying()) },
    ];
    let conditions = [absent(key.clone())].into_iter().chain(only_if).collect();
    let error = match kv.write(conditions, operations, WriteOptions::default()).await {
        Ok(written) => return Ok(matches!(written.outcome, Outcome::Done { .. })),
        Err(error) => error,
    };
    // Nodes refuse a repeated attempt after the first one has created the revision.
    match kv.get(key, ReadOptions::default()).await?.found {
        Some(_) => Ok(true),
        None => Err(error),
    }
}

fn absent(key: Key) -> Condition {
    Condition::Version { key, version: Timestamp::ZERO }
}
