//! Converts the requests of `kv.proto`. Pure.

use std::collections::HashSet;
use std::num::NonZeroU64;
use std::time::Duration;

use bytes::Bytes;

use quorate_base::types::key::KEY_BYTES_MAX;
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::number::Bounds;
use quorate_base::types::request::{
    DELETE_RANGE_KEYS_MAX, KeyCondition, Mutation, RANGES_MAX, ReadKind, Requirement, Write, WriteKind,
};
use quorate_base::types::{ClusterId, Key, KeyRange, RequestId, Timestamp, Ttl};

use crate::error::{Error, Result};
use crate::wire::convert::kv::ttl::{decode_put_ttl, encode_origin};
use crate::wire::convert::{
    KEYS_MAX, Size, at_most, check_bound, cluster_bytes, decode_cluster_id, decode_range, encode_range,
    required, sixteen, sixteen_bytes,
};
use crate::wire::proto::v1;
use crate::wire::request::{BatchGet, ConsistentSnapshot, Get, Scan, ScanMoment};

/// A request, and the cluster id that it expects.
pub type ForCluster<T> = (T, Option<ClusterId>);

pub fn decode_keyspace(name: &str) -> Result<Option<KeyspaceName>> {
    if name.is_empty() {
        return Ok(None);
    }
    let name = name.parse::<KeyspaceName>();
    name.map(Some).map_err(|reason| Error::invalid("keyspace", reason))
}

pub fn decode_resume(resume: &Key) -> Result<Option<Key>> {
    at_most("resume_key", "bytes", resume.len(), KEY_BYTES_MAX + 1)?;
    if resume.is_empty() { Ok(None) } else { Ok(Some(resume.clone())) }
}

pub fn decode_get(request: v1::GetRequest) -> Result<ForCluster<Get>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;
    let key = Size::default().key("key", request.key)?;
    let read = decode_read_kind(request.read, request.freshness)?;
    Ok((Get { key, read }, cluster))
}

pub fn decode_batch_get(request: v1::BatchGetRequest) -> Result<ForCluster<BatchGet>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;
    if request.keys.is_empty() {
        return Err(Error::invalid("keys", "at least one key is needed"));
    }
    at_most("keys", "keys", request.keys.len(), KEYS_MAX)?;

    let mut size = Size::default();
    let keys = request.keys.into_iter().map(|key| size.key("keys", key));
    let keys = keys.collect::<Result<Vec<_>>>()?;
    let read = decode_read_kind(request.read, request.freshness)?;
    let delay_id = NonZeroU64::new(request.delay_id);
    Ok((BatchGet { keys, read, delays_writes: request.delay_writes, delay_id }, cluster))
}

pub fn decode_put(request: v1::PutRequest, id: RequestId) -> Result<ForCluster<Write>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;
    let mut size = Size::default();
    let key = size.key("key", request.key)?;
    let value = size.value("value", &key, request.value)?;
    Ok((unconditional_write(id, Mutation::Put { key, value }), cluster))
}

pub fn decode_delete(request: v1::DeleteRequest, id: RequestId) -> Result<ForCluster<Write>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;
    let key = Size::default().key("key", request.key)?;
    Ok((unconditional_write(id, Mutation::Delete { key }), cluster))
}

pub fn decode_delete_range(request: v1::DeleteRangeRequest, id: RequestId) -> Result<ForCluster<Write>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;

    let mut range = decode_range("range", required("range", request.range)?)?;
    if let Some(resume) = decode_resume(&request.resume_key)?
        && request.keyspace.is_empty()
    {
        if !range.contains(&resume) {
            return Err(Error::invalid("resume_key", "is outside of the range"));
        }
        range.start = resume;
    }

    let limit = match request.limit {
        0 => DELETE_RANGE_KEYS_MAX,
        limit => limit,
    };
    at_most("limit", "keys", limit as usize, DELETE_RANGE_KEYS_MAX as usize)?;

    let kind = WriteKind::Range { range, limit };
    Ok((Write { id, kind }, cluster))
}

