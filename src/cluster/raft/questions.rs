//! Sends the questions that the readers of all groups have for one node in one message.
//!
//! A leader asks a voter for its term, and a follower asks its leader for a read position (`reads.rs`). Each other node has
//! a queue, so that a slow node delays only the readers that ask it. An answer goes only to callers that had asked before its
//! message was sent. So every answer was read after they had arrived.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join};
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep};

use quorate_api::wire::request::{Call, Channel, Confirmation, InternalRequest, RaftRequest, Route, Service};
use quorate_base::types::{GroupId, NodeId, Position};

/// How long a leader tries to reach a majority before its reads fail. Shorter than the timeout of the node's
/// read barrier, so that the client receives this error.
pub(super) const CONFIRM_MAX: Duration = Duration::from_millis(900);
/// Questions wait for the answer to the last message, but only this long after it: the node may be distant, or the message
/// lost.
const MESSAGE_INTERVAL: Duration = Duration::from_millis(5);
/// Full: the question has no answer.
const QUESTIONS_WAITING_MAX: usize = 16_384;

/// The questions of one node. Clones share the messages.
#[derive(Clone)]
pub struct ReadQuestions {
    /// For the last term in which a replica voted or followed.
    pub(super) terms: Questions<Route, u64>,
    /// For a read position that the leader can give at once.
    pub(super) positions: Questions<(GroupId, Confirmation), Position>,
}

impl ReadQuestions {
    /// Also returns the task that sends the questions. It ends when the last clone is dropped.
    pub fn new(channel: Arc<dyn Channel>) -> (ReadQuestions, impl Future<Output = ()> + Send) {
        let (terms, asking_terms) =
            Questions::new(Arc::clone(&channel), |node, all| ask_terms(node, all).boxed());
        let (positions, asking_positions) =
            Questions::new(channel, |node, all| ask_positions(node, all).boxed());
        (ReadQuestions { terms, positions }, join(asking_terms, asking_positions).map(drop))
    }
}

async fn ask_terms(node: Arc<dyn Service>, routes: Vec<Route>) -> Vec<Option<u64>> {
    match routes[..] {
        [route] => vec![node.ask(call(route.message(RaftRequest::term()))).await.ok()],
        _ => node.ask(call(InternalRequest::terms(routes))).await.unwrap_or_default(),
    }
}

async fn ask_positions(node: Arc<dyn Service>, all: Vec<(GroupId, Confirmation)>) -> Vec<Option<Position>> {
    node.ask(call(InternalRequest::read_positions(all))).await.unwrap_or_default()
}

fn call<Q>(request: Q) -> Call<Q> {
    Call { request, deadline: CONFIRM_MAX, forwarded: false, cluster: None }
}

/// Sends different questions in one message. Returns their answers in the same order, or none.
type AskAll<Q, A> = fn(Arc<dyn Service>, Vec<Q>) -> BoxFuture<'static, Vec<Option<A>>>;
type Asked<Q, A> = (NodeId, Q, oneshot::Sender<A>);

/// Questions of one kind. Equal ones share an answer.
#[derive(Clone)]
pub(super) struct Questions<Q, A>(mpsc::Sender<Asked<Q, A>>);

impl<Q: Ord + Copy + Send + 'static, A: Copy + Send + 'static> Questions<Q, A> {
    fn new(channel: Arc<dyn Channel>, ask_all: AskAll<Q, A>) -> (Self, impl Future<Output = ()> + Send) {
        let (questions, waiting) = mpsc::channel(QUESTIONS_WAITING_MAX);
        let sender = Sender { channel, ask_all, queues: BTreeMap::new(), in_flight: FuturesUnordered::new() };
        (Questions(questions), sender.run(waiting))
    }

    /// What the node answers at some moment after this call, if anything. Cancel-safe.
    pub(super) async fn ask(&self, node: NodeId, question: Q) -> Option<A> {
        let (caller, answer) = oneshot::channel();
        self.0.try_send((node, question, caller)).ok()?;
        answer.await.ok()
    }
}

/// The questions for one node.
struct Queue<Q, A> {
    waiting: Vec<(Q, oneshot::Sender<A>)>,
    /// When the last message was sent, if it has no answer yet.
    unanswered: Option<Instant>,
}

/// A message that has ended.
struct Answered<Q, A> {
    node: NodeId,
    sent: Instant,
    /// Ordered by question.
    answers: Vec<(Q, Option<A>)>,
    callers: Vec<(Q, oneshot::Sender<A>)>,
}

struct Sender<Q, A> {
    channel: Arc<dyn Channel>,
    ask_all: AskAll<Q, A>,
    queues: BTreeMap<NodeId, Queue<Q, A>>,
    in_flight: FuturesUnordered<BoxFuture<'static, Answered<Q, A>>>,
}

