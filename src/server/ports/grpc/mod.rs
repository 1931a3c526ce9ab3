//! The gRPC services.

mod watches;
mod key_calls;
pub mod stream_answers;
pub mod request_stream;
pub mod kv;
pub mod cluster;
pub mod admin;
pub mod placement;
pub mod forwards;
pub mod transport;
pub mod etcd;
