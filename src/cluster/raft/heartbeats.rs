//! When heartbeats are sent and when openraft's timers run.
//!
//! A heartbeat on openraft's timer wakes about ten tasks, and a thousand idle groups would send 20,000 per second. So the
//! node sends the heartbeats of all its leaders at the same moment ([`send_heartbeats`]), and those of quiet groups without
//! openraft (`quiet.rs`, `lists.rs`). openraft would take a quiet leader for a missing one, so its timers run only in a
//! replica that needs an election (`elections.rs`).
//!
//! **Starting the timer late must not delay an election.** The timer starts at most one heartbeat interval after the
//! leader's lease has ended. openraft waits for its election timeout after that, which is at least three intervals
//! (`server/start/options/checks.rs` rejects less).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver;
use tokio::task::unconstrained;
use tokio::time::{Instant, MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;

use quorate_api::wire::request::{
    Call, Channel, InternalRequest, QuietAnswer, QuietHeartbeat, QuietHeartbeats, Route, Service,
    VoteResponse,
};
use quorate_base::env::tasks;
use quorate_base::types::{NodeId, Position, ReplicaId};

use crate::raft::config::Metrics;
use crate::raft::elections::{PERMITS_INTERVAL, hold_elections};
use crate::raft::group::Inner;
use crate::raft::lists::{HeardList, HeardLists, SentList, SentLists};
use crate::raft::quiet::{NextHeartbeat, ObservedGroup, Timing};
use crate::raft::{Group, Leadership, quiet};

/// Sends the heartbeats of these groups until `stop`.
pub async fn send_heartbeats(
    groups: impl Fn() -> Vec<Group> + Send,
    channel: Arc<dyn Channel>,
    period: Duration,
    stop: CancellationToken,
) {
    let [mut ticks, mut permit_ticks] = [period, PERMITS_INTERVAL].map(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    permit_ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut groups_wait_for_permit = false;
    let (mut lists, mut sent) = (SentLists::new(), FuturesUnordered::new());
    loop {
        // All of these are cancel-safe.
        tokio::select! {
            biased;
            () = stop.cancelled() => return,
            Some(()) = sent.next(), if !sent.is_empty() => {}
            _ = ticks.tick() => {
                let groups = groups();
                for (node, heartbeats) in tick(&groups, &mut lists) {
                    sent.push(send_quiet(channel.node(node), (heartbeats, lists.of(node)), lease(&groups)));
                }
                groups_wait_for_permit = hold_elections(&groups, true);
            }
            _ = permit_ticks.tick(), if groups_wait_for_permit => {
                groups_wait_for_permit = hold_elections(&groups(), false);
            }
        }
    }
}

/// The quiet heartbeats to one node, and the groups that send them.
type Unsent = Vec<(Group, QuietHeartbeat)>;

/// All groups of a node have the same timeouts.
fn lease(groups: &[Group]) -> Duration {
    groups.first().map(Group::lease).unwrap_or_default()
}

fn tick(groups: &[Group], lists: &mut SentLists) -> BTreeMap<NodeId, Unsent> {
    let wakes_all = lists.maybe_end(lease(groups) / 2);
    let mut quiet: BTreeMap<NodeId, Unsent> = lists.receivers().map(|node| (node, Vec::new())).collect();
    for group in groups.iter().filter(|group| wakes_all || !group.is_asleep()) {
        let leadership = *group.inner.leadership.borrow();
        if let Leadership::Leading { term } = leadership {
            for (node, heartbeat) in group.heartbeat_tick(term) {
                quiet.entry(node).or_default().push((group.clone(), heartbeat));
            }
        }
    }
    quiet
}

/// Sends quiet heartbeats to one node and records the answers. Without an answer, the heartbeats count as lost.
///
/// An answer counts from the time at which its heartbeat was sent, so it is useful for one lease. If late answers were
/// ignored, a busy node would lose the leadership of all its quiet groups at once, and their elections would keep it busy.
async fn send_quiet(node: Arc<dyn Service>, (quiet, list): (Unsent, Arc<SentList>), lease: Duration) {
    let sent = Instant::now();
    let heartbeats = quiet.iter().map(|(_, heartbeat)| *heartbeat).collect();
    let request = InternalRequest::quiet_heartbeats(QuietHeartbeats { heartbeats, list: list.number });
    let Ok(answer) = node.ask(Call { request, deadline: lease, forwarded: false, cluster: None }).await
    else {
        return list.record_failure();
    };
    list.record_answer(sent);
    for (group, heartbeat) in quiet {
        group.record_answer(&heartbeat, !answer.rejected.contains(&heartbeat.route.to), (&list, sent));
    }
}

impl HeardLists {
    /// Compares quiet heartbeats with the state of their receivers on this node.
    pub fn answer(&self, quiet: &QuietHeartbeats, receiver: impl Fn(Route) -> Option<Group>) -> QuietAnswer {
        let list = self.record(quiet.list);
        let is_accepted = |heartbeat: &&QuietHeartbeat| {
            receiver(heartbeat.route).is_some_and(|group| group.accept_heartbeat(heartbeat, &list))
        };
        let rejected = quiet.heartbeats.iter().filter(|heartbeat| !is_accepted(heartbeat));
        QuietAnswer { rejected: rejected.map(|heartbeat| heartbeat.route.to).collect() }
    }
}

/// Sends a request to openraft's core without waiting. Returns whether it was queued at once.
pub(super) fn send_now<T: 'static>(request: impl Future<Output = T> + Send + 'static) -> bool {
    let mut request = request.map(drop).boxed();
    let is_sent = unconstrained(&mut request).now_or_never().is_some();
    if !is_sent {
        tasks::spawn(request);
    }
    is_sent
}

/// When a replica has received the last messages of its leader.
#[derive(Debug)]
pub(super) struct LeaderMessages {
    last: Instant,
    /// The last one that went through openraft.
    last_full: Instant,
    /// False until the first message. The times are those of the opening then.
    is_heard: bool,
    /// The list of the last quiet heartbeat that the replica has accepted.
    list: Option<Arc<HeardList>>,
}

impl LeaderMessages {
    pub(super) fn new() -> LeaderMessages {
        let now = Instant::now();
        LeaderMessages { last: now, last_full: now, is_heard: false, list: None }
    }

    /// Records a message that went through openraft.
    pub(super) fn record_full(&mut self) {
        // The list stays: the leader may be asleep.
        *self = LeaderMessages { is_heard: true, list: self.list.take(), ..LeaderMessages::new() };
    }

    /// Counts the messages of the list.
    pub(super) fn follow_list(&mut self) {
        self.last = self.list.as_ref().map_or(self.last, |list| list.last().max(self.last));
    }

    /// Time since the last message.
    pub(super) fn age(&self) -> Duration {
        self.last.elapsed()
    }

    /// Whether openraft does not know the last message.
    pub(super) fn is_quiet(&self) -> bool {
        self.last > self.last_full
    }
}

impl Inner {
    /// For a replica that may no longer lead.
    pub(super) fn leave_lists(&self) {
        self.listed().leave();
        self.store.sleep.wake();
    }
}

impl Group {
    /// Whether this replica leads a group in which nothing changes, and all voters hear it.
    pub fn is_asleep(&self) -> bool {
        self.inner.store.sleep.is_asleep()
    }

    /// Whether this replica leads, or a leader has reached it since it was opened. Its stored vote alone names a leader too.
    pub fn has_heard_leader(&self) -> bool {
        self.leading().is_ok() || self.inner.leader_messages().is_heard
    }

    /// Whether the last message of the leader was a quiet heartbeat. Only a leader that a majority answers sends these.
    pub fn has_quiet_leader(&self) -> bool {
        self.inner.leader_messages().is_quiet()
    }

    /// Sends a heartbeat of a leader in this term. Returns the heartbeats that the caller must send, together with
    /// the heartbeats of other groups. Called once per heartbeat interval. Does not wait.
    fn heartbeat_tick(&self, term: u64) -> Vec<(NodeId, QuietHeartbeat)> {
        let (mut next, mut quiet) = (NextHeartbeat::Full, Vec::new());
        self.inner.store.sleep.decide(|| {
            (next, quiet) = self.next_heartbeat(term);
            let mut listed = self.inner.listed();
            if next != NextHeartbeat::Quiet {
                listed.record_change();
            }
            quiet.retain(|(_, heartbeat)| !listed.has(heartbeat.route.to));
            // A read replica that does not answer gets its next heartbeat with the new lists.
            let are_voters_listed = quiet.iter().all(|(_, heartbeat)| heartbeat.route.to.is_read_replica());
            next == NextHeartbeat::Quiet && are_voters_listed && self.leading() == Ok(term)
        });
        let timer_runs = match next {
            NextHeartbeat::Full if self.has_recent_answers() => false,
            // Waiting would delay the groups after this one. When the queue is full of proposals, openraft's
            // timer must still send heartbeats.
            NextHeartbeat::Full => !self.send_full_heartbeat(),
            NextHeartbeat::Quiet | NextHeartbeat::Paused => false,
        };
        self.run_timer(timer_runs || self.is_transfer_overdue(term));
        quiet
    }

    /// Whether all other replicas have answered a request since about the last heartbeat. That request has done its work.
    /// openraft's `heartbeat_min_interval` would suppress [`Group::announce`] too. A read replica may be far, and begins no
    /// election, so its answer may be older.
    fn has_recent_answers(&self) -> bool {
        let metrics = self.inner.instance().raft.metrics();
        let metrics = metrics.borrow_watched();
        let recent = |id: &ReplicaId| {
            if id.is_read_replica() { self.lease() / 2 } else { self.inner.send_interval * 3 / 4 }
        };
        metrics.heartbeat.as_ref().is_some_and(|answered| {
            let mut others = answered.iter().filter(|(id, _)| **id != self.replica());
            others.all(|(id, sent)| sent.as_ref().is_some_and(|sent| sent.elapsed() < recent(id)))
        })
    }

    /// Decides how a leader sends its next heartbeat. Returns the quiet ones.
    fn next_heartbeat(&self, term: u64) -> (NextHeartbeat, Vec<(NodeId, QuietHeartbeat)>) {
        let metrics = self.inner.raft().metrics();
        let metrics = metrics.borrow_watched();
        let settled = self.settled(&metrics, term);
        let now = self.inner.opened.elapsed();
        let acknowledged = metrics.last_quorum_acked.map(|sent| now.saturating_sub(sent.elapsed()));
        let membership = metrics.membership_config.membership();
        let voters = membership.get_joint_config();
        let group = ObservedGroup { leader: self.replica(), term, settled, voters, acknowledged };
        let (interval, lease) = (self.heartbeat(), self.lease());
        // Between near replicas, one more round trip after a pause costs less than heartbeats through openraft.
        let idle_after = if self.is_near() { self.inner.send_interval / 2 } else { self.inner.idle_after };
        let timing = Timing { interval, lease, idle_after };
        let next = self.inner.heartbeats().next(now, &group, timing);
        let (NextHeartbeat::Quiet, Some(last)) = (next, settled) else {
            return (next, Vec::new());
        };
        let others = membership.nodes().filter(|(id, _)| **id != self.replica());
        let quiet = others.map(|(id, node)| {
            let route = Route { group: self.id(), from: self.replica(), to: *id };
            (*node, QuietHeartbeat { route, term, last })
        });
        (next, quiet.collect())
    }

    /// The last log entry of a leader; `None` while anything changes in the group.
    fn settled(&self, metrics: &Metrics, term: u64) -> Option<Position> {
        let membership = metrics.membership_config.membership();
        let is_changing = membership.get_joint_config().len() != 1
            || membership.non_write_voter_ids().any(|id| !id.is_read_replica());
        if is_changing || self.inner.is_transferring(term) {
            return None;
        }
        let last = self.inner.store.log().state().last;
        last.filter(|_| *self.applied().borrow() == last)
    }

    /// Compares a quiet heartbeat with the state of this replica. Returns whether it counts as a message of the
    /// leader. If not, the leader must send one through openraft.
    fn accept_heartbeat(&self, heartbeat: &QuietHeartbeat, list: &Arc<HeardList>) -> bool {
        let log = self.inner.store.log().state();
        let applied = *self.applied().borrow();
        let mut messages = self.inner.leader_messages();
        let is_accepted = quiet::accepts(heartbeat, &log, applied, messages.last_full.elapsed());
        if is_accepted {
            messages.last = Instant::now();
            messages.is_heard = true;
            messages.list = Some(Arc::clone(list));
        }
        is_accepted
    }

    fn record_answer(
        &self,
        heartbeat: &QuietHeartbeat,
        is_accepted: bool,
        (list, sent): (&Arc<SentList>, Instant),
    ) {
        let sent = sent.saturating_duration_since(self.inner.opened);
        let mut heartbeats = self.inner.heartbeats();
        if heartbeats.term() != heartbeat.term {
            return;
        }
        heartbeats.record_answer((heartbeat.route.to, is_accepted), sent, self.heartbeat());
        drop(heartbeats);
        if !is_accepted {
            self.inner.store.sleep.wake();
            self.send_full_heartbeat();
        } else {
            self.inner.listed().join(heartbeat.route.to, list);
            if self.leading() != Ok(heartbeat.term) {
                self.inner.leave_lists();
            }
        }
    }

    /// Sends a heartbeat through openraft. Returns whether it was queued at once.
    fn send_full_heartbeat(&self) -> bool {
        let raft = self.inner.raft();
        send_now(async move { raft.trigger().heartbeat().await })
    }

    /// Prepares openraft for a proposal after a quiet period. openraft does not see quiet heartbeats, and it refuses
    /// proposals of a leader that no majority has answered for one lease. So this sends a heartbeat through openraft
    /// and waits for the answers, for one lease at most. Returns at once in a busy group. Cancel-safe.
    pub(super) async fn renew_lease(&self) {
        let mut metrics = self.inner.raft().metrics();
        if !self.needs_renewal(&metrics.borrow_and_update()) {
            return;
        }
        self.send_full_heartbeat();
        let renewed = async {
            while metrics.changed().await.is_ok() && self.needs_renewal(&metrics.borrow_and_update()) {}
        };
        // Without an answer, openraft refuses the proposal.
        let _ = timeout(self.lease(), renewed).await;
    }

    /// The time since a majority has answered this leader, if that is more than half a lease. openraft may then refuse a
    /// proposal. Answers wait for long syncs of the followers, so this also happens while their disks are slow.
    pub fn unanswered_for(&self) -> Option<Duration> {
        let metrics = self.inner.raft().metrics();
        let metrics = metrics.borrow_watched();
        let is_late = |age: &Duration| *age >= self.lease() / 2;
        let is_fresh = metrics.last_quorum_acked.is_some_and(|sent| !is_late(&sent.elapsed()));
        if is_fresh || metrics.membership_config.membership().voter_ids().count() == 1 {
            return None;
        }
        self.majority_age(&metrics).filter(is_late)
    }

    /// Whether a majority has answered this leader within the lease, but openraft may not know it.
    fn needs_renewal(&self, metrics: &Metrics) -> bool {
        let valid = self.lease() / 2;
        let acknowledged = metrics.last_quorum_acked.map(|sent| sent.elapsed());
        if metrics.state != openraft::ServerState::Leader || acknowledged.is_some_and(|age| age < valid) {
            return false;
        }
        let is_alone = metrics.membership_config.membership().voter_ids().count() == 1;
        !is_alone && self.majority_age(metrics).is_some_and(|age| age < self.lease())
    }

    /// Rejects a vote against a leader that this replica hears without openraft. openraft does the same while its
    /// lease of the leader holds.
    pub(super) fn reject_vote(&self) -> Option<VoteResponse> {
        if !self.hears_quietly() {
            return None;
        }
        let log = self.inner.store.log().state();
        Some(VoteResponse { vote: log.vote?, last: log.last, granted: false })
    }

    /// Whether quiet heartbeats show that the group has a leader.
    fn hears_quietly(&self) -> bool {
        let leadership = *self.inner.leadership.borrow();
        match leadership {
            Leadership::Leading { term } => {
                let voters = self.membership().voters;
                let heartbeats = self.inner.heartbeats();
                let answered = heartbeats.answered(self.replica(), &voters);
                let age = answered.map(|answered| self.inner.opened.elapsed().saturating_sub(answered));
                heartbeats.term() == term && age.is_some_and(|age| age < self.lease())
            }
            Leadership::Following { leader: Some(_) } => {
                let messages = self.inner.leader_messages();
                messages.is_quiet() && messages.age() < self.lease()
            }
            Leadership::Following { leader: None } | Leadership::Failed => false,
        }
    }

    /// Time since the last answer of each other replica to this leader. Contains only those that have answered.
    /// `None` if this replica does not lead.
    pub(super) fn answer_ages(&self, metrics: &Metrics) -> Option<BTreeMap<ReplicaId, Duration>> {
        let known = metrics.heartbeat.as_ref()?;
        let heartbeats = self.inner.heartbeats();
        let now = self.inner.opened.elapsed();
        let is_current = heartbeats.term() == metrics.current_term;
        let ages = known.iter().filter_map(|(id, sent)| {
            let full = sent.as_ref().map(|sent| sent.elapsed());
            let quiet = heartbeats.accepted_by(*id).filter(|_| is_current);
            let quiet = quiet.map(|sent| now.saturating_sub(sent));
            Some((*id, full.into_iter().chain(quiet).min()?))
        });
        Some(ages.collect())
    }

    /// Time since a majority has last answered this leader; `None` if it never did.
    pub(super) fn majority_age(&self, metrics: &Metrics) -> Option<Duration> {
        let voters = metrics.membership_config.membership().get_joint_config();
        let heartbeats = self.inner.heartbeats();
        let is_current = heartbeats.term() == metrics.current_term;
        let quiet = heartbeats.answered(self.replica(), voters).filter(|_| is_current);
        let quiet = quiet.map(|sent| self.inner.opened.elapsed().saturating_sub(sent));
        let full = metrics.last_quorum_acked.map(|sent| sent.elapsed());
        full.into_iter().chain(quiet).min()
    }

    /// How long a follower refuses other candidates after a message of its leader.
    pub fn lease(&self) -> Duration {
        Duration::from_millis(self.inner.config.election_timeout_max)
    }
}
