//! The client library: reads and writes keys, and administers a cluster.
//!
//! # Getting started
//!
//! Start a local cluster with `quorate dev`, and pass the addresses of one or more nodes to [`Kv::connect`]. Requests need a
//! Tokio runtime. Share one client among the tasks of a program: its clones use the same connections.
//!
//! ```no_run
#![doc = include_str!("examples/put_get.rs")]
//! ```
//!
//! # Next steps
//!
//! | to | see |
//! |---|---|
//! | connect with TLS, a token or another time limit | [`Kv::connect_with`], [`Options`] |
//! | read a range of keys | [`Kv::scan`]; [`Kv::page`] for a list with pages; [`Kv::count`] |
//! | read and change several keys atomically | [`Kv::transact`], with an example |
//! | lower a stock unless it would become negative | [`Kv::add_within`], [`Transaction::add_within`] |
//! | keep a session alive | [`Kv::renew`] |
//! | follow changes | [`Kv::watch`], with an example |
//! | read earlier values of a key | [`Kv::history`] |
//! | hold a lock | [`Kv::lock`], with an example |
//! | store many pairs | [`Kv::put_many`] |
//! | know whether a failed write was applied, and whether to retry | [`error::Error::effect`], [`error::Error::advice`] |
//! | manage the cluster | [`Admin`] |
//! | start a cluster in a test | the module `testing`, with the feature of that name |
//!
//! The examples are the programs in `src/client/examples` of the repository. They change only keys that begin with `example/`.
//!
//! # Structure
//!
//! [`Kv`] and [`Admin`] are the interface for programs. [`Sender`] sends one request until it has a final
//! result. [`Routes`] and [`retry`] select the node and the time of the next attempt. A write is never
//! repeated under a new id if an earlier attempt may still be applied.
//!
//! The types in the signatures of [`Kv`], [`Admin`] and [`Sender::new`], and the types of their fields, get no new case and no
//! new field unless they are `#[non_exhaustive]`, or the notes on upgrading name it. The enums of requests and responses behind [`Channel`](quorate_api::wire::request::Channel) are internal: any
//! release can change them.

#![warn(missing_docs)]

pub mod ids;
pub mod retry;
pub mod attempts;
mod patience;
mod permits;
mod places;
mod probes;
mod search;
mod succession;
mod choice;
pub mod shards;
pub mod routes;
pub mod batch_read;
// For the commands. Any release can change it.
#[doc(hidden)]
pub mod batches;
pub mod sender;
pub mod watch;
mod lines;
mod lock_waiters;
pub mod kv;
pub mod put_many;
mod put_many_driver;
mod read_set;
pub mod transaction;
pub mod lock;
pub mod admin;
pub mod snapshot_time;
pub mod snapshot;
pub mod endpoints;
mod connect;
#[cfg(feature = "testing")]
pub mod testing;

pub use quorate_api::error;
pub use quorate_base::types;

pub use admin::Admin;
pub use connect::Options;
pub use ids::RequestIds;
pub use kv::Kv;
pub use lock::Lock;
pub use put_many::PutManyError;
pub use quorate_base::types::number::{Bounds, OutOfBounds};
pub use routes::Routes;
pub use sender::Sender;
pub use snapshot::Snapshots;
pub use transaction::Transaction;
pub use watch::WatchOptions;

// Scans and watches are streams. With this trait, a program reads them without its own dependency on `futures`.
#[doc(no_inline)]
pub use futures::StreamExt;
