//! Decodes arbitrary bytes as every kind of message, for tests with damaged messages. Pure.

use bytes::Bytes;
use prost::Message;

use quorate_base::types::RequestId;

use crate::wire::batch::{Encoded, EncodedRequest, RequestBatch};
use crate::wire::convert::{
    access, admin, cluster, etcd, history, inspection, kv, placement, recovery, transport,
};
use crate::wire::etcd_json::JsonMethod;
use crate::wire::proto::v1;
use crate::wire::proto::v1::append_frame::Body;
use crate::wire::{codec, status};

/// Decodes the bytes as one kind of message. Returns whether they are valid.
type Reader = fn(Bytes) -> bool;

fn read<M: Message + Default + 'static, T>(
    bytes: Bytes,
    convert: impl FnOnce(M) -> crate::error::Result<T>,
) -> bool {
    codec::decode::<M>(bytes).is_ok_and(|message| convert(message).is_ok())
}

/// Decodes the bytes with all readers.
fn any(readers: &[Reader], bytes: &[u8]) -> bool {
    let bytes = Bytes::copy_from_slice(bytes);
    let valid = readers.iter().filter(|reader| reader(bytes.clone()));
    valid.count() > 0
}

const ID: RequestId = RequestId([0; 16]);

const KV: &[Reader] = &[
    |bytes| read(bytes, kv::decode_get),
    |bytes| read(bytes, kv::decode_batch_get),
    |bytes| read(bytes, |message: v1::PutRequest| kv::decode_request_id(&message.request_id, &|| ID)),
    |bytes| read(bytes, |message: v1::PutRequest| kv::decode_put(message, ID)),
    |bytes| read(bytes, |message: v1::DeleteRequest| kv::decode_delete(message, ID)),
    |bytes| read(bytes, |message: v1::DeleteRangeRequest| kv::decode_delete_range(message, ID)),
    |bytes| read(bytes, |message: v1::WriteRequest| kv::decode_write(message, ID)),
    |bytes| read(bytes, kv::decode_scan),
    |bytes| read(bytes, kv::decode_get_response),
    |bytes| read(bytes, |message| kv::decode_batch_get_response(message, 2)),
    |bytes| read(bytes, kv::decode_scan_page),
    |bytes| read(bytes, kv::decode_delete_range_response),
    |bytes| read(bytes, kv::decode_write_response),
    |bytes| read(bytes, kv::decode_watch_shard),
    |bytes| read(bytes, kv::decode_watch_shard_response),
    |bytes| read(bytes, kv::decode_key_history),
    |bytes| read(bytes, kv::decode_check_ranges),
    |bytes| read(bytes, kv::decode_watch),
];

const CLUSTER: &[Reader] = &[
    |bytes| read(bytes, cluster::status_request_of),
    |bytes| read(bytes, cluster::status_of),
    |bytes| read(bytes, cluster::transfer_of),
    |bytes| read(bytes, cluster::split_of),
    |bytes| read(bytes, cluster::split_done_of),
    |bytes| read(bytes, cluster::add_replica_of),
    |bytes| read(bytes, cluster::remove_replica_of),
    |bytes| read(bytes, |message| cluster::changed_of(Some(message))),
    |bytes| read(bytes, cluster::raise_of),
    |bytes| read(bytes, cluster::raised_of),
    |bytes| read(bytes, cluster::changes_request_of),
    |bytes| read(bytes, cluster::changes_of),
    |bytes| read(bytes, recovery::request_of),
    |bytes| read(bytes, recovery::report_of),
];

const ADMIN: &[Reader] = &[
    |bytes| read(bytes, admin::overview_query_of),
    |bytes| read(bytes, admin::overview_of),
    |bytes| read(bytes, admin::explain_of),
    |bytes| read(bytes, admin::explained_of),
    |bytes| read(bytes, admin::arrangement_of),
    |bytes| read(bytes, admin::list_keyspaces_of),
    |bytes| read(bytes, admin::list_usage_of),
    |bytes| read(bytes, admin::keyspaces_of),
    |bytes| read(bytes, inspection::query_of),
    |bytes| read(bytes, inspection::inspection_of),
    |bytes| read(bytes, access::list_access_of),
    |bytes| read(bytes, access::access_of),
    |bytes| read(bytes, access::copy_request_of),
    |bytes| read(bytes, access::copy_of),
];

const PLACEMENT: &[Reader] = &[
    |bytes| read(bytes, placement::command_of),
    |bytes| read(bytes, placement::answer_of),
    |bytes| read(bytes, placement::report_of),
    |bytes| read(bytes, placement::report_reply_of),
    |bytes| read(bytes, placement::join_of),
    |bytes| read(bytes, placement::joined_of),
    |bytes| read(bytes, placement::locate_of),
    |bytes| read(bytes, placement::located_of),
    |bytes| read(bytes, |message| placement::watch_of(&message)),
    |bytes| read(bytes, placement::routes_of),
];

