//! Follows the changes of keys in all shards.
//!
//! A watch consists of parts of the key space, at first one for each shard. Each part has its own timestamp, up to which
//! all its versions were returned, and reads on from there, at any replica. So shards do not wait for each other. After a
//! failure, a split or a merge, no version is missing or returned again.
//!
//! The rules:
//!
//! - **A part begins at a timestamp that its leader has confirmed, or at the requested one if that is lower.** A leader
//!   with a slow clock can still write below the requested timestamp.
//! - **A timestamp belongs to a part of the key space, not to a shard.** Shards are split and merged.
//!
//! Clients and nodes use the same loop: a node for its own clients that are not written in Rust.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt, stream};
use tokio::time::{Instant, sleep};

use crate::error::{Advice, Error, Result};
use crate::types::read::{ConsistentSnapshot, Follow, Followed, Scan, WatchStart};
use crate::types::request::{KeyVersion, ReadKind};
use crate::types::{Key, KeyRange, Timestamp};
use crate::wire::request::{KeyRequest, KeyResponse, Page};

/// How often [`WatchBatch::resolved`] rises by default if some shards have no writes.
pub const PROGRESS_DEFAULT: Duration = Duration::from_secs(60);
/// Longest wait of a node for a version. After that, the request is sent again.
const WAIT_MAX: Duration = Duration::from_secs(20);
/// How long errors that can pass are not reported.
const PATIENCE: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The current keys of a shard are read at one timestamp for this time. Its history must reach back to it afterwards.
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
    /// All changes of all keys up to this timestamp were returned. `None`: nothing new.
    pub resolved: Option<Timestamp>,
}

/// Sends the requests of a watch.
pub trait Source: Send + Sync + 'static {
    /// Sends a request. `resume` continues a scan of a hash keyspace.
    fn ask(&self, request: KeyRequest, resume: Option<Key>) -> BoxFuture<'static, Result<KeyResponse>>;
}

/// Starts a watch.
pub fn start(source: Arc<dyn Source>, options: WatchOptions) -> BoxStream<'static, Result<WatchBatch>> {
    let mut watch = Watch {
        reader: Reader { source, progress: options.progress },
        running: FuturesUnordered::new(),
        positions: BTreeMap::new(),
        last_number: 0,
        resolved: Timestamp::ZERO,
        progressed: None,
    };
    for range in disjoint(options.ranges) {
        let part = Part { range, keys: KeyRange::ALL, state: State::Begin(options.start), failing: None };
        watch.run(part, Duration::ZERO);
    }
    stream::unfold(watch, |mut watch| async { Some((watch.next().await?, watch)) }).boxed()
}

