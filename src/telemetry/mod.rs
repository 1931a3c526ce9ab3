//! Logs and metrics. All modules write to them; neither reads from other modules.

pub mod control_groups;
mod lines;
pub mod log;
pub mod metrics;
mod process;
pub mod processors;
