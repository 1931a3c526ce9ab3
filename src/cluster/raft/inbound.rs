//! Messages from other replicas to a group: votes, entries, snapshots, leadership transfer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::raft::TransferLeaderRequest;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{
    AppendRequest, AppendResponse, BecomeLeader, SnapshotHeader, VoteRequest, VoteResponse,
};
use quorate_base::env::tasks::offload;
use quorate_base::injected::is_injected;
use quorate_base::types::log::Vote;
use quorate_storage::machine::{Applied, MachineError, SnapshotSink};

use crate::raft::config::Snapshot;
use crate::raft::state_machine::SnapshotData;
use crate::raft::{Group, convert};

/// The most chunks of a snapshot that one blocking task stores. It takes only those that have already arrived.
const CHUNKS_AT_ONCE: usize = 8;
/// Heartbeats wait for a sync that has taken this long. If they waited for each one, slow disks would cause elections.
const STALLED_AFTER: Duration = Duration::from_secs(1);

impl Group {
    /// Handles a vote request.
    pub async fn vote(&self, request: VoteRequest) -> Result<VoteResponse> {
        if request.last < self.lost_up_to() {
            let reason = format!("{} has lost entries that the candidate lacks too", self.replica());
            return Err(Error::unavailable(self.id(), reason));
        }

        // A successor that the leader has chosen need not wait for that leader's lease.
        let transferring = transferring_leader(&request, self.inner.store.log().state().vote);
        if transferring.is_none()
            && let Some(rejection) = self.reject_vote()
        {
            return Ok(rejection);
        }

        let raft = self.inner.raft();
        let rpc = openraft::raft::VoteRequest {
            vote: convert::to_raft_vote(request.vote),
            last_log_id: request.last.map(convert::to_log_id),
            leadership_transfer_from: transferring.map(convert::to_raft_vote),
        };
        let answer = if request.pre_vote { raft.pre_vote(rpc).await } else { raft.vote(rpc).await };
        let answer = answer.map_err(|error| self.inner.raft_error(&error))?;
        let answer = VoteResponse {
            vote: convert::to_vote(&answer.vote),
            last: answer.last_log_id.as_ref().map(convert::to_position),
            granted: answer.vote_granted,
        };

        // The candidate's log is behind this one, so the next successor should stand instead.
        if request.pre_vote && lacks_entries(&request, &answer) {
            self.stand_after(request.vote.replica, answer.vote.replica);
        }
        Ok(answer)
    }

    /// Handles a single append request, which is a heartbeat.
    ///
    /// openraft answers even while earlier entries wait for their sync, so this waits for a stalled sync.
    /// Otherwise a replica with a stalled disk would look healthy on both nodes: it would count as ready and
    /// as a successor, and keys would expire while no renewal can be committed.
    pub async fn append(&self, request: AppendRequest) -> Result<AppendResponse> {
        self.check_applied_entries(&request).await;

        self.inner.network.held_log.record_purged_at_leader(request.purged_index);
        let term = request.vote.term;
        let rpc = convert::to_raft_append(self.limit_commit(request))
            .map_err(|error| Error::Internal(error.to_string()))?;
        let answer = self.inner.raft().append_entries(rpc).await;
        let answer = convert::to_append_response(answer.map_err(|error| self.inner.raft_error(&error))?);

        if let AppendResponse::Conflict(acknowledged) = answer {
            self.record_loss(acknowledged, term).await?;
        }
        if matches!(answer, AppendResponse::Matched(_)) && !is_injected("heartbeat-before-sync") {
            let synced = self.inner.store.log().older_appends_synced(STALLED_AFTER).await;
            synced.map_err(|error| Error::unavailable(self.id(), error.to_string()))?;
        }

        // A sender with an outdated vote is no longer the leader.
        if !matches!(answer, AppendResponse::HigherVote(_)) {
            self.inner.record_leader_message();
        }
        Ok(answer)
    }

    /// Handles a stream of append requests. Responses come in the order of the requests; the first error ends
    /// the stream.
    pub fn append_stream(
        &self,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let group = self.clone();
        let requests = self.within_backlog_limit(requests).then(move |request| {
            let group = group.clone();
            async move {
                group.check_applied_entries(&request).await;
                group.inner.network.held_log.record_purged_at_leader(request.purged_index);
                group.limit_commit(request)
            }
        });
        let requests = requests.boxed();

        // A request that cannot be decoded ends the stream; the leader starts another one.
        let requests =
            requests.map(convert::to_raft_append).take_while(|rpc| futures::future::ready(rpc.is_ok()));
        let requests = requests.filter_map(|rpc| futures::future::ready(rpc.ok()));

        let inner = Arc::clone(&self.inner);
        let answers = self.inner.raft().stream_append(requests);
        answers
            .map(move |answer| {
                let answer = answer.map(convert::to_append_response);
                if matches!(answer, Ok(AppendResponse::Matched(_) | AppendResponse::Conflict(_))) {
                    inner.record_leader_message();
                }
                answer.map_err(|fatal| inner.stopped(&fatal))
            })
            .boxed()
    }

