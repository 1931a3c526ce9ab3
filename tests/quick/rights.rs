//! Every gRPC call has a row here with the right that it needs, and a caller without that right is refused.

use std::collections::BTreeSet;
use std::time::Duration;

use prost::Message as _;
use prost_types::FileDescriptorSet;
use quorate::client::routes::Routes;
use quorate::error::Error;
use quorate::node::members::access::Subject;
use quorate::server::access::rights::{Need, check, check_keys, need, visible};
use quorate::types::access::{AccessChange, AccessRole, KeyGrant, Level};
use quorate::types::caller::Credentials;
use quorate::types::defrag::DefragRequest;
use quorate::types::key::Anchor;
use quorate::types::node::Member;
use quorate::types::overview::Arrangement;
use quorate::types::read::KeyHistory;
use quorate::types::request::{KeyCondition, Mutation, ReadKind, Requirement, Write, WriteKind};
use quorate::types::rights::Rights;
use quorate::types::shard::{Epoch, ShardDescriptor};
use quorate::types::standby::ClosureChange;
use quorate::types::{
    ClusterId, GroupId, Incarnation, Key, KeyRange, NodeId, ReplicaId, RequestId, ShardId, Timestamp,
};
use quorate::wire::proto::DESCRIPTORS;
use quorate::wire::request::{
    AddReplica, AdminRequest, AdminResponse, BatchGet, BeginHistory, CheckRanges, Get, GroupStatus,
    HoldHistory, KeyRequest, NodeStatus, OverviewQuery, RaiseTimestamp, RangeAction, ReadChanges, ReadRange,
    ReplicaName, Request, Response, RoutingRequest, RoutingResponse, Scan, ScanMoment, ShardRoute,
    SplitShard, StatusQuery, TransferLeader, WatchShard,
};

const KNOWN: Need = Need::Level(Level::None);
const VIEW: Need = Need::Level(Level::View);
const OPERATE: Need = Need::Level(Level::Operate);
const ADMIN: Need = Need::Level(Level::Admin);

