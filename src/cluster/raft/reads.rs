//! Linearizable reads: finds the position that a read must wait for (ReadIndex; Ongaro's thesis, section
//! 6.4).
//!
//! A replaced leader does not notice at once that it was replaced. So before a leader serves a read, it asks
//! all voters for their current term. It continues when a majority of each voter set is in no later term than
//! its own. Any later leader needs the vote of at least one of these voters, and that voter had not voted for
//! it when it answered. So whatever a later leader has acknowledged was acknowledged after the read began.
//!
//! Invariants:
//!
//! - **The round begins after the read arrives**, and only answers to this round count. Otherwise a replaced leader with
//!   responses in flight would serve reads.
//! - **The position is the leader's committed position once an entry of its own term is committed,** and
//!   before that the end of its log. Everything that earlier leaders acknowledged lies before the first entry
//!   of the term. The leader's applied position would not be enough: a follower may have applied and served
//!   entries that the leader's slower disk has not synced. But no follower learns of a commit before the
//!   leader does.
//! - **The voters are those of the last membership in the leader's log, committed or not.** At most one change is in
//!   progress, so its majorities overlap with those of the membership in force.
//! - **The question of a follower counts as its answer.** It names the follower's term, which was read after the
//!   follower's readers had begun to wait. It counts for these readers only. So with three voters, the leader asks none.
//! - **A read does not extend a leader's lease.** The requests bypass openraft. A leader that serves reads
//!   but cannot write is still replaced (openraft #1747).
//!
//! A round costs one question to each voter that the majority needs, in a message that all groups share (`questions.rs`).
//! While an entry is on its way, it also costs a message to the local openraft core. A voter only reads its vote. The voters
//! that answered the last round are asked first, and the others only if these are slow.
//!
//! With many shards, nearly every reader would need a round of its own. So if nothing is unusual, it takes a quick path that
//! follows the same rules: one question to one near node, and nothing else ([`Group::quick_read_position`]).

use std::collections::BTreeSet;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{Instant, Sleep, sleep, timeout};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Confirmation, Route};
use quorate_base::injected::is_injected;
use quorate_base::types::{NodeId, Position, ReplicaId, ReplicaKind};

use crate::raft::config::StoredMembership;
use crate::raft::questions::CONFIRM_MAX;
use crate::raft::{Group, convert};

/// When a round has not ended after this time, it asks the other voters too.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(5);
/// Wait before a failed request to a voter is repeated.
const RETRY_AFTER: Duration = Duration::from_millis(20);

/// A reader that has no answer on the quick path after this time joins a round.
const QUICK_MAX: Duration = Duration::from_millis(25);

/// The state that the next round reuses.
#[derive(Default)]
pub(super) struct LastRound {
    /// The voters that confirmed it.
    confirmers: BTreeSet<ReplicaId>,
    /// Whether it was quick, and no reader has failed on the quick path since.
    is_quick: bool,
    /// Fires after [`ASK_OTHERS_AFTER`]. A new timer would be the earliest of all, so each round would wake the
    /// thread that waits for timers. Resetting this one does not. `None` while a round uses it.
    timer: Option<Pin<Box<Sleep>>>,
}

/// A leader's own state at the start of the round.
struct LeaderState {
    term: u64,
    position: Position,
    membership: Arc<StoredMembership>,
}

impl Group {
    /// Returns a position that, once applied, includes every write that was acknowledged, and everything that
    /// was read, before this call. Takes one round trip to a majority. For the leader only. Cancel-safe.
    ///
    /// # Errors
    /// `NotLeader` when this replica does not lead or was replaced. `Unavailable` when no majority answers
    /// for 900 ms, or while the group is being reopened.
    pub async fn read_position(&self) -> Result<Position> {
        self.read_round(None).await
    }

    /// As [`Group::read_position`], for the readers of a follower.
    ///
    /// # Errors
    /// As [`Group::read_position`]. `NotLeader` also when the follower is in a later term.
    pub async fn read_position_for(&self, follower: Option<Confirmation>) -> Result<Position> {
        self.expect_follower_readers(follower.map_or(ReplicaKind::Voter, |follower| follower.replica.kind()));
        self.read_round(follower).await
    }

