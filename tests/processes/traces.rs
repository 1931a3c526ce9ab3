//! A put as a trace, decoded by the OpenTelemetry project's own messages for Python.

#![allow(clippy::unwrap_used)]

use std::process::Command;
use std::sync::{Arc, Mutex};

use axum::http::{HeaderMap, StatusCode};
use axum::routing::post;
use bytes::Bytes;
use tokio::net::TcpListener;

use crate::support::{self, Rig, run, until};

/// Prints the longest chain of spans. Messages that follow each other are decoded as one.
const DECODE: &str = "
import sys
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
spans = {}
for process in ExportTraceServiceRequest.FromString(open(sys.argv[1], 'rb').read()).resource_spans:
    instance = {it.key: it.value.string_value for it in process.resource.attributes}['service.instance.id']
    for span in process.scope_spans[0].spans:
        assert len(span.trace_id) == 16 and 0 < span.start_time_unix_nano <= span.end_time_unix_nano
        spans[span.trace_id, span.span_id] = (f'{instance}: {span.name}', (span.trace_id, span.parent_span_id))
def chain(id):
    return chain(spans[id][1]) + [spans[id][0]] if id in spans else []
print(', '.join(max(map(chain, spans), key=len, default=[])))
";

#[tokio::test(flavor = "multi_thread")]
async fn a_put_is_traced_from_the_client_to_its_replication() {
    let Ok(python) = std::env::var("QUORATE_PYTHON") else {
        return support::skip("traces", "QUORATE_PYTHON names no Python");
    };
    let (listener, received) =
        (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::<Mutex<Vec<u8>>>::default());
    let (traces, bodies) =
        (format!("--traces=http://{}", listener.local_addr().unwrap()), Arc::clone(&received));
    let collect = post(move |body: Bytes| async move { bodies.lock().unwrap().extend(body) });
    tokio::spawn(axum::serve(listener, axum::Router::new().route("/v1/traces", collect)).into_future());
    let mut rig = Rig::start(&[&traces, "--traces-one-in=0"]).await;
    let leader = rig.leader().await;
    let follower = (leader + 1) % 3;
    run(&rig.processes.client_address(follower), &format!("put greeting hello {traces}")).await;
    let (leader, follower, file) = (leader + 1, follower + 1, tempfile::NamedTempFile::new().unwrap());
    let expected = format!(
        "command line: command, command line: send, n{follower}: write, n{follower}: forward, n{leader}: write, \
         n{leader}: replicate and apply\n"
    );
    until("all spans arrive", async || {
        std::fs::write(file.path(), &*received.lock().unwrap()).unwrap();
        let decoded = Command::new(&python).args(["-c", DECODE]).arg(file.path()).output().unwrap();
        assert!(decoded.status.success(), "{decoded:?}");
        print!("{}", String::from_utf8_lossy(&decoded.stdout));
        decoded.stdout == expected.as_bytes()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn spans_have_the_settings_of_the_variables_and_are_sent_again_after_a_refusal() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let collector = listener.local_addr().unwrap();
    let received = Arc::<Mutex<Vec<(HeaderMap, Bytes)>>>::default();
    let requests = Arc::clone(&received);
    let collect = post(move |headers: HeaderMap, body: Bytes| async move {
        let mut requests = requests.lock().unwrap();
        requests.push((headers, body));
        if requests.len() == 1 { StatusCode::TOO_MANY_REQUESTS } else { StatusCode::OK }
    });
    tokio::spawn(axum::serve(listener, axum::Router::new().route("/v1/traces", collect)).into_future());
    // A command that needs no node.
    let mut command =
        support::command("127.0.0.1:1", &format!("completions bash --traces=http://{collector}"));
    command
        .env("OTEL_EXPORTER_OTLP_HEADERS", "authorization=Bearer%20abc")
        .env("OTEL_SERVICE_NAME", "orders-db");
    let output = command.output().await.unwrap();
    assert_eq!((output.status.code(), String::from_utf8_lossy(&output.stderr).as_ref()), (Some(0), ""));
    let received = received.lock().unwrap();
    let [(_, refused), (headers, accepted)] = &received[..] else { panic!("{received:?}") };
    assert_eq!((refused, headers["authorization"].to_str().unwrap()), (accepted, "Bearer abc"));
    assert!(String::from_utf8_lossy(accepted).contains("orders-db"), "{accepted:?}");
}
