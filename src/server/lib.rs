//! A node as a server. [`ports`] receives requests, [`handler`] answers them, and [`start()`] puts the parts together.
//!
//! The modules above [`host`] are its parts. So the drivers of [`health`] that need the whole host stand below it.

pub mod access;
pub mod health;
pub mod etcd_jobs;
pub mod transaction_jobs;
pub mod context;
pub mod admission;
pub mod history;
pub mod conditions;
pub mod host;
mod forward;
mod slow_requests;
pub mod host_cell;
mod request_kind;
mod repeat;
mod keys;
mod inspection;
pub mod handler;
pub mod etcd;
pub mod ports;
mod newest_voters;
mod readiness_driver;
mod rewrite_driver;
mod startup_driver;
pub mod start;

// The path of earlier releases.
#[doc(hidden)]
pub use ports::monitoring as http;
pub use start::{EXIT_BROKEN, Machine, Running, StartError, start};
