//! The end of a mixed run: a replica is removed and cleared, and then all nodes lose what they have not flushed. Each start
//! checks that no cleared record has returned.

use std::time::Duration;

use quorate::env::rng::Randomness;
use quorate::shard::Slots;

use super::{PATIENCE, Run};
use crate::fault::Crash;
use crate::weak_reads;

impl Run {
    pub(super) async fn cut_all_power(&mut self) {
        self.watch.allow_outage();
        self.remove_replica_with_many_versions().await;
        let how = Crash::PowerCut { seed: self.seed, kept: 0 };
        self.cluster.crash(&self.cluster.ids(), how, None, Duration::ZERO);
        self.wait_for("all replicas catch up after a power cut", PATIENCE, Run::settled).await;
    }

    async fn remove_replica_with_many_versions(&mut self) {
        let Some(shard) = self.shard_of(&weak_reads::KEY) else { return };
        let removed = shard.replicas[Randomness.below(shard.replicas.len() as u64) as usize];
        // Some removals are refused, such as that of the only voter. The power is cut all the same.
        if self.admin().remove_replica(shard.id, removed.id, None).await.is_err() {
            return;
        }
        self.wait_for("a removed replica ends", PATIENCE, Run::settled).await;
        let Some(opened) = self.cluster.opened(removed.node) else { return };
        let is_cleared = |_: &Run| {
            let engine = opened.engine.upgrade().ok_or("the node has ended")?;
            let left = Slots::open(engine).and_then(|slots| slots.clear_list());
            if left.as_ref().is_ok_and(Vec::is_empty) { Ok(()) } else { Err(format!("{left:?}")) }
        };
        if self.wait_for("a removed replica is cleared", PATIENCE, is_cleared).await {
            opened.checkpoints.as_flush()().await;
        }
    }
}
