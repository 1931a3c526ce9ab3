//! Limits that keep one caller from using up a node.
//!
//! A request of a client passes these limits, in this order:
//!
//! | limit | place |
//! |---|---|
//! | connections of all clients | `grpc/accept.rs` |
//! | bytes of all requests in memory | `grpc/request_budget.rs` |
//! | requests per second of a keyspace or user; the share of a caller | `fair_use.rs`, `shares.rs`, `floods.rs` |
//! | free disk space | `health/space.rs` |
//! | size of a keyspace | `growth.rs` |
//! | writes that wait in a group | `node/replicas/proposer.rs` |

pub(crate) mod shares;
pub(crate) mod floods;
pub(crate) mod growth;
mod slowed;
pub mod fair_use;
