//! Converts the responses of `kv.proto`. Pure.

use std::time::Duration;

use bytes::Bytes;

use quorate_base::types::request::{Answered, KeyValue, QueueTime, StoredValue, Versioned, WriteAnswer};
use quorate_base::types::{ReplicaId, RequestId, ShardId, Timestamp, Ttl};

use crate::error::{Error, Result};
use crate::wire::convert::kv::requests::{decode_resume, decode_snapshot, encode_snapshot};
use crate::wire::convert::kv::ttl::{decode_stored_ttl, encode_origin};
use crate::wire::convert::{decode_range, encode_range, required, sixteen_bytes};
use crate::wire::proto::v1;
use crate::wire::request::{Page, Unordered};

/// Maximum size of the values in a BatchGet response. The whole message stays below 4 MiB, the default limit
/// of gRPC clients.
pub const BATCH_ANSWER_BYTES_MAX: usize = 4 * 1024 * 1024 - 64 * 1024;

pub fn encode_get_response((found, answered): (Option<StoredValue>, Answered)) -> v1::GetResponse {
    let found = found.map(|found| encode_versioned(found, answered.timestamp));
    v1::GetResponse { found, answered: Some(encode_answered(answered, None)) }
}

/// Fails if the values are too large for one response.
pub fn encode_batch_get_response(
    (found, answered): (Vec<Option<StoredValue>>, Vec<Answered>),
) -> Result<v1::BatchGetResponse> {
    check_batch_answer(found.iter().flatten().map(|versioned| versioned.value.len()).sum())?;

    // Each shard reports its own time. The remaining times to live count from the latest one.
    let now = answered.iter().map(|answered| answered.timestamp).max().unwrap_or_default();
    let items =
        found.into_iter().map(|found| v1::BatchGetItem { found: found.map(|it| encode_versioned(it, now)) });
    let answered = answered.into_iter().map(|answered| encode_answered(answered, None));
    Ok(v1::BatchGetResponse { items: items.collect(), answered: answered.collect() })
}

/// Fails if one answer to a batch read cannot have so many bytes of values.
pub fn check_batch_answer(bytes: usize) -> Result<()> {
    if bytes <= BATCH_ANSWER_BYTES_MAX {
        return Ok(());
    }

    let reason =
        format!("{bytes} bytes of values exceed the limit of {BATCH_ANSWER_BYTES_MAX}; request fewer keys");
    Err(Error::invalid("keys", reason))
}

pub fn encode_scan_page(page: Page) -> v1::ScanResponse {
    let (resume_as_of, resume_border) = encode_snapshot(page.rest_snapshot);
    let items = page.items.into_iter().map(|item| v1::KeyValue {
        ttl_s: page.ttls.get(&item.key).map_or(0, |ttl| ttl.seconds()),
        ttl_origin: page.ttls.get(&item.key).copied().and_then(encode_origin),
        key: item.key,
        value: item.versioned.value,
        version: item.versioned.version.0,
    });

    v1::ScanResponse {
        unordered: page.unordered.is_some(),
        resume_key: page.unordered.and_then(|it| it.resume).unwrap_or_default(),
        items: items.collect(),
        resume: page.rest.map(encode_range),
        as_of: page.as_of.0,
        resume_as_of,
        resume_border,
        answered: Some(encode_answered(page.answered, None)),
    }
}

/// The response to a Put. Like the next two functions, it fails if a condition failed: these calls have none.
pub fn encode_put_response(
    outcome: WriteAnswer,
    answered: Answered,
    id: RequestId,
) -> Result<v1::PutResponse> {
    let WriteAnswer::Done { version, .. } = outcome else {
        return Err(unexpected_condition_failure());
    };
    Ok(v1::PutResponse { version: version.0, answered: Some(encode_answered(answered, Some(id))) })
}

pub fn encode_delete_response(
    outcome: WriteAnswer,
    answered: Answered,
    id: RequestId,
) -> Result<v1::DeleteResponse> {
    let WriteAnswer::Done { version, deleted, .. } = outcome else {
        return Err(unexpected_condition_failure());
    };
    Ok(v1::DeleteResponse {
        version: version.0,
        deleted: deleted > 0,
        answered: Some(encode_answered(answered, Some(id))),
    })
}

pub fn encode_delete_range_response(
    outcome: WriteAnswer,
    answered: Answered,
    id: RequestId,
) -> Result<v1::DeleteRangeResponse> {
    let WriteAnswer::Done { version, deleted, resume, .. } = outcome else {
        return Err(unexpected_condition_failure());
    };
    Ok(v1::DeleteRangeResponse {
        version: version.0,
        deleted,
        resume_key: resume.unwrap_or_default(),
        answered: Some(encode_answered(answered, Some(id))),
    })
}

