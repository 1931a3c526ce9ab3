//! The replicas that run on this node, by group and by key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::Route;
use quorate_base::types::shard::{Epoch, ShardDescriptor};
use quorate_base::types::{GroupId, Key, KeyRange, ReplicaId, ShardId};
use quorate_storage::machine::Membership;

use crate::node::members::introductions::AcknowledgedBy;
use crate::node::replicas::replica::Replica;
use crate::placement::PlacementReader;
use crate::raft::Group;

/// The open replicas of a node.
#[derive(Default)]
pub struct Registry {
    hosted: RwLock<HostedReplicas>,
    /// Rises when a replica is added, gets its first row, or is no longer being opened.
    changes: watch::Sender<u64>,
}

#[derive(Default)]
struct HostedReplicas {
    groups: BTreeMap<GroupId, Group>,
    placement: Option<PlacementReader>,
    shards: BTreeMap<ShardId, Replica>,
    /// Shards by their first key, which never changes: splits and merges change only the end of a range. The
    /// replica has the current end.
    by_start: BTreeMap<Key, ShardId>,
    /// Replicas that are being opened.
    opening: BTreeSet<ReplicaId>,
    /// Replicas that were retired and are never opened again. True: no task changes their state any more.
    retired: BTreeMap<ReplicaId, bool>,
}

impl HostedReplicas {
    fn remove(&mut self, replica: ReplicaId) -> Option<Group> {
        let mut groups = self.groups.iter();
        let (&id, _) = groups.find(|(_, group)| group.replica() == replica)?;
        match id {
            GroupId::Placement => self.placement = None,
            GroupId::Shard(shard) => {
                self.by_start.retain(|_, started| *started != shard);
                self.shards.remove(&shard);
            }
        }
        self.groups.remove(&id)
    }
}

struct IsOpening;

async fn wait_for_change(changes: &mut watch::Receiver<u64>) {
    let changed = changes.changed().await;
    changed.expect("the registry owns the sender");
}

/// While this exists, no other task can open or retire the replica.
pub struct OpeningGuard<'a> {
    registry: &'a Registry,
    replica: ReplicaId,
}

impl Drop for OpeningGuard<'_> {
    fn drop(&mut self) {
        self.registry.write().opening.remove(&self.replica);
        self.registry.notify_changed();
    }
}

impl Registry {
    /// Adds the placement group and the reader of its state.
    pub fn add_placement(&self, group: Group, reader: PlacementReader) {
        let mut hosted = self.write();
        hosted.groups.insert(group.id(), group);
        hosted.placement = Some(reader);
        drop(hosted);
        self.notify_changed();
    }

    /// The reader of placement's state, if this node has a replica of placement.
    pub fn placement(&self) -> Option<PlacementReader> {
        self.read().placement.clone()
    }

    /// Adds a shard's replica and its group.
    pub fn add_shard(&self, shard: ShardId, replica: Replica) {
        let start = replica.reader().row().descriptor.range.start.clone();
        let mut hosted = self.write();
        hosted.groups.insert(replica.group().id(), replica.group().clone());
        let replaced = hosted.shards.insert(shard, replica);
        debug_assert!(replaced.is_none(), "two replicas of {shard} run on one node");
        hosted.by_start.insert(start, shard);
        drop(hosted);
        self.notify_changed();
    }

