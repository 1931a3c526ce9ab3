//! Requests that read and write keys, and their responses. Pure.

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::slice;
use std::time::Duration;

use quorate_base::types::job::TaggedPage;
use quorate_base::types::key::Anchor;
use quorate_base::types::keyspace::{KeyspaceName, etcd_range, outside_etcd};
use quorate_base::types::read::{
    ConsistentSnapshot, HistoryPage, KeyHistory, ReadChanges, ReadRange, Scan, WatchShard, WatchedShard,
};
use quorate_base::types::request::{
    Answered, KeyValue, KeyVersion, ReadKind, StoredValue, Write, WriteAnswer,
};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl};

use crate::wire::request::{Audience, Request, Requests, Response, TypedRequest, requests};

/// Reads one key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Get {
    pub key: Key,
    /// Linearizable, or from any replica.
    pub read: ReadKind,
}

/// Reads several keys. Keys of one shard are read from one consistent snapshot. Keys of different shards are
/// read from different snapshots. Each snapshot of a linearizable read is newer than the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchGet {
    pub keys: Vec<Key>,
    /// Linearizable, or from any replica.
    pub read: ReadKind,
    /// Delays the writes that change the keys without a read, so that a transaction can commit.
    pub delays_writes: bool,
    /// Names that delay. Without `delays_writes`, the request ends it.
    pub delay_id: Option<NonZeroU64>,
}

impl BatchGet {
    /// A read that delays no write.
    pub fn new(keys: Vec<Key>, read: ReadKind) -> BatchGet {
        BatchGet { keys, read, delays_writes: false, delay_id: None }
    }
}

/// Asks whether ranges have changed since they were read, or delays their writes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckRanges {
    pub ranges: Vec<ReadRange>,
    pub action: RangeAction,
}

/// What [`CheckRanges`] does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RangeAction {
    Check,
    /// Delays all writes in the ranges for a short time, so that a check can pass. The number names the delay.
    BeginDelay(NonZeroU64),
    EndDelay(NonZeroU64),
}

impl CheckRanges {
    /// The field of the `Invalid` error for a cluster that lacks this request.
    pub const CALL: &str = "check_ranges";

    /// Begins or ends a delay, which needs no timestamps.
    pub fn of_delay(ranges: &[KeyRange], action: RangeAction) -> CheckRanges {
        let ranges = ranges.iter().map(|range| ReadRange { range: range.clone(), as_of: Timestamp::ZERO });
        CheckRanges { ranges: ranges.collect(), action }
    }
}

/// One page of a scan.
#[derive(Debug, Clone, PartialEq)]
pub struct Page {
    /// The keys found.
    pub items: Vec<KeyValue>,
    /// The times to live of the items that have one.
    pub ttls: BTreeMap<Key, Ttl>,
    /// The unread part of the range. `None`: the scan is complete.
    pub rest: Option<KeyRange>,
    /// The page has all writes up to this timestamp. The only page of a scan over several shards can also have later ones, up
    /// to `answered.as_of`.
    pub as_of: Timestamp,
    /// The snapshot with which `rest` continues. `None`: nothing is left, the scan has reached its limit, or the next shard
    /// starts a new snapshot.
    pub rest_snapshot: Option<ConsistentSnapshot>,
    /// The replica that answered.
    pub answered: Answered,
    /// Set for a hash keyspace only, whose keys are not in key order.
    pub unordered: Option<Unordered>,
}

impl Page {
    /// Takes the items, each with its time to live.
    pub fn take_versions(&mut self) -> Vec<KeyVersion> {
        let versions = std::mem::take(&mut self.items).into_iter().map(|KeyValue { key, versioned }| {
            let ttl = self.ttls.remove(&key);
            KeyVersion { key, value: Some(versioned.value), version: versioned.version, ttl }
        });
        versions.collect()
    }

    /// If the scan skips the keys of etcd clients, lets the rest begin behind them, so that it needs none of their shards. Also
    /// removes those that a node of 0.11.0 has returned. Any release can change it.
    #[doc(hidden)]
    pub fn maybe_skip_etcd(mut self, scan: &Scan) -> Page {
        if !scan.skips_etcd {
            return self;
        }

        let etcd = etcd_range();
        self.items.retain(|item| !etcd.contains(&item.key));
        self.ttls.retain(|key, _| !etcd.contains(key));

        let parts = self.rest.iter().flat_map(outside_etcd);
        let rest = parts.reduce(|one, other| one.hull(&other));
        if rest != self.rest {
            // The snapshot of one shard may end before the new rest.
            self.rest_snapshot.take_if(|snapshot| {
                let has_border =
                    |rest: &KeyRange| snapshot.border.as_ref().is_none_or(|it| rest.has_inside(it));
                !rest.as_ref().is_some_and(has_border)
            });
        }
        Page { rest, ..self }
    }
}

