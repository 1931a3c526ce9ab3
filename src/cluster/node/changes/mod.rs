//! Changes of the shards that this node leads: membership, splits and merges.

pub mod membership_step;
mod membership_worker;
pub mod membership;
pub mod split;
pub mod merge;
