//! Who calls, and what the caller may do.

pub mod callers;
pub mod passwords;
pub mod rights;
pub mod audit;
pub mod deletions;
mod write_targets;
pub mod writes;
pub(crate) mod certificates;
