//! Follows the changes of keys in all shards.
//!
//! A watch consists of parts of the key space, at first one for each shard. Each part has its own timestamp, up to which
//! all its versions were returned, and reads on from there, at any replica. So shards do not wait for each other. After a
//! failure, a split or a merge, no version is missing or returned again.
//!
//! A watch starts in `kv.rs`, and sends its requests through a [`Source`]. Each part takes these steps:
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
//!
//! Clients and nodes use the same loop: a node runs it for clients that are not written in Rust.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, stream};
use tokio::time::{Instant, sleep};

use quorate_api::error::{Advice, Error, Result};
use quorate_api::wire::request::{KeyRequest, KeyResponse, Page};
use quorate_base::injected::is_injected;
use quorate_base::types::read::{ConsistentSnapshot, Scan, WatchShard, WatchStart, WatchedShard};
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_base::types::{Key, KeyRange, Timestamp};

/// How often [`WatchBatch::resolved`] rises by default if some shards have no writes.
pub const PROGRESS_DEFAULT: Duration = Duration::from_secs(60);
/// Longest wait of a node for a version. After that, the request is sent again.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// How long a part retries after transient errors before it reports one.
const REPORT_ERROR_AFTER: Duration = Duration::from_secs(10);
/// Shortest wait of a node for a version, while the resolved timestamp is needed soon.
const WAIT_MIN: Duration = Duration::from_millis(20);
/// The lowest [`WatchShard::age_max`] that nodes accept.
const AGE_MIN: Duration = Duration::from_millis(100);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The current keys of a shard are read at one timestamp for at most this time, because the history of the
/// shard must still reach back to that timestamp afterwards.
const SNAPSHOT_MAX: Duration = Duration::from_secs(60);
const PAGE_KEYS: u32 = 1_000;
const PAGE_BYTES: u32 = 1024 * 1024;

/// Which changes are followed.
#[derive(Debug, Clone)]
pub struct WatchOptions {
    /// The keys.
    pub ranges: Vec<KeyRange>,
    /// Where the watch begins.
    pub start: WatchStart,
    /// How often [`WatchBatch::resolved`] rises if some shards have no writes.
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
    let mut watch = Watch {
        source: source.for_one_watch().unwrap_or(source),
        progress: options.progress,
        resolve,
        in_flight: FuturesUnordered::new(),
        parts: BTreeMap::new(),
        last_number: 0,
        held: (options.start == WatchStart::Now).then(Vec::new),
        start: Timestamp::ZERO,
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
        watch.start_request(Part { range, keys: KeyRange::ALL, state, failing_since: None }, Duration::ZERO);
    }

    stream::unfold(watch, |mut watch| async { Some((watch.next().await?, watch)) }).boxed()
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

/// A part of the key space.
#[derive(Debug, Clone)]
struct Part {
    /// The watched range to which it belongs.
    range: KeyRange,
    /// See [`WatchShard::part`].
    keys: KeyRange,
    state: PartState,
    /// The time of the first failure since the last success or reported error. Further pages of one snapshot do not count
    /// as a success.
    failing_since: Option<Instant>,
}

/// What the next request of a part does.
#[derive(Debug, Clone)]
enum PartState {
    /// Asks where the shard ends, which needs no leader. So a shard without a leader does not delay the next shards.
    /// The timestamp is passed on to [`PartState::Begin`].
    Divide(Timestamp),
    /// Asks for a confirmed timestamp. The part begins there, or at this one if that is lower.
    Begin(Timestamp),
    /// Reads the current keys.
    Scan(ScanCursor),
    /// Begins after this timestamp. It is not returned as resolved: in an idle shard, the next write removes its history.
    Begun(Timestamp),
    /// All versions up to this timestamp were returned.
    Follow(Timestamp),
}

impl PartState {
    /// The state of a new part that begins at `latest` or earlier. A single key cannot span shards.
    fn first(range: &KeyRange, latest: Timestamp) -> PartState {
        if range.is_of_key() { PartState::Begin(latest) } else { PartState::Divide(latest) }
    }

