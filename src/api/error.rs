//! Errors of requests. Pure.
//!
//! Each error determines whether the request may have been applied ([`Error::effect`]), and what the caller
//! must do and when ([`Error::advice`]).

use std::time::Duration;

use quorate_base::types::number::NoSum;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{ClusterId, GroupId, Incarnation, Key, NodeId, RequestId};

/// The result of a request.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// Why a request was rejected or failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The request is invalid or exceeds a limit. It must be changed.
    #[error("{field}: {reason}; nothing was changed")]
    Invalid {
        /// The name of the field in the request.
        field: String,
        /// Why the value is invalid.
        reason: String,
    },
    /// This replica is not the leader. Send the request to the leader.
    #[error("not the leader of {group}")]
    NotLeader {
        group: GroupId,
        /// The node of the leader, if known.
        leader: Option<NodeId>,
    },
    /// The group has no leader with a quorum, or the node is starting.
    #[error("{what} is unavailable: {reason}")]
    Unavailable {
        /// The group or the node.
        what: String,
        /// Why it is unavailable.
        reason: String,
        /// How long to wait before a retry.
        retry_after: Duration,
    },
    /// A queue with a limited length is full. Nothing was changed.
    #[error("overloaded: {queue} is full; nothing was changed, retry in {} ms", retry_after.as_millis())]
    Overloaded {
        queue: String,
        /// How long to wait before a retry.
        retry_after: Duration,
    },
    /// The disk has too little free space for writes. Reads and deletes still work.
    #[error(
        "the nodes that must store the write have too little free disk space; nothing was changed; `quorate doctor` says what helps"
    )]
    NoSpace {
        /// Free disk space of the node that has refused. It can have enough, if other voters have not.
        free_bytes: u64,
    },
    /// The keyspace has reached its limit. Reads and deletes still work.
    #[error(
        "keyspace {name} has reached its limit of {limit_bytes} bytes; nothing was changed; delete keys or raise the limit"
    )]
    KeyspaceFull { name: String, limit_bytes: u64 },
    /// The deadline passed before the result was known. The write may be repeated with the same request id
    /// only.
    #[error("the result of the write is unknown: {reason}; retry with the same request id")]
    Unknown {
        /// The id of the write.
        request: RequestId,
        /// Why the result is unknown.
        reason: String,
    },
    /// A read or an administrative request did not finish in time. Nothing was changed.
    #[error("{what} did not finish within {} ms", after.as_millis())]
    Timeout {
        /// The request.
        what: String,
        /// The time limit.
        after: Duration,
    },
    /// The time in the request id is ahead of the cluster's clock. Retry with the same id after the wait.
    #[error(
        "the request id is {} ms ahead of the cluster's clock; nothing was changed, retry after that time",
        wait.as_millis()
    )]
    ClockAhead {
        /// How long to wait.
        wait: Duration,
    },
    /// The time in the request id is too old: the shard may have forgotten the result of an earlier attempt.
    /// This attempt changed nothing. If there was no earlier attempt, retry with a new id. Otherwise the
    /// error becomes [`Error::TooLateToKnow`].
    #[error(
        "the request id is {} s behind the cluster's clock, and older than the results that the cluster remembers, so \
         the result of an earlier attempt is unknown; if there was none, retry with a new id",
        by.as_secs()
    )]
    ClockBehind {
        /// How far the id is behind the cluster's clock.
        by: Duration,
        /// How long results are remembered.
        retry_window: Duration,
    },
    /// The request id is older than the results that the shard remembers. The write may have been applied.
    #[error(
        "the result of the write is unknown: results are remembered for {} s only, and not across a restore, a \
         promotion or a recovery",
        retry_window.as_secs()
    )]
    TooLateToKnow {
        /// The id of the write.
        request: RequestId,
        /// How long results are remembered.
        retry_window: Duration,
    },
    /// The request is based on an outdated description of the shard. Nothing was changed. Look up the shard
    /// again.
    #[error("the description of the shard is outdated; nothing was changed, look up the shard again")]
    StaleEpoch {
        group: GroupId,
        /// The current shards in that key range, as far as the replica knows them. May be empty or outdated.
        current: Vec<ShardDescriptor>,
    },
    /// The keys of the write are in different shards. Final: the shard of the first key has recorded the
    /// rejection for this request id.
    #[error(
        "the keys of the write are in different shards: {} is not in the shard of the first key; nothing \
         was changed",
        key.escape_ascii()
    )]
    Spanning {
        /// The id of the write.
        request: RequestId,
        /// A key that is in another shard.
        key: Key,
    },
    /// An amount cannot be added to the value of a key. Final: the shard has recorded the rejection for this
    /// request id.
    #[error("nothing can be added to key {}: {reason}; nothing was changed", key.escape_ascii())]
    NoSum {
        key: Key,
        /// Why not.
        reason: NoSum,
    },
    /// The request was sent to a node of another cluster.
    #[error("the request is for cluster {expected}, but this node belongs to cluster {actual}")]
    WrongCluster {
        /// The cluster in the request.
        expected: ClusterId,
        actual: ClusterId,
    },
    /// The request was sent to another node, or to a node whose data directory was replaced.
    #[error(
        "the request is for node {expected} with incarnation {expected_incarnation}, but this is node {actual} \
         with incarnation {actual_incarnation}"
    )]
    WrongNode {
        /// The node in the request.
        expected: NodeId,
        /// The incarnation in the request.
        expected_incarnation: Incarnation,
        /// The node that received the request.
        actual: NodeId,
        /// The incarnation of that node.
        actual_incarnation: Incarnation,
    },
    /// The node, shard or replica was not found.
    #[error("{what} was not found")]
    NotFound {
        /// The missing item.
        what: String,
    },
    /// The keyspace does not exist or was deleted.
    #[error("there is no keyspace {name}; nothing was changed")]
    NoKeyspace {
        /// Name of the keyspace.
        name: String,
    },
    /// The caller is not known. This attempt changed nothing.
    #[error("the caller is not known: {reason}; nothing was changed")]
    Unauthenticated {
        /// Why, and what to do.
        reason: String,
    },
    /// The caller has no right to do this. This attempt changed nothing.
    #[error("{user} may not do this: {reason}; nothing was changed")]
    PermissionDenied {
        /// The name of the caller.
        user: String,
        /// The missing right.
        reason: String,
    },
    /// An internal failure, described as a sentence.
    #[error("{0}")]
    Internal(String),
}

