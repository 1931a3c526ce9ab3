//! The call `Kv.Requests`, with only the parts that the comparison needs: a stream that has ended is not opened again, and
//! no request is cancelled.

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex};

use futures::StreamExt as _;
use quorate::env::sync::Locked as _;
use quorate::wire::proto::v1::numbered_answer::Kind as Answer;
use quorate::wire::proto::v1::numbered_request::Kind as Request;
use quorate::wire::proto::v1::{AnswerBatch, NumberedAnswer, NumberedRequest};
use quorate::wire::streams::outbox::{Outbox, WaitingFrames};
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::connection::{Connection, Incoming, Outgoing};
use crate::Failed;

const PATH: &str = "/quorate.v1.Kv/Requests";

/// A `RequestBatch` that is encoded in one pass.
#[derive(Clone, PartialEq, prost::Message)]
struct Batch {
    #[prost(message, repeated, tag = "1")]
    requests: Vec<NumberedRequest>,
}

/// An open stream to one node. The requests of one turn of the runtime share a message.
pub(super) struct RequestStream {
    shared: Arc<Shared>,
    /// Dropping them ends the stream.
    _tasks: JoinSet<()>,
}

/// Each client waits for its answer, so the number of clients limits both collections.
#[derive(Default)]
struct Shared {
    /// Closed when the stream has ended.
    outbox: Arc<Outbox<NumberedRequest>>,
    waiting: Mutex<Waiting>,
}

#[derive(Default)]
struct Waiting {
    last_number: u64,
    clients: HashMap<u64, oneshot::Sender<Result<Answer, Failed>>>,
}

impl RequestStream {
    /// Returns when the node has answered an empty batch.
    pub(super) async fn open(connection: &mut Connection) -> Result<RequestStream, Failed> {
        let (outgoing, mut incoming) = connection.open_stream(PATH, &Batch::default()).await?;
        incoming.receive::<AnswerBatch>().await.map_err(|error| format!("{PATH}: {error}"))?;
        let (shared, mut tasks) = (Arc::new(Shared::default()), JoinSet::new());
        tasks.spawn(write(WaitingFrames::of(Arc::clone(&shared.outbox)), outgoing));
        tasks.spawn(Arc::clone(&shared).read(incoming));
        Ok(RequestStream { shared, _tasks: tasks })
    }

    /// Sends a request and returns its response. `None`: the stream is full, and the request needs a call.
    pub(super) async fn send(&self, request: Request) -> Result<Option<Answer>, Failed> {
        let answer = self.shared.add(request)?;
        match answer.await?? {
            Answer::Failure(failure) if failure.stream_full => Ok(None),
            Answer::Failure(failure) => {
                Err(format!("{PATH}: status {}: {}", failure.code, failure.message).into())
            }
            response => Ok(Some(response)),
        }
    }
}

impl Shared {
    fn add(&self, request: Request) -> Result<oneshot::Receiver<Result<Answer, Failed>>, Failed> {
        let mut waiting = self.waiting.locked();
        waiting.last_number += 1;
        let number = waiting.last_number;
        let request = NumberedRequest { number, kind: Some(request), ..Default::default() };
        self.outbox.push(request).map_err(|why| format!("{PATH}: the request was not sent: {why:?}"))?;
        let (client, answer) = oneshot::channel();
        waiting.clients.insert(number, client);
        Ok(answer)
    }

    /// Reads until the stream ends. Then all requests in it fail.
    async fn read(self: Arc<Self>, mut incoming: Incoming) {
        let Err(error) = self.read_answers(&mut incoming).await;
        self.outbox.close();
        for (_, client) in self.waiting.locked().clients.drain() {
            drop(client.send(Err(format!("{PATH}: {error}").into())));
        }
    }

    async fn read_answers(&self, incoming: &mut Incoming) -> Result<Infallible, Failed> {
        loop {
            let batch: AnswerBatch = incoming.receive().await?;
            self.hand_over(batch.answers);
        }
    }

    fn hand_over(&self, answers: Vec<NumberedAnswer>) {
        let mut waiting = self.waiting.locked();
        for answer in answers {
            if let Some(client) = waiting.clients.remove(&answer.number) {
                drop(client.send(answer.kind.ok_or_else(|| "an answer is empty".into())));
            }
        }
    }
}

/// If writing fails, reading fails too, and reports the reason.
async fn write(mut ready: WaitingFrames<NumberedRequest>, mut outgoing: Outgoing) {
    while let Some(requests) = ready.next().await {
        if outgoing.send(&Batch { requests }).is_err() {
            return;
        }
    }
}
