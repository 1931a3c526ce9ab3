//! Logs and metrics. All modules write to them; neither reads from other modules.

pub mod control_groups;
pub mod latest;
#[cfg(feature = "output")]
mod lines;
#[cfg(feature = "output")]
pub mod log;
pub mod metrics;
pub mod process;
pub mod processors;
pub mod resources;
pub mod traffic;
