//! Answers the requests of the service `Kv` that have one response, whether they arrive as calls or in a stream.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::kv;
use quorate_api::wire::convert::kv::ForCluster;
use quorate_api::wire::proto::v1;
use quorate_api::wire::request::{KeyRequest, KeyspacePosition};
use quorate_api::wire::status::{to_status, to_status_with_message};
use quorate_base::telemetry::traffic::OpenWatches;
use quorate_base::types::request::{Answered, Write, WriteAnswer};
use quorate_base::types::{ClusterId, Key, RequestId};
use quorate_client::retry;

use crate::ports::WATCHES_OPEN_MAX;
use crate::ports::endpoint::{CallContext, Endpoint, overloaded};

/// When to retry while too many watches are open.
const WATCH_RETRY: Duration = Duration::from_secs(1);

/// Checks requests, asks the node, and converts its answers.
pub(super) struct KeyCalls {
    pub(super) endpoint: Arc<Endpoint>,
    /// Cancelled when the node stops.
    pub(super) closing: CancellationToken,
    watches: Arc<Semaphore>,
}

#[derive(Clone, Copy)]
struct WriteId {
    id: RequestId,
    /// Whether this node created the id because the client sent none.
    is_generated: bool,
}

impl KeyCalls {
    pub(super) fn new(endpoint: Arc<Endpoint>, closing: CancellationToken) -> KeyCalls {
        KeyCalls { endpoint, closing, watches: Arc::new(Semaphore::new(WATCHES_OPEN_MAX)) }
    }

    pub(super) async fn get(
        &self,
        caller: CallContext,
        request: v1::GetRequest,
    ) -> Result<v1::GetResponse, Status> {
        let _in_flight = self.endpoint.begin()?;
        let keyspace_position = keyspace_position(&request.keyspace)?;
        let (get, cluster) = kv::decode_get(request)?;

        Ok(kv::encode_get_response(
            self.endpoint.ask(caller, KeyRequest::get(get).within(keyspace_position), cluster).await?,
        ))
    }

    pub(super) async fn batch_get(
        &self,
        caller: CallContext,
        request: v1::BatchGetRequest,
    ) -> Result<v1::BatchGetResponse, Status> {
        let _in_flight = self.endpoint.begin()?;
        let keyspace_position = keyspace_position(&request.keyspace)?;
        let (get, cluster) = kv::decode_batch_get(request)?;

        let found =
            self.endpoint.ask(caller, KeyRequest::batch_get(get).within(keyspace_position), cluster).await?;
        Ok(kv::encode_batch_get_response(found)?)
    }

    pub(super) async fn key_history(
        &self,
        caller: CallContext,
        request: v1::KeyHistoryRequest,
    ) -> Result<v1::KeyHistoryResponse, Status> {
        let _in_flight = self.endpoint.begin()?;
        let keyspace_position = keyspace_position(&request.keyspace)?;
        let (wanted, cluster) = kv::decode_key_history(request)?;

        let request = KeyRequest::key_history(wanted).within(keyspace_position);
        Ok(kv::encode_history_page(self.endpoint.ask(caller, request, cluster).await?))
    }

    pub(super) async fn check_ranges(
        &self,
        caller: CallContext,
        request: v1::CheckRangesRequest,
    ) -> Result<v1::CheckRangesResponse, Status> {
        let _in_flight = self.endpoint.begin()?;
        let keyspace_position = keyspace_position(&request.keyspace)?;
        let (check, cluster) = kv::decode_check_ranges(request)?;

        let request = KeyRequest::check_ranges(check).within(keyspace_position);
        Ok(kv::encode_changed_range(self.endpoint.ask(caller, request, cluster).await?))
    }

    pub(super) async fn put(
        &self,
        caller: CallContext,
        request: v1::PutRequest,
    ) -> Result<v1::PutResponse, Status> {
        let id = self.write_id(&request.request_id)?;
        let decoded = (keyspace_position(&request.keyspace), kv::decode_put(request, id.id));
        let (outcome, answered, id) = self.submit_write(caller, id, decoded).await?;
        with_id(kv::encode_put_response(outcome, answered, id), id)
    }

    pub(super) async fn delete(
        &self,
        caller: CallContext,
        request: v1::DeleteRequest,
    ) -> Result<v1::DeleteResponse, Status> {
        let id = self.write_id(&request.request_id)?;
        let decoded = (keyspace_position(&request.keyspace), kv::decode_delete(request, id.id));
        let (outcome, answered, id) = self.submit_write(caller, id, decoded).await?;
        with_id(kv::encode_delete_response(outcome, answered, id), id)
    }

    pub(super) async fn delete_range(
        &self,
        caller: CallContext,
        request: v1::DeleteRangeRequest,
    ) -> Result<v1::DeleteRangeResponse, Status> {
        let id = self.write_id(&request.request_id)?;
        // Without a keyspace, the range itself begins at the resume key.
        let keyspace_position = if request.keyspace.is_empty() {
            Ok(KeyspacePosition::default())
        } else {
            keyspace_position_of(&request.keyspace, &request.resume_key)
        };
        let decoded = (keyspace_position, kv::decode_delete_range(request, id.id));

        let (outcome, answered, id) = self.submit_write(caller, id, decoded).await?;
        with_id(kv::encode_delete_range_response(outcome, answered, id), id)
    }

