//! Creates a missing replica on its node after the node has rejected a message to it.
//!
//! This creates the child of a split on a node that skipped the split by installing a snapshot of the parent. A replica
//! that is added to a group is created earlier, by `node/changes/membership_worker.rs`. Only members
//! of the applied, and therefore committed, membership are created. A message to any other replica belongs to
//! an older state of the group, and the node rejects it correctly.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tracing::debug;

use quorate_api::error::Error;
use quorate_api::wire::request::{Call, CreateReplica, Creation, InternalRequest, Service};
use quorate_base::env::sync::Locked;
use quorate_base::types::ReplicaId;
use quorate_base::types::shard::Replica;
use quorate_base::types::shard::ShardDescriptor;

/// Returns the descriptor that another node needs to create its replica.
pub type DescriptorSource = Arc<dyn Fn() -> Option<ShardDescriptor> + Send + Sync>;

/// Minimum time between two attempts for one replica.
const PAUSE: Duration = Duration::from_secs(1);
/// Time limit for the node, which writes the creation to its log.
const DEADLINE: Duration = Duration::from_secs(1);

/// The creation attempts of one replica for the other members of its group.
pub(super) struct ReplicaCreations {
    descriptor_source: DescriptorSource,
    /// Earliest next attempt for each member; `None` when the member was removed and must not be created
    /// again.
    next: Mutex<BTreeMap<ReplicaId, Option<Instant>>>,
    /// The members that have refused a message for lack of disk space.
    without_space: watch::Sender<BTreeSet<ReplicaId>>,
}

impl ReplicaCreations {
    pub(super) fn new(descriptor_source: DescriptorSource) -> ReplicaCreations {
        ReplicaCreations {
            descriptor_source,
            next: Mutex::default(),
            without_space: watch::Sender::default(),
        }
    }

    /// Returns when a member has refused a message for lack of disk space. Cancel-safe.
    pub(super) async fn refusal_for_space(&self, replica: ReplicaId) {
        // The sender outlives this call.
        let _ = self.without_space.subscribe().wait_for(|all| all.contains(&replica)).await;
    }

    /// Whether an attempt is due. If so, the next one is due after [`PAUSE`].
    fn begin_attempt(&self, to: ReplicaId, now: Instant) -> bool {
        let mut next = self.next.locked();
        let is_due = next.get(&to).is_none_or(|next| next.is_some_and(|next| next <= now));
        if is_due {
            next.insert(to, Some(now + PAUSE));
        }
        is_due
    }

    fn mark_removed(&self, to: ReplicaId) {
        let mut next = self.next.locked();
        next.insert(to, None);
    }
}

/// Creates one member on its node.
pub(super) struct ReplicaCreator {
    pub(super) creations: Arc<ReplicaCreations>,
    pub(super) service: Arc<dyn Service>,
    pub(super) to: Replica,
}

impl ReplicaCreator {
    /// Called after a rejected message: if the node does not have the replica, requests its creation. The
    /// sender repeats the rejected message. Cancel-safe: a dropped call may have created the replica.
    pub(super) async fn refused(&self, error: &Error) {
        if matches!(error, Error::NoSpace { .. }) {
            self.creations.without_space.send_if_modified(|all| all.insert(self.to.id));
        }
        if !matches!(error, Error::NotFound { .. }) {
            return;
        }
        let Some(descriptor) = (self.creations.descriptor_source)() else {
            return;
        };
        let is_member = descriptor.replicas.contains(&self.to);
        if !is_member || !self.creations.begin_attempt(self.to.id, Instant::now()) {
            return;
        }
        let create = CreateReplica { descriptor, replica: self.to.id };
        let request = InternalRequest::create_replica(create);
        let call = Call { request, deadline: DEADLINE, forwarded: false, cluster: None };
        let answer = self.service.ask(call).await;
        debug!(replica = %self.to.id, node = %self.to.node, ?answer, "requested a missing replica");
        if let Ok(Creation::Removed) = answer {
            self.creations.mark_removed(self.to.id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::BoxFuture;
    use futures::stream::BoxStream;

    use super::*;
    use quorate_api::error::Result;
    use quorate_api::wire::request::{
        AppendRequest, AppendResponse, InternalResponse, Request, Response, Route, SnapshotHeader,
    };
    use quorate_base::types::log::Vote;
    use quorate_base::types::shard::{Epoch, ShardDescriptor};
    use quorate_base::types::{KeyRange, NodeId, ShardId};

    const MEMBER: Replica = Replica { id: ReplicaId(7), node: NodeId(2) };

    /// Answers every creation request with the same result.
    struct Node {
        creation: Creation,
        asked: Mutex<Vec<CreateReplica>>,
    }

    impl Service for Node {
        fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
            let Request::Internal(InternalRequest::CreateReplica(create)) = call.request else {
                unreachable!("unexpected request {:?}", call.request)
            };
            self.asked.lock().unwrap().push(create);
            let creation = self.creation;
            async move { Ok(Response::Internal(InternalResponse::CreateReplica(creation))) }.boxed()
        }

        fn append(
            &self,
            _route: Route,
            _requests: BoxStream<'static, AppendRequest>,
        ) -> BoxStream<'static, Result<AppendResponse>> {
            unreachable!("no entries are sent")
        }

        fn snapshot(
            &self,
            _snapshot: SnapshotHeader,
            _chunks: BoxStream<'static, Result<bytes::Bytes>>,
        ) -> BoxFuture<'static, Result<Vote>> {
            unreachable!("no snapshot is sent")
        }
    }

    fn creator(creation: Creation, to: Replica) -> (ReplicaCreator, Arc<Node>) {
        let descriptor = ShardDescriptor {
            id: ShardId(1),
            range: KeyRange::ALL,
            epoch: Epoch::default(),
            replicas: vec![MEMBER],
        };
        let descriptor_source: DescriptorSource = Arc::new(move || Some(descriptor.clone()));
        let asked = Mutex::default();
        let node = Arc::new(Node { creation, asked });
        let creator = ReplicaCreator {
            creations: Arc::new(ReplicaCreations::new(descriptor_source)),
            service: Arc::clone(&node) as Arc<dyn Service>,
            to,
        };
        (creator, node)
    }

    /// How many creation requests a node receives when a message is rejected every 100 ms for 5 s.
    async fn asked(creation: Creation, to: Replica, refusal: &Error) -> usize {
        let (creator, node) = creator(creation, to);
        for _ in 0..50 {
            creator.refused(refusal).await;
            tokio::time::advance(Duration::from_millis(100)).await;
        }
        let asked = node.asked.lock().unwrap();
        assert!(asked.iter().all(|create| create.replica == to.id));
        asked.len()
    }

    #[tokio::test(start_paused = true)]
    async fn creation_of_a_missing_member_is_requested_once_a_second_until_it_is_removed() {
        let absent = Error::NotFound { what: "r7".to_string() };
        assert_eq!(asked(Creation::NotYet, MEMBER, &absent).await, 5);
        assert_eq!(asked(Creation::Removed, MEMBER, &absent).await, 1);
        let non_member = Replica { id: ReplicaId(8), ..MEMBER };
        assert_eq!(asked(Creation::Open, non_member, &absent).await, 0);
        let on_another_node = Replica { node: NodeId(3), ..MEMBER };
        assert_eq!(asked(Creation::Open, on_another_node, &absent).await, 0);
        let starting = Error::unavailable("n2", "the node is starting");
        assert_eq!(asked(Creation::Open, MEMBER, &starting).await, 0);
    }
}
