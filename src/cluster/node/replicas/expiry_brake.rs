//! Slows the writes that add keys to a late expiry. Otherwise they could add keys faster than the leader deletes them.
//!
//! - **Such writes get a share of the keys that expiry has deleted,** whatever their size. So the backlog shrinks at any speed
//!   of the node.
//! - **Only the late times to live count.** The keys of others do not wait behind the backlog.
//! - **A renewal does not wait,** since it adds no key.
//! - **A write waits before it takes anything,** in the shard of its first key. The steps of a crossing write do not wait here,
//!   since its intents would block other writes meanwhile.

use tokio::sync::oneshot;

use quorate_base::types::request::{KeyCondition, Mutation, Write};
use quorate_base::types::{RequestId, Timestamp};
use quorate_storage::shard::expiry::LateTtls;

use crate::node::replicas::large_queue::{LargeItem, LargeQueue};

/// For so many deleted keys, writes may add one.
const DELETED_PER_ADDED: usize = 4;
/// The share after a round that has deleted little or nothing. So a lock can still be taken.
const SHARE_KEYS_MIN: usize = 100;

/// The writes of a shard that wait for their share. The node's limit of requests limits their number.
pub(super) struct ExpiryBrake {
    late: LateTtls,
    /// The keys that writes may add until the next share. Negative after a write with more keys than were left.
    keys_left: isize,
    /// A write of one key passes most writes of many keys, and a retry keeps its rank.
    queue: LargeQueue<WaitingWrite>,
}

struct WaitingWrite {
    request: RequestId,
    keys: usize,
    admitted: oneshot::Sender<()>,
}

impl ExpiryBrake {
    pub(super) fn new() -> ExpiryBrake {
        ExpiryBrake { late: LateTtls::default(), keys_left: 0, queue: LargeQueue::new() }
    }

    /// Admits all waiting writes if no time to live is late.
    pub(super) fn set_late(&mut self, late: LateTtls) {
        if late.is_empty() {
            self.keys_left = 0;
            self.queue.take_all().for_each(WaitingWrite::admit);
        }
        self.late = late;
    }

    /// `None`: the write need not wait. Otherwise the receiver gets a message at its turn, or fails if the queue is full.
    pub(super) fn enter(&mut self, write: &Write) -> Option<oneshot::Receiver<()>> {
        let keys = added_keys(write, &self.late);
        if keys == 0 {
            return None;
        }
        if self.keys_left > 0 {
            self.keys_left -= keys.cast_signed();
            return None;
        }

        let (admitted, turn) = oneshot::channel();
        self.queue.push(WaitingWrite { request: write.id, keys, admitted });
        Some(turn)
    }

    /// Admits writes after a round of deletions. What was left of the last share is lost.
    pub(super) fn record_round(&mut self, deleted_keys: usize) {
        let share = (deleted_keys / DELETED_PER_ADDED).max(SHARE_KEYS_MIN);
        self.keys_left = self.keys_left.min(0) + share.cast_signed();

        self.queue.retain(|waiting| !waiting.admitted.is_closed());
        while self.keys_left > 0 && !self.queue.is_empty() {
            for waiting in self.queue.take_entry(self.keys_left.cast_unsigned(), |_| true) {
                self.keys_left -= waiting.keys.cast_signed();
                waiting.admit();
            }
        }
    }
}

impl WaitingWrite {
    fn admit(self) {
        // A caller that has given up retries with the same request id.
        let _ = self.admitted.send(());
    }
}

impl LargeItem for WaitingWrite {
    fn request(&self) -> RequestId {
        self.request
    }

    fn cost(&self) -> usize {
        self.keys
    }

    fn is_urgent(&self) -> bool {
        false
    }

    fn can_share_entry_with(&self, _other: &WaitingWrite) -> bool {
        true
    }
}

/// The keys that a write gives a late time to live, less one for each key that it requires to exist. So one such condition
/// does not exempt a whole batch.
fn added_keys(write: &Write, late: &LateTtls) -> usize {
    let ttls = write.operations().iter().filter_map(Mutation::ttl);
    let expiring = ttls.filter(|ttl| late.contains(*ttl)).count();
    let existing = write.conditions().filter(|(_, condition)| requires_key(condition)).count();
    expiring.saturating_sub(existing)
}

fn requires_key(condition: &KeyCondition) -> bool {
    match condition {
        KeyCondition::Version { version, .. } => *version != Timestamp::ZERO,
        KeyCondition::Value { .. } | KeyCondition::Exists { .. } => true,
        KeyCondition::AtLeast { .. } | KeyCondition::AtMost { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::Ttl;
    use quorate_base::types::request::WriteKind;

    use super::*;

    const LATE_S: u32 = 2;

    fn late_brake() -> ExpiryBrake {
        let mut brake = ExpiryBrake::new();
        brake.set_late(Ttl::from_seconds(LATE_S).into_iter().collect());
        brake
    }

    fn write(id: u8, keys: usize, ttl_s: u32, conditions: Vec<KeyCondition>) -> Write {
        let put = |key: usize| Mutation::put(key.to_string().into(), "1".into(), Ttl::from_seconds(ttl_s));
        let operations = (0..keys).map(put).collect();
        Write { id: RequestId([id; 16]), kind: WriteKind::Keys { conditions, operations } }
    }

    #[test]
    fn only_new_keys_with_a_late_time_to_live_wait() {
        let version = |number| vec![KeyCondition::Version { key: "0".into(), version: Timestamp(number) }];
        let value = vec![KeyCondition::Value { key: "0".into(), value: "1".into() }];
        for (name, keys, ttl_s, conditions, waits) in [
            ("new key", 1, LATE_S, Vec::new(), true),
            ("absent key", 1, LATE_S, version(0), true),
            ("batch with one condition", 20, LATE_S, version(7), true),
            ("renewal of a version", 1, LATE_S, version(7), false),
            ("renewal of a value", 1, LATE_S, value, false),
            ("other time to live", 100, 10, Vec::new(), false),
            ("no time to live", 100, 0, Vec::new(), false),
        ] {
            assert_eq!(late_brake().enter(&write(1, keys, ttl_s, conditions)).is_some(), waits, "{name}");
        }
    }

    #[test]
    fn writes_get_a_share_of_the_deleted_keys_and_a_single_key_passes_batches() {
        let mut brake = late_brake();
        let mut turns = [(1, 500), (2, 500), (3, 500), (4, 500), (5, 1)]
            .map(|(id, keys)| brake.enter(&write(id, keys, LATE_S, Vec::new())).unwrap());
        let mut newly_admitted = || turns.each_mut().map(|turn| turn.try_recv().is_ok());

        brake.record_round(2_400);
        assert_eq!(newly_admitted(), [true, true, false, false, true]);

        // The second batch has taken 401 keys too many.
        brake.record_round(1_600);
        assert_eq!(newly_admitted(), [false; 5]);
        brake.record_round(0);
        assert_eq!(newly_admitted(), [false, false, true, false, false]);

        brake.set_late(LateTtls::default());
        assert_eq!(newly_admitted(), [false, false, false, true, false]);
    }
}
