//! Reads the records for a watch that is behind, with a watch of the shard. That takes one request for thousands of records.
//!
//! The lists of the revisions still decide which events a client gets. A record that is not found here is read by itself.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use tracing::debug;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::etcd::names::Record;
use quorate_api::wire::proto::etcd::KeyValue;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};

use crate::etcd::feed::Revision;
use crate::etcd::keys::StoredKeys;
use crate::memory::answer_sizes::ITEM_BYTES;

/// How long a request waits at a replica that is behind the lists.
const WAIT: Duration = Duration::from_secs(1);
const READ_MAX: Duration = Duration::from_secs(5);
/// After a failed request, the revisions of so much time get no further one.
const SINGLE_READS_MS: u64 = 10_000;

/// The versions of the records in one range.
#[derive(Default)]
pub(super) struct MissedRecords {
    /// With the keys of the user. Ordered by timestamp, and then by key.
    versions: VecDeque<KeyVersion>,
    /// No request is needed for revisions up to this timestamp.
    up_to: Timestamp,
}

impl MissedRecords {
    /// Reads on until the records of a revision are here, and returns up to which timestamp they are. Fails while the shard is
    /// still looking for them.
    pub(super) async fn advance_to(
        &mut self,
        keys: &StoredKeys,
        range: &KeyRange,
        revision: &Revision,
    ) -> Result<Timestamp> {
        while self.versions.pop_front_if(|version| version.version < revision.timestamp).is_some() {}
        if revision.timestamp <= self.up_to {
            return Ok(self.up_to);
        }

        let after = Timestamp(revision.timestamp.0 - 1);
        match keys.versions_after(&names::records(range), after, WAIT, Instant::now() + READ_MAX).await {
            Ok(next) if next.up_to <= after => return Err(keys.unavailable("its history is being read")),
            Ok(next) => {
                let of_user =
                    |version: KeyVersion| Some(KeyVersion { key: names::user_key(&version.key)?, ..version });
                self.versions = next.versions.into_iter().filter_map(of_user).collect();
                self.up_to = next.up_to;
            }
            Err(error @ Error::Overloaded { .. }) => return Err(error),
            // Records that were never replaced can be read at any age, but not in this way.
            Err(error) => {
                debug!(%error, "the records for a late watch are read one by one");
                self.up_to = Timestamp::from_wall(after.wall_ms() + SINGLE_READS_MS);
            }
        }
        Ok(self.up_to)
    }

    /// The memory of the versions.
    pub(super) fn bytes(&self) -> usize {
        self.versions.iter().map(|version| version.bytes() + ITEM_BYTES).sum()
    }

    /// The record that a put of this revision has stored.
    pub(super) fn get(&self, key: &Key, revision: &Revision) -> Option<KeyValue> {
        let place = self
            .versions
            .binary_search_by_key(&(revision.timestamp, key), |found| (found.version, &found.key));
        let record: Record = names::decode("a record", self.versions[place.ok()?].value.as_ref()?).ok()?;
        Some(record.into_message(key.clone())).filter(|record| record.mod_revision == revision.number)
    }
}
