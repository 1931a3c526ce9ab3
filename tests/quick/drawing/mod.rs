//! A cluster described in a few lines, as placement observes it, and the effect of operators on it. No node
//! runs: each step changes the description as the shard's leader would change the shard.

#![allow(clippy::unwrap_used)]
#![allow(unreachable_pub)]

pub mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use quorate::placement::node::Health;
use quorate::placement::observed::placement_rule;
use quorate::placement::operator::{Progress, progress};
use quorate::placement::plan::SizeLimit;
use quorate::placement::{ShardView, View, plan};
use quorate::types::operator::{Operator, SplitPoint, Step};
use quorate::types::policy::Policy;
use quorate::types::report::{Load, Work};
use quorate::types::shard::{Epoch, Replica};
use quorate::types::{Key, KeyRange, NodeId, ReplicaId, ReplicaKind, ShardId, Timestamp};

/// The observed state of a cluster, and what is needed to simulate its changes.
#[derive(Debug, Clone)]
pub struct Drawing {
    pub view: View,
    pub policy: Policy,
    pub now: Timestamp,
    /// Bytes on each disk that are not used by shards.
    pub used_otherwise: BTreeMap<NodeId, u64>,
    next_id: u64,
}

/// The result of one step of an operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperatorResult {
    Stepped(Step),
    Done,
    Stale,
    Expired,
}

impl Default for Drawing {
    fn default() -> Drawing {
        Drawing {
            view: View::default(),
            policy: Policy {
                split_bytes: 64 << 20,
                merge_under_load_bytes: Some(16 << 20),
                ..Policy::default()
            },
            now: Timestamp::from_wall(1_000_000),
            used_otherwise: BTreeMap::new(),
            next_id: 1_000,
        }
    }
}

impl Drawing {
    pub fn plan(&self) -> Vec<Operator> {
        plan(&self.view, &self.policy, self.now)
    }

    /// Records planned operators as running.
    pub fn record(&mut self, operators: Vec<Operator>) {
        for operator in operators {
            let shard = operator.shard;
            let earlier = self.view.operators.insert(shard, operator);
            assert_eq!(earlier, None, "{shard} has two operators");
        }
    }

    /// Each running operator completes a step or ends.
    pub fn step(&mut self) -> Vec<(Operator, OperatorResult)> {
        let in_progress: Vec<Operator> = self.view.operators.values().cloned().collect();
        let results = in_progress.into_iter().map(|operator| {
            let result = self.advance(&operator);
            if !matches!(result, OperatorResult::Stepped(_)) {
                self.view.operators.remove(&operator.shard);
            }
            (operator, result)
        });
        let results = results.collect();
        self.refresh();
        results
    }

    fn advance(&mut self, operator: &Operator) -> OperatorResult {
        let shard = self.view.shard(operator.shard).unwrap();
        match progress(operator, shard) {
            Progress::Done => OperatorResult::Done,
            Progress::Stale => OperatorResult::Stale,
            Progress::Unknown => unreachable!("the voters of a drawn shard are known"),
            Progress::Next(..) if operator.has_expired(self.now) => OperatorResult::Expired,
            Progress::Next(step, epoch) => {
                assert_eq!(epoch, shard.descriptor.epoch);
                self.perform(operator.shard, step.clone());
                OperatorResult::Stepped(step)
            }
        }
    }

    /// Lets time pass. Unreachable nodes stay unreachable, and new read replicas get their data.
    pub fn wait(&mut self, time: Duration) {
        self.now = Timestamp::from_wall(self.now.wall_ms() + time.as_millis() as u64);
        for node in self.view.nodes.values_mut() {
            if node.silent_for > Duration::ZERO {
                node.silent_for += time;
            }
            node.slow_ago = node.slow_ago.map(|ago| ago + time);
            node.busy_for = node.bottleneck(&self.policy).map_or(Duration::ZERO, |_| node.busy_for + time);
        }

        let lacking =
            self.view.shards.values().filter(|shard| SizeLimit::lacks_room(&self.view, &self.policy, shard));
        let lacking: BTreeSet<ShardId> = lacking.map(|shard| shard.descriptor.id).collect();
        for shard in self.view.shards.values_mut() {
            let lacks_room = lacking.contains(&shard.descriptor.id);
            shard.lacks_room_for = if lacks_room { shard.lacks_room_for + time } else { Duration::ZERO };
            shard.led_for += time;
            shard.measured_for = Some(shard.measured_for.unwrap_or_default() + time);
            for filled in shard.descriptor.read_replicas().filter(|it| shard.arrived.contains_key(&it.id)) {
                shard.lags.entry(filled.id).or_insert(0);
            }
            shard.arrived.values_mut().for_each(|ago| *ago += time);
            match shard.is_busy(&self.policy) {
                true => shard.busy_for += time,
                false => shard.busy_for = Duration::ZERO,
            }
            match shard.is_quiet(&self.policy) {
                true => shard.quiet_for += time,
                false => shard.quiet_for = Duration::ZERO,
            }
        }
    }

