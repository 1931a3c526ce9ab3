//! Answers the requests that another node forwards on one stream. The sender is in `wire/node_streams/forwards.rs`.
//!
//! One task serves a stream, so that the responses to the writes of one log entry share a message. Reads of keys
//! get tasks of their own, because they may wait for the disk. Questions for read positions have a stream of their own. It
//! is served where it arrives, because the group that answers runs there too.

use std::collections::HashMap;
use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{AbortHandle, BoxFuture, abortable};
use futures::stream::{BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use prost::Message as _;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Status, Streaming};

use quorate_api::error::{Error, Result};
use quorate_api::wire::allowance::Allowance;
use quorate_api::wire::convert::{kv, transactions, transport as convert};
use quorate_api::wire::origin::Origin;
use quorate_api::wire::proto::v1;
use quorate_api::wire::proto::v1::forward_request;
use quorate_api::wire::proto::v1::forward_request::frame::Body;
use quorate_api::wire::proto::v1::forward_response::Frame;
use quorate_api::wire::proto::v1::forward_response::frame::Body as Answer;
use quorate_api::wire::request::{InternalRequest, KeyRequest};
use quorate_api::wire::status::to_detail;
use quorate_api::wire::streams::outbox::{Outbox, WaitingFrames};
use quorate_base::env::tasks::{spawn, spawn_on};
use quorate_base::types::caller::Caller;

use crate::memory::budgets::{Budgets, Receiver};
use crate::ports::CALLS_PER_NODE_MAX;
use crate::ports::endpoint::{CallContext, Endpoint, OVERLOADED_RETRY, overloaded};
use crate::ports::request_budget::RequestBudget;

/// A shorter step of a write to several shards needs no budget.
const SHORT_BYTES_MAX: usize = 1024;

/// Answers forwarded requests.
pub struct ForwardEndpoint {
    /// Checks and limits them.
    pub endpoint: Arc<Endpoint>,
    /// Where reads and writes of keys are answered. `None`: where they arrive.
    pub runtime: Option<Handle>,
    /// For the requests in progress, and for their answers.
    pub budget: RequestBudget,
}

impl ForwardEndpoint {
    /// The responses to the requests of one stream. Dropping them ends the requests. When `closing` is cancelled, no
    /// more requests are accepted, and the stream ends after the last response.
    pub fn responses(
        &self,
        requests: Streaming<v1::ForwardRequest>,
        closing: CancellationToken,
    ) -> BoxStream<'static, Result<v1::ForwardResponse, Status>> {
        let outbox = Arc::new(Outbox::default());
        let receiver = ForwardReceiver {
            endpoint: self.endpoint.clone(),
            budget: self.budget.clone(),
            outbox: outbox.clone(),
            answers: FuturesUnordered::new(),
            in_progress: HashMap::new(),
        };
        let serving = serve(receiver, requests, closing, self.runtime.clone());
        let receiving = AbortOnDropHandle::new(spawn(serving));
        let responses = WaitingFrames::of(outbox).map(move |frames| {
            let _receiving = &receiving;
            Ok(v1::ForwardResponse { frames })
        });
        responses.boxed()
    }
}

/// Serves a stream on the runtime for its kind of requests.
async fn serve(
    receiver: ForwardReceiver,
    mut requests: Streaming<v1::ForwardRequest>,
    closing: CancellationToken,
    runtime: Option<Handle>,
) {
    let first = closing.run_until_cancelled(requests.message()).await;
    let Some(Ok(Some(first))) = first else { return };
    let is_question = |frame: &forward_request::Frame| matches!(frame.body, Some(Body::ReadPosition(_)));
    let runtime = runtime.filter(|_| !first.frames.iter().any(is_question));
    let serving = receiver.run(first, requests, closing);
    match runtime {
        // A panic has closed the stream.
        Some(runtime) => drop(AbortOnDropHandle::new(spawn_on(&runtime, serving)).await),
        None => serving.await,
    }
}

/// Receives the requests of one stream.
struct ForwardReceiver {
    endpoint: Arc<Endpoint>,
    budget: RequestBudget,
    outbox: Arc<Outbox<Frame>>,
    /// The number of each request, and its response unless it was cancelled.
    answers: FuturesUnordered<BoxFuture<'static, (u64, Option<Answer>)>>,
    in_progress: HashMap<u64, AbortHandle>,
}

impl ForwardReceiver {
    async fn run(
        mut self,
        first: v1::ForwardRequest,
        mut requests: Streaming<v1::ForwardRequest>,
        closing: CancellationToken,
    ) {
        first.frames.into_iter().for_each(|frame| self.take(frame));
        let mut accepts = true;
        while accepts || !self.answers.is_empty() {
            // All branches are cancel-safe.
            tokio::select! {
                biased;
                () = closing.cancelled(), if accepts => accepts = false,
                Some((number, answer)) = self.answers.next(), if !self.answers.is_empty() => {
                    self.in_progress.remove(&number);
                    self.push(number, answer);
                }
                message = next_message(&self.outbox, &mut requests), if accepts => match message {
                    Ok(Some(message)) => message.frames.into_iter().for_each(|frame| self.take(frame)),
                    Ok(None) | Err(_) => return,
                },
            }
        }
    }

