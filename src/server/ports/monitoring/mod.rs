//! The HTTP server: `/livez`, `/readyz` and `/metrics` for probes and monitoring, and the web console.
//!
//! `/livez` only reports that the process answers. It does not depend on leaders, because restarting a node
//! for a missing leader would prolong the outage. `/readyz` fails while any check fails, and lists the failed
//! checks; `?verbose` lists all checks, `?exclude=name` ignores one. Load balancers send GET, HEAD or OPTIONS
//! requests; HAProxy's default is `OPTIONS /`.

pub mod accept;
pub mod overview_json;
mod keyspaces_json;
pub(crate) mod history_driver;
mod history_json;
pub mod console;
pub(crate) mod rebinding;

use std::convert::Infallible;
use std::future::{Future, IntoFuture};
use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::connect_info::Connected;
use axum::extract::{ConnectInfo, RawQuery, Request, State};
use axum::http::StatusCode;
use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, WWW_AUTHENTICATE};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::get;
use axum::serve::IncomingStream;
use tokio::net::TcpListener;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::Service;
use quorate_api::wire::tls::directory::NodeTls;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::RequestKind;
use quorate_base::types::caller::Caller;

use crate::access::{audit, callers};
use crate::host_cell::HostCell;
use crate::ports::monitoring::accept::LimitedListener;
use crate::ports::monitoring::rebinding::AllowedHosts;

pub(super) const METRICS_FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";
/// At 50,000 requests per second, samples use less than 10 MB between two runs.
const METRICS_UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// One of the checks that decide whether the node is ready.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// The name, such as `reads`, `disk` or the name of a group.
    pub name: String,
    /// Whether the check passed.
    pub ok: bool,
    /// A short explanation.
    pub detail: String,
}

/// Provides the checks. Answers immediately, from stored results.
pub trait Checks: Send + Sync + 'static {
    /// All checks. The node may receive traffic if all have passed.
    fn readiness(&self) -> Vec<Check>;
}

impl<F: Fn() -> Vec<Check> + Send + Sync + 'static> Checks for F {
    fn readiness(&self) -> Vec<Check> {
        self()
    }
}

/// Serves requests until `stop` completes, with TLS if `tls` is set. Also compacts the metrics. `allowed_hosts` are
/// the names that requests to the console may use without TLS.
pub async fn serve(
    listener: TcpListener,
    tls: Option<NodeTls>,
    allowed_hosts: Vec<String>,
    api_port: Option<u16>,
    checks: Arc<dyn Checks>,
    node: HostCell,
    stop: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    let address = listener.local_addr()?;
    let hosts = AllowedHosts::of_port(tls.is_some(), allowed_hosts);
    let console = console::router(node.clone(), address.port(), api_port)
        .layer(from_fn_with_state(hosts, rebinding::check_site));
    let node: Arc<dyn Service> = Arc::new(node);
    let router = router(checks, api_port).merge(console).layer(from_fn_with_state(node, check_caller));
    let service = router.into_make_service_with_connect_info::<Connection>();
    let server = axum::serve(LimitedListener::new(listener, tls), service).with_graceful_shutdown(stop);
    tokio::select! {
        biased;
        served = server.into_future() => served,
        never = keep_metrics() => match never {},
    }
}

/// The caller that a connection proves.
#[derive(Clone)]
struct Connection(Caller);

impl Connected<IncomingStream<'_, LimitedListener>> for Connection {
    fn connect_info(stream: IncomingStream<'_, LimitedListener>) -> Connection {
        Connection(stream.remote_addr().clone())
    }
}

/// Refuses a request whose caller does not have the level that its path needs.
async fn check_caller(
    State(node): State<Arc<dyn Service>>,
    ConnectInfo(Connection(connection)): ConnectInfo<Connection>,
    request: Request,
    next: Next,
) -> Response {
    let admitted = admit(&*node, &connection, &request);
    match admitted {
        Ok(_caller) => next.run(request).await,
        Err(error) => refusal(&error),
    }
}

