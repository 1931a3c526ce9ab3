//! The HTTP API for keys, which `proto/openapi.yaml` describes.
//!
//! A request becomes a call of the gRPC service `Kv` in this process. So checks, rights, limits and request ids exist once.
//! This file admits the request and reads its body, and `routes.rs` answers it.

mod refusal;
mod query;
mod write_body;
pub mod decode_any;
mod watch_lines;
mod routes;
mod connections;
mod browse;

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header::{
    CACHE_CONTROL, CONTENT_ENCODING, CONTENT_LENGTH, EXPECT, ORIGIN, X_CONTENT_TYPE_OPTIONS,
};
use axum::http::{HeaderMap, HeaderValue, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::StreamExt;
use tokio::net::TcpListener;
use tokio::time::timeout;

use quorate_api::error::{Error, Result};
use quorate_api::wire::identity::IdentityCell;
use quorate_api::wire::request::Service;
use quorate_base::telemetry::metrics::Port;

use crate::memory::budget::Claim;
use crate::ports::accept::{Limit, Peer, Sockets, incoming};
use crate::ports::endpoint::Guard;
use crate::ports::grpc::kv::KvService;
use crate::ports::http_api::query::Query;
use crate::ports::http_api::refusal::Refusal;
use crate::ports::http_api::routes::{Call, Route};
use crate::ports::monitoring::admit;
use crate::ports::monitoring::rebinding::{AllowedHosts, WRONG_HOST};
use crate::ports::request_budget::{ARRIVAL_MAX, RequestBudget};
use crate::ports::{GrpcServer, Stop, serve_until};

/// How long a refusal waits for the rest of the request. A client that is still sending can lose an earlier answer.
const REST_MAX: Duration = Duration::from_secs(1);

struct Api {
    kv: KvService,
    /// Checks callers.
    node: Arc<dyn Service>,
    budget: RequestBudget,
    hosts: AllowedHosts,
    identity: IdentityCell,
}

impl GrpcServer {
    /// Serves the HTTP API, with HTTP/1.1 and HTTP/2. Returns after `stop`. `allowed_hosts` are the names that
    /// requests may use without TLS.
    pub async fn serve_api(
        &self,
        listener: TcpListener,
        identity: IdentityCell,
        allowed_hosts: Vec<String>,
        stop: Stop,
    ) -> Result<()> {
        let api = Api {
            kv: KvService::new(
                Arc::new(self.endpoint(Guard::Clients)),
                self.clients_budget.clone(),
                stop.token.clone(),
            ),
            node: self.service.clone(),
            budget: self.clients_budget.clone(),
            hosts: AllowedHosts::of_port(self.tls.is_some(), allowed_hosts),
            identity,
        };
        let routes = browse::routes().fallback(respond).with_state(Arc::new(api));
        let limit = Limit::of_clients(Port::Api, self.client_connections_max, self.client_ports);
        let sockets = Sockets::with_limit(limit, Arc::clone(&self.budgets.readers));
        let accepted = incoming(listener, sockets.clone(), self.tls.clone()).boxed();
        let serving = connections::serve_all(accepted, routes, self.client_window(), stop.token.clone());
        serve_until(serving, sockets, stop).await
    }
}

async fn respond(State(api): State<Arc<Api>>, request: Request) -> Response {
    let (head, mut body) = request.into_parts();
    let request = Request::from_parts(head, Body::empty());
    let waits_for_permission = request.headers().contains_key(EXPECT);
    let destination =
        request.extensions().get().map(|peer| api.budget.destination(peer, request.uri().path()));
    let answer = api.answer(request, &mut body).await;
    if answer.is_err() && !waits_for_permission {
        let rest = body.into_data_stream().all(|part| std::future::ready(part.is_ok()));
        let _ = timeout(REST_MAX, rest).await;
    }
    let mut response = answer.into_response();
    // A value must never run as a web page, and a cache would make reads stale.
    response.headers_mut().insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    // Without TLS, a browser may not say that a page has sent a request. That page must not show a value as an image.
    response.headers_mut().insert("cross-origin-resource-policy", HeaderValue::from_static("same-origin"));
    match destination {
        Some(destination) => response.map(|body| Body::new(destination.count(body, None))),
        None => response,
    }
}

impl Api {
    async fn answer(&self, request: Request, body: &mut Body) -> Result<Response, Refusal> {
        self.check_site(&request)?;
        let peer = request.extensions().get::<Peer>();
        let peer =
            peer.ok_or_else(|| Error::Internal("the connection of the request is not known".to_owned()))?;
        let route = Route::of(request.method(), request.uri().path())?;
        let caller = admit(&*self.node, &peer.caller, &request)?;
        self.budget.check_connection(&request)?;
        let _open = self.budget.open_call()?;
        let (head, _) = request.into_parts();
        let query = Query::parse(head.uri.query().unwrap_or_default())?;
        let (body, _held) = self.read(&head.headers, body, route.body_bytes_max()).await?;
        let mut response = route.answer(Call::new(&self.kv, caller, query, head.headers)?, body).await?;

        // Clients save it with versions and positions, which belong to one cluster.
        if let Some(identity) = self.identity.get() {
            let cluster =
                identity.cluster.to_string().try_into().expect("hexadecimal digits are allowed in a header");
            response.headers_mut().insert("quorate-cluster", cluster);
        }
        Ok(response)
    }

    /// Otherwise any web page could use the keys on the machine of its reader, or with the reader's certificate.
    fn check_site(&self, request: &Request) -> Result<(), Refusal> {
        let refuse = |reason| Err(Refusal::new(StatusCode::FORBIDDEN, "PERMISSION_DENIED", reason));
        let headers = request.headers();
        let has_origin = headers.contains_key(ORIGIN);

        let is_host_allowed = match headers.get("sec-fetch-site").map(HeaderValue::as_bytes) {
            // A program, or an address that the user has typed.
            None | Some(b"none") if !has_origin => self.hosts.allow(request.uri(), headers),
            // The page for keys. A website whose name leads to this node sends the same header, so the name must be known.
            Some(b"same-origin") if !has_origin && request.method() == Method::GET => {
                self.hosts.allow_name(request.uri(), headers)
            }
            _ => return refuse("web pages may not call this API, except that /browse/ may read"),
        };
        if is_host_allowed { Ok(()) } else { refuse(WRONG_HOST) }
    }

    /// Reads a body. Its bytes are taken from the budget until the permit is dropped.
    async fn read(
        &self,
        headers: &HeaderMap,
        body: &mut Body,
        bytes_max: usize,
    ) -> Result<(Bytes, Claim), Refusal> {
        let too_large = || match bytes_max {
            0 => Error::invalid("body", "this request takes none; use parameters in the URL").into(),
            _ => Refusal::new(
                StatusCode::PAYLOAD_TOO_LARGE,
                "INVALID",
                format!("the body has more than {bytes_max} bytes"),
            ),
        };
        let announced = headers.get(CONTENT_LENGTH).and_then(|it| it.to_str().ok()?.parse::<u64>().ok());
        if announced.is_some_and(|bytes| bytes > bytes_max as u64) {
            return Err(too_large());
        }
        if headers.get(CONTENT_ENCODING).is_some_and(|encoding| encoding != "identity") {
            return Err(Error::invalid("Content-Encoding", "is not supported; send the body as it is").into());
        }
        if let Some(name) =
            ["Content-Range", "If-Unmodified-Since"].into_iter().find(|name| headers.contains_key(*name))
        {
            return Err(Error::invalid(name, "is not supported; write whole values, and use If-Match").into());
        }
        let reading = async {
            let (mut whole, mut held) = (Vec::new(), self.budget.take(0)?);
            let mut parts = std::mem::take(body).into_data_stream();
            while let Some(part) = parts.next().await {
                let part = part.map_err(|error| Error::invalid("body", format!("is incomplete: {error}")))?;
                if whole.len() + part.len() > bytes_max {
                    *body = Body::from_stream(parts);
                    return Err(too_large());
                }
                held.merge(self.budget.take_part(part.len(), whole.len() + part.len())?);
                whole.extend_from_slice(&part);
            }
            Ok((whole.into(), held))
        };
        let late = || Refusal::new(StatusCode::REQUEST_TIMEOUT, "INVALID", "the body did not arrive in time");
        timeout(ARRIVAL_MAX, reading).await.map_err(|_elapsed| late())?
    }
}
