//! The applied state of the local replica, for the writer.

use std::sync::Arc;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::etcd::overlay::{Found, View};
use quorate_api::etcd::txn::History;
use quorate_api::wire::request::{ConsistentSnapshot, Scan, ScanMoment};
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::request::{ReadKind, Versioned};
use quorate_base::types::{Key, KeyRange, Timestamp, Value};
use quorate_cluster::node::replicas::read_error::read_failed;
use quorate_storage::shard::{ReadError, ShardReader};

/// Bytes of values that one scan returns.
const SCAN_BYTES_MAX: usize = 16 * 1024 * 1024;
const PAGE_BYTES_MAX: u32 = 1024 * 1024;

/// The keys of a keyspace that a replica has applied, without the prefix. Only the writer changes the keyspace, so
/// several reads give one state as long as the writer adds its writes in flight.
#[derive(Clone)]
pub(super) struct AppliedState {
    keyspace: Arc<Keyspace>,
    reader: ShardReader,
    /// `None`: now.
    as_of: Option<Timestamp>,
}

impl AppliedState {
    pub(super) fn new(keyspace: &Arc<Keyspace>, reader: ShardReader) -> AppliedState {
        AppliedState { keyspace: Arc::clone(keyspace), reader, as_of: None }
    }

    /// Whether reads often wait for the disk at present.
    pub(super) fn is_slow(&self) -> bool {
        self.reader.is_slow()
    }

    fn failed(&self, error: ReadError) -> Error {
        read_failed(error, self.reader.descriptor().id.group())
    }

    /// The newest value of a key with its version.
    pub(super) fn versioned(&self, key: &Key) -> Result<Option<Versioned>> {
        let read = self.reader.get(&self.keyspace.with_prefix(key), self.as_of);
        Ok(read.map_err(|error| self.failed(error))?.value.into_option())
    }

    /// The newest revision; `None` before the first one.
    pub(super) fn revision(&self) -> Result<Option<i64>> {
        let revisions = self.keyspace.stored_range(&names::revisions_from(0));
        let scan = Scan { reverse: true, keys_max: 1, ..self.page(revisions, 1) };
        let page = self.reader.scan(&scan).map_err(|error| self.failed(error))?.value;
        let newest = page.items.first().and_then(|item| self.keyspace.strip_prefix(&item.key));
        Ok(newest.and_then(|stored| names::revision_of(&stored)))
    }

    fn page(&self, range: KeyRange, keys_max: usize) -> Scan {
        Scan {
            range,
            keys_max: u32::try_from(keys_max).unwrap_or(u32::MAX),
            bytes_max: PAGE_BYTES_MAX,
            reverse: false,
            keys_only: false,
            read: ReadKind::Follower,
            snapshot: self.as_of.map(ConsistentSnapshot::at),
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        }
    }
}

impl View for AppliedState {
    fn get(&self, key: &Key) -> Result<Option<Value>> {
        Ok(self.versioned(key)?.map(|found| found.value))
    }

    fn scan(&self, range: &KeyRange, keys_max: usize) -> Result<Found> {
        let mut found = Found::default();
        let mut bytes = 0;
        let mut left = Some(self.keyspace.stored_range(range)).filter(|range| !range.is_empty());
        while let Some(range) = left.take() {
            let page = self.page(range, keys_max - found.items.len());
            let page = self.reader.scan(&page).map_err(|error| self.failed(error))?.value;
            bytes += page.items.iter().map(|item| item.versioned.value.len()).sum::<usize>();
            let items = page
                .items
                .into_iter()
                .filter_map(|item| Some((self.keyspace.strip_prefix(&item.key)?, item.versioned.value)));
            found.items.extend(items);
            left = page.rest;
            if left.is_some() && (found.items.len() >= keys_max || bytes >= SCAN_BYTES_MAX) {
                return Ok(found);
            }
        }
        Ok(Found { is_complete: true, ..found })
    }
}

impl History for AppliedState {
    fn at(&self, revision: i64) -> Result<Option<impl View>> {
        let Some(next) = self.versioned(&names::revision(revision + 1))? else {
            return Ok(None);
        };
        let as_of = Timestamp(next.version.0 - 1);
        match self.reader.get(&self.keyspace.with_prefix(&names::token()), Some(as_of)) {
            Ok(_) => Ok(Some(AppliedState { as_of: Some(as_of), ..self.clone() })),
            Err(ReadError::TooOld { .. }) => Ok(None),
            Err(error) => Err(self.failed(error)),
        }
    }
}
