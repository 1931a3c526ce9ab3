//! Entries and votes of a group's log. Pure.
//!
//! The types of openraft are used only inside `raft/`.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::types::id::ReplicaId;

/// The role of a replica in its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RaftRole {
    Leader,
    Follower,
    Candidate,
    /// Receives the log, but does not vote. This includes read replicas.
    Learner,
    /// The replica has stopped.
    Failed,
}

impl RaftRole {
    /// The name in messages and in the output of commands.
    pub fn as_str(self) -> &'static str {
        match self {
            RaftRole::Leader => "leader",
            RaftRole::Follower => "follower",
            RaftRole::Candidate => "candidate",
            RaftRole::Learner => "learner",
            RaftRole::Failed => "failed",
        }
    }
}

impl fmt::Display for RaftRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// A position in a group's log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, Default)]
pub struct Position {
    /// Term in which the entry was proposed.
    pub term: u64,
    /// Index of the entry. Indexes have no gaps.
    pub index: u64,
}

impl fmt::Display for Position {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.index)
    }
}

/// The last entry that a follower has acknowledged to a leader.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Acknowledgement {
    pub replica: ReplicaId,
    /// The term of the leader. The entry can be of an earlier one.
    pub term: u64,
    pub position: Position,
}

/// The vote of a replica: the candidate or leader that it accepts in a term. Always written as a whole.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vote {
    pub term: u64,
    /// The candidate or leader.
    pub replica: ReplicaId,
    /// Whether a quorum has granted the vote: then `replica` is the leader of the term.
    pub committed: bool,
}

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// Nothing: the first entry of a new leader.
    Blank,
    /// A command for the state machine.
    Command(Bytes),
    /// An encoded `machine::Membership`.
    Membership(Bytes),
}

impl Payload {
    /// The content as bytes.
    pub fn bytes(&self) -> &[u8] {
        match self {
            Payload::Blank => &[],
            Payload::Command(bytes) | Payload::Membership(bytes) => bytes,
        }
    }
}

/// One entry of a group's log. Cloning shares the bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    pub position: Position,
    /// Its content.
    pub payload: Payload,
}
