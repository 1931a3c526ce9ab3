//! Splits and moves shards while faults are injected.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_base::types::overview::Arrangement;
use quorate_base::types::{GroupId, Key, NodeId};
use quorate_client::admin::ShardView;
use quorate_client::{Admin, Sender};

use crate::chaos::evaluation::ExecutedChange;
use crate::chaos::schedule::{Change, ChangeKind};
use crate::mix::Target;

/// Timeout of one change with all its attempts. Some changes cannot succeed while nodes are down.
const PATIENCE: Duration = Duration::from_secs(8);
/// Timeout of one request for the list of shards.
const ASK: Duration = Duration::from_millis(500);
/// Replicas per shard.
const REPLICAS: usize = 3;
/// Settings that make placement react within the duration of a fault.
const IMPATIENT: [(&str, &str); 4] =
    [("suspect_after", "3s"), ("replace_after", "8s"), ("replica_rest", "10s"), ("leader_rest", "5s")];
/// Limits the number of splits in long runs.
const SHARDS_MAX: usize = 24;

/// Sends the changes to the cluster.
pub struct Changer {
    admin: Admin,
    target: Target,
    /// The keys at which shards may be split.
    split_keys: Vec<Key>,
}

impl Changer {
    /// Uses its own sender. Splits shards only at `split_keys`.
    pub fn new(sender: Arc<Sender>, target: Target, split_keys: Vec<Key>) -> Changer {
        let admin = Admin::new(sender);
        Changer { admin, target, split_keys }
    }

    /// Executes each change at its time and reports the result, until the last change or until the receiver
    /// is dropped.
    pub async fn run(self, changes: Vec<Change>, report: mpsc::Sender<ExecutedChange>) {
        let began = Instant::now();
        for change in changes {
            tokio::time::sleep_until(began + change.at).await;
            let at = self.target.moment();
            let (what, done) = self.change(&change).await;
            let changed = ExecutedChange { at, what, refused: done.err().map(|error| error.to_string()) };
            if report.send(changed).await.is_err() {
                return;
            }
        }
    }

    /// Splits the key space at every third split key and distributes the shards, so that each node leads some
    /// of them. Placement is paused meanwhile.
    pub async fn spread(&self) -> Result<()> {
        for (name, value) in IMPATIENT {
            let (name, value) = (name.to_owned(), Some(value.to_owned()));
            self.arrange(Arrangement::SetSetting { name, value }).await?;
        }
        self.arrange(Arrangement::SetPaused(true)).await?;
        let spread = self.spread_by_hand().await;
        self.arrange(Arrangement::SetPaused(false)).await?;
        spread
    }

    async fn arrange(&self, arrangement: Arrangement) -> Result<()> {
        self.admin.arrange(arrangement, Some(PATIENCE)).await
    }

    async fn spread_by_hand(&self) -> Result<()> {
        // An earlier run may have left shards. The keys of this run are new, so one shard has them all.
        let shards = self.admin.shards(ASK).await?;
        let has_keys =
            |view: &&ShardView| self.split_keys.first().is_some_and(|key| view.shard.range.contains(key));
        let mut shard = shards.iter().find(has_keys).map(|view| view.shard.id);
        for split_key in self.split_keys.iter().step_by(3) {
            let Some(id) = shard else { break };
            let (_, right) = self.admin.split_shard(id, split_key.clone(), Some(PATIENCE)).await?;
            shard = Some(right.id);
        }
        let nodes = self.nodes().await?;
        for (index, view) in self.admin.shards(ASK).await?.into_iter().enumerate() {
            let wanted: Vec<NodeId> =
                (0..REPLICAS.min(nodes.len())).map(|number| nodes[(index + number) % nodes.len()]).collect();
            self.place(&view, &wanted).await?;
        }
        Ok(())
    }

    async fn place(&self, view: &ShardView, wanted: &[NodeId]) -> Result<()> {
        let id = view.shard.id;
        let has = |node: &NodeId| view.shard.replicas.iter().any(|replica| replica.node == *node);
        for node in wanted.iter().filter(|node| !has(node)) {
            self.admin.add_replica(id, *node, Some(PATIENCE)).await?;
        }
        // The current leader rejects a transfer to itself.
        if view.leader != Some(wanted[0]) {
            let (group, to) = (GroupId::Shard(id), Some(wanted[0]));
            let moved = self.admin.transfer_leader(group, to, Some(PATIENCE));
            moved.await?;
        }
        let unwanted = view.shard.replicas.iter();
        for replica in unwanted.filter(|replica| !wanted.contains(&replica.node)) {
            let removed = self.admin.remove_replica(id, replica.id, Some(PATIENCE));
            removed.await?;
        }
        Ok(())
    }

