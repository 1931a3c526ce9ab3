//! The requests, errors and gRPC transport of Quorate, and the rules of the etcd API.

pub mod error;
pub mod wire;
pub mod etcd;
pub mod standby_record;
