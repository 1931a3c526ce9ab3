//! The web console at `/console/`: static files and some JSON resources. Read-only.
//!
//! The content security policy forbids requests to other origins and embedding the page in others.

mod outage_json;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use axum::Router;
use axum::extract::{RawQuery, State};
use axum::http::header::{CACHE_CONTROL, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderName, StatusCode};
use axum::response::{IntoResponse, Redirect, Response as HttpResponse};
use axum::routing::get;
use futures::future::join_all;
use serde_json::{Value as Json, json};
use tokio::time::timeout;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{AdminRequest, Call, OverviewQuery, Service, TypedRequest};
use quorate_base::env::sync::Locked;
use quorate_base::types::inspection::InspectionQuery;
use quorate_base::types::node_names::NodeNames;
use quorate_base::types::overview::{Overview, ShardOverview};
use quorate_base::types::{Key, NodeId, ShardId, engine_advice};
use quorate_storage::machine::Membership;

use crate::host::{Diagnostics, Host};
use crate::host_cell::HostCell;
use crate::ports::monitoring::console::outage_json::{Memberships, outage_json, suspected_shards};
use crate::ports::monitoring::history_json::history_json;
use crate::ports::monitoring::keyspaces_json::keyspaces_json;
use crate::ports::monitoring::overview_json::{explanation_json, overview_json};

/// The name in the folder of its page, the type and the content.
pub(crate) type PageFile = (&'static str, &'static str, &'static str);

/// The page for keys has these too.
const SHARED_FILES: &[PageFile] = &[
    ("console.css", "text/css", include_str!("console/console.css")),
    ("elements.js", "text/javascript", include_str!("console/elements.js")),
    ("text.js", "text/javascript", include_str!("console/text.js")),
];

const FILES: &[PageFile] = &[
    ("", "text/html", include_str!("console/index.html")),
    ("console.js", "text/javascript", include_str!("console/console.js")),
    ("graphs.js", "text/javascript", include_str!("console/graphs.js")),
    ("history.js", "text/javascript", include_str!("console/history.js")),
    ("keyspaces.js", "text/javascript", include_str!("console/keyspaces.js")),
    ("link.js", "text/javascript", include_str!("console/link.js")),
    ("services.js", "text/javascript", include_str!("console/services.js")),
];

/// Time limit for placement's answer. It leaves time to ask the other nodes within the page's own time limit.
const ANSWER_MAX: Duration = Duration::from_secs(4);
/// The page is useful without the progress of copies.
const COPIES_MAX: Duration = Duration::from_millis(500);

const HEADERS: [(HeaderName, &str); 3] = [
    (
        CONTENT_SECURITY_POLICY,
        "default-src 'self'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'",
    ),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (CACHE_CONTROL, "no-store"),
];

/// The routes below `/console`. The ports are for the link to the page for keys.
pub fn router(node: HostCell, http_port: u16, api_port: Option<u16>) -> Router {
    let ports = move || async move { answer(Ok(json!({ "http": http_port, "api": api_port }))) };
    page_routes("console", FILES)
        .route("/console/ports.json", get(ports))
        .route("/console/state.json", get(async |State(node)| state(&node).await))
        .route("/console/explain.json", get(async |State(node), query| answer(explain(&node, query).await)))
        .route("/console/history.json", get(async |State(node), query| answer(history(&node, query))))
        .with_state(node)
}

/// Serves the files of a page, and the shared ones, in a folder.
pub(crate) fn page_routes<S: Clone + Send + Sync + 'static>(
    folder: &'static str,
    files: &[PageFile],
) -> Router<S> {
    let add_slash = move || async move { Redirect::permanent(&format!("{folder}/")) };
    let mut router = Router::new().route(&format!("/{folder}"), get(add_slash));
    for &(name, kind, content) in files.iter().chain(SHARED_FILES) {
        router = router.route(&format!("/{folder}/{name}"), get(move || file(kind, content)));
    }
    router
}

async fn file(kind: &'static str, content: &'static str) -> HttpResponse {
    let kind = format!("{kind}; charset=utf-8");
    (HEADERS, [(CONTENT_TYPE, kind)], content).into_response()
}

async fn state(node: &HostCell) -> HttpResponse {
    let host = match node.get() {
        Ok(host) => host,
        Err(error) => return answer(Err(error)),
    };
    let (overview, usage) = tokio::join!(
        ask(node, AdminRequest::overview(OverviewQuery { shards: true })),
        ask(node, AdminRequest::list_keyspace_usage()),
    );
    let overview = match overview {
        Ok(overview) => overview,
        Err(error) => {
            let outage = outage(host, known_groups(host)).await;
            return response(status_of(&error), &json!({ "error": error.to_string(), "outage": outage }));
        }
    };
    let outage = outage(host, suspected_shards(&overview)).await;
    let mut answers = host.cluster.fitness.others();
    answers.insert(host.identity.node, host.cluster.fitness.own(None));
    let mut state = overview_json(&overview, host.identity.cluster, host.identity.node, &answers);
    // The rest of the page is useful without the sizes.
    state["keyspaces"] =
        keyspaces_json(&host.cluster.keyspaces.list(), &usage.unwrap_or_default(), &overview.shards);
    state["outage"] = outage;
    state["copies"] = copies(node, &overview).await;
    state["engine_advice"] = json!(engine_advice::for_cluster(&overview, &engines(&host.diagnostics)));
    answer(Ok(state))
}

