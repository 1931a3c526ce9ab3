//! Keeps a node that has lost its disk from founding a second cluster alone.
//!
//! A cluster can grow from one node, whose options still say that it is alone. Only the other members know better: they call its
//! address every few seconds. If all of them are down, nothing can tell the two cases apart.

use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::info;

use crate::node::members::formation_driver::{FormationHandle, Setup};
use crate::node::members::introductions::ALL_INTRODUCED;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Why a node founds no cluster.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "this node has no data, but the node at {caller} calls its address as that of a member; no cluster was formed. Check that \
     the disk of --data-dir is mounted. If the data is lost, add --join {caller}. To form a separate cluster, choose a new \
     --initial-cluster-token"
)]
pub struct AddressInUse {
    /// The address of a member.
    pub caller: String,
}

/// For a node without a cluster. Returns at once unless the node would found one alone.
pub async fn check_address(setup: &Setup, handle: &FormationHandle) -> Result<(), AddressInUse> {
    match listen_if_alone(setup, handle).await {
        Some(caller) => Err(AddressInUse { caller }),
        None => Ok(()),
    }
}

/// Returns when a member of a cluster has called, or every running one would have.
pub(super) async fn listen_if_alone(setup: &Setup, handle: &FormationHandle) -> Option<String> {
    if setup.initial_cluster.iter().any(|entry| entry.name != setup.name) {
        return None;
    }

    info!(time = ?ALL_INTRODUCED, "listening for members of an existing cluster before forming a new one");
    let until = Instant::now() + ALL_INTRODUCED;
    while handle.caller().is_none() && Instant::now() < until {
        sleep(CHECK_INTERVAL).await;
    }
    handle.caller()
}
