//! The keys that a request changes, without its values. Pure.

use std::fmt;

use quorate_api::etcd::names::requested_range;
use quorate_api::wire::proto::etcd::request_op::Request as Operation;
use quorate_api::wire::proto::etcd::response_op::Response as Answer;
use quorate_api::wire::proto::etcd::{DeleteRangeRequest, RequestOp, TxnRequest, TxnResponse};
use quorate_api::wire::request::{EtcdCommand, EtcdResponse};
use quorate_base::types::KeyRange;
use quorate_base::types::request::{Mutation, Write, WriteKind};

/// One operation of a write.
pub(super) struct Target {
    pub(super) verb: &'static str,
    pub(super) keys: KeyRange,
}

impl Target {
    fn of_key(verb: &'static str, key: &[u8]) -> Target {
        Target { verb, keys: KeyRange::of_key(key) }
    }

    fn of_deletion(delete: &DeleteRangeRequest) -> Target {
        Target { verb: "delete", keys: requested_range(&delete.key, &delete.range_end) }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Target { verb, keys } = self;
        if !keys.is_of_key() {
            return write!(f, "{verb} {keys}");
        }
        match std::str::from_utf8(&keys.start) {
            Ok(text) => write!(f, "{verb} '{}'", text.escape_debug()),
            Err(_) => write!(f, "{verb} '{}'", keys.start.escape_ascii()),
        }
    }
}

pub(super) fn of_write(write: &Write) -> Vec<Target> {
    if let WriteKind::Range { range, .. } = &write.kind {
        return vec![Target { verb: "delete", keys: range.clone() }];
    }
    let verb = |operation: &Mutation| match operation {
        Mutation::Put { .. } | Mutation::PutWithTtl { .. } => "put",
        Mutation::Delete { .. } => "delete",
        Mutation::Add { .. } | Mutation::AddWithTtl { .. } => "add",
    };
    write.operations().iter().map(|operation| Target::of_key(verb(operation), operation.key())).collect()
}

/// Without a response, a transaction has the operations of both branches.
pub(super) fn of_etcd(command: &EtcdCommand, response: Option<&EtcdResponse>) -> Vec<Target> {
    match (command, response) {
        (EtcdCommand::Put(put), _) => vec![Target::of_key("put", &put.key)],
        (EtcdCommand::DeleteRange(delete), _) => vec![Target::of_deletion(delete)],
        (EtcdCommand::Txn(txn), Some(EtcdResponse::Txn(response))) => of_txn(txn, Some(response)),
        (EtcdCommand::Txn(txn), _) => of_txn(txn, None),
        (
            EtcdCommand::Compact(_)
            | EtcdCommand::LeaseGrant(_)
            | EtcdCommand::LeaseRevoke(_)
            | EtcdCommand::LeaseKeepAlive(_)
            | EtcdCommand::LeaseTimeToLive(_),
            _,
        ) => Vec::new(),
    }
}

/// The revision of a response whose command has targets.
pub(super) fn revision_of(response: &EtcdResponse) -> Option<i64> {
    let header = match response {
        EtcdResponse::Put(response) => response.header,
        EtcdResponse::DeleteRange(response) => response.header,
        EtcdResponse::Txn(response) => response.header,
        EtcdResponse::Compact(_)
        | EtcdResponse::LeaseGrant(_)
        | EtcdResponse::LeaseRevoke(_)
        | EtcdResponse::LeaseKeepAlive(_)
        | EtcdResponse::LeaseTimeToLive(_) => None,
    };
    header.map(|header| header.revision)
}

fn of_txn(txn: &TxnRequest, response: Option<&TxnResponse>) -> Vec<Target> {
    let Some(response) = response else {
        return txn
            .success
            .iter()
            .chain(&txn.failure)
            .flat_map(|operation| of_operation(operation, None))
            .collect();
    };
    let taken = if response.succeeded { &txn.success } else { &txn.failure };
    let answered = taken.iter().zip(&response.responses);
    answered.flat_map(|(operation, answer)| of_operation(operation, answer.response.as_ref())).collect()
}

fn of_operation(operation: &RequestOp, answer: Option<&Answer>) -> Vec<Target> {
    match (&operation.request, answer) {
        (Some(Operation::RequestPut(put)), _) => vec![Target::of_key("put", &put.key)],
        (Some(Operation::RequestDeleteRange(delete)), _) => vec![Target::of_deletion(delete)],
        (Some(Operation::RequestTxn(inner)), Some(Answer::ResponseTxn(done))) => of_txn(inner, Some(done)),
        (Some(Operation::RequestTxn(inner)), _) => of_txn(inner, None),
        (Some(Operation::RequestRange(_)) | None, _) => Vec::new(),
    }
}