    /// As [`Group::read_position`], for any replica of a group at rest. `None`: the reader needs a round. Cancel-safe.
    pub async fn quick_read_position(&self) -> Option<Position> {
        if !self.inner.last_round().is_quick {
            return None;
        }

        let questions = &self.inner.questions;
        let position = match self.leading() {
            Ok(_) => {
                let leader = self.leader_state_at_rest()?;
                let (to, node) = self.sufficient_voter(&leader)?;
                let question =
                    questions.terms.ask(node, Route { group: self.id(), from: self.replica(), to });
                let term = timeout(QUICK_MAX, question).await.ok().flatten();
                term.filter(|term| *term <= leader.term).map(|_| leader.position)
            }
            Err(Error::NotLeader { leader: Some(leader), .. }) if self.seems_at_rest() => {
                let confirmation = Confirmation { replica: self.replica(), term: self.term().ok()? };
                timeout(QUICK_MAX, questions.positions.ask(leader, (self.id(), confirmation)))
                    .await
                    .ok()
                    .flatten()
            }
            Err(_) => return None,
        };

        // Later readers use rounds until one of those is quick again.
        if position.is_none() {
            self.inner.last_round().is_quick = false;
        }
        position
    }

    /// Records how long a round has taken. After a quick one, readers try the quick path.
    pub fn record_round(&self, duration: Duration) {
        self.inner.last_round().is_quick = duration < QUICK_MAX / 2;
    }

    /// As [`Group::read_position_for`], if that needs no message.
    pub fn read_position_at_once(&self, follower: Confirmation) -> Option<Position> {
        self.expect_follower_readers(follower.replica.kind());
        let leader = self.leader_state_at_rest().filter(|leader| follower.term <= leader.term)?;

        let confirmed = BTreeSet::from([self.replica(), follower.replica]);
        let voter_sets = leader.membership.membership().get_joint_config();
        if is_majority(voter_sets, &confirmed) { Some(leader.position) } else { None }
    }

    /// A voter that has confirmed the last round, and is a majority together with this replica.
    fn sufficient_voter(&self, leader: &LeaderState) -> Option<(ReplicaId, NodeId)> {
        let membership = leader.membership.membership();
        let last = self.inner.last_round();
        let voter = *last.confirmers.iter().find(|voter| **voter != self.replica())?;

        let is_pair =
            last.confirmers.len() == 2 && is_majority(membership.get_joint_config(), &last.confirmers);
        let node = *membership.get_node(&voter)?;
        if is_pair { Some((voter, node)) } else { None }
    }

    /// For a follower: whether its leader can probably answer at once.
    fn seems_at_rest(&self) -> bool {
        let last = self.inner.store.log().state().last;
        let metrics = self.inner.instance().raft.metrics();
        let metrics = metrics.borrow_watched();

        // With at most three voters, the leader and one other voter are a majority.
        let voter_sets = metrics.membership_config.membership().get_joint_config();
        let is_small = matches!(&voter_sets[..], [voters] if voters.len() <= 3);
        is_small && metrics.local_committed.as_ref().map(convert::to_position) == last
    }

    async fn read_round(&self, follower: Option<Confirmation>) -> Result<Position> {
        let round = async {
            let leader = self.leader_state().await?;
            if !is_injected("read-without-majority") {
                self.confirm(&leader, follower).await?;
            }
            Ok(leader.position)
        };

        let position = timeout(CONFIRM_MAX, round).await;
        position.unwrap_or_else(|_| {
            Err(Error::unavailable(self.id(), "its leader cannot reach a majority of the voters; retry"))
        })
    }

    /// The last term in which this replica voted or followed; 0 before the first. A vote is visible here
    /// before it is sent, so a replica that returns term T has not yet helped to elect a leader of a later
    /// term.
    ///
    /// # Errors
    /// `NotFound` when the replica has ended: its vote is no longer known.
    pub fn term(&self) -> Result<u64> {
        let vote = self.inner.store.log().state().vote;
        // Check after reading the vote: the vote is deleted only after the replica has ended.
        self.check_not_ended()?;
        Ok(vote.map_or(0, |vote| vote.term))
    }

