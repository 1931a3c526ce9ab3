//! Who calls, and what the caller may do.

pub mod callers;
pub mod passwords;
pub mod rights;
pub mod audit;
pub mod deletions;
pub(crate) mod certificates;
