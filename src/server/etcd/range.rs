//! Reads of the etcd API. Any node answers them, from one consistent snapshot whose newest revision is in the header.

use std::time::Duration;

use tokio::time::Instant;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names::Record;
use quorate_api::etcd::range::{Selection, is_page, respond};
use quorate_api::etcd::{check, names};
use quorate_api::wire::proto::etcd::{
    HashKvResponse, LeaseStatus, RangeRequest, RangeResponse, ResponseHeader,
};
use quorate_api::wire::request::{EtcdRefusal, Page, Scan};
use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics::RequestKind;
use quorate_base::types::keyspace::ETCD_RECORD_BYTES_MAX;
use quorate_base::types::request::{KeyValue as StoredValue, ReadKind};
use quorate_base::types::{KeyRange, Timestamp};

use crate::etcd::EtcdApi;
use crate::etcd::counting::CountedRequest;
use crate::etcd::keys::scan;
use crate::keys::standby::{self, Guarded};
use crate::memory::answer_sizes::ITEM_BYTES;
use crate::memory::budgets::{Receiver, Wait};
use crate::memory::room::{self, Attempt, Fitted, Need};

const PAGE_KEYS_MAX: usize = 1_000;
pub(super) const PAGE_BYTES_MAX: u32 = 2 * 1024 * 1024;
/// Keys without values in a page.
pub(super) const COUNTED_PER_PAGE: u32 = 10_000;
/// Longest answer. A longer one is refused before it takes the memory of the node.
const ANSWER_BYTES_MAX: usize = 512 * 1024 * 1024;
/// An answer to a request with a limit ends after this many bytes. The client continues as after the limit.
const LIMITED_ANSWER_BYTES: usize = 32 * 1024 * 1024;
/// A read is refused after it has waited so long for memory. Kubernetes allows this time for a list.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// An answer is read in short pages up to this length, so that it does not claim the memory of a long one.
const SMALL_ANSWER_BYTES: u32 = 256 * 1024;
/// How long one page may take. As in etcd, a long list may take longer than any other request.
pub(super) const PAGE_MAX: Duration = super::REQUEST_MAX;
/// How long the record of a change may take.
const RECORD_MAX: Duration = Duration::from_secs(5);
/// Attempts to read a snapshot before its history is collected.
const SNAPSHOTS_MAX: usize = 3;

/// The newest revision at a timestamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) revision: i64,
    pub(crate) as_of: Timestamp,
}

impl EtcdApi {
    /// Reads a range for a caller in this process.
    pub async fn range(
        &self,
        request: &RangeRequest,
        until: Instant,
    ) -> Result<Result<RangeResponse, EtcdRefusal>> {
        Ok(self.fitted_range(request, until).await?.answer)
    }

    /// Reads a range. A large answer waits until the budget has room for it.
    pub(crate) async fn fitted_range(
        &self,
        request: &RangeRequest,
        until: Instant,
    ) -> Result<Fitted<Result<RangeResponse, EtcdRefusal>>> {
        let counted = CountedRequest::begin(RequestKind::EtcdRange, until);
        let need = Need {
            receiver: Receiver::Client,
            bytes_max: if request.range_end.is_empty() {
                ETCD_RECORD_BYTES_MAX
            } else {
                2 * PAGE_BYTES_MAX as usize
            },
            wait: wait_for_memory(),
        };
        let read = |attempt| match attempt {
            Attempt::First => self.answer_range(request, until),
            Attempt::Later => self.answer_range(request, self.until(None)),
        };

        let mut exemption = None;
        let fitted = room::fit(self.budgets(), need, read, bytes_of).await;
        let answer = counted.end(fitted.map(|fitted| {
            exemption = fitted.exemption;
            fitted.answer
        }))?;
        Ok(Fitted { answer, exemption })
    }

