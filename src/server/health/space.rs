//! Tracks free disk space and decides which writes it allows. Pure.
//!
//! Free space is what the file system reports plus the space that the node has reserved in a file. The
//! reserved space is half of the reserve (`--free-space-reserve-bytes`). It prevents other programs from
//! filling the disk completely, which sled cannot handle. The log reserves space too, as spare segments.
//!
//! - Below the reserve, the disk is *low*: puts are rejected if the leader or a majority of the voters is low.
//!   Deletes and accepted entries continue.
//!   The same holds while an overdue merge of fjall does not fit.
//! - Below a quarter of the reserve, the disk is *full*: a follower accepts no more commands, and deletes are
//!   rejected if the leader or a majority of the voters is full.
//!
//! So a follower with a full disk falls behind without blocking the others, and the log never contains a put
//! that prevents later deletes from being replicated.
//!
//! Unused space inside the engine's files is not counted: sled needs free space before it can reuse any. A rewrite returns
//! that space (`rewrites.rs`). If none can, the node asks placement to move replicas away.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use quorate_base::env::sync::Locked;
use quorate_base::types::inspection::DiskParts;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::report::DiskState;
use quorate_base::types::{GroupId, NodeId};
use quorate_cluster::node::agent::reporter::DiskUse;
use quorate_storage::machine::membership::Membership;

use crate::health::copies::AbortedCopies;

/// The reserved file has this fraction (1/n) of the reserve.
const RESERVED_FILE_SHARE: u64 = 2;
/// The same while a rewrite may use the rest.
const LENDING_FILE_SHARE: u64 = 32;
/// The disk is full below this fraction (1/n) of the reserve.
const FULL_SHARE: u64 = 4;

/// Whether a low disk gets space again without help.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outlook {
    Unknown,
    RecoversWithin(Duration),
    StaysLow,
}

/// A node's disk space at the last check.
#[derive(Debug)]
pub struct Space {
    free_bytes: AtomicU64,
    /// The part of `free_bytes` that is in the reserved file.
    set_aside_bytes: AtomicU64,
    capacity_bytes: AtomicU64,
    reserve_bytes: u64,
    overdue_merge_bytes: AtomicU64,
    others_low: AtomicBool,
    parts: Mutex<Option<DiskParts>>,
    outlook: Mutex<Outlook>,
    is_rewriting: AtomicBool,
    lends_reserve: AtomicBool,
    pub(super) aborted_copies: Mutex<AbortedCopies>,
}

impl Space {
    /// Creates a tracker that allows puts only with at least `reserve_bytes` free.
    pub fn new(reserve_bytes: u64) -> Space {
        Space {
            free_bytes: AtomicU64::new(u64::MAX),
            set_aside_bytes: AtomicU64::new(0),
            capacity_bytes: AtomicU64::new(0),
            reserve_bytes,
            overdue_merge_bytes: AtomicU64::new(0),
            others_low: AtomicBool::new(false),
            parts: Mutex::default(),
            // A simulated node makes no rewrites, and keeps this value.
            outlook: Mutex::new(Outlook::StaysLow),
            is_rewriting: AtomicBool::new(false),
            lends_reserve: AtomicBool::new(false),
            aborted_copies: Mutex::default(),
        }
    }

    /// The size of the file that reserves space.
    pub fn reserved_file_bytes(&self) -> u64 {
        let is_lent = self.lends_reserve.load(Ordering::Relaxed);
        self.reserve_bytes / if is_lent { LENDING_FILE_SHARE } else { RESERVED_FILE_SHARE }
    }

    /// A node without shards needs little reserved space, and may have no other for a rewrite.
    pub(crate) fn lend_reserve(&self, lends: bool) {
        self.lends_reserve.store(lends, Ordering::Relaxed);
    }

    /// How much of the reserved file counts as free. The log cannot use that file. So in its last segment, the disk must
    /// count as full, or the node would end when that segment is full.
    pub fn usable(&self, set_aside_bytes: u64, can_log_grow: bool) -> u64 {
        if can_log_grow { set_aside_bytes } else { set_aside_bytes.min(self.reserve_bytes / FULL_SHARE / 2) }
    }

    /// Records the free space in the file system and in the reserved file.
    pub fn update(&self, free_bytes: u64, set_aside_bytes: u64) {
        let available_bytes = free_bytes.saturating_add(set_aside_bytes);
        self.free_bytes.store(available_bytes, Ordering::Relaxed);
        self.set_aside_bytes.store(set_aside_bytes, Ordering::Relaxed);
    }

    /// Records what the data directory contains.
    pub fn set_parts(&self, parts: DiskParts) {
        *self.parts.locked() = Some(parts);
    }

    /// `None` before the first measurement.
    pub fn parts(&self) -> Option<DiskParts> {
        *self.parts.locked()
    }

