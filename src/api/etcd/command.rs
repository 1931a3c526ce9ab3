//! Evaluates any request that the writer orders, and makes the native write for it. Pure.

use quorate_base::types::key::REQUEST_BYTES_MAX;
use quorate_base::types::request::{KeyCondition, Mutation, WriteKind};
use quorate_base::types::{Key, Timestamp, Value};

use crate::etcd::names::{Change, Lease};
use crate::etcd::overlay::StoredChange;
use crate::etcd::txn::{Changes, Evaluation, Failure, History, put_bytes};
use crate::etcd::{leases, names, txn};
use crate::wire::proto::etcd::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, LeaseKeepAliveRequest, LeaseKeepAliveResponse,
    LeaseTimeToLiveRequest, LeaseTimeToLiveResponse,
};
use crate::wire::request::{EtcdCommand, EtcdRefusal, EtcdResponse};

/// Bytes of the conditions and of the prefixes of all keys in a native write.
const WRITE_RESERVE_BYTES: usize = 128 * 1024;

/// What a command does.
#[derive(Debug)]
pub struct Evaluated {
    /// The response, which is true once the changes are committed.
    pub response: EtcdResponse,
    pub changes: Changes,
    /// What is left, if the command needs another revision.
    pub rest: Option<EtcdCommand>,
}

/// Evaluates a command on a state and its newest revision.
pub fn evaluate(state: &impl History, revision: i64, command: &EtcdCommand) -> Result<Evaluated, Failure> {
    let mut evaluation = Evaluation::new(state, revision);
    let mut rest = None;
    let response = match command {
        EtcdCommand::Put(put) => EtcdResponse::Put(evaluation.put(put)?),
        EtcdCommand::DeleteRange(delete) => {
            let (response, next) = evaluation.delete_range(delete)?;
            rest = next.map(|key| EtcdCommand::DeleteRange(DeleteRangeRequest { key, ..delete.clone() }));
            EtcdResponse::DeleteRange(response)
        }
        EtcdCommand::Txn(txn) => EtcdResponse::Txn(evaluation.txn(txn)?),
        EtcdCommand::Compact(compact) => EtcdResponse::Compact(compaction(&mut evaluation, compact)?),
        EtcdCommand::LeaseGrant(grant) => EtcdResponse::LeaseGrant(leases::grant(&mut evaluation, grant)?),
        EtcdCommand::LeaseRevoke(revoke) => {
            let (response, has_more) = leases::revoke(&mut evaluation, revoke)?;
            rest = has_more.then(|| command.clone());
            EtcdResponse::LeaseRevoke(response)
        }
        EtcdCommand::LeaseKeepAlive(renewal) => {
            EtcdResponse::LeaseKeepAlive(keep_alive(&evaluation, renewal)?)
        }
        EtcdCommand::LeaseTimeToLive(query) => {
            EtcdResponse::LeaseTimeToLive(time_to_live(&evaluation, query)?)
        }
    };
    Ok(Evaluated { response, changes: evaluation.changes, rest })
}

/// The length of the values that a command can store.
pub fn value_bytes(command: &EtcdCommand) -> usize {
    match command {
        EtcdCommand::Put(put) => put.value.len(),
        EtcdCommand::Txn(request) => put_bytes(request),
        EtcdCommand::DeleteRange(_)
        | EtcdCommand::Compact(_)
        | EtcdCommand::LeaseGrant(_)
        | EtcdCommand::LeaseRevoke(_)
        | EtcdCommand::LeaseKeepAlive(_)
        | EtcdCommand::LeaseTimeToLive(_) => 0,
    }
}

/// Whether the evaluation may take long, because it reads ranges.
pub fn may_take_long(command: &EtcdCommand) -> bool {
    match command {
        EtcdCommand::DeleteRange(delete) => !delete.range_end.is_empty(),
        EtcdCommand::Txn(txn) => txn::reads_ranges(txn),
        EtcdCommand::LeaseRevoke(_) => true,
        EtcdCommand::LeaseTimeToLive(query) => query.keys,
        EtcdCommand::Put(_)
        | EtcdCommand::Compact(_)
        | EtcdCommand::LeaseGrant(_)
        | EtcdCommand::LeaseKeepAlive(_) => false,
    }
}