    async fn answer_range(
        &self,
        request: &RangeRequest,
        until: Instant,
    ) -> Result<Result<RangeResponse, EtcdRefusal>> {
        if let Err(refusal) = check::range(request) {
            return Ok(Err(refusal));
        }
        self.ensure_keyspace(until).await?;
        if is_of_current_key(request)
            && let Some(response) = self.read_key(request, until).await?
        {
            return Ok(Ok(response));
        }
        let mut attempts = SNAPSHOTS_MAX;
        loop {
            let head = self.head(request.serializable).await?;
            let as_of = match self.time_of(request.revision, head, until).await? {
                Ok(as_of) => as_of,
                Err(refusal) => return Ok(Err(refusal)),
            };
            attempts -= 1;
            match self.read(request, head.revision, as_of).await {
                Err(error) if error.is_history_lost() && as_of != head.as_of => {
                    return Ok(Err(EtcdRefusal::Compacted));
                }
                Err(error) if error.is_history_lost() && attempts > 0 => {}
                read => return read.map(Ok),
            }
        }
    }

    /// Reads one key without a scan. `None`: the keyspace has no revision yet, or its history has just changed.
    async fn read_key(&self, request: &RangeRequest, until: Instant) -> Result<Option<RangeResponse>> {
        self.admit_fresh_read().await?;
        let (found, as_of) = self.0.keys.get_as_of(&names::record(&request.key), until).await?;
        let Some(revision) = self.revision_at(as_of, until).await else {
            return Ok(None);
        };
        let record: Option<Record> = found.map(|found| decoded("a record", &found.value)).transpose()?;
        let kvs = Vec::from_iter(record.map(|record| record.into_message(request.key.clone())));
        Ok(Some(respond(request, kvs, revision)))
    }

    /// The newest revision at a timestamp. Reads between two writes share one search.
    async fn revision_at(&self, as_of: Timestamp, until: Instant) -> Option<i64> {
        if let Some(head) = self.0.last_head.locked().filter(|head| head.as_of == as_of) {
            return Some(head.revision);
        }
        let page = self.page(scan_of_head(Some(as_of)), until).await.ok()?;
        let revision = names::revision_of(&page.items.first()?.key)?;
        *self.0.last_head.locked() = Some(Head { revision, as_of });
        Some(revision)
    }

    /// The newest revision. With `may_be_old`, reads the local replica. Never returns an older revision than this
    /// node has sent to a client.
    pub(crate) async fn head(&self, may_be_old: bool) -> Result<Head> {
        if may_be_old {
            let head = self.read_head(ReadKind::Follower, Duration::from_secs(1)).await;
            if let Ok(head) = head.as_ref()
                && head.revision >= self.newest_told()
            {
                return Ok(*head);
            }
        }
        self.admit_fresh_read().await?;
        let head = self.read_head(ReadKind::Linearizable, super::REQUEST_MAX).await?;
        self.record_served_revision(head.revision);
        Ok(head)
    }

    /// Fails in a standby and in a closed source.
    async fn admit_fresh_read(&self) -> Result<()> {
        standby::admit(self.host()?, Guarded::FreshRead, super::REQUEST_MAX).await.map(drop)
    }

    async fn read_head(&self, read: ReadKind, within: Duration) -> Result<Head> {
        let page = self.page(Scan { read, ..scan_of_head(None) }, Instant::now() + within).await?;
        let revision = match page.items.first().and_then(|item| names::revision_of(&item.key)) {
            Some(revision) => revision,
            None => self.first_revision(read, within).await?,
        };
        Ok(Head { revision, as_of: page.as_of })
    }

    /// Before the first writer, the keyspace is as in etcd: a first revision, without keys.
    async fn first_revision(&self, read: ReadKind, within: Duration) -> Result<i64> {
        // A restore has begun with its first record, or with its mark.
        for restored in [names::records(&KeyRange::ALL), KeyRange::of_key(&names::compacted())] {
            let scan = Scan { keys_only: true, read, ..scan(restored, 1, PAGE_BYTES_MAX, None) };
            if !self.0.keys.first_page(scan, within).await?.items.is_empty() {
                return Err(self.0.keys.being_restored());
            }
        }
        self.0.keys.first_revision()
    }

