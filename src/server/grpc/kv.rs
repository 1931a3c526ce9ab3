//! The gRPC service `Kv`: reads and writes.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, async_trait};

use crate::client::{WatchOptions, retry};
use crate::error::{Error, Result};
use crate::grpc::endpoint::{CallContext, DEADLINE_DEFAULT, Endpoint, OVERLOADED_RETRY, overloaded};
use crate::grpc::watches;
use crate::grpc::watches::Watcher;
use crate::grpc::{SCANS_OPEN_MAX, WATCHES_OPEN_MAX};
use crate::telemetry::traffic::OpenWatches;
use crate::types::request::{Answered, Write, WriteAnswer};
use crate::types::{ClusterId, Key, RequestId};
use crate::wire::convert::kv;
use crate::wire::convert::kv::{ForCluster, WholeScan};
use crate::wire::proto::v1;
use crate::wire::proto::v1::kv_server::Kv;
use crate::wire::request::{KeyRequest, KeyspacePosition, Page};
use crate::wire::status::to_status;

/// Maximum number of keys in one page of a scan. Between pages other requests are served.
pub const PAGE_KEYS_MAX: u32 = 1_000;
/// Maximum size of keys and values in one page of a scan.
pub const PAGE_BYTES_MAX: u32 = 256 * 1024;
/// When to retry while too many watches are open.
const WATCH_RETRY: Duration = Duration::from_secs(1);

/// Implements `Kv`.
pub struct KvService {
    endpoint: Arc<Endpoint>,
    scans: Arc<Semaphore>,
    watches: Arc<Semaphore>,
    closing: CancellationToken,
}

#[derive(Clone, Copy)]
struct WriteId {
    id: RequestId,
    /// Whether this node created the id because the client sent none.
    is_ours: bool,
}

impl KvService {
    /// Creates the service. Watches end when `closing` is cancelled.
    pub fn new(endpoint: Arc<Endpoint>, closing: CancellationToken) -> KvService {
        let scans = Arc::new(Semaphore::new(SCANS_OPEN_MAX));
        KvService { endpoint, scans, watches: Arc::new(Semaphore::new(WATCHES_OPEN_MAX)), closing }
    }

    fn open_watch(&self) -> Result<(OwnedSemaphorePermit, OpenWatches)> {
        let permit = self.watches.clone().try_acquire_owned();
        let permit = permit.map_err(|_full| overloaded("open watches", WATCH_RETRY))?;
        Ok((permit, OpenWatches::new(self.endpoint.is_for_clients().into())))
    }

    fn stopping() -> Status {
        Error::unavailable("the node", "it is stopping").into()
    }

    fn write_id(&self, bytes: &[u8]) -> Result<WriteId, Status> {
        Ok(WriteId { id: self.endpoint.request_id(bytes)?, is_ours: bytes.is_empty() })
    }

    /// Returns the answer, and the id with which the write succeeded.
    async fn write(
        &self,
        caller: CallContext,
        WriteId { mut id, is_ours }: WriteId,
        (place, checked): (Result<KeyspacePosition>, Result<ForCluster<Write>>),
    ) -> Result<(WriteAnswer, Answered, RequestId), Status> {
        let outcome = async {
            let place = place?;
            let (write, cluster) = checked?;
            let _in_work = self.endpoint.begin()?;
            if !is_ours {
                return self.ask(caller, write, place, cluster).await;
            }
            let answer = self.ask(caller.clone(), write.clone(), place.clone(), cluster).await;
            let rejection = answer.as_ref().err();
            let Some(other) = rejection.and_then(|error| retry::replacement(error, id)) else {
                return answer;
            };
            // Nothing was written, because the shard's time differs from this node's clock. Retry with
            // another id.
            id = other;
            self.ask(caller, Write { id, ..write }, place, cluster).await
        };
        match outcome.await {
            Ok((written, answered)) => Ok((written, answered, id)),
            Err(error) => Err(to_status(&error, Some(id))),
        }
    }

