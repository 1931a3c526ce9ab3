//! The cluster as the leader of placement observes it: reports of the nodes and recent events.
//!
//! All state belongs to one term: a node that becomes leader again starts empty. Steps for nodes are derived
//! from the recorded operators, never from a plan that was not recorded. So two successive leaders return the
//! same steps.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use tracing::info;

use quorate_base::env::clock::Clock;
use quorate_base::telemetry::metrics;
use quorate_base::types::limits::{KeyspaceUsage, Limits};
use quorate_base::types::overview::{Event, Explained, Overview};
use quorate_base::types::report::{Report, ShardReport, ShardStep};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{NodeId, ShardId, Timestamp};

use crate::placement::observed::ObservedState;
use crate::placement::operator::{Progress, hinders_repair, progress};
use crate::placement::overview::OverviewSource;
use crate::placement::shortage::Shortage;
use crate::placement::view::View;
use crate::placement::{PlacementState, features, limits, overview, plan, round};

/// Events that are kept. Full: the oldest one is dropped.
const EVENTS_MAX: usize = 200;
/// The reports within this time get the same limits, since computing them reads all shards.
const LIMITS_AGE_MAX: Duration = Duration::from_millis(250);

/// The observed state on the node that leads the placement group. Clones share it.
#[derive(Clone)]
pub struct ObservedCluster {
    shared: Arc<Shared>,
}

struct Shared {
    clock: Clock,
    /// The origin of monotonic times.
    began: Instant,
    /// Never held during an await or by the planner, since each report needs it.
    term_state: Mutex<TermState>,
    wake: Notify,
}

/// What the leader has observed in one term.
struct TermState {
    term: u64,
    observed: ObservedState,
    events: VecDeque<Event>,
    /// The last limits, and when they were computed.
    limits: Option<(Limits, Duration)>,
}

impl ObservedCluster {
    /// Creates an empty observed state.
    pub fn new(clock: Clock) -> ObservedCluster {
        ObservedCluster {
            shared: Arc::new(Shared {
                clock,
                began: Instant::now(),
                term_state: Mutex::new(TermState {
                    term: 0,
                    observed: ObservedState::new(Duration::ZERO),
                    events: VecDeque::new(),
                    limits: None,
                }),
                wake: Notify::new(),
            }),
        }
    }

    /// Records the report of a node in a term in which this node leads. Returns the steps for that node.
    pub fn record_report(&self, term: u64, report: &Report, state: &PlacementState) -> Vec<ShardStep> {
        let now = self.elapsed();
        let mut term_state = self.term_state(term);
        term_state.observed.record_report(report, now);
        if is_any_done(state, &term_state.observed, now) {
            self.plan_soon();
        }
        if state.is_paused() {
            return Vec::new();
        }
        steps(state, &term_state.observed, report.node.node, now)
    }

    /// The lowest feature level of all nodes; 0 if a node has not reported in this term.
    pub fn feature_level(&self, term: u64, state: &PlacementState) -> u32 {
        features::lowest(state, &self.term_state(term).observed)
    }

    /// The limits that nodes must enforce.
    pub fn limits(&self, term: u64, state: &PlacementState) -> Limits {
        let now = self.elapsed();
        let TermState { observed, limits: last, .. } = &mut *self.term_state(term);
        last.take_if(|(_, at)| now >= *at + LIMITS_AGE_MAX);
        last.get_or_insert_with(|| (limits::limits(state, observed), now)).0.clone()
    }

    /// The sizes and limits of all keyspaces.
    pub fn usage(&self, term: u64, state: &PlacementState) -> Vec<KeyspaceUsage> {
        limits::usage(state, &self.term_state(term).observed)
    }