    /// The parts of the used space in [`Space::disk`], which counts most of the reserve as free.
    pub(crate) fn used_parts(&self) -> Option<DiskParts> {
        let mut parts = self.parts()?;
        parts.reserve = parts.reserve.saturating_sub(self.set_aside_bytes.load(Ordering::Relaxed));
        Some(parts)
    }

    pub(crate) fn reserve_bytes(&self) -> u64 {
        self.reserve_bytes
    }

    pub(crate) fn set_overdue_merge(&self, bytes: u64) {
        self.overdue_merge_bytes.store(bytes, Ordering::Relaxed);
    }

    /// The free space below which the disk is low. A merge may use only half of the reserved file.
    pub(crate) fn needed_bytes(&self) -> u64 {
        let kept_bytes = self.reserve_bytes / RESERVED_FILE_SHARE / 2;
        self.reserve_bytes.max(self.overdue_merge_bytes.load(Ordering::Relaxed) + kept_bytes)
    }

    /// The same, if an overdue merge needs more than the reserve and does not fit.
    pub(crate) fn merge_needs_bytes(&self) -> Option<u64> {
        Some(self.needed_bytes()).filter(|needed| *needed > self.reserve_bytes.max(self.free_bytes()))
    }

    /// The groups whose copy has not fit and waits for more space. `now` is the time since the start of the node.
    pub(crate) fn paused_copies(&self, now: Duration) -> Vec<GroupId> {
        self.aborted_copies.locked().paused(now)
    }

    pub(crate) fn set_outlook(&self, outlook: Outlook) {
        *self.outlook.locked() = outlook;
    }

    /// The longest wait, if the disk is low and gets space again without help.
    pub(crate) fn recovers_within(&self) -> Option<Duration> {
        match *self.outlook.locked() {
            Outlook::RecoversWithin(wait) => Some(wait),
            Outlook::Unknown | Outlook::StaysLow => None,
        }
    }

    pub(crate) fn set_rewriting(&self, is_rewriting: bool) {
        self.is_rewriting.store(is_rewriting, Ordering::Relaxed);
    }

    /// Whether the disk is low, or will be after a few more puts.
    pub(crate) fn is_nearly_low(&self) -> bool {
        self.spare_bytes() <= self.reserve_bytes / 4
    }

    pub(crate) fn is_low(&self) -> bool {
        self.disk_space() != DiskSpace::Enough
    }

    /// Records the size of the disk.
    pub fn set_capacity(&self, capacity_bytes: u64) {
        self.capacity_bytes.store(capacity_bytes, Ordering::Relaxed);
    }

    /// The size and the used space of the disk; 0 before the first check.
    pub fn disk(&self) -> DiskUse {
        let capacity_bytes = self.capacity_bytes.load(Ordering::Relaxed);
        let state = DiskState {
            spare_bytes: (capacity_bytes > 0).then(|| self.spare_bytes()),
            needs_relief: self.is_low() && *self.outlook.locked() == Outlook::StaysLow,
            is_rewriting: self.is_rewriting.load(Ordering::Relaxed),
        };
        DiskUse { state, capacity_bytes, used_bytes: capacity_bytes.saturating_sub(self.free_bytes()) }
    }

    /// The free space, including the reserved file.
    pub fn free_bytes(&self) -> u64 {
        self.free_bytes.load(Ordering::Relaxed)
    }

    /// The free space until the disk is low.
    pub fn spare_bytes(&self) -> u64 {
        self.free_bytes().saturating_sub(self.needed_bytes())
    }

    /// Records whether any other node is low on disk space.
    pub fn set_others_low(&self, lack: bool) {
        self.others_low.store(lack, Ordering::Relaxed);
    }

    /// Whether any other node is low on disk space.
    pub fn others_low(&self) -> bool {
        self.others_low.load(Ordering::Relaxed)
    }

    /// Classifies the free space.
    pub fn disk_space(&self) -> DiskSpace {
        match self.free_bytes() {
            free if free >= self.needed_bytes() => DiskSpace::Enough,
            free if free >= self.reserve_bytes / FULL_SHARE => DiskSpace::Low,
            _ => DiskSpace::Full,
        }
    }
}

/// The order in which nodes with enough space are asked to take over a group. Begins after the node that was
/// asked last, since that node did not become leader.
pub fn transfer_order(mut candidates: Vec<NodeId>, last: Option<NodeId>) -> Vec<NodeId> {
    candidates.sort();
    let behind = candidates.partition_point(|node| last.is_some_and(|last| *node <= last));
    candidates.rotate_left(behind);
    candidates
}

