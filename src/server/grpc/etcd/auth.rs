//! The gRPC service `Auth` of the etcd API. It has the users of Quorate.

use tonic::{Request, Response, Status, async_trait};

use crate::error::Error;
use crate::grpc::endpoint::caller_of;
use crate::grpc::etcd::{EtcdService, not_offered, refused};
use crate::types::caller::Credentials;
use crate::wire::convert::etcd::error_status;
use crate::wire::proto::etcd::auth_server::Auth;
use crate::wire::proto::etcd::{
    AuthStatusRequest, AuthStatusResponse, AuthenticateRequest, AuthenticateResponse, EmptyRequest,
    EmptyResponse,
};
use crate::wire::request::EtcdRefusal;

#[async_trait]
impl Auth for EtcdService {
    async fn auth_enable(&self, _request: Request<EmptyRequest>) -> Result<Response<EmptyResponse>, Status> {
        Err(not_offered("AuthEnable", "start the nodes with `--tls-dir`"))
    }

    async fn auth_status(
        &self,
        request: Request<AuthStatusRequest>,
    ) -> Result<Response<AuthStatusResponse>, Status> {
        let enabled = caller_of(&request).credentials != Credentials::Plaintext;
        Ok(Response::new(AuthStatusResponse { header: self.api.header(None), enabled, auth_revision: 0 }))
    }

    async fn authenticate(
        &self,
        request: Request<AuthenticateRequest>,
    ) -> Result<Response<AuthenticateResponse>, Status> {
        let caller = caller_of(&request);
        if caller.credentials == Credentials::Plaintext {
            // The client then goes on without a token.
            return refused(EtcdRefusal::AuthenticationDisabled);
        }
        let AuthenticateRequest { name, password } = request.into_inner();
        match self.api.authenticate(&caller, &name, &password).await {
            Ok(token) => Ok(Response::new(AuthenticateResponse { header: self.api.header(None), token })),
            Err(Error::Unauthenticated { .. }) => refused(EtcdRefusal::WrongPassword),
            Err(error) => Err(error_status(&error)),
        }
    }
}
