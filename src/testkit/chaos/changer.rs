//! Splits and moves shards while faults are injected.
//!
//! `schedule.rs` plans the changes. A failed change appears in the report and does not affect the verdict.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::{GroupId, Key, NodeId};
use quorate_client::admin::ShardView;
use quorate_client::{Admin, Sender};

use crate::chaos::evaluation::ExecutedChange;
use crate::chaos::schedule::{Change, ChangeKind};
use crate::mix::Target;

/// Timeout of one change with all its attempts. Some changes cannot succeed while nodes are down.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
/// Timeout of one request for the list of shards.
const LIST_TIMEOUT: Duration = Duration::from_millis(500);
/// Replicas per shard.
const REPLICAS: usize = 3;
/// Settings that make placement react within the duration of a fault.
const FAST_PLACEMENT_SETTINGS: [(&str, &str); 4] =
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
            let (what, result) = self.execute(&change).await;

            let refused = result.err().map(|error| error.to_string());
            let sent = report.send(ExecutedChange { at, what, refused }).await;
            if sent.is_err() {
                return;
            }
        }
    }

    /// Splits the key space at every third split key and distributes the shards, so that each node leads some
    /// of them. Placement is paused meanwhile.
    pub async fn spread(&self) -> Result<()> {
        for (name, value) in FAST_PLACEMENT_SETTINGS {
            let setting = Arrangement::SetSetting { name: name.to_owned(), value: Some(value.to_owned()) };
            self.arrange(setting).await?;
        }

        self.arrange(Arrangement::SetPaused(true)).await?;
        let spread = self.split_and_place().await;
        self.arrange(Arrangement::SetPaused(false)).await?;
        spread
    }

    /// The arrangements that restore the present values of the settings that `spread` changes.
    pub(super) async fn save_settings(&self) -> Result<Vec<Arrangement>> {
        let overview = self.admin.overview(OverviewQuery::default(), Some(CHANGE_TIMEOUT)).await?;

        let mut saved = vec![Arrangement::SetPaused(overview.paused)];
        for (name, _) in FAST_PLACEMENT_SETTINGS {
            let setting = overview.settings.iter().find(|setting| setting.name == name && setting.is_set);
            let value = setting.map(|setting| setting.value.clone());
            saved.push(Arrangement::SetSetting { name: name.to_owned(), value });
        }
        Ok(saved)
    }

    pub(super) async fn restore_settings(&self, saved: &[Arrangement]) -> Result<()> {
        for arrangement in saved {
            self.arrange(arrangement.clone()).await?;
        }
        Ok(())
    }

    async fn arrange(&self, arrangement: Arrangement) -> Result<()> {
        self.admin.arrange(arrangement, Some(CHANGE_TIMEOUT)).await
    }

    async fn split_and_place(&self) -> Result<()> {
        // An earlier run may have left shards. The keys of this run are new, so one shard has them all.
        let shards = self.admin.shards(LIST_TIMEOUT).await?;
        let has_keys =
            |view: &&ShardView| self.split_keys.first().is_some_and(|key| view.shard.range.contains(key));
        let mut shard = shards.iter().find(has_keys).map(|view| view.shard.id);
        for split_key in self.split_keys.iter().step_by(3) {
            let Some(id) = shard else { break };
            let (_, right) = self.admin.split_shard(id, split_key.clone(), Some(CHANGE_TIMEOUT)).await?;
            shard = Some(right.id);
        }

        let nodes = self.nodes().await?;
        for (index, view) in self.admin.shards(LIST_TIMEOUT).await?.into_iter().enumerate() {
            let wanted: Vec<NodeId> =
                (0..REPLICAS.min(nodes.len())).map(|number| nodes[(index + number) % nodes.len()]).collect();
            self.place(&view, &wanted).await?;
        }
        Ok(())
    }

    /// Moves the replicas of a shard to the `wanted` nodes, and its leader to the first of them.
    async fn place(&self, view: &ShardView, wanted: &[NodeId]) -> Result<()> {
        let id = view.shard.id;
        for node in wanted.iter().filter(|node| !has_replica(view, **node)) {
            self.admin.add_replica(id, *node, Some(CHANGE_TIMEOUT)).await?;
        }

        // The current leader rejects a transfer to itself.
        if view.leader != Some(wanted[0]) {
            self.admin.transfer_leader(GroupId::Shard(id), Some(wanted[0]), Some(CHANGE_TIMEOUT)).await?;
        }

        for replica in view.shard.replicas.iter().filter(|replica| !wanted.contains(&replica.node)) {
            self.admin.remove_replica(id, replica.id, Some(CHANGE_TIMEOUT)).await?;
        }
        Ok(())
    }

    /// All nodes in the order of their ids, including nodes that do not respond.
    async fn nodes(&self) -> Result<Vec<NodeId>> {
        let cluster = self.admin.cluster(LIST_TIMEOUT).await?;
        let mut nodes: BTreeSet<NodeId> = cluster.nodes.keys().copied().collect();
        nodes.extend(cluster.silent.keys());
        Ok(nodes.into_iter().collect())
    }

    /// Requests one change. Returns its description for the report, and its result.
    async fn execute(&self, change: &Change) -> (String, Result<()>) {
        let mut shards = match self.admin.shards(LIST_TIMEOUT).await {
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
        let unused_keys: Vec<&Key> =
            self.split_keys.iter().filter(|split_key| !starts.contains(split_key)).collect();
        if unused_keys.is_empty() || shards.len() >= SHARDS_MAX {
            // No shard can be split, so a leader moves instead.
            return self.move_leader(&pick(shards, selector), selector).await;
        }

        let split_key = pick(&unused_keys, selector).clone();
        let Some(view) = shards.iter().find(|view| view.shard.range.contains(&split_key)) else {
            let error = Error::unavailable("the shard", "no node reported it");
            return (format!("split at {}", split_key.escape_ascii()), Err(error));
        };

        let what = format!("split {} at {}", view.shard.id, split_key.escape_ascii());
        let result = self.admin.split_shard(view.shard.id, split_key, Some(CHANGE_TIMEOUT)).await;
        (what, result.map(drop))
    }

    async fn move_leader(&self, view: &ShardView, selector: u64) -> (String, Result<()>) {
        let nodes = view.shard.replicas.iter().map(|replica| replica.node);
        let followers: Vec<NodeId> = nodes.filter(|node| Some(*node) != view.leader).collect();
        let id = view.shard.id;
        if followers.is_empty() {
            return (format!("{id} has only one replica"), Ok(()));
        }

        let to = pick(&followers, selector >> 8);
        let result = self.admin.transfer_leader(GroupId::Shard(id), Some(to), Some(CHANGE_TIMEOUT)).await;
        (format!("move the leader of {id} to {to}"), result)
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
        let free_nodes: Vec<NodeId> = nodes.into_iter().filter(|node| !has_replica(view, *node)).collect();
        let leaving = pick(replicas, selector >> 8);
        let from = leaving.node;

        if free_nodes.is_empty() {
            let what = format!("remove the replica of {id} from {from}");
            // An earlier change has already removed a replica.
            if replicas.len() < REPLICAS {
                return (what, Ok(()));
            }
            let result = self.admin.remove_replica(id, leaving.id, Some(CHANGE_TIMEOUT)).await;
            return (what, result.map(drop));
        }

        let to = pick(&free_nodes, selector >> 16);
        let result = self.arrange(Arrangement::MoveReplica { shard: id, from, to }).await;
        (format!("move the replica of {id} from {from} to {to}"), result)
    }
}

fn has_replica(view: &ShardView, node: NodeId) -> bool {
    view.shard.replicas.iter().any(|replica| replica.node == node)
}

/// Selects one element; numbers beyond the end wrap around. A change that makes several choices shifts
/// its selector by another 8 bits for each one.
fn pick<T: Clone>(items: &[T], selector: u64) -> T {
    let index = selector % items.len() as u64;
    items[usize::try_from(index).unwrap_or_default()].clone()
}
