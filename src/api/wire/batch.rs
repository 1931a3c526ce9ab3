//! The requests of the stream `Kv.Requests`, as a node reads them. Pure.
//!
//! These messages have the encoding of `RequestBatch` and `NumberedRequest` in `kv.proto`, but leave their contents encoded.
//! So a node decodes each request by itself, with the limits of its call, and a wrong one does not affect the others.

use bytes::Bytes;
use prost::{Message, Oneof};

use crate::wire::proto::v1;

/// Requests that are ready at the same time.
#[derive(Clone, PartialEq, Message)]
pub struct RequestBatch {
    /// Each is an encoded `NumberedRequest`.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub requests: Vec<Bytes>,
}

impl RequestBatch {
    pub fn of(requests: impl IntoIterator<Item = v1::NumberedRequest>) -> RequestBatch {
        RequestBatch {
            requests: requests.into_iter().map(|request| request.encode_to_vec().into()).collect(),
        }
    }
}

/// A `NumberedRequest` whose request is not decoded yet.
#[derive(Clone, PartialEq, Message)]
pub struct EncodedRequest {
    #[prost(uint64, tag = "1")]
    pub number: u64,
    #[prost(uint32, tag = "2")]
    pub timeout_ms: u32,
    #[prost(bytes = "bytes", tag = "3")]
    pub traceparent: Bytes,
    #[prost(oneof = "Encoded", tags = "4, 5, 6, 7, 8, 9, 10")]
    pub kind: Option<Encoded>,
}

/// The message of a call, or a cancellation.
#[derive(Clone, PartialEq, Oneof)]
pub enum Encoded {
    #[prost(bytes = "bytes", tag = "4")]
    Get(Bytes),
    #[prost(bytes = "bytes", tag = "5")]
    BatchGet(Bytes),
    #[prost(bytes = "bytes", tag = "6")]
    Put(Bytes),
    #[prost(bytes = "bytes", tag = "7")]
    Delete(Bytes),
    #[prost(bytes = "bytes", tag = "8")]
    Write(Bytes),
    #[prost(bytes = "bytes", tag = "9")]
    Follow(Bytes),
    #[prost(bytes = "bytes", tag = "10")]
    Cancel(Bytes),
}