    /// The timestamp at which a revision was the newest one.
    pub(crate) async fn time_of(
        &self,
        revision: i64,
        head: Head,
        until: Instant,
    ) -> Result<Result<Timestamp, EtcdRefusal>> {
        if revision <= 0 || revision == head.revision {
            return Ok(Ok(head.as_of));
        }
        if revision > head.revision {
            return Ok(Err(EtcdRefusal::FutureRevision));
        }
        if revision < self.compacted(head, until).await? {
            return Ok(Err(EtcdRefusal::Compacted));
        }
        let next = self.stored(KeyRange::of_key(&names::revision(revision + 1)), head, until).await?;
        Ok(next.map(|next| Timestamp(next.versioned.version.0 - 1)).ok_or(EtcdRefusal::Compacted))
    }

    /// The compacted revision; -1 if there is none.
    pub(crate) async fn compacted(&self, head: Head, until: Instant) -> Result<i64> {
        let stored = self.stored(KeyRange::of_key(&names::compacted()), head, until).await?;
        stored.map_or(Ok(-1), |item| decoded("the compacted revision", &item.versioned.value))
    }

    async fn stored(&self, range: KeyRange, head: Head, until: Instant) -> Result<Option<StoredValue>> {
        let page = self.page(scan(range, 1, PAGE_BYTES_MAX, Some(head.as_of)), until).await?;
        Ok(page.items.into_iter().next())
    }

    /// The record of a key, and the timestamp at which it was read.
    pub(super) async fn record(
        &self,
        key: &[u8],
        as_of: Option<Timestamp>,
    ) -> Result<(Option<Record>, Timestamp)> {
        let range = KeyRange::of_key(&names::record(key));
        let page = self.page(scan(range, 1, u32::MAX, as_of), Instant::now() + RECORD_MAX).await?;
        let record = page.items.first().map(|item| decoded("a record", &item.versioned.value));
        Ok((record.transpose()?, page.as_of))
    }

    async fn read(&self, request: &RangeRequest, revision: i64, as_of: Timestamp) -> Result<RangeResponse> {
        let range = names::records(&names::requested_range(&request.key, &request.range_end));
        let bytes_enough = if is_page(request) { LIMITED_ANSWER_BYTES } else { usize::MAX };
        let mut selection = Selection::new(request);
        let mut read = 0;
        let mut left = Some(range).filter(|range| !range.is_empty());
        while let Some(range) =
            left.take_if(|_| selection.keys_wanted() > 0 && selection.bytes() < bytes_enough)
        {
            let keys_max = selection.keys_wanted().min(PAGE_KEYS_MAX) as u32;
            let bytes_max = next_page_bytes(selection.bytes())?;
            let scan =
                Scan { reverse: selection.is_reverse(), ..scan(range, keys_max, bytes_max, Some(as_of)) };
            let page = self.page(scan, Instant::now() + PAGE_MAX).await?;

            read += page.items.len() as i64;
            select(&mut selection, page.items)?;
            left = page.rest;
        }

        let at = Head { revision: if request.revision > 0 { request.revision } else { revision }, as_of };
        let unread = match left {
            Some(rest) => Box::pin(self.count(rest, at)).await?,
            None => 0,
        };
        let response = selection.into_response(read + unread, revision);
        Ok(RangeResponse { more: response.more || (unread > 0 && !request.count_only), ..response })
    }

