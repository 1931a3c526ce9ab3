//! `quorate chaos`: injects faults into a real cluster and checks the results.
//!
//! The command in `src/cli/chaos/mod.rs` takes a run through these steps:
//!
//! 1. [`schedule`] plans all faults, splits and moves from a seed.
//! 2. [`driver`] injects the faults into the [`nodes`] (processes behind a relay, or [`containers`]) while the clients
//!    of the mixed workload record their requests. [`fault`] determines the affected nodes when a fault starts.
//!    Meanwhile [`watcher`] tracks the leaders, and [`changer`] splits and moves shards.
//! 3. [`driver`] ends the faults, waits for recovery, reads all keys and compares the replicas. [`settled`] has the
//!    checks of recovery and replicas. The result is the `Findings`: observations without a verdict.
//! 4. [`check`] passes the requests and the final reads to the linearizability checker, [`crate::linear`].
//! 5. [`evaluation`] counts lost writes and **decides the verdict**: consistent, inconsistent or inconclusive.
//!    [`gaps`] measures the time without writes around each fault, which does not affect the verdict.
//! 6. [`report`] creates an HTML page. The command prints a summary and turns the verdict into its exit code.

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