/// Marks a page of a hash keyspace, which returns keys bucket by bucket.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Unordered {
    /// Pass this opaque value as [`KeyspaceRequest::resume`] to continue with `rest`.
    pub resume: Option<Key>,
}

/// Requests the last timestamp of the shard with a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaiseTimestamp {
    /// A stored key in the shard.
    pub key: Key,
    /// The timestamp that the shard must have reached; `ZERO` for any.
    pub at_least: Timestamp,
    /// Does not wait for undecided writes to several shards, so [`ReadableShard::last`] can be below their versions.
    pub skip_undecided: bool,
}

/// Makes the shard with a key keep its history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HoldHistory {
    /// A stored key in the shard.
    pub key: Key,
    /// The oldest timestamp that must stay readable.
    pub from: Timestamp,
}

/// Lets the history of the shard with a key begin anew.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BeginHistory {
    /// A stored key in the shard.
    pub key: Key,
    /// Earlier positions and request ids are refused.
    pub at: Timestamp,
}

impl BeginHistory {
    /// The field of the `Invalid` error for a node that lacks this request.
    pub const CALL: &str = "begin_history";
}

/// A shard, and the timestamps at which it can be read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadableShard {
    pub shard: ShardDescriptor,
    /// The last timestamp. A read at it includes every write that was acknowledged before the request.
    pub last: Timestamp,
    /// The oldest timestamp that can be read now.
    pub oldest: Timestamp,
    /// How long replaced versions are kept, in milliseconds.
    pub history_ms: u64,
    /// The clock of the shard's leader, in milliseconds.
    pub clock_ms: u64,
}

/// A request for keys of a keyspace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyspaceRequest {
    pub keyspace: KeyspaceName,
    /// The request, with keys as the client gave them.
    pub request: KeyRequest,
    /// Continues a scan or a range deletion: the value from the previous response.
    pub resume: Option<Key>,
}

requests! {
    /// A request that reads or writes keys.
    #[derive(Debug, Clone, PartialEq, Eq)]
    KeyRequest => KeyResponse in Keys;

    /// Returns the newest version of a key. `None`: the key does not exist.
    get: Get(get: Get) -> found: Option<StoredValue>, answered: Answered;
    /// Returns the versions in the order of the keys, and one [`Answered`] for each consistent snapshot read.
    batch_get: BatchGet(get: BatchGet) -> found: Vec<Option<StoredValue>>, answered: Vec<Answered>;
    /// Reads one page of a range.
    scan: Scan(scan: Scan) -> page: Page;
    /// Returns the index of a range that may have changed.
    check_ranges: CheckRanges(check: CheckRanges) -> changed: Option<usize>;
    /// Writes or deletes keys.
    write: Write(write: Write) -> outcome: WriteAnswer, answered: Answered;
    /// Returns one page of the versions that were made in a span of time. Has stored keys.
    read_changes: ReadChanges(wanted: ReadChanges) -> page: TaggedPage;
    /// Returns one page of the versions of a key. The receiving node combines other requests, and never forwards this one.
    key_history: KeyHistory(wanted: KeyHistory) -> page: HistoryPage;
    /// Returns the next versions in a shard, or waits for them.
    watch_shard: WatchShard(watch: WatchShard) -> followed: WatchedShard;
    /// Returns the last timestamp of a shard, and raises it if necessary. Has a stored key.
    raise_timestamp: RaiseTimestamp(raise: RaiseTimestamp) -> raised: Box<ReadableShard>;
    /// Keeps the history of a shard for some minutes. Has a stored key.
    hold_history: HoldHistory(hold: HoldHistory) -> shard: Box<ShardDescriptor>;
    /// Lets the history of a shard begin at a timestamp. Has a stored key.
    begin_history: BeginHistory(begin: BeginHistory) -> shard: Box<ShardDescriptor>;
}

/// Where the keys of a request are.
#[derive(Debug, Clone, Default)]
pub struct KeyspacePosition {
    /// The keyspace. `None`: the request has stored keys.
    pub keyspace: Option<KeyspaceName>,
    /// As [`KeyspaceRequest::resume`].
    pub resume: Option<Key>,
}

