//! Tests with real processes and faults of networks and disks, and tests of automatic placement that take
//! minutes.
//!
//! They need root, Docker, loop devices and network namespaces, so `cargo test` leaves them out. `tests/all` runs each
//! module as one group.

#![allow(clippy::unwrap_used)]

use quorate_test_support as support;

mod disks;
mod load;
mod mixed_groups;
mod network;

mod bit_rot;
mod containers;
mod crowds;
mod full_disk;
mod old_releases;
mod partitions;
mod placement;
mod power_cut;
mod regions;
mod upgrade;
mod tls_upgrade;
