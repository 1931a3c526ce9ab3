//! The gRPC service `Kv`: reads and writes.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming, async_trait};

use quorate_api::error::{Error, Result};
use quorate_api::wire::batch::RequestBatch;
use quorate_api::wire::convert::kv;
use quorate_api::wire::convert::kv::WholeScan;
use quorate_api::wire::proto::v1;
use quorate_api::wire::proto::v1::kv_server::Kv;
use quorate_api::wire::request::{KeyRequest, KeyspacePosition, Page, ScanMoment};
use quorate_base::types::ClusterId;
use quorate_base::types::request::ReadKind;
use quorate_client::WatchOptions;

use crate::memory::budgets::Budgets;
use crate::ports::SCANS_OPEN_MAX;
use crate::ports::endpoint::{CallContext, DEADLINE_DEFAULT, Endpoint, OVERLOADED_RETRY, overloaded};
use crate::ports::grpc::key_calls::{KeyCalls, keyspace_position_of, stopping};
use crate::ports::grpc::request_stream;
use crate::ports::grpc::watches;
use crate::ports::grpc::watches::Watcher;
use crate::ports::message_streams::respond;
use crate::ports::request_budget::RequestBudget;

/// Maximum number of keys in one page of a scan. Between pages other requests are served.
pub const PAGE_KEYS_MAX: u32 = 1_000;
/// Maximum size of keys and values in one page of a scan.
pub const PAGE_BYTES_MAX: u32 = 256 * 1024;

/// Implements `Kv`.
pub struct KvService {
    calls: Arc<KeyCalls>,
    scans: Arc<Semaphore>,
    budget: RequestBudget,
}

impl KvService {
    /// Creates the service. Requests in streams use `budget`. Watches and streams end when `closing` is cancelled.
    pub fn new(endpoint: Arc<Endpoint>, budget: RequestBudget, closing: CancellationToken) -> KvService {
        let calls = Arc::new(KeyCalls::new(endpoint, closing));
        KvService { calls, scans: Arc::new(Semaphore::new(SCANS_OPEN_MAX)), budget }
    }

    /// All budgets of the node.
    pub(in crate::ports) fn budgets(&self) -> &Budgets {
        self.budget.budgets()
    }

    /// The messages of `Kv.Scan`.
    pub(in crate::ports) async fn scan_pages(
        &self,
        request: Request<v1::ScanRequest>,
    ) -> Result<BoxStream<'static, Result<v1::ScanResponse, Status>>, Status> {
        let caller = self.admit(&request)?;
        let keyspace_position =
            keyspace_position_of(&request.get_ref().keyspace, &request.get_ref().resume_key);
        let keyspace_position = keyspace_position?;
        let (whole, cluster) = kv::decode_scan(request.into_inner())?;
        let Ok(open) = self.scans.clone().try_acquire_owned() else {
            return Err(overloaded("open scans", OVERLOADED_RETRY).into());
        };
        let pages = Pages {
            endpoint: self.calls.endpoint.clone(),
            ends: caller.deadline.and_then(|deadline| Instant::now().checked_add(deadline)),
            caller,
            cluster,
            keyspace_position,
            left: Some(whole),
            _open: open,
        };
        // The headers and the first page are sent together, which saves clients and nodes a wake-up.
        let Some((first, left)) = pages.next().await else {
            return Ok(stream::empty().boxed());
        };
        let later = stream::unfold(left, Pages::next);
        Ok(stream::once(ready(first)).chain(later).boxed())
    }

    /// The messages of `Kv.Watch`.
    pub(in crate::ports) fn watch_messages(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<BoxStream<'static, Result<v1::WatchResponse, Status>>, Status> {
        let caller = self.admit(&request)?;
        let keyspace = kv::decode_keyspace(&request.get_ref().keyspace)?;
        let (kv::Watch { ranges, start, progress }, cluster) = kv::decode_watch(request.into_inner())?;
        let budgets = Arc::clone(self.budget.budgets());
        let watcher = Watcher { endpoint: self.calls.endpoint.clone(), budgets, caller, cluster, keyspace };
        let messages = watches::messages(watcher, WatchOptions { ranges, start, progress });
        let (closing, open) = (self.calls.closing.clone(), self.calls.open_watch()?);
        let end = stream::once(async move {
            drop(open);
            closing.is_cancelled().then(|| Err(stopping()))
        });
        let messages = messages.take_until(self.calls.closing.clone().cancelled_owned());
        Ok(messages.chain(end.filter_map(ready)).boxed())
    }

    fn admit<T>(&self, request: &Request<T>) -> Result<CallContext, Status> {
        self.calls.endpoint.admit(request)
    }
}

