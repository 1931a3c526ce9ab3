//! Requests that find out what no node measures: which node ports can be reached, and the timestamps of shards.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use futures::{StreamExt, stream};
use tokio::time::{Instant, sleep_until};

use quorate_api::error::Error;
use quorate_base::types::inspection::InspectionQuery;
use quorate_base::types::{NodeId, Timestamp};
use quorate_client::Admin;
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::groups::Groups;
use crate::commands::doctor::observations::{Link, Timestamps};

/// The nodes that call all others. With every node, the calls would grow with the square of the cluster's size.
const CALLERS_MAX: usize = 7;
/// Requests to shards in progress.
const SHARDS_MAX: usize = 64;

/// Lets nodes forward an inspection to each other, those at `addresses` first. Returns the calls that have not arrived.
pub(super) async fn failed_calls(
    admin: &Admin,
    cluster: &ClusterStatus,
    mut addresses: Vec<String>,
    each: Duration,
) -> BTreeMap<Link, Error> {
    for status in cluster.nodes.values() {
        if !addresses.contains(&status.member.client_address) {
            addresses.push(status.member.client_address.clone());
        }
    }

    let callers =
        addresses.iter().take(CALLERS_MAX).map(|address| failed_calls_of(admin, cluster, address, each));
    join_all(callers).await.into_iter().flatten().flatten().collect()
}

/// `None` if the node at `address` does not answer for itself. Its errors then say nothing about other nodes.
async fn failed_calls_of(
    admin: &Admin,
    cluster: &ClusterStatus,
    address: &str,
    each: Duration,
) -> Option<Vec<(Link, Error)>> {
    let inspect = |node| admin.inspect(address, InspectionQuery::new(node, None), each);
    let from = inspect(None).await.ok()?.report?.node;

    let others = cluster.nodes.get(&from)?.members.iter().map(|member| member.id).filter(|id| *id != from);
    let call =
        async |to: NodeId| Some((Link { from, to }, inspect(Some(to)).await.err().filter(is_of_network)?));
    Some(join_all(others.map(call)).await.into_iter().flatten().collect())
}

fn is_of_network(error: &Error) -> bool {
    matches!(
        error,
        Error::Unavailable { .. }
            | Error::Timeout { .. }
            | Error::WrongNode { .. }
            | Error::WrongCluster { .. }
    )
}

/// Asks the shards that have a leader. Each has reached the timestamp zero, so this changes nothing.
pub(super) async fn timestamps(admin: &Admin, groups: &Groups, each: Duration, end: Instant) -> Timestamps {
    let led = groups.iter().filter(|(_, view)| view.leader().is_some());
    let mut questions = led.filter_map(|(group, view)| {
        let answer = admin.reach_timestamp(view.probe_key()?, Timestamp::ZERO, Some(each));
        Some(async move { (*group, answer.await) })
    });

    // Nodes log each refusal, so a caller without the right asks only one shard.
    let mut answers = Timestamps::from_iter(join_all(questions.next()).await);
    if !answers.values().any(|answer| matches!(answer, Err(Error::PermissionDenied { .. }))) {
        let others = stream::iter(questions).buffer_unordered(SHARDS_MAX).take_until(sleep_until(end));
        answers.extend(others.collect::<Timestamps>().await);
    }
    answers
}
