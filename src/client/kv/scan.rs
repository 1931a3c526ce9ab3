//! Reads a range page by page.

use futures::stream::{BoxStream, StreamExt};

use quorate_api::error::Result;
use quorate_api::wire::request::{ConsistentSnapshot, KeyRequest, Page, Scan};
use quorate_base::types::{Key, KeyRange, Timestamp};

use super::{Kv, ScanOptions};

impl Kv {
    /// Reads a range in key order, page by page. A page is requested after the previous one was consumed, so
    /// memory contains only one. All pages of one shard are from one moment; each shard has its own. A key
    /// that exists during the whole scan is returned exactly once, even if shards are split meanwhile. After
    /// an error the stream ends, and all keys before it have been returned. In a hash keyspace, keys are
    /// returned bucket by bucket ([`Page::unordered`]).
    pub fn scan(&self, scan: ScanOptions) -> BoxStream<'static, Result<Page>> {
        self.scan_from(scan, None)
    }

    /// Like [`Kv::scan`], but reads all shards at the timestamp `at`. Their last timestamps must have reached
    /// it: [`Snapshots`](crate::Snapshots) ensures that.
    pub fn scan_at(&self, scan: ScanOptions, at: Timestamp) -> BoxStream<'static, Result<Page>> {
        self.scan_from(scan, Some(at))
    }

    fn scan_from(&self, scan: ScanOptions, at: Option<Timestamp>) -> BoxStream<'static, Result<Page>> {
        let state = Some(ScanState {
            kv: self.for_one_cluster(),
            keys_left: scan.limit,
            range: scan.range.clone(),
            at,
            snapshot: at.map(ConsistentSnapshot::at),
            resume: None,
            scan,
        });

        futures::stream::unfold(state, |state| async {
            let mut state = state?;
            match state.next_page().await {
                Ok(Some((page, true))) => Some((Ok(page), Some(state))),
                Ok(Some((page, false))) => Some((Ok(page), None)),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        })
        .boxed()
    }
}

/// The position of a scan between two pages.
struct ScanState {
    kv: Kv,
    scan: ScanOptions,
    /// The part of the range that is still to be read.
    range: KeyRange,
    /// `None`: the scan has no limit.
    keys_left: Option<u64>,
    /// The timestamp for all shards. `None`: each shard has its own.
    at: Option<Timestamp>,
    snapshot: Option<ConsistentSnapshot>,
    resume: Option<Key>,
}

impl ScanState {
    /// The next page, and whether there may be another one; `None` if nothing is left.
    async fn next_page(&mut self) -> Result<Option<(Page, bool)>> {
        if self.keys_left == Some(0) {
            return Ok(None);
        }

        let keys_max = self.keys_left.map_or(self.scan.page_keys, |left| {
            u32::try_from(left).map_or(self.scan.page_keys, |left| left.min(self.scan.page_keys))
        });
        let scan = Scan {
            range: self.range.clone(),
            keys_max,
            bytes_max: self.scan.page_bytes,
            reverse: self.scan.reverse,
            keys_only: self.scan.keys_only,
            read: self.kv.read_kind(self.scan.options.read),
            snapshot: self.snapshot.take(),
        };
        let request = KeyRequest::scan(scan).within(self.kv.keyspace_position(self.resume.take()));
        let page = self.kv.sender.send(request, self.scan.options.deadline).await?;
        self.kv.observe_answer(self.scan.options.read, page.as_of)?;

        // A snapshot of all shards has no border: each shard had reached its timestamp before any merge.
        self.snapshot = self.at.map(ConsistentSnapshot::at).or(page.rest_snapshot.clone());
        self.resume = page.unordered.as_ref().and_then(|it| it.resume.clone());
        if let Some(left) = &mut self.keys_left {
            *left = left.saturating_sub(page.items.len() as u64);
        }

        let has_more = match &page.rest {
            Some(rest) => {
                self.range = rest.clone();
                !rest.is_empty() && self.keys_left != Some(0)
            }
            None => false,
        };
        Ok(Some((page, has_more)))
    }
}