    async fn nodes(&self) -> Result<Vec<NodeId>> {
        let cluster = self.admin.cluster(ASK).await?;
        let mut nodes: BTreeSet<NodeId> = cluster.nodes.keys().copied().collect();
        nodes.extend(cluster.silent.keys());
        Ok(nodes.into_iter().collect())
    }

    async fn change(&self, change: &Change) -> (String, Result<()>) {
        let mut shards = match self.admin.shards(ASK).await {
            Ok(shards) => shards,
            Err(error) => return ("list the shards".to_owned(), Err(error)),
        };
        shards.retain(|view| !view.shard.replicas.is_empty());
        if shards.is_empty() {
            let error = Error::unavailable("the shards", "no node reported any");
            return ("list the shards".to_owned(), Err(error));
        }
        match change.kind {
            ChangeKind::Split => self.split(&shards, change.selector).await,
            ChangeKind::MoveLeader => {
                self.move_leader(&pick(&shards, change.selector), change.selector).await
            }
            ChangeKind::MoveReplica => {
                self.move_replica(&pick(&shards, change.selector), change.selector).await
            }
        }
    }

    async fn split(&self, shards: &[ShardView], selector: u64) -> (String, Result<()>) {
        let starts: BTreeSet<&Key> = shards.iter().map(|view| &view.shard.range.start).collect();
        let fresh: Vec<&Key> =
            self.split_keys.iter().filter(|split_key| !starts.contains(split_key)).collect();
        if fresh.is_empty() || shards.len() >= SHARDS_MAX {
            // No shard can be split, so a leader moves instead.
            return self.move_leader(&pick(shards, selector), selector).await;
        }
        let split_key = pick(&fresh, selector).clone();
        let mut holding = shards.iter();
        let Some(view) = holding.find(|view| view.shard.range.contains(&split_key)) else {
            let error = Error::unavailable("the shard", "no node reported it");
            return (format!("split at {}", split_key.escape_ascii()), Err(error));
        };
        let what = format!("split {} at {}", view.shard.id, split_key.escape_ascii());
        let split = self.admin.split_shard(view.shard.id, split_key, Some(PATIENCE));
        (what, split.await.map(|_| ()))
    }

    async fn move_leader(&self, view: &ShardView, selector: u64) -> (String, Result<()>) {
        let others = view.shard.replicas.iter();
        let others: Vec<NodeId> =
            others.map(|replica| replica.node).filter(|node| Some(*node) != view.leader).collect();
        let id = view.shard.id;
        if others.is_empty() {
            return (format!("{id} has only one replica"), Ok(()));
        }
        let to = pick(&others, selector >> 8);
        let group = GroupId::Shard(id);
        let moved = self.admin.transfer_leader(group, Some(to), Some(PATIENCE));
        (format!("move the leader of {id} to {to}"), moved.await)
    }

    /// Asks placement to move a replica to a node without one. If every node has a replica, removes one, and
    /// placement adds a new one.
    async fn move_replica(&self, view: &ShardView, selector: u64) -> (String, Result<()>) {
        let id = view.shard.id;
        let nodes = match self.nodes().await {
            Ok(nodes) => nodes,
            Err(error) => return (format!("move a replica of {id}"), Err(error)),
        };
        let replicas = &view.shard.replicas;
        let has = |node: &NodeId| replicas.iter().any(|replica| replica.node == *node);
        let free: Vec<NodeId> = nodes.into_iter().filter(|node| !has(node)).collect();
        let leaving = pick(replicas, selector >> 8);
        let from = leaving.node;
        if free.is_empty() {
            let what = format!("remove the replica of {id} from {from}");
            // An earlier change has already removed a replica.
            if replicas.len() < REPLICAS {
                return (what, Ok(()));
            }
            let removed = self.admin.remove_replica(id, leaving.id, Some(PATIENCE));
            return (what, removed.await.map(drop));
        }
        let to = pick(&free, selector >> 16);
        let shard = id;
        let ordered = self.arrange(Arrangement::MoveReplica { shard, from, to });
        (format!("move the replica of {id} from {from} to {to}"), ordered.await)
    }
}

/// Selects one element; numbers beyond the end wrap around.
fn pick<T: Clone>(things: &[T], selector: u64) -> T {
    let index = selector % things.len() as u64;
    things[usize::try_from(index).unwrap_or_default()].clone()
}
