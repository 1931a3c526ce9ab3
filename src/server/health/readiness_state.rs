//! Whether the node is ready, for everything that asks. `readiness/driver.rs` and `readiness/startup_driver.rs` update it.

use std::collections::BTreeSet;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use quorate_api::error::{Error, Result};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, KeyRange};

use crate::health::readiness::{LostShards, Report, lost_shard};
use crate::health::startup::Wait;

/// After this time without an answer, a request asks for a check of its shard's majority. Most requests have ended by then.
const ANSWER_EXPECTED: Duration = Duration::from_millis(500);
/// When to retry a request for a shard that has lost its majority.
const LOST_RETRY: Duration = Duration::from_secs(1);

/// Whether the node is ready, and which shards have lost their majority. Clones share the state.
#[derive(Clone, Default)]
pub struct Readiness {
    report: Arc<RwLock<Report>>,
    phase: Arc<RwLock<Phase>>,
    ready: watch::Sender<bool>,
    /// Each receiver belongs to a request that has waited for longer than [`ANSWER_EXPECTED`].
    lost: watch::Sender<LostShards>,
    /// The shards of which this node reaches the leader, but no majority.
    led_elsewhere: Arc<RwLock<BTreeSet<GroupId>>>,
    stopping: CancellationToken,
}

/// Whether the node has been ready since its start.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Not yet. The list is empty while the node cannot serve reads.
    Starting(Vec<Wait>),
    Started,
}

impl Default for Phase {
    fn default() -> Phase {
        Phase::Starting(Vec::new())
    }
}

impl Readiness {
    /// Whether the node may receive traffic.
    pub fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    /// Reports changes of [`Readiness::is_ready`].
    pub fn watch(&self) -> watch::Receiver<bool> {
        self.ready.subscribe()
    }

    /// Makes the node permanently not ready, because it is stopping.
    pub fn stop(&self) {
        self.stopping.cancel();
        self.ready.send_replace(false);
    }

    /// Rejects a request for a shard that has lost its majority. Otherwise such requests would wait for their deadlines,
    /// and take the permits of requests for other shards.
    pub fn check_majority(&self, key: &[u8]) -> Result<()> {
        refuse(lost_shard(&self.lost.borrow(), key))
    }

    /// The same for all shards of a range.
    pub fn check_majority_in(&self, range: &KeyRange) -> Result<()> {
        refuse(self.lost.borrow().values().find(|shard| shard.range.overlaps(range)))
    }

    /// Returns the error of `check` when it fails, which calls [`Readiness::check_majority`] for a request in progress.
    /// Cancel-safe.
    pub async fn majority_lost(&self, check: impl Fn() -> Result<()>) -> Error {
        sleep(ANSWER_EXPECTED).await;
        let mut lost = self.lost.subscribe();
        loop {
            if let Err(error) = check() {
                return error;
            }
            lost.changed().await.expect("the sender is in `self`");
        }
    }

    /// Sets the shards that have lost their majority.
    pub(crate) fn set_lost(&self, lost: LostShards) {
        self.lost.send_if_modified(|known| {
            let has_changed = *known != lost;
            *known = lost;
            has_changed
        });
    }

    pub(crate) fn is_led_elsewhere(&self, group: GroupId) -> bool {
        self.led_elsewhere.read().expect("nothing panics under this lock").contains(&group)
    }

    pub(crate) fn set_led_elsewhere(&self, groups: BTreeSet<GroupId>) {
        *self.led_elsewhere.write().expect("nothing panics under this lock") = groups;
    }

    /// Sets the result of the last check.
    pub(crate) fn set_report(&self, report: Report) {
        *self.report.write().expect("nothing panics under this lock") = report;
        self.publish();
    }

    /// Sets what the node waits for before it is first ready.
    pub(crate) fn set_waits(&self, waits: Vec<Wait>) {
        *self.phase.write().expect("nothing panics under this lock") = Phase::Starting(waits);
    }

    /// From now on, the reports alone decide whether the node is ready.
    pub(crate) fn end_startup(&self) {
        *self.phase.write().expect("nothing panics under this lock") = Phase::Started;
        self.publish();
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase.read().expect("nothing panics under this lock").clone()
    }

    fn publish(&self) {
        self.ready.send_if_modified(|ready| {
            // Checked here, so that a concurrent change is not overwritten.
            let now = self.phase() == Phase::Started && self.report().is_ready() && !self.is_stopping();
            std::mem::replace(ready, now) != now
        });
    }

    /// Whether requests have waited long for their shards.
    pub(crate) fn has_waiting(&self) -> bool {
        self.lost.receiver_count() > 0
    }

    /// The result of the last check.
    pub(crate) fn report(&self) -> Report {
        self.report.read().expect("nothing panics under this lock").clone()
    }

    /// Whether the node is stopping.
    pub(crate) fn is_stopping(&self) -> bool {
        self.stopping.is_cancelled()
    }
}

fn refuse(lost: Option<&ShardDescriptor>) -> Result<()> {
    match lost {
        None => Ok(()),
        Some(shard) => Err(Error::Unavailable {
            what: shard.id.to_string(),
            reason: "no majority of its nodes answers".to_owned(),
            retry_after: LOST_RETRY,
        }),
    }
}
