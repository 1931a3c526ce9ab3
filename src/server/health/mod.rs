//! Whether the node has disk space, whether its engine suits its data, and whether it is ready.

mod copies;
pub mod space;
pub(crate) mod space_driver;
pub(crate) mod disk_parts;
pub(crate) mod rewrites;
pub mod defrags;
pub(crate) mod idle_shards;
pub(crate) mod engine_choice;
pub mod readiness;
pub mod startup;
pub mod readiness_state;
