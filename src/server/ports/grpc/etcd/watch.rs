//! The gRPC service `Watch` of the etcd API.

use std::future::ready;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming, async_trait};

use quorate_api::etcd::rights::Need;
use quorate_api::etcd::watch::{Watch as OneWatch, not_created};
use quorate_api::wire::convert::etcd::no_leader;
use quorate_api::wire::proto::etcd::watch_request::RequestUnion;
use quorate_api::wire::proto::etcd::watch_server::Watch;
use quorate_api::wire::proto::etcd::{WatchRequest, WatchResponse};
use quorate_api::wire::request::EtcdRefusal;
use quorate_base::env::tasks::spawn;
use quorate_base::types::KeyRange;
use quorate_base::types::caller::Caller;
use quorate_base::types::rights::KeyAccess;

use crate::etcd::{StreamEnd, WatchStream};
use crate::ports::endpoint::caller_of;
use crate::ports::grpc::etcd::{EtcdService, in_open_stream};
use crate::ports::message_streams::respond;

/// Responses that wait for a slow client. The stream reads no further events meanwhile.
const RESPONSES_WAITING_MAX: usize = 4;
/// With this header, a client wants the stream to end if the cluster has no leader.
const NEEDS_LEADER_HEADER: &str = "hasleader";
const CLUSTER_CLOSED: &str = "the cluster is closed for the promotion of its standby; use the standby";

#[async_trait]
impl Watch for EtcdService {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let caller = caller_of(&request);
        self.check(&caller, || [Need::AnyKey(KeyAccess::Read)])?;
        let needs_leader = request.metadata().contains_key(NEEDS_LEADER_HEADER);
        // As in etcd, watches continue after the last request of a client. An error is the end of the connection.
        let requests = request.into_inner().chain(stream::pending());
        let requests = requests.take_while(|request| ready(request.is_ok()));
        let requests = requests.filter_map(async |request| request.ok());
        Ok(respond(self.watches(caller, requests, needs_leader)))
    }
}

impl EtcdService {
    /// The responses to a stream of requests.
    pub(super) fn watches(
        &self,
        caller: Caller,
        requests: impl Stream<Item = WatchRequest> + Send + 'static,
        needs_leader: bool,
    ) -> BoxStream<'static, Result<WatchResponse, Status>> {
        let service = self.clone();
        let (sender, responses) = mpsc::channel(RESPONSES_WAITING_MAX);
        let requests = self.allowed(caller.clone(), requests, sender.clone());
        let watches = WatchStream::new(self.api.clone(), sender, needs_leader);
        let serving = spawn(watches.run(requests));
        let last = stream::once(serving).filter_map(async |end| match end {
            Ok(StreamEnd::NoLeader) => Some(Err(no_leader())),
            // After "no leader", Go clients would not continue at another endpoint by themselves.
            Ok(StreamEnd::ClusterClosed) => Some(Err(Status::unavailable(CLUSTER_CLOSED))),
            Ok(StreamEnd::Deleted) => Some(Err(Status::not_found("the keyspace was deleted"))),
            Ok(StreamEnd::Closed) | Err(_) => None,
        });
        let responses = ReceiverStream::new(responses).map(move |response| {
            // For each response: the user may have been deleted meanwhile, or have lost a right.
            service.check(&caller, || needs_of(&response)).map_err(in_open_stream).map(|()| response)
        });
        self.until_stopped(responses.chain(last))
    }

    /// Answers the requests for watches that the caller may not have, and passes on all others. The answers stay in the
    /// order of the requests, since a stream takes a request only after it has answered the one before.
    fn allowed(
        &self,
        caller: Caller,
        requests: impl Stream<Item = WatchRequest> + Send + 'static,
        responses: mpsc::Sender<WatchResponse>,
    ) -> BoxStream<'static, WatchRequest> {
        let service = self.clone();
        let allowed = requests.filter_map(move |request| {
            let refusal = service.refusal(&caller, &request).map(|refusal| (refusal, responses.clone()));
            async move {
                let Some((refusal, responses)) = refusal else { return Some(request) };
                // The client may have closed the stream.
                let _ = responses.send(refusal).await;
                None
            }
        });
        allowed.boxed()
    }

    fn refusal(&self, caller: &Caller, request: &WatchRequest) -> Option<WatchResponse> {
        let Some(RequestUnion::CreateRequest(create)) = &request.request_union else { return None };
        let needs = || [Need::Keys(KeyAccess::Read, OneWatch::new(0, create, 0).range)];
        // Any other error ends the stream at its next response.
        self.check(caller, needs).err().filter(|status| status.code() == Code::PermissionDenied)?;
        // The text of etcd, which clients compare.
        let reason = format!("rpc error: code = PermissionDenied desc = {}", EtcdRefusal::PermissionDenied);
        let response = not_created(0, &reason);
        Some(WatchResponse { header: self.api.header(response.header), ..response })
    }
}

/// The rights that the receiver of a response needs.
fn needs_of(response: &WatchResponse) -> impl Iterator<Item = Need> {
    let keys = response.events.iter().filter_map(|event| event.kv.as_ref());
    let keys = keys.map(|kv| Need::Keys(KeyAccess::Read, KeyRange::of_key(&kv.key)));
    keys.chain([Need::AnyKey(KeyAccess::Read)])
}
