//! Requests for the leader of a shard that change no key.

use quorate_api::error::Result;
use quorate_api::wire::request::{RaiseTimestamp, ReadableShard, SplitShard};
use quorate_base::types::Timestamp;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::shard::ShardDescriptor;
use quorate_cluster::node::changes::split;
use quorate_cluster::node::replicas::barrier::catch_up;
use quorate_cluster::node::replicas::replica::Replica;

use crate::host::Host;

impl Host {
    /// Splits a shard that this node leads.
    pub async fn split_shard(&self, split: SplitShard) -> Result<(ShardDescriptor, ShardDescriptor)> {
        let replica = self.replicas.registry.shard(split.shard)?;
        if self.find_split(&split).is_some() {
            // This replica may lack a merge that has undone that split.
            catch_up(replica.group(), &self.cluster.channel).await?;
        }
        let left = replica.reader().descriptor();
        if let Some(right) = self.find_split(&split).filter(|_| !left.range.contains(&split.at)) {
            return Ok((left, right));
        }

        let (left, right) =
            split::split(&replica, &self.cluster.placement, &self.cluster.keyspaces, split.at, None).await?;
        self.cluster.router.learn(&right, Some(self.identity.node));
        Ok((left, right))
    }

    /// The right half, if the shard was already split at this key. The answer to the first request may have
    /// been lost.
    fn find_split(&self, split: &SplitShard) -> Option<ShardDescriptor> {
        let row = self.replicas.registry.shard_of(&split.at).ok()?.reader().row();
        let origin = row.split_origin.as_ref()?;
        let is_it = origin.parent == split.shard && row.descriptor.range.start == split.at;
        is_it.then(|| row.descriptor.clone())
    }

    /// The timestamps of a shard that this node leads. Raises the last one if the request asks for that.
    pub async fn raise_timestamp(&self, replica: &Replica, raise: &RaiseTimestamp) -> Result<ReadableShard> {
        let readable = replica.readable(raise.skip_undecided).await?;
        if readable.last >= raise.at_least {
            return Ok(readable);
        }
        self.check_space_of(replica, DiskSpace::Low)?;
        replica.raise_to(raise.at_least, raise.skip_undecided).await
    }

    /// Keeps the history of a shard that this node leads.
    pub async fn hold_history(&self, replica: &Replica, from: Timestamp) -> Result<ShardDescriptor> {
        replica.group().leading()?;
        self.check_space_of(replica, DiskSpace::Enough)?;
        replica.hold_history(from).await
    }

    /// Lets the history of a shard that this node leads begin at a timestamp.
    pub async fn begin_history(&self, replica: &Replica, at: Timestamp) -> Result<ShardDescriptor> {
        replica.group().leading()?;
        self.check_space_of(replica, DiskSpace::Low)?;
        replica.begin_history(at).await
    }
}
