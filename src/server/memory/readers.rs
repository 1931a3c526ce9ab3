//! The answers that connections have not taken yet, and the connections that have stopped reading.
//!
//! hyper does not poll the body of a blocked response, so a stopped reader cannot be sent an error. Closing its connection is the
//! only way to get its memory back. Progress counts for each call, because one connection can have busy calls and stopped ones.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, mem};

use bytes::Bytes;
use futures::task::AtomicWaker;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use quorate_base::env::sync::Locked;

use crate::memory::budget::Claim;

/// An answer is sent in pieces of this length, so that a slow reader shows progress.
pub const PIECE_BYTES: usize = 32 * 1024;
/// A call that has taken no piece for this time has stopped.
const STOPPED_AFTER: Duration = Duration::from_secs(4);
/// The same just after other connections were closed. Otherwise each group of a crowd would delay all other reads again.
const STOPPED_IN_CROWD_AFTER: Duration = Duration::from_secs(1);

/// How much a closed connection costs the caller of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interruption {
    /// It repeats one request, or continues behind its last key.
    Cheap,
    /// A watch may begin again with the current keys, and a node loses its streams of log entries.
    Costly,
}

/// The open connections of all ports.
#[derive(Default)]
pub struct Readers {
    /// By their numbers.
    connections: Mutex<BTreeMap<u64, Weak<Connection>>>,
    last_number: AtomicU64,
    closed: AtomicU64,
    last_closed: Mutex<Option<Instant>>,
}

/// One connection, as the receiver of answers.
pub struct Connection {
    readers: Arc<Readers>,
    number: u64,
    close: Box<dyn Fn() + Send + Sync>,
    unsent_bytes: AtomicUsize,
    /// Ended ones are removed when the vector is full.
    calls: Mutex<Vec<Weak<Sending>>>,
}

/// The answers of one call.
pub struct Sending {
    connection: Arc<Connection>,
    /// Its answer is outside of the budget.
    exemption: Option<Exemption>,
    interruption: Interruption,
    unsent_bytes: AtomicUsize,
    /// When the socket last took a piece, or the first one was added.
    progressed: Mutex<Instant>,
    body: AtomicWaker,
}

/// The right of one answer to be longer than the budget. It ends when the last clone is dropped.
#[derive(Clone)]
pub struct Exemption {
    pub(super) _permit: Arc<OwnedSemaphorePermit>,
}

/// What waiting reads need.
#[derive(Clone, Copy, Default)]
pub(super) struct Shortage {
    pub(super) bytes: usize,
    pub(super) needs_exemption: bool,
}

/// A connection with a stopped call.
struct Stopped {
    connection: Arc<Connection>,
    since: Instant,
    has_exemption: bool,
}

/// Dropped when the socket has taken it.
struct Piece {
    bytes: Bytes,
    sending: Arc<Sending>,
    _claim: Option<Claim>,
}

impl Readers {
    /// Adds a connection until the result is dropped.
    pub fn add(self: &Arc<Self>, close: impl Fn() + Send + Sync + 'static) -> Arc<Connection> {
        let connection = Arc::new(Connection {
            readers: Arc::clone(self),
            number: self.last_number.fetch_add(1, Relaxed),
            close: Box::new(close),
            unsent_bytes: AtomicUsize::new(0),
            calls: Mutex::default(),
        });
        self.connections.locked().insert(connection.number, Arc::downgrade(&connection));
        connection
    }

    /// The number of connections that were closed.
    pub fn closed(&self) -> u64 {
        self.closed.load(Relaxed)
    }

    /// Closes stopped connections, the one that has taken nothing for longest first, until the shortage ends. Returns their number.
    pub(super) fn close_stopped(&self, mut shortage: Shortage) -> usize {
        let open: Vec<_> = self.connections.locked().values().filter_map(Weak::upgrade).collect();
        let is_crowd = self.last_closed.locked().is_some_and(|last| last.elapsed() < STOPPED_AFTER);
        let mut stopped: Vec<Stopped> = open.into_iter().filter_map(|it| it.into_stopped(is_crowd)).collect();
        stopped.sort_by_key(|stopped| stopped.since);

        let mut closed = 0;
        for Stopped { connection, has_exemption, .. } in stopped {
            let is_needed = if has_exemption { shortage.needs_exemption } else { shortage.bytes > 0 };
            if is_needed {
                shortage.bytes = shortage.bytes.saturating_sub(connection.unsent_bytes());
                self.connections.locked().remove(&connection.number);
                (connection.close)();
                *self.last_closed.locked() = Some(Instant::now());
                closed += 1;
            }
        }
        self.closed.fetch_add(closed as u64, Relaxed);
        closed
    }
}

impl Connection {
    pub fn unsent_bytes(&self) -> usize {
        self.unsent_bytes.load(Relaxed)
    }

