//! Observes the cluster and all messages between nodes, and checks the invariants.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use crate::invariants::entries::Entries;
use crate::invariants::leaders::Leaders;
use crate::invariants::replicas::Replicas;
use crate::invariants::states::States;
use crate::invariants::voters::Voters;
use crate::invariants::votes::Votes;
use crate::invariants::{Violation, ranges};
use quorate::engine::Engine;
use quorate::error::Result;
use quorate::node::replicas::registry::Registry;
use quorate::placement::PlacementState;
use quorate::raft::{Group, Leadership};
use quorate::shard::{Row, Undecided};
use quorate::testkit::mix::copies;
use quorate::testkit::mix::copies::KeysAt;
use quorate::testkit::mix::layout::Layout;
use quorate::testkit::observed::Observed;
use quorate::types::log::RaftRole;
use quorate::types::shard::ShardDescriptor;
use quorate::types::{GroupId, NodeId, ReplicaId, ShardId};
use quorate::wire::request::{
    AppendRequest, AppendResponse, InternalRequest, InternalResponse, RaftRequest, RaftResponse, Request,
    Response, Route,
};
use tokio::time::Instant;

/// How long a shard may be frozen by a merge, even if a node is lost meanwhile.
const FROZEN_MAX: Duration = Duration::from_secs(1);
/// How long a group may have no leader after the loss of its leader.
const LEADERLESS_MAX: Duration = Duration::from_millis(800);

/// The observations of one run.
#[derive(Default)]
pub struct Watch {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    leaders: Leaders,
    votes: Votes,
    entries: Entries,
    states: States,
    /// The rolling hashes of applied entries, which nodes compare in production too.
    rolling_hashes: States,
    replicas: Replicas,
    voters: Voters,
    violations: Vec<Violation>,
    snapshots: u64,
    splits: u64,
    moves: u64,
    crashes: u64,
    recoveries: u64,
    interrupted_recoveries: u64,
    lost_ranges: u64,
    copies: u64,
    /// Shards that were merged into others.
    absorbed: BTreeSet<ShardId>,
    /// The newest term in which each shard had a leader. Older leaders may still consider themselves leaders.
    led: BTreeMap<ShardId, u64>,
    /// Since when each shard is frozen, according to its leader.
    frozen: BTreeMap<ShardId, Instant>,
    /// The longest such time.
    frozen_max: Duration,
    /// Since when each group has no leader.
    leaderless: BTreeMap<GroupId, Instant>,
    /// The longest such time.
    leaderless_max: Duration,
    /// Whether the time limits apply, because at most one node fails at a time.
    has_time_limits: bool,
    /// Accepted heartbeats of groups whose log does not change.
    quiet_heartbeats: u64,
    /// Shard and change number of each operator.
    operators: BTreeSet<(ShardId, u64)>,
    read_replicas: BTreeSet<ReplicaId>,
}

/// An event that a set of runs should cover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    Snapshot,
    Split,
    Move,
    Crash,
    Recovery,
    InterruptedRecovery,
    /// A recovery has found keys without a replica.
    LostRange,
}

/// Statistics of the observed events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Statistics {
    pub terms: usize,
    pub entries: usize,
    pub states_compared: u64,
    pub snapshots: u64,
    pub splits: u64,
    pub moves: u64,
    pub merges: usize,
    pub frozen_max: Duration,
    pub leaderless_max: Duration,
    pub crashes: u64,
    pub copies: u64,
    pub operators: usize,
    pub read_replicas: usize,
    pub quiet_heartbeats: u64,
    pub recoveries: u64,
    pub interrupted_recoveries: u64,
    pub lost_ranges: u64,
}

/// After a recovery, placement is another Raft group with the same name. It may repeat the terms and positions of the lost
/// replicas. Its replicas have ids above all that a run reaches otherwise.
fn raft_group(group: GroupId, replica: ReplicaId) -> GroupId {
    match group {
        GroupId::Placement if replica.number() > 10_000 => GroupId::Shard(ShardId(u64::MAX)),
        GroupId::Placement | GroupId::Shard(_) => group,
    }
}

