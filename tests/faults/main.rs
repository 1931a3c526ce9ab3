//! Tests with real processes and faults of networks and disks, and tests of automatic placement that take
//! minutes.
//!
//! They need root, loop devices and network namespaces, so `cargo test` leaves them out. `tests/all` runs each
//! module as one group.

#![allow(clippy::unwrap_used)]

#[path = "../support/mod.rs"]
mod support;

mod disks;
mod load;
mod mixed_groups;
mod network;

mod bit_rot;
mod full_disk;
mod old_releases;
mod partitions;
mod placement;
mod power_cut;
mod regions;
mod upgrade;
mod tls_upgrade;