    /// Replaces each unreachable leader, if a majority of the replicas is reachable.
    pub fn elect(&mut self) {
        let (nodes, policy) = (&self.view.nodes, &self.policy);
        let is_live = |replica: &Replica| {
            let node = nodes.get(&replica.node);
            node.is_some_and(|node| node.health(policy) < Health::Suspect)
        };
        let placement = self.view.placement.iter_mut();
        for shard in placement.chain(self.view.shards.values_mut()) {
            let live: Vec<Replica> = shard.voters().filter(is_live).collect();
            if live.len() <= shard.voters().count() / 2 {
                shard.leader = None;
            } else if live.iter().all(|voter| Some(voter.id) != shard.leader) {
                shard.leader = Some(live[0].id);
                (shard.led_for, shard.has_changed_leader) = (Duration::ZERO, true);
            }
        }
    }

    /// Updates the used bytes of the disks.
    pub fn refresh(&mut self) {
        self.view.placement_rule =
            placement_rule(&self.view.nodes, &self.view.rules, &self.view.read_replicas, &self.policy);
        for (id, node) in &mut self.view.nodes {
            let shards = self.view.shards.values();
            let held = shards.filter(|shard| shard.descriptor.replica_on(*id).is_some());
            let otherwise = self.used_otherwise.get(id).copied().unwrap_or(0);
            node.used_bytes = otherwise + held.map(|shard| shard.bytes).sum::<u64>();
        }
    }

    fn take_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }

    fn shard(&mut self, id: ShardId) -> &mut ShardView {
        match id {
            ShardId::PLACEMENT => self.view.placement.as_mut().unwrap(),
            id => self.view.shards.get_mut(&id).unwrap(),
        }
    }

    fn perform(&mut self, id: ShardId, step: Step) {
        match step {
            Step::AddReplica(node) => self.add_or_promote(id, node),
            Step::AddReadReplica(node) => self.add_read_replica(id, node),
            Step::RemoveReplica(replica) => {
                let shard = self.shard(id);
                shard.descriptor.replicas.retain(|other| *other != replica);
                shard.descriptor.epoch.conf += 1;
                shard.learners.remove(&replica.id);
                shard.arrived.remove(&replica.id);
                self.elect();
            }
            Step::TransferLeader(node) => {
                let shard = self.shard(id);
                shard.leader = Some(shard.voter_on(node).unwrap().id);
                (shard.led_for, shard.has_changed_leader) = (Duration::ZERO, true);
            }
            Step::Split(at) => self.split(id, at),
            Step::Merge { right, epoch } => self.merge(id, right, epoch),
        }
    }

    fn add_or_promote(&mut self, id: ShardId, node: NodeId) {
        let replica = Replica { id: ReplicaId(self.take_id()), node };
        let shard = self.shard(id);
        let other = shard.learner().filter(|learner| learner.node != node);
        assert_eq!(other, None, "{id} has two learners");
        shard.descriptor.epoch.conf += 1;
        match shard.descriptor.replica_on(node) {
            Some(learner) => {
                assert!(shard.learners.remove(&learner.id), "{learner:?} is a voter already");
                shard.lags.insert(learner.id, 0);
            }
            None => {
                shard.descriptor.replicas.push(replica);
                shard.learners.insert(replica.id);
                shard.arrived.insert(replica.id, Duration::ZERO);
            }
        }
    }

    fn add_read_replica(&mut self, id: ShardId, node: NodeId) {
        let replica = Replica { id: ReplicaId::new(self.take_id(), ReplicaKind::ReadReplica), node };
        let shard = self.shard(id);
        if shard.read_replica_on(node).is_none() {
            assert_eq!(shard.descriptor.replica_on(node), None, "{id} would have two replicas on {node}");
            shard.descriptor.epoch.conf += 1;
            shard.descriptor.replicas.push(replica);
            shard.learners.insert(replica.id);
            shard.arrived.insert(replica.id, Duration::ZERO);
        }
    }

    fn split(&mut self, id: ShardId, at: SplitPoint) {
        let at = match at {
            SplitPoint::Key(key) => key,
            SplitPoint::Middle => middle(&self.view.shards[&id].descriptor.range),
        };
        let child_id = ShardId(self.take_id());
        let fresh: Vec<u64> = (0..9).map(|_| self.take_id()).collect();
        let parent = self.shard(id);
        let (left, right) = parent.descriptor.range.split_at(at).unwrap();
        parent.descriptor.epoch.bounds += 1;
        parent.quiet_for = Duration::ZERO;
        parent.lacks_room_for = Duration::ZERO;
        parent.measured_for = Some(Duration::ZERO);
        let mut child = parent.clone();
        parent.descriptor.range = left.clone();
        child.descriptor.id = child_id;
        child.descriptor.range = right;
        for (replica, id) in child.descriptor.replicas.iter_mut().zip(fresh) {
            let id = ReplicaId::new(id, replica.id.kind());
            if child.leader == Some(replica.id) {
                child.leader = Some(id);
            }
            if child.learners.remove(&replica.id) {
                child.learners.insert(id);
            }
            replica.id = id;
        }
        child.arrived.clear();
        let replicas = child.descriptor.replicas.iter();
        child.lags = replicas.map(|replica| (replica.id, 0)).collect();
        parent.bytes /= 2;
        parent.keys /= 2;
        child.bytes -= parent.bytes;
        child.keys -= parent.keys;
        let all = parent.sample.len().max(1) as u64;
        parent.sample.retain(|key| left.contains(key));
        child.sample.retain(|key| !left.contains(key));
        let share = |load: u64| match parent.sample.len() + child.sample.len() {
            0 => load / 2,
            _ => load * parent.sample.len() as u64 / all,
        };
        parent.load.operations = share(parent.load.operations);
        parent.load.bytes = share(parent.load.bytes);
        child.load.operations -= parent.load.operations;
        child.load.bytes -= parent.load.bytes;
        let percent = write_percent(parent);
        set_work(parent, percent);
        set_work(&mut child, percent);
        self.view.shards.insert(child_id, child);
    }
}

