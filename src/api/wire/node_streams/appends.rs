//! Sends log entries, heartbeats and questions for terms of all groups to one node, over one gRPC stream of
//! frames. The receiver is in `server/ports/grpc/transport.rs`.
//!
//! Each pair of replicas has an append stream of its own inside the stream of frames. An append stream has at
//! most [`APPENDS_IN_FLIGHT_MAX`] requests without a response, so that a slow replica blocks only itself. If
//! the stream of frames fails, all append streams end with `Unavailable`. Raft then finds out what the
//! receiver has appended.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::stream::{BoxStream, Fuse};
use futures::{FutureExt, Stream, StreamExt, stream};
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;
use tonic::Streaming;
use tonic::metadata::MetadataMap;

use quorate_base::env::sync::Locked;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::{GroupId, Position};

use crate::error::{Error, Result};
use crate::wire::connector::Connector;
use crate::wire::convert::transport;
use crate::wire::proto::v1;
use crate::wire::proto::v1::append_frame::{Beat, Body, Cancel, End};
use crate::wire::request::{
    APPENDS_IN_FLIGHT_MAX, AppendRequest, AppendResponse, Confirmation, QuietAnswer, QuietHeartbeats, Route,
};
use crate::wire::status;
use crate::wire::streams::outbox::{Discarded, Outbox, WaitingFrames};
use crate::wire::streams::{Breakable, KeptStream, StreamConnection};

/// Maximum size of the requests of one append stream without a response, in bytes. One request is always
/// sent. A receiver that was paused has all of them in memory.
const BYTES_IN_FLIGHT_MAX: usize = 8 * 1024 * 1024;

/// Maximum number of questions to one node without a response. Each round of reads sends new questions, and a
/// paused node must not receive all of them later. Full: `Overloaded`; the sender retries after a short time.
const QUESTIONS_WAITING_MAX: usize = 1_024;

/// Keeps the stream of frames to one node.
#[derive(Debug, Default)]
pub struct FrameStreams {
    kept: KeptStream<FrameStream>,
    disk_space: Arc<Mutex<Option<DiskSpace>>>,
}

impl FrameStreams {
    /// Another stream to the same node. The responses on both update [`FrameStreams::disk_space`], since a busy group needs
    /// no heartbeats.
    pub fn sibling(&self) -> FrameStreams {
        FrameStreams { kept: KeptStream::default(), disk_space: Arc::clone(&self.disk_space) }
    }

    /// Returns the open stream. After an error, nothing was sent. Cancel-safe.
    pub async fn stream(
        &self,
        connector: &Arc<Connector>,
        what: &Arc<str>,
        headers: impl FnOnce() -> MetadataMap,
    ) -> Result<Arc<FrameStream>> {
        let disk_space = Arc::clone(&self.disk_space);
        let open = |connection| FrameStream::open(connection, disk_space);
        self.kept.get(connector, what, headers, open).await
    }

    /// The node's free disk space in its last response. `None` before the first response and after a failure.
    pub fn disk_space(&self) -> Option<DiskSpace> {
        *self.disk_space.locked()
    }
}

/// An open stream of frames to one node.
#[derive(Debug)]
pub struct FrameStream {
    outbox: Arc<Outbox<v1::AppendFrame>>,
    receivers: Arc<Receivers>,
    numbers: AtomicU64,
    reader: AbortHandle,
}

impl Breakable for FrameStream {
    fn is_open(&self) -> bool {
        self.receivers.0.locked().is_ok()
    }
}

impl FrameStream {
    async fn open(
        connection: StreamConnection,
        disk_space: Arc<Mutex<Option<DiskSpace>>>,
    ) -> Result<FrameStream> {
        let outbox = Arc::new(Outbox::default());
        let frames = WaitingFrames::of(outbox.clone()).map(|frames| v1::AppendRequest { frames });
        let mut client = connection.client();
        let answers = connection.accepted(client.append(connection.request(frames))).await?;
        let receivers = Arc::new(Receivers::default());
        let reader = Reader { connection, receivers: receivers.clone(), outbox: outbox.clone(), disk_space };
        Ok(FrameStream {
            outbox,
            receivers,
            numbers: AtomicU64::new(1),
            reader: tokio::spawn(reader.run(answers.into_inner())).abort_handle(),
        })
    }

