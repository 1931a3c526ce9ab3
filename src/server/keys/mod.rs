//! Answers requests for keys, in any shard and keyspace.

pub(crate) mod scan_part;
pub(crate) mod scan_cut;
mod scan_moment;
pub(crate) mod keyspace;
pub(crate) mod transactions;
pub(crate) mod watch_shard;
pub(crate) mod expiry;
pub(crate) mod sizes;
pub(crate) mod key_requests;
pub(crate) mod key_history;
pub(crate) mod range_checks;
mod scan_survey;
mod scan_start;
pub(crate) mod scan_driver;
pub(crate) mod standby;
pub(crate) mod keyspace_driver;
pub(crate) mod keyspace_deletion;