#[async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        self.calls.get(self.admit(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        self.calls.batch_get(self.admit(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::PutResponse>, Status> {
        self.calls.put(self.admit(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        self.calls.delete(self.admit(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<v1::DeleteRangeResponse>, Status> {
        self.calls.delete_range(self.admit(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        self.calls.write(self.admit(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn follow(
        &self,
        request: Request<v1::FollowRequest>,
    ) -> Result<Response<v1::FollowResponse>, Status> {
        self.calls.follow(self.admit(&request)?, request.into_inner())?.await.map(Response::new)
    }

    async fn key_history(
        &self,
        request: Request<v1::KeyHistoryRequest>,
    ) -> Result<Response<v1::KeyHistoryResponse>, Status> {
        self.calls.key_history(self.admit(&request)?, request.into_inner()).await.map(Response::new)
    }

    async fn check_ranges(
        &self,
        request: Request<v1::CheckRangesRequest>,
    ) -> Result<Response<v1::CheckRangesResponse>, Status> {
        self.calls.check_ranges(self.admit(&request)?, request.into_inner()).await.map(Response::new)
    }

    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        self.scan_pages(request).await.map(respond)
    }

    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        self.watch_messages(request).map(respond)
    }

    type RequestsStream = BoxStream<'static, Result<v1::AnswerBatch, Status>>;

    async fn requests(
        &self,
        request: Request<Streaming<RequestBatch>>,
    ) -> Result<Response<Self::RequestsStream>, Status> {
        let (calls, caller) = (Arc::clone(&self.calls), self.admit(&request)?);
        Ok(respond(request_stream::serve(calls, caller, self.budget.clone(), request.into_inner())))
    }
}

/// A scan in progress. Reads the next page when the connection can send more.
struct Pages {
    endpoint: Arc<Endpoint>,
    caller: CallContext,
    ends: Option<Instant>,
    cluster: Option<ClusterId>,
    keyspace_position: KeyspacePosition,
    /// The rest of the scan. `None` at the end and after an error.
    left: Option<WholeScan>,
    _open: OwnedSemaphorePermit,
}

impl Pages {
    async fn next(mut self) -> Option<(Result<v1::ScanResponse, Status>, Pages)> {
        // Empty pages are not sent, except for the last one.
        loop {
            let whole = self.left.take()?;
            let page = match self.read(&whole).await {
                Ok(page) => page,
                Err(error) => return Some((Err(error.into()), self)),
            };

            // Millions of deleted keys can take longer than one call. A caller of single snapshots continues anyway.
            // It also gets the keys before a shard that was unavailable, at which the next page may fail.
            let has_border = page.rest_snapshot.as_ref().is_some_and(|snapshot| snapshot.border.is_some());
            let has_moment =
                whole.scan.moment == ScanMoment::One && whole.scan.read == ReadKind::Linearizable;
            let may_fail_next = has_border && has_moment && !page.items.is_empty();
            let ends_early = whole.one_snapshot && (may_fail_next || self.is_half_of_time_over());
            self.left = if ends_early { None } else { rest_of(whole, &page) };
            self.keyspace_position.resume = page.unordered.as_ref().and_then(|it| it.resume.clone());
            if self.left.is_none() || !page.items.is_empty() {
                return Some((Ok(kv::encode_scan_page(page)), self));
            }
        }
    }

    async fn read(&self, whole: &WholeScan) -> Result<Page> {
        let mut scan = whole.scan.clone();
        scan.keys_max = scan.keys_max.min(PAGE_KEYS_MAX);
        scan.bytes_max = scan.bytes_max.min(PAGE_BYTES_MAX);
        if scan.moment == ScanMoment::OneUpToLimit && whole.keys_max > PAGE_KEYS_MAX.into() {
            scan.moment = ScanMoment::One;
        }

        let deadline = Some(self.time_left()?);
        let caller = CallContext { deadline, ..self.caller.clone() };
        let request = KeyRequest::scan(scan).within(self.keyspace_position.clone());
        self.endpoint.ask_as_client(caller, request, self.cluster).await
    }

    fn is_half_of_time_over(&self) -> bool {
        let (Some(ends), Some(deadline)) = (self.ends, self.caller.deadline) else { return false };
        ends.saturating_duration_since(Instant::now()) < deadline / 2
    }

    fn time_left(&self) -> Result<Duration> {
        let Some(ends) = self.ends else {
            return Ok(DEADLINE_DEFAULT);
        };
        let left = ends.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(Error::Timeout {
                what: "the scan".to_owned(),
                after: self.caller.deadline.unwrap_or_default(),
            });
        }
        Ok(left.min(DEADLINE_DEFAULT))
    }
}

/// The rest of a scan after a page. `None` at the end of the range, at a limit, or at the end of the snapshot
/// if only one was requested.
fn rest_of(mut whole: WholeScan, page: &Page) -> Option<WholeScan> {
    let keys = page.items.len() as u64;
    let sizes = page.items.iter().map(|item| item.key.len() + item.versioned.value.len());
    let bytes = sizes.sum::<usize>() as u64;
    let is_end_of_snapshot = page.rest_snapshot.is_none();
    // A page that ends before its snapshot does and has fewer keys than allowed was limited by its size.
    let cut_by_bytes =
        !is_end_of_snapshot && u64::from(PAGE_BYTES_MAX) >= whole.bytes_max && keys < PAGE_KEYS_MAX.into();
    whole.keys_max = whole.keys_max.saturating_sub(keys);
    whole.bytes_max = whole.bytes_max.saturating_sub(bytes);
    let is_full = whole.keys_max == 0 || whole.bytes_max == 0 || (cut_by_bytes && keys > 0);
    if is_full || (whole.one_snapshot && is_end_of_snapshot) {
        return None;
    }
    whole.scan.range = page.rest.clone()?;
    whole.scan.keys_max = u32::try_from(whole.keys_max).unwrap_or(u32::MAX);
    whole.scan.bytes_max = u32::try_from(whole.bytes_max).unwrap_or(u32::MAX);
    whole.scan.snapshot = page.rest_snapshot.clone();
    Some(whole)
}
