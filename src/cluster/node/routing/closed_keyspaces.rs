//! The keyspaces that accept no writes of this node's clients, because an attempt to delete them is under way.
//!
//! **A node that has confirmed a closure acknowledges no write in that keyspace until it knows the result of the attempt.** It
//! confirms only when the closure is on its disk, and the writes that it has admitted have ended. The time limit of a closure
//! only says when the result is final, so that placement can be asked for it.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_base::env::files::Files;
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_base::types::keyspace::KeyspaceName;

use crate::node::members::saved_list::SavedList;

const FILE: &str = "closed-keyspaces";
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The closures and the writes in progress, for each keyspace.
pub(super) struct ClosedKeyspaces {
    gates: Mutex<BTreeMap<KeyspaceName, Gate>>,
    saved_list: SavedList,
}

#[derive(Default)]
struct Gate {
    /// The end of each attempt, by its id.
    closures: BTreeMap<u64, Instant>,
    /// Each admitted write has a clone.
    writes: Arc<()>,
}

/// A write that delays the confirmation of a closure until this is dropped.
pub struct KeyspaceWrite {
    _counted: Arc<()>,
}

impl ClosedKeyspaces {
    /// Opens the closures saved in `directory`. Blocks on the disk.
    pub(super) fn open(files: Arc<dyn Files>, directory: &Path) -> io::Result<ClosedKeyspaces> {
        let saved_list = SavedList::new(files, directory, FILE);
        let mut gates: BTreeMap<KeyspaceName, Gate> = BTreeMap::new();
        for (name, attempt, left) in saved_list.read::<(KeyspaceName, u64, Duration)>()? {
            gates.entry(name).or_default().closures.insert(attempt, Instant::now() + left);
        }
        Ok(ClosedKeyspaces { gates: Mutex::new(gates), saved_list })
    }

    /// `None` while the keyspace is closed.
    pub(super) fn admit(&self, name: &KeyspaceName) -> Option<KeyspaceWrite> {
        self.with_gate(name, |gate| {
            gate.closures.is_empty().then(|| KeyspaceWrite { _counted: Arc::clone(&gate.writes) })
        })
    }

    /// Returns when the closure can be confirmed. A dropped or failed call may have closed the keyspace.
    pub(super) async fn close(&self, name: &KeyspaceName, attempt: u64, lasts: Duration) -> io::Result<()> {
        if is_injected("keyspace-not-closed") {
            return Ok(());
        }

        let now = Instant::now();
        self.with_gate(name, |gate| {
            // The end of this attempt also reveals the results of those that are over.
            gate.closures.retain(|_, end| *end > now);
            gate.closures.insert(attempt, now + lasts);
        });
        self.save().await?;

        while self.with_gate(name, |gate| Arc::strong_count(&gate.writes) > 1) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// The attempts whose time is over.
    pub(super) fn overdue(&self, name: &KeyspaceName) -> Vec<u64> {
        let now = Instant::now();
        self.with_gate(name, |gate| {
            gate.closures.iter().filter(|(_, end)| **end <= now).map(|(attempt, _)| *attempt).collect()
        })
    }

    /// Ends the closures of these attempts. After an error, they can return with a restart.
    pub(super) async fn end(&self, name: &KeyspaceName, attempts: &[u64]) -> io::Result<()> {
        self.with_gate(name, |gate| gate.closures.retain(|attempt, _| !attempts.contains(attempt)));
        self.save().await
    }

    fn with_gate<T>(&self, name: &KeyspaceName, action: impl FnOnce(&mut Gate) -> T) -> T {
        action(self.gates.locked().entry(name.clone()).or_default())
    }

    async fn save(&self) -> io::Result<()> {
        let list = || {
            let mut saved = Vec::new();
            for (name, gate) in self.gates.locked().iter() {
                for (attempt, end) in &gate.closures {
                    saved.push((name.clone(), *attempt, end.saturating_duration_since(Instant::now())));
                }
            }
            saved
        };
        self.saved_list.write(list).await
    }
}
