//! Replaces a stopped replica whose group has lost its majority by the only voters of new groups.
//!
//! The rest of its log is applied first. Then one batch of the engine writes the new rows and removes the old one. The
//! caller flushes the engine before the log records either, and a start completes what a crash has left of that.

use std::sync::Arc;

use tracing::warn;

use quorate_api::wire::request::{PlacementTakeover, Takeover};
use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::log::LogEntry;
use quorate_base::types::shard::{Replica, ShardDescriptor};
use quorate_base::types::{Position, ReplicaId, Timestamp};
use quorate_storage::machine::{Applied, MachineError, Membership, StateMachine};
use quorate_storage::shard;
use quorate_storage::shard::takeover;
use quorate_storage::shard::takeover::NewShard;

use crate::node::replicas::opener::ReplicaStores;
use crate::node::replicas::revisions;
use crate::placement::machine as placement;
use crate::placement::machine::PlacementMachine;

/// Limit of bytes in one batch of entries.
const READ_BYTES_MAX: usize = 1024 * 1024;

impl ReplicaStores {
    /// Whether the replicas here are still as the takeover expects them. Blocks.
    pub(super) fn can_take_over(&self, planned: &Takeover) -> Result<bool, MachineError> {
        let mut new = planned.shards.iter().flat_map(|shard| &shard.replicas);
        if new.any(|replica| self.wal.log(replica.id).is_some() || self.wal.is_removed(replica.id)) {
            return Ok(false);
        }
        let Some((source, bounds)) = planned.source else {
            let holders =
                planned.shards.iter().map(|shard| shard::holder(self.engine.as_ref(), &shard.range));
            return Ok(holders.collect::<Result<Vec<_>, _>>()?.iter().all(Option::is_none));
        };
        let Some(machine) = self.shard(source)?.filter(|_| self.registry.is_open(source)) else {
            return Ok(false);
        };
        let found = machine.reader().descriptor();
        Ok(found.epoch.bounds == bounds && planned.shards.iter().all(|new| found.range.covers(&new.range)))
    }

    /// Writes the rows of the new shards. `etcd` are the keyspaces for clients of etcd. The shards begin at `now` or later. Blocks.
    pub(super) fn take_over(
        &self,
        planned: Takeover,
        etcd: &[Keyspace],
        now: Timestamp,
    ) -> Result<(), MachineError> {
        let Some((source, bounds)) = planned.source else {
            return planned.shards.into_iter().try_for_each(|shard| self.create_empty(shard, etcd, now));
        };
        let mut machine = self.shard(source)?.ok_or_else(|| changed(source))?;
        let applied = machine.applied();
        self.apply_log(source, &applied, |entries| takeover::apply_within_range(&mut machine, entries))?;
        let row = machine.reader().row();
        if row.descriptor.epoch.bounds != bounds {
            return Err(changed(source));
        }
        let now = now.max(row.last_timestamp.max(row.ceiling).plus(1));
        let mut shards = Vec::new();
        for descriptor in planned.shards {
            let mut puts = Vec::new();
            for keyspace in within(etcd, &descriptor) {
                puts.extend(revisions::after_takeover(self.engine.as_ref(), &row, keyspace, now)?);
            }
            shards.push(NewShard { descriptor, puts });
        }
        takeover::take_over(self.engine.as_ref(), &self.slots, (source, &row), &shards, now)
    }

    fn create_empty(
        &self,
        descriptor: ShardDescriptor,
        etcd: &[Keyspace],
        now: Timestamp,
    ) -> Result<(), MachineError> {
        let puts = within(etcd, &descriptor).map(revisions::after_loss).collect();
        takeover::create_empty(self.engine.as_ref(), &self.slots, &NewShard { descriptor, puts }, now)
    }

    /// Writes the row of the new replica of placement, and returns its id. Blocks.
    pub(super) fn take_over_placement(&self, planned: PlacementTakeover) -> Result<ReplicaId, MachineError> {
        let source = planned.source;
        let machine = PlacementMachine::open(Arc::clone(&self.engine), source.id)?;
        let mut machine = machine.ok_or_else(|| changed(source.id))?;
        let applied = machine.applied();
        self.apply_log(source.id, &applied, |entries| machine.apply(entries).map(|_| true))?;
        let mut state = Arc::unwrap_or_clone(machine.reader().state());
        let id = state.recover(planned);
        // Nodes compare the terms of placement's leaders, and its epoch is the index of its membership.
        let last = machine.applied().position.unwrap_or_default();
        let first = Some(Position { term: last.term + 1, index: last.index + 1 });
        let membership = Membership::of(&[Replica { id, node: source.node }]).encode();
        let applied = Applied { position: first, membership_position: first, membership };
        placement::replace(self.engine.as_ref(), source.id, id, state, applied)?;
        Ok(id)
    }

    /// Passes the entries that are not applied to `apply`, until it returns false or the log cannot be read.
    fn apply_log(
        &self,
        replica: ReplicaId,
        applied: &Applied,
        mut apply: impl FnMut(&[LogEntry]) -> Result<bool, MachineError>,
    ) -> Result<(), MachineError> {
        let log = self.wal.log(replica).ok_or_else(|| changed(replica))?;
        let mut next = applied.position.map_or(0, |at| at.index + 1);
        loop {
            let entries = log.read(next..u64::MAX, READ_BYTES_MAX).unwrap_or_else(|error| {
                warn!(%replica, %error, index = next, "log cannot be read; the replica continues without the rest");
                Vec::new()
            });
            match entries.last() {
                Some(last) if apply(&entries)? => next = last.position.index + 1,
                Some(_) | None => return Ok(()),
            }
        }
    }
}

fn within<'a>(etcd: &'a [Keyspace], shard: &ShardDescriptor) -> impl Iterator<Item = &'a Keyspace> {
    etcd.iter().filter(|keyspace| shard.range.covers(&keyspace.range()))
}

/// The replica is stopped already, so the node ends. Its next start opens the replica again.
fn changed(replica: ReplicaId) -> MachineError {
    MachineError::Failed(format!(
        "{replica} has changed during the recovery; start the node and repeat the recovery"
    ))
}
