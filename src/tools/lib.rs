//! Backups, the standby, and the commands of Quorate that use a running cluster.

pub mod user_copy;
pub mod backup;
pub mod revert;
pub mod standby;
pub mod etcd_copy;
pub mod commands;