    fn resolved(&self) -> Option<Timestamp> {
        match self {
            PartState::Follow(at) => Some(*at),
            PartState::Divide(_) | PartState::Begin(_) | PartState::Scan(_) | PartState::Begun(_) => None,
        }
    }
}

/// How far the current keys of a part were read.
#[derive(Debug, Clone)]
struct ScanCursor {
    next: Key,
    /// The snapshot that the scan continues, and the time at which its first page was requested.
    snapshot: Option<(ConsistentSnapshot, Instant)>,
    /// The scan returns buckets instead of ordered keys.
    is_hash: bool,
}

impl ScanCursor {
    fn starting_at(next: Key, is_hash: bool) -> ScanCursor {
        ScanCursor { next, snapshot: None, is_hash }
    }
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

/// The result of one request of a part.
struct PartUpdate {
    changes: Vec<KeyVersion>,
    /// The parts that replace the part that sent the request.
    parts: Vec<Part>,
}

struct Watch {
    source: Arc<dyn Source>,
    progress: Duration,
    resolve: Resolve,
    /// One request for each of the `parts`, with its number.
    in_flight: FuturesUnordered<BoxFuture<'static, (u64, Result<PartUpdate>)>>,
    parts: BTreeMap<u64, Part>,
    last_number: u64,
    /// The parts that have begun and wait for the others. `None`: parts do not wait.
    held: Option<Vec<Part>>,
    /// The highest timestamp at which a part has begun.
    start: Timestamp,
    /// The highest version that was returned.
    highest: Timestamp,
    goal: Option<Goal>,
    /// The last resolved timestamp that was returned.
    resolved: Timestamp,
    /// When the last resolved timestamp was returned.
    last_progress: Option<Instant>,
}

impl Watch {
    /// Waits for the next batch. `None` after a permanent error.
    async fn next(&mut self) -> Option<Result<WatchBatch>> {
        loop {
            let (number, update) = self.in_flight.next().await?;
            let part = self.parts.remove(&number).expect("each request belongs to a part");
            let PartUpdate { changes, parts } = match update {
                Ok(update) => update,
                Err(error) => match self.handle_failure(part, error) {
                    Some(error) => return Some(Err(error)),
                    None => continue,
                },
            };

            self.add(parts);
            self.highest = changes.iter().map(|change| change.version).fold(self.highest, Timestamp::max);
            let resolved = self.newly_resolved(!changes.is_empty());
            self.maybe_hurry();

            if !changes.is_empty() || resolved.is_some() {
                return Some(Ok(WatchBatch { changes, resolved }));
            }
        }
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

        let request = async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            (number, reader.advance(&part).await)
        };
        self.in_flight.push(request.boxed());
    }

    /// While there is a goal, parts wait briefly, and parts below the goal ask for a recent timestamp. The waits grow,
    /// because a clock that is far ahead can make the goal unreachable for a long time.
    fn reader_for(&self, part: &Part) -> Reader {
        let source = Arc::clone(&self.source);
        let progress = self.progress;
        let Some(goal) = self.goal else {
            return Reader { source, wait: progress, age_max: progress };
        };

        let wait = (goal.since.elapsed() / 2).max(WAIT_MIN).min(progress);
        let target = goal.at.max(self.start);
        let is_behind = matches!(part.state, PartState::Begun(at) | PartState::Follow(at) if at < target);
        let age_max = if is_behind { wait.max(AGE_MIN) } else { progress };
        Reader { source, wait, age_max }
    }

    /// Makes the returned changes the next goal, if they are to be resolved promptly. The waiting requests are sent again.
    fn maybe_hurry(&mut self) {
        if self.resolve == Resolve::Promptly && self.goal.is_none() && self.highest > self.resolved {
            self.goal = Some(Goal::now(self.highest));
            self.in_flight.clear();
            for part in mem::take(&mut self.parts).into_values() {
                self.start_request(part, Duration::ZERO);
            }
        }
    }

    /// Repeats the request of a part, or ends the watch. Returns the error if the caller must know it.
    fn handle_failure(&mut self, part: Part, error: Error) -> Option<Error> {
        if matches!(error.advice(), Advice::Fix | Advice::Stop) {
            self.in_flight.clear();
            return Some(error);
        }

        let since = part.failing_since.unwrap_or_else(Instant::now);
        if since.elapsed() < REPORT_ERROR_AFTER {
            self.start_request(Part { failing_since: Some(since), ..part }, RETRY_PAUSE);
            return None;
        }

        self.start_request(Part { failing_since: None, ..part }, RETRY_PAUSE);
        Some(error)
    }