/// The calls with the right that they need and an example. All calls of `Transport` need a node certificate, since
/// only the port for nodes has them.
fn rows() -> Vec<(&'static str, Need, Request)> {
    let admin = Request::Admin;
    let arrange = |arrangement| Request::Admin(AdminRequest::Arrange(arrangement));
    let name = || "a".parse().unwrap();
    let write = |operations| keys_written(Vec::new(), operations);
    let (shard, node, replica) = (ShardId(1), NodeId(1), ReplicaId(1));
    let replica_name = ReplicaName { shard, replica };
    vec![
        ("Kv/Get", Need::Keys, Request::Keys(get("k"))),
        ("Kv/BatchGet", Need::Keys, Request::Keys(batch_get(&["k"]))),
        ("Kv/KeyHistory", Need::Keys, Request::Keys(key_history("k"))),
        ("Kv/CheckRanges", Need::Keys, Request::Keys(check_ranges(&["k"], RangeAction::Check))),
        ("Kv/Scan", Need::Keys, Request::Keys(scan(KeyRange::ALL))),
        ("Kv/Put", Need::Keys, Request::Keys(write(vec![put("k")]))),
        ("Kv/Delete", Need::Keys, Request::Keys(write(vec![Mutation::Delete { key: "k".into() }]))),
        ("Kv/DeleteRange", Need::Keys, Request::Keys(delete_range(KeyRange::ALL))),
        ("Kv/Write", Need::Keys, get("k").of(Some("orders".parse().unwrap()), None)),
        ("Cluster/Status", KNOWN, admin(AdminRequest::Status(StatusQuery { state_hash: false }))),
        ("Cluster/Status", OPERATE, admin(AdminRequest::Status(StatusQuery { state_hash: true }))),
        ("Administration/Inspect", VIEW, admin(AdminRequest::Inspect(Default::default()))),
        ("Cluster/MemberStatus", KNOWN, admin(AdminRequest::MemberStatus(NodeId(2)))),
        ("Cluster/DescribeNode", VIEW, admin(AdminRequest::DescribeNode)),
        (
            "Cluster/TransferLeader",
            OPERATE,
            admin(AdminRequest::TransferLeader(TransferLeader { group: GroupId::Placement, to: None })),
        ),
        (
            "Cluster/SplitShard",
            OPERATE,
            admin(AdminRequest::SplitShard(SplitShard { shard, at: "k".into() })),
        ),
        ("Cluster/RaiseTimestamp", Need::Keys, Request::Keys(raise_timestamp())),
        ("Cluster/HoldHistory", Need::Keys, Request::Keys(hold_history())),
        ("Cluster/BeginHistory", Need::Keys, Request::Keys(begin_history())),
        ("Kv/Watch", Need::Keys, Request::Keys(follow(KeyRange::ALL))),
        ("Kv/Follow", Need::Keys, Request::Keys(follow(KeyRange::ALL))),
        ("Kv/Requests", Need::Keys, Request::Keys(get("k"))),
        ("Cluster/ReadChanges", Need::Keys, Request::Keys(read_changes(KeyRange::ALL))),
        ("Cluster/AddReplica", OPERATE, admin(AdminRequest::AddReplica(AddReplica { shard, node }))),
        ("Cluster/RemoveReplica", OPERATE, admin(AdminRequest::RemoveReplica(replica_name))),
        ("Cluster/Recover", ADMIN, admin(AdminRequest::Recover(Default::default()))),
        ("Administration/Overview", VIEW, admin(AdminRequest::Overview(OverviewQuery::default()))),
        ("Administration/Explain", VIEW, admin(AdminRequest::Explain(shard))),
        ("Administration/Arrange", OPERATE, arrange(Arrangement::SetPaused(true))),
        (
            "Administration/Arrange",
            OPERATE,
            arrange(Arrangement::DeleteKeyspace { name: "a".parse().unwrap() }),
        ),
        ("Administration/Arrange", OPERATE, arrange(Arrangement::RemoveNode { node })),
        (
            "Administration/Arrange",
            ADMIN,
            arrange(Arrangement::ChangeAccess(AccessChange::DeleteUser(name()))),
        ),
        ("Administration/ListKeyspaces", KNOWN, admin(AdminRequest::ListKeyspaces)),
        (
            "Administration/Defrag",
            OPERATE,
            admin(AdminRequest::Defrag(DefragRequest::new(NodeId(1), false, 0))),
        ),
        (
            "Administration/ChangeClosure",
            OPERATE,
            admin(AdminRequest::ChangeClosure(ClosureChange { expected_changes: 0, closure: None })),
        ),
        ("Administration/ListKeyspaceUsage", VIEW, admin(AdminRequest::ListKeyspaceUsage)),
        (
            "Administration/MarkTimeline",
            Need::Level(Level::Operate),
            admin(AdminRequest::MarkTimeline(false)),
        ),
        ("Administration/CopyAccess", Need::Level(Level::Operate), admin(AdminRequest::CopyAccess)),
        ("Administration/ListAccess", KNOWN, admin(AdminRequest::ListAccess)),
        ("Placement/Locate", KNOWN, Request::Routing(RoutingRequest::Locate("k".into()))),
        ("Placement/WatchRoutes", KNOWN, Request::Routing(RoutingRequest::Routes(0))),
    ]
}

fn read_changes(range: KeyRange) -> KeyRequest {
    let (after, up_to) = (Timestamp(1), Timestamp(2));
    KeyRequest::ReadChanges(ReadChanges { range, after, up_to, below: None })
}

fn key_history(key: &'static str) -> KeyRequest {
    KeyRequest::KeyHistory(KeyHistory { key: key.into(), below: None, limit: None })
}

fn check_ranges(prefixes: &[&str], action: RangeAction) -> KeyRequest {
    let read =
        |prefix: &&str| ReadRange { range: KeyRange::of_prefix(prefix.as_bytes()), as_of: Timestamp(1) };
    KeyRequest::CheckRanges(CheckRanges { ranges: prefixes.iter().map(read).collect(), action })
}

fn follow(range: KeyRange) -> KeyRequest {
    let (wait, age_max) = (Duration::ZERO, Duration::ZERO);
    KeyRequest::WatchShard(WatchShard {
        range,
        part: KeyRange::ALL,
        after: None,
        wait,
        age_max,
        bytes_max: WatchShard::BYTES_MAX,
    })
}

