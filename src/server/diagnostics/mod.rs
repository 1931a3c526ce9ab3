//! What a node records about its requests, for metrics, the log, the console and `quorate doctor`.

pub(crate) mod request_kind;
pub(crate) mod slow_requests;
pub mod conditions;
pub mod samples;
