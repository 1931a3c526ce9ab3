//! The gRPC service `Administration`, for administrators and the console.

use std::sync::Arc;

use tonic::{Request, Response, Status, async_trait};

use quorate_api::wire::convert::{access, admin, defrag, inspection};
use quorate_api::wire::proto::v1;
use quorate_api::wire::proto::v1::administration_server::Administration;
use quorate_api::wire::request::AdminRequest;

use crate::ports::endpoint::Endpoint;

/// Implements `Administration`.
pub struct AdminService {
    endpoint: Arc<Endpoint>,
}

impl AdminService {
    pub fn new(endpoint: Arc<Endpoint>) -> AdminService {
        AdminService { endpoint }
    }
}

#[async_trait]
impl Administration for AdminService {
    async fn overview(
        &self,
        request: Request<v1::OverviewRequest>,
    ) -> Result<Response<v1::OverviewResponse>, Status> {
        let write = |overview: Box<_>| admin::overview_out(*overview);
        if request.get_ref().starting_node != 0 {
            return self
                .endpoint
                .serve(request, admin::starting_node_of, AdminRequest::start_overview, write)
                .await;
        }
        self.endpoint.serve(request, admin::overview_query_of, AdminRequest::overview, write).await
    }

    async fn explain(
        &self,
        request: Request<v1::ExplainRequest>,
    ) -> Result<Response<v1::ExplainResponse>, Status> {
        let write = |explained: Box<_>| admin::explained_out(*explained);
        self.endpoint.serve(request, admin::explain_of, AdminRequest::explain, write).await
    }

    async fn inspect(
        &self,
        request: Request<v1::InspectRequest>,
    ) -> Result<Response<v1::InspectResponse>, Status> {
        let write = |measured: Box<_>| inspection::inspection_out(*measured);
        self.endpoint.serve(request, inspection::query_of, AdminRequest::inspect, write).await
    }

    async fn defrag(
        &self,
        request: Request<v1::DefragRequest>,
    ) -> Result<Response<v1::DefragResponse>, Status> {
        self.endpoint.serve(request, defrag::request_of, AdminRequest::defrag, defrag::answer_out).await
    }

    async fn arrange(
        &self,
        request: Request<v1::ArrangeRequest>,
    ) -> Result<Response<v1::ArrangeResponse>, Status> {
        let write = |()| v1::ArrangeResponse {};
        self.endpoint.serve(request, admin::arrangement_of, AdminRequest::arrange, write).await
    }

    async fn change_closure(
        &self,
        request: Request<v1::ChangeClosureRequest>,
    ) -> Result<Response<v1::ChangeClosureResponse>, Status> {
        let write = |()| v1::ChangeClosureResponse {};
        self.endpoint.serve(request, admin::closure_change_of, AdminRequest::change_closure, write).await
    }

    async fn list_keyspaces(
        &self,
        request: Request<v1::ListKeyspacesRequest>,
    ) -> Result<Response<v1::ListKeyspacesResponse>, Status> {
        let ask = |()| AdminRequest::list_keyspaces();
        self.endpoint.serve(request, admin::list_keyspaces_of, ask, admin::keyspaces_out).await
    }

    async fn list_keyspace_usage(
        &self,
        request: Request<v1::ListKeyspaceUsageRequest>,
    ) -> Result<Response<v1::ListKeyspaceUsageResponse>, Status> {
        let ask = |()| AdminRequest::list_keyspace_usage();
        let write = |usage| v1::ListKeyspaceUsageResponse { keyspaces: admin::usage_out(usage) };
        self.endpoint.serve(request, admin::list_usage_of, ask, write).await
    }

    async fn mark_timeline(
        &self,
        request: Request<v1::MarkTimelineRequest>,
    ) -> Result<Response<v1::MarkTimelineResponse>, Status> {
        let write = |timeline| v1::MarkTimelineResponse { timeline: String::from(timeline) };
        self.endpoint.serve(request, admin::mark_of, AdminRequest::mark_timeline, write).await
    }

    async fn copy_access(
        &self,
        request: Request<v1::CopyAccessRequest>,
    ) -> Result<Response<v1::CopyAccessResponse>, Status> {
        let write = |copy: Box<_>| access::copy_out(*copy);
        self.endpoint.serve(request, access::copy_request_of, |()| AdminRequest::copy_access(), write).await
    }

    async fn list_access(
        &self,
        request: Request<v1::ListAccessRequest>,
    ) -> Result<Response<v1::ListAccessResponse>, Status> {
        let write = |overview: Box<_>| access::access_out(*overview);
        self.endpoint.serve(request, access::list_access_of, |()| AdminRequest::list_access(), write).await
    }
}