    /// The timestamp up to which all parts are complete, if it has risen. Without changes or a goal, it is returned from time
    /// to time only: each idle shard would cause a message otherwise.
    fn newly_resolved(&mut self, has_changes: bool) -> Option<Timestamp> {
        let is_due = self.last_progress.is_none_or(|last| last.elapsed() >= self.progress);
        if !has_changes && !is_due && self.goal.is_none() {
            return None;
        }

        // `None` is the minimum, so one part without a resolved timestamp holds back the whole watch.
        let resolved = self.parts.values().map(|part| part.state.resolved()).min().flatten()?;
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

/// Sends one request for one part.
struct Reader {
    source: Arc<dyn Source>,
    /// See [`WatchShard::wait`].
    wait: Duration,
    /// See [`WatchShard::age_max`].
    age_max: Duration,
}

impl Reader {
    async fn advance(&self, part: &Part) -> Result<PartUpdate> {
        let (after, wait) = match &part.state {
            PartState::Scan(cursor) => return self.scan(part, cursor).await,
            PartState::Divide(_) => (Some(Timestamp::MAX), Duration::ZERO),
            PartState::Begin(_) => (None, Duration::ZERO),
            PartState::Begun(after) => (Some(*after), Duration::ZERO),
            PartState::Follow(after) => (Some(*after), self.wait.min(WAIT_MAX)),
        };

        let follow = WatchShard {
            range: part.range.clone(),
            part: part.keys.clone(),
            after,
            wait,
            age_max: self.age_max,
        };
        let (request, answer_of) = KeyRequest::watch_shard(follow).split();
        let WatchedShard { versions, up_to, end } = answer_of(self.source.ask(request, None).await?)?;

        let next = match part.state {
            PartState::Divide(latest) => PartState::Begin(latest),
            PartState::Begin(latest) => PartState::Begun(up_to.min(latest)),
            PartState::Scan(_) | PartState::Begun(_) | PartState::Follow(_) => PartState::Follow(up_to),
        };
        // The answer says nothing about the keys beyond the end of the shard, so they keep their state.
        let parts = part.divided(end, next, |_| part.state.clone());
        Ok(PartUpdate { changes: versions, parts })
    }

    /// Returns a page of the current keys as changes.
    async fn scan(&self, part: &Part, cursor: &ScanCursor) -> Result<PartUpdate> {
        let ScanCursor { next, snapshot, is_hash } = cursor;
        let began = snapshot.as_ref().map_or_else(Instant::now, |(_, began)| *began);
        let mut page = self.read_page(part, cursor).await?;

        if page.unordered.is_some() && !is_hash {
            // Only a scan of the whole keyspace reads each shard at one timestamp.
            let state = PartState::Scan(ScanCursor::starting_at(next.clone(), true));
            return Ok(PartUpdate { changes: Vec::new(), parts: vec![Part { state, ..part.clone() }] });
        }

        let mut changes = page.take_versions();
        changes.retain(|change| part.range.contains(&change.key));

        let next = match page.unordered {
            Some(unordered) => unordered.resume,
            None => page.rest.map(|rest| rest.start),
        };
        let parts = match (next, page.rest_snapshot) {
            (Some(next), Some(snapshot)) if began.elapsed() < SNAPSHOT_MAX => {
                let state = PartState::Scan(ScanCursor {
                    next,
                    snapshot: Some((snapshot, began)),
                    is_hash: *is_hash,
                });
                vec![Part { state, ..part.clone() }]
            }
            // The keys read so far are watched from the timestamp of their snapshot. The rest gets a new snapshot.
            (next, _) => part.divided(next, PartState::Begun(page.as_of), |start| {
                PartState::Scan(ScanCursor::starting_at(start, *is_hash))
            }),
        };
        Ok(PartUpdate { changes, parts })
    }

    async fn read_page(&self, part: &Part, cursor: &ScanCursor) -> Result<Page> {
        let ScanCursor { next, snapshot, is_hash } = cursor;
        let unread = KeyRange { start: next.clone(), end: part.keys.end.clone() };
        let scan = Scan {
            range: if *is_hash { KeyRange::ALL } else { part.range.intersect(&unread) },
            keys_max: PAGE_KEYS,
            bytes_max: PAGE_BYTES,
            reverse: false,
            keys_only: false,
            read: ReadKind::Linearizable,
            snapshot: snapshot.as_ref().map(|(snapshot, _)| snapshot.clone()),
        };
        let resume = if *is_hash && !next.is_empty() { Some(next.clone()) } else { None };

        let (request, answer_of) = KeyRequest::scan(scan).split();
        answer_of(self.source.ask(request, resume).await?)
    }
}

impl Part {
    /// The parts before and after a key, with their states. `after` is called with that key.
    fn divided(&self, at: Option<Key>, before: PartState, after: impl FnOnce(Key) -> PartState) -> Vec<Part> {
        let new_part = |keys, state| Part { range: self.range.clone(), keys, state, failing_since: None };
        let Some((left, right)) = at.and_then(|at| self.keys.split_at(at)) else {
            return vec![new_part(self.keys.clone(), before)];
        };

        let right_state = after(right.start.clone());
        vec![new_part(left, before), new_part(right, right_state)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
