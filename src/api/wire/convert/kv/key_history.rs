//! Converts the messages of `kv.proto` for the versions of one key. Pure.

use std::num::NonZeroU32;

use quorate_base::types::read::{HistoryPage, KeyHistory};
use quorate_base::types::{ClusterId, Timestamp};

use crate::error::Result;
use crate::wire::convert::kv::requests::ForCluster;
use crate::wire::convert::kv::watch::{decode_version, encode_version};
use crate::wire::convert::{Size, cluster_bytes, decode_cluster_id};
use crate::wire::proto::v1;

pub fn decode_key_history(request: v1::KeyHistoryRequest) -> Result<ForCluster<KeyHistory>> {
    let key = Size::default().key("key", request.key)?;
    let wanted = KeyHistory { key, below: unless_zero(request.below), limit: NonZeroU32::new(request.limit) };
    Ok((wanted, decode_cluster_id(&request.cluster_id)?))
}

pub fn encode_key_history(wanted: KeyHistory, cluster: Option<ClusterId>) -> v1::KeyHistoryRequest {
    v1::KeyHistoryRequest {
        key: wanted.key,
        below: wanted.below.unwrap_or_default().0,
        limit: wanted.limit.map_or(0, NonZeroU32::get),
        cluster_id: cluster_bytes(cluster),
        keyspace: String::new(),
    }
}

pub fn encode_history_page(page: HistoryPage) -> v1::KeyHistoryResponse {
    v1::KeyHistoryResponse {
        versions: page.versions.into_iter().map(encode_version).collect(),
        since: page.since.0,
        resume_below: page.resume_below.unwrap_or_default().0,
    }
}

pub fn decode_history_page(response: v1::KeyHistoryResponse) -> HistoryPage {
    let versions = response.versions.into_iter().map(decode_version).collect();
    HistoryPage::new(versions, Timestamp(response.since), unless_zero(response.resume_below))
}

fn unless_zero(timestamp: u64) -> Option<Timestamp> {
    (timestamp != 0).then_some(Timestamp(timestamp))
}
