//! Asks for the status of nodes that the command cannot reach, through nodes that it can reach.
//!
//! In a container or behind a tunnel, the addresses that nodes advertise lead nowhere, or to another node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join_all, select_ok};

use quorate_base::types::NodeId;
use quorate_base::types::node::Member;
use quorate_client::Admin;
use quorate_client::admin::ClusterStatus;

use crate::commands::admin::cluster::answering_addresses;
use crate::commands::common::context::Context;

/// Short, because a node that hangs has already delayed the command once.
const RELAY_DEADLINE: Duration = Duration::from_secs(1);
/// Of endpoints, and of other nodes. More than one, because a relay can have a cut link.
const RELAYS_MAX: usize = 3;

/// The nodes that have answered only through another node.
#[derive(Default)]
pub(crate) struct RelayedNodes(BTreeMap<NodeId, Member>);

impl RelayedNodes {
    /// Asks for the silent nodes of `cluster`, and moves those that answer to its other nodes.
    pub(crate) async fn ask(admin: &Admin, cluster: &mut ClusterStatus, context: &Context) -> RelayedNodes {
        let relays = relays(cluster, context);
        let deadline = context.timeout().min(RELAY_DEADLINE);
        let questions = cluster.silent.keys().map(|node| {
            select_ok(relays.iter().map(|relay| admin.member_status(relay, *node, deadline).boxed()))
        });
        let answers = join_all(questions).await;

        let mut relayed = RelayedNodes::default();
        for (status, _unanswered) in answers.into_iter().flatten() {
            let node = status.member.id;
            relayed.0.insert(node, status.member.clone());
            cluster.silent.remove(&node);
            cluster.nodes.insert(node, status);
        }
        relayed
    }

    pub(crate) fn contains(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    /// Tells the user that the addresses of these nodes do not work here.
    pub(crate) fn notify(&self, context: &Context) {
        for Member { name, client_address, .. } in self.0.values() {
            context.environment.notify(format!(
                "note: {name} answers through another node; this machine cannot reach it at {client_address}"
            ));
        }
    }
}

/// Some endpoints that have answered, and the advertised addresses of some nodes that have. At least one.
fn relays(cluster: &ClusterStatus, context: &Context) -> BTreeSet<String> {
    let endpoints = answering_addresses(cluster, context).into_iter().take(RELAYS_MAX);
    let advertised = cluster.nodes.values().map(|status| status.member.client_address.clone());
    endpoints.chain(advertised.take(RELAYS_MAX)).collect()
}
