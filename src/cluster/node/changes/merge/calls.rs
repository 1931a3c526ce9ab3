//! Sends merge requests to other nodes, and handles those to this node itself.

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
        let here = self.registry.shard(shard)?;
        let first = here.group().leader(self.me);
        let descriptor = here.reader().descriptor();
        let others = descriptor.replicas.iter().map(|replica| replica.node);
        let nodes = first.into_iter().chain(others).collect();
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
        let no_answer =
            || Error::unavailable("the other shard", "no answering node has the result of the merge");
        answered.ok().flatten().ok_or_else(no_answer)
    }

    /// Asks one node after the other, including the leaders that they report.
    async fn ask_in_turn<A>(&self, nodes: Vec<NodeId>, request: TypedRequest<A, MergeRequest>) -> Result<A> {
        let mut refusal = Error::unavailable("its leader", "no node with a replica is known");
        let mut asked = BTreeSet::new();
        let mut next: Vec<NodeId> = nodes.into_iter().rev().collect();
        while let Some(node) = next.pop() {
            if !asked.insert(node) {
                continue;
            }
            match self.ask(node, request.clone()).await {
                Ok(reply) => return Ok(reply),
                Err(error) => {
                    if let Error::NotLeader { leader: Some(leader), .. } = &error {
                        next.push(*leader);
                    }
                    refusal = error;
                }
            }
        }
        Err(refusal)
    }

    pub(super) async fn ask<A>(&self, node: NodeId, request: TypedRequest<A, MergeRequest>) -> Result<A> {
        let (request, answer_of) = request.split();
        if node == self.me {
            return answer_of(Box::pin(self.answer(request)).await?);
        }
        let request = InternalRequest::merge(request);
        let call = Call { request, deadline: CALL_MAX, forwarded: true, cluster: None };
        answer_of(self.channel.node(node).ask(call).await?)
    }
}
