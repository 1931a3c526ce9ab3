//! The gRPC service `Cluster` of the etcd API.

use tonic::{Request, Response, Status, async_trait};

use quorate_api::wire::convert::etcd::error_status;
use quorate_api::wire::proto::etcd::cluster_server::Cluster;
use quorate_api::wire::proto::etcd::{EmptyRequest, EmptyResponse, MemberListRequest, MemberListResponse};

use crate::ports::endpoint::deadline_of;
use crate::ports::grpc::etcd::{EtcdService, not_offered};

#[async_trait]
impl Cluster for EtcdService {
    async fn member_add(&self, _request: Request<EmptyRequest>) -> Result<Response<EmptyResponse>, Status> {
        Err(not_offered("MemberAdd", "start the new node with `quorate serve --join`"))
    }

    async fn member_remove(
        &self,
        _request: Request<EmptyRequest>,
    ) -> Result<Response<EmptyResponse>, Status> {
        Err(not_offered("MemberRemove", "use `quorate node decommission`"))
    }

    async fn member_update(
        &self,
        _request: Request<EmptyRequest>,
    ) -> Result<Response<EmptyResponse>, Status> {
        Err(not_offered("MemberUpdate", "restart the node with its new address"))
    }

    async fn member_list(
        &self,
        request: Request<MemberListRequest>,
    ) -> Result<Response<MemberListResponse>, Status> {
        self.may_use(&request)?;
        let until = self.api.until(deadline_of(request.metadata()));
        let members = self.api.members(until).await.map_err(|error| error_status(&error))?;
        Ok(Response::new(MemberListResponse { header: self.api.header(None), members }))
    }

    async fn member_promote(
        &self,
        _request: Request<EmptyRequest>,
    ) -> Result<Response<EmptyResponse>, Status> {
        Err(not_offered("MemberPromote", "nodes take part as soon as they have joined"))
    }
}