pub fn decode_write(request: v1::WriteRequest, id: RequestId) -> Result<ForCluster<Write>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;
    if request.operations.is_empty() {
        return Err(Error::invalid("operations", "at least one operation is needed"));
    }
    at_most("operations", "operations", request.operations.len(), KEYS_MAX)?;

    // Conditions on keys and on ranges have separate limits.
    let is_range = |it: &&v1::Condition| matches!(it.must, Some(v1::condition::Must::NoOtherKeys(_)));
    let ranges = request.conditions.iter().filter(is_range).count();
    at_most("conditions", "conditions", request.conditions.len() - ranges, KEYS_MAX)?;
    at_most("conditions", "ranges", ranges, RANGES_MAX)?;

    // Conditions and operations share one size limit.
    let mut size = Size::default();
    let conditions = request.conditions.into_iter();
    let conditions = conditions.map(|condition| decode_condition(condition, &mut size));
    let conditions = conditions.collect::<Result<Vec<_>>>()?;
    let operations = request.operations.into_iter();
    let operations = operations.map(|operation| decode_operation(operation, &mut size));
    let operations = operations.collect::<Result<Vec<_>>>()?;
    check_each_key_once(&operations)?;

    Ok((Write { id, kind: WriteKind::of(conditions, operations) }, cluster))
}

/// A checked scan. The server reads it in pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WholeScan {
    /// The range and options. Its limits apply to the whole scan, and are reduced to `u32`.
    pub scan: Scan,
    /// Maximum number of keys.
    pub keys_max: u64,
    /// Maximum size of keys and values in bytes.
    pub bytes_max: u64,
    /// Stops at the end of the first consistent snapshot.
    pub one_snapshot: bool,
}

/// A limit of 0 means no limit.
pub fn decode_scan(request: v1::ScanRequest) -> Result<ForCluster<WholeScan>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;

    check_bound("prefix", &request.prefix)?;
    let range = match request.range {
        Some(_) if !request.prefix.is_empty() => {
            return Err(Error::invalid("prefix", "cannot be combined with range"));
        }
        Some(range) => decode_range("range", range)?,
        None => KeyRange::of_prefix(&request.prefix),
    };

    let limit_or_max = |limit: u64| if limit == 0 { u64::MAX } else { limit };
    let clamp_to_u32 = |limit: u64| u32::try_from(limit).unwrap_or(u32::MAX);
    let keys_max = limit_or_max(request.limit);
    let bytes_max = limit_or_max(request.limit_bytes);

    let scan = Scan {
        range,
        keys_max: clamp_to_u32(keys_max),
        bytes_max: clamp_to_u32(bytes_max),
        reverse: request.reverse,
        keys_only: request.keys_only,
        read: decode_read_kind(request.read, request.freshness)?,
        snapshot: decode_snapshot(("as_of", request.as_of), ("border", request.border))?,
        moment: decode_moment(request.moment, request.one_cut)?,
        skips_etcd: request.skip_etcd,
    };
    Ok((WholeScan { scan, keys_max, bytes_max, one_snapshot: request.one_cut }, cluster))
}

fn decode_moment(number: i32, one_cut: bool) -> Result<ScanMoment> {
    let moment = v1::ScanMoment::try_from(number);
    Ok(match moment.map_err(|_| Error::invalid("moment", format!("{number} is not a valid ScanMoment")))? {
        // Watches and transactions of earlier libraries rely on a snapshot that ends with its shard.
        v1::ScanMoment::Unspecified if one_cut => ScanMoment::PerShard,
        v1::ScanMoment::Unspecified | v1::ScanMoment::One => ScanMoment::One,
        v1::ScanMoment::OneUpToLimit => ScanMoment::OneUpToLimit,
        v1::ScanMoment::PerShard => ScanMoment::PerShard,
    })
}

pub fn decode_request_id(bytes: &[u8], make: &dyn Fn() -> RequestId) -> Result<RequestId> {
    if bytes.is_empty() { Ok(make()) } else { decode_given_request_id(bytes) }
}