pub(super) fn admit(node: &dyn Service, connection: &Caller, request: &Request) -> Result<Caller> {
    let path = request.uri().path();
    let authorization = request.headers().get(AUTHORIZATION).map(|header| header.as_bytes());
    let caller = callers::identify(connection, authorization, path);
    audit::refusal(connection, RequestKind::Control, &caller);
    let caller = caller?;
    callers::level_of(path).map_or(Ok(()), |level| node.admit(&caller, level))?;
    Ok(caller)
}

pub(super) fn refusal(error: &Error) -> Response {
    let body = format!("{error}\n");
    match error {
        // The browser then asks for a name and a password.
        Error::Unauthenticated { .. } => {
            (StatusCode::UNAUTHORIZED, [(WWW_AUTHENTICATE, "Basic realm=\"Quorate\"")], body).into_response()
        }
        Error::PermissionDenied { .. } => (StatusCode::FORBIDDEN, body).into_response(),
        _ => (StatusCode::SERVICE_UNAVAILABLE, body).into_response(),
    }
}

/// Samples accumulate until `/metrics` is requested, which may never happen.
async fn keep_metrics() -> Infallible {
    let mut ticks = tokio::time::interval(METRICS_UPKEEP_INTERVAL);
    loop {
        ticks.tick().await;
        metrics::upkeep();
    }
}

fn router(checks: Arc<dyn Checks>, api_port: Option<u16>) -> Router {
    Router::new()
        // A relative address keeps the prefix that a proxy has removed.
        .route("/", get(|| async { Redirect::temporary("console/") }).options(readyz))
        .route("/livez", get(livez).options(livez))
        .route("/readyz", get(readyz).options(readyz))
        .route("/metrics", get(render_metrics))
        .route("/favicon.ico", get(|| async { StatusCode::NO_CONTENT }))
        .fallback(move || not_found(api_port))
        .with_state(checks)
}

pub(super) async fn livez() -> &'static str {
    "ok\n"
}

async fn readyz(State(checks): State<Arc<dyn Checks>>, RawQuery(query): RawQuery) -> Response {
    let (status, body) = report(&checks.readiness(), query.as_deref().unwrap_or_default());
    (status, body).into_response()
}

/// The response of `/readyz`. It never contains keys.
pub(super) fn report(checks: &[Check], query: &str) -> (StatusCode, String) {
    let has = |wanted: &str| query.split('&').any(|part| part == wanted);
    let verbose = has("verbose") || has("verbose=true") || has("verbose=1");
    let counted = |check: &&Check| !has(&format!("exclude={}", check.name));
    let failed = checks.iter().filter(counted).any(|check| !check.ok);
    let shown = checks.iter().filter(|check| verbose || !check.ok);
    let mut lines: Vec<String> = shown.map(line).collect();
    lines.push(if failed { "not ready" } else { "ok" }.to_owned());
    let status = if failed { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK };
    (status, lines.join("\n") + "\n")
}

fn line(check: &Check) -> String {
    let (sign, word) = if check.ok { ('+', "ok") } else { ('-', "failed") };
    format!("[{sign}] {} {word}: {}", check.name, check.detail)
}

async fn render_metrics() -> Response {
    ([(CONTENT_TYPE, METRICS_FORMAT)], metrics::render()).into_response()
}

/// Also says where the paths of the HTTP API are, because people confuse the two ports.
async fn not_found(api_port: Option<u16>) -> Response {
    let api = match api_port {
        Some(port) => format!("are on port {port} of this node (--listen-api)"),
        None => "need a port of their own; start the node with --listen-api".to_owned(),
    };
    let body = format!(
        "not found; available: /console/, /livez, /readyz, /readyz?verbose and /metrics\n\
        the page for keys (/browse/) and the HTTP API (/v1/) {api}\n"
    );
    (StatusCode::NOT_FOUND, body).into_response()
}
