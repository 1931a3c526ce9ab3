//! The body of a response on any port. It counts its bytes in the budget for answers until the socket has taken them.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::vec;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use tokio::sync::OwnedSemaphorePermit;

use crate::memory::budgets::{Budgets, Receiver};
use crate::memory::readers::{Connection, Exemption, Interruption, Sending};

/// Where the answers of a call go.
#[derive(Clone)]
pub(super) struct Destination {
    pub(super) budgets: Arc<Budgets>,
    pub(super) receiver: Receiver,
    pub(super) connection: Arc<Connection>,
    pub(super) interruption: Interruption,
}

pub(super) struct AnswerBody<B> {
    body: B,
    budgets: Arc<Budgets>,
    receiver: Receiver,
    sending: Arc<Sending>,
    /// The rest of the last frame.
    pieces: vec::IntoIter<Bytes>,
    _open: Option<OwnedSemaphorePermit>,
}

impl Destination {
    /// Wraps a body. An answer with the exemption keeps that instead of counting.
    pub(super) fn count<B>(self, body: B, exemption: Option<Exemption>) -> AnswerBody<B> {
        let Destination { budgets, receiver, connection, interruption } = self;
        let sending = connection.begin_call(exemption, interruption);
        AnswerBody { body, budgets, receiver, sending, pieces: Vec::new().into_iter(), _open: None }
    }
}

impl<B> AnswerBody<B> {
    /// Keeps the permit of its call until the body is dropped.
    pub(super) fn keeping(self, open: OwnedSemaphorePermit) -> AnswerBody<B> {
        AnswerBody { _open: Some(open), ..self }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for AnswerBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        loop {
            if let Some(piece) = self.pieces.next() {
                return Poll::Ready(Some(Ok(Frame::data(piece))));
            }

            // hyper would take 400 KiB of each stream in advance.
            if !self.budgets.is_ample(self.receiver) {
                ready!(self.sending.poll_sent(context));
            }
            let answer = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(answer) => answer,
                    Err(trailers) => return Poll::Ready(Some(Ok(trailers))),
                },
                end => return Poll::Ready(end),
            };

            let is_counted = !self.sending.is_exempt();
            let claim = is_counted.then(|| self.budgets.count_answer(self.receiver, answer.len()));
            self.pieces = self.sending.divide(answer, claim).into_iter();
        }
    }

    fn is_end_stream(&self) -> bool {
        self.pieces.len() == 0 && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        let in_pieces: usize = self.pieces.as_slice().iter().map(Bytes::len).sum();
        let exact = self.body.size_hint().exact();
        exact.map_or_else(SizeHint::default, |bytes| SizeHint::with_exact(bytes + in_pieces as u64))
    }
}
