//! Copies users and roles into another cluster, for a restore and for a standby.

pub mod outcome;
pub mod changes;
pub mod driver;