pub fn decode_given_request_id(bytes: &[u8]) -> Result<RequestId> {
    let id = RequestId(sixteen("request_id", bytes)?);
    if !id.is_valid() {
        return Err(Error::invalid("request_id", "is not a UUID of version 7"));
    }
    Ok(id)
}

fn decode_read_kind(number: i32, freshness: Option<v1::Freshness>) -> Result<ReadKind> {
    use v1::freshness::Bound;
    let read = v1::ReadKind::try_from(number);
    let read = read.map_err(|_| Error::invalid("read", format!("{number} is not a valid ReadKind")))?;
    let bound = freshness.map(|freshness| required("freshness.bound", freshness.bound)).transpose()?;

    match (read, bound) {
        (v1::ReadKind::Follower, None) => Ok(ReadKind::Follower),
        (v1::ReadKind::Follower, Some(_)) => {
            Err(Error::invalid("freshness", "cannot be combined with READ_KIND_FOLLOWER"))
        }
        (_, None) => Ok(ReadKind::Linearizable),
        (_, Some(Bound::MaxStalenessMs(ms))) => Ok(ReadKind::MaxStaleness(Duration::from_millis(ms.into()))),
        (_, Some(Bound::After(after))) => Ok(ReadKind::After(Timestamp(after))),
        (_, Some(Bound::At(at))) => Ok(ReadKind::At(Timestamp(at))),
    }
}

fn decode_condition(v1::Condition { key, must }: v1::Condition, size: &mut Size) -> Result<Requirement> {
    use v1::condition::Must;

    // A condition on a range has an empty key, which the check for keys would reject.
    let key = match must {
        Some(Must::NoOtherKeys(_)) => key,
        Some(_) | None => size.key("conditions.key", key)?,
    };

    let condition = match required("conditions.must", must)? {
        Must::Version(version) => KeyCondition::Version { key, version: Timestamp(version) },
        Must::Value(value) => {
            KeyCondition::Value { value: size.value("conditions.value", &key, value)?, key }
        }
        Must::Exists(true) => KeyCondition::Exists { key },
        Must::AtLeast(bound) => KeyCondition::AtLeast { key, bound },
        Must::AtMost(bound) => KeyCondition::AtMost { key, bound },
        Must::Exists(false) => {
            let reason = "must be true; to require an absent key, use version 0";
            return Err(Error::invalid("conditions.exists", reason));
        }
        Must::NoOtherKeys(_) if !key.is_empty() => {
            return Err(Error::invalid(
                "conditions.key",
                "must be empty with no_other_keys, which has its own range",
            ));
        }
        Must::NoOtherKeys(range) => {
            let requirement = Requirement::NoOtherKeys(decode_range("conditions.no_other_keys", range)?);
            size.add(requirement.bytes())?;
            return Ok(requirement);
        }
    };
    Ok(Requirement::Key(condition))
}

fn decode_operation(operation: v1::Operation, size: &mut Size) -> Result<Mutation> {
    use v1::operation::Kind;
    match required("operations.kind", operation.kind)? {
        Kind::Put(put) => {
            let key = size.key("operations.put.key", put.key)?;
            let value = size.value("operations.put.value", &key, put.value)?;
            Ok(Mutation::Put { key, value })
        }
        Kind::PutWithTtl(put) => {
            let key = size.key("operations.put_with_ttl.key", put.key)?;
            let value = size.value("operations.put_with_ttl.value", &key, put.value)?;
            let ttl = decode_put_ttl(put.ttl_s, put.ttl_origin)?;
            Ok(Mutation::PutWithTtl { key, value, ttl })
        }
        Kind::Delete(delete) => {
            let key = size.key("operations.delete.key", delete.key)?;
            Ok(Mutation::Delete { key })
        }
        Kind::Add(add) => {
            let key = size.key("operations.add.key", add.key)?;
            Ok(Mutation::Add { key, amount: add.amount })
        }
        Kind::AddWithTtl(add) => {
            let key = size.key("operations.add_with_ttl.key", add.key)?;
            let zero_ttl_error = || Error::invalid("operations.add_with_ttl.ttl_s", "must be at least 1");
            let ttl = Ttl::from_seconds(add.ttl_s).ok_or_else(zero_ttl_error)?;
            Ok(Mutation::AddWithTtl { key, amount: add.amount, ttl })
        }
    }
}

