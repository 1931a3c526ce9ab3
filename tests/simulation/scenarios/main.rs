//! Single scenarios on a simulated cluster, in simulated time. `tests/all` runs them; `cargo test` does not.

#![allow(clippy::unwrap_used)]

use quorate_simulation as simulation;

mod absence;
mod beginning;
mod borders;
mod calm;
mod clocks;
mod closure;
mod contention;
mod divided_backups;
mod etcd_leases;
mod expiry;
mod growth;
mod history;
mod keyspace_deletion;
mod large_work;
mod levels;
mod moving_leaders;
mod overload;
mod promises;
mod ranges;
mod read_replicas;
mod readers;
mod recovered_users;
mod restored_disks;
mod rush;
mod scans;
mod silent_nodes;
mod sizes;
mod slow_readers;
mod steps;
mod sums;
mod switch;
mod time_limits;
mod timelines;
mod transfers;
mod unfit_leaders;
mod wide;
