//! Follows the changes of keys in all shards.
//!
//! A watch consists of parts of the key space, at first one for each shard. Each part has its own timestamp, up to which
//! all its versions were received, and reads on from there, at any replica. So new changes do not wait for other shards. After a
//! failure, a split or a merge, no version is missing or returned again.
//!
//! A watch starts in `kv.rs`, and sends its requests through a [`Source`]. Each part (`watch/part.rs`) takes these steps:
//!
//! 1. It asks where its shard ends. The keys beyond become a new part.
//! 2. It asks the leader for a timestamp at which to begin.
//! 3. It asks for the versions after its timestamp, again and again.
//!
//! If the watch begins with the current keys, a scan replaces the first two steps.
//!
//! The rules:
//!
//! - **A part begins at a timestamp that its leader has confirmed, or at the requested one if that is lower.** A leader
//!   with a slow clock can still write below the requested timestamp.
//! - **A timestamp belongs to a part of the key space, not to a shard.** Shards are split and merged.
//! - **A watch has one start: the highest timestamp at which a part has begun.** No resolved timestamp is below it. Otherwise
//!   it would cover versions that the part has never read, and a watch that continues there would return older changes.
//! - **A watch from now on returns nothing until all parts have begun.** Otherwise a write could follow a returned change
//!   and still be before the beginning of its part.
//! - **A watch that returns changes also moves its resolved timestamp, however slow its reader is.** So it returns the changes
//!   that it has missed in the order of their versions (`watch/backlog.rs`), and waits briefly for a part that is further behind.
//!   Requests run in tasks, and do not depend on the reader.
//!
//! Clients and nodes use the same loop: a node runs it for clients that are not written in Rust.

mod backlog;
mod part;

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, stream};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use quorate_api::error::{Advice, Error, Result};
use quorate_api::wire::request::{KeyRequest, KeyResponse};
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::spawn;
use quorate_base::injected::is_injected;
use quorate_base::types::read::WatchStart;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};

use backlog::{Backlog, Taken};
use part::{Part, PartState, PartUpdate, Reader, ScanCursor};

/// How often [`WatchBatch::resolved`] rises by default if some shards have no writes.
pub const PROGRESS_DEFAULT: Duration = Duration::from_secs(60);
/// How long a part retries after transient errors before it reports one.
const REPORT_ERROR_AFTER: Duration = Duration::from_secs(10);
/// Longest wait of a node for a version. After that, the request is sent again.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// A watch shortens its [`Intervals`] by up to this fraction.
const SPREAD_DIVISOR: u32 = 4;
/// Shorter intervals stay as they are, so that none falls below [`AGE_MIN`].
const SPREAD_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Shortest wait of a node for a version, while the resolved timestamp is needed soon.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// The lowest age of a timestamp for which a request may ask.
const AGE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// Longest wait of a node after a failure. Only an answer shows that the outage has ended.
const WAIT_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// How long missed changes wait for a part that is further behind. A shard without a majority delays them once by this time.
const ORDER_WAIT_MAX: Duration = Duration::from_secs(2);
/// The size of one page of each part together. A watch whose reader has stopped keeps about that much.
const PAGES_BYTES: usize = 1024 * 1024;
/// With smaller pages, a watch would spend its time on requests.
const PAGE_BYTES_MIN: usize = 8 * 1024;

/// Which changes are followed.
#[derive(Debug, Clone)]
pub struct WatchOptions {
    /// The keys.
    pub ranges: Vec<KeyRange>,
    /// Where the watch begins.
    pub start: WatchStart,
    /// How often [`WatchBatch::resolved`] rises if some shards have no writes. A watch may choose an interval that is up to a
    /// quarter shorter.
    pub progress: Duration,
}

impl WatchOptions {
    /// Follows a range from now on.
    pub fn of(range: KeyRange) -> WatchOptions {
        WatchOptions { ranges: vec![range], start: WatchStart::Now, progress: PROGRESS_DEFAULT }
    }

