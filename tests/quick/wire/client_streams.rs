//! When the channel of a client uses the stream `Kv.Requests`, and what it does if a node or a proxy does not serve it.

use std::convert::Infallible;
use std::future::{Ready, pending, ready};
use std::task::{Context, Poll};

use quorate::server::ports::endpoint::{Endpoint, Guard};
use quorate::server::ports::grpc::kv::KvService;
use quorate::server::ports::message_streams::into_messages;
use quorate::server::ports::request_budget::RequestBudget;
use quorate::wire::batch::RequestBatch;
use quorate::wire::codec::BoundedCodec;
use quorate::wire::proto::v1::kv_server::KvServer;
use quorate::wire::proto::v1::numbered_answer::{Failure, Kind as Answer};
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::server::{Grpc, NamedService, StreamingService};
use tonic::transport::server::TcpIncoming;
use tonic::{Status, Streaming, codegen};

use super::*;

/// Far more requests than pass while a stream is opened.
const REQUESTS_ENOUGH: usize = 100;

/// What happens to streams.
#[derive(Clone, Copy)]
enum Streams {
    Served,
    Unimplemented,
    NeverAnswered,
    /// Each request gets this result. An error ends the stream.
    Answered(fn() -> Result<Answer, Status>),
}

#[derive(Default)]
struct Counts {
    calls: AtomicUsize,
    streams: AtomicUsize,
    /// Requests that [`Streams::Answered`] has received.
    answered: AtomicUsize,
}

/// Passes calls to a node, and counts them.
#[derive(Clone)]
struct Proxy {
    node: KvServer<KvService>,
    streams: Streams,
    counts: Arc<Counts>,
}

impl NamedService for Proxy {
    const NAME: &'static str = "quorate.v1.Kv";
}

impl codegen::Service<http::Request<Body>> for Proxy {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<http::Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let (count, streams) = match request.uri().path() {
            "/quorate.v1.Kv/Requests" => (&self.counts.streams, self.streams),
            _ => (&self.counts.calls, Streams::Served),
        };
        count.fetch_add(1, Ordering::SeqCst);
        match streams {
            Streams::Served => {
                let answering = codegen::Service::call(&mut self.node, request);
                Box::pin(async move { answering.await.map(into_messages) })
            }
            Streams::Unimplemented => Box::pin(ready(Ok(Status::unimplemented("").into_http()))),
            Streams::NeverAnswered => Box::pin(async move {
                let _open = request;
                pending().await
            }),
            Streams::Answered(result) => {
                let answers = FixedAnswers { result, counts: self.counts.clone() };
                let mut grpc = Grpc::new(BoundedCodec::<v1::AnswerBatch, RequestBatch>::default());
                Box::pin(async move { Ok(grpc.streaming(answers, request).await) })
            }
        }
    }
}

#[derive(Clone)]
struct FixedAnswers {
    result: fn() -> Result<Answer, Status>,
    counts: Arc<Counts>,
}

impl FixedAnswers {
    fn answer(&self, batch: RequestBatch) -> Result<v1::AnswerBatch, Status> {
        let mut answers = Vec::new();
        for request in batch.requests {
            self.counts.answered.fetch_add(1, Ordering::SeqCst);
            let request: v1::NumberedRequest = prost::Message::decode(request).unwrap();
            answers.push(v1::NumberedAnswer { number: request.number, kind: Some((self.result)()?) });
        }
        Ok(v1::AnswerBatch { answers, closing: false })
    }
}

impl StreamingService<RequestBatch> for FixedAnswers {
    type Response = v1::AnswerBatch;
    type ResponseStream = BoxStream<'static, Result<v1::AnswerBatch, Status>>;
    type Future = Ready<Result<tonic::Response<Self::ResponseStream>, Status>>;

    fn call(&mut self, request: tonic::Request<Streaming<RequestBatch>>) -> Self::Future {
        let fixed = self.clone();
        let answers = request.into_inner().map(move |batch| fixed.answer(batch?));
        ready(Ok(tonic::Response::new(answers.boxed())))
    }
}

/// A node behind a [`Proxy`], and a client's connection to it.
struct Proxied {
    fake: Arc<RecordingNode>,
    counts: Arc<Counts>,
    remote: Arc<dyn Service>,
}

impl Proxied {
    async fn start(channel: GrpcChannel, streams: Streams) -> Proxied {
        let (fake, counts) = (Arc::new(RecordingNode::default()), Arc::new(Counts::default()));
        let service = Arc::new(RecordingService(fake.clone()));
        let endpoint =
            Endpoint::new(service, Arc::new(made_id), Arc::new(Semaphore::new(100)), Guard::Clients);
        let kv = KvService::new(
            Arc::new(endpoint),
            RequestBudget::of_clients(&Arc::default()),
            CancellationToken::new(),
        );
        let proxy = Proxy { node: KvServer::new(kv), streams, counts: counts.clone() };
        let (listener, address) = listen().await;
        let router = tonic::transport::Server::builder().add_service(proxy);
        tokio::spawn(router.serve_with_incoming(TcpIncoming::from(listener).with_nodelay(Some(true))));
        Proxied { fake, counts, remote: channel.address(&address.to_string()) }
    }

