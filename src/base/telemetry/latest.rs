//! The values of some metrics, for an inspection of the node. The recorder of metrics can only render them as text.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

pub(super) static DISK_READS: AtomicU64 = AtomicU64::new(0);
pub(super) static GROUPS_LACKING_REPLICAS: AtomicU64 = AtomicU64::new(0);
pub(super) static CERTIFICATE_LEFT_S: AtomicI64 = AtomicI64::new(NOT_SOON);
pub(super) const NOT_SOON: i64 = i64::MAX;

/// Keys that were read on threads of their own since the start.
pub fn disk_reads() -> u64 {
    DISK_READS.load(Relaxed)
}

/// 0 unless this node leads placement.
pub fn groups_lacking_replicas() -> u64 {
    GROUPS_LACKING_REPLICAS.load(Relaxed)
}

/// The time until the node's certificate expires, if that is soon.
pub fn certificate_left_s() -> Option<i64> {
    Some(CERTIFICATE_LEFT_S.load(Relaxed)).filter(|left_s| *left_s != NOT_SOON)
}
