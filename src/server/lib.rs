//! A node as a server: gRPC for clients and other nodes (`grpc/`), and HTTP for probes, metrics and the console
//! (`http/`). [`handler`] answers all requests, and [`start()`] puts the parts together.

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
pub mod http;
pub mod ports;
mod readiness_driver;
mod startup_driver;
mod history_driver;
pub mod start;

pub use start::{EXIT_BROKEN, Machine, Running, StartError, start};
