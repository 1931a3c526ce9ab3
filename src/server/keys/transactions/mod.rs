//! Coordinates writes of keys in several shards.
//!
//! Each shard has its own log, so no single entry can change them all. Instead, one entry in the *first
//! shard*, which has the key of the first operation, decides the write. Before that, the other shards store
//! *intents*: undecided changes. [`quorate_base::types::transaction`] defines the steps. With `alice` in s1 and
//! `bob` in s2:
//!
//! ```text
//! put alice 70, put bob 130, if both are 100
//! prepare  s2  checks bob and stores the intent bob = 130; reads of bob now wait
//! commit   s1  checks alice, stores alice = 70 and a commit record; the client gets its answer
//! finish   s2  turns the intent into a version with the timestamp of the commit
//! forget   s1  removes the commit record
//! ```
//!
//! The answer to a prepare has the sums of its additions, so the client gets them without a wait for the finish.
//!
//! If a condition fails, the intents are removed and no key changes. If the coordinator fails, the leader of
//! s2 asks the leader of s1 for the outcome: it finishes the intent if the write has committed, and removes
//! it if the attempt has ended without a commit.
//!
//! The node that leads the first shard coordinates a write, because only its memory says which attempts are
//! running. That is enough: an attempt can commit only in the term in which it began, and a restarted node
//! never leads in a former term.
//!
//! | file | purpose |
//! |---|---|
//! | `coordinator.rs` | runs the steps of one write |
//! | `precheck.rs` | finds out whether a write will fail, before it blocks any key |
//! | `ranges.rs` | checks conditions on ranges, before the prepares |
//! | `calls.rs` | sends steps and questions to the leaders of shards, and answers those of other nodes |
//! | `inquiries.rs`, `recovery.rs` | finishes writes that have lost their coordinator |

mod calls;
mod ranges;
mod precheck;
mod coordinator;
mod inquiries;
mod recovery;

use std::sync::Arc;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

pub(crate) use calls::{apply_step, attempt_state, hold};
pub(crate) use precheck::check_majorities;
pub(crate) use ranges::check_ranges;
pub(crate) use recovery::recover;

use quorate_base::env::tasks::{TaskResult, spawn};
use quorate_base::types::keyspace::is_inside_whole;
use quorate_base::types::request::{KeyCondition, Mutation, Write, WriteKind};
use quorate_cluster::node::replicas::replica::Replica;

use crate::host_cell::HostCell;
use crate::pending_write::PendingWrite;

/// Coordinates writes until the node stops. Each one has a task of its own.
pub(crate) async fn run(
    node: HostCell,
    mut waiting: mpsc::Receiver<Arc<PendingWrite>>,
    stop: CancellationToken,
) -> TaskResult {
    let mut writes = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            () = stop.cancelled() => return Ok(()),
            Some(ended) = writes.next(), if !writes.is_empty() => ended?,
            Some(pending) = waiting.recv() => {
                let coordinated = coordinator::coordinate(node.clone(), pending);
                writes.push(AbortOnDropHandle::new(spawn(coordinated)));
            }
        }
    }
}

/// Where the keys of a write are, as the leader of the first shard sees it.
pub(crate) enum Extent {
    /// All are in the first shard, as long as its bounds epoch does not change. `None`: the write has one key.
    OneShard(Option<u64>),
    /// Some are in other shards. A write with ranges always counts as such.
    SeveralShards,
    /// Some are in other shards, and the write is refused.
    Refused,
}

/// Finds out whether a write has keys in other shards.
pub(crate) fn extent(replica: &Replica, write: &Write) -> Extent {
    if write.has_ranges() {
        return Extent::SeveralShards;
    }
    let WriteKind::Keys { conditions, operations } = &write.kind else {
        return Extent::OneShard(None);
    };
    let keys = || operations.iter().map(Mutation::key).chain(conditions.iter().map(KeyCondition::key));
    let first = keys().next();
    if keys().all(|key| Some(key) == first) {
        return Extent::OneShard(None);
    }
    let row = replica.reader().row();
    if keys().all(|key| row.descriptor.range.contains(key)) {
        return Extent::OneShard(Some(row.descriptor.epoch.bounds));
    }
    // Clients of etcd see revisions, which a write from elsewhere would not have.
    if operations.is_empty() || keys().any(|key| is_inside_whole(key)) {
        Extent::Refused
    } else {
        Extent::SeveralShards
    }
}
