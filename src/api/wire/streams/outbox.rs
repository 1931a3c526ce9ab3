//! A queue for the frames of many streams that share one gRPC stream. The writer takes all waiting frames at
//! once and sends them in one message. It is woken at the end of the pass in which a frame was added (`env/turn.rs`).

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker};

use futures::Stream;
use prost::Message;

use quorate_base::env::sync::Locked;
use quorate_base::env::turn::wake_after_turn;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::Queue;

/// Maximum size of the waiting frames in bytes. Full: streams take no further requests from their senders
/// until the network has accepted some frames.
const WAITING_BYTES_MAX: usize = 16 * 1024 * 1024;

/// A message gets no further frames above this size, because a larger one would delay its first frame.
const MESSAGE_BYTES_ENOUGH: usize = 256 * 1024;

/// Maximum size of a frame. An append is far smaller, so that only a fault can exceed it.
pub const FRAME_BYTES_MAX: usize = 48 * 1024 * 1024;

/// The waiting frames, in order. [`Outbox::poll_capacity`] and [`Outbox::is_full`] limit their size. Their number
/// is limited by the number of streams or requests: each stream adds at most its window and a few frames that
/// close it, and each request adds two frames.
#[derive(Debug)]
pub struct Outbox<F> {
    state: Mutex<State<F>>,
}

#[derive(Debug)]
struct State<F> {
    /// The frames and their sizes.
    waiting: VecDeque<(F, usize)>,
    bytes: usize,
    closed: bool,
    writer: Option<Waker>,
    held_back: Vec<Waker>,
}

/// Why a frame was discarded. It was not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Discarded {
    /// It is larger than [`FRAME_BYTES_MAX`].
    TooLarge,
    /// The outbox is closed.
    Closed,
}

impl<F> Default for Outbox<F> {
    fn default() -> Outbox<F> {
        let (waiting, held_back) = (VecDeque::new(), Vec::new());
        Outbox { state: Mutex::new(State { waiting, bytes: 0, closed: false, writer: None, held_back }) }
    }
}

impl<F: Message> Outbox<F> {
    /// Adds a frame.
    pub fn push(&self, frame: F) -> Result<(), Discarded> {
        let bytes = frame.encoded_len();
        if bytes > FRAME_BYTES_MAX {
            return Err(Discarded::TooLarge);
        }
        let mut state = self.state.locked();
        if state.closed {
            return Err(Discarded::Closed);
        }
        state.bytes += bytes;
        state.waiting.push_back((frame, bytes));
        metrics::queue_depth(Queue::Messages, state.waiting.len());
        // The waker stays, so that a frame does not wait for the pass of another thread.
        let writer = state.writer.clone();
        drop(state);
        writer.iter().for_each(wake_after_turn);
        Ok(())
    }

    /// Whether further requests must wait or be rejected.
    pub fn is_full(&self) -> bool {
        self.state.locked().bytes >= WAITING_BYTES_MAX
    }

    /// Removes a frame. Returns false if it was already sent.
    pub fn take_back(&self, is_it: impl Fn(&F) -> bool) -> bool {
        let mut state = self.state.locked();
        let at = state.waiting.iter().position(|(frame, _)| is_it(frame));
        let Some((_, bytes)) = at.and_then(|at| state.waiting.remove(at)) else {
            return false;
        };
        state.bytes -= bytes;
        true
    }

    /// Ready when another request may be added.
    pub fn poll_capacity(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.state.locked();
        if state.bytes < WAITING_BYTES_MAX || state.closed {
            return Poll::Ready(());
        }
        if !state.held_back.iter().any(|waker| waker.will_wake(context.waker())) {
            state.held_back.push(context.waker().clone());
        }
        Poll::Pending
    }

    /// Accepts no further frames. The writer ends after the waiting ones.
    pub fn close(&self) {
        let mut state = self.state.locked();
        state.closed = true;
        let wakers = state.writer.take().into_iter();
        let wakers: Vec<Waker> = wakers.chain(std::mem::take(&mut state.held_back)).collect();
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }

    /// Closes the outbox. Returns the frames that were not sent.
    pub fn clear(&self) -> impl Iterator<Item = F> {
        self.close();
        let mut state = self.state.locked();
        state.bytes = 0;
        std::mem::take(&mut state.waiting).into_iter().map(|(frame, _)| frame)
    }

