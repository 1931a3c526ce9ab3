//! Finds all nodes of the cluster that answer the command. Each of them must continue after a recovery.
//!
//! The survivors alone would take a node behind a cut link for lost. A name or an address identifies no node: a successor can
//! have both, and another cluster can have the address.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::NodeStatus;
use quorate_api::wire::status::REQUIRES_TLS;
use quorate_base::injected::is_injected;
use quorate_base::types::NodeId;
use quorate_base::types::node::Member;
use quorate_base::types::recovery::RecoveryRequest;
use quorate_client::Admin;

use crate::commands::members::recover_endpoints::EndpointAnswers;

/// The nodes that have answered, and the addresses at which a node of the cluster has refused the command.
#[derive(Default)]
pub(super) struct RunningNodes {
    answered: BTreeMap<NodeId, NodeStatus>,
    refusals: BTreeMap<String, Error>,
}

impl RunningNodes {
    /// Asks every address that a running node knows. `admin` must name the cluster in its requests, so that another cluster
    /// refuses them as not its own.
    pub(super) async fn find(endpoints: &EndpointAnswers, admin: &Admin, limit: Duration) -> RunningNodes {
        let mut nodes = RunningNodes::default();
        if is_injected("recovery-asks-only-survivors") {
            return nodes;
        }
        nodes.answered.extend(endpoints.running.iter().map(|status| (status.member.id, status.clone())));

        let refusing = endpoints.silent.iter().filter(|(_, error)| is_refusal(error));
        let mut due: BTreeSet<String> = refusing.map(|(address, _)| address.clone()).collect();
        let mut asked = BTreeSet::new();
        loop {
            due.extend(nodes.unanswered().map(|member| member.client_address.clone()));
            due.retain(|address| asked.insert(address.clone()));
            if due.is_empty() {
                return nodes;
            }

            let answers = join_all(due.iter().map(|address| admin.status_of(address, limit))).await;
            for (address, answer) in due.iter().zip(answers) {
                match answer {
                    Ok(status) => drop(nodes.answered.insert(status.member.id, status)),
                    Err(error) if is_refusal(&error) => drop(nodes.refusals.insert(address.clone(), error)),
                    Err(_silent) => {}
                }
            }
        }
    }

    /// The ids of all of them. A refusal has no id, so it is accepted only at the address of a member that is not lost.
    pub(super) fn ids(&self, request: &RecoveryRequest) -> Result<Vec<NodeId>> {
        let mut ids: BTreeSet<NodeId> = self.answered.keys().copied().collect();
        for (address, error) in &self.refusals {
            let there: Vec<&Member> =
                self.unanswered().filter(|member| member.client_address == *address).collect();
            if there.is_empty() || there.iter().any(|member| request.lost.contains(&member.name)) {
                let reason = format!(
                    "a node of this cluster runs at {address}, and refuses this command ({error}). Both sides could accept \
                     writes after a recovery. Repair the network between the nodes, or stop that one permanently"
                );
                return Err(Error::invalid("lost", reason));
            }
            ids.extend(there.iter().map(|member| member.id));
        }
        Ok(ids.into_iter().collect())
    }

    /// The other members that they know, with duplicates.
    fn unanswered(&self) -> impl Iterator<Item = &Member> {
        let members = self.answered.values().flat_map(|status| &status.members);
        members.filter(|member| !self.answered.contains_key(&member.id))
    }
}

/// A node checks the cluster before the caller. The other side of a cut link can have other users and limits by now.
fn is_refusal(error: &Error) -> bool {
    match error {
        // This cluster has no TLS, or the coordinator would not have answered.
        Error::Unauthenticated { reason } => !reason.ends_with(REQUIRES_TLS),
        _ => matches!(error, Error::PermissionDenied { .. } | Error::Overloaded { .. }),
    }
}