const TRANSPORT: &[Reader] = &[
    |bytes| read(bytes, transport::append_of),
    |bytes| read(bytes, transport::appended_of),
    |bytes| read(bytes, transport::vote_request_of),
    |bytes| read(bytes, transport::voted_of),
    |bytes| read(bytes, transport::become_leader_of),
    |bytes| read(bytes, transport::header_of),
    |bytes| read(bytes, transport::form_of),
    |bytes| read(bytes, transport::formed_of),
    |bytes| read(bytes, transport::create_replica_of),
    |bytes| read(bytes, transport::created_of),
    |bytes| read(bytes, |message| Ok(transport::membership_of(message))),
    |bytes| read(bytes, transport::standing_of),
    |bytes| read(bytes, |message| Ok(transport::left_of(message))),
    |bytes| read(bytes, transport::check_of),
    |bytes| read(bytes, transport::checked_of),
    |bytes| read(bytes, history::query_of),
    |bytes| read(bytes, history::part_of),
    |bytes| read(bytes, recovery::probed_of),
    |bytes| read(bytes, recovery::survey_of),
    |bytes| read(bytes, recovery::step_of),
    |bytes| read(bytes, |message: v1::AppendRequest| frames_of(message.frames)),
    |bytes| read(bytes, |message: v1::AppendResponse| frames_of(message.frames)),
    |bytes| read(bytes, |message: v1::SnapshotRequest| Ok(message)),
    |bytes| read(bytes, |message: v1::ForwardRequest| Ok(message)),
    |bytes| read(bytes, |message: v1::ForwardResponse| Ok(message)),
    |bytes| read(bytes, etcd::request_of),
    |bytes| read(bytes, |message| etcd::answer_of(message, etcd::EtcdKind::Txn)),
];

const ERRORS: &[Reader] = &[
    |bytes| v1::ErrorDetail::decode(bytes).is_ok_and(|detail| status::from_detail(detail).is_some()),
    |bytes| {
        let status = tonic::Status::with_details(tonic::Code::Internal, "", bytes);
        status::request_of(&status);
        status::from_status(&status).is_some()
    },
];

/// Decodes a message of `Kv`.
pub fn kv(bytes: &[u8]) -> bool {
    any(KV, bytes)
}

/// Decodes a message of the stream `Kv.Requests`, with each of its requests.
pub fn stream(bytes: &[u8]) -> bool {
    let is_valid =
        |request: Bytes| match EncodedRequest::decode(request).ok().and_then(|request| request.kind) {
            Some(
                Encoded::Get(call)
                | Encoded::BatchGet(call)
                | Encoded::Put(call)
                | Encoded::Delete(call)
                | Encoded::Write(call)
                | Encoded::Follow(call),
            ) => kv(&call),
            Some(Encoded::Cancel(_)) => true,
            None => false,
        };
    codec::decode::<RequestBatch>(Bytes::copy_from_slice(bytes))
        .is_ok_and(|batch| batch.requests.into_iter().all(is_valid))
}

/// Decodes a message of `Cluster`.
pub fn cluster(bytes: &[u8]) -> bool {
    any(CLUSTER, bytes)
}

/// Decodes a message of `Administration`.
pub fn admin(bytes: &[u8]) -> bool {
    any(ADMIN, bytes)
}

/// Decodes a message of `Placement`, or a message for placement in `Transport`.
pub fn placement(bytes: &[u8]) -> bool {
    any(PLACEMENT, bytes)
}

/// Decodes a message of `Transport` with its frames.
pub fn transport(bytes: &[u8]) -> bool {
    any(TRANSPORT, bytes)
}

/// Decodes the details of an error.
pub fn error(bytes: &[u8]) -> bool {
    any(ERRORS, bytes)
}

/// Decodes a request of the etcd API in JSON.
pub fn etcd_json(bytes: &[u8]) -> bool {
    let is_valid = |path| JsonMethod::of(path).is_some_and(|method| method.requests(bytes).is_ok());
    is_valid("kv/txn") | is_valid("watch")
}

/// Decodes all of them.
#[cfg(test)]
pub(crate) fn everything(bytes: &[u8]) {
    for read in [kv, stream, cluster, admin, placement, transport, error, etcd_json] {
        read(bytes);
    }
}

fn frames_of(frames: Vec<v1::AppendFrame>) -> crate::error::Result<()> {
    frames.into_iter().try_for_each(|frame| match frame.body {
        Some(Body::Open(route) | Body::Question(route)) => transport::route_of(Some(route)).map(|_| ()),
        Some(Body::Request(entries)) => transport::append_of(entries).map(|_| ()),
        Some(Body::Beat(beat)) => {
            transport::route_of(beat.route)?;
            transport::append_of(beat.entries.unwrap_or_default()).map(|_| ())
        }
        Some(Body::Response(response)) => transport::appended_of(response).map(|_| ()),
        Some(Body::Failed(detail)) => {
            status::from_detail_bytes(detail);
            Ok(())
        }
        Some(Body::Quiet(heartbeats)) => transport::quiet_of(heartbeats).map(|_| ()),
        Some(
            Body::End(_)
            | Body::Cancel(_)
            | Body::Term(_)
            | Body::Terms(_)
            | Body::Positions(_)
            | Body::Rejected(_),
        )
        | None => Ok(()),
        Some(Body::PositionQuestions(all)) => transport::position_questions_of(all).map(|_| ()),
        Some(Body::Questions(questions)) => transport::questions_of(questions).map(|_| ()),
    })
}