    fn poll_take(&self, context: &mut Context<'_>) -> Poll<Option<Vec<F>>> {
        let mut state = self.state.locked();
        if state.waiting.is_empty() {
            if state.closed {
                return Poll::Ready(None);
            }
            state.writer = Some(context.waker().clone());
            return Poll::Pending;
        }
        state.writer = None;
        let (mut taken, mut taken_bytes) = (Vec::with_capacity(state.waiting.len()), 0);
        while taken_bytes < MESSAGE_BYTES_ENOUGH
            && let Some((frame, bytes)) = state.waiting.pop_front()
        {
            taken.push(frame);
            taken_bytes += bytes;
        }
        state.bytes -= taken_bytes;
        let held_back = match state.bytes < WAITING_BYTES_MAX {
            true => std::mem::take(&mut state.held_back),
            false => Vec::new(),
        };
        drop(state);
        held_back.into_iter().for_each(Waker::wake);
        Poll::Ready(Some(taken))
    }
}

/// The waiting frames as a stream. It ends when the outbox is closed. Dropping it closes the outbox.
#[derive(Debug)]
pub struct WaitingFrames<F: Message> {
    outbox: Arc<Outbox<F>>,
}

impl<F: Message> WaitingFrames<F> {
    /// An outbox must have only one.
    pub fn of(outbox: Arc<Outbox<F>>) -> WaitingFrames<F> {
        WaitingFrames { outbox }
    }
}

impl<F: Message> Stream for WaitingFrames<F> {
    type Item = Vec<F>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.outbox.poll_take(context)
    }
}

impl<F: Message> Drop for WaitingFrames<F> {
    fn drop(&mut self) {
        self.outbox.close();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::proto::v1::append_frame::Body;
    use crate::wire::proto::v1::{AppendFrame, Entries, Entry};
    use futures::{FutureExt, StreamExt};

    fn frame(stream: u64, bytes: usize) -> AppendFrame {
        let entry = Entry { payload: vec![0; bytes].into(), ..Entry::default() };
        let entries = Entries { entries: vec![entry], ..Entries::default() };
        AppendFrame { stream, body: Some(Body::Request(entries)) }
    }

    fn numbers(frames: Option<Option<Vec<AppendFrame>>>) -> Vec<u64> {
        let frames = frames.expect("no frame is waiting").expect("the outbox is closed");
        frames.iter().map(|frame| frame.stream).collect()
    }

    #[test]
    fn waiting_frames_are_taken_together_and_in_order() {
        let outbox = Arc::new(Outbox::default());
        let mut taker = WaitingFrames::of(outbox.clone());
        assert_eq!(taker.next().now_or_never(), None);
        (1..=3).for_each(|number| outbox.push(frame(number, 10)).unwrap());
        assert_eq!(numbers(taker.next().now_or_never()), [1, 2, 3]);
        outbox.push(frame(4, MESSAGE_BYTES_ENOUGH)).unwrap();
        outbox.push(frame(5, 1)).unwrap();
        outbox.close();
        assert_eq!(outbox.push(frame(6, 1)), Err(Discarded::Closed));
        assert_eq!(numbers(taker.next().now_or_never()), [4]);
        assert_eq!(numbers(taker.next().now_or_never()), [5]);
        assert_eq!(taker.next().now_or_never(), Some(None));
    }

    #[tokio::test]
    async fn a_full_outbox_blocks_requests_until_frames_are_taken() {
        let outbox = Arc::new(Outbox::default());
        let mut taker = WaitingFrames::of(outbox.clone());
        outbox.push(frame(1, WAITING_BYTES_MAX)).unwrap();
        let mut capacity = Box::pin(std::future::poll_fn(|context| outbox.poll_capacity(context)));
        assert!(capacity.as_mut().now_or_never().is_none());
        taker.next().await.unwrap();
        capacity.await;
    }

    #[test]
    fn only_frames_that_were_not_sent_can_be_taken_back() {
        let outbox = Arc::new(Outbox::default());
        let mut taker = WaitingFrames::of(outbox.clone());
        outbox.push(frame(1, WAITING_BYTES_MAX)).unwrap();
        assert_eq!(numbers(taker.next().now_or_never()), [1]);
        (2..=4).for_each(|number| outbox.push(frame(number, WAITING_BYTES_MAX)).unwrap());
        let take_back = |number| outbox.take_back(|frame| frame.stream == number);
        assert_eq!([1, 3, 3].map(take_back), [false, true, false]);
        let unsent: Vec<u64> = outbox.clear().map(|frame| frame.stream).collect();
        assert_eq!(unsent, [2, 4]);
        assert!(!outbox.is_full());
        assert_eq!(taker.next().now_or_never(), Some(None));
    }
}