    /// Begins to open a replica. Returns `None` if it is open, being opened, or retired.
    pub fn begin_opening(&self, replica: ReplicaId) -> Option<OpeningGuard<'_>> {
        let mut hosted = self.write();
        let mut open = hosted.groups.values().map(Group::replica);
        if hosted.retired.contains_key(&replica) || open.any(|open| open == replica) {
            return None;
        }
        let registry = self;
        let begins = hosted.opening.insert(replica);
        begins.then_some(OpeningGuard { registry, replica })
    }

    /// Retires a replica permanently: requests no longer find it, and it is never opened again. Waits while
    /// it is being opened. Returns `None` if it is not open. Cancel-safe.
    pub async fn retire(&self, replica: ReplicaId) -> Option<Group> {
        let mut changes = self.changes.subscribe();
        loop {
            changes.mark_unchanged();
            if let Ok(taken) = self.try_retire(replica) {
                return taken;
            }
            wait_for_change(&mut changes).await;
        }
    }

    /// Whether a replica was retired since the node started.
    pub fn is_retired(&self, replica: ReplicaId) -> bool {
        self.read().retired.contains_key(&replica)
    }

    /// Records that no task changes the state of a retired replica any more.
    pub fn mark_stopped(&self, replica: ReplicaId) {
        self.write().retired.insert(replica, true);
    }

    /// Whether no task changes the state of this retired replica any more.
    pub fn is_stopped(&self, replica: ReplicaId) -> bool {
        self.read().retired.get(&replica).copied().unwrap_or(false)
    }

    /// Drops all replicas after their tasks have ended. They refer to each other through the registry, which
    /// would keep them in memory.
    pub fn clear(&self) {
        let hosted = std::mem::take(&mut *self.write());
        // Drop them without the lock: their destructors may use the registry.
        drop(hosted);
    }

    /// Wakes all tasks that wait for a replica.
    pub fn notify_changed(&self) {
        self.changes.send_modify(|count| *count += 1);
    }

    /// A counter that rises with each [`Registry::notify_changed`].
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    fn try_retire(&self, replica: ReplicaId) -> Result<Option<Group>, IsOpening> {
        let mut hosted = self.write();
        if hosted.opening.contains(&replica) {
            return Err(IsOpening);
        }
        hosted.retired.entry(replica).or_insert(false);
        Ok(hosted.remove(replica))
    }

    /// The size of a group's shard; 0 for placement, and if this node has no replica.
    pub fn bytes_of(&self, id: GroupId) -> u64 {
        match id {
            GroupId::Shard(shard) => self.shard(shard).map_or(0, |replica| replica.reader().row().size.bytes),
            GroupId::Placement => 0,
        }
    }

    /// The same with the old versions, which a new replica receives too.
    pub fn copy_bytes_of(&self, id: GroupId) -> u64 {
        let old_version_bytes =
            self.shard(id.as_shard()).map_or(0, |replica| replica.reader().old_version_bytes());
        self.bytes_of(id) + old_version_bytes
    }

    /// A group's shard descriptor as applied here. Placement is described as a shard without keys.
    pub fn descriptor(&self, id: GroupId) -> Result<ShardDescriptor> {
        let GroupId::Shard(shard) = id else {
            return self.placement_group().map(|(descriptor, _)| descriptor);
        };
        Ok(self.shard(shard)?.reader().descriptor())
    }

    /// The descriptor of placement's group as applied here, with the membership that it describes.
    pub fn placement_group(&self) -> Result<(ShardDescriptor, Membership)> {
        let reader = self.placement().ok_or_else(|| no_replica(GroupId::Placement))?;
        let applied = reader.applied();
        let membership = match applied.membership_position {
            Some(_) => {
                Membership::decode(&applied.membership).map_err(|error| Error::Internal(error.to_string()))?
            }
            None => Membership::default(),
        };
        let descriptor = ShardDescriptor {
            id: ShardId::PLACEMENT,
            range: KeyRange { start: Key::new(), end: Some(Key::new()) },
            epoch: Epoch { conf: applied.membership_position.map_or(0, |at| at.index), bounds: 0 },
            replicas: membership.replicas(),
        };
        Ok((descriptor, membership))
    }

    /// A replica on this node whose shard overlaps a key range.
    pub fn overlapping(&self, range: &KeyRange) -> Option<ReplicaId> {
        let hosted = self.read();
        let overlaps = |replica: &&Replica| replica.reader().row().descriptor.range.overlaps(range);
        let found = hosted.shards.values().find(overlaps)?;
        Some(found.group().replica())
    }

    /// All groups, ordered by id.
    pub fn groups(&self) -> Vec<Group> {
        self.read().groups.values().cloned().collect()
    }

    /// For the answers to introductions. It does not keep the replicas alive.
    pub fn acknowledged_by(self: &Arc<Self>) -> AcknowledgedBy {
        let registry = Arc::downgrade(self);
        Box::new(move |node| {
            let groups = registry.upgrade().map(|registry| registry.groups()).unwrap_or_default();
            groups.iter().flat_map(|group| group.acknowledged_by(node)).collect()
        })
    }

    /// All replicas of shards, ordered by the shards' first keys.
    pub fn shards(&self) -> Vec<Replica> {
        let hosted = self.read();
        let ordered = hosted.by_start.values();
        ordered.filter_map(|shard| hosted.shards.get(shard).cloned()).collect()
    }

    /// Some replicas of shards, ordered by id. The others cost little, since they are not cloned. `is_wanted` must not use
    /// the registry.
    pub fn shards_where(&self, is_wanted: impl Fn(&Replica) -> bool) -> Vec<Replica> {
        self.read().shards.values().filter(|replica| is_wanted(replica)).cloned().collect()
    }

    /// This node's replica of a group.
    pub fn group(&self, id: GroupId) -> Result<Group> {
        let found = self.read().groups.get(&id).cloned();
        found.ok_or_else(|| no_replica(id))
    }

    /// The replicas on this node whose shards have absorbed this shard, directly or through their parent.
    pub fn absorbers(&self, shard: ShardId) -> Vec<Replica> {
        let mut replicas = self.shards();
        replicas.retain(|replica| replica.reader().row().merge.absorbed.contains(&shard));
        replicas
    }

    /// Whether this replica is open.
    pub fn is_open(&self, replica: ReplicaId) -> bool {
        let hosted = self.read();
        hosted.groups.values().any(|group| group.replica() == replica)
    }

    /// The group that a message between replicas is addressed to.
    pub fn receiver(&self, route: Route) -> Result<Group> {
        let group = self.group(route.group)?;
        match group.replica() == route.to {
            true => Ok(group),
            false => Err(Error::NotFound { what: format!("{} of {}", route.to, route.group) }),
        }
    }

    /// Like [`Registry::receiver`], but waits up to `patience` for the replica: as soon as one node has
    /// applied a split, it calls the child's replicas on the others. Cancel-safe.
    pub async fn awaited_receiver(&self, route: Route, patience: Duration) -> Result<Group> {
        let mut changes = self.changes.subscribe();
        let added = async {
            loop {
                changes.mark_unchanged();
                match self.receiver(route) {
                    Ok(group) => return group,
                    Err(_) => wait_for_change(&mut changes).await,
                }
            }
        };
        let found = timeout(patience, added).await;
        found.or_else(|_| self.receiver(route))
    }

    /// This node's replica of a shard.
    pub fn shard(&self, id: ShardId) -> Result<Replica> {
        let found = self.read().shards.get(&id).cloned();
        found.ok_or_else(|| no_replica(id.group()))
    }

    /// This node's replica of the shard that contains a key, if it can serve requests.
    pub fn shard_of(&self, key: &[u8]) -> Result<Replica> {
        let hosted = self.read();
        let before = hosted.by_start.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back();
        before
            .and_then(|(_, shard)| hosted.shards.get(shard))
            .filter(|replica| replica.is_filled() && !replica.reader().is_quarantined())
            .filter(|replica| replica.reader().row().descriptor.range.contains(key))
            .ok_or_else(|| no_shard(key))
            .and_then(|replica| replica.group().check().map(|()| replica.clone()))
    }

    fn read(&self) -> std::sync::RwLockReadGuard<'_, HostedReplicas> {
        self.hosted.read().expect("nothing panics under this lock")
    }

    fn write(&self) -> std::sync::RwLockWriteGuard<'_, HostedReplicas> {
        self.hosted.write().expect("nothing panics under this lock")
    }
}

fn no_replica(id: GroupId) -> Error {
    Error::NotFound { what: format!("a replica of {id}") }
}

fn no_shard(key: &[u8]) -> Error {
    Error::NotFound { what: format!("a replica of the shard with key {:?}", key.escape_ascii().to_string()) }
}