impl<Q: Ord + Copy + Send + 'static, A: Copy + Send + 'static> Sender<Q, A> {
    async fn run(mut self, mut waiting: mpsc::Receiver<Asked<Q, A>>) {
        // Moving one timer costs less than a new one for each message.
        let mut timer = Box::pin(sleep(MESSAGE_INTERVAL));
        loop {
            let due = self.send_due();
            if let Some(due) = due.filter(|due| *due != timer.deadline()) {
                timer.as_mut().reset(due);
            }
            // All branches are cancel-safe.
            let is_free = tokio::select! {
                biased;
                Some(answered) = self.in_flight.next() => self.answer(answered),
                asked = waiting.recv() => match asked {
                    Some(asked) => self.add(asked),
                    None => return,
                },
                () = &mut timer, if due.is_some() => false,
            };
            if is_free {
                // Readers that are ready to run share the next message.
                yield_now().await;
            }
            while let Ok(asked) = waiting.try_recv() {
                self.add(asked);
            }
        }
    }

    /// Returns whether the question can be sent at once.
    fn add(&mut self, (node, question, caller): Asked<Q, A>) -> bool {
        let queue =
            self.queues.entry(node).or_insert_with(|| Queue { waiting: Vec::new(), unanswered: None });
        queue.waiting.push((question, caller));
        queue.unanswered.is_none()
    }

    /// Returns whether further questions can be sent now.
    fn answer(&mut self, Answered { node, sent, answers, callers }: Answered<Q, A>) -> bool {
        let queue = self.queues.get_mut(&node).expect("queues are not removed");
        queue.unanswered.take_if(|last| *last == sent);
        for (question, caller) in callers {
            let found = answers.binary_search_by_key(&question, |(question, _)| *question).ok();
            // The reader may have given up.
            let _ = found.and_then(|found| answers[found].1).map(|answer| caller.send(answer));
        }
        queue.unanswered.is_none() && !queue.waiting.is_empty()
    }

    /// Sends the questions that need not wait. Returns when the next ones are due.
    fn send_due(&mut self) -> Option<Instant> {
        let (now, mut next) = (Instant::now(), None::<Instant>);
        for (&node, queue) in self.queues.iter_mut().filter(|(_, queue)| !queue.waiting.is_empty()) {
            if let Some(due) = queue.unanswered.map(|sent| sent + MESSAGE_INTERVAL).filter(|due| *due > now) {
                next = Some(next.map_or(due, |next| next.min(due)));
                continue;
            }
            queue.unanswered = Some(now);
            let callers = std::mem::take(&mut queue.waiting);
            let mut questions: Vec<Q> = callers.iter().map(|(question, _)| *question).collect();
            questions.sort_unstable();
            questions.dedup();
            let answered = (self.ask_all)(self.channel.node(node), questions.clone()).map(move |answers| {
                Answered { node, sent: now, answers: questions.into_iter().zip(answers).collect(), callers }
            });
            self.in_flight.push(answered.boxed());
        }
        next
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use futures::future::join_all;

    use super::*;
    use quorate_api::wire::channel::GrpcChannel;

    const NODE: NodeId = NodeId(2);

    /// Each answer is the number of its message, and how many questions that had.
    #[tokio::test(start_paused = true)]
    async fn questions_share_the_next_message_and_never_one_that_was_sent() {
        static MESSAGES: AtomicU64 = AtomicU64::new(0);
        let (questions, sending) = Questions::new(Arc::new(GrpcChannel::of_client()), |_, all: Vec<u8>| {
            let answer = (MESSAGES.fetch_add(1, Ordering::SeqCst) + 1, all.len());
            let time = if all == [9] { CONFIRM_MAX } else { MESSAGE_INTERVAL / 2 };
            sleep(time).map(move |()| vec![Some(answer); all.len()]).boxed()
        });
        tokio::spawn(sending);
        let ask = async |(after_ms, question)| {
            sleep(Duration::from_millis(after_ms)).await;
            questions.ask(NODE, question).await.unwrap()
        };
        let answers = join_all([(0, 1), (0, 2), (0, 1), (1, 1), (2, 3)].map(ask)).await;
        assert_eq!(answers, [(1, 2), (1, 2), (1, 2), (2, 2), (2, 2)]);
        let began = Instant::now();
        let (_, took) = join(ask((0, 9)), ask((1, 1)).map(|_| began.elapsed())).await;
        assert!(took <= 2 * MESSAGE_INTERVAL, "it has waited {took:?} for a message that was lost");
    }
}
