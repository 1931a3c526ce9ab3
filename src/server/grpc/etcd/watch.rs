//! The gRPC service `Watch` of the etcd API.

use std::future::ready;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming, async_trait};

use crate::env::tasks::spawn;
use crate::etcd::{StreamEnd, WatchStream};
use crate::grpc::endpoint::caller_of;
use crate::grpc::etcd::EtcdService;
use crate::types::caller::Caller;
use crate::types::rights::KeyAccess;
use crate::wire::convert::etcd::no_leader;
use crate::wire::proto::etcd::watch_server::Watch;
use crate::wire::proto::etcd::{WatchRequest, WatchResponse};

/// Responses that wait for a slow client. The stream reads no further events meanwhile.
const RESPONSES_WAITING_MAX: usize = 4;
/// With this header, a client wants the stream to end if the cluster has no leader.
const NEEDS_LEADER_HEADER: &str = "hasleader";

#[async_trait]
impl Watch for EtcdService {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.may_read(&request)?;
        let caller = caller_of(&request);
        let needs_leader = request.metadata().contains_key(NEEDS_LEADER_HEADER);
        // As in etcd, watches continue after the last request of a client. An error is the end of the connection.
        let requests = request.into_inner().chain(stream::pending());
        let requests = requests.take_while(|request| ready(request.is_ok()));
        let requests = requests.filter_map(async |request| request.ok());
        Ok(Response::new(self.watches(caller, requests, needs_leader)))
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
        let watches = WatchStream::new(self.api.clone(), sender, needs_leader);
        let serving = spawn(watches.run(Box::pin(requests)));
        let last = stream::once(serving).filter_map(async |end| match end {
            Ok(StreamEnd::NoLeader) => Some(Err(no_leader())),
            Ok(StreamEnd::Deleted) => Some(Err(Status::not_found("the keyspace was deleted"))),
            Ok(StreamEnd::Closed) | Err(_) => None,
        });
        let responses = ReceiverStream::new(responses).map(move |response| {
            // For each response: the user may have been deleted meanwhile.
            service.check_again(&caller, KeyAccess::Read).map(|()| response)
        });
        self.until_stopped(responses.chain(last))
    }
}