    /// Sends one append outside of the pipeline. Cancel-safe, but a dropped call may have taken effect.
    pub async fn heartbeat(&self, route: Route, request: AppendRequest) -> Result<AppendResponse> {
        let heartbeat =
            Beat { route: Some(transport::route_out(route)), entries: Some(transport::append_out(request)) };
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let mut waiting =
            Waiting { receivers: self.receivers.clone(), number, answer: self.receivers.open(number)? };
        if !self.push(number, Body::Beat(heartbeat)) {
            return Err(Error::invalid("entries", "too large for one append"));
        }
        let answer = waiting.answer.recv().await;
        answer.unwrap_or_else(|| Err(no_answer()))
    }

    /// Returns the last term in which a replica voted or followed a leader. Cancel-safe. A dropped question
    /// counts towards the limit until its response arrives.
    ///
    /// # Errors
    /// `Overloaded` if too many questions have no response.
    pub async fn term(&self, route: Route) -> Result<u64> {
        match self.ask(Body::Question(transport::route_out(route))).await? {
            Answer::Term(term) => Ok(term),
            _ => Err(wrong_answer()),
        }
    }

    /// Like [`FrameStream::term`], for several replicas.
    pub async fn terms(&self, routes: Vec<Route>) -> Result<Vec<Option<u64>>> {
        match self.ask(Body::Questions(transport::questions_out(routes))).await? {
            Answer::Terms(terms) => Ok(terms),
            _ => Err(wrong_answer()),
        }
    }

    /// Returns the read positions that the leaders can give at once. Limited and cancel-safe like [`FrameStream::term`].
    pub async fn positions(&self, questions: Vec<(GroupId, Confirmation)>) -> Result<Vec<Option<Position>>> {
        match self.ask(Body::PositionQuestions(transport::position_questions_out(questions))).await? {
            Answer::Positions(positions) => Ok(positions),
            _ => Err(wrong_answer()),
        }
    }

    /// Sends the heartbeats of quiet groups. Limited and cancel-safe like [`FrameStream::term`].
    pub async fn quiet_heartbeats(&self, quiet: QuietHeartbeats) -> Result<QuietAnswer> {
        match self.ask(Body::Quiet(transport::quiet_out(quiet))).await? {
            Answer::Quiet(answer) => Ok(answer),
            _ => Err(wrong_answer()),
        }
    }

    async fn ask(&self, question: Body) -> Result<Answer> {
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let answer = self.receivers.open_question(number)?;
        self.push(number, question);
        answer.await.unwrap_or_else(|_| Err(no_answer()))
    }

    /// Returns false if the frame is too large. If the stream has failed, the receivers know it.
    fn push(&self, stream: u64, body: Body) -> bool {
        let body = Some(body);
        self.outbox.push(v1::AppendFrame { stream, body }) != Err(Discarded::TooLarge)
    }
}

fn wrong_answer() -> Error {
    Error::invalid("frame", "the response to another kind of question")
}

fn no_answer() -> Error {
    Error::unavailable("the receiver", "it sent no response")
}

/// A heartbeat that waits for its response. Dropping it discards the response.
struct Waiting {
    receivers: Arc<Receivers>,
    number: u64,
    answer: mpsc::Receiver<Result<AppendResponse>>,
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.receivers.remove(self.number);
    }
}

impl Drop for FrameStream {
    fn drop(&mut self) {
        self.reader.abort();
        self.outbox.close();
    }
}

/// The receivers of the responses on each open stream. The error if the stream of frames has failed.
#[derive(Debug)]
struct Receivers(Mutex<Result<OpenStreams>>);

#[derive(Debug, Default)]
struct OpenStreams {
    receivers: HashMap<u64, Receiver>,
    /// Number of questions among them.
    questions: usize,
}

impl OpenStreams {
    fn remove(&mut self, stream: u64) -> Option<Receiver> {
        let removed = self.receivers.remove(&stream)?;
        self.questions -= usize::from(matches!(removed, Receiver::Question(_)));
        Some(removed)
    }
}

#[derive(Debug)]
enum Receiver {
    /// For appends. Has space for a whole window and a final error, so it is never full.
    Appends(mpsc::Sender<Result<AppendResponse>>),
    /// For a question, even after its caller was dropped.
    Question(oneshot::Sender<Result<Answer>>),
}

/// The response to a question.
#[derive(Debug, PartialEq, Eq)]
enum Answer {
    /// To a question for a term.
    Term(u64),
    /// To questions for several terms.
    Terms(Vec<Option<u64>>),
    /// To questions for read positions.
    Positions(Vec<Option<Position>>),
    /// To quiet heartbeats.
    Quiet(QuietAnswer),
}