/// Whether a majority of the voters has at least this much disk space. If no voter is known to have less,
/// nodes with unknown space count as having enough.
pub fn majority_has(
    needed: DiskSpace,
    membership: &Membership,
    disk_space: impl Fn(NodeId) -> Option<DiskSpace>,
) -> bool {
    membership.voters.iter().all(|voters| {
        let nodes = voters.iter().filter_map(|voter| membership.nodes.get(voter));
        let spaces: Vec<Option<DiskSpace>> = nodes.map(|node| disk_space(*node)).collect();
        let has_low = spaces.iter().flatten().any(|disk_space| *disk_space < needed);
        let with_enough = spaces.iter().flatten().filter(|disk_space| **disk_space >= needed);
        !has_low || with_enough.count() > voters.len() / 2
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::ReplicaId;
    use quorate_base::types::shard::Replica;

    #[test]
    fn disk_space_is_low_below_the_reserve_and_full_below_a_quarter() {
        let space = Space::new(1_000);
        let disk_space = |free, set_aside| {
            space.update(free, set_aside);
            space.disk_space()
        };
        assert_eq!(Space::new(1_000).disk_space(), DiskSpace::Enough);
        assert_eq!(disk_space(1_000, 0), DiskSpace::Enough);
        assert_eq!(disk_space(600, 400), DiskSpace::Enough);
        assert_eq!(disk_space(499, 500), DiskSpace::Low);
        assert_eq!(disk_space(0, space.reserved_file_bytes()), DiskSpace::Low);
        assert_eq!(disk_space(0, 250), DiskSpace::Low);
        assert_eq!(disk_space(0, 249), DiskSpace::Full);
        assert_eq!(disk_space(100, space.usable(500, false)), DiskSpace::Full);
        assert_eq!(Space::new(0).disk_space(), DiskSpace::Enough);
    }

    #[test]
    fn the_used_parts_add_up_to_the_used_space() {
        let mut parts = DiskParts::default();
        (parts.engine, parts.reserve) = (300, 600);
        let space = Space::new(1_000);
        space.set_parts(parts);
        space.set_capacity(2_000);
        space.update(1_100, 500);

        let sum: u64 = space.used_parts().unwrap().named().iter().map(|(_, bytes)| bytes).sum();
        assert_eq!(sum, space.disk().used_bytes);
    }

    #[test]
    fn the_node_asked_last_comes_last_in_the_next_order() {
        let nodes = |ids: &[u64]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        let order =
            |candidates: &[u64], last: Option<u64>| transfer_order(nodes(candidates), last.map(NodeId));
        assert_eq!(order(&[5, 2, 3], None), nodes(&[2, 3, 5]));
        assert_eq!(order(&[2, 3, 5], Some(2)), nodes(&[3, 5, 2]));
        assert_eq!(order(&[2, 3, 5], Some(3)), nodes(&[5, 2, 3]));
        assert_eq!(order(&[2, 3, 5], Some(5)), nodes(&[2, 3, 5]));
        // The node that was asked last is low on space now.
        assert_eq!(order(&[2, 5], Some(3)), nodes(&[5, 2]));
        assert_eq!(order(&[2], Some(2)), nodes(&[2]));
        assert_eq!(order(&[], Some(2)), nodes(&[]));
    }

    /// One letter per voter: enough, low (`s`), full, unknown (`?`).
    fn enough(needed: DiskSpace, spaces: &str) -> bool {
        let replicas: Vec<Replica> = (0..spaces.len() as u64)
            .map(|number| Replica { id: ReplicaId(number + 10), node: NodeId(number) })
            .collect();
        majority_has(needed, &Membership::of(&replicas), |node| match spaces.as_bytes()[node.0 as usize] {
            b'e' => Some(DiskSpace::Enough),
            b's' => Some(DiskSpace::Low),
            b'f' => Some(DiskSpace::Full),
            _ => None,
        })
    }

    #[test]
    fn puts_need_a_majority_with_enough_space_and_deletes_one_that_is_not_full() {
        for (spaces, put, delete) in [
            ("eee", true, true),
            ("ees", true, true),
            ("eef", true, true),
            ("ess", false, true),
            ("esf", false, true),
            ("eff", false, false),
            ("sss", false, true),
            ("e??", true, true),
            ("es?", false, true),
            ("ef?", false, false),
            ("ee?ss", false, true),
            ("eee??", true, true),
            ("e", true, true),
            ("s", false, true),
        ] {
            assert_eq!(enough(DiskSpace::Enough, spaces), put, "put, {spaces}");
            assert_eq!(enough(DiskSpace::Low, spaces), delete, "delete, {spaces}");
        }
    }

    #[test]
    fn a_disk_is_low_while_an_overdue_merge_does_not_fit() {
        let space = Space::new(1_000);
        space.update(1_500, 500);
        let with_merge = |bytes| {
            space.set_overdue_merge(bytes);
            space.disk_space()
        };
        assert_eq!([1_750, 1_751, 0].map(with_merge), [DiskSpace::Enough, DiskSpace::Low, DiskSpace::Enough]);
    }
}
