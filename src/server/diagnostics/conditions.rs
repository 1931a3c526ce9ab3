//! Counts the writes of this node's clients that have conditions, and samples the keys whose conditions fail.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use quorate_base::telemetry::{metrics, traffic};
use quorate_base::types::Key;
use quorate_base::types::request::{Write, WriteAnswer};
use quorate_cluster::node::replicas::load_counter::LoadCounter;

/// The conditional writes since the start of the node.
#[derive(Debug, Default)]
pub struct Conditions {
    writes: AtomicU64,
    failed: LoadCounter,
}

impl Conditions {
    /// Counts a write of stored keys, if it has conditions. Bounds do not count: one that fails is no conflict.
    pub(crate) fn count_write(&self, write: &Write, answer: &WriteAnswer) {
        let conditions = write.conditions().filter(|(_, condition)| !condition.is_bound());
        let keys = conditions.map(|(number, condition)| (number, condition.key()));
        let mut keys = keys.chain(write.ranges().map(|(number, range)| (number, &range.start)));
        match answer {
            WriteAnswer::ConditionFailed { condition, .. } => {
                if let Some((_, key)) = keys.find(|(number, _)| number == condition) {
                    self.count(Some(key));
                }
            }
            WriteAnswer::Done { .. } if keys.next().is_some() => self.count(None),
            WriteAnswer::Done { .. } => {}
        }
    }

    /// Counts a conditional write. `failed` is the stored key of the condition that did not hold.
    pub(crate) fn count(&self, failed: Option<&Key>) {
        self.writes.fetch_add(1, Relaxed);
        if let Some(key) = failed {
            self.failed.count(key, 0);
            metrics::condition_failed();
            traffic::condition_failed();
        }
    }

    pub(crate) fn writes(&self) -> u64 {
        self.writes.load(Relaxed)
    }

    pub(crate) fn failed(&self) -> &LoadCounter {
        &self.failed
    }
}
