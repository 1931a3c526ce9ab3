//! Leadership transfer (Ongaro's thesis, section 3.10).
//!
//! The leader stops proposing and asks a successor to stand for election at once. Voters accept this election
//! even though they have just received a message of the leader. openraft sends this request once, and the
//! leader accepts no more proposals in its term. If the request is lost or the successor cannot lead yet, the
//! group would accept no writes until a follower's election timeout: a second or more, since messages of the
//! leader to lagging followers count as heartbeats.
//!
//! Therefore:
//!
//! - The leader first asks the chosen replica whether it would lead. A quarantined replica votes but never
//!   leads; if there is no other successor, the leader keeps its leadership.
//! - After the transfer has begun, the old leader repeats the request, to all other voters in turn, until
//!   another replica leads. Repeating is safe: two candidates cannot both win a term, and requests of an
//!   earlier term are rejected. It costs at most a term.
//! - If no other replica leads after two leases, the old leader stands for election itself. The answers also tell it of a new
//!   leader that cannot call it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, sleep};
use tracing::debug;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{BecomeLeader, Call, Fitness, InternalRequest, RaftRequest, Route};
use quorate_base::env::tasks;
use quorate_base::types::shard::Replica;
use quorate_base::types::{NodeId, ReplicaId};

use crate::raft::{Group, LATE_FROM, convert};

/// Log entries that a successor may lack: it receives them while it is elected.
const LACKS_MAX: u64 = 1_000;

impl Group {
    /// Transfers the leadership to the replica on `node`, or to the most up-to-date voter that would lead. A voter
    /// that syncs or applies late is the last choice.
    /// Returns when that replica has been asked, not when it has been elected. If it is not elected, another
    /// voter leads. Takes a round trip before the leader stops proposing.
    ///
    /// # Errors
    /// In all cases this replica continues to lead. `NotLeader` when this replica does not lead; `Invalid`
    /// when there is no such voter; `Unavailable` when the voter does not respond, lacks too many log
    /// entries, or refuses leadership.
    pub async fn transfer_leader(&self, node: Option<NodeId>) -> Result<()> {
        let (term, mut successors) = self.successors(node)?;
        // After a restart, openraft takes over only when it has heard the leader. It does not see quiet heartbeats.
        self.announce().await?;
        let candidates = match node {
            Some(_) => &successors[..1],
            None => &successors[..],
        };
        let first_willing = self.first_willing(term, candidates).await?;
        successors[..=first_willing].rotate_right(1);
        let raft = self.inner.raft();
        let asked = raft.trigger().transfer_leader(successors[0].id).await;
        asked.map_err(|fatal| self.inner.stopped(&fatal))?;
        if self.inner.transfer_term.swap(term, Ordering::SeqCst) != term {
            self.inner.leave_lists();
            tasks::spawn(self.clone().retry_until_transferred(term, successors));
        }
        Ok(())
    }

    /// Whether this leader has begun to transfer its role.
    pub fn is_transferring(&self) -> bool {
        self.leading().is_ok_and(|term| self.inner.is_transferring(term))
    }

    /// Asks another voter how well it could lead.
    pub async fn fitness_of(&self, voter: Replica) -> Result<Fitness> {
        let route = Route { group: self.id(), from: self.replica(), to: voter.id };
        let request = InternalRequest::fitness(Some(route));
        let call = Call { request, deadline: self.lease(), forwarded: false, cluster: None };
        self.inner.network.channel.node(voter.node).ask(call).await
    }

    /// The index of the first candidate that would lead, preferably a prompt one. Asks one after the other.
    async fn first_willing(&self, term: u64, candidates: &[Replica]) -> Result<usize> {
        let time_limit = Duration::from_millis(self.inner.config.election_timeout_min);
        let mut fallback = Err(self.not_leading());
        for (index, candidate) in candidates.iter().enumerate() {
            let question = BecomeLeader { dry_run: true, ..self.offer(term, candidate.id).await? };
            let answer = self.ask_to_lead(*candidate, question, time_limit).await;
            if answer.is_ok() && (candidates.len() == 1 || !self.is_late(*candidate).await) {
                return Ok(index);
            }
            fallback = fallback.or(answer.map(|()| index));
        }
        fallback
    }

    async fn is_late(&self, voter: Replica) -> bool {
        self.fitness_of(voter).await.is_ok_and(|fitness| fitness.delay() >= LATE_FROM)
    }

