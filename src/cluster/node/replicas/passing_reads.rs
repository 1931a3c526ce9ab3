//! Lets a linearizable read of keys pass the entries that take long to apply.
//!
//! A replica may answer before it has applied the read position, if it has all entries up to that position and none of them
//! can change the answer. The answer names the timestamp that the shard will have at the position, so it still covers every
//! acknowledged write.
//!
//! Scans always wait, since their later pages are read at that timestamp. So do reads in a keyspace of etcd clients: its
//! revision is another key.

use std::future::pending;

use quorate_api::error::Result;
use quorate_base::env::sync::Locked;
use quorate_base::types::keyspace::in_etcd_keyspace;
use quorate_base::types::request::ReadKind;
use quorate_base::types::{Key, Position, Timestamp};

use crate::node::replicas::replica::Replica;

impl Replica {
    /// Like [`Replica::ready`], for a read of these keys only. Their values in the applied state are then also right
    /// for the returned timestamp. Cancel-safe.
    pub(super) async fn ready_for(&self, read: ReadKind, keys: &[Key]) -> Result<Timestamp> {
        if read != ReadKind::Linearizable {
            return self.ready(read).await.map(|()| Timestamp::ZERO);
        }

        let position = self.current_position().await?;
        if self.has_applied(position) {
            return Ok(Timestamp::ZERO);
        }
        if self.group().applies_slowly() && keys.iter().all(|key| in_etcd_keyspace(key).is_none()) {
            return Box::pin(self.pass_or_wait(position, keys)).await;
        }
        self.wait_for_position(position).await.map(|()| Timestamp::ZERO)
    }

    async fn pass_or_wait(&self, position: Position, keys: &[Key]) -> Result<Timestamp> {
        if let Some(timestamp) = self.timestamp_if_untouched(position, keys) {
            return Ok(timestamp);
        }

        // The last entries may still be on their way to a follower.
        let passed = async {
            self.group().wait_logged(position).await;
            match self.timestamp_if_untouched(position, keys) {
                Some(timestamp) => timestamp,
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            applied = self.wait_for_position(position) => applied.map(|()| Timestamp::ZERO),
            timestamp = passed => Ok(timestamp),
        }
    }

    fn timestamp_if_untouched(&self, position: Position, keys: &[Key]) -> Option<Timestamp> {
        // Lock first: an older row than that of the last reader would discard its footprints.
        let mut unapplied = self.unapplied().locked();
        let row = self.reader().row();
        unapplied.timestamp_if_untouched(&row, position, keys, |index| self.group().entry_in_memory(index))
    }
}
