//! The entrance for all requests: selects the keyspace by the name of the host to which the client has connected, and
//! gives the tokens of etcd clients the form of all others.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tonic::body::Body;
use tonic::codegen::http::header::{AUTHORIZATION, CONTENT_TYPE, HOST};
use tonic::codegen::http::uri::Authority;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use tonic::codegen::{Body as HttpBody, Service, StdError};
use tonic::service::Routes;
use tonic::{Code, Status};

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::wire::convert::etcd::error_status;
use quorate_base::env::sync::Locked;
use quorate_base::types::caller::Caller;
use quorate_base::types::keyspace::{Keyspace, KeyspaceName};

use crate::access::callers;
use crate::etcd::EtcdApis;
use crate::ports::accept::Peer;
use crate::ports::grpc::etcd::Services;

/// The header with which clients of etcd send the token of a user, without a scheme.
const ETCD_TOKEN_HEADER: &str = "token";

/// The services of all keyspaces. A tenant's services are created at its first request to this node.
#[derive(Clone)]
struct ByHost(Arc<Inner>);

struct Inner {
    apis: EtcdApis,
    services: Services,
    /// For all hosts that choose no keyspace.
    default: Routes,
    tenants: Mutex<BTreeMap<KeyspaceName, Routes>>,
}

impl Services {
    /// The services of the keyspace that a client chooses.
    pub(super) fn by_host(self, apis: EtcdApis) -> Routes {
        let default = self.of_keyspace(apis.api(names::keyspace()));
        let by_host = ByHost(Arc::new(Inner { apis, services: self, default, tenants: Mutex::default() }));
        Routes::default().into_axum_router().fallback_service(by_host).into()
    }
}

impl Inner {
    /// The services of a tenant. `caller` is `None` if the request has no valid credentials.
    async fn tenant(&self, name: &str, caller: Option<Caller>) -> Result<Routes> {
        let exists = |name: &KeyspaceName| self.apis.still_exists(name);
        let missing = |_no_name| Error::NoKeyspace { name: name.to_owned() };
        let name: KeyspaceName = name.parse().map_err(missing)?;
        let known = self.tenants.locked().get(&name).cloned();
        if let Some(routes) = known.filter(|_| exists(&name)) {
            return Ok(routes);
        }
        let keyspace = Keyspace::for_etcd(name.clone());
        if !caller.is_some_and(|caller| self.apis.may_use(&caller, &keyspace)) {
            // These services refuse the caller, whether the keyspace exists or not.
            return Ok(self.services.of_keyspace(self.apis.api(keyspace)));
        }
        let keyspace = self.apis.find(&name).await?;
        let mut tenants = self.tenants.locked();
        tenants.retain(|name, _| exists(name));
        let create = || self.services.of_keyspace(self.apis.api(keyspace.clone()));
        Ok(tenants.entry(keyspace.name.clone()).or_insert_with(create).clone())
    }
}

impl<B> Service<Request<B>> for ByHost
where
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        // Routes are always ready.
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        let inner = Arc::clone(&self.0);
        add_scheme(request.headers_mut());
        let host = host_of(&request);
        let host = host.as_ref().map_or("", Authority::host);
        if let Some(reason) = inner.apis.refusal_of(host) {
            return ready(Ok(refusal(Status::unavailable(reason), &request))).boxed();
        }
        let Some(name) = inner.apis.chosen_by(host) else {
            return inner.default.clone().call(request).boxed();
        };
        let caller = caller_of(&request);
        async move {
            match inner.tenant(&name, caller).await {
                Ok(mut routes) => routes.call(request).await,
                Err(error) => Ok(refusal(error_status(&error), &request)),
            }
        }
        .boxed()
    }
}

/// The host in the pseudo-header `:authority` of HTTP/2, or in the header `host`.
fn host_of<B>(request: &Request<B>) -> Option<Authority> {
    let header = || request.headers().get(HOST)?.to_str().ok()?.parse().ok();
    request.uri().authority().cloned().or_else(header)
}

/// Clients of etcd send a token in a header of its own, or without a scheme.
fn add_scheme(headers: &mut HeaderMap) {
    let token = headers.remove(ETCD_TOKEN_HEADER);
    let token = headers.get(AUTHORIZATION).cloned().or(token);
    let bare = token.as_ref().and_then(|token| token.to_str().ok());
    let bare = bare.filter(|token| !token.is_empty() && !token.contains(' '));
    if let Some(Ok(bearer)) = bare.map(|token| HeaderValue::try_from(format!("Bearer {token}"))) {
        headers.insert(AUTHORIZATION, bearer);
    }
}

/// The caller of a request; `None` without valid credentials.
fn caller_of<B>(request: &Request<B>) -> Option<Caller> {
    let peer = request.extensions().get::<Peer>()?;
    let authorization = request.headers().get(AUTHORIZATION).map(|header| header.as_bytes());
    callers::identify(&peer.caller, authorization, request.uri().path()).ok()
}

/// A gRPC status, or for other requests a page.
fn refusal<B>(status: Status, request: &Request<B>) -> Response<Body> {
    let content_type = request.headers().get(CONTENT_TYPE).map(|header| header.as_bytes());
    if content_type.is_some_and(|kind| kind.starts_with(b"application/grpc")) {
        return status.into_http();
    }
    let mut response = Response::new(Body::new(format!("{}\n", status.message())));
    *response.status_mut() = match status.code() {
        Code::NotFound => StatusCode::NOT_FOUND,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    response
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tokens_of_etcd_clients_get_a_scheme() {
        let sent = |name: &'static str, value: &'static str| {
            let mut headers = HeaderMap::new();
            headers.insert(name, HeaderValue::from_static(value));
            add_scheme(&mut headers);
            assert!(!headers.contains_key(ETCD_TOKEN_HEADER));
            headers.get(AUTHORIZATION).map(|value| value.to_str().unwrap().to_owned())
        };
        assert_eq!(sent("token", "qt_1").as_deref(), Some("Bearer qt_1"));
        assert_eq!(sent("authorization", "qt_1").as_deref(), Some("Bearer qt_1"));
        assert_eq!(sent("authorization", "Basic YTpi").as_deref(), Some("Basic YTpi"));
        assert_eq!(sent("token", ""), None);
    }
}
