//! Deletes a keyspace that has no keys, so that no acknowledged write stays in it.
//!
//! An attempt checks that the keyspace is empty, closes it on all nodes, checks again, and then lets placement retire it. Each
//! node learns the result from placement: when the attempt tells it to, or at the next write after the attempt's time.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use tokio::time::{Instant, timeout};

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::wire::request::{Call, InternalRequest, KeyspaceClosure};
use quorate_base::env::rng::Randomness;
use quorate_base::types::KeyRange;
use quorate_base::types::keyspace::{Keyspace, KeyspaceName};
use quorate_base::types::node::{Duty, Member};
use quorate_base::types::overview::{Arrangement, NodeOverview};
use quorate_base::types::report::AFTER_0_11_FEATURE_LEVEL;

use crate::host::{ClusterView, Host};
use crate::keys::keyspace_driver::has_keys;
use crate::keys::standby::is_copied_keyspace;
use crate::request::context::Context;

/// Limits how long an interrupted attempt keeps the keyspace closed.
const ATTEMPT_MAX: Duration = Duration::from_secs(60);
/// The time in which the last request of an attempt has reached the log of placement, or has expired.
const LATE_REQUEST_MAX: Duration = Duration::from_secs(2);
/// Nodes report every second.
const STOPPED_AFTER: Duration = Duration::from_secs(5);

/// A dropped call may have deleted the keyspace, or closed it for the rest of its time. It can be repeated.
pub(crate) async fn delete(host: &Host, name: &KeyspaceName, until: Instant) -> Result<()> {
    let context = Context::of_node(&host.cluster.access, until.min(Instant::now() + ATTEMPT_MAX));
    let ClusterView { keyspaces, placement, .. } = &host.cluster;

    let definitions = keyspaces.refresh(placement, context.until).await?;
    let definition = definitions.iter().find(|definition| definition.keyspace.name == *name);
    let definition = definition.ok_or_else(|| Error::NoKeyspace { name: name.to_string() })?;
    let keyspace = &definition.keyspace;
    if keyspace.is_for_etcd() && !keyspace.is_of_tenant() {
        return Err(refusal("the keyspace etcd cannot be deleted, because etcd clients use it by default"));
    }

    // A standby has no writes of clients. A retired keyspace may have been deleted by this request, whose answer was lost.
    if is_copied_keyspace(host, name, context.until).await? || definition.retired {
        retire(host, name, context).await?;
        // If the refresh fails, the node receives the change within a second.
        let _ = keyspaces.refresh(placement, context.until).await;
        return Ok(());
    }

    // The first check keeps a mistaken command from disturbing clients.
    check_empty(host, keyspace, context).await?;
    close_and_retire(host, keyspace, context).await
}

async fn close_and_retire(host: &Host, keyspace: &Keyspace, context: Context<'_>) -> Result<()> {
    let nodes = nodes_to_close(&host.cluster.placement.overview(context.until).await?.nodes)?;
    let lasts = Some(context.left() + LATE_REQUEST_MAX);
    let closure = KeyspaceClosure { keyspace: keyspace.name.clone(), attempt: Randomness.number(), lasts };

    let checked = async {
        try_join_all(nodes.iter().map(|node| send(host, node, closure.clone(), context))).await?;
        check_empty(host, keyspace, context).await
    };
    let checked = checked.await;
    if checked.is_ok() {
        // After an error, the result is not final. So the closures stay until their time is over.
        retire(host, &keyspace.name, context).await?;
    }

    // A node that misses this stays closed until it has asked placement.
    let end = KeyspaceClosure { lasts: None, ..closure };
    join_all(nodes.iter().map(|node| send(host, node, end.clone(), context))).await;
    checked
}

/// All nodes, except those that were decommissioned and have stopped.
fn nodes_to_close(nodes: &[NodeOverview]) -> Result<Vec<Member>> {
    let is_earlier = |node: &&NodeOverview| {
        node.report.as_ref().is_some_and(|report| report.feature_level < AFTER_0_11_FEATURE_LEVEL)
    };
    if let Some(node) = nodes.iter().find(is_earlier) {
        let name = &node.member.name;
        return Err(refusal(format!(
            "node {name} has an earlier release, which cannot close a keyspace; upgrade it first"
        )));
    }

    let has_left = |node: &NodeOverview| {
        node.duty == Duty::Leave && node.replicas == 0 && node.silent_for >= STOPPED_AFTER
    };
    Ok(nodes.iter().filter(|node| !has_left(node)).map(|node| node.member.clone()).collect())
}

/// Takes at most half of the time that is left, so that the attempt can still open the keyspace and name the node.
async fn send(host: &Host, node: &Member, closure: KeyspaceClosure, context: Context<'_>) -> Result<()> {
    let ClusterView { keyspaces, placement, channel, .. } = &host.cluster;
    let deadline = context.left() / 2;
    let answer = async {
        if node.id == host.identity.node {
            return keyspaces.change_closure(closure, placement, Instant::now() + deadline).await;
        }
        let request = InternalRequest::close_keyspace(closure);
        let call = Call { request, deadline, forwarded: true, cluster: Some(host.identity.cluster) };
        channel.node(node.id).ask(call).await
    };

    let cause = match timeout(deadline, answer).await {
        Ok(Ok(())) => return Ok(()),
        Ok(Err(error)) => error.to_string(),
        Err(_elapsed) => "no answer in time".to_owned(),
    };
    let reason = format!(
        "it has not closed the keyspace ({cause}); nothing was changed; start the node, or remove it"
    );
    Err(Error::unavailable(format!("node {}", node.name), reason))
}

async fn check_empty(host: &Host, keyspace: &Keyspace, context: Context<'_>) -> Result<()> {
    // In a keyspace of etcd clients, the leader of the shard removes the rest.
    let keys = if keyspace.is_for_etcd() {
        keyspace.stored_range(&names::records(&KeyRange::ALL))
    } else {
        keyspace.range()
    };
    if has_keys(host, keys, context).await? {
        return Err(refusal(format!("keyspace {} contains keys; delete them first", keyspace.name)));
    }
    Ok(())
}

async fn retire(host: &Host, name: &KeyspaceName, context: Context<'_>) -> Result<()> {
    // An attempt whose time is over may have lost its closures.
    if context.left().is_zero() {
        return Err(Error::unavailable(
            format!("keyspace {name}"),
            "its check took too long; nothing was changed, retry",
        ));
    }
    host.cluster.placement.arrange(Arrangement::DeleteKeyspace { name: name.clone() }, context.until).await
}

fn refusal(reason: impl Into<String>) -> Error {
    Error::invalid("delete_keyspace", reason.into())
}
