//! What etcd serves over HTTP on the port of its gRPC calls: the JSON API (`routes.rs`, `translation.rs`), and the pages
//! `/health`, `/version` and `/metrics` (this file).
//!
//! Kubernetes, load balancers and other clients ask them with HTTP/1.1 or HTTP/2. The keyspace of a tenant has pages of
//! its own, whose metrics are about this keyspace alone.

pub(super) mod translation;
pub(super) mod routes;

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{RawQuery, Request, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Extension, Router};
use futures::StreamExt;
use serde_json::json;
use tokio::time::timeout;

use quorate_api::etcd::rights::Need;
use quorate_api::wire::request::Service;
use quorate_base::telemetry::metrics;
use quorate_base::types::caller::Caller;
use quorate_base::types::rights::KeyAccess;

use crate::etcd::EtcdApi;
use crate::ports::accept::Peer;
use crate::ports::grpc::etcd::Calls;
use crate::ports::monitoring::{Check, METRICS_FORMAT, admit, livez, refusal, report};

/// The content type of a gRPC call begins with this.
const GRPC: &str = "application/grpc";
/// The gRPC status for a call that does not exist.
const UNIMPLEMENTED: &str = "12";
/// How long an answer waits for the rest of a request that is not needed.
const REST_MAX: Duration = Duration::from_secs(1);

/// Adds the pages to the gRPC services of the port, and the answer to all other paths. `node` checks callers.
pub(super) fn add_pages(services: Router, (api, calls): (EtcdApi, Calls), node: Arc<dyn Service>) -> Router {
    let pages = Router::new()
        .route("/health", get(health))
        .route("/livez", get(livez))
        .route("/readyz", get(readyz))
        .route("/version", get(version))
        .route("/metrics", get(render_metrics))
        .with_state((api, calls))
        .layer(from_fn_with_state(node, check_caller));
    services.merge(pages).fallback(not_found)
}

/// Answers a request for a path that does not exist.
async fn not_found(request: Request) -> Response {
    let content_type = request.headers().get(CONTENT_TYPE);
    let is_grpc = content_type.is_some_and(|kind| kind.as_bytes().starts_with(GRPC.as_bytes()));
    // Over HTTP/2, some clients lose an answer that arrives before they have sent the whole request.
    let rest = request.into_body().into_data_stream().for_each(|_part| ready(()));
    let _ = timeout(REST_MAX, rest).await;
    match is_grpc {
        true => {
            ([(CONTENT_TYPE.as_str(), GRPC), ("grpc-status", UNIMPLEMENTED)], Body::empty()).into_response()
        }
        false => (StatusCode::NOT_FOUND, "Not Found\n").into_response(),
    }
}

async fn check_caller(
    State(node): State<Arc<dyn Service>>,
    Extension(peer): Extension<Peer>,
    mut request: Request,
    next: Next,
) -> Response {
    let admitted = admit(&*node, &peer.caller, &request);
    match admitted {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(error) => refusal(&error),
    }
}

async fn health(State((api, _)): State<(EtcdApi, Calls)>, RawQuery(query): RawQuery) -> Response {
    let query = query.unwrap_or_default();
    let has = |wanted: &str| query.split('&').any(|part| part == wanted);
    let reason = if api.is_short_of_space() && !has("exclude=NOSPACE") {
        "ALARM NOSPACE"
    } else if !api.can_read(has("serializable=true")).await {
        "RAFT NO LEADER"
    } else {
        ""
    };
    let (status, health) = match reason {
        "" => (StatusCode::OK, "true"),
        _ => (StatusCode::SERVICE_UNAVAILABLE, "false"),
    };
    let body = json!({ "health": health, "reason": reason });
    (status, [(CONTENT_TYPE, "application/json")], body.to_string()).into_response()
}

/// Whether this node can serve requests for the keyspace. As in etcd, `?verbose` lists the checks.
async fn readyz(State((api, _)): State<(EtcdApi, Calls)>, RawQuery(query): RawQuery) -> Response {
    let check = |name: &str, ok, detail: &str| Check { name: name.to_owned(), ok, detail: detail.to_owned() };
    let checks = [
        check("linearizable_read", api.can_read(false).await, "needs the leader of the keyspace"),
        check("node", api.is_ready(), "its checks are at /readyz of the HTTP port"),
    ];
    report(&checks, &query.unwrap_or_default()).into_response()
}

/// The metrics of etcd for the keyspace. The metrics of the node are added, but not for tenants.
async fn render_metrics(
    State((api, calls)): State<(EtcdApi, Calls)>,
    Extension(caller): Extension<Caller>,
) -> Response {
    let of_node = match api.is_of_tenant() {
        true => match api.check_needs(&caller, || [Need::Whole(KeyAccess::Read)]) {
            Ok(_) => String::new(),
            Err(error) => return refusal(&error),
        },
        false => metrics::render(),
    };
    let numbers = api.numbers().await;
    let metric = |name: &str, kind: &str, help: &str, value: i64| {
        format!("# HELP {name} {help}.\n# TYPE {name} {kind}\n{name} {value}\n")
    };
    let has_leader = i64::from(numbers.has_leader);
    let changes = numbers.leader_changes as i64;
    let revision = numbers.revision.map(|revision| {
        metric("etcd_debugging_mvcc_current_revision", "gauge", "The newest revision", revision)
    });
    let text = [
        of_node,
        metric("etcd_server_has_leader", "gauge", "Whether the keyspace has a leader", has_leader),
        metric(
            "etcd_server_leader_changes_seen_total",
            "counter",
            "Changes of the leader of the keyspace, with failed elections",
            changes,
        ),
        metric(
            "etcd_mvcc_db_total_size_in_bytes",
            "gauge",
            "Size of the keyspace with its history",
            numbers.bytes,
        ),
        revision.unwrap_or_default(),
        metrics::render_log_syncs("etcd_disk_wal_fsync_duration_seconds"),
        calls.render(),
    ];
    ([(CONTENT_TYPE, METRICS_FORMAT)], text.concat()).into_response()
}

async fn version(State((api, _)): State<(EtcdApi, Calls)>) -> Response {
    // Clusters report the first release of their minor version.
    let minor = api.version().trim_end_matches(|c: char| c.is_ascii_digit());
    let version = json!({ "etcdserver": api.version(), "etcdcluster": format!("{minor}0") });
    ([(CONTENT_TYPE, "application/json")], version.to_string()).into_response()
}