pub fn encode_write_response(outcome: WriteAnswer, answered: Answered, id: RequestId) -> v1::WriteResponse {
    use v1::write_response::{ConditionFailed, Done, Outcome};
    let mut waited_us = 0;
    let outcome = match outcome {
        WriteAnswer::Done { version, deleted, numbers, waited, .. } => {
            waited_us = u64::try_from(waited.0.as_micros()).unwrap_or(u64::MAX);
            Outcome::Done(Done { version: version.0, deleted, numbers })
        }
        WriteAnswer::ConditionFailed { condition, actual } => {
            Outcome::ConditionFailed(ConditionFailed { condition, actual: actual.0 })
        }
    };
    let answered = Some(encode_answered(answered, Some(id)));
    v1::WriteResponse { outcome: Some(outcome), answered, waited_us }
}

fn unexpected_condition_failure() -> Error {
    Error::Internal("a condition of a write without conditions has failed".to_owned())
}

fn encode_versioned(stored: StoredValue, now: Timestamp) -> v1::Versioned {
    v1::Versioned {
        ttl_s: stored.ttl.map_or(0, Ttl::seconds),
        ttl_origin: stored.ttl.and_then(encode_origin),
        ttl_left_ms: stored.time_left(now).map_or(0, |left| left.as_millis() as u64),
        version: stored.version.0,
        value: stored.value,
    }
}

fn encode_answered(answered: Answered, id: Option<RequestId>) -> v1::Answered {
    let role = if answered.leader { v1::Role::Leader } else { v1::Role::Follower };
    v1::Answered {
        shard: answered.shard.0,
        replica: answered.replica.0,
        role: role.into(),
        timestamp: answered.timestamp.0,
        as_of: answered.as_of.0,
        request_id: id.map_or_else(Bytes::new, |id| sixteen_bytes(id.0)),
    }
}

pub fn decode_get_response(response: v1::GetResponse) -> Result<(Option<StoredValue>, Answered)> {
    let answered = decode_answered(response.answered)?;
    Ok((response.found.map(decode_versioned), answered))
}

pub fn decode_batch_get_response(
    response: v1::BatchGetResponse,
    requested: usize,
) -> Result<(Vec<Option<StoredValue>>, Vec<Answered>)> {
    if response.items.len() != requested {
        let reason = format!("{} items for {requested} keys", response.items.len());
        return Err(Error::invalid("items", reason));
    }

    let answered = response.answered.into_iter().map(|answered| decode_answered(Some(answered)));
    let found = response.items.into_iter().map(|item| item.found.map(decode_versioned));
    Ok((found.collect(), answered.collect::<Result<_>>()?))
}

pub fn decode_scan_page(response: v1::ScanResponse) -> Result<Page> {
    let ttl_of = |item: &v1::KeyValue| {
        decode_stored_ttl(item.ttl_s, item.ttl_origin).map(|ttl| (item.key.clone(), ttl))
    };
    let ttls = response.items.iter().filter_map(ttl_of).collect();
    let items = response.items.into_iter().map(|item| KeyValue {
        key: item.key,
        versioned: Versioned { value: item.value, version: Timestamp(item.version) },
    });

    let rest = response.resume.map(|range| decode_range("resume", range));
    let resume = decode_resume(&response.resume_key)?;
    let snapshot =
        decode_snapshot(("resume_as_of", response.resume_as_of), ("resume_border", response.resume_border))?;

    Ok(Page {
        unordered: if response.unordered { Some(Unordered { resume }) } else { None },
        items: items.collect(),
        ttls,
        rest: rest.transpose()?,
        as_of: Timestamp(response.as_of),
        rest_snapshot: snapshot,
        answered: decode_answered(response.answered)?,
    })
}

pub fn decode_delete_range_response(response: v1::DeleteRangeResponse) -> Result<(WriteAnswer, Answered)> {
    let resume = if response.resume_key.is_empty() { None } else { Some(response.resume_key) };
    let outcome = WriteAnswer::done(Timestamp(response.version), response.deleted, resume);
    Ok((outcome, decode_answered(response.answered)?))
}

pub fn decode_write_response(response: v1::WriteResponse) -> Result<(WriteAnswer, Answered)> {
    use v1::write_response::{Done, Outcome};
    let outcome = match required("outcome", response.outcome)? {
        Outcome::Done(Done { version, deleted, numbers }) => {
            let waited = QueueTime(Duration::from_micros(response.waited_us));
            WriteAnswer::Done { version: Timestamp(version), deleted, resume: None, numbers, waited }
        }
        Outcome::ConditionFailed(failed) => {
            WriteAnswer::ConditionFailed { condition: failed.condition, actual: Timestamp(failed.actual) }
        }
    };
    Ok((outcome, decode_answered(response.answered)?))
}

fn decode_versioned(versioned: v1::Versioned) -> StoredValue {
    let v1::Versioned { value, version, ttl_s, ttl_origin, ttl_left_ms: _ } = versioned;
    StoredValue::new(Versioned { value, version: Timestamp(version) }, decode_stored_ttl(ttl_s, ttl_origin))
}

fn decode_answered(answered: Option<v1::Answered>) -> Result<Answered> {
    let answered = required("answered", answered)?;
    Ok(Answered {
        shard: ShardId(answered.shard),
        replica: ReplicaId(answered.replica),
        leader: answered.role() == v1::Role::Leader,
        timestamp: Timestamp(answered.timestamp),
        as_of: Timestamp(answered.as_of),
    })
}