    /// Begins the answers of a call.
    pub fn begin_call(
        self: &Arc<Self>,
        exemption: Option<Exemption>,
        interruption: Interruption,
    ) -> Arc<Sending> {
        let sending = Arc::new(Sending {
            connection: Arc::clone(self),
            exemption,
            interruption,
            unsent_bytes: AtomicUsize::new(0),
            progressed: Mutex::new(Instant::now()),
            body: AtomicWaker::new(),
        });

        let mut calls = self.calls.locked();
        if calls.len() == calls.capacity() {
            calls.retain(|call| call.strong_count() > 0);
            let open = calls.len();
            calls.reserve(open);
        }
        calls.push(Arc::downgrade(&sending));
        sending
    }

    fn into_stopped(self: Arc<Self>, is_crowd: bool) -> Option<Stopped> {
        if self.unsent_bytes() == 0 {
            return None;
        }

        let mut calls: Vec<Arc<Sending>> = self.calls.locked().iter().filter_map(Weak::upgrade).collect();
        calls.retain(|call| call.has_stopped(is_crowd));
        let since = calls.iter().map(|call| *call.progressed.locked()).min()?;
        let has_exemption = calls.iter().any(|call| call.is_exempt());
        Some(Stopped { connection: self, since, has_exemption })
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.readers.connections.locked().remove(&self.number);
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "connection {}", self.number)
    }
}

impl Sending {
    pub fn is_exempt(&self) -> bool {
        self.exemption.is_some()
    }

    /// Counts an answer as unsent, and divides it. The last piece has the claim, because all pieces share their memory.
    pub fn divide(self: &Arc<Self>, mut answer: Bytes, mut claim: Option<Claim>) -> Vec<Bytes> {
        self.connection.unsent_bytes.fetch_add(answer.len(), Relaxed);
        if self.unsent_bytes.fetch_add(answer.len(), SeqCst) == 0 {
            *self.progressed.locked() = Instant::now();
        }

        let mut pieces = Vec::with_capacity(answer.len().div_ceil(PIECE_BYTES));
        while !answer.is_empty() {
            // A short rest would cost a write of its own.
            let is_last = answer.len() < 2 * PIECE_BYTES;
            let bytes = if is_last { mem::take(&mut answer) } else { answer.split_to(PIECE_BYTES) };
            let piece = Piece { bytes, sending: Arc::clone(self), _claim: claim.take_if(|_| is_last) };
            pieces.push(Bytes::from_owner(piece));
        }
        pieces
    }

    /// Ready when less than a piece is unsent. For one task only.
    pub fn poll_sent(&self, context: &Context<'_>) -> Poll<()> {
        self.body.register(context.waker());
        if self.unsent_bytes.load(SeqCst) < PIECE_BYTES { Poll::Ready(()) } else { Poll::Pending }
    }

    fn has_stopped(&self, is_crowd: bool) -> bool {
        let is_urgent = is_crowd && self.interruption == Interruption::Cheap;
        let time_limit = if is_urgent { STOPPED_IN_CROWD_AFTER } else { STOPPED_AFTER };
        self.unsent_bytes.load(SeqCst) > 0 && self.progressed.locked().elapsed() >= time_limit
    }
}

impl AsRef<[u8]> for Piece {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Piece {
    fn drop(&mut self) {
        let Piece { bytes, sending, .. } = self;
        sending.connection.unsent_bytes.fetch_sub(bytes.len(), Relaxed);
        let unsent_bytes = sending.unsent_bytes.fetch_sub(bytes.len(), SeqCst) - bytes.len();

        if unsent_bytes > 0 {
            *sending.progressed.locked() = Instant::now();
        }
        if unsent_bytes < PIECE_BYTES {
            sending.body.wake();
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_connections_that_have_stopped_for_longest_are_closed() {
        let readers = Arc::new(Readers::default());
        let closed = Arc::new(Mutex::new(Vec::new()));
        let answer = |name: &'static str, interruption| {
            let closed = Arc::clone(&closed);
            let connection = readers.add(move || closed.locked().push(name));
            connection.begin_call(None, interruption).divide(vec![0; 4 * PIECE_BYTES].into(), None)
        };

        let mut slow = answer("slow", Interruption::Cheap);
        let _first = answer("first", Interruption::Cheap);
        advance(Duration::from_secs(1)).await;
        let _second = answer("second", Interruption::Costly);
        advance(STOPPED_AFTER).await;
        slow.remove(0);

        readers.close_stopped(Shortage { bytes: 0, needs_exemption: true });
        assert_eq!(closed.locked().len(), 0);
        readers.close_stopped(Shortage { bytes: 1, needs_exemption: false });
        assert_eq!(*closed.locked(), ["first"]);
        readers.close_stopped(Shortage { bytes: usize::MAX, needs_exemption: false });
        assert_eq!(*closed.locked(), ["first", "second"]);

        let _watch = answer("watch", Interruption::Costly);
        advance(STOPPED_IN_CROWD_AFTER).await;
        readers.close_stopped(Shortage { bytes: usize::MAX, needs_exemption: false });
        assert_eq!(*closed.locked(), ["first", "second", "slow"]);
    }
}
