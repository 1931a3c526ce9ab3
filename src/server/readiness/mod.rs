//! The tasks that find out whether the node is ready. `health` has their rules and their result.

mod calls;
mod leaders;
mod newest_voters;
pub(crate) mod driver;
pub(crate) mod startup_driver;