impl Drawing {
    fn merge(&mut self, id: ShardId, right: ShardId, epoch: Epoch) {
        assert!(!self.view.operators.contains_key(&right), "{right} has an operator in progress");
        let right = self.view.shards.remove(&right).unwrap();
        let left = self.shard(id);
        let nodes = |shard: &ShardView| -> BTreeSet<NodeId> {
            let replicas = shard.descriptor.replicas.iter();
            replicas.map(|replica| replica.node).collect()
        };
        assert_eq!(nodes(left), nodes(&right), "merged shards must be on the same nodes");
        assert_eq!(right.descriptor.epoch, epoch, "the right shard has changed since the merge was planned");
        let (known, end) = (&mut left.descriptor, right.descriptor.range.end);
        assert_eq!(known.range.end, Some(right.descriptor.range.start));
        known.range.end = end;
        known.epoch.bounds = known.epoch.bounds.max(epoch.bounds) + 1;
        left.bytes += right.bytes;
        left.keys += right.keys;
        left.load.operations += right.load.operations;
        left.load.bytes += right.load.bytes;
        set_work(left, write_percent(left));
        left.sample.extend(right.sample);
        left.quiet_for = Duration::ZERO;
        left.measured_for = Some(Duration::ZERO);
    }
}

/// Sets the average of a shard to its present load, of which this share are writes.
pub fn set_work(shard: &mut ShardView, write_percent: u64) {
    let Load { operations, bytes } = shard.load;
    let writes = Load { operations: operations * write_percent / 100, bytes: bytes * write_percent / 100 };
    shard.work = Work {
        reads: Load { operations: operations - writes.operations, bytes: bytes - writes.bytes },
        writes,
    };
}

fn write_percent(shard: &ShardView) -> u64 {
    100 * shard.work.writes.operations
        / shard.work.writes.operations.saturating_add(shard.work.reads.operations).max(1)
}

/// A key near the middle of a range.
fn middle(range: &KeyRange) -> Key {
    let number = |key: &[u8]| {
        let mut bytes = [0; 8];
        let count = key.len().min(8);
        bytes[..count].copy_from_slice(&key[..count]);
        u64::from_be_bytes(bytes)
    };
    let start = number(&range.start);
    let end = range.end.as_ref().map_or(u64::MAX, |end| number(end));
    Key::copy_from_slice(&(start + (end - start) / 2).to_be_bytes())
}
