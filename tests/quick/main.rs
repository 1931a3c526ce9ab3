//! Tests that need no other process and no root. Each takes seconds at most.
//!
//! `cargo test --test quick wal::` runs one module.

#![allow(clippy::unwrap_used)]
#![allow(unreachable_pub)]

mod drawing;
mod fake;

use quorate_simulation::steps;
use quorate_test_support as support;

mod buffer;
mod client;
mod command_line;
mod config;
mod etcd;
mod formation;
mod golden;
mod library;
mod plan;
mod plan_load;
mod proto;
mod recover;
mod rights;
mod s3;
mod sources;
mod tidy;
mod tls;
mod user_copy;
mod version;
mod wal;
mod wire;
