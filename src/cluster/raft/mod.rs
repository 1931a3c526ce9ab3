//! Raft replication: keeps the log of each group identical on a majority of its replicas.
//!
//! A [`Group`] is one replica's membership in one Raft group (Ongaro and Ousterhout, "In Search of an
//! Understandable Consensus Algorithm", 2014). openraft elects leaders and decides which entries are
//! committed. Only this folder uses openraft; the other modules propose bytes, apply bytes in log order, and
//! ask for a position from which a read is linearizable.
//!
//! ```text
//! propose(bytes) ─▶ openraft ─▶ log_store ─▶ wal            (one sync for all waiting entries)
//!                      │  └───▶ network ──▶ other replicas  (pipelined, many groups per connection)
//!                      ▼ committed
//!                  state_machine ─▶ machine::StateMachine ─▶ engine
//! ```
//!
//! Invariants:
//!
//! - **A replica never leads again in a term that it led before a restart.** Entries are sent to followers
//!   before the leader has synced them. After a power failure the same position could get another payload.
//!   `config.rs` disables leader restore in openraft.
//! - **An entry is applied only after the local log has synced it** (`state_machine.rs`). openraft applies
//!   what a majority has, even if the local log has not synced it; an engine ahead of its log could not start
//!   again.
//! - **A log entry is purged only when an engine flush covers it.** [`Group::checkpointed`] gives openraft a
//!   position that was read before the flush began. Nothing else builds a snapshot. After a snapshot is
//!   installed, the engine is flushed before openraft purges the log (`state_machine.rs`).
//! - **Each proposal names the term of its timestamp.** Proposals of a replaced leader are rejected, not
//!   carried into another term.
//! - **A read confirms with a majority that there is no later leader**, in a round of its own (`reads.rs`).
//!   openraft's own confirmation is not used, because it cannot share a message between groups.
//! - **A leader that transfers its leadership proposes nothing more in its term**, so it repeats the request
//!   until another replica leads, or stands for election itself (`transfer.rs`).
//! - **A replica that is known to have lost acknowledged entries does not stand**, and votes only for a candidate
//!   that has them (`lost_entries.rs`).
//! - **A panic or an error in the state machine ends the process. After a failure of openraft the group is
//!   reopened** on the same store, a limited number of times, and only after its queued log writes and its
//!   previous apply task have ended (`supervisor.rs`).
//!
//! Elections use pre-vote (Ongaro's thesis, section 9.6), so a node that returns from a partition does not
//! disturb a healthy leader. All replicas agree in advance which follower stands for election first
//! (`successor.rs`), and a node begins only some elections at once (`elections.rs`). The heartbeats of groups
//! whose log does not change are sent together, without openraft (`quiet.rs`), and after that only the number
//! of their list (`lists.rs`).

mod apply_delay;
mod depositions;
mod distance;
mod last_change;
mod quiet;
mod lists;
mod elections;
mod heartbeats;
mod commits;
mod config;
mod convert;
mod group;
mod backlog;
mod compaction;
mod successor;
mod lost_entries;
mod inbound;
mod replica_creation;
mod log_share;
mod log_store;
mod members;
mod local_replicas;
mod slow_voter;
mod copies;
mod held_log;
mod acknowledged;
mod network;
mod questions;
mod reads;
mod runtime;
mod state_machine;
mod stopped_replica;
mod supervisor;
mod transfer;
#[cfg(test)]
mod suite;

pub use apply_delay::{ApplyDelay, DELAY_VALID_FOR, LATE_FROM};
pub use config::Options;
#[doc(hidden)]
pub use convert::is_membership;
pub use depositions::times_deposed;
pub use group::{Group, GroupView, Leadership, Opening};
pub use heartbeats::send_heartbeats;
pub use lists::HeardLists;
pub use local_replicas::{LocalReplicas, NoLocalReplicas};
pub use log_share::LogShare;
pub use lost_entries::check_acknowledged;
pub use members::ObservedMembership;
pub use questions::ReadQuestions;
pub use replica_creation::DescriptorSource;
pub use state_machine::{ApplyThreads, Fail, Flush};
pub use stopped_replica::StoppedReplica;
