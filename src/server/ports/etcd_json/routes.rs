//! The paths of the JSON API of etcd, for clients without gRPC such as Patroni or `curl`.

use std::convert::Infallible;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::http::StatusCode;
use axum::http::header::ORIGIN;
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use futures::{StreamExt, TryStreamExt};

use quorate_api::wire::etcd_json::JsonMethod;

use crate::ports::accept::Peer;
use crate::ports::etcd_json::not_found;
use crate::ports::etcd_json::translation::{JsonApi, JsonBody};

/// Some clients still use the prefixes of etcd 3.3 and earlier.
const PREFIXES: [&str; 3] = ["/v3", "/v3beta", "/v3alpha"];

const REFUSAL: &str = "refused: web pages may not call the etcd API\n";

/// Adds the API to the services of a port.
pub(in crate::ports) fn add_json(services: Router, api: JsonApi) -> Router {
    PREFIXES.iter().fold(services, |services, prefix| {
        services.route(&format!("{prefix}/{{*path}}"), post(call).with_state(api.clone()))
    })
}

async fn call(
    State(api): State<JsonApi>,
    Extension(peer): Extension<Peer>,
    Path(path): Path<String>,
    request: Request,
) -> Response {
    // Browsers add this header to every POST. Otherwise any web page could change keys on the machine of its reader.
    if request.headers().contains_key(ORIGIN) {
        return (StatusCode::FORBIDDEN, REFUSAL).into_response();
    }
    let Some(method) = JsonMethod::of(&path) else {
        return not_found(request).await;
    };
    let (head, body) = request.into_parts();
    let body = body.into_data_stream().map_err(|error| error.to_string()).boxed();
    let destination = api.destination(&peer, method);
    let answer = api.call(method, (peer, &head.headers), body).await;
    let body = match answer.body {
        JsonBody::Whole(json) => Body::from(json),
        JsonBody::Lines(lines) => Body::from_stream(lines.map(Ok::<_, Infallible>)),
    };
    let body = Body::new(destination.count(body, answer.exemption));
    // Without the second header, nginx holds the lines of a watch back until its buffer is full.
    let headers = [("content-type", "application/json"), ("x-accel-buffering", "no")];
    (answer.status, headers, body).into_response()
}