    async fn leader_state(&self) -> Result<LeaderState> {
        match self.leader_state_at_rest() {
            Some(leader) => Ok(leader),
            None => self.leader_state_from_core().await,
        }
    }

    /// The state of a leader that has committed its whole log. The metrics alone would not do: openraft publishes them after
    /// it has sent a commit. But no entry is committed before it is in the log.
    fn leader_state_at_rest(&self) -> Option<LeaderState> {
        let log = self.inner.store.log().state();
        // Check the leadership too: after a panic of openraft's core, its last metrics stay.
        let vote = log.vote.filter(|vote| self.leading() == Ok(vote.term))?;
        let last = log.last?;

        let metrics = self.inner.instance().raft.metrics();
        let metrics = metrics.borrow_watched();
        let leads = metrics.state == ServerState::Leader && convert::to_vote(&metrics.vote) == vote;
        let is_own = vote.committed && vote.replica == self.replica() && last.term == vote.term;
        let position = metrics.local_committed.as_ref().map(convert::to_position)?;
        let is_at_rest =
            position == last || (is_injected("position-from-old-metrics") && position.term == last.term);

        let membership = Arc::clone(&metrics.membership_config);
        if leads && is_own && is_at_rest {
            Some(LeaderState { term: vote.term, position, membership })
        } else {
            None
        }
    }

    async fn leader_state_from_core(&self) -> Result<LeaderState> {
        let replica = self.replica();
        let raft = self.inner.raft();
        let leader = raft.with_raft_state(move |state| {
            let vote = convert::to_vote(state.vote_ref());
            let leads =
                state.server_state == ServerState::Leader && vote.committed && vote.replica == replica;
            if !leads {
                return None;
            }

            // Until an entry of this term is committed, the commit may lag behind acknowledged writes.
            let committed = state.local_committed().map(convert::to_position);
            let position = committed
                .filter(|committed| committed.term == vote.term)
                .or(state.log_ids.last().map(convert::to_position));
            Some(LeaderState {
                term: vote.term,
                position: position.unwrap_or_default(),
                membership: Arc::clone(state.membership_state.effective()),
            })
        });

        let leader = leader.await.map_err(|fatal| self.inner.stopped(&fatal))?;
        leader.ok_or_else(|| self.not_leading())
    }

    /// Returns when a majority has confirmed that it has not voted in a later term.
    async fn confirm(&self, leader: &LeaderState, follower: Option<Confirmation>) -> Result<()> {
        let not_leader = || Error::NotLeader { group: self.id(), leader: None };
        let replica = self.replica();
        let membership = leader.membership.membership();
        let voter_sets = membership.get_joint_config();

        // The local term was read in this round.
        let mut confirmed = BTreeSet::from([replica]);
        if let Some(follower) = follower {
            if follower.term > leader.term {
                return Err(not_leader());
            }
            confirmed.insert(follower.replica);
        }
        if is_majority(voter_sets, &confirmed) {
            return Ok(());
        }

        // Ask only as many voters as the majority needs, and prefer those that confirmed the last round.
        let others = membership.voter_ids().filter(|voter| !confirmed.contains(voter));
        let others = others.filter_map(|voter| Some((voter, *membership.get_node(&voter)?)));
        let mut preferred: Vec<(ReplicaId, NodeId)> = others.collect();
        let mut timer = {
            let mut last = self.inner.last_round();
            preferred.sort_by_key(|(voter, _)| !last.confirmers.contains(voter));
            last.timer.take().unwrap_or_else(|| Box::pin(sleep(ASK_OTHERS_AFTER)))
        };
        timer.as_mut().reset(Instant::now() + ASK_OTHERS_AFTER);
        let mut fallback = preferred.split_off(needed(voter_sets, &confirmed).min(preferred.len()));

        let ask = |(voter, node)| async move { (voter, self.ask_term(voter, node).await) };
        let mut answers: FuturesUnordered<_> = preferred.into_iter().map(ask).collect();
        while !is_majority(voter_sets, &confirmed) {
            // All branches are cancel-safe.
            tokio::select! {
                biased;
                Some((voter, term)) = answers.next() => {
                    if term > leader.term {
                        return Err(not_leader());
                    }
                    confirmed.insert(voter);
                }
                () = &mut timer, if !fallback.is_empty() => answers.extend(fallback.drain(..).map(ask)),
                else => {
                    let reason = "its membership names no node for some of its voters";
                    return Err(Error::unavailable(self.id(), reason));
                }
            }
        }

        let mut last = self.inner.last_round();
        last.confirmers = confirmed;
        last.timer = Some(timer);
        Ok(())
    }

