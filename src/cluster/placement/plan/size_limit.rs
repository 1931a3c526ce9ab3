//! The size at which one shard is split. Pure.
//!
//! A shard has the policy's raised limit, unless such a large shard would be hard to copy or to lead. Then it has the lower
//! limit, `split_bytes` and `split_keys`. Merges stay far below the lower limit, so no change of the limit causes one.
//!
//! What placement does not know never lowers the limit. Otherwise a new leader of placement, or a node that is down, would
//! cause splits that nothing undoes.

use std::fmt;

use quorate_base::types::NodeId;
use quorate_base::types::policy::Policy;
use quorate_base::types::shard::Size;

use crate::placement::node::NodeView;
use crate::placement::plan::hold::Unit;
use crate::placement::shard::ShardView;
use crate::placement::view::View;

/// A new leader reads all keys that have a time to live, and keeps them in memory.
const EXPIRING_KEYS_MAX: u64 = 1_000_000;

/// The size limit of a shard in its present state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SizeLimit {
    pub size: Size,
    /// Why the raised limit does not apply.
    lowered: Option<Lowered>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Lowered {
    ExpiringKeys,
    /// The replica on this node could not be replaced by a copy if it fell far behind.
    NoRoomOn(NodeId),
    /// The shard could not move, although smaller shards could.
    NoTarget,
}

impl SizeLimit {
    pub fn of(view: &View, policy: &Policy, shard: &ShardView) -> SizeLimit {
        let is_raised = policy.split_size_max() != policy.split_size_min();
        let lowered = if is_raised { lowered(view, policy, shard) } else { None };
        let size = if lowered.is_some() { policy.split_size_min() } else { policy.split_size_max() };
        SizeLimit { size, lowered }
    }

    /// Whether the shard is too large only because disks lack room for a copy. The caller remembers since when.
    pub fn lacks_room(view: &View, policy: &Policy, shard: &ShardView) -> bool {
        if !reaches(shard, policy.split_size_min()) || reaches(shard, policy.split_size_max()) {
            return false;
        }
        match lowered(view, policy, shard) {
            Some(Lowered::NoRoomOn(_) | Lowered::NoTarget) => true,
            Some(Lowered::ExpiringKeys) | None => false,
        }
    }

    /// A clause that continues a sentence about the limit; empty unless the limit is lowered.
    pub fn cause(&self) -> String {
        self.lowered.map(|lowered| format!(", because {lowered}")).unwrap_or_default()
    }
}

impl fmt::Display for SizeLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} or {} keys{}", Unit::Bytes.of(self.size.bytes), self.size.keys, self.cause())
    }
}

impl fmt::Display for Lowered {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Lowered::ExpiringKeys => write!(f, "more than {EXPIRING_KEYS_MAX} keys have a time to live"),
            Lowered::NoRoomOn(node) => write!(f, "{node} lacks the disk space for a copy of the shard"),
            Lowered::NoTarget => write!(f, "no other node has the disk space for a copy of the shard"),
        }
    }
}

/// Whether the shard has at least the bytes or the keys of the limit.
pub(super) fn reaches(shard: &ShardView, limit: Size) -> bool {
    shard.bytes >= limit.bytes || shard.keys >= limit.keys
}

fn lowered(view: &View, policy: &Policy, shard: &ShardView) -> Option<Lowered> {
    if shard.expiring_keys > EXPIRING_KEYS_MAX {
        return Some(Lowered::ExpiringKeys);
    }

    let mut hosts = shard.descriptor.replicas.iter().filter_map(|replica| view.nodes.get(&replica.node));
    if let Some(node) = hosts.find(|node| !has_room(node, shard.copy_bytes())) {
        return Some(Lowered::NoRoomOn(node.id));
    }

    // A split does not help a node that has no room for a small shard either.
    let rule = view.rule(shard, policy);
    let is_target = |node: &&NodeView| {
        node.keeps(shard.descriptor.id, policy)
            && shard.descriptor.replica_on(node.id).is_none()
            && rule.refusal(&node.labels).is_none()
            && has_room(node, policy.split_bytes)
    };
    let mut targets = view.nodes.values().filter(is_target).peekable();
    if targets.peek().is_none() || targets.any(|node| has_room(node, shard.snapshot_bytes())) {
        return None;
    }
    Some(Lowered::NoTarget)
}

/// The spare space during a rewrite says little, since the node returns more than it takes meanwhile.
fn has_room(node: &NodeView, bytes: u64) -> bool {
    node.disk.is_rewriting || node.has_spare_space(bytes)
}