    /// Receives a snapshot and installs it; returns the replica's vote.
    pub async fn install(
        &self,
        header: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> Result<Vote> {
        let machine_error = |error: MachineError| match error {
            MachineError::Failed(reason) => Error::Internal(format!("receive a snapshot: {reason}")),
            MachineError::NoSpace => Error::NoSpace { free_bytes: 0 },
        };
        let hosted = Arc::clone(&self.inner.hosted);
        let mut sink: Box<dyn SnapshotSink> =
            offload(move || hosted.receiver().begin()).await.map_err(machine_error)?;

        let mut chunks = chunks.ready_chunks(CHUNKS_AT_ONCE);
        while let Some(batch) = chunks.next().await {
            let batch = batch.into_iter().collect::<Result<Vec<Bytes>>>()?;
            let store = move || (batch.into_iter().try_for_each(|chunk| sink.chunk(chunk)), sink);
            let (stored, returned_sink) = offload(store).await;

            // The leader sends no entries until the snapshot is installed, so each chunk counts as a message
            // of the leader.
            self.inner.record_leader_message();
            stored.map_err(machine_error)?;
            sink = returned_sink;
        }
        let received = offload(move || sink.finish()).await.map_err(machine_error)?;

        let applied = Applied {
            position: header.position,
            membership_position: header.membership_position,
            membership: header.membership,
        };
        let meta = convert::to_meta(&applied).map_err(machine_error)?;
        let snapshot = Snapshot { meta, snapshot: SnapshotData::Received(received) };

        let vote = convert::to_raft_vote(header.vote);
        let answer = self.inner.raft().install_full_snapshot(vote, snapshot).await;
        answer.map(|answer| convert::to_vote(&answer.vote)).map_err(|fatal| self.inner.stopped(&fatal))
    }

    /// The leader asks this replica to take the leadership, asks whether it would, or announces which replica
    /// it has asked. Returns false when this replica was asked and cannot lead yet or refuses leadership.
    pub async fn become_leader(&self, offer: BecomeLeader) -> Result<bool> {
        if offer.to == self.replica() && self.inner.refuses_leadership() {
            return Ok(false);
        }
        if offer.dry_run {
            return Ok(true);
        }

        let vote = convert::to_raft_vote(offer.vote);
        let request = TransferLeaderRequest::new(vote, offer.to, offer.last.map(convert::to_log_id));
        let answer = self.inner.raft().handle_transfer_leader(request).await;
        answer.map(|transfer| transfer.is_ok()).map_err(|fatal| self.inner.stopped(&fatal))
    }

    /// While syncs stall, tells openraft only of committed entries that are synced here. openraft would queue the others for
    /// applying, and each log compaction would wait behind them. Later heartbeats repeat the commit.
    fn limit_commit(&self, mut request: AppendRequest) -> AppendRequest {
        let synced = self.inner.store.log().last_synced_if_slower(STALLED_AFTER);
        // An entry of another term may differ from the log of this leader.
        if synced.is_some_and(|synced| synced.term == request.vote.term) {
            request.committed = request.committed.min(synced);
        }
        request
    }
}

/// The leader that has asked the candidate to succeed it, if that is the leader of this replica. The request does not name it,
/// but a term has only one leader, and its successor stands in the next term.
fn transferring_leader(request: &VoteRequest, own_vote: Option<Vote>) -> Option<Vote> {
    let is_previous_leader =
        |own_vote: &Vote| own_vote.committed && request.vote.term.checked_sub(1) == Some(own_vote.term);
    own_vote.filter(|own_vote| request.leadership_transfer && is_previous_leader(own_vote))
}

/// Whether a candidate was rejected because it lacks entries, and no other election is under way. Standing
/// for election during another one would split the votes.
fn lacks_entries(request: &VoteRequest, answer: &VoteResponse) -> bool {
    let knows_no_other_election = answer.vote.committed && answer.vote.term < request.vote.term;
    !answer.granted && answer.last > request.last && knows_no_other_election
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::{Position, ReplicaId};

    #[test]
    fn only_the_successor_of_the_own_leader_may_ignore_its_lease() {
        let vote = |term, committed| Vote { term, replica: ReplicaId(1), committed };
        let asked =
            VoteRequest { vote: vote(4, false), last: None, pre_vote: false, leadership_transfer: true };
        assert_eq!(transferring_leader(&asked, Some(vote(3, true))), Some(vote(3, true)));
        for own in [None, Some(vote(3, false)), Some(vote(2, true)), Some(vote(4, true))] {
            assert_eq!(transferring_leader(&asked, own), None, "{own:?}");
        }
        let ordinary = VoteRequest { leadership_transfer: false, ..asked };
        assert_eq!(transferring_leader(&ordinary, Some(vote(3, true))), None);
    }

    #[test]
    fn missing_entries_are_detected_unless_another_election_is_under_way() {
        let vote = |term, committed| Vote { term, replica: ReplicaId(1), committed };
        let last = |index| Some(Position { term: 2, index });
        let asked =
            VoteRequest { vote: vote(3, false), last: last(26), pre_vote: true, leadership_transfer: false };
        let refused = |vote, index| VoteResponse { vote, last: last(index), granted: false };
        assert!(lacks_entries(&asked, &refused(vote(2, true), 27)));
        assert!(!lacks_entries(&asked, &refused(vote(2, true), 26)));
        assert!(!lacks_entries(&asked, &refused(vote(3, false), 27)));
        assert!(!lacks_entries(&asked, &refused(vote(3, true), 27)));
    }
}
