//! Gives keys the values of an earlier moment, as new versions.
//!
//! [`compare()`] reads both states in key order, and keeps the differences in a [`Plan`]. [`Writer`] then changes each key on the
//! condition that it is still as it was compared. All keys are stored keys, so hash keyspaces need nothing special.

mod difference;
mod plan;
mod compare;
mod writer;

pub use compare::{Comparison, ShortLived, compare, state_at};
pub use difference::{Action, Counts, Rules};
pub use plan::Plan;
pub use writer::{Reverted, Writer};
