//! Which new kinds of commands the leaders of shards may propose during an upgrade, in simulated time.

use std::time::Duration;

use quorate::error::Error;
use quorate::types::node::JoiningNode;
use quorate::types::report::{FEATURE_LEVEL, FEATURE_LEVEL_MIN};
use quorate::types::{Incarnation, NodeId};
use quorate::wire::request::{Call, InternalRequest, JoinRequest, Request};
use tokio::time::sleep;

use crate::simulation::cluster::Cluster;
use crate::simulation::fault::{Crash, Plan};
use crate::simulation::net::CLIENTS;
use crate::simulation::run::in_virtual_time;

/// In this time all nodes report, and learn what the others have reported.
const REPORTED: Duration = Duration::from_secs(10);

/// Runs a test with three started nodes, in simulated time.
pub(crate) fn simulated(test: impl AsyncFnOnce(&mut Cluster)) {
    simulated_with(|_| {}, test);
}

/// The same with a changed plan.
pub(crate) fn simulated_with(change: impl FnOnce(&mut Plan), test: impl AsyncFnOnce(&mut Cluster)) {
    in_virtual_time(1, async { test(&mut Cluster::started(change, |_| {})).await });
}

/// The level that each running node knows, after some time.
async fn known_levels(cluster: &Cluster) -> Vec<u32> {
    sleep(REPORTED).await;
    cluster.open().into_iter().map(|(_, node)| node.members.feature_level()).collect()
}

/// Lets a node of an earlier release ask to join.
async fn join(cluster: &Cluster, feature_level: u32) -> Error {
    let request = JoinRequest {
        token: "simulated".to_owned(),
        joining_node: JoiningNode {
            incarnation: Incarnation([9; 16]),
            name: "n9".to_owned(),
            node_address: "n9".to_owned(),
            client_address: "n9".to_owned(),
        },
        feature_level,
    };
    let request = Request::Internal(InternalRequest::Join(request));
    let call = Call { request, deadline: REPORTED, forwarded: false, cluster: None };
    cluster.net.channel(CLIENTS).node(NodeId(1)).call(call).await.unwrap_err()
}

#[test]
fn a_new_level_needs_every_node_and_is_known_after_a_restart_without_placement() {
    simulated(async |cluster| {
        let nodes = cluster.ids();
        // The leader of placement does not send its own report through the network.
        cluster
            .net
            .change(|links| links.earlier = nodes[..2].iter().map(|&id| (id, FEATURE_LEVEL - 1)).collect());
        assert_eq!(known_levels(cluster).await, [FEATURE_LEVEL - 1; 3]);
        cluster.net.change(|links| links.earlier.clear());
        assert_eq!(known_levels(cluster).await, [FEATURE_LEVEL; 3]);
        assert!(
            matches!(join(cluster, FEATURE_LEVEL - 1).await, Error::Invalid { field, .. } if field == "feature_level")
        );

        cluster.crash(&nodes, Crash::Kill { kept: u64::MAX }, None, Duration::from_secs(3_600));
        assert_eq!(cluster.collect_ended().nodes, nodes);
        cluster.start(nodes[0]);
        assert_eq!(known_levels(cluster).await, [FEATURE_LEVEL], "one node has no majority");
    });
}

#[test]
fn a_node_below_the_lowest_level_cannot_join() {
    simulated(async |cluster| {
        sleep(REPORTED).await;
        let refusal = join(cluster, FEATURE_LEVEL_MIN - 1).await.to_string();
        assert!(refusal.contains("from before release 0.9.0"), "{refusal}");
    });
}
