//! Requests of the etcd API between nodes, and the answers of a node without keys.

use quorate::types::{KeyRange, RequestId};
use quorate::wire::proto::etcd;
use quorate::wire::request::{
    EtcdAnswer, EtcdCommand, EtcdRefusal, EtcdRequest, EtcdResponse, InternalRequest, Request,
};

/// One request of each kind, and one that is refused.
pub(super) fn requests() -> Vec<Request> {
    let put = |key: &'static str| {
        EtcdCommand::Put(etcd::PutRequest { key: key.into(), value: "v".into(), ..Default::default() })
    };
    let commands = [
        put("k"),
        put(""),
        EtcdCommand::DeleteRange(etcd::DeleteRangeRequest { key: "k".into(), ..Default::default() }),
        EtcdCommand::Txn(etcd::TxnRequest::default()),
        EtcdCommand::Compact(etcd::CompactionRequest { revision: 7, physical: true }),
        EtcdCommand::LeaseGrant(etcd::LeaseGrantRequest { ttl: 5, id: 6 }),
        EtcdCommand::LeaseRevoke(etcd::LeaseRevokeRequest { id: 6 }),
        EtcdCommand::LeaseKeepAlive(etcd::LeaseKeepAliveRequest { id: 6 }),
        EtcdCommand::LeaseTimeToLive(etcd::LeaseTimeToLiveRequest { id: 6, keys: true }),
    ];
    let id = RequestId::new(1, [2; 10]);
    let foreign = vec![KeyRange::of_prefix(b"a"), KeyRange { start: "c".into(), end: None }];
    let in_keyspace = |name: &str, command| EtcdRequest {
        id,
        keyspace: name.parse().unwrap(),
        command,
        foreign: foreign.clone(),
    };
    let of_tenant = in_keyspace("acme", put("k"));
    let requests = commands.into_iter().map(|command| in_keyspace("etcd", command)).chain([of_tenant]);
    requests.map(Box::new).map(InternalRequest::Etcd).map(Request::Internal).collect()
}

pub(super) fn answer(request: EtcdRequest) -> EtcdAnswer {
    let header = Some(etcd::ResponseHeader { revision: 8, ..Default::default() });
    Ok(match request.command {
        EtcdCommand::Put(put) if put.key.is_empty() => return Err(EtcdRefusal::KeyMissing),
        EtcdCommand::Put(_) => EtcdResponse::Put(etcd::PutResponse { header, prev_kv: None }),
        EtcdCommand::DeleteRange(_) => {
            EtcdResponse::DeleteRange(etcd::DeleteRangeResponse { header, ..Default::default() })
        }
        EtcdCommand::Txn(_) => EtcdResponse::Txn(etcd::TxnResponse { header, ..Default::default() }),
        EtcdCommand::Compact(_) => EtcdResponse::Compact(etcd::CompactionResponse { header }),
        EtcdCommand::LeaseGrant(grant) => EtcdResponse::LeaseGrant(etcd::LeaseGrantResponse {
            header,
            id: grant.id,
            ttl: grant.ttl,
            ..Default::default()
        }),
        EtcdCommand::LeaseRevoke(_) => EtcdResponse::LeaseRevoke(etcd::LeaseRevokeResponse { header }),
        EtcdCommand::LeaseKeepAlive(renewal) => {
            EtcdResponse::LeaseKeepAlive(etcd::LeaseKeepAliveResponse { header, id: renewal.id, ttl: 5 })
        }
        EtcdCommand::LeaseTimeToLive(query) => EtcdResponse::LeaseTimeToLive(etcd::LeaseTimeToLiveResponse {
            header,
            id: query.id,
            keys: vec!["k".into()],
            ..Default::default()
        }),
    })
}