impl Watch {
    /// `least` is the minimum number of voters per group, or 0 if unknown.
    pub fn new(least: usize) -> Arc<Watch> {
        let state = State { voters: Voters { least }, ..State::default() };
        Arc::new(Watch { state: Mutex::new(state) })
    }

    /// Records a call that arrived.
    pub fn request(&self, _from: NodeId, _to: NodeId, request: &Request) {
        if let Request::Raft(route, RaftRequest::Append(append)) = request {
            self.append(*route, append);
        }
    }

    /// Records an answer, which may still be lost on its way.
    pub fn response(&self, request: &Request, response: &Result<Response>) {
        if let (
            Request::Raft(route, RaftRequest::Append(asked)),
            Ok(Response::Raft(RaftResponse::Append(answer))),
        ) = (request, response)
        {
            self.appended(*route, asked.vote.term, answer);
            if let AppendResponse::Conflict(position) = answer {
                self.report(format!(
                    "{} of {} has lost its vote, since it lacks {position}",
                    route.to, route.group
                ));
            }
        }
        if let (
            Request::Internal(InternalRequest::QuietHeartbeats(sent)),
            Ok(Response::Internal(InternalResponse::QuietHeartbeats(answer))),
        ) = (request, response)
        {
            self.state().quiet_heartbeats += (sent.heartbeats.len() - answer.rejected.len()) as u64;
        }
        let (Request::Raft(route, RaftRequest::Vote(asked)), Ok(Response::Raft(RaftResponse::Vote(answer)))) =
            (request, response)
        else {
            return;
        };
        if answer.granted && !asked.pre_vote {
            let (term, candidate) = (asked.vote.term, asked.vote.replica);
            self.check(|state| {
                state.votes.granted(raft_group(route.group, route.to), route.to, term, candidate)
            });
        }
    }

    /// Records entries that a leader sent.
    pub fn append(&self, route: Route, append: &AppendRequest) {
        let vote = append.vote;
        self.check(|state| state.leaders.observe(raft_group(route.group, route.to), vote.term, vote.replica));
        for entry in &append.entries {
            let committed = append.committed;
            let is_committed = committed.is_some_and(|upto| entry.position <= upto);
            self.check(|state| match is_committed {
                true => state.entries.committed(raft_group(route.group, route.to), entry),
                false => state.entries.proposed(raft_group(route.group, route.to), entry),
            });
        }
    }

    /// Records the answer of a replica to a leader of this term.
    pub fn appended(&self, route: Route, term: u64, answer: &AppendResponse) {
        if matches!(answer, AppendResponse::Matched(_)) {
            self.state().votes.acknowledged(raft_group(route.group, route.to), route.to, term);
        }
    }

    /// Checks a running node. `deep` also compares the states of its shards.
    pub fn node(&self, node: NodeId, registry: &Registry, deep: bool) {
        for group in registry.groups() {
            let (id, replica, view) =
                (raft_group(group.id(), group.replica()), group.replica(), group.view());
            self.check(|state| state.replicas.observe(replica, id, node));
            self.state().read_replicas.extend(Some(replica).filter(|id| id.is_read_replica()));
            self.check(|state| state.votes.reached(id, replica, view.term));
            if view.role == RaftRole::Leader {
                self.check(|state| state.leaders.observe(id, view.term, replica));
                let membership = group.membership();
                self.check(|state| state.voters.observe(id, &membership));
            }
        }
        let shards = registry.shards();
        let held: Vec<ShardDescriptor> = shards.iter().map(|replica| replica.reader().descriptor()).collect();
        self.check(|_| ranges::disjoint(&held).map_err(|why| format!("on {node}: {why}")));
        for replica in &shards {
            self.merging(&replica.reader().row(), replica.group());
        }
        for replica in shards.iter().filter(|replica| deep && replica.is_filled()) {
            let (id, of) = (replica.group().id(), replica.group());
            for link in replica.reader().rolling_hashes() {
                let (position, rolling_hash) = (link.position, link.rolling_hash.0);
                self.check(|state| state.rolling_hashes.observe(id, position, rolling_hash, of.replica()));
            }
            match replica.reader().state_hash() {
                Ok(found) => {
                    let Some(position) = found.position else {
                        continue;
                    };
                    self.check(|state| state.states.observe(id, position, found.hash, of.replica()));
                }
                // The node ends at its next use of the engine.
                Err(error) if error.to_string().contains("injected sync failure") => {}
                Err(error) => self.check(|_| Err(format!("the state of {id} on {node}: {error}"))),
            }
        }
    }

