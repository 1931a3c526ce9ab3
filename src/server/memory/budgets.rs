//! The budgets of a node, and the wait for room in them.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tracing::warn;

use quorate_api::error::{Error, Result};
use quorate_api::wire::allowance::Allowance;
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_base::telemetry::metrics;
use quorate_base::types::inspection::MemoryBudget;

use crate::memory::budget::{Budget, Claim};
use crate::memory::readers::{Exemption, PIECE_BYTES, Readers, Shortage};

const KIB: usize = 1024;
const MIB: usize = 1024 * KIB;

/// The budgets for requests have this in addition. Only small requests get it, so that large ones do not keep them out.
pub const SMALL_REQUESTS_BYTES: usize = MIB;
/// Reads that wait for memory, except for watches. This leaves a quarter of the requests in progress to others. Full:
/// further ones are rejected as `Overloaded`, which costs far more than a wait, since each retry is a first attempt again.
const WAITING_READS_MAX: usize = 3_072;
/// How often waiting reads look for connections that have stopped.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How often the log reports closed connections.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// When to retry after a refusal.
const RETRY: Duration = Duration::from_secs(1);

/// The sizes of the budgets, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BudgetSizes {
    /// Requests on all ports for clients.
    pub requests: usize,
    /// Requests that other nodes forward.
    pub forwarded_requests: usize,
    /// Messages of other nodes that are arriving.
    pub replication: usize,
    /// Answers on all ports.
    pub answers: usize,
    /// The recent revisions and the counts of all keyspaces for etcd clients.
    pub etcd_caches: usize,
    /// What the node accepts from one stream of a client before it reads it.
    pub stream_window: usize,
    /// An answer of this length needs no room.
    pub tiny_answer: usize,
    /// An answer of this length does not wait for longer ones.
    pub small_answer: usize,
}

impl BudgetSizes {
    /// With these, a simulation has reads that exceed their room, wait, and get shorter pages.
    pub fn tiny() -> BudgetSizes {
        BudgetSizes { answers: 16 * KIB, tiny_answer: 0, small_answer: 128, ..BudgetSizes::default() }
    }
}

impl Default for BudgetSizes {
    /// For a small machine without a limit.
    fn default() -> BudgetSizes {
        BudgetSizes {
            requests: 256 * MIB,
            forwarded_requests: 256 * MIB,
            replication: 256 * MIB,
            answers: 2_048 * MIB,
            etcd_caches: usize::MAX,
            stream_window: 8 * MIB,
            tiny_answer: 2 * KIB,
            small_answer: 32 * KIB,
        }
    }
}

/// The part of the budget for answers that a read uses, unless its answer is small.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Receiver {
    Client,
    /// A watch of a client. It keeps a page of each shard, so even short ones must not take the room of small answers.
    Watch,
    Node,
}

/// The budgets of a node.
pub struct Budgets {
    pub sizes: BudgetSizes,
    pub requests: Budget,
    pub forwarded_requests: Budget,
    pub replication: Budget,
    /// The parts of the budget for answers.
    small_answers: Budget,
    large_answers: Budget,
    forwarded_answers: Budget,
    /// The receive buffers of streams of requests. Full: a stream that needs more ends, and its client makes calls.
    pub stream_buffers: Budget,
    pub readers: Arc<Readers>,
    /// One permit.
    exemption: Arc<Semaphore>,
    waiting_reads: Semaphore,
    /// Each cache in use has a clone.
    etcd_caches: Arc<usize>,
    checks: Mutex<Checks>,
}

/// The searches for connections that have stopped.
#[derive(Default)]
struct Checks {
    last: Option<Instant>,
    logged: Option<Instant>,
    /// Whether a read has waited for the exemption since the last one.
    needs_exemption: bool,
}

/// The memory of one cache for etcd clients.
#[derive(Clone)]
pub(crate) struct CacheShare(Arc<usize>);

