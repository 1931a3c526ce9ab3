//! The wall time of a node, corrected by the clocks of the other nodes.
//!
//! Timestamps of a shard never fall. So one entry with a timestamp that is an hour ahead would keep the shard ahead of all
//! others for hours, and writes to several shards would fail. A few milliseconds are enough to let a read at one timestamp
//! show a write without an earlier one. Therefore each node measures the median of all clocks from time to time
//! (`middle_clock.rs`), and continues it with its monotonic clock. A step of its wall clock changes only the next median.
//! Nodes that may have only read replicas take the time too, but their clocks do not count: they can outnumber the others.
//!
//! The nodes cannot tell a jump of most clocks from a pause of all machines, so they follow it. A node that is left
//! alone keeps the error that it has measured until its clock jumps, also across a short restart.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use quorate_api::wire::request::{Call, Channel, InternalRequest};
use quorate_base::env::clock::Clock;
use quorate_base::env::files::Files;
use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::hlc::{Now, OBSERVE_AHEAD_MS_MAX};
use quorate_base::injected::is_injected;
use quorate_base::types::NodeId;

use crate::node::members::member_list::Nodes;
use crate::node::members::saved_list::SavedList;
use crate::node::replicas::clock_error::ClockError;
use crate::node::replicas::middle_clock::{Bounds, Origin, Reading, middle};

const FILE: &str = "clock-error";
/// A wall clock that is further from the median is wrong. Two clocks that are not accept each other's timestamps.
const TOLERANCE_MS: u64 = OBSERVE_AHEAD_MS_MAX / 2;
/// Time between two measurements for each node that is asked, so that a larger cluster costs no more questions.
const INTERVAL_PER_NODE: Duration = Duration::from_secs(1);
const INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Time between two measurements while the wall clock is wrong or moves, or no other node has answered.
const DOUBT_INTERVAL: Duration = Duration::from_millis(500);
/// A wall clock that has moved by more has been set.
const STEP_US_MIN: u64 = 1_000;
/// Questions to each node in one measurement. The quickest counts.
const QUESTIONS: usize = 3;
/// A later answer says too little about the time.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// How long a new leader waits for further nodes once a majority agrees with its clock. Its shard has no writes meanwhile.
const LEADER_WAIT_MAX: Duration = Duration::from_millis(50);
/// No other node has answered yet.
const UNKNOWN: Origin = Origin::MIN;

/// The clock for timestamps. Clones share it.
#[derive(Clone)]
pub struct ClusterClock(Arc<Inner>);

struct Inner {
    me: NodeId,
    own: Clock,
    channel: Arc<dyn Channel>,
    started: Instant,
    /// The median of the last measurement, or [`UNKNOWN`].
    median: AtomicI64,
    /// The own clock at that measurement.
    measured_own: AtomicI64,
    saved_error: SavedList,
}

impl ClusterClock {
    /// A clock that shows the time of `own` until it has been measured. Its error is saved in `directory`.
    pub fn new(
        me: NodeId,
        own: Clock,
        channel: Arc<dyn Channel>,
        files: Arc<dyn Files>,
        directory: &Path,
    ) -> ClusterClock {
        let (median, measured_own) = (AtomicI64::new(UNKNOWN), AtomicI64::new(UNKNOWN));
        let (started, saved_error) = (Instant::now(), SavedList::new(files, directory, FILE));
        ClusterClock(Arc::new(Inner { me, own, channel, started, median, measured_own, saved_error }))
    }

    /// Continues with the error that an earlier start has measured, if the clock still has it.
    pub async fn restore(&self) {
        let corrected_ms = self.saved_error().await.and_then(|error| error.corrected_ms(self.unchecked_ms()));
        if let Some(corrected_ms) = corrected_ms {
            self.set_median(self.origin(corrected_ms.saturating_mul(1_000)));
        }
    }

    /// Milliseconds since the Unix epoch.
    pub fn wall_ms(&self) -> u64 {
        let median_ms =
            self.median_ms().filter(|_| !is_injected("small-clock-error-kept") || self.is_wrong());
        median_ms.unwrap_or_else(|| self.unchecked_ms())
    }

    /// The time for a hybrid logical clock.
    pub fn now(&self) -> Now {
        Now { wall_ms: self.wall_ms(), uptime_ms: self.uptime_us() / 1_000 }
    }