    /// Checks that each stored range intent ends within its shard. Otherwise the next shard would lack its part after a
    /// restart. Clients notice that only if the restart comes between the look of a write and its commit.
    pub fn range_intents(&self, node: NodeId, registry: &Registry, engine: &dyn Engine) {
        for replica in registry.shards().iter().filter(|replica| replica.is_filled()) {
            let row = replica.reader().row();
            // The keys of a frozen shard may already belong to its neighbor.
            if row.undecided.ranges().next().is_none() || row.frozen().is_some() {
                continue;
            }
            let (shard, bounds) = (row.descriptor.id, &row.descriptor.range);
            let violation = match Undecided::load(engine, &row.slot_ranges) {
                Ok(stored) => {
                    let outside = stored.ranges().find(|(range, _)| !bounds.covers(range));
                    outside.map(|(range, _)| {
                        format!("{shard} on {node} has the keys {bounds}, but stores an intent for {range}")
                    })
                }
                Err(error) => Some(format!("the intents of {shard} on {node}: {error}")),
            };
            violation.into_iter().for_each(|violation| self.report(violation));
        }
    }

    /// Checks how long a shard is frozen by a merge.
    fn merging(&self, row: &Row, group: &Group) {
        let (shard, now) = (row.descriptor.id, Instant::now());
        let mut state = self.state();
        state.absorbed.extend(&row.merge.absorbed);
        let Leadership::Leading { term } = *group.leadership().borrow() else {
            return;
        };
        let newest = state.led.entry(shard).or_default();
        if term < *newest {
            return;
        }
        *newest = term;
        if row.frozen().is_none() || state.absorbed.contains(&shard) {
            state.frozen.remove(&shard);
            return;
        }
        let since = *state.frozen.entry(shard).or_insert(now);
        let lasts = now.duration_since(since);
        state.frozen_max = state.frozen_max.max(lasts);
        if state.has_time_limits && lasts > FROZEN_MAX {
            state.frozen.insert(shard, now);
            let (leader, view) = (group.replica(), group.view());
            let why = format!(
                "{shard} has been frozen for {lasts:?} according to {leader}, its leader in term {}, which has applied {:?}",
                view.term, row.applied.position
            );
            state.violations.push(why);
        }
    }

