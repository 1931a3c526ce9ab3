//! The gRPC service `Cluster`, for administrators.

use std::sync::Arc;

use tonic::{Request, Response, Status, async_trait};

use quorate_api::wire::convert::{cluster, recovery};
use quorate_api::wire::proto::v1;
use quorate_api::wire::proto::v1::cluster_server::Cluster;
use quorate_api::wire::request::{AdminRequest, KeyRequest};

use crate::ports::endpoint::Endpoint;

/// Implements `Cluster`. Its calls do not count towards the limit of requests, so that an overloaded node can
/// be examined. The exception is `ReadChanges`.
pub struct ClusterService {
    endpoint: Arc<Endpoint>,
}

impl ClusterService {
    pub fn new(endpoint: Arc<Endpoint>) -> ClusterService {
        ClusterService { endpoint }
    }
}

#[async_trait]
impl Cluster for ClusterService {
    async fn status(
        &self,
        request: Request<v1::StatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let write = |status: Box<_>| cluster::status_out(*status);
        self.endpoint.serve(request, cluster::status_request_of, AdminRequest::status, write).await
    }

    async fn member_status(
        &self,
        request: Request<v1::MemberStatusRequest>,
    ) -> Result<Response<v1::StatusResponse>, Status> {
        let write = |status: Box<_>| cluster::status_out(*status);
        self.endpoint.serve(request, cluster::member_status_of, AdminRequest::member_status, write).await
    }

    async fn describe_node(
        &self,
        request: Request<v1::DescribeNodeRequest>,
    ) -> Result<Response<v1::DescribeNodeResponse>, Status> {
        let ask = |()| AdminRequest::describe_node();
        let write = |engine| v1::DescribeNodeResponse { engine };
        self.endpoint.serve(request, cluster::describe_node_of, ask, write).await
    }

    async fn transfer_leader(
        &self,
        request: Request<v1::TransferLeaderRequest>,
    ) -> Result<Response<v1::TransferLeaderResponse>, Status> {
        let write = |()| v1::TransferLeaderResponse {};
        self.endpoint.serve(request, cluster::transfer_of, AdminRequest::transfer_leader, write).await
    }

    async fn split_shard(
        &self,
        request: Request<v1::SplitShardRequest>,
    ) -> Result<Response<v1::SplitShardResponse>, Status> {
        let write = |(left, right)| cluster::split_done_out(left, right);
        self.endpoint.serve(request, cluster::split_of, AdminRequest::split_shard, write).await
    }

    async fn add_replica(
        &self,
        request: Request<v1::AddReplicaRequest>,
    ) -> Result<Response<v1::AddReplicaResponse>, Status> {
        let write = |shard| v1::AddReplicaResponse { shard: cluster::changed_out(shard) };
        self.endpoint.serve(request, cluster::add_replica_of, AdminRequest::add_replica, write).await
    }

    async fn remove_replica(
        &self,
        request: Request<v1::RemoveReplicaRequest>,
    ) -> Result<Response<v1::RemoveReplicaResponse>, Status> {
        let write = |shard| v1::RemoveReplicaResponse { shard: cluster::changed_out(shard) };
        self.endpoint.serve(request, cluster::remove_replica_of, AdminRequest::remove_replica, write).await
    }

    async fn recover(
        &self,
        request: Request<v1::RecoverRequest>,
    ) -> Result<Response<v1::RecoverResponse>, Status> {
        let write = |report: Box<_>| recovery::report_out(*report);
        self.endpoint.serve(request, recovery::request_of, AdminRequest::recover, write).await
    }

    async fn raise_timestamp(
        &self,
        request: Request<v1::RaiseTimestampRequest>,
    ) -> Result<Response<v1::RaiseTimestampResponse>, Status> {
        let write = |raised: Box<_>| cluster::raised_out(*raised);
        self.endpoint.serve(request, cluster::raise_of, KeyRequest::raise_timestamp, write).await
    }

    async fn hold_history(
        &self,
        request: Request<v1::HoldHistoryRequest>,
    ) -> Result<Response<v1::HoldHistoryResponse>, Status> {
        let write = |shard: Box<_>| v1::HoldHistoryResponse { shard: cluster::changed_out(*shard) };
        self.endpoint.serve(request, cluster::hold_of, KeyRequest::hold_history, write).await
    }

    async fn begin_history(
        &self,
        request: Request<v1::BeginHistoryRequest>,
    ) -> Result<Response<v1::BeginHistoryResponse>, Status> {
        let write = |shard: Box<_>| v1::BeginHistoryResponse { shard: cluster::changed_out(*shard) };
        self.endpoint.serve(request, cluster::begin_of, KeyRequest::begin_history, write).await
    }

    async fn read_changes(
        &self,
        request: Request<v1::ReadChangesRequest>,
    ) -> Result<Response<v1::ReadChangesResponse>, Status> {
        // It reads data like a scan, so the limit of requests applies.
        let _in_flight = self.endpoint.begin()?;
        let (read, write) = (cluster::changes_request_of, cluster::changes_out);
        self.endpoint.serve(request, read, KeyRequest::read_changes, write).await
    }
}