    /// Repeats the request until the voter answers.
    async fn ask_term(&self, voter: ReplicaId, node: NodeId) -> u64 {
        let route = Route { group: self.id(), from: self.replica(), to: voter };
        loop {
            if let Some(term) = self.inner.questions.terms.ask(node, route).await {
                return term;
            }
            sleep(RETRY_AFTER).await;
        }
    }
}

/// How many voters a majority needs besides `confirmed`. During a membership change: all.
fn needed(voters: &[BTreeSet<ReplicaId>], confirmed: &BTreeSet<ReplicaId>) -> usize {
    match voters {
        [voters] => (voters.len() / 2 + 1).saturating_sub(voters.intersection(confirmed).count()),
        _ => usize::MAX,
    }
}

/// Whether `confirmed` contains a majority of each voter set. There are two sets during a membership change.
fn is_majority(voters: &[BTreeSet<ReplicaId>], confirmed: &BTreeSet<ReplicaId>) -> bool {
    let has_majority = |set: &BTreeSet<ReplicaId>| set.intersection(confirmed).count() * 2 > set.len();
    voters.iter().all(has_majority)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ids(of: &[u64]) -> BTreeSet<ReplicaId> {
        of.iter().copied().map(ReplicaId).collect()
    }

    #[test]
    fn a_round_first_asks_the_fewest_voters_that_can_confirm_it() {
        for voters in [&[1][..], &[1, 2], &[1, 2, 3], &[1, 2, 3, 4], &[1, 2, 3, 4, 5], &[2, 3, 4], &[2, 3]] {
            // A leader alone, with a follower that asks, and with a learner that asks.
            for known in [&[1][..], &[1, 2], &[1, 9]] {
                let (voters, known) = ([ids(voters)], ids(known));
                let asked = needed(&voters, &known);
                let confirmed = |count| {
                    let others = voters[0].difference(&known).take(count);
                    is_majority(&voters, &others.chain(&known).copied().collect())
                };
                assert!(confirmed(asked), "{known:?} of {voters:?}");
                assert!(asked == 0 || !confirmed(asked - 1), "{known:?} of {voters:?}");
            }
        }
        assert_eq!(needed(&[ids(&[1, 2, 3])], &ids(&[1, 2])), 0);
    }

    #[test]
    fn a_majority_needs_more_than_half_of_the_old_and_the_new_voters() {
        let check = |voters: &[&[u64]], confirmed: &[u64], expected: bool| {
            let voters: Vec<_> = voters.iter().map(|of| ids(of)).collect();
            let found = is_majority(&voters, &ids(confirmed));
            assert_eq!(found, expected, "{confirmed:?} of {voters:?}");
        };
        check(&[&[1]], &[1], true);
        check(&[&[1, 2]], &[1], false);
        check(&[&[1, 2, 3]], &[1], false);
        check(&[&[1, 2, 3]], &[1, 3], true);
        check(&[&[1, 2, 3, 4]], &[1, 2], false);
        check(&[&[1, 2, 3, 4, 5]], &[1, 2], false);
        check(&[&[1, 2, 3, 4, 5]], &[1, 2, 5], true);
        // A leader that is leaving the group does not count.
        check(&[&[2, 3, 4]], &[1, 2], false);
        check(&[&[2, 3, 4]], &[1, 2, 3], true);
        check(&[&[1, 2, 3], &[3, 4, 5]], &[1, 2], false);
        check(&[&[1, 2, 3], &[3, 4, 5]], &[1, 2, 4], false);
        check(&[&[1, 2, 3], &[3, 4, 5]], &[1, 3, 4], true);
    }
}
