//! Gives keys the values of an earlier moment, as new versions.
//!
//! [`compare()`] reads both states in key order, and keeps the differences in a [`Plan`]. [`Writer`] then changes each key on the
//! condition that it is still as it was compared. All keys are stored keys, so hash keyspaces need nothing special.
//!
//! [`trace()`] makes a plan from the history instead, to undo one job and no other write.
//!
//! `import --sync` is a revert to the state in its input, which [`Sorter`] brings into key order.

mod difference;
mod key_trace;
mod disk_reserve;
mod spool;
mod plan;
mod sorter;
mod compare;
mod trace;
mod writer;

pub use compare::{Comparison, LeftOut, Records, compare, state_at};
pub use difference::{Action, Counts, Difference, Omission, Planned, Rules, sync_difference};
pub use disk_reserve::reserve_bytes;
pub use plan::Plan;
pub use sorter::Sorter;
pub use trace::{changes, trace};
pub use writer::{Reverted, Writer};
