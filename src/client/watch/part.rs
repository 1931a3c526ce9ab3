//! The parts of a watch, and the request that each of them sends next.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use quorate_api::error::Result;
use quorate_api::wire::request::{KeyRequest, Page};
use quorate_base::types::read::{ConsistentSnapshot, Scan, ScanMoment, WatchShard, WatchedShard};
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_base::types::{Key, KeyRange, Timestamp};

use super::Source;

/// The current keys of a shard are read at one timestamp for at most this time, because the history of the
/// shard must still reach back to that timestamp afterwards.
const SNAPSHOT_MAX: Duration = Duration::from_secs(60);
const PAGE_KEYS: u32 = 1_000;

/// A part of the key space.
#[derive(Debug, Clone)]
pub(super) struct Part {
    /// The watched range to which it belongs.
    pub(super) range: KeyRange,
    /// See [`WatchShard::part`].
    pub(super) keys: KeyRange,
    pub(super) state: PartState,
    /// The time of the first failure since the last success or reported error.
    pub(super) failing_since: Option<Instant>,
}

/// What the next request of a part does.
#[derive(Debug, Clone)]
pub(super) enum PartState {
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
    pub(super) fn first(range: &KeyRange, latest: Timestamp) -> PartState {
        if range.is_of_key() { PartState::Begin(latest) } else { PartState::Divide(latest) }
    }

    pub(super) fn resolved(&self) -> Option<Timestamp> {
        match self {
            PartState::Follow(at) => Some(*at),
            PartState::Divide(_) | PartState::Begin(_) | PartState::Scan(_) | PartState::Begun(_) => None,
        }
    }
}

/// How far the current keys of a part were read.
#[derive(Debug, Clone)]
pub(super) struct ScanCursor {
    next: Key,
    /// The snapshot that the scan continues, and the time at which its first page was requested.
    snapshot: Option<(ConsistentSnapshot, Instant)>,
    /// The scan returns buckets instead of ordered keys.
    is_hash: bool,
}

impl ScanCursor {
    pub(super) fn starting_at(next: Key, is_hash: bool) -> ScanCursor {
        ScanCursor { next, snapshot: None, is_hash }
    }
}

/// The result of one request of a part.
pub(super) struct PartUpdate {
    pub(super) changes: Vec<KeyVersion>,
    /// The parts that replace the part that sent the request. The first one has the keys that were read.
    pub(super) parts: Vec<Part>,
    /// The timestamp that the leader has confirmed, if the part has begun with this request.
    pub(super) confirmed: Option<Timestamp>,
}

/// Sends one request for one part.
pub(super) struct Reader {
    pub(super) source: Arc<dyn Source>,
    /// See [`WatchShard::wait`].
    pub(super) wait: Duration,
    /// See [`WatchShard::age_max`].
    pub(super) age_max: Duration,
    /// See [`WatchShard::bytes_max`]. Also limits a page of the current keys.
    pub(super) bytes_max: u32,
}

impl Reader {
    pub(super) async fn advance(&self, part: &Part) -> Result<PartUpdate> {
        let (after, wait) = match &part.state {
            PartState::Scan(cursor) => return self.scan(part, cursor).await,
            PartState::Divide(_) => (Some(Timestamp::MAX), Duration::ZERO),
            PartState::Begin(_) => (None, Duration::ZERO),
            PartState::Begun(after) => (Some(*after), Duration::ZERO),
            PartState::Follow(after) => (Some(*after), self.wait),
        };

        let follow = WatchShard {
            range: part.range.clone(),
            part: part.keys.clone(),
            after,
            wait,
            age_max: self.age_max,
            bytes_max: self.bytes_max,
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
        let confirmed = matches!(part.state, PartState::Begin(_)).then_some(up_to);
        Ok(PartUpdate { changes: versions, parts, confirmed })
    }

    /// Returns a page of the current keys as changes.
    async fn scan(&self, part: &Part, cursor: &ScanCursor) -> Result<PartUpdate> {
        let ScanCursor { next, snapshot, is_hash } = cursor;
        let began = snapshot.as_ref().map_or_else(Instant::now, |(_, began)| *began);
        let mut page = self.read_page(part, cursor).await?;

        if page.unordered.is_some() && !is_hash {
            // Only a scan of the whole keyspace reads each shard at one timestamp.
            let state = PartState::Scan(ScanCursor::starting_at(next.clone(), true));
            return Ok(PartUpdate {
                changes: Vec::new(),
                parts: vec![part.with_state(state)],
                confirmed: None,
            });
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
                vec![part.with_state(state)]
            }
            // The keys read so far are watched from the timestamp of their snapshot. The rest gets a new snapshot.
            (next, _) => part.divided(next, PartState::Begun(page.as_of), |start| {
                PartState::Scan(ScanCursor::starting_at(start, *is_hash))
            }),
        };
        Ok(PartUpdate { changes, parts, confirmed: None })
    }

    async fn read_page(&self, part: &Part, cursor: &ScanCursor) -> Result<Page> {
        let ScanCursor { next, snapshot, is_hash } = cursor;
        let unread = KeyRange { start: next.clone(), end: part.keys.end.clone() };
        let scan = Scan {
            range: if *is_hash { KeyRange::ALL } else { part.range.intersect(&unread) },
            keys_max: PAGE_KEYS,
            bytes_max: self.bytes_max,
            reverse: false,
            keys_only: false,
            read: ReadKind::Linearizable,
            snapshot: snapshot.as_ref().map(|(snapshot, _)| snapshot.clone()),
            moment: ScanMoment::PerShard,
            skips_etcd: false,
        };
        let resume = if *is_hash && !next.is_empty() { Some(next.clone()) } else { None };

        let (request, answer_of) = KeyRequest::scan(scan).split();
        answer_of(self.source.ask(request, resume).await?)
    }
}

impl Part {
    /// The part after a successful request.
    fn with_state(&self, state: PartState) -> Part {
        Part { state, failing_since: None, ..self.clone() }
    }

    /// The parts before and after a key, with their states. `after` is called with that key.
    fn divided(&self, at: Option<Key>, before: PartState, after: impl FnOnce(Key) -> PartState) -> Vec<Part> {
        let new_part = |keys, state| Part { keys, ..self.with_state(state) };
        let Some((left, right)) = at.and_then(|at| self.keys.split_at(at)) else {
            return vec![self.with_state(before)];
        };

        let right_state = after(right.start.clone());
        vec![new_part(left, before), new_part(right, right_state)]
    }
}