impl<A> TypedRequest<A, KeyRequest> {
    /// The same request for keys in this keyspace.
    pub fn within(
        self,
        keyspace_position: KeyspacePosition,
    ) -> TypedRequest<A, (KeyspacePosition, KeyRequest)> {
        self.map(|request| (keyspace_position, request))
    }
}

impl Requests for (KeyspacePosition, KeyRequest) {
    type Response = KeyResponse;
}

impl Audience for (KeyspacePosition, KeyRequest) {
    fn into_request(self) -> Request {
        let (KeyspacePosition { keyspace, resume }, request) = self;
        request.of(keyspace, resume)
    }

    fn response_in(response: Response) -> Option<KeyResponse> {
        KeyRequest::response_in(response)
    }
}

impl KeyRequest {
    /// The request for stored keys, or for keys of a keyspace.
    pub fn of(self, keyspace: Option<KeyspaceName>, resume: Option<Key>) -> Request {
        match keyspace {
            Some(keyspace) => Request::Keyspace(KeyspaceRequest { keyspace, request: self, resume }),
            None => Request::Keys(self),
        }
    }

    /// The consistency of a read. `None`: only the leader answers.
    pub fn read_kind(&self) -> Option<ReadKind> {
        match self {
            KeyRequest::Get(get) => Some(get.read),
            KeyRequest::BatchGet(get) => Some(get.read),
            KeyRequest::Scan(scan) => Some(scan.read),
            KeyRequest::KeyHistory(_) => Some(ReadKind::Linearizable),
            KeyRequest::CheckRanges(check) => match check.action {
                RangeAction::Check => Some(ReadKind::Linearizable),
                RangeAction::BeginDelay(_) | RangeAction::EndDelay(_) => None,
            },
            KeyRequest::ReadChanges(_) | KeyRequest::WatchShard(_) => Some(ReadKind::Follower),
            KeyRequest::Write(_)
            | KeyRequest::RaiseTimestamp(_)
            | KeyRequest::HoldHistory(_)
            | KeyRequest::BeginHistory(_) => None,
        }
    }

    /// Whether it is a read that a replica can often answer without its leader.
    pub fn is_weak_read(&self) -> bool {
        self.read_kind().is_some_and(|read| read != ReadKind::Linearizable)
    }

    /// How long a node may wait on purpose before it answers.
    pub fn wait(&self) -> Duration {
        match self {
            KeyRequest::WatchShard(follow) => follow.wait,
            _ => Duration::ZERO,
        }
    }

    /// Selects the first shard of the request. `None` for a batch without keys.
    pub fn anchor(&self) -> Option<Anchor<'_>> {
        match self {
            KeyRequest::Get(get) => Some(Anchor::At(&get.key)),
            KeyRequest::BatchGet(get) => get.keys.first().map(|key| Anchor::At(key)),
            KeyRequest::Scan(scan) => Some(scan.anchor()),
            KeyRequest::CheckRanges(check) => check.ranges.first().map(|read| Anchor::At(&read.range.start)),
            KeyRequest::Write(write) => Some(Anchor::At(write.first_key())),
            KeyRequest::KeyHistory(wanted) => Some(Anchor::At(&wanted.key)),
            KeyRequest::ReadChanges(wanted) => Some(Anchor::At(&wanted.range.start)),
            KeyRequest::WatchShard(follow) => Some(Anchor::At((&follow.range.start).max(&follow.part.start))),
            KeyRequest::RaiseTimestamp(raise) => Some(Anchor::At(&raise.key)),
            KeyRequest::HoldHistory(hold) => Some(Anchor::At(&hold.key)),
            KeyRequest::BeginHistory(begin) => Some(Anchor::At(&begin.key)),
        }
    }
}

impl KeyResponse {
    /// The replicas that answered: one for each consistent snapshot read. Empty if the response does not name them.
    pub fn answered(&self) -> &[Answered] {
        match self {
            KeyResponse::Get(_, answered) | KeyResponse::Write(_, answered) => slice::from_ref(answered),
            KeyResponse::BatchGet(_, answered) => answered,
            KeyResponse::Scan(page) => slice::from_ref(&page.answered),
            KeyResponse::ReadChanges(_)
            | KeyResponse::CheckRanges(_)
            | KeyResponse::KeyHistory(_)
            | KeyResponse::WatchShard(_)
            | KeyResponse::RaiseTimestamp(_)
            | KeyResponse::HoldHistory(_)
            | KeyResponse::BeginHistory(_) => &[],
        }
    }
}
