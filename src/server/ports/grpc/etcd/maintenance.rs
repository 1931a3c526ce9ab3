//! The gRPC service `Maintenance` of the etcd API.

use futures::stream::BoxStream;
use tonic::{Request, Response, Status, async_trait};

use quorate_api::wire::convert::etcd::{error_status, refusal_status};
use quorate_api::wire::proto::etcd::alarm_request::AlarmAction;
use quorate_api::wire::proto::etcd::maintenance_server::Maintenance;
use quorate_api::wire::proto::etcd::{
    AlarmMember, AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, EmptyRequest,
    EmptyResponse, HashKvRequest, HashKvResponse, HashRequest, HashResponse, StatusRequest, StatusResponse,
};

use crate::ports::endpoint::{caller_of, deadline_of};
use crate::ports::grpc::etcd::{EtcdService, not_offered};

#[async_trait]
impl Maintenance for EtcdService {
    type SnapshotStream = BoxStream<'static, Result<EmptyResponse, Status>>;

    async fn alarm(&self, request: Request<AlarmRequest>) -> Result<Response<AlarmResponse>, Status> {
        self.may_use(&request)?;
        if request.get_ref().action() == AlarmAction::Activate {
            return Err(not_offered("activating an alarm", "alarms begin and end with their reason"));
        }
        let header = self.api.header(None);
        let member_id = header.as_ref().map_or(0, |header| header.member_id);
        let full = AlarmMember { member_id, alarm: AlarmType::Nospace.into() };
        let alarms =
            (self.api.is_short_of_space() || self.api.is_full()).then_some(full).into_iter().collect();
        Ok(Response::new(AlarmResponse { header, alarms }))
    }

    async fn status(&self, request: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        self.may_use(&request)?;
        let until = self.api.until(deadline_of(request.metadata()));
        self.api.status(until).await.map(Response::new).map_err(|error| error_status(&error))
    }

    async fn defragment(
        &self,
        request: Request<DefragmentRequest>,
    ) -> Result<Response<DefragmentResponse>, Status> {
        self.api.defragment(&caller_of(&request)).await.map_err(Status::failed_precondition)?;
        // As in etcd, the response has no header.
        Ok(Response::new(DefragmentResponse { header: None }))
    }

    async fn hash(&self, request: Request<HashRequest>) -> Result<Response<HashResponse>, Status> {
        self.may_read_all(&request)?;
        let HashKvResponse { header, hash, .. } = self.hash_at(0).await?;
        Ok(Response::new(HashResponse { header, hash }))
    }

    async fn hash_kv(&self, request: Request<HashKvRequest>) -> Result<Response<HashKvResponse>, Status> {
        self.may_read_all(&request)?;
        self.hash_at(request.get_ref().revision).await.map(Response::new)
    }

    async fn snapshot(
        &self,
        _request: Request<EmptyRequest>,
    ) -> Result<Response<Self::SnapshotStream>, Status> {
        Err(not_offered("Snapshot", "use `quorate backup create`"))
    }

    async fn move_leader(&self, _request: Request<EmptyRequest>) -> Result<Response<EmptyResponse>, Status> {
        Err(not_offered("MoveLeader", "use `quorate shard transfer-leader`"))
    }

    async fn downgrade(&self, _request: Request<EmptyRequest>) -> Result<Response<EmptyResponse>, Status> {
        Err(not_offered("Downgrade", "install the other release of Quorate node by node"))
    }
}

impl EtcdService {
    async fn hash_at(&self, revision: i64) -> Result<HashKvResponse, Status> {
        let hashed = self.api.hash(revision).await.map_err(|error| error_status(&error))?;
        let response = hashed.map_err(refusal_status)?;
        Ok(HashKvResponse { header: self.api.header(response.header), ..response })
    }
}
