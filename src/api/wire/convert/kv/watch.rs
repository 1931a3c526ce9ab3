//! Converts the messages of `kv.proto` for changes of keys. Pure.

use std::time::Duration;

use quorate_base::types::key::KEY_BYTES_MAX;
use quorate_base::types::read::{WatchShard, WatchStart, WatchedShard};
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{ClusterId, KeyRange, Timestamp, Ttl};

use crate::error::{Error, Result};
use crate::wire::convert::kv::requests::ForCluster;
use crate::wire::convert::kv::ttl::{decode_stored_ttl, encode_origin};
use crate::wire::convert::{
    KEYS_MAX, at_most, check_bound, cluster_bytes, decode_cluster_id, decode_range, encode_range,
};
use crate::wire::proto::v1;

/// Longest time that a node may wait for a version.
const WAIT_MAX: Duration = Duration::from_secs(60);
const AGE_DEFAULT: Duration = Duration::from_secs(60);
const AGE_MIN: Duration = Duration::from_millis(100);

/// A checked request to watch keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Watch {
    pub ranges: Vec<KeyRange>,
    pub start: WatchStart,
    pub progress: Duration,
}

pub fn encode_version(KeyVersion { key, value, version, ttl }: KeyVersion) -> v1::KeyVersion {
    v1::KeyVersion {
        key,
        value,
        version: version.0,
        ttl_s: ttl.map_or(0, Ttl::seconds),
        ttl_origin: ttl.and_then(encode_origin),
    }
}

pub fn decode_version(message: v1::KeyVersion) -> KeyVersion {
    KeyVersion {
        key: message.key,
        value: message.value,
        version: Timestamp(message.version),
        ttl: decode_stored_ttl(message.ttl_s, message.ttl_origin),
    }
}

pub fn decode_watch_shard(request: v1::FollowRequest) -> Result<ForCluster<WatchShard>> {
    let wait = Duration::from_millis(request.wait_ms.into());
    if wait > WAIT_MAX {
        return Err(Error::invalid("wait_ms", format!("must be at most {}", WAIT_MAX.as_millis())));
    }
    let follow = WatchShard {
        range: decode_range("range", request.range.unwrap_or_default())?,
        part: decode_range("part", request.part.unwrap_or_default())?,
        after: request.after.map(Timestamp),
        wait,
        age_max: decode_age("age_max_ms", request.age_max_ms)?,
        bytes_max: match request.bytes_max {
            0 => WatchShard::BYTES_MAX,
            bytes => bytes.min(WatchShard::BYTES_MAX),
        },
    };
    Ok((follow, decode_cluster_id(&request.cluster_id)?))
}

fn decode_age(field: &str, milliseconds: u32) -> Result<Duration> {
    match Duration::from_millis(milliseconds.into()) {
        Duration::ZERO => Ok(AGE_DEFAULT),
        age if age < AGE_MIN => {
            Err(Error::invalid(field, format!("must be at least {}", AGE_MIN.as_millis())))
        }
        age => Ok(age),
    }
}

pub fn encode_watch_shard(follow: WatchShard, cluster: Option<ClusterId>) -> v1::FollowRequest {
    let milliseconds = |time: Duration| u32::try_from(time.as_millis()).unwrap_or(u32::MAX);
    v1::FollowRequest {
        range: Some(encode_range(follow.range)),
        part: Some(encode_range(follow.part)),
        after: follow.after.map(|after| after.0),
        wait_ms: milliseconds(follow.wait),
        age_max_ms: milliseconds(follow.age_max),
        bytes_max: follow.bytes_max,
        cluster_id: cluster_bytes(cluster),
        keyspace: String::new(),
    }
}

pub fn encode_watch_shard_response(
    WatchedShard { versions, up_to, end }: WatchedShard,
) -> v1::FollowResponse {
    v1::FollowResponse {
        versions: versions.into_iter().map(encode_version).collect(),
        up_to: up_to.0,
        end: end.unwrap_or_default(),
    }
}

pub fn decode_watch_shard_response(response: v1::FollowResponse) -> Result<WatchedShard> {
    at_most("end", "bytes", response.end.len(), KEY_BYTES_MAX + 1)?;
    Ok(WatchedShard {
        versions: response.versions.into_iter().map(decode_version).collect(),
        up_to: Timestamp(response.up_to),
        end: Some(response.end).filter(|end| !end.is_empty()),
    })
}

pub fn decode_watch(request: v1::WatchRequest) -> Result<ForCluster<Watch>> {
    at_most("ranges", "ranges and prefixes", request.ranges.len() + request.prefixes.len(), KEYS_MAX)?;
    let ranges = request.ranges.into_iter().map(|range| decode_range("ranges", range));
    let mut ranges = ranges.collect::<Result<Vec<_>>>()?;
    for prefix in &request.prefixes {
        check_bound("prefixes", prefix)?;
        ranges.push(KeyRange::of_prefix(prefix));
    }
    if ranges.is_empty() {
        ranges.push(KeyRange::ALL);
    }
    if ranges.iter().all(KeyRange::is_empty) {
        return Err(Error::invalid("ranges", "contain no key; the end of a range is not included"));
    }
    let start = match (request.current, request.after) {
        (false, 0) => WatchStart::Now,
        (true, 0) => WatchStart::Current,
        (false, after) => WatchStart::After(Timestamp(after)),
        (true, _) => return Err(Error::invalid("after", "cannot be combined with current")),
    };
    let watch = Watch { ranges, start, progress: decode_age("progress_ms", request.progress_ms)? };
    Ok((watch, decode_cluster_id(&request.cluster_id)?))
}