    fn ask(
        &self,
        caller: CallContext,
        write: Write,
        place: KeyspacePosition,
        cluster: Option<ClusterId>,
    ) -> impl Future<Output = Result<(WriteAnswer, Answered)>> + use<> {
        self.endpoint.ask(caller, KeyRequest::write(write).within(place), cluster)
    }
}

#[async_trait]
impl Kv for KvService {
    async fn get(&self, request: Request<v1::GetRequest>) -> Result<Response<v1::GetResponse>, Status> {
        let _in_work = self.endpoint.begin()?;
        let read = |message: v1::GetRequest| {
            let place = place(&message.keyspace)?;
            kv::get_of(message).map(|(get, cluster)| ((get, place), cluster))
        };
        let ask = |(get, place)| KeyRequest::get(get).within(place);
        self.endpoint.serve(request, read, ask, kv::got_out).await
    }

    async fn batch_get(
        &self,
        request: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        let _in_work = self.endpoint.begin()?;
        let read = |message: v1::BatchGetRequest| {
            let place = place(&message.keyspace)?;
            kv::batch_get_of(message).map(|(get, cluster)| ((get, place), cluster))
        };
        let ask = |(get, place)| KeyRequest::batch_get(get).within(place);
        let response = self.endpoint.serve(request, read, ask, kv::batch_got_out).await?;
        Ok(Response::new(response.into_inner()?))
    }

    async fn put(&self, request: Request<v1::PutRequest>) -> Result<Response<v1::PutResponse>, Status> {
        let caller = self.endpoint.admit(&request)?;
        let request = request.into_inner();
        let id = self.write_id(&request.request_id)?;
        let checked = (place(&request.keyspace), kv::put_of(request, id.id));
        let (outcome, answered, id) = KvService::write(self, caller, id, checked).await?;
        respond(kv::put_done_out(outcome, answered, id), id)
    }

    async fn delete(
        &self,
        request: Request<v1::DeleteRequest>,
    ) -> Result<Response<v1::DeleteResponse>, Status> {
        let caller = self.endpoint.admit(&request)?;
        let request = request.into_inner();
        let id = self.write_id(&request.request_id)?;
        let checked = (place(&request.keyspace), kv::delete_of(request, id.id));
        let (outcome, answered, id) = KvService::write(self, caller, id, checked).await?;
        respond(kv::delete_done_out(outcome, answered, id), id)
    }