/// Whether a request was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    /// The request was not applied and will not be.
    None,
    /// The request may have been applied, or may be applied later.
    Unknown,
}

/// What the caller must do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advice {
    /// Change the request. Repeating it returns the same error.
    Fix,
    /// Repeat the request immediately at this node, or at any other.
    Redirect(Option<NodeId>),
    /// Repeat the request after this time; a write with the same id.
    RetryAfter(Duration),
    /// Do not repeat the request. It cannot succeed.
    Stop,
}

const RETRY_SOON: Duration = Duration::from_millis(50);

impl Error {
    pub fn invalid(field: impl Into<String>, reason: impl Into<String>) -> Error {
        Error::Invalid { field: field.into(), reason: reason.into() }
    }

    /// The refusal of a write whose id belongs to another write. Final: no attempt of it can be applied.
    pub fn reused_request_id() -> Error {
        Error::invalid("request_id", "was already used for another write, and each write needs a new one")
    }

    /// Creates an [`Error::Unavailable`] with the default wait.
    pub fn unavailable(what: impl ToString, reason: impl ToString) -> Error {
        Error::Unavailable { what: what.to_string(), reason: reason.to_string(), retry_after: RETRY_SOON }
    }

    /// This answer of another member, as the caller of a node must see it. If a node of another cluster has the address
    /// of that member, the member is down, and the caller has made no mistake.
    #[doc(hidden)]
    #[must_use]
    pub fn of_member(self, member: NodeId) -> Error {
        if matches!(self, Error::WrongCluster { .. }) {
            Error::unavailable(member, "a node of another cluster responds at its address")
        } else {
            self
        }
    }

    /// Whether a read or watch cannot begin at its timestamp, usually because the versions of that time were collected.
    /// Begin again with the current keys.
    pub fn is_history_lost(&self) -> bool {
        matches!(self, Error::Invalid { field, .. } if field == "as_of" || field == "after")
    }

    /// Whether the request may have been applied.
    pub fn effect(&self) -> Effect {
        match self {
            Error::Unknown { .. } | Error::TooLateToKnow { .. } | Error::Internal(_) => Effect::Unknown,
            Error::Invalid { .. }
            | Error::NotLeader { .. }
            | Error::Unavailable { .. }
            | Error::Overloaded { .. }
            | Error::NoSpace { .. }
            | Error::KeyspaceFull { .. }
            | Error::Timeout { .. }
            | Error::ClockAhead { .. }
            | Error::ClockBehind { .. }
            | Error::StaleEpoch { .. }
            | Error::Spanning { .. }
            | Error::NoSum { .. }
            | Error::WrongCluster { .. }
            | Error::WrongNode { .. }
            | Error::NotFound { .. }
            | Error::NoKeyspace { .. }
            | Error::Unauthenticated { .. }
            | Error::PermissionDenied { .. } => Effect::None,
        }
    }

    /// What the caller must do next.
    pub fn advice(&self) -> Advice {
        match self {
            Error::Invalid { .. }
            | Error::ClockBehind { .. }
            | Error::Spanning { .. }
            | Error::NoSum { .. }
            | Error::WrongCluster { .. }
            | Error::NoKeyspace { .. } => Advice::Fix,
            Error::NotLeader { leader, .. } => Advice::Redirect(*leader),
            Error::StaleEpoch { .. } | Error::WrongNode { .. } | Error::NotFound { .. } => {
                Advice::Redirect(None)
            }
            Error::Unavailable { retry_after, .. } | Error::Overloaded { retry_after, .. } => {
                Advice::RetryAfter(*retry_after)
            }
            Error::ClockAhead { wait } => Advice::RetryAfter(*wait),
            Error::Unknown { .. } | Error::Timeout { .. } => Advice::RetryAfter(RETRY_SOON),
            Error::NoSpace { .. }
            | Error::KeyspaceFull { .. }
            | Error::TooLateToKnow { .. }
            | Error::Unauthenticated { .. }
            | Error::PermissionDenied { .. }
            | Error::Internal(_) => Advice::Stop,
        }
    }
}
