//! Whether the node has disk space, and whether it is ready.

pub mod space;
pub(crate) mod space_driver;
pub(crate) mod unused_space;
pub mod readiness;
pub mod startup;
pub mod readiness_state;