    /// Begins elsewhere.
    #[must_use]
    pub fn from(self, start: WatchStart) -> WatchOptions {
        WatchOptions { start, ..self }
    }
}

/// Some changes, in an order in which the versions of each key rise.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct WatchBatch {
    /// The changes. All changes of one write have the same version.
    pub changes: Vec<KeyVersion>,
    /// All changes of all keys up to this timestamp were returned. `None`: nothing new. The first one comes as soon as all
    /// shards are watched.
    pub resolved: Option<Timestamp>,
}

/// Sends the requests of a watch.
pub trait Source: Send + Sync + 'static {
    /// Sends a request. `resume` continues a scan of a hash keyspace.
    fn ask(&self, request: KeyRequest, resume: Option<Key>) -> BoxFuture<'static, Result<KeyResponse>>;

    /// A source for one watch, which fails if another cluster takes over. `None`: that cannot happen.
    fn for_one_watch(&self) -> Option<Arc<dyn Source>> {
        None
    }

    /// Whether requests wait for memory. Missed changes then wait for no other part, whose page may need their memory.
    fn lacks_memory(&self) -> bool {
        false
    }
}

/// When [`WatchBatch::resolved`] passes a change if other shards have no writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Resolve {
    /// After [`WatchOptions::progress`] at the latest.
    InIntervals,
    /// At once. That takes a log entry in each of those shards, up to 20 times a second.
    Promptly,
}

/// Starts a watch.
pub fn start(source: Arc<dyn Source>, options: WatchOptions) -> BoxStream<'static, Result<WatchBatch>> {
    start_resolving(source, options, Resolve::InIntervals)
}

/// Like [`start`], with a choice of how soon changes are resolved.
pub fn start_resolving(
    source: Arc<dyn Source>,
    options: WatchOptions,
    resolve: Resolve,
) -> BoxStream<'static, Result<WatchBatch>> {
    let source = source.for_one_watch().unwrap_or(source);

    // Requests need a runtime, so the first ones are sent when the stream is first polled.
    let watch = stream::once(async move { Watch::start(source, options, resolve) });
    watch
        .flat_map(|watch| stream::unfold(watch, |mut watch| async { Some((watch.next().await?, watch)) }))
        .boxed()
}

/// Merges overlapping ranges and drops empty ones, so that no key is watched twice.
fn disjoint(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|one, other| one.start.cmp(&other.start));

    let mut disjoint: Vec<KeyRange> = Vec::new();
    for range in ranges.into_iter().filter(|range| !range.is_empty()) {
        let overlapping =
            disjoint.last_mut().filter(|last| last.end.as_ref().is_none_or(|end| *end > range.start));
        match overlapping {
            Some(last) if last.covers(&range) => {}
            Some(last) => last.end = range.end,
            None => disjoint.push(range),
        }
    }
    disjoint
}

/// A timestamp that all parts should reach soon.
#[derive(Debug, Clone, Copy)]
struct Goal {
    at: Timestamp,
    since: Instant,
}

impl Goal {
    fn now(at: Timestamp) -> Goal {
        Goal { at, since: Instant::now() }
    }
}

/// The intervals of a watch whose keys do not change.
struct Intervals {
    /// See [`WatchOptions::progress`].
    progress: Duration,
    /// After this time, a request is sent again.
    wait: Duration,
}

impl Intervals {
    /// Gives each watch intervals of its own. Otherwise watches that began together would always repeat their requests together,
    /// and changes would queue behind those requests.
    fn spread(progress: Duration) -> Intervals {
        let wait = progress.min(WAIT_MAX);
        if wait < SPREAD_INTERVAL_MIN {
            return Intervals { progress, wait };
        }

        // Progress is noticed only at the end of a wait. So both shrink by one factor, and the wait keeps the whole
        // milliseconds of the protocol.
        let usual_ms = wait.as_millis() as u32;
        let wait_ms = usual_ms - Randomness.below(u64::from(usual_ms / SPREAD_DIVISOR)) as u32;
        Intervals { progress: progress / usual_ms * wait_ms, wait: Duration::from_millis(u64::from(wait_ms)) }
    }
}

