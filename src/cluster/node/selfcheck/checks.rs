//! Answers checks of the replicas on this node, and quarantines them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use tracing::error;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Check, CheckResult, HashedRange, ReplicaName};
use quorate_base::codec::layout;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::offload;
use quorate_base::telemetry::metrics;
use quorate_base::types::{GroupId, ReplicaId, ShardId};
use quorate_storage::engine::{Batch, Engine};
use quorate_storage::machine::MachineError;
use quorate_storage::shard::{Quarantined, ReadError, quarantine};

use crate::node::replicas::boot::Stores;
use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::Replica;
use crate::node::selfcheck::pace::Pace;
use crate::node::selfcheck::rounds::ScrubProgress;
use crate::raft::Flush;

/// The pause before a replica is asked again for the hash of a page.
pub(super) const PAGE_PAUSE: Duration = Duration::from_millis(200);
/// How long `doctor` names a replica after it was rebuilt.
const REPORTED_FOR: Duration = Duration::from_secs(3_600);

/// Checks the replicas on this node. Clones share the state.
#[derive(Clone)]
pub struct Checks {
    registry: Arc<Registry>,
    engine: Arc<dyn Engine>,
    flush: Flush,
    pub(super) pace: Pace,
    /// When each group was last seen with a quarantined replica.
    last_quarantined: Arc<Mutex<BTreeMap<GroupId, Instant>>>,
}

impl Checks {
    /// Creates the checks for all replicas of these stores.
    pub fn new(stores: &Stores) -> Checks {
        Checks {
            registry: Arc::clone(&stores.registry),
            engine: stores.engine(),
            flush: stores.checkpoints.as_flush(),
            pace: Pace::default(),
            last_quarantined: Arc::default(),
        }
    }

    /// Performs one check of a replica. Cancel-safe: it may be repeated.
    ///
    /// # Errors
    /// `NotFound` if the replica is not on this node; `Unavailable` if it cannot answer for the requested
    /// position; `Overloaded` if the node cannot hash a page soon.
    pub async fn check(&self, name: ReplicaName, check: Check) -> Result<CheckResult> {
        if name.shard == ShardId::PLACEMENT {
            return self.check_placement(name.replica, check).await;
        }
        let Some(replica) = self.serving(name)? else {
            return Ok(CheckResult::Quarantined);
        };
        match check {
            Check::RollingHashes => Ok(CheckResult::RollingHashes(replica.reader().rolling_hashes())),
            Check::RangeHash(page) => self.hash(name, page).await,
            Check::Quarantine => {
                self.quarantine(&replica).await?;
                Ok(CheckResult::Quarantined)
            }
        }
    }

    async fn check_placement(&self, replica: ReplicaId, check: Check) -> Result<CheckResult> {
        let group = self.registry.group(GroupId::Placement)?;
        let Some(reader) = self.registry.placement().filter(|_| group.replica() == replica) else {
            return Err(Error::NotFound { what: format!("{replica} of {}", group.id()) });
        };
        if reader.is_quarantined() {
            return Ok(CheckResult::Quarantined);
        }

        match check {
            Check::RollingHashes => {
                let hash = offload(move || reader.hash()).await;
                let hash =
                    hash.ok_or_else(|| Error::unavailable(group.id(), "the replica is still being filled"))?;
                Ok(CheckResult::RollingHashes(vec![hash]))
            }
            Check::RangeHash(_) => Err(Error::invalid("check", "placement has no keys")),
            Check::Quarantine => {
                error!(group = %group.id(), %replica, "replica diverged from its peers; quarantined, rebuilding");
                metrics::replica_quarantined();
                group.quarantine().await;
                Ok(CheckResult::Quarantined)
            }
        }
    }

    /// The replica with this name; `None` if it is quarantined.
    fn serving(&self, name: ReplicaName) -> Result<Option<Replica>> {
        let replica = self.registry.shard(name.shard)?;
        if replica.group().replica() != name.replica {
            return Err(Error::NotFound { what: format!("{} of {}", name.replica, name.shard) });
        }
        if replica.reader().is_quarantined() {
            return Ok(None);
        }
        if !replica.is_filled() {
            let group = GroupId::Shard(name.shard);
            return Err(Error::unavailable(group, "the replica is still being filled"));
        }
        Ok(Some(replica))
    }

