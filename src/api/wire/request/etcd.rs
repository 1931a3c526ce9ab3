//! Requests of the etcd API that the leader executes one after the other, and their responses. Pure.
//!
//! The messages of `proto/etcd` are the data model of the API, so they are used without conversion.

use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::{KeyRange, RequestId};

use crate::wire::proto::etcd;
use crate::wire::request::requests;

/// A request for the node that leads the shard of a keyspace for clients of etcd.
#[derive(Debug, Clone, PartialEq)]
pub struct EtcdRequest {
    /// Identifies the request in errors. It is never repeated if it may have taken effect.
    pub id: RequestId,
    pub keyspace: KeyspaceName,
    /// What to do.
    pub command: EtcdCommand,
    /// The keys on which the caller lacks the right. The leases of the command must have none of them.
    pub foreign: Vec<KeyRange>,
}

requests! {
    /// A request that must be ordered with all changes.
    #[derive(Debug, Clone, PartialEq)]
    EtcdCommand => EtcdResponse;

    /// Stores a key.
    put: Put(put: etcd::PutRequest) -> response: etcd::PutResponse;
    /// Deletes keys.
    delete_range: DeleteRange(delete: etcd::DeleteRangeRequest) -> response: etcd::DeleteRangeResponse;
    /// Executes a transaction.
    txn: Txn(txn: etcd::TxnRequest) -> response: etcd::TxnResponse;
    /// Gives up history.
    compact: Compact(compact: etcd::CompactionRequest) -> response: etcd::CompactionResponse;
    /// Creates a lease.
    lease_grant: LeaseGrant(grant: etcd::LeaseGrantRequest) -> response: etcd::LeaseGrantResponse;
    /// Ends a lease.
    lease_revoke: LeaseRevoke(revoke: etcd::LeaseRevokeRequest) -> response: etcd::LeaseRevokeResponse;
    /// Renews a lease.
    lease_keep_alive: LeaseKeepAlive(renewal: etcd::LeaseKeepAliveRequest) -> response: etcd::LeaseKeepAliveResponse;
    /// Returns the remaining time of a lease.
    lease_time_to_live: LeaseTimeToLive(query: etcd::LeaseTimeToLiveRequest) -> response: etcd::LeaseTimeToLiveResponse;
}

/// The remaining time of a lease when a session of the writer has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeLeft {
    pub lease: i64,
    pub ticks: i64,
}

/// The response, or why the request is refused.
pub type EtcdAnswer<A = EtcdResponse> = Result<A, EtcdRefusal>;

macro_rules! refusals {
    ($($(#[$doc:meta])* $name:ident = $text:literal,)*) => {
        /// Why a request of the etcd API is refused. Nothing was changed. Clients compare the whole text, so it is
        /// the same as in etcd.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
        pub enum EtcdRefusal {
            $($(#[$doc])* #[error($text)] $name,)*
        }

        impl EtcdRefusal {
            /// All reasons.
            pub const ALL: &[EtcdRefusal] = &[$(EtcdRefusal::$name,)*];
        }
    };
}

refusals! {
    /// The key is empty.
    KeyMissing = "etcdserver: key is not provided",
    /// The value or the lease of an absent key was to be kept, or an operation is empty.
    KeyNotFound = "etcdserver: key not found",
    /// A value was given, although the old one is kept.
    ValueProvided = "etcdserver: value is provided",
    /// A lease was given, although the old one is kept.
    LeaseProvided = "etcdserver: lease is provided",
    /// The order or the sort target is unknown.
    InvalidSortOption = "etcdserver: invalid sort option",
    /// The transaction has too many operations, or changes or reads too many keys.
    TooManyOperations = "etcdserver: too many operations in txn request",
    /// The transaction puts a key twice, or puts and deletes it.
    DuplicateKey = "etcdserver: duplicate key given in txn request",
    /// The request or its key is too large.
    TooLarge = "etcdserver: request is too large",
    /// The history is gone.
    Compacted = "etcdserver: mvcc: required revision has been compacted",
    /// The revision does not exist yet.
    FutureRevision = "etcdserver: mvcc: required revision is a future revision",
    /// The time to live is above the limit.
    LeaseTooLong = "etcdserver: too large lease TTL",
    /// There is no such lease.
    LeaseNotFound = "etcdserver: requested lease not found",
    LeaseExists = "etcdserver: lease already exists",
    /// Too little free disk space.
    NoSpace = "etcdserver: mvcc: database space exceeded",
    /// A queue is full.
    TooManyRequests = "etcdserver: too many requests",
    /// The user does not exist or has another password.
    WrongPassword = "etcdserver: authentication failed, invalid user ID or password",
    /// Without TLS, there are no users.
    AuthenticationDisabled = "etcdserver: authentication is not enabled",
    /// The caller lacks a right.
    PermissionDenied = "etcdserver: permission denied",
    UserEmpty = "etcdserver: user name is empty",
    UserExists = "etcdserver: user name already exists",
    UserNotFound = "etcdserver: user name not found",
    RoleEmpty = "etcdserver: role name is empty",
    RoleExists = "etcdserver: role name already exists",
    RoleNotFound = "etcdserver: role name not found",
    RoleNotGranted = "etcdserver: role is not granted to the user",
    PermissionNotGiven = "etcdserver: permission not given",
    /// The role has no permission with exactly this range.
    PermissionNotGranted = "etcdserver: permission is not granted to the role",
}
