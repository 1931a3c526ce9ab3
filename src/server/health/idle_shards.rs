//! Lets shards without writes give up their old versions. Only entries raise the floors of a shard, so these would stay forever.
//!
//! That wakes the shards, so it is done only if it promises disk space. The collector always does it after a range deletion,
//! and for a mebibyte of expired versions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use tokio::time::timeout;

use quorate_base::types::{ReplicaId, Timestamp};
use quorate_cluster::node::replicas::replica::Replica;
use quorate_storage::shard::Row;

/// Collection begins when the floors have risen by this part of the history.
const HISTORY_PART: u64 = 4;
const RAISED_AT_ONCE: usize = 64;
const RAISE_TIME_MAX: Duration = Duration::from_secs(1);

/// The shards in which this node has proposed empty entries.
#[derive(Default)]
pub(crate) struct IdleShards(BTreeMap<ReplicaId, Raised>);

struct Raised {
    last_write: Timestamp,
    last_empty_entry: Timestamp,
}

impl IdleShards {
    /// Proposes an empty entry in those of the led shards that need one. The next call repeats what has failed.
    pub(crate) async fn raise(&mut self, led: Vec<Replica>) {
        self.0 = led.iter().filter_map(|replica| self.0.remove_entry(&replica.group().replica())).collect();
        let due: Vec<_> = led
            .into_iter()
            .filter_map(|replica| {
                let row = replica.reader().row();
                Some(raise_one(self.uncollected_write(&replica, &row)?, replica, row))
            })
            .collect();

        let mut raising = stream::iter(due).buffer_unordered(RAISED_AT_ONCE);
        while let Ok(Some(raised)) = timeout(RAISE_TIME_MAX, raising.next()).await {
            self.0.extend(raised);
        }
    }

    /// The last write of an idle shard, if the shard still keeps the versions that it has replaced.
    fn uncollected_write(&self, replica: &Replica, row: &Row) -> Option<Timestamp> {
        let idle_time = Duration::from_millis(row.history_retention_ms / HISTORY_PART);
        if row.last_timestamp >= replica.time_ago(idle_time) || row.frozen().is_some() {
            return None;
        }

        let raised = self
            .0
            .get(&replica.group().replica())
            .filter(|raised| raised.last_empty_entry == row.last_timestamp);
        let last_write = raised.map_or(row.last_timestamp, |raised| raised.last_write);
        Some(last_write).filter(|last_write| row.floors.history < *last_write)
    }
}

async fn raise_one(last_write: Timestamp, replica: Replica, before: Arc<Row>) -> Option<(ReplicaId, Raised)> {
    let applied_index = |row: &Row| row.applied.position.map_or(0, |position| position.index);
    replica.raise_timestamp().await.ok()?;

    // Any further entry may be a write. The shard then counts as newly written.
    let after = replica.reader().row();
    if applied_index(&after) != applied_index(&before) + 1 {
        return None;
    }
    Some((replica.group().replica(), Raised { last_write, last_empty_entry: after.last_timestamp }))
}