fn hold_history() -> KeyRequest {
    KeyRequest::HoldHistory(HoldHistory { key: "k".into(), from: Timestamp(1) })
}

fn begin_history() -> KeyRequest {
    KeyRequest::BeginHistory(BeginHistory { key: "k".into(), at: Timestamp(1) })
}

fn raise_timestamp() -> KeyRequest {
    KeyRequest::RaiseTimestamp(RaiseTimestamp {
        key: "k".into(),
        at_least: Timestamp(1),
        skip_undecided: false,
    })
}

fn get(key: &'static str) -> KeyRequest {
    KeyRequest::Get(Get { key: key.into(), read: ReadKind::Linearizable })
}

fn batch_get(keys: &[&'static str]) -> KeyRequest {
    let keys = keys.iter().map(|key| Key::from(*key)).collect();
    KeyRequest::BatchGet(BatchGet::new(keys, ReadKind::Linearizable))
}

fn scan(range: KeyRange) -> KeyRequest {
    KeyRequest::Scan(Scan {
        range,
        keys_max: 1,
        bytes_max: 1,
        reverse: false,
        keys_only: true,
        read: ReadKind::Linearizable,
        snapshot: None,
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    })
}

fn put(key: &'static str) -> Mutation {
    Mutation::Put { key: key.into(), value: "v".into() }
}

fn keys_written(conditions: Vec<KeyCondition>, operations: Vec<Mutation>) -> KeyRequest {
    KeyRequest::Write(Write { id: RequestId([1; 16]), kind: WriteKind::Keys { conditions, operations } })
}

fn range_checked(range: KeyRange, key: &'static str, operation: Mutation) -> KeyRequest {
    let requirements =
        vec![Requirement::NoOtherKeys(range), Requirement::Key(KeyCondition::Exists { key: key.into() })];
    KeyRequest::Write(Write { id: RequestId([1; 16]), kind: WriteKind::of(requirements, vec![operation]) })
}

fn delete_range(range: KeyRange) -> KeyRequest {
    KeyRequest::Write(Write { id: RequestId([1; 16]), kind: WriteKind::Range { range, limit: 1 } })
}

fn subject(rights: Rights) -> Subject {
    Subject { name: "ann".to_owned(), user: None, rights }
}

#[test]
fn every_call_in_the_proto_files_has_a_row() {
    let files = FileDescriptorSet::decode(DESCRIPTORS).unwrap().file;
    let services = files.iter().flat_map(|file| &file.service);
    let calls = services.flat_map(|service| {
        let name = service.name().to_owned();
        service.method.iter().map(move |method| format!("{name}/{}", method.name()))
    });
    let for_clients: BTreeSet<String> = calls.filter(|call| !call.starts_with("Transport/")).collect();
    let rows: BTreeSet<String> = rows().into_iter().map(|(call, ..)| call.to_owned()).collect();
    assert_eq!(for_clients, rows);
}

#[test]
fn each_call_needs_exactly_its_level() {
    let node = Credentials::Node;
    for (call, expected, request) in rows() {
        assert_eq!(need(&request), expected, "{call}");
        for level in Level::ALL {
            let checked = check(&subject(Rights::on_all_keys(level)), &node, &request);
            let is_enough = match expected {
                Need::Keys => true,
                Need::Level(needed) => level >= needed,
                Need::Node => false,
            };
            assert_eq!(checked.is_ok(), is_enough, "{call} with the level {level}: {checked:?}");
        }
    }
}

#[test]
fn without_tls_there_are_no_users() {
    let request = Request::Admin(AdminRequest::ListAccess);
    let refused = check(&subject(Rights::on_all_keys(Level::Admin)), &Credentials::Plaintext, &request);
    assert!(
        matches!(&refused, Err(Error::Invalid { reason, .. }) if reason.contains("--tls-dir")),
        "{refused:?}"
    );
}

#[test]
fn the_keys_of_a_standby_need_a_level() {
    let delete = |key: &'static str| Mutation::Delete { key: key.into() };
    let written = |operation| keys_written(Vec::new(), vec![put("k"), operation]);
    for (request, needed) in [
        (written(put("\0standby/users")), Level::Admin),
        (written(Mutation::add("\0standby/users".into(), 1, None)), Level::Admin),
        (written(delete("\0standby/users")), Level::Operate),
        (written(put("\0standby/progress")), Level::Operate),
        (written(delete("\0standby/owner")), Level::Operate),
        (delete_range(KeyRange::of_prefix(b"\0standby/")), Level::Operate),
        (delete_range(KeyRange::ALL), Level::None),
    ] {
        for level in Level::ALL {
            let checked = check_keys(&subject(Rights::on_all_keys(level)), &request);
            assert_eq!(checked.is_ok(), level >= needed, "{request:?} with the level {level}");
        }
    }
}

#[test]
fn every_key_of_a_request_needs_a_right() {
    let grant = |prefix: &[u8], read, write| KeyGrant { range: KeyRange::of_prefix(prefix), read, write };
    let keys = vec![grant(b"r/", true, false), grant(b"w/", false, true)];
    let role = AccessRole { name: "r".parse().unwrap(), keys, level: Level::Operate };
    let ann = subject(Rights::of([role].iter()));
    let exists = |key: &'static str| vec![KeyCondition::Exists { key: key.into() }];
    let allowed = [
        get("r/1"),
        key_history("r/1"),
        check_ranges(&["r/"], RangeAction::Check),
        batch_get(&["r/1", "r/2"]),
        scan(KeyRange::of_prefix(b"r/")),
        keys_written(exists("r/1"), vec![put("w/1"), put("w/2")]),
        range_checked(KeyRange::of_prefix(b"r/"), "r/1", put("w/1")),
        delete_range(KeyRange::of_prefix(b"w/")),
        read_changes(KeyRange::of_prefix(b"r/")),
        follow(KeyRange::of_prefix(b"r/")),
        raise_timestamp(),
    ];
    for request in allowed {
        assert_eq!(check_keys(&ann, &request), Ok(()));
    }
    let refused = [
        get("w/1"),
        key_history("w/1"),
        check_ranges(&["r/", "w/"], RangeAction::Check),
        check_ranges(&["r/"], RangeAction::BeginDelay(7.try_into().unwrap())),
        check_ranges(&["r/"], RangeAction::EndDelay(7.try_into().unwrap())),
        batch_get(&["r/1", "s"]),
        scan(KeyRange::ALL),
        scan(KeyRange { start: "r/5".into(), end: Some("s".into()) }),
        keys_written(Vec::new(), vec![put("w/1"), put("r/1")]),
        keys_written(exists("w/1"), vec![put("w/1")]),
        keys_written(vec![KeyCondition::AtLeast { key: "w/1".into(), bound: 1 }], vec![put("w/1")]),
        range_checked(KeyRange { start: "r/5".into(), end: Some("s".into()) }, "r/1", put("w/1")),
        range_checked(KeyRange::of_prefix(b"w/"), "r/1", put("w/1")),
        range_checked(KeyRange::of_prefix(b"r/"), "w/1", put("w/1")),
        range_checked(KeyRange::of_prefix(b"r/"), "r/1", put("r/1")),
        delete_range(KeyRange::of_prefix(b"r/")),
        delete_range(KeyRange::of_prefix(b"w")),
        read_changes(KeyRange::of_prefix(b"w/")),
        follow(KeyRange::ALL),
    ];
    for request in refused {
        let error = check_keys(&ann, &request).unwrap_err();
        assert!(matches!(error, Error::PermissionDenied { .. }), "{request:?}: {error}");
    }
    let viewer = subject(Rights::on_all_keys(Level::View));
    for request in [raise_timestamp(), hold_history(), begin_history()] {
        assert!(matches!(check_keys(&viewer, &request), Err(Error::PermissionDenied { .. })));
    }
    let error = check_keys(&ann, &scan(KeyRange::ALL)).unwrap_err().to_string();
    assert!(error.contains("the right to read [r/, r0) only"), "{error}");
}

/// Other bounds are keys of other users. With its own, the client library finds the leaders of its shards.
#[test]
fn below_the_level_view_a_user_sees_only_bounds_of_its_own_keys() {
    let user = |level| {
        let grant = |prefix: &[u8], read, write| KeyGrant { range: KeyRange::of_prefix(prefix), read, write };
        let keys = vec![grant(b"log/", false, true), grant(b"orders/", true, false)];
        subject(Rights::of([AccessRole { name: "r".parse().unwrap(), keys, level }].iter()))
    };
    let bounds = [("", "b"), ("b", "orders/5"), ("orders/5", "secret"), ("secret", "")];
    let shards = bounds.map(|(start, end)| shard(range(start, end)));
    let own = [range("log/", "orders/5"), range("orders/5", "orders0")];

    let routes = shards.iter().map(|shard| ShardRoute { shard: shard.clone(), leader: None }).collect();
    let routes = Ok(Response::Routing(RoutingResponse::Routes(1, routes)));
    assert_eq!(visible(&user(Level::View), routes.clone()), routes);
    match visible(&user(Level::None), routes) {
        Ok(Response::Routing(RoutingResponse::Routes(1, routes))) => {
            assert!(routes.iter().map(|route| &route.shard.range).eq(&own), "{routes:?}");
        }
        other => panic!("{other:?}"),
    }
    let stale = Error::StaleEpoch { group: GroupId::Placement, current: shards.to_vec() };
    match visible(&user(Level::None), Err(stale)) {
        Err(Error::StaleEpoch { current, .. }) => assert!(current.iter().map(|shard| &shard.range).eq(&own)),
        other => panic!("{other:?}"),
    }
    let relayed = Ok(Response::Admin(AdminResponse::MemberStatus(Box::new(status(&shards)))));
    match visible(&user(Level::None), relayed) {
        Ok(Response::Admin(AdminResponse::MemberStatus(status))) => {
            assert!(status.groups.iter().filter_map(|group| Some(&group.shard.as_ref()?.range)).eq(&own));
        }
        other => panic!("{other:?}"),
    }
    let status = Ok(Response::Admin(AdminResponse::Status(Box::new(status(&shards)))));
    let mut client = Routes::new(vec!["entry:7400".to_owned()], 0);
    match visible(&user(Level::None), status) {
        Ok(Response::Admin(AdminResponse::Status(status))) => client.observe(&status),
        other => panic!("{other:?}"),
    }
    for (key, is_own) in [("log/1", true), ("orders/1", true), ("orders/7", true), ("a", false), ("t", false)]
    {
        let leader = client.leader_at(Anchor::At(key.as_bytes()), 0);
        assert_eq!(leader, is_own.then(|| "n1:7400".to_owned()), "{key}");
    }

    let may_locate = |level, key: &'static str| {
        let request = Request::Routing(RoutingRequest::Locate(key.into()));
        check(&user(level), &Credentials::Node, &request).is_ok()
    };
    assert!(may_locate(Level::None, "log/1") && may_locate(Level::None, "orders/1"));
    assert!(may_locate(Level::View, "p") && !may_locate(Level::None, "p"), "a search would find the bounds");
}

