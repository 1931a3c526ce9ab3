//! The replicated state machine of one shard. Pure.
//!
//! All replicas on a node store their state in the node's engine. Each replica has its keys in a *slot* of
//! the engine's key space ([`slots`]) and one [`row`](row::Row), which holds the applied position, the
//! shard's descriptor and the location of the keys. The row changes in the same batch as the keys.
//!
//! | module | purpose |
//! |---|---|
//! | [`apply`], [`apply_write`], [`apply_transaction`], [`apply_ranges`], [`apply_merge`] | turns committed entries into batches |
//! | [`undecided`] | lists the writes to several shards that are not finished |
//! | [`holds`] | keeps the history longer for backups |
//! | [`split`], [`merge`] | compute the rows after a split or a merge |
//! | [`transaction`] | decisions about writes to several shards |
//! | [`read`], [`measure`] | read and measure a replica while entries are applied |
//! | [`footprint`] | tells which keys an entry touches, before it is applied |
//! | `slow_disk` | tells which reads would wait for a slow disk |
//! | [`recent`], [`watch`], [`interests`] | find the next versions of some keys, and who waits for them |
//! | `range_check` | finds out whether a range has changed since it was read |
//! | `changes`, [`catch_up`], `timeline`, [`change_limits`] | read the versions of a span of time, and sort them for late watches |
//! | [`expiry`] | finds the keys with a time to live, and when they end |
//! | [`repetition`] | tells a repeated write from another one with the same request id |
//! | [`rolling_hash`] | hash of everything applied, to compare replicas at one position |
//! | [`walk`] | reads the state as of one position, for [`snapshot`] and [`range_hash`] |
//! | [`needed`] | which older versions readers can still request |
//! | [`quarantine`] | marks replicas that diverged from their peers |
//! | [`takeover`] | gives the keys of a replica without a majority to new shards |
//! | [`audit`] | checks everything that an engine stores |
//! | [`machine`] | implements the state machine interface that Raft uses |
//!
//! Applying depends only on the row, the keys and the entry, so replicas stay equal.

pub mod merge_command;
pub mod command;
pub mod rolling_hash;
pub mod undecided;
pub mod holds;
pub mod row;
mod gaps;
mod old_versions;
pub mod change_limits;
pub mod recent;
pub mod interests;
mod clearing;
pub mod slots;
mod runs;
pub mod needed;
pub mod split;
pub mod merge;
pub mod transaction;
pub mod apply;
pub mod apply_write;
pub mod apply_ranges;
pub mod apply_transaction;
pub mod apply_merge;
pub mod footprint;
pub mod read;
mod slow_disk;
mod sums;
mod changes;
mod range_check;
mod short_reads;
pub mod watch;
mod timeline;
pub mod catch_up;
pub mod ages;
pub mod expiry;
pub mod repetition;
pub mod measure;
pub mod walk;
pub mod range_hash;
pub mod snapshot;
pub mod quarantine;
pub mod machine;
pub mod takeover;
pub mod audit;
#[cfg(test)]
mod tests;

pub use apply::OtherReplicas;
pub use change_limits::ChangeLimits;
pub use command::Command;
pub use machine::{
    Seed, ShardMachine, destroy, destroyed, empty, forget, holder, is_ending, replicas, rows, seed,
    still_referenced,
};
pub use needed::NeededHistory;
pub use quarantine::Quarantined;
pub use range_hash::RangeHash;
pub use read::{ReadAt, ReadError, ShardReader, StateHash};
pub use row::Row;
pub use slots::Slots;
pub use undecided::{KeyIntent, Undecided};
