//! The snapshots that a leader is sending, for administrators who wait for them.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use tokio::time::Instant;

use quorate_base::env::sync::Locked;
use quorate_base::types::inspection::CopyProgress;
use quorate_base::types::{NodeId, ShardId};
use quorate_storage::machine::SnapshotShare;

/// By the node that receives them.
#[derive(Default)]
pub(super) struct Copies(Mutex<BTreeMap<NodeId, (SnapshotShare, Instant)>>);

/// A copy is listed until this is dropped.
pub(super) struct ListedCopy {
    copies: Arc<Copies>,
    node: NodeId,
}

impl Copies {
    pub(super) fn begin(self: &Arc<Self>, node: NodeId, share: SnapshotShare) -> ListedCopy {
        self.0.locked().insert(node, (share, Instant::now()));
        ListedCopy { copies: Arc::clone(self), node }
    }

    pub(super) fn progress(&self, shard: ShardId) -> Vec<CopyProgress> {
        let copies = self.0.locked();
        let progress = copies.iter().map(|(node, (share, began))| {
            let copy = CopyProgress::new(shard, *node, share.total_bytes);
            copy.after(share.read_bytes.load(Ordering::Relaxed), began.elapsed())
        });
        progress.collect()
    }
}

impl Drop for ListedCopy {
    fn drop(&mut self) {
        self.copies.0.locked().remove(&self.node);
    }
}