/// The end of a request.
struct Answer {
    /// The number of its part.
    number: u64,
    update: Result<PartUpdate>,
    /// The reader may look at it much later.
    at: Instant,
}

struct Watch {
    source: Arc<dyn Source>,
    intervals: Intervals,
    resolve: Resolve,
    /// One request for each of the `parts`.
    in_flight: FuturesUnordered<BoxFuture<'static, Answer>>,
    parts: BTreeMap<u64, Part>,
    last_number: u64,
    /// The parts that have begun and wait for the others. `None`: parts do not wait.
    held: Option<Vec<Part>>,
    /// It has the parts that wait for the reader.
    backlog: Backlog<Part>,
    /// The highest timestamp at which a part has begun.
    start: Timestamp,
    /// The changes up to this timestamp were made before the watch began. `None` unless it continues an earlier watch.
    missed_up_to: Option<Timestamp>,
    /// Since when missed changes wait for a part that is further behind.
    blocked_since: Option<Instant>,
    /// The highest version that was returned.
    highest: Timestamp,
    goal: Option<Goal>,
    /// The last resolved timestamp that was returned.
    resolved: Timestamp,
    /// When the last resolved timestamp was returned.
    last_progress: Option<Instant>,
}

impl Watch {
    fn start(source: Arc<dyn Source>, options: WatchOptions, resolve: Resolve) -> Watch {
        let mut watch = Watch {
            source,
            intervals: Intervals::spread(options.progress),
            resolve,
            in_flight: FuturesUnordered::new(),
            parts: BTreeMap::new(),
            last_number: 0,
            held: (options.start == WatchStart::Now).then(Vec::new),
            backlog: Backlog::new(),
            start: Timestamp::ZERO,
            missed_up_to: matches!(options.start, WatchStart::After(_)).then_some(Timestamp::ZERO),
            blocked_since: None,
            highest: Timestamp::ZERO,
            goal: Some(Goal::now(Timestamp::ZERO)),
            resolved: Timestamp::ZERO,
            last_progress: None,
        };

        for range in disjoint(options.ranges) {
            let state = match options.start {
                WatchStart::Current => PartState::Scan(ScanCursor::starting_at(Key::new(), false)),
                WatchStart::Now => PartState::first(&range, Timestamp::MAX),
                WatchStart::After(after) => PartState::first(&range, after),
            };
            let part = Part { range, keys: KeyRange::ALL, state, failing_since: None };
            watch.start_request(part, Duration::ZERO);
        }
        watch
    }

    /// Waits for the next batch. `None` after a permanent error.
    async fn next(&mut self) -> Option<Result<WatchBatch>> {
        let mut awaited = None;
        loop {
            let mut changes = match self.receive_all(awaited.take()) {
                Ok(scanned) => scanned,
                Err(error) => return Some(Err(error)),
            };
            changes.append(&mut self.take_changes());

            self.highest = changes.iter().map(|change| change.version).fold(self.highest, Timestamp::max);
            let resolved = self.newly_resolved(!changes.is_empty());
            self.maybe_hurry();
            if !changes.is_empty() || resolved.is_some() {
                return Some(Ok(WatchBatch { changes, resolved }));
            }

            awaited = match self.blocked_since.filter(|_| self.backlog.first().is_some()) {
                Some(since) => timeout_at(since + ORDER_WAIT_MAX, self.in_flight.next()).await.ok().flatten(),
                None => Some(self.in_flight.next().await?),
            };
        }
    }