    pub(super) async fn write(
        &self,
        caller: CallContext,
        request: v1::WriteRequest,
    ) -> Result<v1::WriteResponse, Status> {
        let id = self.write_id(&request.request_id)?;
        let decoded = (keyspace_position(&request.keyspace), kv::decode_write(request, id.id));
        let (outcome, answered, id) = self.submit_write(caller, id, decoded).await?;
        Ok(kv::encode_write_response(outcome, answered, id))
    }

    /// Decodes the request before it creates the future, so that a waiting watch does not keep the message.
    pub(super) fn follow(
        &self,
        caller: CallContext,
        request: v1::FollowRequest,
    ) -> Result<impl Future<Output = Result<v1::FollowResponse, Status>> + use<>, Status> {
        // Watches have their own limit, and do not count among the requests in progress.
        let open = self.open_watch()?;
        let keyspace_position = keyspace_position(&request.keyspace)?;
        let (follow, cluster) = kv::decode_watch_shard(request)?;

        let followed =
            self.endpoint.ask(caller, KeyRequest::watch_shard(follow).within(keyspace_position), cluster);
        let closing = self.closing.clone();
        Ok(async move {
            let _open = open;
            // Unlike `run_until_cancelled`, this keeps no further copies of the future.
            tokio::select! {
                biased;
                () = closing.cancelled() => Err(stopping()),
                followed = followed => Ok(kv::encode_watch_shard_response(followed?)),
            }
        })
    }

    /// Takes a permit for a watch until the result is dropped.
    pub(super) fn open_watch(&self) -> Result<(OwnedSemaphorePermit, OpenWatches)> {
        let permit = self.watches.clone().try_acquire_owned();
        let permit = permit.map_err(|_full| overloaded("open watches", WATCH_RETRY))?;
        Ok((permit, OpenWatches::new(self.endpoint.is_for_clients().into())))
    }

    fn write_id(&self, bytes: &[u8]) -> Result<WriteId, Status> {
        Ok(WriteId { id: self.endpoint.request_id(bytes)?, is_generated: bytes.is_empty() })
    }

    /// Returns the answer, and the id with which the write succeeded.
    async fn submit_write(
        &self,
        caller: CallContext,
        WriteId { mut id, is_generated }: WriteId,
        (keyspace_position, decoded): (Result<KeyspacePosition>, Result<ForCluster<Write>>),
    ) -> Result<(WriteAnswer, Answered, RequestId), Status> {
        // One block, so that every error gets the request id below.
        let outcome = async {
            let keyspace_position = keyspace_position?;
            let (write, cluster) = decoded?;
            let _in_flight = self.endpoint.begin()?;
            if !is_generated {
                return self.ask(caller, write, keyspace_position, cluster).await;
            }

            let answer = self.ask(caller.clone(), write.clone(), keyspace_position.clone(), cluster).await;
            let rejection = answer.as_ref().err();
            let Some(new_id) = rejection.and_then(|error| retry::replacement(error, id)) else {
                return answer;
            };

            // Nothing was written, because the shard's time differs from this node's clock. Retry with
            // another id.
            id = new_id;
            self.ask(caller, Write { id, ..write }, keyspace_position, cluster).await
        };

        match outcome.await {
            Ok((written, answered)) => Ok((written, answered, id)),
            Err(error) => Err(self.write_status(&error, id)),
        }
    }

    /// A refusal for disk space names the full nodes.
    fn write_status(&self, error: &Error, id: RequestId) -> Status {
        let full = if matches!(error, Error::NoSpace { .. }) {
            self.endpoint.service.full_nodes()
        } else {
            Vec::new()
        };
        if full.is_empty() {
            return to_status(error, Some(id));
        }
        to_status_with_message(error, Some(id), &format!("{error}; full nodes: {}", full.join(", ")))
    }

    fn ask(
        &self,
        caller: CallContext,
        write: Write,
        keyspace_position: KeyspacePosition,
        cluster: Option<ClusterId>,
    ) -> impl Future<Output = Result<(WriteAnswer, Answered)>> + use<> {
        self.endpoint.ask(caller, KeyRequest::write(write).within(keyspace_position), cluster)
    }
}

/// The status of a request that is ended or refused because the node stops.
pub(super) fn stopping() -> Status {
    Error::unavailable("the node", "it is stopping").into()
}

/// The keyspace of a request, and the key at which it continues.
pub(super) fn keyspace_position_of(keyspace: &str, resume: &Key) -> Result<KeyspacePosition> {
    let keyspace_position =
        KeyspacePosition { keyspace: kv::decode_keyspace(keyspace)?, resume: kv::decode_resume(resume)? };
    if keyspace_position.keyspace.is_none() && keyspace_position.resume.is_some() {
        return Err(Error::invalid("resume_key", "only allowed for hash keyspaces"));
    }
    Ok(keyspace_position)
}

fn keyspace_position(keyspace: &str) -> Result<KeyspacePosition> {
    keyspace_position_of(keyspace, &Key::new())
}

fn with_id<T>(response: Result<T>, id: RequestId) -> Result<T, Status> {
    response.map_err(|error| to_status(&error, Some(id)))
}