    /// Sends a request with the time limit of a first attempt. Reads with more time are always calls.
    async fn send(&self, request: Request) -> Result<Response> {
        self.remote.call(Call { deadline: Duration::from_secs(2), ..call(request) }).await
    }

    /// Sends puts one after the other. None may fail or wait for a timer.
    async fn put(&self, count: usize) {
        let began = Instant::now();
        for _ in 0..count {
            self.send(put("k", "v")).await.unwrap();
        }
        assert_eq!(began.elapsed(), Duration::ZERO);
    }

    /// Repeats a request until it goes through the stream, and returns the result of that attempt.
    async fn send_in_stream(&self, request: &Request) -> Result<Response> {
        for _ in 0..REQUESTS_ENOUGH {
            let calls = self.calls();
            let result = self.send(request.clone()).await;
            if self.calls() == calls {
                return result;
            }
        }
        panic!("it is always a call: {request:?}");
    }

    fn calls(&self) -> usize {
        self.counts.calls.load(Ordering::SeqCst)
    }

    fn streams(&self) -> usize {
        self.counts.streams.load(Ordering::SeqCst)
    }
}

fn has_kind_in_stream(request: &Request) -> bool {
    let request = match request {
        Request::Keys(request) => request,
        Request::Keyspace(within) => &within.request,
        _ => return false,
    };
    match request {
        KeyRequest::Get(_) | KeyRequest::BatchGet(_) | KeyRequest::WatchShard(_) => true,
        KeyRequest::Write(write) => {
            matches!(write.kind, WriteKind::Keys { .. } | WriteKind::WithRanges { .. })
        }
        _ => false,
    }
}

#[tokio::test]
async fn one_request_is_a_call_and_many_arrive_unchanged_through_streams() {
    let _clock = stop_clock();
    let node = Proxied::start(GrpcChannel::of_client(), Streams::Served).await;
    node.put(1).await;
    assert_eq!((node.calls(), node.streams()), (1, 0));

    let requests = one_of_each_request().into_iter().filter(has_kind_in_stream);
    for request in requests.chain([put("no space", ""), put("ahead", "")]) {
        let result = node.send_in_stream(&request).await;
        assert_eq!(format!("{:?}", node.fake.last_call().request), format!("{request:?}"));
        assert_eq!(result, node.fake.answer(request));
    }
    assert_eq!(node.streams(), 2, "one for requests and one for watches");
}

#[tokio::test]
async fn a_channel_without_streams_makes_only_calls() {
    let _clock = stop_clock();
    let node = Proxied::start(GrpcChannel::of_client().without_streams(), Streams::Served).await;
    node.put(REQUESTS_ENOUGH).await;
    assert_eq!((node.calls(), node.streams()), (REQUESTS_ENOUGH, 0));
}

#[tokio::test]
async fn a_stream_that_is_unknown_or_never_answered_fails_and_delays_no_request() {
    let _clock = stop_clock();
    for streams in [Streams::Unimplemented, Streams::NeverAnswered] {
        let node = Proxied::start(GrpcChannel::of_client(), streams).await;
        node.put(REQUESTS_ENOUGH).await;
        assert_eq!((node.calls(), node.streams()), (REQUESTS_ENOUGH, 1));
    }
}

#[tokio::test]
async fn a_write_is_unknown_even_if_the_status_of_its_stream_denies_an_effect() {
    let _clock = stop_clock();
    let ends = Streams::Answered(|| Err(Error::unavailable("the node", "nothing was changed").into()));
    let node = Proxied::start(GrpcChannel::of_client(), ends).await;
    let error = node.send_in_stream(&put("k", "v")).await.unwrap_err();
    assert!(matches!(error, Error::Unknown { request, .. } if request == given_id()), "{error:?}");
    assert!(error.to_string().contains("nothing was changed"), "{error}");
    node.put(1).await;
}

#[tokio::test]
async fn a_request_for_which_the_stream_has_no_room_is_sent_as_a_call() {
    let _clock = stop_clock();
    let full = Streams::Answered(|| {
        let code = Code::ResourceExhausted.into();
        Ok(Answer::Failure(Failure { code, stream_full: true, ..Failure::default() }))
    });
    let node = Proxied::start(GrpcChannel::of_client(), full).await;
    node.put(REQUESTS_ENOUGH).await;
    assert_eq!(node.calls(), REQUESTS_ENOUGH);
    assert!(node.counts.answered.load(Ordering::SeqCst) > 0, "no request was sent in the stream");
}
