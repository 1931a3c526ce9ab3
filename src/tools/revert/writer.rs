//! Writes the replacements of a revert, except those whose keys clients have changed.
//!
//! A condition on the version protects each existing key. An absent key has no version, so a condition cannot tell that a client has
//! deleted it again. The history of its shard can, up to the moment just before the write.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use quorate_api::error::Result;
use quorate_api::wire::request::ReadChanges;
use quorate_base::types::job::JobTag;
use quorate_base::types::request::{Condition, Operation};
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::kv::{ReadOptions, WriteOptions};
use quorate_client::{Admin, Kv};

use crate::backup::restorer::{Replacement, WAIT, replace};
use crate::revert::difference::{Action, Counts, Planned};

/// How long a write waits for space in a full keyspace. Nodes learn of freed space only with the next reports of sizes.
const SPACE_WAIT: Duration = Duration::from_secs(30);

pub struct Writer {
    kv: Kv,
    admin: Admin,
    /// Keys that have changed after this timestamp are skipped.
    unchanged_since: Timestamp,
    /// The time of the cluster at `began`.
    now: Timestamp,
    began: Instant,
}

/// The result of some replacements.
#[derive(Debug, Default)]
pub struct Reverted {
    pub counts: Counts,
    /// The keys that clients have changed.
    pub skipped: BTreeSet<Key>,
    /// Whether a shard lacked the history that shows deletions by clients.
    pub may_have_missed_deletions: bool,
}

impl Writer {
    /// `now` is the timestamp of the comparison, which must just have been chosen. `unchanged_since` is that of an earlier one.
    pub fn new(kv: Kv, admin: Admin, now: Timestamp, unchanged_since: Option<Timestamp>) -> Writer {
        let unchanged_since = unchanged_since.unwrap_or(now);
        Writer { kv, admin, unchanged_since, now, began: Instant::now() }
    }

    pub fn unchanged_since(&self) -> Timestamp {
        self.unchanged_since
    }

    /// Gives all further writes the tag of a job.
    pub fn set_job(&mut self, tag: JobTag) {
        self.kv = self.kv.for_job(tag);
    }

    pub fn kv(&self) -> &Kv {
        &self.kv
    }

    /// Whether changes from before the comparison make it skip keys too.
    pub fn skips_compared_keys(&self) -> bool {
        self.unchanged_since < self.now
    }

    /// Fails if the cluster refuses writes of this key. Changes nothing, since no key has the version of the condition.
    pub async fn check(&self, key: Key) -> Result<()> {
        let never = Condition::Version { key: key.clone(), version: Timestamp::MAX };
        let options = WriteOptions { id: None, deadline: Some(WAIT) };
        self.kv.write(vec![never], vec![Operation::Delete { key }], options).await.map(drop)
    }

    /// Finds the keys of a batch that are already known to be skipped. Changes nothing. The batch must be in key order.
    pub async fn find_skipped(&self, batch: &[Planned]) -> Result<Reverted> {
        let newer = batch.iter().filter(|it| it.replacement.expected > self.unchanged_since);
        let mut reverted =
            Reverted { skipped: newer.map(Planned::key).cloned().collect(), ..Reverted::default() };

        let absent = batch.iter().filter(|it| it.action() == Action::Create);
        let absent: Vec<Key> = absent.map(Planned::key).cloned().collect();
        self.skip_changed(&absent, &mut reverted).await?;
        Ok(reverted)
    }

    /// The batch must be in key order. After an error or a cancellation, any part of it may have been written.
    pub async fn write(&self, batch: Vec<Planned>) -> Result<Reverted> {
        let mut reverted = self.find_skipped(&batch).await?;

        let unchanged = batch.iter().filter(|it| !reverted.skipped.contains(it.key()));
        let replacements = unchanged.map(|it| self.with_rest_of_ttl(it.replacement.clone())).collect();
        reverted.skipped.extend(replace(&self.kv, replacements, SPACE_WAIT).await?);

        let written = batch.iter().filter(|it| !reverted.skipped.contains(it.key()));
        written.for_each(|it| reverted.counts.count(it.action()));
        Ok(reverted)
    }

    fn with_rest_of_ttl(&self, Replacement { mut record, expected }: Replacement) -> Replacement {
        let now_ms = self.now.wall_ms() + self.began.elapsed().as_millis() as u64;
        let age = Duration::from_millis(now_ms.saturating_sub(record.version.wall_ms()));
        // A time that has ended since the comparison gets the shortest rest.
        record.ttl = record.ttl.map(|ttl| ttl.copied(record.version).older_by(age));
        Replacement { record, expected }
    }

    /// Skips those of these rising keys that have any version after `unchanged_since`.
    async fn skip_changed(&self, mut keys: &[Key], reverted: &mut Reverted) -> Result<()> {
        while let (Some(first), Some(last)) = (keys.first(), keys.last()) {
            let options = ReadOptions { deadline: Some(WAIT), ..ReadOptions::default() };
            let up_to = self.kv.get(first.clone(), options).await?.answered.as_of;
            let range = KeyRange { start: first.clone(), end: KeyRange::of_key(last).end };
            let wanted = ReadChanges { range, after: self.unchanged_since.min(up_to), up_to, below: None };
            let page = match self.admin.read_changes(wanted, Some(WAIT)).await {
                Err(error) if error.is_history_lost() => {
                    reverted.may_have_missed_deletions = true;
                    break;
                }
                page => page?,
            };
            let changed = page.versions.iter().filter_map(|it| keys.binary_search(&it.key).ok());
            reverted.skipped.extend(changed.map(|index| keys[index].clone()));
            let Some(rest) = page.rest else { break };
            // A page can end between the versions of its first key, of which one is enough.
            keys = &keys[keys.partition_point(|key| *key < rest.start).max(1)..];
        }
        Ok(())
    }
}
