//! What one node sends to another as a stream: log entries and heartbeats, forwarded requests, and snapshots.

pub mod appends;
pub mod forwards;
pub(super) mod snapshots;