fn range(start: &'static str, end: &'static str) -> KeyRange {
    KeyRange { start: start.into(), end: (!end.is_empty()).then(|| end.into()) }
}

/// Its id follows from the length of its start.
fn shard(range: KeyRange) -> ShardDescriptor {
    let id = ShardId(1 + range.start.len() as u64);
    ShardDescriptor { id, range, epoch: Epoch::default(), replicas: Vec::new() }
}

/// The status of node 1, which leads these shards.
fn status(shards: &[ShardDescriptor]) -> NodeStatus {
    let groups = shards.iter().map(|shard| GroupStatus {
        group: shard.id.group(),
        replica: ReplicaId(1),
        role: "leader".to_owned(),
        leader: Some(NodeId(1)),
        term: 1,
        last_index: 1,
        applied_index: 1,
        purged_index: 0,
        shard: Some(shard.clone()),
        state_hash: None,
    });
    let member = Member {
        id: NodeId(1),
        incarnation: Incarnation([1; 16]),
        name: "n1".to_owned(),
        node_address: "n1:7401".to_owned(),
        client_address: "n1:7400".to_owned(),
    };
    NodeStatus {
        cluster: ClusterId([1; 16]),
        version: "0".to_owned(),
        uptime_s: 1,
        ready: true,
        free_bytes: 1,
        disk_full_in_s: None,
        lineage: Default::default(),
        groups: groups.collect(),
        members: vec![member.clone()],
        member,
    }
}