/// The records that the evaluation may read one by one, except those of a lease that ends.
pub fn single_records(command: &EtcdCommand) -> Vec<Key> {
    match command {
        EtcdCommand::Put(put) => vec![names::record(&put.key)],
        EtcdCommand::DeleteRange(delete) => vec![names::record(&delete.key)],
        EtcdCommand::Txn(txn) => txn::named_keys(txn).into_iter().map(|key| names::record(key)).collect(),
        EtcdCommand::Compact(_)
        | EtcdCommand::LeaseGrant(_)
        | EtcdCommand::LeaseRevoke(_)
        | EtcdCommand::LeaseKeepAlive(_)
        | EtcdCommand::LeaseTimeToLive(_) => Vec::new(),
    }
}

fn compaction<V: History>(
    evaluation: &mut Evaluation<'_, V>,
    request: &CompactionRequest,
) -> Result<CompactionResponse, Failure> {
    if request.revision <= evaluation.compacted()? {
        return Err(EtcdRefusal::Compacted.into());
    }
    if request.revision > evaluation.current_revision() {
        return Err(EtcdRefusal::FutureRevision.into());
    }
    evaluation.set(names::compacted(), Some(names::encode(&request.revision)));
    Ok(CompactionResponse { header: evaluation.header() })
}

fn lease<V: History>(evaluation: &Evaluation<'_, V>, id: i64) -> Result<Option<Lease>, Failure> {
    let stored = evaluation.stored(&names::lease(id))?;
    let lease = stored.map(|bytes| names::decode::<Lease>("a lease", &bytes)).transpose()?;
    Ok(lease.filter(|lease| !lease.is_ending))
}

/// The time to live is 0 if there is no such lease. Whether the lease still has time is known by the writer.
fn keep_alive<V: History>(
    evaluation: &Evaluation<'_, V>,
    request: &LeaseKeepAliveRequest,
) -> Result<LeaseKeepAliveResponse, Failure> {
    let ttl = lease(evaluation, request.id)?.map_or(0, |lease| lease.ttl_s);
    Ok(LeaseKeepAliveResponse { header: evaluation.header(), id: request.id, ttl })
}

/// The writer adds the remaining time.
fn time_to_live<V: History>(
    evaluation: &Evaluation<'_, V>,
    request: &LeaseTimeToLiveRequest,
) -> Result<LeaseTimeToLiveResponse, Failure> {
    let header = evaluation.header();
    let Some(lease) = lease(evaluation, request.id)? else {
        return Ok(LeaseTimeToLiveResponse { header, id: request.id, ttl: -1, ..Default::default() });
    };
    let keys = match request.keys {
        true => evaluation.scan(&names::attachments(request.id), usize::MAX)?.items,
        false => Vec::new(),
    };
    let keys = keys.iter().filter_map(|(stored, _)| names::attached_key(stored)).collect();
    Ok(LeaseTimeToLiveResponse { header, id: request.id, ttl: lease.ttl_s, granted_ttl: lease.ttl_s, keys })
}

/// The native write for some changes: its content, and the keys that it changes, all without the prefix of the keyspace.
/// The writer holds `token`, and `revision` is the newest one before the changes.
pub fn native_write(
    changes: Changes,
    token: Timestamp,
    revision: i64,
) -> Result<(WriteKind, Vec<StoredChange>), EtcdRefusal> {
    let Changes { stored, listed, .. } = changes;
    // The list comes first: a repeated write is found by the version of its first key.
    let list = (!listed.is_empty()).then(|| list(revision + 1, &listed));
    let changed: Vec<_> = list.into_iter().chain(stored.into_changes()).collect();
    let bytes = changed.iter().map(|(key, value)| key.len() + value.as_ref().map_or(0, Value::len));
    if bytes.sum::<usize>() > REQUEST_BYTES_MAX - WRITE_RESERVE_BYTES {
        return Err(EtcdRefusal::TooLarge);
    }
    if changed.len() > txn::CHANGES_MAX + 1 {
        return Err(EtcdRefusal::TooManyOperations);
    }
    let operations = changed.iter().cloned().map(|(key, value)| match value {
        Some(value) => Mutation::Put { key, value },
        None => Mutation::Delete { key },
    });
    let conditions = vec![
        KeyCondition::Version { key: names::token(), version: token },
        KeyCondition::Exists { key: names::revision(revision) },
    ];
    Ok((WriteKind::Keys { conditions, operations: operations.collect() }, changed))
}

pub fn list(revision: i64, listed: &[Change]) -> StoredChange {
    (names::revision(revision), Some(names::encode(&listed)))
}