    /// Handles the answers that have arrived. Stops after a page of the current keys, and returns it.
    fn receive_all(&mut self, mut awaited: Option<Answer>) -> Result<Vec<KeyVersion>> {
        for _ in 0..self.parts.len() {
            let Some(answer) = awaited.take().or_else(|| self.in_flight.next().now_or_never().flatten())
            else {
                break;
            };
            let scanned = self.receive(answer)?;
            if !scanned.is_empty() {
                return Ok(scanned);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the current keys of the answer. Its changes go to the backlog.
    fn receive(&mut self, Answer { number, update, at }: Answer) -> Result<Vec<KeyVersion>> {
        let part = self.parts.remove(&number).expect("each request belongs to a part");
        let PartUpdate { mut changes, mut parts, confirmed } = match update {
            Ok(update) => update,
            Err(error) => return self.handle_failure(part, error, at).map(|()| Vec::new()),
        };

        self.missed_up_to = self.missed_up_to.map(|missed| missed.max(confirmed.unwrap_or_default()));
        if matches!(part.state, PartState::Divide(_)) {
            // The search for the shards advances, and may take long if there are many.
            self.blocked_since = None;
        }
        if !changes.is_empty() && !matches!(part.state, PartState::Scan(_)) {
            self.backlog.add(mem::take(&mut changes), parts.remove(0));
        }

        // An idle shard must not hold back the resolved timestamp of missed changes.
        if let (Some(goal), Some(missed)) = (&mut self.goal, self.missed_up_to)
            && self.backlog.first().is_some()
        {
            goal.at = goal.at.max(missed);
        }

        self.add(parts);
        Ok(changes)
    }

    /// The next changes of the backlog; none while they wait for another part.
    fn take_changes(&mut self) -> Vec<KeyVersion> {
        let Some(first) = self.backlog.first() else {
            return Vec::new();
        };

        let up_to = self.returnable_up_to(first);
        let Taken { changes, resumed } = self.backlog.take(up_to);
        for part in resumed {
            self.start_request(part, Duration::ZERO);
        }
        changes
    }

    /// The highest version that may be returned now. `first` is the lowest one of the backlog.
    fn returnable_up_to(&mut self, first: Timestamp) -> Timestamp {
        let is_missed = self.missed_up_to.is_some_and(|missed| first <= missed);
        if !is_missed || is_injected("missed-changes-unordered") {
            return Timestamp::MAX;
        }

        if let Some(received) = self.received_up_to().filter(|received| *received >= first) {
            self.blocked_since = None;
            return received;
        }

        let blocked_for = self.blocked_since.get_or_insert_with(Instant::now).elapsed();
        if blocked_for < ORDER_WAIT_MAX && !self.source.lacks_memory() {
            Timestamp::ZERO
        } else {
            Timestamp::MAX
        }
    }

    /// The timestamp up to which all parts have received their changes. `None` if one has not received its first answer.
    fn received_up_to(&self) -> Option<Timestamp> {
        // `None` is the minimum.
        self.parts.values().chain(self.backlog.paused()).map(|part| part.state.resolved()).min().flatten()
    }

    /// Sends the next request of each part, unless the part must wait until all others have begun.
    fn add(&mut self, parts: Vec<Part>) {
        for part in parts {
            if let PartState::Begun(at) = part.state
                && !is_injected("watch-without-one-start")
            {
                self.start = self.start.max(at);
                if let Some(held) = &mut self.held {
                    held.push(part);
                    continue;
                }
            }
            self.start_request(part, Duration::ZERO);
        }

        // Held parts are not in `self.parts`, so it is empty when all parts have begun.
        if self.parts.is_empty()
            && let Some(held) = self.held.take()
        {
            for part in held {
                self.start_request(part, Duration::ZERO);
            }
        }
    }

    fn start_request(&mut self, part: Part, pause: Duration) {
        self.last_number += 1;
        let number = self.last_number;
        let reader = self.reader_for(&part);
        self.parts.insert(number, part.clone());

        let request = AbortOnDropHandle::new(spawn(async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            Answer { number, update: reader.advance(&part).await, at: Instant::now() }
        }));
        let ended = move |error| Answer {
            number,
            update: Err(Error::Internal(format!("the task of a watch has ended: {error}"))),
            at: Instant::now(),
        };
        self.in_flight.push(request.map(move |answer| answer.unwrap_or_else(ended)).boxed());
    }

    /// While there is a goal, parts wait briefly, and parts below the goal ask for a recent timestamp. The waits grow,
    /// because a clock that is far ahead can make the goal unreachable for a long time.
    fn reader_for(&self, part: &Part) -> Reader {
        let source = Arc::clone(&self.source);
        let Intervals { progress, wait: idle_wait } = self.intervals;
        let wait_max =
            if part.failing_since.is_some() { idle_wait.min(WAIT_AFTER_FAILURE) } else { idle_wait };
        let bytes_max = self.page_bytes(part) as u32;
        let Some(goal) = self.goal else {
            return Reader { source, wait: wait_max, age_max: progress, bytes_max };
        };

        let wait = (goal.since.elapsed() / 2).max(WAIT_MIN).min(progress);
        let target = goal.at.max(self.start);
        let is_behind = matches!(part.state, PartState::Begun(at) | PartState::Follow(at) if at < target);
        let age_max = if is_behind { wait.max(AGE_MIN) } else { progress };
        Reader { source, wait: wait.min(wait_max), age_max, bytes_max }
    }

    /// The first page of changes is small, since the number of parts is not known yet.
    fn page_bytes(&self, part: &Part) -> usize {
        if part.state.resolved().is_none() && !matches!(part.state, PartState::Scan(_)) {
            return PAGE_BYTES_MIN;
        }

        // A single part has up to two pages at a time.
        let parts = (self.parts.len() + self.backlog.pages() + 1).max(2);
        (PAGES_BYTES / parts).max(PAGE_BYTES_MIN)
    }

    /// Sets a new goal if changes must be resolved soon. The waiting requests are sent again.
    fn maybe_hurry(&mut self) {
        // A node can search so long for the missed changes that the first goal is reached before they arrive.
        let has_changes = self.backlog.first().is_some() || self.highest > self.resolved;
        let missed = self.missed_up_to.filter(|_| has_changes).unwrap_or_default();
        let wanted = match self.resolve {
            Resolve::InIntervals => missed,
            Resolve::Promptly => missed.max(self.highest),
        };

        if self.goal.is_none() && wanted > self.resolved {
            self.goal = Some(Goal::now(wanted));
            self.in_flight.clear();
            for part in mem::take(&mut self.parts).into_values() {
                self.start_request(part, Duration::ZERO);
            }
        }
    }

    /// Repeats the request of a part that has failed at this time, or ends the watch. Returns the error if the caller must know it.
    fn handle_failure(&mut self, part: Part, error: Error, at: Instant) -> Result<()> {
        if matches!(error.advice(), Advice::Fix | Advice::Stop) {
            self.in_flight.clear();
            self.parts.clear();
            self.backlog = Backlog::new();
            return Err(error);
        }

        let since = part.failing_since.unwrap_or(at);
        if at < since + REPORT_ERROR_AFTER {
            self.start_request(Part { failing_since: Some(since), ..part }, RETRY_PAUSE);
            return Ok(());
        }

        self.start_request(Part { failing_since: None, ..part }, RETRY_PAUSE);
        Err(error)
    }

    /// The timestamp up to which all parts are complete, if it has risen. Without changes or a goal, it is returned from time
    /// to time only: each idle shard would cause a message otherwise.
    fn newly_resolved(&mut self, has_changes: bool) -> Option<Timestamp> {
        let is_due = self.last_progress.is_none_or(|last| last.elapsed() >= self.intervals.progress);
        if !has_changes && !is_due && self.goal.is_none() {
            return None;
        }

        let before_backlog =
            self.backlog.first().map_or(Timestamp::MAX, |first| Timestamp(first.0.saturating_sub(1)));
        let resolved = self.received_up_to()?.min(before_backlog);
        if resolved <= self.resolved || resolved < self.start {
            return None;
        }

        if self.goal.is_some_and(|goal| resolved >= goal.at) {
            self.goal = None;
        }
        self.resolved = resolved;
        self.last_progress = Some(Instant::now());
        Some(resolved)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures::future::join_all;
    use quorate_api::wire::request::WatchShard;
    use quorate_base::types::read::WatchedShard;

    use super::*;

    /// The shard below `m` needs a second to find its change at 50. The other one is idle since 20, until it is asked for more.
    struct SlowSearch(Instant);

    impl SlowSearch {
        async fn answer(began: Instant, asked: WatchShard) -> WatchedShard {
            let is_busy = asked.keys().start[..] < b"m"[..];
            let end = Some(Key::from("m")).filter(|end| asked.keys().has_inside(end));
            let has_found = began.elapsed() >= Duration::from_secs(1);
            let change = KeyVersion { key: "a".into(), value: None, version: Timestamp(50), ttl: None };
            let (versions, up_to) = match asked.after {
                Some(after) if is_busy && after < change.version && has_found => (vec![change], 60),
                Some(after) if is_busy && after < change.version => (Vec::new(), 20),
                _ if is_busy || asked.age_max < PROGRESS_DEFAULT / 2 => (Vec::new(), 60),
                _ => (Vec::new(), 20),
            };
            if versions.is_empty() {
                sleep(if is_busy { WAIT_MIN } else { asked.wait }).await;
            }
            WatchedShard { versions, up_to: Timestamp(up_to), end }
        }
    }

    impl Source for SlowSearch {
        fn ask(&self, request: KeyRequest, _: Option<Key>) -> BoxFuture<'static, Result<KeyResponse>> {
            let KeyRequest::WatchShard(asked) = request else { panic!("{request:?}") };
            SlowSearch::answer(self.0, asked).map(|page| Ok(KeyResponse::WatchShard(page))).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_shard_does_not_hold_back_missed_changes_that_were_found_late() {
        let began = Instant::now();
        let options = WatchOptions::of(KeyRange::ALL).from(WatchStart::After(Timestamp(10)));
        let mut batches = start(Arc::new(SlowSearch(began)), options);
        while batches.next().await.unwrap().unwrap().resolved < Some(Timestamp(50)) {}
        assert!(began.elapsed() < ORDER_WAIT_MAX, "{:?}", began.elapsed());
    }

    /// A shard in which only other keys change. Its timestamp counts the milliseconds since this time.
    struct OtherKeysChange(Instant);

    impl Source for OtherKeysChange {
        fn ask(&self, request: KeyRequest, _: Option<Key>) -> BoxFuture<'static, Result<KeyResponse>> {
            let KeyRequest::WatchShard(asked) = request else { panic!("{request:?}") };
            let began = self.0;
            async move {
                sleep(asked.wait).await;
                let up_to = Timestamp(1 + began.elapsed().as_millis() as u64);
                Ok(KeyResponse::WatchShard(WatchedShard { versions: Vec::new(), up_to, end: None }))
            }
            .boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn watches_that_begin_together_report_progress_at_different_times_and_none_is_late() {
        for progress in [Duration::from_secs(5), WAIT_MAX, PROGRESS_DEFAULT] {
            let began = Instant::now();
            let watches = (0..100).map(|_| async move {
                let options = WatchOptions { progress, ..WatchOptions::of(KeyRange::ALL) };
                let mut batches = start(Arc::new(OtherKeysChange(began)), options);
                // The first batch only says that the watch has begun.
                batches.next().await.unwrap().unwrap();
                batches.next().await.unwrap().unwrap();
                began.elapsed()
            });

            let times = BTreeSet::from_iter(join_all(watches).await);
            assert!(times.len() > 50, "{times:?}");

            let expected = progress / 2..progress + 2 * WAIT_MIN;
            assert!(times.iter().all(|time| expected.contains(time)), "{times:?}");
        }
    }

    #[test]
    fn no_key_is_followed_twice() {
        let range = |start: &'static str, end: &'static str| KeyRange {
            start: start.into(),
            end: (!end.is_empty()).then(|| end.into()),
        };
        let given = vec![
            range("m", "p"),
            range("a", "c"),
            range("b", "b"),
            range("b", "d"),
            range("a", "b"),
            range("n", ""),
        ];
        assert_eq!(disjoint(given), [range("a", "d"), range("m", "")]);
    }
}
