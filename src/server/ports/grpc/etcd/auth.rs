//! The gRPC service `Auth` of the etcd API. It has the users and roles of Quorate.

use tonic::{Request, Response, Status, async_trait};

use quorate_api::error::Error;
use quorate_api::wire::convert::etcd::{error_status, refusal_status};
use quorate_api::wire::proto::etcd::auth_server::Auth;
use quorate_api::wire::proto::etcd::{
    AuthChangeResponse, AuthRoleAddRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleRequest, AuthRoleRevokePermissionRequest, AuthRolesResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserGrantRoleRequest,
    AuthUserListResponse, AuthUserRequest, AuthUserRevokeRoleRequest, AuthenticateRequest,
    AuthenticateResponse, EmptyRequest,
};
use quorate_api::wire::request::EtcdRefusal;
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::offload;
use quorate_base::types::access::is_token;
use quorate_base::types::caller::Credentials;
use quorate_base::types::password::StoredPassword;

use crate::etcd::{Users, UsersChange, UsersError};
use crate::ports::endpoint::{caller_of, deadline_of};
use crate::ports::grpc::etcd::{EtcdService, refused};

/// Longest password, as for `quorate user password`.
const PASSWORD_BYTES_MAX: usize = 1_023;

type Changed = Result<Response<AuthChangeResponse>, Status>;

#[async_trait]
impl Auth for EtcdService {
    async fn auth_enable(&self, request: Request<EmptyRequest>) -> Changed {
        self.administrator(&request)?;
        Ok(Response::new(AuthChangeResponse { header: self.api.header(None) }))
    }

    async fn auth_disable(&self, _request: Request<EmptyRequest>) -> Changed {
        Err(Status::failed_precondition(
            "authentication is enabled exactly when the nodes run with --tls-dir; nothing was changed",
        ))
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

    async fn user_add(&self, request: Request<AuthUserAddRequest>) -> Changed {
        let AuthUserAddRequest { name, password, options } = request.get_ref().clone();
        let password = match options.unwrap_or_default().no_password {
            true => None,
            false => Some(self.hashed(&request, password).await?),
        };
        self.change(&request, UsersChange::AddUser { user: name, password }).await
    }

    async fn user_get(
        &self,
        request: Request<AuthUserRequest>,
    ) -> Result<Response<AuthRolesResponse>, Status> {
        let roles = self.users(&request).await?.roles_of(&request.get_ref().name).map_err(status_of)?;
        Ok(Response::new(AuthRolesResponse { header: self.api.header(None), roles }))
    }

    async fn user_list(
        &self,
        request: Request<EmptyRequest>,
    ) -> Result<Response<AuthUserListResponse>, Status> {
        let users = self.users(&request).await?.user_names();
        Ok(Response::new(AuthUserListResponse { header: self.api.header(None), users }))
    }

    async fn user_delete(&self, request: Request<AuthUserRequest>) -> Changed {
        self.change(&request, UsersChange::DeleteUser { user: request.get_ref().name.clone() }).await
    }

    async fn user_change_password(&self, request: Request<AuthUserChangePasswordRequest>) -> Changed {
        let AuthUserChangePasswordRequest { name, password } = request.get_ref().clone();
        let password = self.hashed(&request, password).await?;
        self.change(&request, UsersChange::SetPassword { user: name, password }).await
    }

    async fn user_grant_role(&self, request: Request<AuthUserGrantRoleRequest>) -> Changed {
        let AuthUserGrantRoleRequest { user, role } = request.get_ref().clone();
        self.change(&request, UsersChange::GrantRole { user, role }).await
    }

    async fn user_revoke_role(&self, request: Request<AuthUserRevokeRoleRequest>) -> Changed {
        let AuthUserRevokeRoleRequest { name, role } = request.get_ref().clone();
        self.change(&request, UsersChange::RevokeRole { user: name, role }).await
    }

    async fn role_add(&self, request: Request<AuthRoleAddRequest>) -> Changed {
        self.change(&request, UsersChange::AddRole { role: request.get_ref().name.clone() }).await
    }

    async fn role_get(
        &self,
        request: Request<AuthRoleRequest>,
    ) -> Result<Response<AuthRoleGetResponse>, Status> {
        let perm = self.users(&request).await?.permissions_of(&request.get_ref().role).map_err(status_of)?;
        Ok(Response::new(AuthRoleGetResponse { header: self.api.header(None), perm }))
    }

    async fn role_list(&self, request: Request<EmptyRequest>) -> Result<Response<AuthRolesResponse>, Status> {
        let roles = self.users(&request).await?.role_names();
        Ok(Response::new(AuthRolesResponse { header: self.api.header(None), roles }))
    }

    async fn role_delete(&self, request: Request<AuthRoleRequest>) -> Changed {
        self.change(&request, UsersChange::DeleteRole { role: request.get_ref().role.clone() }).await
    }

    async fn role_grant_permission(&self, request: Request<AuthRoleGrantPermissionRequest>) -> Changed {
        let AuthRoleGrantPermissionRequest { name, perm } = request.get_ref().clone();
        let permission = perm.ok_or_else(|| refusal_status(EtcdRefusal::PermissionNotGiven))?;
        self.change(&request, UsersChange::GrantPermission { role: name, permission }).await
    }

    async fn role_revoke_permission(&self, request: Request<AuthRoleRevokePermissionRequest>) -> Changed {
        let AuthRoleRevokePermissionRequest { role, key, range_end } = request.get_ref().clone();
        self.change(&request, UsersChange::RevokePermission { role, key, range_end }).await
    }
}

impl EtcdService {
    fn administrator<T>(&self, request: &Request<T>) -> Result<(), Status> {
        self.api.administrator(&caller_of(request)).map(drop).map_err(|error| error_status(&error))
    }

    async fn users<T>(&self, request: &Request<T>) -> Result<Users, Status> {
        let until = self.api.until(deadline_of(request.metadata()));
        self.api.users(&caller_of(request), until).await.map_err(|error| error_status(&error))
    }

    async fn change<T>(&self, request: &Request<T>, change: UsersChange) -> Changed {
        let until = self.api.until(deadline_of(request.metadata()));
        self.api.change_users(&caller_of(request), change, until).await.map_err(status_of)?;
        Ok(Response::new(AuthChangeResponse { header: self.api.header(None) }))
    }

    /// What is stored of a new password. This takes time and memory, so the caller is checked first.
    async fn hashed<T>(&self, request: &Request<T>, password: String) -> Result<StoredPassword, Status> {
        self.administrator(request)?;
        let reason = match password.len() {
            0 => "is empty",
            bytes if bytes > PASSWORD_BYTES_MAX => "is too long",
            _ if is_token(&password) => "must not begin like a token",
            _ => {
                return Ok(offload(move || {
                    StoredPassword::new(&password, Randomness.bytes()).without_secret()
                })
                .await);
            }
        };
        Err(error_status(&Error::invalid("password", reason)))
    }
}

fn status_of(error: UsersError) -> Status {
    match error {
        UsersError::Refused(refusal) => refusal_status(refusal),
        UsersError::Other(error) => error_status(&error),
    }
}
