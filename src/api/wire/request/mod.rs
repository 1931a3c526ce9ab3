//! The requests that a node answers, and their responses. Pure.
//!
//! [`Request`] has one variant for each audience. The file of an audience lists its requests with the types of their
//! answers. To add a request, add it to one list. [`Service`] and [`Channel`] carry requests.

mod typed;
mod admin;
mod bootstrap;
mod etcd;
mod internal;
mod keys;
mod raft;
mod recovery;
mod replicas;
mod routing;
mod service;
mod transaction;

pub use admin::*;
pub use bootstrap::*;
pub use etcd::*;
pub use internal::*;
pub use keys::*;
pub use raft::*;
pub use recovery::*;
pub use replicas::*;
pub use routing::*;
pub use service::*;
pub use transaction::*;
pub(crate) use typed::requests;
pub use typed::{Audience, Requests, TypedRequest};

use std::time::Duration;

use quorate_base::types::RequestId;
use quorate_base::types::key::Anchor;
/// Parts of requests that the storage uses too.
pub use quorate_base::types::read::{
    ChangesPage, ConsistentSnapshot, HashedRange, ReadChanges, ReadRange, Scan, ScanMoment, WatchShard,
    WatchStart, WatchedShard,
};

/// A request. The receiver checks keys, values and limits.
#[derive(Debug, Clone)]
pub enum Request {
    /// Reads or writes stored keys, which include the prefix of their keyspace.
    Keys(KeyRequest),
    /// Reads or writes keys of a keyspace. Only clients send it: nodes request stored keys from each other.
    Keyspace(KeyspaceRequest),
    /// From administrators.
    Admin(AdminRequest),
    /// From clients that send each request to the right node.
    Routing(RoutingRequest),
    /// Between replicas of one group.
    Raft(Route, RaftRequest),
    /// Between nodes.
    Internal(InternalRequest),
}

/// The response to a [`Request`] of the same audience.
#[derive(Debug, Clone, PartialEq)]
pub enum Response {
    /// To [`Request::Keys`] and [`Request::Keyspace`].
    Keys(KeyResponse),
    /// To [`Request::Admin`].
    Admin(AdminResponse),
    /// To [`Request::Routing`].
    Routing(RoutingResponse),
    /// To [`Request::Raft`].
    Raft(RaftResponse),
    /// To [`Request::Internal`].
    Internal(InternalResponse),
}

impl Request {
    /// The id of a write. `None` for all other requests.
    pub fn write_id(&self) -> Option<RequestId> {
        match self {
            Request::Keys(KeyRequest::Write(write))
            | Request::Keyspace(KeyspaceRequest { request: KeyRequest::Write(write), .. }) => Some(write.id),
            Request::Internal(InternalRequest::Etcd(request)) => Some(request.id),
            _ => None,
        }
    }

    /// How long a node may wait on purpose before it answers.
    pub fn wait(&self) -> Duration {
        match self {
            Request::Keys(request) | Request::Keyspace(KeyspaceRequest { request, .. }) => request.wait(),
            _ => Duration::ZERO,
        }
    }

    /// Replaces the id of a write. Does nothing to other requests.
    pub fn set_write_id(&mut self, id: RequestId) {
        if let Request::Keys(KeyRequest::Write(write))
        | Request::Keyspace(KeyspaceRequest { request: KeyRequest::Write(write), .. }) = self
        {
            write.id = id;
        }
    }

    /// Selects the shard of a request by key. `None`: the request is for no shard, or names its group. A
    /// batch of keys may be for more shards.
    pub fn anchor(&self) -> Option<Anchor<'_>> {
        match self {
            Request::Keys(request) => request.anchor(),
            Request::Admin(AdminRequest::SplitShard(split)) => Some(Anchor::At(&split.at)),
            Request::Keyspace(_)
            | Request::Admin(_)
            | Request::Routing(_)
            | Request::Raft(..)
            | Request::Internal(_) => None,
        }
    }
}