impl Receiver {
    /// Sends the final error.
    fn fail(self, error: Error) {
        // Fails only if the caller was dropped.
        match self {
            Receiver::Appends(receiver) => drop(receiver.try_send(Err(error))),
            Receiver::Question(receiver) => drop(receiver.send(Err(error))),
        }
    }
}

impl Default for Receivers {
    fn default() -> Receivers {
        Receivers(Mutex::new(Ok(OpenStreams::default())))
    }
}

impl Receivers {
    fn open(&self, stream: u64) -> Result<mpsc::Receiver<Result<AppendResponse>>> {
        let (receiver, answers) = mpsc::channel(APPENDS_IN_FLIGHT_MAX + 1);
        let mut open = self.0.locked();
        let open = open.as_mut().map_err(|error| error.clone())?;
        open.receivers.insert(stream, Receiver::Appends(receiver));
        Ok(answers)
    }

    fn open_question(&self, stream: u64) -> Result<oneshot::Receiver<Result<Answer>>> {
        let (receiver, answer) = oneshot::channel();
        let mut open = self.0.locked();
        let open = open.as_mut().map_err(|error| error.clone())?;
        if open.questions >= QUESTIONS_WAITING_MAX {
            return Err(Error::Overloaded {
                queue: "questions without an answer".to_owned(),
                retry_after: Duration::from_millis(20),
            });
        }
        open.questions += 1;
        open.receivers.insert(stream, Receiver::Question(receiver));
        Ok(answer)
    }

    fn remove(&self, stream: u64) -> Option<Receiver> {
        self.0.locked().as_mut().ok()?.remove(stream)
    }

    fn break_with(&self, error: Error) {
        let open = std::mem::replace(&mut *self.0.locked(), Err(error.clone()));
        for receiver in open.into_iter().flat_map(|open| open.receivers.into_values()) {
            receiver.fail(error.clone());
        }
    }

    fn dispatch(&self, frame: v1::AppendFrame) {
        let end = match frame.body {
            Some(Body::Response(answer)) => match transport::appended_of(answer) {
                Ok(answer) => return self.answer(frame.stream, answer),
                Err(error) => Some(error),
            },
            Some(Body::Term(term)) => return self.answer_question(frame.stream, Answer::Term(term)),
            Some(Body::Rejected(rejected)) => {
                let rejected = transport::rejected_of(rejected);
                return self.answer_question(frame.stream, Answer::Quiet(rejected));
            }
            Some(Body::Terms(terms)) => {
                return self.answer_question(frame.stream, Answer::Terms(transport::terms_of(terms)));
            }
            Some(Body::Positions(positions)) => {
                return self
                    .answer_question(frame.stream, Answer::Positions(transport::positions_of(positions)));
            }
            Some(Body::End(_)) => None,
            Some(Body::Failed(detail)) => Some(status::from_detail_bytes(detail)),
            Some(
                Body::Open(_)
                | Body::Request(_)
                | Body::Cancel(_)
                | Body::Beat(_)
                | Body::Question(_)
                | Body::Questions(_)
                | Body::PositionQuestions(_)
                | Body::Quiet(_),
            )
            | None => Some(Error::invalid("frame", "only a receiver may get this frame")),
        };
        if let (Some(receiver), Some(error)) = (self.remove(frame.stream), end) {
            receiver.fail(error);
        }
    }

    fn answer(&self, stream: u64, answer: AppendResponse) {
        let mut open = self.0.locked();
        let Ok(open) = &mut *open else { return };
        let complaint = match open.receivers.get(&stream) {
            // The stream was closed, and its last responses are still arriving.
            None => return,
            Some(Receiver::Appends(receiver)) if receiver.capacity() > 1 => {
                let _ = receiver.try_send(Ok(answer));
                return;
            }
            Some(Receiver::Appends(_)) => "more responses than requests",
            Some(Receiver::Question(_)) => "an append response to a question",
        };
        if let Some(receiver) = open.remove(stream) {
            receiver.fail(Error::invalid("frame", complaint));
        }
    }

    fn answer_question(&self, stream: u64, answer: Answer) {
        match self.remove(stream) {
            // Fails only if the caller was dropped.
            Some(Receiver::Question(receiver)) => drop(receiver.send(Ok(answer))),
            Some(receiver @ Receiver::Appends(_)) => {
                receiver.fail(Error::invalid("frame", "the response to a question as that to an append"));
            }
            None => {}
        }
    }
}

