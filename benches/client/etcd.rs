//! The few messages of the etcd API that the benchmarks need.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{Instant, sleep};

use super::connection::Connection;
use crate::Failed;

pub(crate) const PUT: &str = "/etcdserverpb.KV/Put";
pub(crate) const RANGE: &str = "/etcdserverpb.KV/Range";
pub(crate) const TXN: &str = "/etcdserverpb.KV/Txn";
pub(crate) const COMPACT: &str = "/etcdserverpb.KV/Compact";
const STATUS: &str = "/etcdserverpb.Maintenance/Status";

const LEADER_WAIT_MAX: Duration = Duration::from_secs(30);
const LEADER_POLL: Duration = Duration::from_millis(100);

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Header {
    #[prost(uint64, tag = "2")]
    pub(crate) member: u64,
    #[prost(uint64, tag = "3")]
    pub(crate) revision: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct PutResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RangeRequest {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) range_end: Bytes,
    #[prost(int64, tag = "3")]
    pub(crate) limit: i64,
    #[prost(bool, tag = "7")]
    pub(crate) serializable: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Pair {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) key: Bytes,
    #[prost(uint64, tag = "3")]
    pub(crate) revision: u64,
    #[prost(bytes = "bytes", tag = "5")]
    pub(crate) value: Bytes,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct RangeResponse {
    #[prost(message, repeated, tag = "2")]
    pub(crate) pairs: Vec<Pair>,
}

/// Compares the revision of the last change of a key: target 2, result 0 for "equal".
#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Compare {
    #[prost(int32, tag = "1")]
    result: i32,
    #[prost(int32, tag = "2")]
    target: i32,
    #[prost(bytes = "bytes", tag = "3")]
    key: Bytes,
    #[prost(uint64, tag = "6")]
    revision: u64,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Change {
    #[prost(message, optional, tag = "2")]
    put: Option<PutRequest>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TxnRequest {
    #[prost(message, repeated, tag = "1")]
    compare: Vec<Compare>,
    #[prost(message, repeated, tag = "2")]
    success: Vec<Change>,
}

impl TxnRequest {
    pub(crate) fn puts(pairs: Vec<(Bytes, Bytes)>) -> TxnRequest {
        let put = |(key, value)| Change { put: Some(PutRequest { key, value }) };
        TxnRequest { compare: Vec::new(), success: pairs.into_iter().map(put).collect() }
    }

    pub(crate) fn compare_and_set(keys: &[(Bytes, u64)], value: &Bytes) -> TxnRequest {
        TxnRequest::puts(keys.iter().map(|(key, _)| (key.clone(), value.clone())).collect())
            .if_unchanged(keys)
    }

    /// Requires that the keys have these revisions.
    pub(crate) fn if_unchanged(self, keys: &[(Bytes, u64)]) -> TxnRequest {
        let compare = |(key, revision): &(Bytes, u64)| {
            let (key, revision) = (key.clone(), *revision);
            Compare { result: 0, target: 2, key, revision }
        };
        TxnRequest { compare: keys.iter().map(compare).collect(), ..self }
    }
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct TxnResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) header: Option<Header>,
    #[prost(bool, tag = "2")]
    pub(crate) succeeded: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
struct StatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<Header>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

/// The index of the leader among nodes with the etcd API. Waits for one: a new keyspace of Quorate gets a new shard, and that
/// shard's leader may move.
pub(crate) async fn leader_among(addresses: &[String]) -> Result<usize, Failed> {
    let end = Instant::now() + LEADER_WAIT_MAX;
    while Instant::now() < end {
        for (index, address) in addresses.iter().enumerate() {
            let status: StatusResponse = Connection::open(address, None).await?.call(STATUS, &()).await?;
            if status.leader != 0 && status.leader == status.header.unwrap_or_default().member {
                return Ok(index);
            }
        }
        sleep(LEADER_POLL).await;
    }
    Err(format!("there is no leader after {LEADER_WAIT_MAX:?}").into())
}
