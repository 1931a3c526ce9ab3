//! Fetches the remaining times of leases from the node of the previous session, so that a move of the leader begins none again.
//!
//! **The times hold only for the very next session**, which is known from the history of the token key. A session in between
//! may have renewed a lease. A node offers them only after its session has given its last answer, and waits for the question
//! before it stops. Without an answer, as after a crash, each lease keeps its full time.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::wire::request::{Call, InternalRequest, TimeLeft};
use quorate_base::injected::is_injected;
use quorate_base::types::{NodeId, Timestamp};

use crate::etcd::keys::StoredKeys;

/// The previous session can wait for the outcome of its last writes for 7 seconds.
const FETCH_MAX: Duration = Duration::from_secs(10);
const CALL_MAX: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The times that the session before the one with `token` has left. Empty if they are not known. Cancel-safe.
pub(super) async fn fetch(keys: StoredKeys, token: Timestamp) -> Vec<TimeLeft> {
    let until = Instant::now() + FETCH_MAX;
    while Instant::now() < until {
        if let Ok(Some(times)) = ask_previous_writer(&keys, token).await {
            return times;
        }
        sleep(RETRY_INTERVAL).await;
    }
    Vec::new()
}

/// `None` if that session has not ended there, or the node has forgotten it.
async fn ask_previous_writer(keys: &StoredKeys, token: Timestamp) -> Result<Option<Vec<TimeLeft>>> {
    let before = Timestamp(token.0 - 1);
    let Some(previous) = keys.get_at(&names::token(), before, Instant::now() + CALL_MAX).await? else {
        return Ok(Some(Vec::new()));
    };
    let node =
        names::decode("the token", &previous.value).map_err(|error| Error::Internal(error.to_string()))?;

    let host = keys.host()?;
    let keyspace = keys.keyspace().name.clone();
    let times = if NodeId(node) == host.identity.node {
        host.etcd.lease_times(&keyspace, previous.version)
    } else {
        let request = InternalRequest::lease_times(keyspace, previous.version);
        let call = Call { request, deadline: CALL_MAX, forwarded: true, cluster: None };
        host.cluster.channel.node(NodeId(node)).ask(call).await?
    };
    Ok(times.filter(|_| !is_injected("lease-begins-again")))
}
