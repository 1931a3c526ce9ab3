//! The JSON API of etcd. It translates a request, calls the gRPC service of the same port inside this process, and
//! translates the responses, so that rights, limits and errors are the same as for gRPC clients.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};

use bytes::{Buf as _, BufMut as _, Bytes};
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use http_body::{Body as _, Frame};
use serde_json::Value;
use tonic::body::Body;
use tonic::codec::{EncodeBody, EncodeBuf, Encoder};
use tonic::codegen::Service as _;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use tonic::service::Routes;
use tonic::{Code, Status};

use quorate_api::wire::convert::etcd::refusal_status;
use quorate_api::wire::etcd_json::JsonMethod;
use quorate_api::wire::request::EtcdRefusal;

use crate::access::callers;
use crate::memory::readers::Exemption;
use crate::ports::accept::Peer;
use crate::ports::answer_body::Destination;
use crate::ports::grpc::etcd::MESSAGE_BYTES_MAX;
use crate::ports::message_streams::PREFIX_BYTES;
use crate::ports::request_budget::RequestBudget;

/// Longest request. Base64 makes keys and values a third longer.
const JSON_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
/// Headers of requests, and the gRPC headers that they become.
const HEADERS: [(&str, &str); 3] = [
    ("authorization", "authorization"),
    ("grpc-timeout", "grpc-timeout"),
    ("grpc-metadata-hasleader", "hasleader"),
];

/// Answers requests in JSON.
#[derive(Clone)]
pub(crate) struct JsonApi {
    services: Routes,
    budget: RequestBudget,
    /// For calls that need no credentials.
    public_budget: RequestBudget,
}

pub(crate) struct JsonAnswer {
    pub(crate) status: StatusCode,
    pub(crate) body: JsonBody,
    /// Set for a list that is longer than the budget for answers allows.
    pub(crate) exemption: Option<Exemption>,
}

/// The body of an answer.
pub(crate) enum JsonBody {
    Whole(Bytes),
    /// One line for each message of a stream.
    Lines(BoxStream<'static, String>),
}

impl JsonApi {
    /// Offers the services of a port. The budgets limit the JSON that is arriving.
    pub(in crate::ports) fn new(
        services: Routes,
        budget: RequestBudget,
        public_budget: RequestBudget,
    ) -> JsonApi {
        JsonApi { services, budget, public_budget }
    }

    /// Where the answers to a call go.
    pub(super) fn destination(&self, peer: &Peer, method: JsonMethod) -> Destination {
        self.budget.destination(peer, method.grpc_path)
    }

    /// Calls a method.
    pub(crate) async fn call(
        &self,
        method: JsonMethod,
        (peer, headers): (Peer, &HeaderMap),
        body: BoxStream<'static, Result<Bytes, String>>,
    ) -> JsonAnswer {
        let budget = match callers::is_public(method.grpc_path) {
            true => self.public_budget.clone(),
            false => self.budget.clone(),
        };
        let unread: Arc<OnceLock<Status>> = Arc::default();
        let seen = Arc::clone(&unread);
        // The service reads the body only after it has admitted the caller.
        let requests = stream::once(read(method, body, budget))
            .map_ok(|requests| stream::iter(requests.into_iter().map(Ok::<_, Status>)))
            .try_flatten()
            .inspect_err(move |status| drop(seen.set(status.clone())));

        let Ok(response) = self.services.clone().call(request(method, peer, headers, requests)).await;
        let exemption = response.extensions().get().cloned();
        let mut responses = messages(response).map(move |response| {
            method.response(response?).map_err(|error| Status::internal(error.to_string()))
        });
        // The service of watches takes a request that cannot be read for the end of the connection.
        let first = responses.next().await.or_else(|| unread.get().cloned().map(Err));
        let status = match &first {
            Some(Err(status)) => http_status(status.code()),
            Some(Ok(_)) | None => StatusCode::OK,
        };

        let body = if method.has_response_stream() {
            JsonBody::Lines(stream::iter(first).chain(responses).map(line).boxed())
        } else {
            let json = first.map_or_else(String::new, |first| first.unwrap_or_else(error));
            JsonBody::Whole(json.into())
        };
        JsonAnswer { status, body, exemption }
    }
}

/// The messages in the response of a service. The last one can be an error.
fn messages(response: Response<Body>) -> BoxStream<'static, Result<Bytes, Status>> {
    if let Some(status) = Status::from_header_map(response.headers()) {
        return stream::iter([Err(status)]).boxed();
    }

