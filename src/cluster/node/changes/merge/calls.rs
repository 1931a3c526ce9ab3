//! Sends merge requests to other nodes, and answers a request to this node directly, through `answers.rs`.

use std::collections::BTreeSet;
use std::future::ready;
use std::pin::pin;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{sleep, timeout};

use quorate_api::error::{Error, Result};
use quorate_api::wire::merge::MergeRequest;
use quorate_api::wire::request::{Call, InternalRequest, TypedRequest};
use quorate_base::types::{NodeId, ShardId};

use crate::node::changes::merge::Merges;

/// How long one call to another node may take.
const CALL_MAX: Duration = Duration::from_secs(1);
/// The pause before a node that has failed is asked again.
const ASK_PAUSE: Duration = Duration::from_millis(50);

impl Merges {
    /// Sends a request to the leader of a shard. Any replica of the shard may name the leader.
    pub(super) async fn ask_leader<A>(
        &self,
        shard: ShardId,
        request: TypedRequest<A, MergeRequest>,
    ) -> Result<A> {
        let local_replica = self.registry.shard(shard)?;
        let known_leader = local_replica.group().leader(self.me);
        let descriptor = local_replica.reader().descriptor();
        let replica_nodes = descriptor.replicas.iter().map(|replica| replica.node);
        let nodes = known_leader.into_iter().chain(replica_nodes).collect();

        self.ask_in_turn(nodes, request).await
    }

    /// Sends a request to several nodes at once and returns the first answer, so that a silent node causes no
    /// delay. Nodes that fail are asked again, except those that have nothing to do with the merge.
    ///
    /// # Errors
    /// `Unavailable` if no node answers within the time of one call.
    pub(super) async fn ask_any<A>(
        &self,
        nodes: BTreeSet<NodeId>,
        request: TypedRequest<A, MergeRequest>,
    ) -> Result<A> {
        let until_answered = async |node| loop {
            match self.ask(node, request.clone()).await {
                Ok(reply) => return Some(reply),
                Err(Error::NotFound { .. }) => return None,
                Err(_) => sleep(ASK_PAUSE).await,
            }
        };
        let asked: FuturesUnordered<_> = nodes.into_iter().map(until_answered).collect();

        let mut answers = pin!(asked.filter_map(ready));
        let answered = timeout(CALL_MAX, answers.next()).await;
        match answered {
            Ok(Some(reply)) => Ok(reply),
            Ok(None) | Err(_) => {
                Err(Error::unavailable("the other shard", "no answering node has the result of the merge"))
            }
        }
    }

    /// Asks one node after the other, including the leaders that they report.
    async fn ask_in_turn<A>(&self, nodes: Vec<NodeId>, request: TypedRequest<A, MergeRequest>) -> Result<A> {
        let mut last_error = Error::unavailable("its leader", "no node with a replica is known");
        let mut asked = BTreeSet::new();
        // A stack, so that a reported leader is asked next.
        let mut to_ask: Vec<NodeId> = nodes.into_iter().rev().collect();

        while let Some(node) = to_ask.pop() {
            if !asked.insert(node) {
                continue;
            }
            match self.ask(node, request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(error) => {
                    if let Error::NotLeader { leader: Some(leader), .. } = &error {
                        to_ask.push(*leader);
                    }
                    last_error = error;
                }
            }
        }
        Err(last_error)
    }

    /// Sends a request to one node, which may be this node.
    pub(super) async fn ask<A>(&self, node: NodeId, request: TypedRequest<A, MergeRequest>) -> Result<A> {
        let (request, extract_answer) = request.split();
        if node == self.me {
            // Boxed because the call is recursive: `answer` may send requests itself.
            return extract_answer(Box::pin(self.answer(request)).await?);
        }

        let request = InternalRequest::merge(request);
        let call = Call { request, deadline: CALL_MAX, forwarded: true, cluster: None };
        extract_answer(self.channel.node(node).ask(call).await?)
    }
}