    /// Checks that every group has a leader if a majority of its voters is open. Merged shards may have left
    /// a replica that has no leader.
    pub fn leaders<'a>(&self, open: impl Iterator<Item = &'a Registry>) {
        let mut groups: BTreeMap<GroupId, Vec<Group>> = BTreeMap::new();
        for group in open.flat_map(Registry::groups) {
            groups.entry(group.id()).or_default().push(group);
        }
        let can_be_led = groups.into_iter().filter(|(_, open)| is_majority(open));
        let groups: BTreeMap<GroupId, bool> =
            can_be_led.map(|(id, open)| (id, open.iter().any(leads))).collect();
        let now = Instant::now();
        let mut state = self.state();
        let state = &mut *state;
        state.leaderless.retain(|id, _| groups.get(id) == Some(&false));
        for (id, _) in groups.into_iter().filter(|(_, is_led)| !is_led) {
            let since = state.leaderless.entry(id).or_insert(now);
            let lasts = now.duration_since(*since);
            state.leaderless_max = state.leaderless_max.max(lasts);
            if state.has_time_limits && lasts > LEADERLESS_MAX {
                *since = now;
                let why = format!("{id} has had no leader for {lasts:?}");
                state.violations.push(why);
            }
        }
    }

    /// Enables the time limits. From now on, at most one node may fail at a time.
    pub fn require_availability(&self) {
        let mut state = self.state();
        state.frozen.clear();
        state.leaderless.clear();
        state.has_time_limits = true;
    }

    /// Disables the time limits again, and the minimum number of voters.
    pub fn allow_outage(&self) {
        let mut state = self.state();
        (state.has_time_limits, state.voters.least) = (false, 0);
    }

    /// Records that a node has ended.
    pub fn ended(&self, node: NodeId) {
        let mut state = self.state();
        for (group, replica) in state.replicas.on(node) {
            state.votes.ended(group, replica);
        }
    }

    /// Counts an event.
    pub fn count(&self, event: Event) {
        let mut state = self.state();
        match event {
            Event::Snapshot => state.snapshots += 1,
            Event::Split => state.splits += 1,
            Event::Move => state.moves += 1,
            Event::Crash => state.crashes += 1,
            Event::Recovery => state.recoveries += 1,
            Event::InterruptedRecovery => state.interrupted_recoveries += 1,
            Event::LostRange => state.lost_ranges += 1,
        }
    }

    /// Compares copies of all keys at one timestamp with the requests of all clients.
    pub fn copies(&self, copies: &[KeysAt], history: &[Observed]) {
        let differences = copies::differences(copies, history, &Layout::new(""));
        let mut state = self.state();
        state.copies += copies.len() as u64;
        state.violations.extend(differences);
    }

    /// Records a violation that was found elsewhere.
    pub fn report(&self, why: Violation) {
        self.check(|_| Err(why));
    }

    /// All violations so far.
    pub fn violations(&self) -> Vec<Violation> {
        self.state().violations.clone()
    }

    /// The statistics so far.
    pub fn statistics(&self) -> Statistics {
        let state = self.state();
        Statistics {
            terms: state.leaders.count(),
            entries: state.entries.count(),
            states_compared: state.states.compared() + state.rolling_hashes.compared(),
            snapshots: state.snapshots,
            splits: state.splits,
            moves: state.moves,
            merges: state.absorbed.len(),
            frozen_max: state.frozen_max,
            leaderless_max: state.leaderless_max,
            crashes: state.crashes,
            recoveries: state.recoveries,
            interrupted_recoveries: state.interrupted_recoveries,
            lost_ranges: state.lost_ranges,
            copies: state.copies,
            operators: state.operators.len(),
            read_replicas: state.read_replicas.len(),
            quiet_heartbeats: state.quiet_heartbeats,
        }
    }

    /// Records the operators of placement.
    pub fn placement(&self, placement: &PlacementState) {
        let operators = placement.operators();
        let operators = operators.map(|(operator, change)| (operator.shard, change));
        self.state().operators.extend(operators);
    }

    fn check(&self, check: impl FnOnce(&mut State) -> std::result::Result<(), Violation>) {
        let mut state = self.state();
        if let Err(why) = check(&mut state) {
            state.violations.push(why);
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("nothing panics under this lock")
    }
}

fn leads(group: &Group) -> bool {
    matches!(*group.leadership().borrow(), Leadership::Leading { .. })
}

/// Whether these replicas are a majority according to each of them.
fn is_majority(open: &[Group]) -> bool {
    let is_open = |voter: &&ReplicaId| open.iter().any(|group| group.replica() == **voter);
    open.iter().all(|group| {
        let sets = group.membership().voters;
        let has_majority = |voters: &BTreeSet<_>| voters.iter().filter(is_open).count() * 2 > voters.len();
        // A new replica does not know any voters yet.
        !sets.is_empty() && sets.iter().all(has_majority)
    })
}