    let messages = Messages { body: response.into_body(), unread: Bytes::new() };
    let next = async |mut messages: Messages| Ok(messages.next().await?.map(|message| (message, messages)));
    stream::try_unfold(messages, next).boxed()
}

/// Divides a body into its messages. tonic's decoder would keep the buffer of the longest one until the stream ends.
struct Messages {
    body: Body,
    /// The rest of the last frame.
    unread: Bytes,
}

impl Messages {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let Some(mut prefix) = self.take(PREFIX_BYTES).await? else {
            return Ok(None);
        };
        // The node compresses nothing.
        prefix.advance(1);
        self.take(prefix.get_u32() as usize).await
    }

    /// `None` at the end of the body.
    async fn take(&mut self, length: usize) -> Result<Option<Bytes>, Status> {
        let mut taken = Vec::with_capacity(length);
        loop {
            taken.extend_from_slice(&self.unread.split_to(self.unread.len().min(length - taken.len())));
            if self.unread.is_empty() {
                // An empty part would keep its frame, which counts as unsent.
                self.unread = Bytes::new();
            }
            if taken.len() == length {
                return Ok(Some(taken.into()));
            }

            let frame = poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await;
            match frame.transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => self.unread = data,
                Some(Err(trailers)) => {
                    let status = trailers.trailers_ref().and_then(Status::from_header_map);
                    return status.filter(|status| status.code() != Code::Ok).map_or(Ok(None), Err);
                }
                None => return Ok(None),
            }
        }
    }
}

/// Reads a body and encodes its requests. Its bytes are taken from the budget meanwhile.
async fn read(
    method: JsonMethod,
    mut body: BoxStream<'static, Result<Bytes, String>>,
    budget: RequestBudget,
) -> Result<Vec<Bytes>, Status> {
    let mut json = Vec::new();
    let mut held = budget.take(0)?;
    while let Some(part) = body.next().await {
        let part = part.map_err(Status::aborted)?;
        held.merge(budget.take_part(part.len(), json.len() + part.len())?);
        if json.len() + part.len() > JSON_BYTES_MAX {
            return Err(refusal_status(EtcdRefusal::TooLarge));
        }
        json.extend_from_slice(&part);
    }
    method.requests(&json).map_err(Status::invalid_argument)
}

/// The gRPC request of a client with this connection and these headers.
fn request(
    method: JsonMethod,
    peer: Peer,
    headers: &HeaderMap,
    requests: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Request<Body> {
    let mut request = Request::new(Body::new(EncodeBody::new_client(EncodedMessages, requests, None, None)));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(method.grpc_path);
    *request.version_mut() = Version::HTTP_2;
    request.extensions_mut().insert(peer);
    let sent = request.headers_mut();
    sent.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    for (received, name) in HEADERS {
        if let Some(value) = headers.get(received) {
            sent.insert(name, value.clone());
        }
    }
    request
}

/// Passes on messages that are encoded already.
struct EncodedMessages;

impl Encoder for EncodedMessages {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

/// The HTTP status that etcd uses for a gRPC status.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::REQUEST_TIMEOUT,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// The answer in place of a single response.
fn error(status: Status) -> String {
    let (code, message) = (i32::from(status.code()), Value::from(status.message()));
    format!(r#"{{"error":{message},"code":{code},"message":{message}}}"#)
}

/// A line of a stream.
fn line(response: Result<String, Status>) -> String {
    let status = match response {
        Ok(json) => return format!("{{\"result\":{json}}}\n"),
        Err(status) => status,
    };
    let (code, message) = (i32::from(status.code()), Value::from(status.message()));
    let http = http_status(status.code());
    let (http, reason) = (http.as_u16(), http.canonical_reason().unwrap_or_default());
    let error =
        format!(r#""grpc_code":{code},"http_code":{http},"message":{message},"http_status":"{reason}""#);
    format!("{{\"error\":{{{error}}}}}\n")
}
