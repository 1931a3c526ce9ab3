//! A simulated cluster, for the programs `simulation`, `smoke` and `scenarios`.

#![allow(clippy::unwrap_used)]

pub mod invariants;
pub mod bank;
pub mod changes;
pub mod claims;
pub mod cluster;
pub mod copies;
pub mod counters;
pub mod crowds;
pub mod fault;
pub mod large_writes;
pub mod leases;
pub mod ledger;
pub mod lists;
pub mod locks;
pub mod net;
pub mod pointers;
pub mod processors;
pub mod promotion;
pub mod reverts;
pub mod run;
pub mod sales;
pub mod seats;
pub mod seeds;
pub mod slowness;
pub mod standby;
pub mod steps;
pub mod trace;
pub mod watch;
pub mod watchers;
pub mod weak_reads;
