//! Lets a periodic task skip the shards in which nothing has happened. A node can have thousands of them.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use quorate_base::types::ReplicaId;

use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::Replica;

/// All shards are visited so often, in case that something else has changed.
const ALL_INTERVAL: Duration = Duration::from_secs(10);
/// A replica is opened a moment before the registry has it.
const SLACK: Duration = Duration::from_millis(500);

/// The visits of one task.
#[derive(Default)]
pub struct Sweep {
    last: Option<Instant>,
    last_of_all: Option<Instant>,
    kept: BTreeSet<ReplicaId>,
}

impl Sweep {
    /// The replicas that are new, were kept, or have applied an entry or seen another leader since the last call.
    pub fn next(&mut self, registry: &Registry) -> Vec<Replica> {
        let (now, kept) = (Instant::now(), std::mem::take(&mut self.kept));
        let since = self.last.replace(now).and_then(|last| last.checked_sub(SLACK));
        match since.filter(|_| self.last_of_all.is_some_and(|last| now < last + ALL_INTERVAL)) {
            Some(since) => registry.shards_where(|replica| {
                replica.group().has_changed_since(since) || kept.contains(&replica.group().replica())
            }),
            None => {
                self.last_of_all = Some(now);
                registry.shards()
            }
        }
    }

    /// The next call returns this replica again.
    pub fn keep(&mut self, replica: &Replica) {
        self.kept.insert(replica.group().replica());
    }
}
