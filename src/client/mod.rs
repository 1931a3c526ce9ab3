//! The client library: reads and writes keys, and administers a cluster, over any
//! [`Channel`](crate::wire::request::Channel).
//!
//! [`Kv`] and [`Admin`] are the interface for programs. [`Sender`] sends one request until it has a final
//! result. [`Routes`] and [`retry`] select the node and the time of the next attempt. A write is never
//! repeated under a new id if an earlier attempt may still be applied.
//!
//! The types in the signatures of [`Kv`], [`Admin`] and [`Sender::new`], and the types of their fields, get no new case and no
//! new field unless they are `#[non_exhaustive]`. The enums of requests and responses behind `Channel` are internal: any
//! release can change them.

#![warn(missing_docs)]

pub mod ids;
pub mod retry;
pub mod attempts;
mod probes;
pub mod shards;
pub mod routes;
pub mod batch_read;
pub mod sender;
pub mod kv;
pub mod transaction;
pub mod watch;
pub mod admin;
pub mod snapshot_time;
pub mod snapshot;

pub use admin::Admin;
pub use ids::RequestIds;
pub use kv::Kv;
pub use routes::Routes;
pub use sender::Sender;
pub use snapshot::Snapshots;
pub use transaction::Transaction;
pub use watch::WatchOptions;