fn check_each_key_once(operations: &[Mutation]) -> Result<()> {
    if operations.len() == 1 {
        return Ok(());
    }

    let mut seen = HashSet::with_capacity(operations.len());
    for (at, operation) in operations.iter().enumerate() {
        if !seen.insert(operation.key()) {
            let reason = format!("operation {at} changes the same key as an earlier operation");
            return Err(Error::invalid("operations", reason));
        }
    }
    Ok(())
}

fn unconditional_write(id: RequestId, operation: Mutation) -> Write {
    let kind = WriteKind::Keys { conditions: Vec::new(), operations: vec![operation] };
    Write { id, kind }
}

pub fn encode_get(get: Get, cluster: Option<ClusterId>) -> v1::GetRequest {
    v1::GetRequest {
        key: get.key,
        read: encode_read_kind(get.read),
        freshness: encode_freshness(get.read),
        cluster_id: cluster_bytes(cluster),
        keyspace: String::new(),
    }
}

pub fn encode_batch_get(batch: BatchGet, cluster: Option<ClusterId>) -> v1::BatchGetRequest {
    v1::BatchGetRequest {
        keys: batch.keys,
        delay_writes: batch.delays_writes,
        delay_id: batch.delay_id.map_or(0, NonZeroU64::get),
        read: encode_read_kind(batch.read),
        freshness: encode_freshness(batch.read),
        cluster_id: cluster_bytes(cluster),
        keyspace: String::new(),
    }
}

pub fn encode_scan(scan: Scan, cluster: Option<ClusterId>) -> v1::ScanRequest {
    let (as_of, border) = encode_snapshot(scan.snapshot);
    let moment = match scan.moment {
        ScanMoment::One => v1::ScanMoment::One,
        ScanMoment::OneUpToLimit => v1::ScanMoment::OneUpToLimit,
        ScanMoment::PerShard => v1::ScanMoment::PerShard,
    };
    v1::ScanRequest {
        range: Some(encode_range(scan.range)),
        prefix: Bytes::new(),
        limit: scan.keys_max.into(),
        reverse: scan.reverse,
        keys_only: scan.keys_only,
        read: encode_read_kind(scan.read),
        freshness: encode_freshness(scan.read),
        as_of,
        border,
        cluster_id: cluster_bytes(cluster),
        limit_bytes: scan.bytes_max.into(),
        one_cut: true,
        moment: moment.into(),
        skip_etcd: scan.skips_etcd,
        keyspace: String::new(),
        resume_key: Key::new(),
    }
}

/// The message of a write, for one of two calls.
#[derive(Debug, Clone, PartialEq)]
pub enum WriteOut {
    Keys(v1::WriteRequest),
    /// For `DeleteRange`.
    Range(v1::DeleteRangeRequest),
}

pub fn encode_write(write: Write, cluster: Option<ClusterId>) -> WriteOut {
    let request_id = sixteen_bytes(write.id.0);
    let cluster_id = cluster_bytes(cluster);

    let (conditions, operations) = match write.kind {
        WriteKind::Keys { conditions, operations } => {
            (conditions.into_iter().map(encode_condition).collect(), operations)
        }
        WriteKind::WithRanges { requirements, operations } => {
            (requirements.into_iter().map(encode_requirement).collect(), operations)
        }
        WriteKind::Range { range, limit } => {
            return WriteOut::Range(v1::DeleteRangeRequest {
                range: Some(encode_range(range)),
                limit,
                request_id,
                cluster_id,
                keyspace: String::new(),
                resume_key: Key::new(),
            });
        }
    };

    let operations = operations.into_iter().map(encode_operation).collect();
    WriteOut::Keys(v1::WriteRequest {
        conditions,
        operations,
        request_id,
        cluster_id,
        keyspace: String::new(),
    })
}