    /// The time on the clock of this machine, which may be wrong.
    pub fn unchecked_ms(&self) -> u64 {
        self.0.own.wall_ms()
    }

    /// The same in microseconds.
    pub fn unchecked_us(&self) -> u64 {
        self.0.own.wall_us()
    }

    /// The time of most clocks, if it is known.
    pub fn median_ms(&self) -> Option<u64> {
        let median = self.median()?;
        Some(self.uptime_us().saturating_add_signed(median) / 1_000)
    }

    /// Asks these nodes, unless the clock has been measured. A node can start with a wrong clock, so it calls this before
    /// it assigns timestamps. Cancel-safe.
    pub async fn maybe_measure(&self, nodes: Vec<NodeId>) {
        if self.median().is_some() {
            return;
        }

        let measured = self.measure(&nodes, LEADER_WAIT_MAX).await;
        // A measurement of all nodes may have ended meanwhile.
        if let Some(bounds) = measured.filter(|_| self.median().is_none()) {
            self.correct(bounds);
        }
    }

    /// Measures the clocks of `nodes` until `stop`.
    pub async fn run(self, nodes: Nodes, stop: CancellationToken) -> TaskResult {
        let measuring = async {
            let (mut was_wrong, mut saved) = (false, self.saved_error().await);
            loop {
                let nodes = nodes();
                if self.follow(&nodes).await || !self.is_wrong() {
                    self.maybe_save_error(&mut saved).await;
                }
                was_wrong = self.log_change(was_wrong);

                let asked = nodes.len().saturating_sub(1) as u32;
                let due = Instant::now() + INTERVAL_MAX.min(INTERVAL_PER_NODE * asked);
                sleep(DOUBT_INTERVAL).await;
                while Instant::now() < due && !was_wrong && !self.is_in_doubt() {
                    sleep(DOUBT_INTERVAL).await;
                }
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => Ok(()),
            ended = measuring => ended,
        }
    }

    /// Returns whether the wall clock is wrong.
    fn log_change(&self, was_wrong: bool) -> bool {
        let (own_ms, cluster_ms, is_wrong) = (self.unchecked_ms(), self.wall_ms(), self.is_wrong());
        match (was_wrong, is_wrong) {
            (false, true) => warn!(own_ms, cluster_ms, "clock differs from most others; using their time"),
            (true, false) => info!("clock agrees with most others again"),
            (true, true) | (false, false) => {}
        }
        is_wrong
    }

    async fn saved_error(&self) -> Option<ClockError> {
        let inner = Arc::clone(&self.0);
        let saved = offload(move || inner.saved_error.read()).await;
        saved.inspect_err(|error| warn!(%error, "saved error of the clock not read")).ok()?.pop()
    }

    /// Writes only when the clock has become right, and at intervals while it is wrong.
    async fn maybe_save_error(&self, saved: &mut Option<ClockError>) {
        let own_ms = self.unchecked_ms();
        let now = self.correction(own_ms).map(|median_ms| ClockError { own_ms, median_ms });
        let is_current = match (*saved, now) {
            (Some(saved), Some(_)) => saved.own_ms.abs_diff(own_ms) < INTERVAL_MAX.as_millis() as u64,
            (saved, now) => saved == now,
        };
        if is_current {
            return;
        }
        *saved = now;
        if let Err(error) = self.0.saved_error.write(|| Vec::from_iter(now)).await {
            warn!(%error, "error of the clock not saved");
        }
    }

    /// Takes the time of these nodes. Returns whether another one has answered.
    async fn follow(&self, nodes: &[NodeId]) -> bool {
        let is_alone = nodes.iter().all(|node| *node == self.0.me);
        if is_alone && (self.step_us() > TOLERANCE_MS * 1_000 || !self.is_wrong()) {
            self.0.median.store(UNKNOWN, Ordering::Relaxed);
        }

        let measured = self.measure(nodes, ANSWER_MAX).await;
        measured.inspect(|bounds| self.correct(*bounds)).is_some()
    }

    /// The bounds of the median; `None` if no other node has answered. The own clock counts only if this node is among
    /// `nodes`. Once a majority agrees with the own clock, the others have `wait_max` more.
    async fn measure(&self, nodes: &[NodeId], wait_max: Duration) -> Option<Bounds> {
        let counts = nodes.contains(&self.0.me);
        let others = nodes.iter().filter(|node| **node != self.0.me);
        let mut answers: FuturesUnordered<_> = others.map(|node| self.ask(*node)).collect();

        let mut readings = Vec::new();
        while self.agreeing(&readings) + usize::from(counts) <= nodes.len() / 2
            && let Some(answer) = answers.next().await
        {
            readings.extend(answer);
        }
        let until = Instant::now() + wait_max;
        while let Ok(Some(answer)) = timeout_at(until, answers.next()).await {
            readings.extend(answer);
        }

        if counts && !readings.is_empty() {
            readings.push(Reading { clock: self.own_bounds(), corrected: self.median() });
        }
        middle(&readings)
    }

    /// How many of these clocks are close to the own one.
    fn agreeing(&self, readings: &[Reading]) -> usize {
        let own = self.own_origin();
        readings.iter().filter(|other| other.clock.distance_us(own) <= TOLERANCE_MS * 1_000).count()
    }

    fn correct(&self, bounds: Bounds) {
        let so_far = self.median().unwrap_or_else(|| self.own_origin());
        self.set_median(bounds.nearest(so_far));
    }

    fn set_median(&self, median: Origin) {
        self.0.measured_own.store(self.own_origin(), Ordering::Relaxed);
        self.0.median.store(median, Ordering::Relaxed);
    }

    /// The quickest of several answers.
    async fn ask(&self, node: NodeId) -> Option<Reading> {
        let enough = Instant::now() + ANSWER_MAX / 4;
        let mut readings = Vec::new();
        while readings.len() < QUESTIONS
            && Instant::now() < enough
            && let Some(reading) = self.ask_once(node).await
        {
            readings.push(reading);
        }
        readings.into_iter().min_by_key(|reading| reading.clock.width_us())
    }

    async fn ask_once(&self, node: NodeId) -> Option<Reading> {
        let asked_us = self.uptime_us();
        let call =
            Call { request: InternalRequest::clock(), deadline: ANSWER_MAX, forwarded: true, cluster: None };
        let (wall_us, median_ms) =
            timeout(ANSWER_MAX, self.0.channel.node(node).ask(call)).await.ok()?.ok()?;

        let clock = self.bounds(wall_us, asked_us);
        let corrected = median_ms.map(|ms| self.origin(ms.saturating_mul(1_000)));
        // This process may have been paused after the answer had arrived.
        (Duration::from_micros(clock.width_us()) <= ANSWER_MAX).then_some(Reading { clock, corrected })
    }

    fn is_in_doubt(&self) -> bool {
        self.median().is_none() || self.is_wrong() || self.step_us() > STEP_US_MIN
    }

    /// How far the wall clock has moved against the monotonic one since the last measurement.
    fn step_us(&self) -> u64 {
        self.own_origin().abs_diff(self.0.measured_own.load(Ordering::Relaxed))
    }

    fn is_wrong(&self) -> bool {
        self.correction(self.unchecked_ms()).is_some()
    }

    /// The time of most nodes, if the wall clock is too far from it.
    fn correction(&self, own_ms: u64) -> Option<u64> {
        let cluster_ms = self.median_ms()?;
        (cluster_ms.abs_diff(own_ms) > TOLERANCE_MS).then_some(cluster_ms)
    }

    fn median(&self) -> Option<Origin> {
        Some(self.0.median.load(Ordering::Relaxed)).filter(|median| *median != UNKNOWN)
    }

    fn own_origin(&self) -> Origin {
        self.origin(self.unchecked_us())
    }

    /// The thread can be interrupted between its looks at the two clocks.
    fn own_bounds(&self) -> Bounds {
        let asked_us = self.uptime_us();
        self.bounds(self.unchecked_us(), asked_us)
    }

    /// For a clock that has shown `wall_us` between the uptime `asked_us` and now.
    fn bounds(&self, wall_us: u64, asked_us: u64) -> Bounds {
        Bounds { earliest: self.origin(wall_us), latest: origin_at(wall_us, asked_us) }
    }

    fn origin(&self, wall_us: u64) -> Origin {
        origin_at(wall_us, self.uptime_us())
    }

    fn uptime_us(&self) -> u64 {
        self.0.started.elapsed().as_micros() as u64
    }
}

fn origin_at(wall_us: u64, uptime_us: u64) -> Origin {
    Origin::try_from(wall_us).unwrap_or(Origin::MAX).saturating_sub_unsigned(uptime_us)
}
