//! The closed keyspace into which a copy writes. Keys are stored keys without the prefix of the keyspace.
//!
//! Every write has the condition that the mark of [`etcd::begin`] still has the version that this copy has given it. So
//! once another copy has begun, no write of an earlier one can land.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::TryStreamExt;
use tokio::time::sleep;

use quorate_api::error::Error;
use quorate_api::etcd::names;
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::request::{Condition, Operation};
use quorate_base::types::{Key, KeyRange, Timestamp, Value};
use quorate_client::Kv;
use quorate_client::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};

use crate::backup::etcd;
use crate::etcd_copy::CopyError;

/// Time limit of a request, for all attempts. Longer than any failover.
const WAIT: Duration = Duration::from_secs(60);
/// More than the two writes take with which the leader begins to serve a keyspace.
const ATTEMPT_OF_LEADER_MAX: Duration = Duration::from_secs(1);
const BATCH_OPERATIONS_MAX: usize = 500;
/// A write ends with the operation that reaches this size.
const BATCH_BYTES: usize = 1024 * 1024;

/// Stored keys with their new values; `None` deletes one.
type Changes = BTreeMap<Key, Option<Value>>;

/// A keyspace that had no revisions when it was read.
pub(super) struct Unused(Target);

pub(super) struct Target {
    kv: Kv,
    keyspace: Keyspace,
    /// The version of the mark; `ZERO` without one.
    mark: Timestamp,
    /// Whether the keyspace had a mark before this copy. That can stand for revisions that a recovery has lost.
    pub(super) was_closed: bool,
}

impl Unused {
    /// Closes the keyspace for clients, and for earlier copies.
    pub(super) async fn close(self) -> Result<Target, CopyError> {
        let Unused(mut target) = self;
        match target.renew().await {
            Ok(()) => Ok(target),
            Err(_) if etcd::has_revisions(&target.kv, &target.keyspace).await? => Err(CopyError::InUse),
            Err(error) => Err(error),
        }
    }
}

impl Target {
    /// Changes nothing.
    pub(super) async fn unused(kv: Kv, keyspace: Keyspace) -> Result<Unused, CopyError> {
        // Before the search for revisions: the first revision of a copy or a restore changes the mark.
        let mark = kv.get(keyspace.with_prefix(&names::compacted()), ReadOptions::default()).await?.found;
        if etcd::has_revisions(&kv, &keyspace).await? {
            return Err(CopyError::InUse);
        }
        let was_closed = mark.is_some();
        Ok(Unused(Target {
            kv: kv.outlasting_overload(),
            keyspace,
            mark: mark.map_or(Timestamp::ZERO, |mark| mark.version),
            was_closed,
        }))
    }

    /// Gives the mark a new version. No earlier write lands afterwards.
    pub(super) async fn renew(&mut self) -> Result<(), CopyError> {
        // With two conditions, a standby does not take the write for one of `standby run`, and refuses it.
        let first = self.keyspace.with_prefix(&names::revision(1));
        let conditions = vec![self.is_current(), Condition::Version { key: first, version: Timestamp::ZERO }];
        let marks = [(names::compacted(), names::encode(&0_i64)), (names::copying(), Value::new())];
        let operations = marks.into_iter().map(|(key, value)| self.operation(&key, Some(value)));
        self.mark = self.write(conditions, operations.collect()).await?;
        Ok(())
    }

    /// Makes a range have exactly these keys and values, and checks that it has.
    pub(super) async fn align(
        &self,
        range: &KeyRange,
        wanted: &BTreeMap<Key, Value>,
    ) -> Result<(), CopyError> {
        let differences = self.differences(range, wanted).await?;
        if differences.is_empty() {
            return Ok(());
        }
        self.change(differences).await?;
        match self.differences(range, wanted).await?.first_key_value() {
            None => Ok(()),
            Some((key, _)) => {
                Err(CopyError::Different(format!("something else has changed {}", key.escape_ascii())))
            }
        }
    }

    async fn differences(
        &self,
        range: &KeyRange,
        wanted: &BTreeMap<Key, Value>,
    ) -> Result<Changes, CopyError> {
        let mut changes: Changes =
            wanted.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).collect();
        let mut scan = ScanOptions::of(self.keyspace.stored_range(range));
        scan.options.deadline = Some(WAIT);
        let mut pages = self.kv.scan(scan);
        while let Some(page) = pages.try_next().await? {
            for item in page.items {
                let key = &item.key[self.keyspace.prefix.len()..];
                match wanted.get(key) {
                    Some(value) if *value == item.versioned.value => drop(changes.remove(key)),
                    Some(_) => {}
                    // A slice of the page would keep all its values in memory.
                    None => drop(changes.insert(Key::copy_from_slice(key), None)),
                }
            }
        }
        Ok(changes)
    }

    /// Makes changes, in several writes.
    pub(super) async fn change(&self, mut changes: Changes) -> Result<(), CopyError> {
        while !changes.is_empty() {
            let (mut operations, mut bytes) = (Vec::new(), 0);
            while operations.len() < BATCH_OPERATIONS_MAX
                && bytes < BATCH_BYTES
                && let Some((key, value)) = changes.pop_first()
            {
                bytes += key.len() + value.as_ref().map_or(0, Value::len);
                operations.push(self.operation(&key, value));
            }
            self.write(vec![self.is_current()], operations).await?;
        }
        Ok(())
    }

    /// Lets clients in. They find the returned revision, which is above `newest`, and all earlier ones compacted.
    pub(super) async fn open(self, newest: i64) -> Result<i64, CopyError> {
        let revision = etcd::next_revision(&self.kv, &self.keyspace, newest, Duration::ZERO).await?;
        match etcd::open(&self.kv, &self.keyspace, revision, Some(self.is_current())).await? {
            true => Ok(revision),
            false => Err(CopyError::Replaced),
        }
    }

    /// Lets clients in without a revision, as before the copy. For a keyspace without keys and leases.
    pub(super) async fn leave_unused(mut self) -> Result<(), CopyError> {
        // While the mark is 0, the leader tries again and again to create the first revision. No attempt may succeed.
        let other = self.operation(&names::compacted(), Some(names::encode(&1_i64)));
        self.mark = self.write(vec![self.is_current()], vec![other]).await?;
        sleep(ATTEMPT_OF_LEADER_MAX).await;
        let deletions =
            vec![self.operation(&names::compacted(), None), self.operation(&names::copying(), None)];
        self.write(vec![self.is_current()], deletions).await.map(drop)
    }

    fn is_current(&self) -> Condition {
        Condition::Version { key: self.keyspace.with_prefix(&names::compacted()), version: self.mark }
    }

    fn operation(&self, key: &Key, value: Option<Value>) -> Operation {
        let key = self.keyspace.with_prefix(key);
        match value {
            Some(value) => Operation::Put { key, value },
            None => Operation::Delete { key },
        }
    }

    /// Returns the version of the write.
    async fn write(
        &self,
        conditions: Vec<Condition>,
        operations: Vec<Operation>,
    ) -> Result<Timestamp, CopyError> {
        let options = WriteOptions { id: None, deadline: Some(WAIT) };
        let written = self.kv.write(conditions, operations, options).await;
        match written.map(|written| written.outcome) {
            Ok(Outcome::Done { version, .. }) => Ok(version),
            Ok(Outcome::ConditionFailed { .. }) => Err(CopyError::Replaced),
            Err(Error::Invalid { .. }) if etcd::has_revisions(&self.kv, &self.keyspace).await? => {
                Err(CopyError::Replaced)
            }
            Err(error) => Err(error.into()),
        }
    }
}