fn encode_read_kind(read: ReadKind) -> i32 {
    let kind = if read == ReadKind::Follower { v1::ReadKind::Follower } else { v1::ReadKind::Linearizable };
    kind.into()
}

fn encode_freshness(read: ReadKind) -> Option<v1::Freshness> {
    use v1::freshness::Bound;
    let bound = match read {
        ReadKind::Linearizable | ReadKind::Follower => return None,
        ReadKind::MaxStaleness(bound) => {
            Bound::MaxStalenessMs(u32::try_from(bound.as_millis()).unwrap_or(u32::MAX))
        }
        ReadKind::After(after) => Bound::After(after.0),
        ReadKind::At(at) => Bound::At(at.0),
    };
    Some(v1::Freshness { bound: Some(bound) })
}

fn encode_requirement(requirement: Requirement) -> v1::Condition {
    match requirement {
        Requirement::Key(condition) => encode_condition(condition),
        Requirement::NoOtherKeys(range) => v1::Condition {
            key: Key::new(),
            must: Some(v1::condition::Must::NoOtherKeys(encode_range(range))),
        },
    }
}

/// The bounds for the stored number, if its sum with `amount` must be within `bounds`.
pub fn stored_bounds(bounds: Bounds, amount: i64) -> Result<Bounds> {
    bounds.before_adding(amount).map_err(|reason| Error::invalid("bounds", reason.to_string()))
}

pub fn encode_condition(condition: KeyCondition) -> v1::Condition {
    use v1::condition::Must;
    let (key, must) = match condition {
        KeyCondition::Version { key, version } => (key, Must::Version(version.0)),
        KeyCondition::Value { key, value } => (key, Must::Value(value)),
        KeyCondition::Exists { key } => (key, Must::Exists(true)),
        KeyCondition::AtLeast { key, bound } => (key, Must::AtLeast(bound)),
        KeyCondition::AtMost { key, bound } => (key, Must::AtMost(bound)),
    };
    v1::Condition { key, must: Some(must) }
}

fn encode_operation(operation: Mutation) -> v1::Operation {
    use v1::operation;
    let kind = match operation {
        Mutation::Put { key, value } => operation::Kind::Put(operation::Put { key, value }),
        Mutation::PutWithTtl { key, value, ttl } => operation::Kind::PutWithTtl(operation::PutWithTtl {
            key,
            value,
            ttl_s: ttl.shortened().seconds(),
            ttl_origin: encode_origin(ttl),
        }),
        Mutation::Delete { key } => operation::Kind::Delete(operation::Delete { key }),
        Mutation::Add { key, amount } => operation::Kind::Add(operation::Add { key, amount }),
        Mutation::AddWithTtl { key, amount, ttl } => {
            operation::Kind::AddWithTtl(operation::AddWithTtl { key, amount, ttl_s: ttl.seconds() })
        }
    };
    v1::Operation { kind: Some(kind) }
}

pub(super) fn encode_snapshot(snapshot: Option<ConsistentSnapshot>) -> (u64, Bytes) {
    match snapshot {
        Some(snapshot) => (snapshot.as_of.0, snapshot.border.unwrap_or_default()),
        None => (0, Bytes::new()),
    }
}

/// The snapshot to continue. A border requires a timestamp. Each argument comes with its field name, for errors.
pub(super) fn decode_snapshot(
    (as_of_field, as_of): (&str, u64),
    (border_field, border): (&str, Bytes),
) -> Result<Option<ConsistentSnapshot>> {
    at_most(border_field, "bytes", border.len(), KEY_BYTES_MAX + 1)?;

    let border = if border.is_empty() { None } else { Some(border) };
    match (as_of, border) {
        (0, None) => Ok(None),
        (0, Some(_)) => Err(Error::invalid(border_field, format!("requires {as_of_field}"))),
        (as_of, border) => Ok(Some(ConsistentSnapshot { as_of: Timestamp(as_of), border })),
    }
}