    async fn hash(&self, name: ReplicaName, page: HashedRange) -> Result<CheckResult> {
        let permit = self.pace.maybe_permit().await.ok_or_else(|| Error::Overloaded {
            queue: "pages waiting to be compared".to_owned(),
            retry_after: PAGE_PAUSE,
        })?;
        // The replica may have been removed meanwhile, and its keys with it.
        let Some(replica) = self.serving(name)? else {
            return Ok(CheckResult::Quarantined);
        };
        let reader = replica.reader().clone();
        match permit.run(move || reader.hash_range(&page)).await {
            Ok(hashed) => Ok(CheckResult::RangeHash(hashed.hash)),
            Err(ReadError::Machine(error)) => {
                error!(shard = %name.shard, replica = %name.replica, %error, "stored data cannot be read");
                Ok(CheckResult::Unreadable)
            }
            Err(error) => Err(Error::unavailable(GroupId::Shard(name.shard), error)),
        }
    }

    /// Quarantines a replica: it stops serving at once and permanently, and is replaced by a new one.
    pub async fn quarantine(&self, replica: &Replica) -> Result<()> {
        if replica.reader().is_quarantined() {
            return Ok(());
        }
        replica.reader().quarantine();
        replica.group().refuse_leadership();
        metrics::replica_quarantined();
        let quarantined =
            Quarantined { replica: replica.group().replica(), shard: replica.reader().row().descriptor.id };
        let Quarantined { replica, shard } = quarantined;
        error!(%shard, %replica, "replica diverged from its peers or cannot read its data; quarantined, rebuilding");
        let engine = Arc::clone(&self.engine);
        offload(move || quarantine::mark(engine.as_ref(), quarantined))
            .await
            .map_err(|error| Error::Internal(error.to_string()))
    }

    /// The quarantined replicas of this node. Some may have been destroyed already.
    pub async fn quarantined(&self) -> Result<Vec<Quarantined>, MachineError> {
        let engine = Arc::clone(&self.engine);
        let marked = offload(move || quarantine::marked(engine.as_ref())).await?;

        let mut last = self.last_quarantined.locked();
        last.retain(|_, seen| seen.elapsed() < REPORTED_FOR);
        last.extend(marked.iter().map(|one| (one.shard.group(), Instant::now())));
        Ok(marked)
    }

    /// The groups whose replica on this node is being rebuilt, or was rebuilt recently.
    pub fn rebuilt(&self) -> Vec<GroupId> {
        self.last_quarantined.locked().keys().copied().collect()
    }

    /// Returns when the quarantine marks survive a power failure. A marked replica must not leave its group
    /// before: only the mark causes its replacement.
    pub async fn flush_marks(&self) {
        (self.flush)().await;
    }

    /// How far scrubbing has come. Without a saved time, the first round begins at `now_ms`.
    pub async fn scrub_progress(&self, now_ms: u64) -> Result<ScrubProgress, MachineError> {
        let engine = Arc::clone(&self.engine);
        let read = move || (engine.get(&layout::scrub_position()), engine.get(&layout::scrub_time()));
        let (position, time) = offload(read).await;
        let time = time?.and_then(|time| <[u8; 8]>::try_from(time).ok());
        Ok(ScrubProgress {
            next_key: position?.unwrap_or_default().into(),
            completed_ms: time.map_or(now_ms, u64::from_be_bytes),
        })
    }

    /// Saves it without a flush: after a crash some keys are compared again.
    pub async fn save_scrub_progress(&self, progress: &ScrubProgress) -> Result<(), MachineError> {
        let engine = Arc::clone(&self.engine);
        let mut batch = Batch::default();
        batch.put(layout::scrub_position(), progress.next_key.to_vec());
        batch.put(layout::scrub_time(), progress.completed_ms.to_be_bytes().to_vec());
        Ok(offload(move || engine.write(batch)).await?)
    }

    /// Removes the mark of a replaced replica.
    pub async fn remove_mark(&self, replica: ReplicaId) -> Result<(), MachineError> {
        let engine = Arc::clone(&self.engine);
        offload(move || quarantine::unmark(engine.as_ref(), replica)).await
    }
}
