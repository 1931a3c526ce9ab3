//! A node as a server. [`ports`] receives requests, [`handler`] answers them, and [`start()`] puts the parts together.
//!
//! [`host::Host`] holds the state of an open node. The modules declared before [`host`] define parts of that state, and the later
//! ones use it. So four subjects have a part on each side:
//!
//! | subject | its state and rules | the tasks that use the host |
//! |---|---|---|
//! | readiness | `health/readiness.rs`, `health/startup.rs`, `health/readiness_state.rs` | `readiness/` |
//! | rewrites of the engine | `health/rewrites.rs`, `health/defrags.rs` | `rewrite_driver.rs` |
//! | writes of etcd clients | `etcd_jobs.rs` | `etcd/writers.rs` |
//! | writes to several shards | `entrance.rs`, `pending_write.rs`, `transaction_jobs.rs` | `keys/transactions/` |

pub mod access;
pub mod health;
pub mod memory;
pub mod etcd_jobs;
pub mod admission;
pub mod entrance;
pub mod pending_write;
pub mod transaction_jobs;
pub mod diagnostics;
pub mod host;
pub mod host_cell;
pub mod request;
mod keys;
pub mod handler;
pub mod etcd;
pub mod ports;
mod readiness;
mod rewrite_driver;
pub mod start;

pub use start::{EXIT_BROKEN, Machine, Running, StartError, start};
