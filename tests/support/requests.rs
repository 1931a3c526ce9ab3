//! A plain gRPC client that sends the same requests as calls or through the stream `Kv.Requests`.

use std::collections::VecDeque;
use std::time::Duration;

use futures::SinkExt as _;
use futures::channel::mpsc;
use quorate::types::Key;
use quorate::wire::batch::RequestBatch;
use quorate::wire::proto::v1;
use quorate::wire::proto::v1::kv_client::KvClient;
use quorate::wire::proto::v1::numbered_answer::{Failure, Kind as Answer};
use quorate::wire::proto::v1::numbered_request::Kind;
use tokio::time::timeout;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::READY;

/// Longer than any test.
const TIMEOUT_MS: u32 = 3_600_000;

/// A client of one node. It never retries.
pub struct PlainClient {
    pub channel: Channel,
    /// The token of a user.
    pub token: Option<String>,
}

impl PlainClient {
    /// Sends a request as its call. Returns the result in the form that it has in a stream.
    pub async fn call(&self, request: v1::NumberedRequest) -> Answer {
        let (mut kv, ms) = (KvClient::new(self.channel.clone()), request.timeout_ms);
        let answer = match request.kind.unwrap() {
            Kind::Get(get) => kv.get(self.request(get, ms)).await.map(|it| Answer::Get(it.into_inner())),
            Kind::BatchGet(get) => {
                kv.batch_get(self.request(get, ms)).await.map(|it| Answer::BatchGet(it.into_inner()))
            }
            Kind::Put(put) => kv.put(self.request(put, ms)).await.map(|it| Answer::Put(it.into_inner())),
            Kind::Delete(delete) => {
                kv.delete(self.request(delete, ms)).await.map(|it| Answer::Delete(it.into_inner()))
            }
            Kind::Write(write) => {
                kv.write(self.request(write, ms)).await.map(|it| Answer::Write(it.into_inner()))
            }
            Kind::Follow(follow) => {
                kv.follow(self.request(follow, ms)).await.map(|it| Answer::Follow(it.into_inner()))
            }
            Kind::Cancel(_) => panic!("a cancellation has no call"),
        };
        answer.unwrap_or_else(|status| {
            Answer::Failure(Failure {
                code: status.code().into(),
                message: status.message().to_owned(),
                details: status.details().to_vec().into(),
                stream_full: false,
            })
        })
    }

    /// Opens a stream, and waits for the answer to an empty batch.
    pub async fn open(&self) -> PlainStream {
        let (batches, sent) = mpsc::channel(1);
        let mut kv = KvClient::new(self.channel.clone());
        let answers = kv.requests(self.request(sent, 0)).await.unwrap().into_inner();
        let mut stream = PlainStream { batches, answers, received: VecDeque::new() };
        stream.send_batch(RequestBatch::default()).await;
        assert_eq!(stream.message().await.unwrap(), Some(v1::AnswerBatch::default()));
        stream
    }

    fn request<T>(&self, message: T, timeout_ms: u32) -> Request<T> {
        let mut request = Request::new(message);
        if timeout_ms > 0 {
            request.set_timeout(Duration::from_millis(timeout_ms.into()));
        }
        if let Some(token) = &self.token {
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().unwrap());
        }
        request
    }
}

/// An open stream. It reads only when the test asks for an answer.
pub struct PlainStream {
    batches: mpsc::Sender<RequestBatch>,
    answers: Streaming<v1::AnswerBatch>,
    /// The rest of the last message.
    received: VecDeque<v1::NumberedAnswer>,
}

impl PlainStream {
    /// Sends a request, whose answer must be the next one.
    pub async fn ask(&mut self, request: v1::NumberedRequest) -> Answer {
        let asked = request.number;
        self.send([request]).await;
        let (number, answer) = self.answer().await;
        assert_eq!(number, asked, "{answer:?}");
        answer
    }

    /// Sends these requests in one message.
    pub async fn send(&mut self, requests: impl IntoIterator<Item = v1::NumberedRequest>) {
        self.send_batch(RequestBatch::of(requests)).await;
    }

    pub async fn send_batch(&mut self, batch: RequestBatch) {
        self.batches.send(batch).await.unwrap();
    }

    /// The next answer with its number.
    pub async fn answer(&mut self) -> (u64, Answer) {
        while self.received.is_empty() {
            self.received = self.message().await.unwrap().expect("the stream has ended").answers.into();
        }
        let answer = self.received.pop_front().unwrap();
        (answer.number, answer.kind.unwrap())
    }

    /// The next message, or the end of the stream. All earlier answers must have been taken.
    pub async fn message(&mut self) -> Result<Option<v1::AnswerBatch>, Status> {
        assert!(self.received.is_empty(), "unexpected answers: {:?}", self.received);
        timeout(READY, self.answers.message()).await.expect("the stream is silent")
    }

    /// Closes the client's side.
    pub fn close(&mut self) {
        self.batches.close_channel();
    }
}

/// A request that does not run out of time.
pub fn numbered(number: u64, kind: Kind) -> v1::NumberedRequest {
    v1::NumberedRequest { number, timeout_ms: TIMEOUT_MS, traceparent: String::new(), kind: Some(kind) }
}

/// A get, a batch get, a put, a delete, a write and a follow request for this key.
pub fn each_kind(key: &str) -> [Kind; 6] {
    let range = v1::KeyRange { start: key.to_owned().into(), end: format!("{key}\0").into() };
    let key = || Key::from(key.to_owned());
    let put = v1::operation::Kind::Put(v1::operation::Put { key: key(), value: "written".into() });
    let operations = vec![v1::Operation { kind: Some(put) }];
    [
        Kind::Get(v1::GetRequest { key: key(), ..Default::default() }),
        Kind::BatchGet(v1::BatchGetRequest { keys: vec![key()], ..Default::default() }),
        Kind::Put(v1::PutRequest { key: key(), value: "put".into(), ..Default::default() }),
        Kind::Delete(v1::DeleteRequest { key: key(), ..Default::default() }),
        Kind::Write(v1::WriteRequest { operations, ..Default::default() }),
        Kind::Follow(v1::FollowRequest { range: Some(range), ..Default::default() }),
    ]
}

/// The status with which the call of this answer ends, without its details.
pub fn outcome(answer: &Answer) -> (Code, &str) {
    match answer {
        Answer::Failure(failure) => (failure.code.into(), failure.message.as_str()),
        _ => (Code::Ok, ""),
    }
}