/// Dispatches received frames until the stream of frames fails.
struct Reader {
    connection: StreamConnection,
    receivers: Arc<Receivers>,
    outbox: Arc<Outbox<v1::AppendFrame>>,
    /// The receiver's free disk space, from its last response.
    disk_space: Arc<Mutex<Option<DiskSpace>>>,
}

impl Reader {
    async fn run(self, answers: Streaming<v1::AppendResponse>) {
        let take = |message: v1::AppendResponse| {
            self.set_disk_space(transport::disk_space_of(message.room));
            message.frames.into_iter().for_each(|frame| self.receivers.dispatch(frame));
        };
        let error = self.connection.receive(answers, take).await;
        self.set_disk_space(None);
        self.receivers.break_with(error);
        self.outbox.close();
    }

    fn set_disk_space(&self, disk_space: Option<DiskSpace>) {
        *self.disk_space.locked() = disk_space;
    }
}

/// Sends `requests` on the stream of frames that `opening` returns. Returns their responses.
pub fn appends(
    opening: impl Future<Output = Result<Arc<FrameStream>>> + Send + 'static,
    route: Route,
    requests: BoxStream<'static, AppendRequest>,
) -> BoxStream<'static, Result<AppendResponse>> {
    let opened = async move {
        match opening.await.and_then(|frames| Appends::open(frames, route, requests)) {
            Ok(appends) => appends.left_stream(),
            Err(error) => stream::once(async { Err(error) }).right_stream(),
        }
    };
    opened.flatten_stream().boxed()
}

/// One append stream. Polling it sends requests and returns responses. Dropping it closes the stream at the
/// receiver.
struct Appends {
    frames: Arc<FrameStream>,
    number: u64,
    requests: Fuse<BoxStream<'static, AppendRequest>>,
    requests_ended: bool,
    /// Whether the next request was asked for. It may be read from the log at this moment, and a compaction of that log waits
    /// for the end of the read. So it is taken even if the outbox has become full meanwhile.
    is_asked: bool,
    /// A request that waits for room in the outbox.
    taken: Option<AppendRequest>,
    answers: mpsc::Receiver<Result<AppendResponse>>,
    /// Size of each request without a returned response.
    in_flight: VecDeque<usize>,
    bytes_in_flight: usize,
    over: bool,
}

impl Appends {
    fn open(
        frames: Arc<FrameStream>,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> Result<Appends> {
        let number = frames.numbers.fetch_add(1, Ordering::Relaxed);
        let answers = frames.receivers.open(number)?;
        frames.push(number, Body::Open(transport::route_out(route)));
        Ok(Appends {
            frames,
            number,
            requests: requests.fuse(),
            requests_ended: false,
            is_asked: false,
            taken: None,
            answers,
            in_flight: VecDeque::new(),
            bytes_in_flight: 0,
            over: false,
        })
    }

    /// Sends requests until the window or the outbox is full.
    fn send(&mut self, context: &mut Context<'_>) -> Result<()> {
        while !self.requests_ended && self.has_capacity() {
            let has_room = self.frames.outbox.poll_capacity(context).is_ready();
            if self.taken.is_none() && (has_room || self.is_asked) {
                self.ask_for_request(context);
            }
            let Some(request) = self.taken.take_if(|_| has_room) else {
                return Ok(());
            };
            let entries = transport::append_out(request);
            let bytes = entries.encoded_len();
            if !self.frames.push(self.number, Body::Request(entries)) {
                return Err(Error::invalid("entries", "too large for one append"));
            }
            self.in_flight.push_back(bytes);
            self.bytes_in_flight += bytes;
        }
        Ok(())
    }

    fn ask_for_request(&mut self, context: &mut Context<'_>) {
        let polled = self.requests.poll_next_unpin(context);
        self.is_asked = polled.is_pending();
        match polled {
            Poll::Pending => {}
            Poll::Ready(Some(request)) => self.taken = Some(request),
            Poll::Ready(None) => {
                self.requests_ended = true;
                self.frames.push(self.number, Body::End(End {}));
            }
        }
    }

    fn has_capacity(&self) -> bool {
        self.in_flight.len() < APPENDS_IN_FLIGHT_MAX && self.bytes_in_flight < BYTES_IN_FLIGHT_MAX
    }

    fn answered(&mut self) {
        self.bytes_in_flight -= self.in_flight.pop_front().unwrap_or_default();
    }
}

impl Stream for Appends {
    type Item = Result<AppendResponse>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.over {
            return Poll::Ready(None);
        }
        if let Err(error) = self.send(context) {
            self.end();
            return Poll::Ready(Some(Err(error)));
        }
        match self.answers.poll_recv(context) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Some(Ok(answer))) => {
                self.answered();
                Poll::Ready(Some(Ok(answer)))
            }
            Poll::Ready(Some(Err(error))) => {
                self.end();
                Poll::Ready(Some(Err(error)))
            }
            Poll::Ready(None) => {
                self.over = true;
                Poll::Ready(None)
            }
        }
    }
}