impl Budgets {
    pub fn new(mut sizes: BudgetSizes) -> Budgets {
        if is_injected("answers-without-budget") {
            sizes.answers = usize::MAX / 4;
        }

        Budgets {
            sizes,
            requests: Budget::new("requests", sizes.requests + SMALL_REQUESTS_BYTES),
            forwarded_requests: Budget::new(
                "forwarded_requests",
                sizes.forwarded_requests + SMALL_REQUESTS_BYTES,
            ),
            replication: Budget::new("replication", sizes.replication + SMALL_REQUESTS_BYTES),
            small_answers: Budget::new("small_answers", sizes.answers / 8),
            large_answers: Budget::new("large_answers", sizes.answers / 2),
            forwarded_answers: Budget::new("forwarded_answers", sizes.answers / 4),
            stream_buffers: Budget::new("stream_buffers", sizes.answers / 8),
            readers: Arc::default(),
            exemption: Arc::new(Semaphore::new(1)),
            waiting_reads: Semaphore::new(WAITING_READS_MAX),
            etcd_caches: Arc::new(sizes.etcd_caches),
            checks: Mutex::default(),
        }
    }

    /// The part for the large answers to a receiver.
    pub fn large_answers(&self, receiver: Receiver) -> &Budget {
        match receiver {
            Receiver::Client | Receiver::Watch => &self.large_answers,
            Receiver::Node => &self.forwarded_answers,
        }
    }

    /// The part for an answer of this length.
    pub fn answers(&self, receiver: Receiver, bytes: usize) -> &Budget {
        let is_small = bytes <= self.sizes.small_answer && receiver != Receiver::Watch;
        if is_small { &self.small_answers } else { self.large_answers(receiver) }
    }

    /// Counts an answer that exists already.
    pub fn count_answer(&self, receiver: Receiver, bytes: usize) -> Claim {
        self.answers(receiver, bytes).count(bytes)
    }

    /// The same until a part of it is dropped, such as its last key. A tiny answer does not count.
    pub fn count_while_kept(&self, receiver: Receiver, bytes: usize, part: &mut Bytes) {
        if bytes > self.sizes.tiny_answer {
            self.count_answer(receiver, bytes).attach_to(part);
        }
    }

    /// Whether streams may read ahead, and watches get long pages.
    pub fn is_ample(&self, receiver: Receiver) -> bool {
        self.large_answers(receiver).is_ample() && self.small_answers.is_ample()
    }

    /// Whether reads of clients wait.
    pub fn is_full(&self) -> bool {
        !self.large_answers.has_room(0) || !self.small_answers.has_room(0)
    }

    /// What a read may allocate without a claim. Few such reads run at once, and their answers count as soon as they exist.
    pub(super) fn unclaimed(&self) -> Allowance {
        Allowance((self.sizes.answers / 1_024).max(2 * self.sizes.small_answer))
    }

    /// Refuses a request of a connection or a stream that leaves many answers unread. Tiny answers need no room, so only this
    /// limits them.
    pub fn check_unread(&self, unread_bytes: usize) -> Result<()> {
        if unread_bytes <= 2 * PIECE_BYTES
            || self.small_answers.used_bytes() <= self.small_answers.limit_bytes()
        {
            return Ok(());
        }

        self.maybe_close_stopped();
        Err(refusal(&self.small_answers, "the memory for unread answers"))
    }

    /// Waits for room for an answer. Cancel-safe.
    pub(crate) async fn wait_for_room(&self, budget: &Budget, bytes: usize, wait: Wait) -> Result<Claim> {
        let _waiting = match wait {
            Wait::Read { .. } => Some(self.waiting_reads.try_acquire().map_err(|_| no_room(budget))?),
            Wait::Watch { .. } => None,
        };

        let mut granted = budget.enqueue(bytes);
        let claim = self.while_closing_stopped(&mut granted, wait, || budget.grant()).await;
        if claim.is_none() {
            // Shorter claims behind this one may fit.
            drop(granted);
            budget.grant();
        }
        claim.and_then(Result::ok).ok_or_else(|| no_room(budget))
    }