    /// Passes a view of the cluster to `show`, in a term in which this node leads.
    pub fn show<T>(
        &self,
        term: u64,
        state: &PlacementState,
        show: impl FnOnce(&OverviewSource<'_>, Vec<Event>) -> T,
    ) -> T {
        let (now, wall) = (self.elapsed(), self.wall());
        let mut term_state = self.term_state(term);
        let policy = term_state.observed.policy(state);
        let view = term_state.observed.current_view(state, &policy, now, wall);
        let shown =
            OverviewSource { state, observed: &term_state.observed, view: &view, policy: &policy, now: wall };
        show(&shown, term_state.events.iter().cloned().collect())
    }

    /// Why the replicas of a shard are where they are; `None` when placement does not know the shard. Blocks as long as a round.
    pub(super) fn explain(&self, term: u64, state: &PlacementState, id: ShardId) -> Option<Explained> {
        let wall = self.wall();
        let mut term_state = self.term_state(term);
        let policy = term_state.observed.policy(state);
        let view = term_state.observed.current_view(state, &policy, self.elapsed(), wall);
        drop(term_state);

        let explanation = plan::explain(&view, &policy, wall, id)?;
        let observed = &self.term_state(term).observed;
        OverviewSource { state, observed, view: &view, policy: &policy, now: wall }.explained(explanation)
    }

    /// See [`overview::for_start`].
    pub(super) fn for_start(&self, term: u64, state: &PlacementState, node: NodeId) -> Overview {
        overview::for_start(state, &self.term_state(term).observed, node, self.elapsed())
    }

    /// Starts the next scheduling round now.
    pub fn plan_soon(&self) {
        self.shared.wake.notify_one();
    }

    /// Waits until a scheduling round should begin early. Cancel-safe: a notification that is not received
    /// stays.
    pub(super) async fn wake(&self) {
        self.shared.wake.notified().await;
    }

    /// The present time on this node's clock.
    pub fn wall(&self) -> Timestamp {
        Timestamp::from_wall(self.shared.clock.wall_ms())
    }

    pub(super) fn record_placement_group(&self, term: u64, descriptor: ShardDescriptor, report: ShardReport) {
        let now = self.elapsed();
        let mut term_state = self.term_state(term);
        term_state.observed.record_placement(descriptor, report, now);
    }

    pub(super) fn record_starting(&self, term: u64, node: NodeId) {
        let now = self.elapsed();
        self.term_state(term).observed.record_starting(node, now);
    }

    /// The changes of one round. Blocks for a while in a large cluster.
    pub(super) fn changes(&self, term: u64, state: &PlacementState) -> Vec<round::Change> {
        let (now, wall) = (self.elapsed(), self.wall());
        let mut term_state = self.term_state(term);
        let policy = term_state.observed.policy(state);
        let view: View = term_state.observed.current_view(state, &policy, now, wall);
        if !term_state.observed.is_settled(state, &policy, now) {
            return Vec::new();
        }
        let mut changes = round::upkeep(state, &term_state.observed, &view, &policy, wall);
        drop(term_state);

        let shortage = Shortage::of(&view, &policy);
        metrics::cluster_shortage(shortage.silent_nodes, shortage.groups_lacking_replicas);
        metrics::read_replicas(shortage.groups_lacking_read_replicas, shortage.read_replica_lag);
        changes.extend(round::planned(state, &view, &policy, wall));
        changes
    }

    pub(super) fn record_events(&self, term: u64, texts: Vec<String>) {
        let at = self.wall();
        let mut term_state = self.term_state(term);
        for text in texts {
            info!(event = text, "placement");
            if term_state.events.len() == EVENTS_MAX {
                term_state.events.pop_front();
            }
            term_state.events.push_back(Event { at, text });
        }
    }

    fn elapsed(&self) -> Duration {
        self.shared.began.elapsed()
    }

    /// The state of this term. State of earlier terms is dropped.
    fn term_state(&self, term: u64) -> MutexGuard<'_, TermState> {
        let term_state = self.shared.term_state.lock();
        let mut term_state = term_state.unwrap_or_else(PoisonError::into_inner);
        // A call that began in an earlier term uses the newer state and does not reset it.
        if term > term_state.term {
            term_state.term = term;
            term_state.observed = ObservedState::new(self.elapsed());
            term_state.events.clear();
            term_state.limits = None;
        }
        term_state
    }
}

/// Whether an operator is done, so that a round should begin now.
fn is_any_done(state: &PlacementState, observed: &ObservedState, now: Duration) -> bool {
    state.operators().any(|(operator, _)| {
        let known = observed.descriptor(state, operator.shard);
        let shard = known.map(|known| observed.shard_view(known, now));
        shard.is_some_and(|shard| progress(operator, &shard) == Progress::Done)
    })
}

/// The steps for the shards that a node leads.
fn steps(state: &PlacementState, observed: &ObservedState, node: NodeId, now: Duration) -> Vec<ShardStep> {
    let steps = state.operators().filter_map(|(operator, _)| {
        let known = observed.descriptor(state, operator.shard)?;
        let shard = observed.shard_view(known, now);
        // The next round ends an operator that hinders a repair, but its last step could come first.
        if shard.leading()?.node != node
            || hinders_repair(operator, &shard, |node| observed.is_dead(state, node))
        {
            return None;
        }
        match progress(operator, &shard) {
            Progress::Next(step, epoch) => Some(ShardStep { shard: operator.shard, epoch, step }),
            Progress::Done | Progress::Stale | Progress::Unknown => None,
        }
    });
    steps.collect()
}
