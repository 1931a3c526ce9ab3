//! Single scenarios on a simulated cluster, in simulated time. `tests/all` runs them; `cargo test` does not.

#![allow(clippy::unwrap_used)]

#[path = "../mod.rs"]
#[allow(dead_code, unreachable_pub)]
mod simulation;

mod contention;
mod etcd_leases;
mod expiry;
mod history;
mod levels;
mod promises;
mod ranges;
mod read_replicas;
mod steps;
mod time_limits;
mod unfit_leaders;
