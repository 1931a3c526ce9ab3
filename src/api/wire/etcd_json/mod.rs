//! The JSON form of the etcd API: which method a path stands for, and the JSON of its messages. Pure.
//!
//! It equals the JSON of etcd 3.5, whose gRPC gateway creates it from the same messages: bytes are in base64, numbers
//! of 64 bits are strings, and fields with default values are missing.

mod schema;
mod requests;
mod responses;

use std::sync::LazyLock;

use bytes::Bytes;
use prost::DecodeError;
use serde_json::{Deserializer, Value};

use crate::wire::etcd_json::schema::{MethodMessages, Schema};
use crate::wire::proto::ETCD_DESCRIPTORS;

static SCHEMA: LazyLock<Schema> = LazyLock::new(|| Schema::of(ETCD_DESCRIPTORS));

/// Maximum number of values in a request. A value needs 2 bytes in JSON, but up to 100 bytes in memory.
const VALUES_MAX: usize = 64 * 1024;

/// The paths of etcd 3.5 without their prefix, and the paths of the gRPC calls.
const METHODS: [(&str, &str); 51] = [
    ("kv/range", "/etcdserverpb.KV/Range"),
    ("kv/put", "/etcdserverpb.KV/Put"),
    ("kv/deleterange", "/etcdserverpb.KV/DeleteRange"),
    ("kv/txn", "/etcdserverpb.KV/Txn"),
    ("kv/compaction", "/etcdserverpb.KV/Compact"),
    ("watch", "/etcdserverpb.Watch/Watch"),
    ("lease/grant", "/etcdserverpb.Lease/LeaseGrant"),
    ("lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("lease/keepalive", "/etcdserverpb.Lease/LeaseKeepAlive"),
    ("lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("kv/lease/revoke", "/etcdserverpb.Lease/LeaseRevoke"),
    ("kv/lease/timetolive", "/etcdserverpb.Lease/LeaseTimeToLive"),
    ("kv/lease/leases", "/etcdserverpb.Lease/LeaseLeases"),
    ("cluster/member/add", "/etcdserverpb.Cluster/MemberAdd"),
    ("cluster/member/remove", "/etcdserverpb.Cluster/MemberRemove"),
    ("cluster/member/update", "/etcdserverpb.Cluster/MemberUpdate"),
    ("cluster/member/list", "/etcdserverpb.Cluster/MemberList"),
    ("cluster/member/promote", "/etcdserverpb.Cluster/MemberPromote"),
    ("maintenance/alarm", "/etcdserverpb.Maintenance/Alarm"),
    ("maintenance/status", "/etcdserverpb.Maintenance/Status"),
    ("maintenance/defragment", "/etcdserverpb.Maintenance/Defragment"),
    ("maintenance/hash", "/etcdserverpb.Maintenance/Hash"),
    ("maintenance/hashkv", "/etcdserverpb.Maintenance/HashKV"),
    ("maintenance/snapshot", "/etcdserverpb.Maintenance/Snapshot"),
    ("maintenance/transfer-leadership", "/etcdserverpb.Maintenance/MoveLeader"),
    ("maintenance/downgrade", "/etcdserverpb.Maintenance/Downgrade"),
    ("auth/enable", "/etcdserverpb.Auth/AuthEnable"),
    ("auth/status", "/etcdserverpb.Auth/AuthStatus"),
    ("auth/authenticate", "/etcdserverpb.Auth/Authenticate"),
    ("auth/disable", "/etcdserverpb.Auth/AuthDisable"),
    ("auth/user/add", "/etcdserverpb.Auth/UserAdd"),
    ("auth/user/get", "/etcdserverpb.Auth/UserGet"),
    ("auth/user/list", "/etcdserverpb.Auth/UserList"),
    ("auth/user/delete", "/etcdserverpb.Auth/UserDelete"),
    ("auth/user/changepw", "/etcdserverpb.Auth/UserChangePassword"),
    ("auth/user/grant", "/etcdserverpb.Auth/UserGrantRole"),
    ("auth/user/revoke", "/etcdserverpb.Auth/UserRevokeRole"),
    ("auth/role/add", "/etcdserverpb.Auth/RoleAdd"),
    ("auth/role/get", "/etcdserverpb.Auth/RoleGet"),
    ("auth/role/list", "/etcdserverpb.Auth/RoleList"),
    ("auth/role/delete", "/etcdserverpb.Auth/RoleDelete"),
    ("auth/role/grant", "/etcdserverpb.Auth/RoleGrantPermission"),
    ("auth/role/revoke", "/etcdserverpb.Auth/RoleRevokePermission"),
    ("lock/lock", "/v3lockpb.Lock/Lock"),
    ("lock/unlock", "/v3lockpb.Lock/Unlock"),
    ("election/campaign", "/v3electionpb.Election/Campaign"),
    ("election/proclaim", "/v3electionpb.Election/Proclaim"),
    ("election/leader", "/v3electionpb.Election/Leader"),
    ("election/observe", "/v3electionpb.Election/Observe"),
    ("election/resign", "/v3electionpb.Election/Resign"),
];

/// A method of the etcd API that is called with JSON.
#[derive(Debug, Clone, Copy)]
pub struct JsonMethod {
    /// The path of its gRPC calls.
    pub grpc_path: &'static str,
    messages: &'static MethodMessages,
}

impl JsonMethod {
    /// The method for a path without its prefix, such as `kv/range`.
    pub fn of(path: &str) -> Option<JsonMethod> {
        let (_, grpc_path) = METHODS.iter().find(|(known, _)| *known == path)?;
        let (_, messages) = SCHEMA.method(grpc_path).expect("a test checks that all paths have methods");
        Some(JsonMethod { grpc_path, messages })
    }

    /// Whether the response is a stream of messages.
    pub fn has_response_stream(self) -> bool {
        self.messages.has_response_stream
    }

    /// Encodes the requests in a body. Only a stream has more than one, or none.
    ///
    /// # Errors
    /// A text for the client.
    pub fn requests(self, json: &[u8]) -> Result<Vec<Bytes>, String> {
        if json.iter().filter(|byte| b",[{".contains(byte)).count() > VALUES_MAX {
            return Err(format!("the request has more than {VALUES_MAX} values"));
        }
        let values = Deserializer::from_slice(json).into_iter::<Value>();
        let mut requests = values.map(|value| match value.map_err(|error| error.to_string())? {
            Value::Object(object) => SCHEMA.encode(&self.messages.request, &object).map(Bytes::from),
            _other => Err("the request must be a JSON object".to_owned()),
        });
        match self.messages.has_request_stream {
            true => requests.collect(),
            // As in etcd, nothing stands for a request with default values, and the rest of a body is ignored.
            false => Ok(vec![requests.next().transpose()?.unwrap_or_default()]),
        }
    }

    /// The JSON of a response.
    pub fn response(self, encoded: Bytes) -> Result<String, DecodeError> {
        let mut json = String::with_capacity(2 * encoded.len());
        SCHEMA.write(&self.messages.response, encoded, &mut json)?;
        Ok(json)
    }
}

/// A gRPC method of the etcd API, as the metrics of etcd name it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GrpcMethod {
    /// The path of its calls.
    pub path: &'static str,
    /// Which of its messages are streams.
    pub kind: &'static str,
}

impl GrpcMethod {
    /// The kind of a method without streams.
    pub const UNARY: &'static str = "unary";

    /// The method with this path; `None` if the API has no such method.
    pub fn of(path: &str) -> Option<GrpcMethod> {
        let (path, messages) = SCHEMA.method(path)?;
        let kind = match (messages.has_request_stream, messages.has_response_stream) {
            (false, false) => GrpcMethod::UNARY,
            (false, true) => "server_stream",
            (true, false) => "client_stream",
            (true, true) => "bidi_stream",
        };
        Some(GrpcMethod { path, kind })
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use crate::wire::proto::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
    use crate::wire::proto::etcd::event::EventType;
    use crate::wire::proto::etcd::request_op::Request;
    use crate::wire::proto::etcd::watch_create_request::FilterType;
    use crate::wire::proto::etcd::watch_request::RequestUnion;
    use crate::wire::proto::etcd::{
        Compare, Event, KeyValue, Member, MemberListResponse, PutRequest, RangeRequest, RequestOp,
        ResponseHeader, TxnRequest, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
    };

    use super::*;

    fn read<M: Message + Default>(path: &str, json: &str) -> Vec<M> {
        let requests = JsonMethod::of(path).unwrap().requests(json.as_bytes()).unwrap();
        requests.into_iter().map(|request| M::decode(request).unwrap()).collect()
    }

    #[test]
    fn every_path_has_a_method() {
        for (path, grpc_path) in METHODS {
            assert_eq!(JsonMethod::of(path).unwrap().grpc_path, grpc_path);
        }
        assert!(JsonMethod::of("kv").is_none());
    }

    #[test]
    fn a_transaction_is_encoded_with_both_spellings_of_names() {
        let put = PutRequest { key: "a".into(), value: "1".into(), lease: -5, ..Default::default() };
        let compare = Compare {
            result: CompareResult::Greater.into(),
            target: CompareTarget::Create.into(),
            key: "a".into(),
            target_union: Some(TargetUnion::CreateRevision(0)),
            range_end: Bytes::new(),
        };
        let expected = TxnRequest {
            compare: vec![compare],
            success: vec![RequestOp { request: Some(Request::RequestPut(put)) }],
            failure: Vec::new(),
        };
        for json in [
            r#"{"compare":[{"result":"GREATER","target":"CREATE","key":"YQ==","create_revision":"0"}],
                "success":[{"request_put":{"key":"YQ==","value":"MQ==","lease":"-5"}}],"failure":null}"#,
            r#"{"compare":[{"result":1,"target":1,"key":"YQ==","createRevision":0,"unknown":{"a":[1.5]}}],
                "success":[{"requestPut":{"key":"YQ==","value":"MQ==","lease":-5}}]} ignored"#,
        ] {
            assert_eq!(read::<TxnRequest>("kv/txn", json), std::slice::from_ref(&expected), "{json}");
        }
        assert_eq!(read::<RangeRequest>("kv/range", ""), [RangeRequest::default()]);
    }

    #[test]
    fn a_stream_may_have_several_requests() {
        let create = WatchCreateRequest {
            key: "a".into(),
            filters: vec![FilterType::Nodelete.into(), FilterType::Noput.into()],
            ..Default::default()
        };
        let expected = [
            RequestUnion::CreateRequest(create),
            RequestUnion::CancelRequest(WatchCancelRequest { watch_id: 0 }),
        ];
        let json = r#"{"create_request":{"key":"YQ==","filters":["NODELETE",0]}}
                      {"cancel_request":{"watch_id":"0"}}"#;
        let requests = read::<WatchRequest>("watch", json);
        let requests: Vec<RequestUnion> = requests.into_iter().map(|it| it.request_union.unwrap()).collect();
        assert_eq!(requests, expected);
    }

    #[test]
    fn an_error_names_the_wrong_field() {
        let error = |json: &str| JsonMethod::of("kv/txn").unwrap().requests(json.as_bytes()).unwrap_err();
        let key = r#"{"success":[{"request_put":{"key":"plain text"}}]}"#;
        assert_eq!(error(key), "success: request_put: key: must be a string in base64");
        assert_eq!(error(r#"{"success":{}}"#), "success: must be a list");
        assert_eq!(error(r#"{"success":[7]}"#), "success: must be an object");
        let target = r#"{"compare":[{"target":"AGE"}]}"#;
        assert_eq!(error(target), "compare: target: must be the name or number of a known value");
        assert_eq!(error("[]"), "the request must be a JSON object");
        assert!(error("{").contains("line 1"), "{}", error("{"));
        let long = format!("{{\"compare\":[{}]}}", "{},".repeat(VALUES_MAX));
        assert!(error(&long).contains("more than"));
    }

    #[test]
    fn responses_have_the_text_of_etcd() {
        let header = ResponseHeader { cluster_id: u64::MAX, member_id: 1, revision: 9, raft_term: 2 };
        let header = Some(header);
        let kv = KeyValue { key: "a".into(), mod_revision: 9, ..Default::default() };
        let event = |kind: EventType| Event { r#type: kind.into(), kv: Some(kv.clone()), prev_kv: None };
        let events = vec![event(EventType::Put), event(EventType::Delete)];
        let watched = WatchResponse { header, watch_id: -1, created: true, events, ..Default::default() };
        let json = JsonMethod::of("watch").unwrap().response(watched.encode_to_vec().into()).unwrap();
        let header = r#""header":{"cluster_id":"18446744073709551615","member_id":"1","revision":"9","raft_term":"2"}"#;
        let kv = r#""kv":{"key":"YQ==","mod_revision":"9"}"#;
        let expected = format!(
            r#"{{{header},"watch_id":"-1","created":true,"events":[{{{kv}}},{{"type":"DELETE",{kv}}}]}}"#
        );
        assert_eq!(json, expected);

        let urls = vec!["http://a".to_owned(), "http://\"b\"".to_owned()];
        let member = Member { id: 7, client_ur_ls: urls, is_learner: true, ..Default::default() };
        let listed = MemberListResponse { header: None, members: vec![member] };
        let json = JsonMethod::of("cluster/member/list").unwrap().response(listed.encode_to_vec().into());
        let expected =
            r#"{"members":[{"ID":"7","clientURLs":["http://a","http://\"b\""],"isLearner":true}]}"#;
        assert_eq!(json.unwrap(), expected);
    }
}
