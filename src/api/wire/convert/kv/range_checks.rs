//! Converts the messages of `kv.proto` that check ranges. Pure.

use std::num::NonZeroU64;

use quorate_base::types::{ClusterId, Timestamp};

use crate::error::{Error, Result};
use crate::wire::convert::kv::requests::ForCluster;
use crate::wire::convert::{
    KEYS_MAX, at_most, cluster_bytes, decode_cluster_id, decode_range, encode_range, required,
};
use crate::wire::proto::v1;
use crate::wire::proto::v1::check_ranges_request::Delay;
use crate::wire::request::{CheckRanges, RangeAction, ReadRange};

pub fn decode_check_ranges(request: v1::CheckRangesRequest) -> Result<ForCluster<CheckRanges>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;
    if request.ranges.is_empty() {
        return Err(Error::invalid("ranges", "at least one range is needed"));
    }
    at_most("ranges", "ranges", request.ranges.len(), KEYS_MAX)?;

    let ranges = request.ranges.into_iter().map(decode_read_range).collect::<Result<_>>()?;
    let action = match request.delay {
        None => RangeAction::Check,
        Some(Delay::BeginDelay(id)) => RangeAction::BeginDelay(decode_delay_id("begin_delay", id)?),
        Some(Delay::EndDelay(id)) => RangeAction::EndDelay(decode_delay_id("end_delay", id)?),
    };
    Ok((CheckRanges { ranges, action }, cluster))
}

pub fn encode_check_ranges(check: CheckRanges, cluster: Option<ClusterId>) -> v1::CheckRangesRequest {
    let encode =
        |read: ReadRange| v1::ReadRange { range: Some(encode_range(read.range)), as_of: read.as_of.0 };
    let delay = match check.action {
        RangeAction::Check => None,
        RangeAction::BeginDelay(id) => Some(Delay::BeginDelay(id.get())),
        RangeAction::EndDelay(id) => Some(Delay::EndDelay(id.get())),
    };
    v1::CheckRangesRequest {
        ranges: check.ranges.into_iter().map(encode).collect(),
        cluster_id: cluster_bytes(cluster),
        keyspace: String::new(),
        delay,
    }
}

pub fn encode_changed_range(changed: Option<usize>) -> v1::CheckRangesResponse {
    v1::CheckRangesResponse { changed: changed.is_some(), index: changed.unwrap_or(0) as u32 }
}

/// `asked` is the number of ranges in the request.
pub fn decode_changed_range(response: v1::CheckRangesResponse, asked: usize) -> Result<Option<usize>> {
    if !response.changed {
        return Ok(None);
    }

    let index = response.index as usize;
    if index >= asked {
        return Err(Error::invalid("index", format!("is {index}, but the request had {asked} ranges")));
    }
    Ok(Some(index))
}

fn decode_read_range(read: v1::ReadRange) -> Result<ReadRange> {
    let range = decode_range("ranges.range", required("ranges.range", read.range)?)?;
    Ok(ReadRange { range, as_of: Timestamp(read.as_of) })
}

fn decode_delay_id(field: &str, id: u64) -> Result<NonZeroU64> {
    NonZeroU64::new(id).ok_or_else(|| Error::invalid(field, "must not be 0"))
}