    fn take(&mut self, frame: forward_request::Frame) {
        let number = frame.number;
        if let Some(Body::Cancel(_)) = frame.body {
            if let Some(request) = self.in_progress.remove(&number) {
                request.abort();
            }
            return;
        }
        if self.in_progress.len() >= CALLS_PER_NODE_MAX as usize {
            let error = overloaded("requests in progress of another node", OVERLOADED_RETRY);
            return self.push(number, Some(failed(&error)));
        }
        let bytes = match self.budget.take(written_bytes(&frame)) {
            Ok(bytes) => bytes,
            Err(error) => return self.push(number, Some(failed(&error))),
        };

        let caller = CallContext {
            caller: Caller::NODE,
            forwarded: true,
            origin: Origin(frame.origin),
            allowance: Allowance::of_field(frame.answer_bytes_max),
            deadline: Some(Duration::from_micros(frame.timeout_us)),
            trace: None,
        };
        let answering = answer(self.endpoint.clone(), Arc::clone(self.budget.budgets()), caller, frame.body);
        let answering = answering.inspect(move |_| drop(bytes));
        let (answering, request) = abortable(answering);
        self.in_progress.insert(number, request);
        let or_failed = |answer: Result<Answer>| answer.unwrap_or_else(|error| failed(&error));
        self.answers.push(answering.map(move |answered| (number, answered.ok().map(or_failed))).boxed());
    }

    fn push(&self, number: u64, body: Option<Answer>) {
        if body.is_some() {
            // Fails only if the stream has ended.
            let _ = self.outbox.push(Frame { number, body });
        }
    }
}

impl Drop for ForwardReceiver {
    /// Ends the stream, also after a panic, so that the sender does not wait for responses.
    fn drop(&mut self) {
        self.outbox.close();
    }
}

/// Accepts no further requests while the sender does not read the responses.
async fn next_message(
    outbox: &Outbox<Frame>,
    requests: &mut Streaming<v1::ForwardRequest>,
) -> Result<Option<v1::ForwardRequest>, Status> {
    poll_fn(|context| outbox.poll_capacity(context)).await;
    requests.message().await
}

/// The bytes that a request keeps in memory while it is in progress. Other requests are short, and decide writes that hold keys.
fn written_bytes(frame: &forward_request::Frame) -> usize {
    let bytes = frame.encoded_len();
    if matches!(frame.body, Some(Body::Write(_))) || bytes > SHORT_BYTES_MAX { bytes } else { 0 }
}

fn failed(error: &Error) -> Answer {
    Answer::Failed(to_detail(error, None))
}

/// Answers one request, whose caller the sender has checked.
async fn answer(
    endpoint: Arc<Endpoint>,
    budgets: Arc<Budgets>,
    caller: CallContext,
    body: Option<Body>,
) -> Result<Answer> {
    match body {
        Some(Body::Write(write)) => {
            let id = kv::decode_given_request_id(&write.request_id)?;
            let (write, _) = kv::decode_write(write, id)?;
            let (outcome, answered) = endpoint.ask_as_client(caller, KeyRequest::write(write), None).await?;
            Ok(Answer::Write(kv::encode_write_response(outcome, answered, id)))
        }
        Some(Body::Get(get)) => {
            let (get, _) = kv::decode_get(get)?;
            let reading = async move {
                let (mut found, answered) =
                    endpoint.ask_as_client(caller, KeyRequest::get(get), None).await?;
                if let Some(found) = &mut found {
                    budgets.count_while_kept(Receiver::Node, found.value.len(), &mut found.value);
                }
                Ok((found, answered))
            };
            let read = AbortOnDropHandle::new(tokio::spawn(reading)).await;
            let read = read.map_err(|error| Error::Internal(format!("read a key: {error}")))?;
            read.map(|found| Answer::Get(kv::encode_get_response(found)))
        }
        Some(Body::ReadPosition(question)) => {
            let (group, confirmation) = convert::read_position_of(question);
            let question = InternalRequest::read_position(group, confirmation);
            let position = endpoint.ask(caller, question, None).await?;
            Ok(Answer::ReadPosition(convert::position_found_out(position)))
        }
        Some(Body::ApplyStep(step)) => {
            let step = InternalRequest::apply_step(Box::new(transactions::step_of(step)?));
            Ok(Answer::ApplyStep(transactions::outcome_out(endpoint.ask(caller, step, None).await?)))
        }
        Some(Body::Cancel(_)) | None => Err(Error::invalid("frame", "unexpected kind for a receiver")),
    }
}
