//! The replicas on this node: opens, reads, writes, flushes and destroys them.
//!
//! | file | purpose |
//! |---|---|
//! | `clock_error.rs`, `middle_clock.rs`, `cluster_clock.rs` | the time for timestamps, corrected by the clocks of other nodes |
//! | `batcher.rs`, `pending.rs` | decides when a log entry is due and what it holds; waiting writes and their answers |
//! | `large_queue.rs`, `large_window.rs`, `large_work.rs` | lets large writes and steps wait before the log |
//! | `expiry_brake.rs` | slows the writes that add keys to a late expiry |
//! | `proposer.rs`, `barrier.rs` | assigns timestamps and proposes log entries; shares quorum round trips among reads |
//! | `reservoir.rs`, `load_counter.rs` | takes a random sample; counts a replica's operations and samples their keys |
//! | `decided.rs`, `watch.rs`, `watchers.rs` | waits for writes to several shards; waits for the next versions of keys |
//! | `beginning.rs` | refuses positions from before a shard's history began |
//! | `catch_up.rs` | reads and sorts the versions that a late watch has missed |
//! | `reservations.rs`, `key_waits.rs` | orders requests that want the same keys; lets writes wait for their keys |
//! | `write_delays.rs` | delays the writes of a hot key or a busy range, so that its reader can finish |
//! | `writes.rs` | passes writes and steps to the proposer |
//! | `passing_reads.rs`, `unapplied.rs` | answers reads before entries are applied that do not touch their keys |
//! | `fresh_reads.rs`, `freshness.rs` | answers reads that may be outdated by a given time |
//! | `replica.rs`, `registry.rs` | one replica of a shard; all replicas, by group and by key |
//! | `origin.rs`, `opener.rs` | a replica's creation record; creates, opens and destroys one replica |
//! | `takeover.rs`, `revisions.rs` | replaces a replica without a majority by new groups; continues the revisions of etcd clients |
//! | `manager.rs` | owns the tasks of all replicas |
//! | `merge_preparer.rs` | stops replicas that a merge absorbs |
//! | `checkpoint.rs`, `collector.rs` | engine flushes and collection |
//! | `boot.rs` | opens the stores and all replicas at a start |
//! | `removal_checks.rs`, `orphans.rs` | finds and destroys replicas that were removed from their group |

pub mod read_error;
mod clock_error;
mod middle_clock;
pub mod cluster_clock;
pub mod barrier;
mod batcher;
mod pending;
mod large_queue;
mod large_window;
mod large_work;
mod expiry_brake;
mod proposer;
mod reservoir;
pub mod load_counter;
pub mod reservations;
mod watchers;
mod catch_up;
mod freshness;
mod unapplied;
pub mod replica;
mod beginning;
pub mod decided;
pub mod writes;
pub mod write_delays;
pub mod key_waits;
pub mod watch;
mod fresh_reads;
mod passing_reads;
pub mod registry;
pub mod sweep;
pub mod origin;
pub mod opener;
mod revisions;
mod takeover;
pub mod manager;
pub mod merge_preparer;
pub mod checkpoint;
pub mod collector;
pub mod boot;
pub mod removal_checks;
pub mod orphans;
#[cfg(test)]
mod slow_disk_tests;