/// The same keys, each in one range only.
fn disjoint(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    let mut disjoint: Vec<KeyRange> = Vec::new();
    for range in ranges.into_iter().filter(|range| !range.is_empty()) {
        match disjoint.last_mut().filter(|last| last.end.as_ref().is_none_or(|end| *end > range.start)) {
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
    /// See [`Follow::part`].
    keys: KeyRange,
    state: State,
    /// Since when its requests fail.
    failing: Option<Instant>,
}

#[derive(Debug, Clone)]
enum State {
    Begin(WatchStart),
    /// Reads the current keys.
    Scan(Scanned),
    /// All versions up to this timestamp were returned.
    Follow(Timestamp),
}

/// How far the current keys of a part were read.
#[derive(Debug, Clone)]
struct Scanned {
    began: Instant,
    next: Key,
    snapshot: Option<ConsistentSnapshot>,
    /// The scan returns buckets instead of ordered keys.
    is_hash: bool,
}

/// What the answer to a request of a part means.
struct Step {
    changes: Vec<KeyVersion>,
    /// The parts that take the place of the one before.
    parts: Vec<Part>,
}

type Running = BoxFuture<'static, (u64, Part, Result<Step>)>;

struct Watch {
    reader: Reader,
    running: FuturesUnordered<Running>,
    /// By the numbers of the parts. `None`: the part has not begun.
    positions: BTreeMap<u64, Option<Timestamp>>,
    last_number: u64,
    resolved: Timestamp,
    /// When the last resolved timestamp was returned.
    progressed: Option<Instant>,
}

impl Watch {
    fn run(&mut self, part: Part, pause: Duration) {
        self.last_number += 1;
        let (number, reader) = (self.last_number, self.reader.clone());
        let position = if let State::Follow(at) = part.state { Some(at) } else { None };
        self.positions.insert(number, position);
        let step = async move {
            if !pause.is_zero() {
                sleep(pause).await;
            }
            let step = reader.step(&part).await;
            (number, part, step)
        };
        self.running.push(step.boxed());
    }

    /// `None` after an error that cannot pass.
    async fn next(&mut self) -> Option<Result<WatchBatch>> {
        loop {
            let (number, part, step) = self.running.next().await?;
            self.positions.remove(&number);
            let Step { changes, parts } = match step {
                Ok(step) => step,
                Err(error) => match self.failed(part, error) {
                    Some(error) => return Some(Err(error)),
                    None => continue,
                },
            };
            parts.into_iter().for_each(|part| self.run(part, Duration::ZERO));
            let resolved = self.newly_resolved(!changes.is_empty());
            if !changes.is_empty() || resolved.is_some() {
                return Some(Ok(WatchBatch { changes, resolved }));
            }
        }
    }

    /// Repeats the request of a part, or ends the watch. Returns the error if the caller must know it.
    fn failed(&mut self, part: Part, error: Error) -> Option<Error> {
        if matches!(error.advice(), Advice::Fix | Advice::Stop) {
            self.running = FuturesUnordered::new();
            return Some(error);
        }
        let since = part.failing.unwrap_or_else(Instant::now);
        let is_reported = since.elapsed() >= PATIENCE;
        self.run(Part { failing: (!is_reported).then_some(since), ..part }, RETRY_PAUSE);
        is_reported.then_some(error)
    }

    /// The timestamp up to which all parts are complete, if it has risen. Without changes, it is returned from time to time
    /// only: each idle shard would cause a message otherwise.
    fn newly_resolved(&mut self, has_changes: bool) -> Option<Timestamp> {
        let is_time = self.progressed.is_none_or(|last| last.elapsed() >= self.reader.progress);
        if !has_changes && !is_time {
            return None;
        }
        let resolved = self.positions.values().copied().min().flatten().filter(|at| *at > self.resolved)?;
        (self.resolved, self.progressed) = (resolved, Some(Instant::now()));
        Some(resolved)
    }
}

/// Sends one request for one part.
#[derive(Clone)]
struct Reader {
    source: Arc<dyn Source>,
    progress: Duration,
}

impl Reader {
    async fn step(&self, part: &Part) -> Result<Step> {
        match &part.state {
            State::Begin(WatchStart::Current) => {
                let next = part.keys.start.clone();
                let scanned = Scanned { began: Instant::now(), next, snapshot: None, is_hash: false };
                self.scan(part, scanned).await
            }
            State::Scan(scanned) => self.scan(part, scanned.clone()).await,
            State::Begin(WatchStart::Now) => self.follow(part, None, Timestamp::MAX).await,
            State::Begin(WatchStart::After(after)) => self.follow(part, None, *after).await,
            State::Follow(after) => self.follow(part, Some(*after), Timestamp::MAX).await,
        }
    }

    /// Reads the versions after a timestamp. Afterwards, the part is at most at the timestamp `most`.
    async fn follow(&self, part: &Part, after: Option<Timestamp>, most: Timestamp) -> Result<Step> {
        let follow = Follow {
            range: part.range.clone(),
            part: part.keys.clone(),
            after,
            wait: self.progress.min(WAIT_MAX),
            age_max: self.progress,
        };
        let (request, answer_of) = KeyRequest::follow(follow).split();
        let Followed { versions, up_to, end } = answer_of(self.source.ask(request, None).await?)?;
        let parts = part.divided(end, State::Follow(up_to.min(most)), part.state.clone());
        Ok(Step { changes: versions, parts })
    }

    /// Reads a page of the current keys.
    async fn scan(&self, part: &Part, mut scanned: Scanned) -> Result<Step> {
        let unread = KeyRange { start: scanned.next.clone(), end: part.keys.end.clone() };
        let scan = Scan {
            range: if scanned.is_hash { KeyRange::ALL } else { part.range.intersect(&unread) },
            keys_max: PAGE_KEYS,
            bytes_max: PAGE_BYTES,
            reverse: false,
            keys_only: false,
            read: ReadKind::Linearizable,
            snapshot: scanned.snapshot.take(),
        };
        let resume = (scanned.is_hash && !scanned.next.is_empty()).then(|| scanned.next.clone());
        let (request, answer_of) = KeyRequest::scan(scan).split();
        let mut page: Page = answer_of(self.source.ask(request, resume).await?)?;
        if page.unordered.is_some() && !scanned.is_hash {
            // Only a scan of the whole keyspace reads each shard at one timestamp.
            let state = State::Scan(Scanned { is_hash: true, ..scanned });
            return Ok(Step { changes: Vec::new(), parts: vec![Part { state, ..part.clone() }] });
        }
        let mut changes = page.take_versions();
        changes.retain(|change| part.range.contains(&change.key));
        let next = match page.unordered {
            Some(unordered) => unordered.resume,
            None => page.rest.map(|rest| rest.start),
        };
        let parts = match (next, page.rest_snapshot) {
            (Some(next), Some(snapshot)) if scanned.began.elapsed() < SNAPSHOT_MAX => {
                let state = State::Scan(Scanned { next, snapshot: Some(snapshot), ..scanned });
                vec![Part { state, ..part.clone() }]
            }
            (next, _) => part.divided(next, State::Follow(page.as_of), State::Begin(WatchStart::Current)),
        };
        Ok(Step { changes, parts })
    }
}

impl Part {
    /// The parts before and after a key, with their states.
    fn divided(&self, at: Option<Key>, before: State, after: State) -> Vec<Part> {
        let of = |keys, state| Part { range: self.range.clone(), keys, state, failing: None };
        match at.and_then(|at| self.keys.split_at(at)) {
            None => vec![of(self.keys.clone(), before)],
            Some((left, right)) => vec![of(left, before), of(right, after)],
        }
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
