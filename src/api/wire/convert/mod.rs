//! Converts the types of `wire::request` to the messages of `proto/` and back. Pure.
//!
//! `encode_x` or `x_out` creates a message. `decode_x` or `x_of` reads a received message: it checks every field, never panics,
//! and names the field of the message in its error.

pub mod kv;
pub mod cluster;
pub mod access;
pub mod admin;
pub mod placement;
pub mod inspection;
pub mod defrag;
pub mod transport;
pub mod history;
pub mod merges;
pub mod transactions;
pub mod recovery;
pub mod etcd;
#[cfg(test)]
mod tests;

use bytes::Bytes;

use quorate_base::types::key::{KEY_BYTES_MAX, REQUEST_BYTES_MAX};
use quorate_base::types::keyspace::value_bytes_max;
use quorate_base::types::{ClusterId, GroupId, Key, KeyRange, NodeId, ShardId, Value};

use crate::error::{Error, Result};
use crate::wire::proto::v1;

/// Maximum number of keys in a BatchGet, and of conditions or operations in a Write.
pub const KEYS_MAX: usize = 1_000;

pub fn group_number(group: GroupId) -> u64 {
    group.as_shard().0
}

pub fn group_of(number: u64) -> GroupId {
    ShardId(number).group()
}

fn decode_node_id(number: u64) -> Option<NodeId> {
    (number != 0).then_some(NodeId(number))
}

pub(super) fn required<T>(field: &str, value: Option<T>) -> Result<T> {
    value.ok_or_else(|| Error::invalid(field, "is missing"))
}

fn sixteen(field: &str, bytes: &[u8]) -> Result<[u8; 16]> {
    let sixteen = bytes.try_into();
    sixteen.map_err(|_| Error::invalid(field, format!("must be 16 bytes, not {}", bytes.len())))
}

fn optional_sixteen(field: &str, bytes: &[u8]) -> Result<Option<[u8; 16]>> {
    if bytes.is_empty() {
        return Ok(None);
    }
    sixteen(field, bytes).map(Some)
}

fn decode_cluster_id(bytes: &[u8]) -> Result<Option<ClusterId>> {
    Ok(optional_sixteen("cluster_id", bytes)?.map(ClusterId))
}

fn cluster_bytes(cluster: Option<ClusterId>) -> Bytes {
    cluster.map_or_else(Bytes::new, |cluster| sixteen_bytes(cluster.0))
}

fn sixteen_bytes(bytes: [u8; 16]) -> Bytes {
    Bytes::copy_from_slice(&bytes)
}

fn check_key(field: &str, key: &[u8]) -> Result<()> {
    if key.is_empty() {
        return Err(Error::invalid(field, "a key must have at least 1 byte"));
    }
    check_bound(field, key)
}

fn check_bound(field: &str, key: &[u8]) -> Result<()> {
    at_most(field, "bytes", key.len(), KEY_BYTES_MAX)
}

fn at_most(field: &str, unit: &str, count: usize, max: usize) -> Result<()> {
    if count > max {
        return Err(Error::invalid(field, format!("{count} {unit} exceed the limit of {max}")));
    }
    Ok(())
}

/// Adds up the keys and values of one request.
#[derive(Default)]
struct Size(usize);

impl Size {
    fn key(&mut self, field: &str, key: Key) -> Result<Key> {
        check_key(field, &key)?;
        self.add(key.len())?;
        Ok(key)
    }

    fn value(&mut self, field: &str, key: &Key, value: Value) -> Result<Value> {
        at_most(field, "bytes", value.len(), value_bytes_max(key))?;
        self.add(value.len())?;
        Ok(value)
    }

    fn add(&mut self, bytes: usize) -> Result<()> {
        self.0 += bytes;
        at_most("request", "bytes of keys and values", self.0, REQUEST_BYTES_MAX)
    }
}

fn decode_range(field: &str, range: v1::KeyRange) -> Result<KeyRange> {
    // The successor of the longest key is one byte longer than a key.
    for bound in [&range.start, &range.end] {
        at_most(field, "bytes", bound.len(), KEY_BYTES_MAX + 1)?;
    }
    let end = (!range.end.is_empty()).then_some(range.end);
    if end.as_ref().is_some_and(|end| *end < range.start) {
        return Err(Error::invalid(field, "the end is before the start"));
    }
    Ok(KeyRange { start: range.start, end })
}

fn encode_range(range: KeyRange) -> v1::KeyRange {
    v1::KeyRange { start: range.start, end: range.end.unwrap_or_default() }
}
