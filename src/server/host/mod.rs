//! The parts of an open node. A function that needs only one part takes that part, and not the [`Host`].

mod cluster_view;
mod joins;
mod leading;
mod local_replicas;
mod status;
mod write_space;

pub use cluster_view::ClusterView;
pub use local_replicas::LocalReplicas;

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use quorate_base::types::ShardId;
use quorate_base::types::node::Identity;
use quorate_base::types::report::NodeReport;
use quorate_cluster::node::replicas::cluster_clock::ClusterClock;
use quorate_storage::engine::Engine;
use quorate_storage::wal::Wal;

use crate::access::deletions::Deletions;
use crate::access::writes::AuditedPrefixes;
use crate::admission::fair_use::FairUse;
use crate::diagnostics::conditions::Conditions;
use crate::diagnostics::samples::History;
use crate::etcd_jobs::WriterQueue;
use crate::health::defrags::Defrags;
use crate::health::readiness_state::Readiness;
use crate::health::space::Space;
use crate::memory::budgets::Budgets;
use crate::transaction_jobs::Transactions;

/// An open node.
pub struct Host {
    pub(crate) identity: Identity,
    /// The clock for timestamps and request ids.
    pub(crate) clock: ClusterClock,
    /// When the node was started.
    pub(crate) started: Instant,
    pub(crate) readiness: Readiness,
    pub cluster: ClusterView,
    pub replicas: LocalReplicas,
    pub(crate) disk: Disk,
    pub(crate) admission: Admission,
    pub(crate) diagnostics: Diagnostics,
    /// Sends requests of the etcd API to the writers on this node.
    pub(crate) etcd: WriterQueue,
    /// The writes to several shards that this node coordinates.
    pub(crate) transactions: Transactions,
}

/// What a node stores, and the space for it.
pub(crate) struct Disk {
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) wal: Wal,
    pub(crate) space: Arc<Space>,
    /// When the disk will be full; `None` if its free space does not fall.
    pub(crate) full_in: watch::Receiver<Option<Duration>>,
    /// The requests to return unused disk space.
    pub(crate) defrags: Defrags,
}

/// The limits that a request must pass.
pub(crate) struct Admission {
    /// The limits of callers and keyspaces.
    pub(crate) fair_use: FairUse,
    /// The limits of memory.
    pub(crate) budgets: Arc<Budgets>,
}

/// What a node records for administrators.
pub(crate) struct Diagnostics {
    /// What the node has last measured for placement.
    pub(crate) report: watch::Receiver<Option<NodeReport>>,
    pub(crate) conditions: Conditions,
    /// The last hour of all nodes, for the console.
    pub(crate) history: Mutex<History>,
    /// The led shard whose expired keys have waited longest for their deletion, and that time.
    pub(crate) expiry_overdue: Mutex<Option<(ShardId, Duration)>>,
    pub(crate) deletions: Deletions,
    pub(crate) audited_prefixes: AuditedPrefixes,
}
