//! Checks that the disks of a shard and the limits of keyspaces have space for a write.

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::standby_record::is_write_of_run;
use quorate_base::types::Key;
use quorate_base::types::node::{DiskSpace, Member};
use quorate_base::types::request::{Mutation, Write, WriteKind};
use quorate_base::types::transaction::{Prepare, Step};
use quorate_cluster::node::replicas::replica::Replica;

use crate::admission::growth::Growth;
use crate::health::space::majority_has;
use crate::host::Host;

impl Host {
    /// Rejects a write if a majority of the replicas has too little disk space. Deletes need less than puts.
    /// Called on the shard's leader.
    pub fn check_space(&self, replica: &Replica, write: &Write) -> Result<()> {
        match &write.kind {
            WriteKind::Keys { operations, .. } | WriteKind::WithRanges { operations, .. } => {
                self.check_space_of(replica, needed_by(operations))
            }
            WriteKind::Range { .. } => self.check_space_of(replica, DiskSpace::Low),
        }
    }

    /// Like [`Host::check_space`], for a step of a write to several shards.
    pub fn check_space_for_step(&self, replica: &Replica, step: &Step) -> Result<()> {
        let needed = match step {
            Step::Prepare(Prepare { part, .. }) | Step::PrepareKeepingHistory(Prepare { part, .. }) => {
                needed_by(&part.operations)
            }
            Step::Commit(_) | Step::Finish(_) | Step::Forget(_) | Step::Protect(_) => DiskSpace::Low,
        };
        self.check_space_of(replica, needed)
    }

    /// The full keyspaces in which a write needs more space, as far as the values in this replica show.
    pub(crate) fn growth<'a>(&self, replica: &Replica, write: &'a Write) -> Vec<Growth<'a>> {
        let full = self.admission.fair_use.full_keyspaces_of(write.operations());
        if full.is_empty() {
            return Vec::new();
        }
        // A standby stores whatever its source has.
        if self.cluster.standby.is_set() && is_write_of_run(&write.kind) {
            return Vec::new();
        }
        let read =
            |key: &Key| Some(replica.reader().get(key, None).ok()?.value.into_option().map(|it| it.value));
        let growing = full.into_iter().filter_map(|keyspace| {
            let mut growth = Growth::of(keyspace, write.operations());
            growth.subtract_known(read);
            (!growth.fits()).then_some(growth)
        });
        growing.collect()
    }

    pub(crate) fn check_space_of(&self, replica: &Replica, needed: DiskSpace) -> Result<()> {
        // The leader itself must have enough space too, since it writes every entry first.
        let here = self.disk.space.disk_space() >= needed;
        match here && (!self.disk.space.others_low() || self.others_have(needed, replica)) {
            true => Ok(()),
            false => Err(Error::NoSpace { free_bytes: self.disk.space.free_bytes() }),
        }
    }

    fn others_have(&self, needed: DiskSpace, replica: &Replica) -> bool {
        let membership = replica.group().membership();
        majority_has(needed, &membership, |node| match node {
            here if here == self.identity.node => Some(self.disk.space.disk_space()),
            other => self.cluster.channel.disk_space(other),
        })
    }

    /// The names of the nodes that are known to have too little disk space for puts.
    pub(crate) fn full_nodes(&self) -> Vec<String> {
        let is_full = |member: &Member| {
            if member.id == self.identity.node {
                return self.disk.space.is_low();
            }
            !member.is_removed()
                && self.cluster.channel.disk_space(member.id).is_some_and(|space| space != DiskSpace::Enough)
        };
        self.cluster.members.list().into_iter().filter(is_full).map(|member| member.name).collect()
    }
}

/// The disk space that these changes need.
fn needed_by(operations: &[Mutation]) -> DiskSpace {
    match operations.iter().any(|it| it.leaves_value() && !names::is_always_written(it.key())) {
        true => DiskSpace::Enough,
        false => DiskSpace::Low,
    }
}
