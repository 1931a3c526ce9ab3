//! The longest answer to a read for which a node has memory, so that the reader can stop before it allocates more.
//!
//! Within a task it is a task-local value. Between nodes it is a header, or a field of a frame.
//! `server/memory/room.rs` sets it, and repeats a read that exceeds it.

use std::time::Duration;

use tokio::task::futures::TaskLocalFuture;
use tonic::metadata::{MetadataMap, MetadataValue};

use crate::error::{Error, Result};

const HEADER: &str = "quorate-answer-bytes";
/// Identifies the error between nodes, so it cannot change.
const EXCEEDED: &str = "the memory that is reserved for this answer";

tokio::task_local! {
    static CURRENT: Allowance;
}

/// In bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Allowance(pub usize);

impl Allowance {
    pub const UNLIMITED: Allowance = Allowance(usize::MAX);

    /// The allowance of the read that this task answers.
    pub fn current() -> Allowance {
        CURRENT.try_with(|allowance| *allowance).unwrap_or(Allowance::UNLIMITED)
    }

    /// Makes this the current allowance while some work is done.
    pub fn around<F: Future>(self, work: F) -> TaskLocalFuture<Allowance, F> {
        CURRENT.scope(self, work)
    }

    /// Fails if an answer of this length is too long.
    pub fn check(self, bytes: usize) -> Result<()> {
        if bytes > self.0 { Err(Allowance::exceeded()) } else { Ok(()) }
    }

    /// The error of a read whose answer is too long.
    pub fn exceeded() -> Error {
        Error::Overloaded { queue: EXCEEDED.to_owned(), retry_after: Duration::from_millis(25) }
    }

    pub fn is_exceeded(error: &Error) -> bool {
        matches!(error, Error::Overloaded { queue, .. } if queue == EXCEEDED)
    }

    /// The allowance in the field of a frame.
    pub fn of_field(bytes: u64) -> Allowance {
        usize::try_from(bytes).ok().filter(|bytes| *bytes > 0).map_or(Allowance::UNLIMITED, Allowance)
    }

    pub fn to_field(self) -> u64 {
        if self == Allowance::UNLIMITED { 0 } else { self.0 as u64 }
    }

    /// The allowance of a forwarded call.
    pub fn of_call(headers: &MetadataMap) -> Allowance {
        let bytes = headers.get(HEADER).and_then(|header| header.to_str().ok()?.parse().ok());
        Allowance::of_field(bytes.unwrap_or(0))
    }

    /// Adds it to a forwarded call.
    pub fn add_to(self, headers: &mut MetadataMap) {
        if self != Allowance::UNLIMITED {
            headers.insert(HEADER, MetadataValue::from(self.to_field()));
        }
    }
}
