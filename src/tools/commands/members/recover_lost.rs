//! Checks that the nodes in `--lost` are lost for the command too, and not only for the survivors.
//!
//! The coordinator judges the nodes that it reaches: they can be the successors of lost nodes with the same names. It would
//! take a node behind a cut link for lost, so the command refuses if such a node answers it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::NodeStatus;
use quorate_api::wire::status::REQUIRES_TLS;
use quorate_base::types::NodeId;
use quorate_base::types::inspection::InspectionQuery;
use quorate_base::types::node::Member;
use quorate_base::types::recovery::RecoveryRequest;
use quorate_client::Admin;

use crate::commands::members::recover_endpoints::EndpointAnswers;

/// `admin` must name the cluster in its requests, so that another cluster at a lost address refuses them as not its own.
pub(super) async fn check_lost(
    request: &RecoveryRequest,
    endpoints: &EndpointAnswers,
    admin: &Admin,
    limit: Duration,
) -> Result<()> {
    let mut named = endpoints.named(request);
    let silent = named.iter().filter(|member| !endpoints.has_answered(member));
    let probes =
        silent.map(async |member| sender_of(admin.status_of(&member.client_address, limit).await, member));
    let found: BTreeSet<NodeId> = join_all(probes).await.into_iter().flatten().collect();
    named.retain(|member| endpoints.has_answered(member) || found.contains(&member.id));

    // Nodes of earlier releases forward this request too.
    let coordinator = &endpoints.coordinator;
    let forward =
        |member: &&Member| admin.inspect(coordinator, InspectionQuery::new(Some(member.id), None), limit);
    let mut cut_off = BTreeSet::new();
    for (member, answer) in named.iter().zip(join_all(named.iter().map(forward)).await) {
        // A caller that may not inspect may not recover either, and the coordinator names the level that it needs.
        if !matches!(answer, Ok(_) | Err(Error::PermissionDenied { .. })) {
            cut_off.insert(member.name.as_str());
        }
    }
    if cut_off.is_empty() {
        return Ok(());
    }

    let reason = format!(
        "this command gets an answer from {}, but the node at {coordinator} does not. Both sides could accept writes \
         after a recovery. Repair the network between them, or stop the lost nodes permanently",
        Vec::from_iter(cut_off).join(", ")
    );
    Err(Error::invalid("lost", reason))
}

/// The node of this cluster that has answered at the address of `member`. Nodes can have exchanged their addresses.
fn sender_of(answer: Result<NodeStatus>, member: &Member) -> Option<NodeId> {
    match answer {
        Ok(status) => Some(status.member.id),
        // This cluster has no TLS, or the coordinator would not have answered.
        Err(Error::Unauthenticated { reason }) if reason.ends_with(REQUIRES_TLS) => None,
        // A node checks the cluster first. The other side can have other users and limits by now.
        Err(Error::Unauthenticated { .. } | Error::PermissionDenied { .. } | Error::Overloaded { .. }) => {
            Some(member.id)
        }
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::{ClusterId, Incarnation};

    use super::*;

    #[test]
    fn a_refusal_is_an_answer_unless_it_comes_from_another_cluster() {
        let member = Member::removed(NodeId(2), Incarnation([2; 16]));
        let sender = |error| sender_of(Err(error), &member);
        let unknown = |reason: &str| Error::Unauthenticated { reason: reason.to_owned() };

        assert_eq!(sender(unknown("the token is unknown")), Some(member.id));
        assert_eq!(sender(unknown(REQUIRES_TLS)), None);
        assert_eq!(
            sender(Error::WrongCluster { expected: ClusterId([1; 16]), actual: ClusterId([2; 16]) }),
            None
        );
        assert_eq!(sender(Error::unavailable("n2:7400", "connection refused")), None);
    }
}