    pub(super) fn try_exempt(&self) -> Option<Exemption> {
        let permit = Arc::clone(&self.exemption).try_acquire_owned().ok()?;
        Some(Exemption { _permit: Arc::new(permit) })
    }

    /// Waits until the last exempt answer is sent. Cancel-safe.
    pub(super) async fn wait_for_exemption(&self, wait: Wait) -> Result<Exemption> {
        let _waiting = self.waiting_reads.try_acquire().map_err(|_| no_room(&self.large_answers))?;
        let acquired = pin!(Arc::clone(&self.exemption).acquire_owned());
        let permit =
            self.while_closing_stopped(acquired, wait, || self.checks.locked().needs_exemption = true);

        let permit = permit.await.and_then(Result::ok).ok_or_else(|| no_room(&self.large_answers))?;
        Ok(Exemption { _permit: Arc::new(permit) })
    }

    /// An equal share for one more cache.
    pub(crate) fn share_of_etcd_caches(&self) -> CacheShare {
        CacheShare(Arc::clone(&self.etcd_caches))
    }

    pub fn report(&self) -> Vec<MemoryBudget> {
        let others = [&self.stream_buffers, &self.requests, &self.forwarded_requests, &self.replication];
        self.parts().into_iter().chain(others).map(Budget::report).collect()
    }

    /// The budgets for which reads wait.
    fn parts(&self) -> [&Budget; 3] {
        [&self.small_answers, &self.large_answers, &self.forwarded_answers]
    }

    /// `None`: the time is over.
    async fn while_closing_stopped<T>(
        &self,
        mut awaited: impl Future<Output = T> + Unpin,
        wait: Wait,
        before_check: impl Fn(),
    ) -> Option<T> {
        loop {
            let next_check = wait.until().min(Instant::now() + CHECK_INTERVAL);
            if let Ok(output) = timeout_at(next_check, &mut awaited).await {
                return Some(output);
            }

            before_check();
            self.maybe_close_stopped();
            if next_check == wait.until() {
                return None;
            }
        }
    }

    fn maybe_close_stopped(&self) {
        let mut checks = self.checks.locked();
        if checks.last.is_some_and(|last| last.elapsed() < CHECK_INTERVAL / 2) {
            return;
        }
        checks.last = Some(Instant::now());
        let needs_exemption = std::mem::take(&mut checks.needs_exemption);
        drop(checks);

        let bytes = self.parts().into_iter().map(Budget::missing_bytes).sum();
        let closed = self.readers.close_stopped(Shortage { bytes, needs_exemption });
        if closed == 0 {
            return;
        }

        // The longest waiters have probably come with the readers that have stopped. Each group of them would stop the others again.
        self.parts().into_iter().for_each(Budget::serve_newest_first);
        self.log_closed(closed);
    }

    fn log_closed(&self, closed: usize) {
        let mut checks = self.checks.locked();
        if checks.logged.is_none_or(|logged| logged.elapsed() >= LOG_INTERVAL) {
            checks.logged = Some(Instant::now());
            warn!(closed, "memory for answers is full; closing connections that have stopped reading");
        }
    }
}

impl Default for Budgets {
    fn default() -> Budgets {
        Budgets::new(BudgetSizes::default())
    }
}

/// How long a request waits for memory.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Wait {
    Read {
        until: Instant,
    },
    /// The limit on open watches bounds these waiters.
    Watch {
        until: Instant,
    },
}

impl Wait {
    fn until(self) -> Instant {
        match self {
            Wait::Read { until } | Wait::Watch { until } => until,
        }
    }
}

impl CacheShare {
    /// It shrinks when further caches are used.
    pub(crate) fn bytes(&self) -> usize {
        *self.0 / (Arc::strong_count(&self.0) - 1).max(1)
    }
}

fn no_room(budget: &Budget) -> Error {
    refusal(budget, "the memory for answers")
}

fn refusal(budget: &Budget, name: &str) -> Error {
    budget.count_refusal();
    metrics::call_refused();
    Error::Overloaded { queue: name.to_owned(), retry_after: RETRY }
}
