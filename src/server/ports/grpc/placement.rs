//! The gRPC service `Placement`: the locations of keys, for clients that send requests directly to the right
//! node.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, async_trait};

use quorate_api::wire::convert::placement;
use quorate_api::wire::proto::v1;
use quorate_api::wire::proto::v1::placement_server::Placement;
use quorate_api::wire::request::RoutingRequest;
use quorate_base::types::ClusterId;

use crate::ports::endpoint::{CallContext, Endpoint};

/// How long a node may wait for a change of routes. Afterwards it returns an empty answer and is asked again.
const CHANGE_WAIT: Duration = Duration::from_secs(60);
/// Maximum number of routes in one message. Even with the longest keys, the message is below 4 MiB, the
/// default limit of gRPC clients.
const MESSAGE_ROUTES_MAX: usize = 800;

/// Implements `Placement`.
pub struct PlacementService {
    endpoint: Arc<Endpoint>,
    closing: CancellationToken,
}

impl PlacementService {
    /// Creates the service. Its streams end when `closing` is cancelled.
    pub fn new(endpoint: Arc<Endpoint>, closing: CancellationToken) -> PlacementService {
        PlacementService { endpoint, closing }
    }
}

#[async_trait]
impl Placement for PlacementService {
    type WatchRoutesStream = BoxStream<'static, Result<v1::WatchRoutesResponse, Status>>;

    async fn locate(
        &self,
        request: Request<v1::LocateRequest>,
    ) -> Result<Response<v1::LocateResponse>, Status> {
        let (read, write) = (placement::locate_of, placement::located_out);
        self.endpoint.serve(request, read, RoutingRequest::locate, write).await
    }

    async fn watch_routes(
        &self,
        request: Request<v1::WatchRoutesRequest>,
    ) -> Result<Response<Self::WatchRoutesStream>, Status> {
        let caller = self.endpoint.admit(&request)?;
        let cluster = placement::watch_of(request.get_ref())?;
        let changes = watch(Arc::clone(&self.endpoint), caller, cluster);
        let closing = self.closing.clone().cancelled_owned();
        Ok(Response::new(changes.take_until(closing).boxed()))
    }
}

/// Sends all routes, then the changes. Ends after the first error.
fn watch(
    endpoint: Arc<Endpoint>,
    caller: CallContext,
    cluster: Option<ClusterId>,
) -> impl Stream<Item = Result<v1::WatchRoutesResponse, Status>> {
    let waiting = CallContext { deadline: Some(CHANGE_WAIT), ..caller };
    let portions = stream::unfold(Some(0), move |since| {
        let (endpoint, waiting) = (Arc::clone(&endpoint), waiting.clone());
        async move {
            let since = since?;
            match endpoint.ask(waiting, RoutingRequest::routes(since), cluster).await {
                Ok((upto, routes)) => Some((Ok(routes), Some(upto))),
                Err(error) => Some((Err(Status::from(error)), None)),
            }
        }
    });
    portions.flat_map(|portion| {
        let messages = match portion {
            Ok(routes) => routes
                .chunks(MESSAGE_ROUTES_MAX)
                .map(|part| Ok(placement::routes_out(part.to_vec())))
                .collect(),
            Err(status) => vec![Err(status)],
        };
        stream::iter(messages)
    })
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use quorate_api::wire::request::ShardRoute;
    use quorate_base::types::key::KEY_BYTES_MAX;
    use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
    use quorate_base::types::{KeyRange, NodeId, ReplicaId, ShardId};

    #[test]
    fn the_longest_routes_fit_in_the_default_message_limit() {
        let replica = Replica { id: ReplicaId(u64::MAX), node: NodeId(u64::MAX) };
        let shard = ShardDescriptor {
            id: ShardId(u64::MAX),
            range: KeyRange {
                start: vec![0; KEY_BYTES_MAX].into(),
                end: Some(vec![1; KEY_BYTES_MAX].into()),
            },
            epoch: Epoch { conf: u64::MAX, bounds: u64::MAX },
            replicas: vec![replica; 9],
        };
        let route = ShardRoute { shard, leader: Some(NodeId(u64::MAX)) };
        let message = placement::routes_out(vec![route; MESSAGE_ROUTES_MAX]);
        assert!(message.encoded_len() < 4 * 1024 * 1024);
    }
}
