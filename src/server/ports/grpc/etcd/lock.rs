//! The gRPC service `Lock` of the etcd API.

use tonic::{Request, Response, Status, async_trait};

use quorate_api::wire::proto::etcd::DeleteRangeRequest;
use quorate_api::wire::proto::etcd::kv_server::Kv as _;
use quorate_api::wire::proto::etcd_lock::lock_server::Lock;
use quorate_api::wire::proto::etcd_lock::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use quorate_base::types::Value;

use crate::ports::grpc::etcd::EtcdService;
use crate::ports::grpc::etcd::session::Session;

/// The text of etcd when a lease has ended during the wait.
const SESSION_EXPIRED: &str = "mutex: session is expired";

#[async_trait]
impl Lock for EtcdService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let session = Session::of(self, &request);
        let LockRequest { name, lease } = request.into_inner();
        let (header, entered) = session.enter(&name, lease, Value::new()).await?;
        let header = match entered.leads {
            true => header,
            false => session.wait_until_leading(&name, &entered.candidate).await?,
        };
        match header {
            Some(_) => Ok(Response::new(LockResponse { header, key: entered.candidate.key })),
            None => Err(Status::unknown(SESSION_EXPIRED)),
        }
    }

    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let delete = request.map(|unlock| DeleteRangeRequest { key: unlock.key, ..Default::default() });
        let header = self.delete_range(delete).await?.into_inner().header;
        Ok(Response::new(UnlockResponse { header }))
    }
}
