//! The wall time of a node, checked against the clocks of the other nodes.
//!
//! Timestamps of a shard never fall. So one entry with a timestamp that is an hour ahead would keep the shard ahead of all
//! others for hours, and writes to several shards would fail. Therefore each node measures the median of all clocks from
//! time to time, and continues it with its monotonic clock. While its wall clock is far from that time, it uses that time.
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
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use quorate_api::wire::request::{Call, Channel, InternalRequest};
use quorate_base::env::clock::Clock;
use quorate_base::env::files::Files;
use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::hlc::{Now, OBSERVE_AHEAD_MS_MAX};
use quorate_base::types::NodeId;

use crate::node::members::member_list::Nodes;
use crate::node::members::saved_list::SavedList;
use crate::node::replicas::clock_error::ClockError;

const FILE: &str = "clock-error";
/// How far the wall clock may be from the median. Any two nodes then accept each other's timestamps.
const TOLERANCE_MS: u64 = OBSERVE_AHEAD_MS_MAX / 2;
/// Time between two measurements while the wall clock is right.
const INTERVAL: Duration = Duration::from_secs(10);
/// The same while it is wrong, or no other node has answered.
const DOUBT_INTERVAL: Duration = Duration::from_millis(500);
/// A later answer says too little about the time.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// No other node has answered yet.
const UNKNOWN: Origin = Origin::MIN;

/// What a clock would have shown when this node started, in milliseconds. It changes only if that clock jumps or drifts.
type Origin = i64;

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