/// Asks the leaders of the shards that operators copy. A leader that does not answer at once is left out.
async fn copies(node: &HostCell, overview: &Overview) -> Json {
    let copying = overview.operators.iter().filter(|operator| operator.bytes > 0);
    let copied: BTreeSet<ShardId> = copying.map(|operator| operator.shard).collect();
    let shards = overview.shards.iter().filter(|shard| copied.contains(&shard.shard.id));
    let leaders: BTreeSet<NodeId> = shards.filter_map(ShardOverview::leader_node).collect();

    let inspect = |leader| {
        timeout(COPIES_MAX, ask(node, AdminRequest::inspect(InspectionQuery::new(Some(leader), None))))
    };
    let inspections = join_all(leaders.into_iter().map(inspect)).await.into_iter().flatten().flatten();
    let copies = inspections.flat_map(|inspection| inspection.copies).map(|copy| {
        let time_left_ms = copy.time_left.map(|left| left.as_millis() as u64);
        json!({ "shard": copy.shard.0, "sent_bytes": copy.sent_bytes, "total_bytes": copy.total_bytes, "time_left_ms": time_left_ms })
    });
    copies.collect()
}

/// The storage engines that the nodes have sent with their history.
fn engines(diagnostics: &Diagnostics) -> BTreeMap<NodeId, String> {
    let history = diagnostics.history.locked();
    history.facts.iter().filter_map(|(node, facts)| Some((*node, facts.engine.clone()?))).collect()
}

/// Asks all members, to find out which of these groups have no majority. Needs no placement.
async fn outage(host: &Host, groups: Memberships) -> Json {
    if groups.is_empty() {
        return Json::Null;
    }
    let members = host.cluster.members.list();
    let nodes: Vec<NodeId> = members.iter().map(|member| member.id).collect();
    let questions = nodes.into_iter().map(|node| async move { host.answers(node).await.then_some(node) });
    let answering: BTreeSet<NodeId> = join_all(questions).await.into_iter().flatten().collect();
    outage_json(&members, &answering, &groups)
}

/// The groups that this node has a replica of or a route to.
fn known_groups(host: &Host) -> Memberships {
    let routed = host.cluster.router.known().into_iter();
    let mut groups: Memberships = routed.map(|it| (it.id.group(), Membership::of(&it.replicas))).collect();
    groups.extend(host.replicas.registry.groups().iter().map(|group| (group.id(), group.membership())));
    groups
}

async fn explain(node: &HostCell, query: RawQuery) -> Result<Json> {
    let shard = parameter(&query, "shard=").and_then(|text| text.parse().ok());
    let shard = shard.ok_or_else(|| Error::invalid("shard", "must be a shard number, as in ?shard=7"))?;
    let mut explained = ask(node, AdminRequest::explain(ShardId(shard))).await?;
    let names = NodeNames::of(&node.get()?.cluster.members.list());
    for finding in &mut explained.findings {
        finding.text = names.in_text(&finding.text);
    }
    Ok(explanation_json(&explained))
}

/// Asks no other node, so it also works while the cluster has no majority.
fn history(node: &HostCell, query: RawQuery) -> Result<Json> {
    let after_ms = parameter(&query, "after_ms=").map_or(Ok(0), str::parse);
    let after_ms = after_ms.map_err(|_| Error::invalid("after_ms", "must be milliseconds since 1970"))?;
    let host = node.get()?;
    let members: Vec<NodeId> = host.cluster.members.list().iter().map(|member| member.id).collect();
    let locate = |key: &Key| host.cluster.locate_shard(key).map(|shard| shard.id);
    Ok(history_json(&host.diagnostics.history.locked(), after_ms, &members, locate))
}

fn parameter<'a>(RawQuery(query): &'a RawQuery, prefix: &str) -> Option<&'a str> {
    query.as_ref()?.split('&').find_map(|part| part.strip_prefix(prefix))
}

async fn ask<A>(node: &(dyn Service + 'static), request: TypedRequest<A, AdminRequest>) -> Result<A> {
    node.ask(Call { request, deadline: ANSWER_MAX, forwarded: false, cluster: None }).await
}

fn answer(answer: Result<Json>) -> HttpResponse {
    match answer {
        Ok(body) => response(StatusCode::OK, &body),
        Err(error) => response(status_of(&error), &json!({ "error": error.to_string() })),
    }
}

fn status_of(error: &Error) -> StatusCode {
    match error {
        Error::NotFound { .. } => StatusCode::NOT_FOUND,
        Error::Invalid { .. } => StatusCode::BAD_REQUEST,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    }
}

fn response(status: StatusCode, body: &Json) -> HttpResponse {
    let kind = [(CONTENT_TYPE, "application/json")];
    (status, HEADERS, kind, body.to_string()).into_response()
}