impl Appends {
    fn end(&mut self) {
        self.over = true;
        if self.frames.receivers.remove(self.number).is_some() {
            self.frames.push(self.number, Body::Cancel(Cancel {}));
        }
    }
}

impl Drop for Appends {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::ReplicaId;
    use quorate_base::types::log::{LogEntry, Payload, Vote};

    fn frame(stream: u64, body: Body) -> v1::AppendFrame {
        let body = Some(body);
        v1::AppendFrame { stream, body }
    }

    fn appended() -> Body {
        Body::Response(transport::appended_out(AppendResponse::Matched(None)))
    }

    #[test]
    fn a_question_counts_towards_the_limit_until_its_response_arrives() {
        let receivers = Receivers::default();
        let most = QUESTIONS_WAITING_MAX as u64;
        (1..most).for_each(|stream| drop(receivers.open_question(stream).unwrap()));
        let mut last = receivers.open_question(most).unwrap();
        let refused = receivers.open_question(most + 1).unwrap_err();
        assert!(matches!(refused, Error::Overloaded { .. }), "{refused:?}");
        receivers.dispatch(frame(1, Body::Term(7)));
        receivers.dispatch(frame(2, Body::Failed(Default::default())));
        for stream in [most + 1, most + 2] {
            receivers.open_question(stream).unwrap();
        }
        receivers.open_question(most + 3).unwrap_err();
        receivers.dispatch(frame(most, Body::Term(9)));
        assert_eq!(last.try_recv().unwrap(), Ok(Answer::Term(9)));
        // A repeated response, and one for an unknown stream, are ignored.
        receivers.dispatch(frame(most, Body::Term(10)));
        receivers.dispatch(frame(5 * most, Body::Term(10)));
        receivers.break_with(Error::unavailable("n2", "it broke"));
        receivers.open_question(most + 4).unwrap_err();
    }

    #[tokio::test]
    async fn a_request_that_was_asked_for_is_taken_although_the_outbox_is_full() {
        let (outbox, reader) = (Arc::new(Outbox::default()), tokio::spawn(async {}).abort_handle());
        let frames =
            FrameStream { outbox: outbox.clone(), receivers: Arc::default(), numbers: 1.into(), reader };
        let (mut read, requests) = futures::channel::mpsc::channel(0);
        let route = Route { group: GroupId::Placement, from: ReplicaId(1), to: ReplicaId(2) };
        let mut appends = Appends::open(Arc::new(frames), route, requests.boxed()).unwrap();
        assert!(appends.next().now_or_never().is_none());
        let vote = Vote { term: 1, replica: route.from, committed: true };
        let payload = Payload::Command(vec![0; 16 << 20].into());
        let entries = vec![LogEntry { position: Position::default(), payload }];
        let request = AppendRequest { vote, previous: None, entries, committed: None, purged_index: 0 };
        outbox.push(frame(9, Body::Request(transport::append_out(request.clone())))).unwrap();
        read.try_send(request).unwrap();
        assert!(appends.next().now_or_never().is_none());
        assert!(appends.taken.is_some() && appends.in_flight.is_empty());
        let mut sent = WaitingFrames::of(outbox);
        sent.next().await.unwrap();
        assert!(appends.next().now_or_never().is_none());
        assert_eq!(appends.in_flight.len(), 1);
    }

    #[test]
    fn a_response_of_the_wrong_kind_ends_the_stream() {
        let receivers = Receivers::default();
        let mut appends = receivers.open(1).unwrap();
        let mut question = receivers.open_question(2).unwrap();
        receivers.dispatch(frame(1, Body::Term(7)));
        receivers.dispatch(frame(2, appended()));
        assert!(matches!(appends.try_recv(), Ok(Err(Error::Invalid { .. }))));
        assert!(matches!(question.try_recv(), Ok(Err(Error::Invalid { .. }))));
        assert_eq!(receivers.0.locked().as_ref().unwrap().questions, 0);
    }
}