    /// A hash of all keys at a revision.
    pub(crate) async fn hash(&self, revision: i64) -> Result<Result<HashKvResponse, EtcdRefusal>> {
        let until = self.until(None);
        self.ensure_keyspace(until).await?;
        let head = self.head(false).await?;
        let as_of = match self.time_of(revision, head, until).await? {
            Ok(as_of) => as_of,
            Err(refusal) => return Ok(Err(refusal)),
        };
        let (mut hash, mut left) = (0, Some(names::records(&KeyRange::ALL)));
        while let Some(range) = left.take() {
            let scan = scan(range, PAGE_KEYS_MAX as u32, PAGE_BYTES_MAX, Some(as_of));
            let page = self.page(scan, Instant::now() + PAGE_MAX).await?;
            for item in &page.items {
                hash = crc32c::crc32c_append(hash, &item.key);
                hash = crc32c::crc32c_append(hash, &item.versioned.value);
            }
            left = page.rest;
        }
        let header = Some(ResponseHeader { revision: head.revision, ..Default::default() });
        let compact_revision = self.compacted(head, Instant::now() + PAGE_MAX).await?;
        Ok(Ok(HashKvResponse { header, hash, compact_revision }))
    }

    pub(crate) async fn leases(&self, until: Instant) -> Result<(ResponseHeader, Vec<LeaseStatus>)> {
        self.ensure_keyspace(until).await?;
        let head = self.head(false).await?;
        let (mut leases, mut left) = (Vec::new(), Some(names::leases()));
        while let Some(range) = left.take() {
            let scan =
                Scan { keys_only: true, ..scan(range, COUNTED_PER_PAGE, PAGE_BYTES_MAX, Some(head.as_of)) };
            let page = self.page(scan, Instant::now() + PAGE_MAX).await?;
            let ids = page.items.iter().filter_map(|item| names::lease_of(&item.key));
            leases.extend(ids.map(|id| LeaseStatus { id }));
            left = page.rest;
        }
        Ok((ResponseHeader { revision: head.revision, ..Default::default() }, leases))
    }

    /// A page of the keyspace.
    pub(crate) async fn page(&self, scan: Scan, until: Instant) -> Result<Page> {
        self.0.keys.page(scan, until).await
    }
}

/// How long a request of an etcd client waits for memory, from now on.
pub(crate) fn wait_for_memory() -> Wait {
    Wait::Read { until: Instant::now() + WAIT_MAX }
}

/// Lets an answer of this length grow by a page. Returns the length of that page.
fn next_page_bytes(answer_bytes: usize) -> Result<u32> {
    if answer_bytes < SMALL_ANSWER_BYTES as usize {
        return Ok(SMALL_ANSWER_BYTES);
    }

    room::grow_list(answer_bytes + PAGE_BYTES_MAX as usize)?;
    Ok(PAGE_BYTES_MAX)
}

fn bytes_of(answer: &Result<RangeResponse, EtcdRefusal>) -> usize {
    let kvs = answer.iter().flat_map(|response| &response.kvs);
    kvs.map(|kv| kv.key.len() + kv.value.len() + ITEM_BYTES).sum()
}

/// Adds stored records to a selection.
fn select(selection: &mut Selection<'_>, items: Vec<StoredValue>) -> Result<()> {
    for item in items {
        let record: Record = decoded("a record", &item.versioned.value)?;
        if let Some(key) = names::user_key(&item.key) {
            selection.add(record.into_message(key));
        }
    }

    if selection.bytes() > ANSWER_BYTES_MAX {
        return Err(Error::invalid(
            "limit",
            "the answer would be longer than 512 MiB; set a limit, or lower it",
        ));
    }
    Ok(())
}

fn scan_of_head(as_of: Option<Timestamp>) -> Scan {
    Scan { reverse: true, keys_only: true, ..scan(names::revisions_from(0), 1, PAGE_BYTES_MAX, as_of) }
}

/// Whether a request is a linearizable read of the newest record of one key.
fn is_of_current_key(request: &RangeRequest) -> bool {
    let is_stored = request.key.len() <= names::KEY_BYTES_MAX;
    is_stored
        && request.range_end.is_empty()
        && request.revision <= 0
        && !request.serializable
        && !request.count_only
}

fn decoded<T: serde::de::DeserializeOwned>(what: &'static str, bytes: &[u8]) -> Result<T> {
    names::decode(what, bytes).map_err(|error| Error::Internal(error.to_string()))
}
