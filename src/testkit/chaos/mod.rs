//! `quorate chaos`: injects faults into a real cluster and checks the results.
//!
//! [`schedule`] plans all faults from a seed, and [`fault`] determines the affected nodes when a fault
//! starts. [`driver`] injects the faults while a mixed workload runs, then ends them and collects the
//! results. [`nodes`] are processes behind a relay, or containers. [`evaluation`] checks linearizability
//! ([`check`]), lost writes, and the time without writes around each fault ([`gaps`]). [`report`] creates an
//! HTML file.

pub mod fault;
pub mod schedule;
pub mod gaps;
pub mod evaluation;
pub mod check;
pub mod report;
pub mod containers;
pub mod nodes;
pub mod watcher;
pub mod changer;
pub mod settled;
pub mod driver;
#[doc(hidden)]
pub mod sample;
