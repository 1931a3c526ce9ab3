//! Limits that keep one caller from using up a node.
//!
//! "What makes a request wait" in `docs/internals.md` lists these and all other limits that a request passes.

pub(crate) mod shares;
pub(crate) mod floods;
pub(crate) mod growth;
mod slowed;
pub mod fair_use;
