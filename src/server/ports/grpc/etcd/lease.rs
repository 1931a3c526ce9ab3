//! The gRPC service `Lease` of the etcd API.

use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use tokio_util::task::AbortOnDropHandle;
use tonic::{Request, Response, Status, Streaming, async_trait};

use quorate_api::etcd::rights::Need;
use quorate_api::wire::convert::etcd::{error_status, stopped};
use quorate_api::wire::proto::etcd::lease_server::Lease;
use quorate_api::wire::proto::etcd::{
    LeaseGrantRequest, LeaseGrantResponse, LeaseKeepAliveRequest, LeaseKeepAliveResponse, LeaseLeasesRequest,
    LeaseLeasesResponse, LeaseRevokeRequest, LeaseRevokeResponse, LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
};
use quorate_api::wire::request::EtcdCommand;
use quorate_base::env::tasks::spawn;
use quorate_base::types::caller::Caller;
use quorate_base::types::rights::KeyAccess;

use crate::ports::endpoint::{caller_of, deadline_of};
use crate::ports::grpc::etcd::{EtcdService, in_open_stream, renewals};

/// Renewals of one keyspace that a node works on at once, so that they fit into the queue of its writer. Further ones wait.
pub(super) const RENEWALS_MAX: usize = 512;

#[async_trait]
impl Lease for EtcdService {
    type LeaseKeepAliveStream = BoxStream<'static, Result<LeaseKeepAliveResponse, Status>>;

    async fn lease_grant(
        &self,
        request: Request<LeaseGrantRequest>,
    ) -> Result<Response<LeaseGrantResponse>, Status> {
        let mut grant = *request.get_ref();
        if grant.id == 0 {
            grant.id = self.api.new_lease_id();
        }
        let response = self.command(&request, EtcdCommand::lease_grant(grant)).await?;
        let header = self.api.header(response.header);
        Ok(Response::new(LeaseGrantResponse { header, ..response }))
    }

    async fn lease_revoke(
        &self,
        request: Request<LeaseRevokeRequest>,
    ) -> Result<Response<LeaseRevokeResponse>, Status> {
        let response = self.command(&request, EtcdCommand::lease_revoke(*request.get_ref())).await?;
        Ok(Response::new(LeaseRevokeResponse { header: self.api.header(response.header) }))
    }

    async fn lease_keep_alive(
        &self,
        request: Request<Streaming<LeaseKeepAliveRequest>>,
    ) -> Result<Response<Self::LeaseKeepAliveStream>, Status> {
        let (service, caller) = (self.clone(), caller_of(&request));
        self.check(&caller, || [Need::AnyKey(KeyAccess::Write)])?;

        let start = move |renewal| service.clone().start_renewal(caller.clone(), renewal).boxed();
        let answers = renewals::answer(request.into_inner().boxed(), self.waiting_leases.clone(), start);
        Ok(Response::new(self.until_stopped(answers)))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<LeaseTimeToLiveRequest>,
    ) -> Result<Response<LeaseTimeToLiveResponse>, Status> {
        let response = self.command(&request, EtcdCommand::lease_time_to_live(*request.get_ref())).await?;
        let header = self.api.header(response.header);
        Ok(Response::new(LeaseTimeToLiveResponse { header, ..response }))
    }

    async fn lease_leases(
        &self,
        request: Request<LeaseLeasesRequest>,
    ) -> Result<Response<LeaseLeasesResponse>, Status> {
        self.may_read_all(&request)?;
        let until = self.api.until(deadline_of(request.metadata()));
        let (header, leases) = self.api.leases(until).await.map_err(|error| error_status(&error))?;
        Ok(Response::new(LeaseLeasesResponse { header: self.api.header(Some(header)), leases }))
    }
}

impl EtcdService {
    /// Each renewal has a task, so that it returns its permit even if the client has stopped reading.
    fn start_renewal(
        self,
        caller: Caller,
        renewal: LeaseKeepAliveRequest,
    ) -> impl Future<Output = Result<LeaseKeepAliveResponse, Status>> {
        let task = AbortOnDropHandle::new(spawn(async move {
            let _permit = self.renewals.acquire().await;
            // Boxed, so that a waiting renewal is small.
            Box::pin(self.renew(&caller, renewal)).await
        }));
        task.map(|ended| ended.unwrap_or_else(|_| Err(stopped())))
    }

    async fn renew(
        &self,
        caller: &Caller,
        renewal: LeaseKeepAliveRequest,
    ) -> Result<LeaseKeepAliveResponse, Status> {
        let command = EtcdCommand::lease_keep_alive(renewal);
        // For each renewal: the user may have been deleted meanwhile.
        let foreign = self.api.check_command(caller, &command.request);
        let foreign = foreign.map_err(|error| in_open_stream(error_status(&error)))?;
        let response =
            self.answered(caller, self.api.command(command, foreign, self.api.until(None)).await)?;
        let header = self.api.header(response.header);
        Ok(LeaseKeepAliveResponse { header, ..response })
    }
}