    async fn delete_range(
        &self,
        request: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<v1::DeleteRangeResponse>, Status> {
        let caller = self.endpoint.admit(&request)?;
        let request = request.into_inner();
        let id = self.write_id(&request.request_id)?;
        // Without a keyspace, the range itself begins at the resume key.
        let place = match request.keyspace.is_empty() {
            true => Ok(KeyspacePosition::default()),
            false => place_of(&request.keyspace, &request.resume_key),
        };
        let checked = (place, kv::delete_range_of(request, id.id));
        let (outcome, answered, id) = KvService::write(self, caller, id, checked).await?;
        respond(kv::range_done_out(outcome, answered, id), id)
    }

    async fn write(&self, request: Request<v1::WriteRequest>) -> Result<Response<v1::WriteResponse>, Status> {
        let caller = self.endpoint.admit(&request)?;
        let request = request.into_inner();
        let id = self.write_id(&request.request_id)?;
        let checked = (place(&request.keyspace), kv::write_of(request, id.id));
        let (outcome, answered, id) = KvService::write(self, caller, id, checked).await?;
        Ok(Response::new(kv::written_out(outcome, answered, id)))
    }

    type ScanStream = BoxStream<'static, Result<v1::ScanResponse, Status>>;

    async fn scan(&self, request: Request<v1::ScanRequest>) -> Result<Response<Self::ScanStream>, Status> {
        let caller = self.endpoint.admit(&request)?;
        let place = place_of(&request.get_ref().keyspace, &request.get_ref().resume_key);
        let place = place?;
        let (whole, cluster) = kv::scan_of(request.into_inner())?;
        let Ok(open) = self.scans.clone().try_acquire_owned() else {
            return Err(overloaded("open scans", OVERLOADED_RETRY).into());
        };
        let pages = Pages {
            endpoint: self.endpoint.clone(),
            ends: caller.deadline.and_then(|deadline| Instant::now().checked_add(deadline)),
            caller,
            cluster,
            place,
            left: Some(whole),
            _open: open,
        };
        // The headers and the first page are sent together, which saves clients and nodes a wake-up.
        let Some((first, left)) = pages.next().await else {
            return Ok(Response::new(stream::empty().boxed()));
        };
        let later = stream::unfold(left, Pages::next);
        Ok(Response::new(stream::once(ready(first)).chain(later).boxed()))
    }

    type WatchStream = BoxStream<'static, Result<v1::WatchResponse, Status>>;

    async fn watch(&self, request: Request<v1::WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let caller = self.endpoint.admit(&request)?;
        let keyspace = kv::keyspace_of(&request.get_ref().keyspace)?;
        let (kv::Watch { ranges, start, progress }, cluster) = kv::watch_of(request.into_inner())?;
        let watcher = Watcher { endpoint: self.endpoint.clone(), caller, cluster, keyspace };
        let messages = watches::messages(watcher, WatchOptions { ranges, start, progress });
        let (closing, open) = (self.closing.clone(), self.open_watch()?);
        let end = stream::once(async move {
            drop(open);
            closing.is_cancelled().then(|| Err(KvService::stopping()))
        });
        let messages = messages.take_until(self.closing.clone().cancelled_owned());
        Ok(Response::new(messages.chain(end.filter_map(ready)).boxed()))
    }

    async fn follow(
        &self,
        request: Request<v1::FollowRequest>,
    ) -> Result<Response<v1::FollowResponse>, Status> {
        // It takes no place of the requests in progress, because it usually waits.
        let _open = self.open_watch()?;
        let read = |message: v1::FollowRequest| {
            let place = place(&message.keyspace)?;
            kv::follow_of(message).map(|(follow, cluster)| ((follow, place), cluster))
        };
        let ask = |(follow, place)| KeyRequest::watch_shard(follow).within(place);
        let followed = self.endpoint.serve(request, read, ask, kv::followed_out);
        self.closing.run_until_cancelled(followed).await.unwrap_or_else(|| Err(KvService::stopping()))
    }
}

/// The keyspace of a request, and the key at which it continues.
fn place_of(keyspace: &str, resume: &Key) -> Result<KeyspacePosition> {
    let place = KeyspacePosition { keyspace: kv::keyspace_of(keyspace)?, resume: kv::resume_of(resume)? };
    match place.keyspace.is_none() && place.resume.is_some() {
        true => Err(Error::invalid("resume_key", "only allowed for hash keyspaces")),
        false => Ok(place),
    }
}

/// A scan in progress. Reads the next page when the connection can send more.
struct Pages {
    endpoint: Arc<Endpoint>,
    caller: CallContext,
    ends: Option<Instant>,
    cluster: Option<ClusterId>,
    place: KeyspacePosition,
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
            self.left = rest_of(whole, &page);
            self.place.resume = page.unordered.as_ref().and_then(|it| it.resume.clone());
            if self.left.is_none() || !page.items.is_empty() {
                return Some((Ok(kv::page_out(page)), self));
            }
        }
    }

    async fn read(&self, whole: &WholeScan) -> Result<Page> {
        let mut scan = whole.scan.clone();
        scan.keys_max = scan.keys_max.min(PAGE_KEYS_MAX);
        scan.bytes_max = scan.bytes_max.min(PAGE_BYTES_MAX);
        let deadline = Some(self.time_left()?);
        let caller = CallContext { deadline, ..self.caller.clone() };
        let request = KeyRequest::scan(scan).within(self.place.clone());
        self.endpoint.ask_as_client(caller, request, self.cluster).await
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
    // A page that ends before the shard does and has fewer keys than allowed was limited by its size.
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

fn place(keyspace: &str) -> Result<KeyspacePosition> {
    place_of(keyspace, &Key::new())
}

fn respond<T>(response: Result<T>, id: RequestId) -> Result<Response<T>, Status> {
    response.map(Response::new).map_err(|error| to_status(&error, Some(id)))
}