    /// The current term, and the other voters in the order in which they are asked to lead.
    fn successors(&self, node: Option<NodeId>) -> Result<(u64, Vec<Replica>)> {
        let metrics = self.inner.raft().metrics().borrow_watched().clone();
        let ages = self.answer_ages(&metrics).unwrap_or_default();
        let Some(replication) = metrics.replication else {
            return Err(self.not_leading());
        };
        let membership = metrics.membership_config.membership();
        let voters = membership.voter_ids().filter(|id| *id != self.replica());
        let located = voters.filter_map(|id| {
            let node = *membership.get_node(&id)?;
            Some(Replica { id, node })
        });
        let mut voters: Vec<Replica> = located.collect();
        voters.sort_by_key(|voter| replication.get(&voter.id).copied().flatten());
        voters.reverse();
        // Having all log entries is not enough: a voter may have failed while the group was idle. Responding
        // is not enough either: a voter that has just returned cannot be elected yet.
        let recent = Duration::from_millis(self.inner.config.election_timeout_min);
        let answers_leader = |id: ReplicaId| ages.get(&id).is_some_and(|age| *age < recent);
        let last = metrics.last_log_index.unwrap_or(0);
        let purged = self.view().purged_index;
        let can_catch_up = |id: ReplicaId| {
            let matched = replication.get(&id).copied().flatten();
            can_catch_up(matched.map(|matched| matched.index()), last, purged)
        };
        let asked_for = |voter: &Replica| node.is_none_or(|node| voter.node == node);
        // If the leader asked a node that is down, the group would have no leader until the next election.
        let first = voters
            .iter()
            .position(|voter| asked_for(voter) && answers_leader(voter.id) && can_catch_up(voter.id));
        let Some(first) = first else {
            return Err(self.no_successor(node, !voters.iter().any(asked_for)));
        };
        let first = voters.remove(first);
        voters.insert(0, first);
        Ok((metrics.current_term, voters))
    }

    /// A voter that does not respond may do so soon (`Unavailable`); a voter that does not exist will not
    /// (`Invalid`).
    fn no_successor(&self, node: Option<NodeId>, is_unknown: bool) -> Error {
        let group = self.id();
        match node {
            Some(node) if is_unknown => Error::invalid(
                "to",
                format!("{node} has no voter of {group} that could lead; the leader was not changed"),
            ),
            None if is_unknown => {
                Error::invalid("to", format!("{group} has no other voter; the leader was not changed"))
            }
            Some(node) => {
                let reason = format!(
                    "its replica of {group} does not respond or lacks log entries; the leader was not changed"
                );
                Error::unavailable(node, reason)
            }
            None => Error::unavailable(
                group,
                "no other voter responds and is up to date; the leader was not changed",
            ),
        }
    }

    /// How long a successor has to be elected before the next one is asked. An election takes two syncs and a round trip.
    pub(super) fn elected_within(&self) -> Duration {
        self.heartbeat() * 3 / 2
    }

    /// Whether this leader should stand for election again, because no successor has taken over.
    pub(super) fn is_transfer_overdue(&self, term: u64) -> bool {
        self.inner.overdue_transfer_term.load(Ordering::SeqCst) == term
    }

    /// Asks one voter after the other until this replica no longer leads in `term` or has stopped.
    async fn retry_until_transferred(self, term: u64, successors: Vec<Replica>) {
        let began = Instant::now();
        for successor in successors.iter().cycle() {
            sleep(self.elected_within()).await;
            if began.elapsed() >= 2 * self.lease() {
                self.inner.overdue_transfer_term.fetch_max(term, Ordering::SeqCst);
            }

            let Ok(offer) = self.offer(term, successor.id).await else {
                return;
            };
            debug!(group = %self.id(), term, successor = %successor.id, "repeated the leadership transfer");
            if let Err(error) = self.ask_to_lead(*successor, offer, self.elected_within()).await {
                debug!(group = %self.id(), term, successor = %successor.id, %error, "successor refused");
            }
        }
    }

    async fn offer(&self, term: u64, to: ReplicaId) -> Result<BecomeLeader> {
        let raft = self.inner.raft();
        let offer = raft.with_raft_state(move |state| {
            let vote = convert::to_vote(state.vote_ref());
            let leads = state.server_state == ServerState::Leader && vote.term == term;
            leads.then(|| BecomeLeader {
                vote,
                to,
                last: state.log_ids.last().map(convert::to_position),
                dry_run: false,
            })
        });
        let offer = offer.await.map_err(|fatal| self.inner.stopped(&fatal))?;
        offer.ok_or_else(|| self.not_leading())
    }

    async fn ask_to_lead(&self, successor: Replica, offer: BecomeLeader, deadline: Duration) -> Result<()> {
        let route = Route { group: self.id(), from: self.replica(), to: successor.id };
        let request = route.message(RaftRequest::become_leader(offer));
        let service = self.inner.network.channel.node(successor.node);
        match service.ask(Call { request, deadline, forwarded: false, cluster: None }).await? {
            true => Ok(()),
            false => Err(Error::unavailable(successor.id, "it refuses leadership now")),
        }
    }
}

/// Whether a voter whose log matches up to `matched` can get the missing entries quickly. If they are purged,
/// it needs a snapshot.
fn can_catch_up(matched: Option<u64>, last: u64, purged: u64) -> bool {
    matched.is_some_and(|matched| matched >= purged && matched + LACKS_MAX >= last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_voter_that_lacks_much_of_the_log_is_no_successor() {
        assert!(can_catch_up(Some(5_000), 5_000 + LACKS_MAX, 5_000));
        assert!(!can_catch_up(Some(4_999), 5_000, 5_000), "needs a snapshot");
        assert!(!can_catch_up(Some(5_000), 5_001 + LACKS_MAX, 1), "lacks too many entries");
        assert!(!can_catch_up(None, 0, 0), "no response yet");
    }
}
