//! The outermost layer of the services. It counts calls under the names that etcd uses in its metrics, and replaces the
//! texts of some refusals by those that clients of etcd expect.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::fmt::Write as _;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use tonic::body::Body;
use tonic::codegen::http::header::AUTHORIZATION;
use tonic::codegen::http::{HeaderMap, Request, Response};
use tonic::codegen::{Body as HttpBody, Service};
use tonic::server::NamedService;
use tonic::{Code, Status};

use quorate_api::wire::convert::etcd::invalid_token;
use quorate_api::wire::etcd_json::GrpcMethod;
use quorate_base::env::sync::Locked;

use crate::ports::grpc::etcd::not_offered;

/// The calls of a keyspace's clients. Clones share the numbers.
#[derive(Clone, Default)]
pub(crate) struct Calls(Arc<Mutex<Counts>>);

#[derive(Default)]
struct Counts {
    started: BTreeMap<GrpcMethod, u64>,
    /// By the result too.
    handled: BTreeMap<(GrpcMethod, &'static str), u64>,
}

/// A service whose calls are counted.
#[derive(Clone)]
pub(super) struct Counted<S> {
    service: S,
    calls: Calls,
}

/// A call in progress. Without a status, it counts as cancelled.
struct Call {
    calls: Calls,
    method: GrpcMethod,
    code: Code,
}

impl Calls {
    /// Wraps a service so that its calls are counted here.
    pub(super) fn counted<S>(&self, service: S) -> Counted<S> {
        Counted { service, calls: self.clone() }
    }

    /// The numbers in the text format of Prometheus.
    pub(crate) fn render(&self) -> String {
        let counts = self.0.locked();
        let mut text = String::new();
        text.push_str("# HELP grpc_server_started_total Calls of etcd clients that have begun.\n");
        text.push_str("# TYPE grpc_server_started_total counter\n");
        for (method, count) in &counts.started {
            let _ = writeln!(text, "grpc_server_started_total{{{}}} {count}", labels(*method));
        }
        text.push_str("# HELP grpc_server_handled_total Calls of etcd clients that have ended, by result.\n");
        text.push_str("# TYPE grpc_server_handled_total counter\n");
        for ((method, code), count) in &counts.handled {
            let labels = labels(*method);
            let _ = writeln!(text, "grpc_server_handled_total{{grpc_code=\"{code}\",{labels}}} {count}");
        }
        text
    }

    /// Counts the beginning of a call. `None` for paths that the API does not have: clients could invent any number.
    fn begin(&self, path: &str) -> Option<Call> {
        let method = GrpcMethod::of(path)?;
        *self.0.locked().started.entry(method).or_default() += 1;
        Some(Call { calls: self.clone(), method, code: Code::Cancelled })
    }
}

fn labels(method: GrpcMethod) -> String {
    let GrpcMethod { path, kind } = method;
    let (service, name) = path.trim_start_matches('/').split_once('/').unwrap_or((path, ""));
    format!("grpc_method=\"{name}\",grpc_service=\"{service}\",grpc_type=\"{kind}\"")
}

impl Drop for Call {
    fn drop(&mut self) {
        *self.calls.0.locked().handled.entry((self.method, name_of(self.code))).or_default() += 1;
    }
}

impl<S: NamedService> NamedService for Counted<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for Counted<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible>,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let call = self.calls.begin(request.uri().path());
        let uri = request.uri().clone();
        let has_token = request.headers().contains_key(AUTHORIZATION);
        let answering = self.service.call(request);
        async move {
            let response = answering.await?;
            let code = code_in(response.headers());
            let response = match code {
                Some(Code::Unauthenticated) if has_token => invalid_token().into_http(),
                Some(Code::Unimplemented) if call.is_none() => unknown(uri.path()).into_http(),
                Some(_) | None => response,
            };
            let Some(mut call) = call else {
                return Ok(response);
            };
            let is_unary = call.method.kind == GrpcMethod::UNARY;
            match code.or(is_unary.then_some(Code::Ok)) {
                Some(code) => call.code = code,
                None => return Ok(response.map(|body| Body::new(CountedBody { body, call }))),
            }
            Ok(response)
        }
        .boxed()
    }
}

/// The body of a stream. Its end has the status of the call.
struct CountedBody {
    body: Body,
    call: Call,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(code) = frame.trailers_ref().and_then(code_in)
        {
            self.call.code = code;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

fn code_in(headers: &HeaderMap) -> Option<Code> {
    Status::from_header_map(headers).map(|status| status.code())
}

/// The answer to a method of etcd that this API does not have. That of tonic has no text.
fn unknown(path: &str) -> Status {
    let name = path.rsplit('/').next().unwrap_or_default();
    not_offered(name, "this release does not know it")
}

/// The name of a result in the metrics of etcd.
fn name_of(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

#[cfg(test)]
mod tests {
    use std::future::{Ready, ready};

    use super::*;

    /// Answers each call with this status.
    struct Refusing(Code);

    impl Service<Request<Body>> for Refusing {
        type Response = Response<Body>;
        type Error = Infallible;
        type Future = Ready<Result<Response<Body>, Infallible>>;

        fn poll_ready(&mut self, _context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
            Poll::Ready(Ok(()))
        }

        fn call(&mut self, _request: Request<Body>) -> Self::Future {
            ready(Ok(Status::new(self.0, "").into_http()))
        }
    }

    #[tokio::test]
    async fn refused_calls_are_counted_and_have_the_text_that_clients_expect() {
        let calls = Calls::default();
        let ask = async |path: &'static str, code: Code| {
            let request = Request::builder().uri(path).header(AUTHORIZATION, "Bearer qt_1");
            let request = request.body(Body::empty()).unwrap();
            let response = calls.counted(Refusing(code)).call(request).await.unwrap();
            Status::from_header_map(response.headers()).unwrap().message().to_owned()
        };
        let range = "/etcdserverpb.KV/Range";
        assert_eq!(ask(range, Code::Unauthenticated).await, "etcdserver: invalid auth token");
        assert_eq!(ask(range, Code::Unavailable).await, "");
        let unknown = ask("/etcdserverpb.KV/Invented", Code::Unimplemented).await;
        assert_eq!(unknown, "Invented is not offered by Quorate; this release does not know it");
        let numbers = calls.render();
        let labels = r#"grpc_method="Range",grpc_service="etcdserverpb.KV",grpc_type="unary""#;
        assert!(numbers.contains(&format!("grpc_server_started_total{{{labels}}} 2\n")), "{numbers}");
        for code in ["Unauthenticated", "Unavailable"] {
            let line = format!("grpc_server_handled_total{{grpc_code=\"{code}\",{labels}}} 1\n");
            assert!(numbers.contains(&line), "{numbers}");
        }
        assert!(!numbers.contains("Invented"), "clients could invent any number of paths");
    }
}
