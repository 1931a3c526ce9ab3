//! The web console at `/console/`: three static files and two JSON resources. Read-only.
//!
//! The content security policy forbids requests to other origins and embedding the page in others.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Redirect, Response as HttpResponse};
use axum::routing::get;
use serde_json::{Value as Json, json};

use crate::error::{Error, Result};
use crate::server::http::overview_json::{explanation_json, overview_json};
use crate::types::{ClusterId, NodeId, ShardId};
use crate::wire::request::{AdminRequest, Call, OverviewQuery, Service, TypedRequest};

const PAGE: &str = include_str!("console/index.html");
const STYLE: &str = include_str!("console/console.css");
const SCRIPT: &str = include_str!("console/console.js");

/// Time limit for placement's answer. Shorter than the page's own time limit.
const ANSWER_MAX: Duration = Duration::from_secs(5);

const HEADERS: [(HeaderName, &str); 3] = [
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    ),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (CACHE_CONTROL, "no-store"),
];

/// Where the console gets its data.
#[derive(Clone)]
pub struct Source {
    pub service: Arc<dyn Service>,
    /// The node's ids, once they are known.
    pub identity: Arc<dyn Fn() -> Option<(ClusterId, NodeId)> + Send + Sync>,
}

/// The routes below `/console`.
pub fn router(source: Source) -> Router {
    Router::new()
        .route("/console", get(|| async { Redirect::permanent("/console/") }))
        .route("/console/", get(|| file("text/html", PAGE)))
        .route("/console/console.css", get(|| file("text/css", STYLE)))
        .route("/console/console.js", get(|| file("text/javascript", SCRIPT)))
        .route("/console/state.json", get(state))
        .route("/console/explain.json", get(explain))
        .with_state(source)
}

async fn file(kind: &'static str, content: &'static str) -> HttpResponse {
    let kind = format!("{kind}; charset=utf-8");
    (HEADERS, [(CONTENT_TYPE, kind)], content).into_response()
}

async fn state(State(source): State<Source>) -> HttpResponse {
    answer(source.state().await)
}

async fn explain(State(source): State<Source>, RawQuery(query): RawQuery) -> HttpResponse {
    let query = query.unwrap_or_default();
    let mut parts = query.split('&');
    let shard = parts.find_map(|part| part.strip_prefix("shard=")?.parse().ok());
    let explained = async {
        let shard = shard.ok_or_else(|| Error::invalid("shard", "must be a shard number, as in ?shard=7"))?;
        source.explain(ShardId(shard)).await
    };
    answer(explained.await)
}

fn answer(answer: Result<Json>) -> HttpResponse {
    let (status, body) = match answer {
        Ok(body) => (StatusCode::OK, body),
        Err(error) => {
            let status = match &error {
                Error::NotFound { .. } => StatusCode::NOT_FOUND,
                Error::Invalid { .. } => StatusCode::BAD_REQUEST,
                _ => StatusCode::SERVICE_UNAVAILABLE,
            };
            (status, json!({ "error": error.to_string() }))
        }
    };
    let kind = [(CONTENT_TYPE, "application/json")];
    (status, HEADERS, kind, body.to_string()).into_response()
}

impl Source {
    async fn state(&self) -> Result<Json> {
        let identity = (self.identity)();
        let (cluster, node) = identity.ok_or_else(|| Error::unavailable("the node", "it is starting"))?;
        let query = OverviewQuery { shards: true };
        let overview = self.ask(AdminRequest::overview(query)).await?;
        Ok(overview_json(&overview, cluster, node))
    }

    async fn explain(&self, shard: ShardId) -> Result<Json> {
        let explained = self.ask(AdminRequest::explain(shard)).await?;
        Ok(explanation_json(&explained))
    }

    async fn ask<A>(&self, request: TypedRequest<A, AdminRequest>) -> Result<A> {
        let call = Call { request, deadline: ANSWER_MAX, forwarded: false, cluster: None };
        self.service.ask(call).await
    }
}