/// The answer of another node.
#[derive(Debug, Clone, Copy)]
struct Reading {
    clock: Origin,
    /// The median that it has measured.
    median: Option<Origin>,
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
            self.set_median(self.origin(corrected_ms));
        }
    }

    /// Milliseconds since the Unix epoch.
    pub fn wall_ms(&self) -> u64 {
        let own_ms = self.unchecked_ms();
        self.correction(own_ms).unwrap_or(own_ms)
    }

    /// The time for a hybrid logical clock.
    pub fn now(&self) -> Now {
        Now { wall_ms: self.wall_ms(), uptime_ms: self.uptime_ms() }
    }

    /// The time on the clock of this machine, which may be wrong.
    pub fn unchecked_ms(&self) -> u64 {
        self.0.own.wall_ms()
    }

    /// The time of most clocks, if it is known.
    pub fn median_ms(&self) -> Option<u64> {
        Some(self.uptime_ms().saturating_add_signed(self.median()?))
    }

    /// Asks these nodes, unless the clock has been measured. A node can start with a wrong clock, so it calls this before
    /// it assigns timestamps. Cancel-safe.
    pub async fn maybe_measure(&self, nodes: Vec<NodeId>) {
        if self.median().is_none() {
            self.measure(nodes).await;
        }
    }

    /// Measures the clocks of `nodes` until `stop`.
    pub async fn run(self, nodes: Nodes, stop: CancellationToken) -> TaskResult {
        let measuring = async {
            let (mut was_wrong, mut saved) = (false, self.saved_error().await);
            loop {
                if self.measure(nodes()).await || !self.is_wrong() {
                    self.maybe_save_error(&mut saved).await;
                }
                was_wrong = self.log_change(was_wrong);
                let due = Instant::now() + INTERVAL;
                sleep(DOUBT_INTERVAL).await;
                while Instant::now() < due && self.median().is_some() && !was_wrong && !self.is_wrong() {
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
            (Some(saved), Some(_)) => saved.own_ms.abs_diff(own_ms) < INTERVAL.as_millis() as u64,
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

    /// Returns whether another node has answered. The own clock counts only if this node is among `nodes`.
    async fn measure(&self, mut nodes: Vec<NodeId>) -> bool {
        let (majority, counts) = (nodes.len() / 2 + 1, nodes.contains(&self.0.me));
        nodes.retain(|node| *node != self.0.me);
        let jump_ms = self.origin(self.unchecked_ms()).abs_diff(self.0.measured_own.load(Ordering::Relaxed));
        if nodes.is_empty() && (jump_ms > TOLERANCE_MS || !self.is_wrong()) {
            self.0.median.store(UNKNOWN, Ordering::Relaxed);
        }
        let mut answers: FuturesUnordered<_> = nodes.iter().map(|node| self.ask(*node)).collect();
        let mut others = Vec::new();
        // Slow nodes need not be awaited once a majority agrees with the own clock.
        while agreeing(self.origin(self.unchecked_ms()), &others) + usize::from(counts) < majority
            && let Some(answer) = answers.next().await
        {
            others.extend(answer);
        }
        let measured = median(counts.then(|| self.origin(self.unchecked_ms())), &others, self.median());
        measured.inspect(|median| self.set_median(*median)).is_some()
    }

    fn set_median(&self, median: Origin) {
        self.0.measured_own.store(self.origin(self.unchecked_ms()), Ordering::Relaxed);
        self.0.median.store(median, Ordering::Relaxed);
    }

    async fn ask(&self, node: NodeId) -> Option<Reading> {
        let (asked, request) = (Instant::now(), InternalRequest::clock());
        let call = Call { request, deadline: ANSWER_MAX, forwarded: true, cluster: None };
        let (wall_ms, median_ms) =
            timeout(ANSWER_MAX, self.0.channel.node(node).ask(call)).await.ok()?.ok()?;
        // This process may have been paused after the answer had arrived.
        (asked.elapsed() <= ANSWER_MAX)
            .then(|| Reading { clock: self.origin(wall_ms), median: median_ms.map(|ms| self.origin(ms)) })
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

    fn origin(&self, wall_ms: u64) -> Origin {
        Origin::try_from(wall_ms).unwrap_or(Origin::MAX).saturating_sub_unsigned(self.uptime_ms())
    }

    fn uptime_ms(&self) -> u64 {
        self.0.started.elapsed().as_millis() as u64
    }
}

/// How many other clocks are close to the own one.
fn agreeing(own: Origin, others: &[Reading]) -> usize {
    others.iter().filter(|other| other.clock.abs_diff(own) <= TOLERANCE_MS).count()
}

/// The median of all clocks; `None` if no other one is known. Between two middle ones, the median `before` decides, so the
/// clock that has not jumped wins. After a start, the median of another node does. Without any, the lower clock wins: a
/// timestamp that is too low does no lasting harm.
fn median(own: Option<Origin>, others: &[Reading], before: Option<Origin>) -> Option<Origin> {
    if others.is_empty() {
        return None;
    }
    let before = before.or_else(|| others.iter().find_map(|other| other.median));
    let mut clocks: Vec<Origin> = others.iter().map(|other| other.clock).chain(own).collect();
    clocks.sort_unstable();
    let (lower, upper) = (clocks[(clocks.len() - 1) / 2], clocks[clocks.len() / 2]);
    let is_upper_closer = before.is_some_and(|before| before.abs_diff(upper) < before.abs_diff(lower));
    Some(if is_upper_closer { upper } else { lower })
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Origin = 3_600_000;

    fn median(own: Origin, clocks: Vec<Origin>, before: Option<Origin>) -> Option<Origin> {
        let others: Vec<Reading> = clocks.into_iter().map(|clock| Reading { clock, median: None }).collect();
        super::median(Some(own), &others, before)
    }

    #[test]
    fn a_node_that_starts_beside_one_other_takes_the_clock_that_the_other_knows_to_be_right() {
        for wrong in [HOUR, -HOUR] {
            assert_eq!(super::median(Some(0), &[Reading { clock: wrong, median: Some(1) }], None), Some(0));
            assert_eq!(super::median(Some(wrong), &[Reading { clock: 0, median: Some(1) }], None), Some(0));
        }
    }

    #[test]
    fn one_wrong_clock_does_not_move_the_median_but_most_clocks_do() {
        for wrong in [HOUR, -HOUR] {
            assert_eq!(median(wrong, vec![0, 0], None), Some(0));
            assert_eq!(median(0, vec![wrong, 0], None), Some(0));
            // The third node is down.
            assert_eq!(median(wrong, vec![1], Some(0)), Some(1));
            assert_eq!(median(1, vec![wrong], Some(0)), Some(1));
            // All machines were suspended.
            assert_eq!(median(wrong, vec![wrong], Some(0)), Some(wrong));
        }
        assert_eq!(median(HOUR, vec![0], None), Some(0));
        assert_eq!(median(HOUR, Vec::new(), Some(0)), None);
    }
}
