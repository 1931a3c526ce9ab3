//! One of each request to placement, and of each answer, with every field set.

#![allow(unreachable_pub)]

use std::collections::BTreeMap;
use std::time::Duration;

use quorate::types::access::{
    AccessChange, AccessOverview, AccessRole, AccessTable, AccessToken, AccessUser, KeyGrant, Level,
    TokenHash,
};
use quorate::types::keyspace::{Buckets, Definition, Keyspace, Layout};
use quorate::types::node::{Duty, JoiningNode, Role};
use quorate::types::operator::{Action, Goal, Operator, SplitPoint, Step};
use quorate::types::overview::{
    Arrangement, Event, Explained, Finding, NodeOverview, OperatorOverview, Overview, Setting, ShardOverview,
    SplitObstacle,
};
use quorate::types::password::{PasswordHash, StoredPassword};
use quorate::types::placement::PlacementCommand;
use quorate::types::report::{
    DiskState, Load, NodeReport, ProcessorUse, Report, ShardReport, ShardStep, Usage, Work,
};
use quorate::types::request_sample::RequestSample;
use quorate::types::rule::{Label, Rule};
use quorate::types::shard::{Epoch, Replica, ShardDescriptor, Size};
use quorate::types::standby::ClosureChange;
use quorate::types::{Incarnation, Key, KeyRange, NodeId, ReplicaId, ShardId, Timestamp};
use quorate::wire::request::{AdminRequest, InternalRequest, OverviewQuery, Request};

const EPOCH: Epoch = Epoch { conf: 3, bounds: 4 };

fn label(name: &str, value: &str) -> Label {
    Label { name: name.to_owned(), value: value.to_owned() }
}

fn rule() -> Rule {
    Rule {
        prefix: "tenant/".into(),
        replicas: 5,
        required: vec![label("region", "eu")],
        forbidden: vec![label("disk", "hdd")],
        preferred_leaders: vec![label("zone", "a"), label("zone", "b")],
        spread: "rack".to_owned(),
    }
}

fn replica() -> Replica {
    Replica { id: ReplicaId(17), node: NodeId(2) }
}

pub fn node_report() -> NodeReport {
    NodeReport {
        node: NodeId(2),
        labels: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
        role: Role::Data,
        capacity_bytes: 1 << 40,
        used_bytes: 1 << 30,
        sync: Duration::from_micros(83),
        round_trip: Duration::from_micros(210),
        clock_ms: 1_700_000_000_000,
        feature_level: 1,
        access_number: 3,
        processor_percent: Some(40),
    }
}

pub fn shard_report() -> ShardReport {
    ShardReport {
        shard: ShardId(5),
        epoch: EPOCH,
        leader: ReplicaId(17),
        term: 6,
        led_for: Duration::from_millis(7_500),
        learners: vec![ReplicaId(18)],
        lags: vec![(ReplicaId(17), 0), (ReplicaId(18), 42)],
        size: Size { keys: 9, bytes: 900 },
        load: Load { operations: 10, bytes: 1_000 },
        sample: vec!["a".into(), Key::new()],
    }
}

pub fn report() -> Report {
    Report {
        node: node_report(),
        changed: vec![shard()],
        led: vec![shard_report()],
        counted_bytes: [(shard().id, 7)].into(),
        accepts_certified: true,
        usage: Usage {
            broken_links: 2,
            requests: [(
                ShardId(7),
                RequestSample { per_second: 8, requests: vec![vec!["a".into(), "z".into()]] },
            )]
            .into(),
            old_version_bytes: [(ShardId(7), 9)].into(),
            expiring_keys: [(ShardId(7), 10)].into(),
            processors: Some(ProcessorUse {
                allowed_millicores: 3,
                available_millicores: 2,
                own_millicores: 1,
            }),
            apply_percent: 4,
            disk: DiskState { spare_bytes: Some(0), needs_relief: true, is_rewriting: false },
            work: [(
                shard().id,
                Work { reads: shard_report().load, writes: Load { operations: 5, bytes: 6 } },
            )]
            .into(),
        },
        since: 5,
    }
}

fn shard() -> ShardDescriptor {
    ShardDescriptor {
        id: ShardId(5),
        range: KeyRange::of_prefix(b"k"),
        epoch: EPOCH,
        replicas: vec![replica()],
    }
}

fn operator() -> Operator {
    Operator {
        shard: ShardId(5),
        goal: Goal::Spread,
        action: Action::Move { from: replica(), to: NodeId(4) },
        reason: "two in zone a".to_owned(),
        epoch: EPOCH,
        voters: vec![replica()],
        bytes: 900,
        expires: Timestamp(77),
    }
}

fn merger() -> Operator {
    Operator { goal: Goal::Merge, action: Action::Merge { right: ShardId(6), epoch: EPOCH }, ..operator() }
}

/// The steps that an answer to a report contains.
pub fn steps() -> Vec<ShardStep> {
    let steps = [
        Step::AddReplica(NodeId(4)),
        Step::AddReadReplica(NodeId(5)),
        Step::RemoveReplica(replica()),
        Step::TransferLeader(NodeId(4)),
        Step::Split(SplitPoint::Middle),
        Step::Split(SplitPoint::Key("m".into())),
        Step::Merge { right: ShardId(6), epoch: EPOCH },
    ];
    let steps = steps.into_iter().map(|step| ShardStep { shard: ShardId(5), epoch: EPOCH, step });
    steps.collect()
}

pub fn overview() -> Overview {
    let joining_node = JoiningNode {
        incarnation: Incarnation([3; 16]),
        name: "two".to_owned(),
        node_address: "two:7401".to_owned(),
        client_address: "two:7400".to_owned(),
    };
    let node = |duty, report| NodeOverview {
        member: joining_node.clone().into_member(NodeId(2)),
        report,
        duty,
        health: "up".to_owned(),
        silent_for: Duration::from_millis(900),
        replicas: 7,
        leaders: 3,
    };
    Overview {
        driver: NodeId(1),
        at: Timestamp(70),
        paused: true,
        nodes: vec![node(Duty::Serve, Some(node_report())), node(Duty::Drain, None), node(Duty::Leave, None)],
        shards: vec![
            explained().shard,
            ShardOverview {
                shard: shard(),
                report: None,
                busy_for: Duration::ZERO,
                quiet_for: Duration::from_millis(6),
            },
        ],
        operators: vec![OperatorOverview {
            shard: ShardId(5),
            number: 12,
            aim: "spread".to_owned(),
            action: "move r17".to_owned(),
            reason: "two in zone a".to_owned(),
            step: "add a replica on n4".to_owned(),
            expires: Timestamp(77),
            progress: "next".to_owned(),
            bytes: 900,
            from_node: Some(NodeId(3)),
            to_node: Some(NodeId(4)),
            right_shard: Some(ShardId(6)),
        }],
        rules: vec![rule()],
        settings: vec![Setting { name: "split_bytes".to_owned(), value: "9".to_owned(), is_set: true }],
        events: vec![Event { at: Timestamp(60), text: "n3 is silent".to_owned() }],
    }
}

pub fn keyspaces() -> Vec<Definition> {
    let hash = Layout::Hash(Buckets { count: 4, parts: 2 });
    let keyspaces = [("orders", hash, false), ("users", Layout::Ordered, true)];
    let keyspaces = keyspaces.map(|(name, layout, retired)| Definition {
        keyspace: Keyspace::new(name.parse().unwrap(), None, layout).unwrap(),
        retired,
    });
    keyspaces.to_vec()
}

fn user() -> AccessUser {
    let token = |byte, expires_ms| AccessToken { hash: TokenHash([byte; 32]), expires_ms };
    AccessUser {
        name: "ann".parse().unwrap(),
        roles: vec!["viewer".parse().unwrap()],
        tokens: vec![token(1, None), token(2, Some(9))],
        certificates: vec!["ann.example".to_owned()],
        password: Some(StoredPassword { salt: [3; 16], hash: PasswordHash::OfToken(TokenHash([4; 32])) }),
        change: 7,
    }
}

fn role(level: Level) -> AccessRole {
    let grant = |range, read| KeyGrant { range, read, write: !read };
    let keys = vec![grant(KeyRange::ALL, true), grant(KeyRange::of_prefix(b"a"), false)];
    AccessRole { name: "viewer".parse().unwrap(), keys, level }
}

pub fn access() -> AccessOverview {
    AccessOverview {
        number: 8,
        table: AccessTable {
            users: vec![user()],
            roles: Level::ALL.map(role).to_vec(),
            accepts_certified: false,
            refused_certificates: vec!["old".to_owned()],
        },
        pending: vec![NodeId(3)],
    }
}

pub fn explained() -> Explained {
    Explained {
        shard: ShardOverview {
            shard: shard(),
            report: Some(shard_report()),
            busy_for: Duration::from_millis(4),
            quiet_for: Duration::ZERO,
        },
        rule: rule(),
        findings: vec![Finding {
            aim: "repair".to_owned(),
            state: "held".to_owned(),
            text: "held: the keys are sequential".to_owned(),
            reason: "the keys are sequential".to_owned(),
            obstacle: Some(SplitObstacle::SequentialKeys),
        }],
    }
}

pub fn requests() -> Vec<Request> {
    let arrangements = [
        Arrangement::SetDuty { node: NodeId(2), duty: Duty::Leave },
        Arrangement::SetRule(rule()),
        Arrangement::DeleteRule { prefix: Key::from("tenant/") },
        Arrangement::SetSetting { name: "split_bytes".to_owned(), value: Some("9".to_owned()) },
        Arrangement::SetSetting { name: "split_bytes".to_owned(), value: None },
        Arrangement::SetPaused(true),
        Arrangement::SetPaused(false),
        Arrangement::CancelOperator { shard: ShardId(5), number: 12 },
        Arrangement::MoveReplica { shard: ShardId(5), from: NodeId(2), to: NodeId(4) },
        Arrangement::MergeShard { shard: ShardId(5) },
        Arrangement::CreateKeyspace(keyspaces()[0].keyspace.clone()),
        Arrangement::CreateKeyspace(keyspaces()[1].keyspace.clone()),
        Arrangement::DeleteKeyspace { name: "orders".parse().unwrap() },
        Arrangement::RemoveNode { node: NodeId(4) },
        Arrangement::ChangeAccess(AccessChange::PutUser(user())),
        Arrangement::ChangeAccess(AccessChange::DeleteUser("ann".parse().unwrap())),
        Arrangement::ChangeAccess(AccessChange::PutRole(role(Level::Operate))),
        Arrangement::ChangeAccess(AccessChange::DeleteRole("viewer".parse().unwrap())),
        Arrangement::ChangeAccess(AccessChange::AcceptCertified(true)),
    ];
    let commands = [
        PlacementCommand::DescribeNode {
            node: NodeId(2),
            labels: node_report().labels,
            role: Role::Placement,
        },
        PlacementCommand::RecordOperators(vec![operator(), merger()]),
        PlacementCommand::EndOperator { shard: ShardId(5), change: 12 },
        PlacementCommand::CreateKeyspace(keyspaces()[0].keyspace.clone()),
        PlacementCommand::RetireKeyspace { name: "orders".parse().unwrap() },
    ];
    let arrangements = arrangements.into_iter().map(AdminRequest::Arrange).map(Request::Admin);
    let commands = commands.into_iter().map(InternalRequest::Placement).map(Request::Internal);
    let mut requests = vec![
        Request::Internal(InternalRequest::Report(Box::new(report()))),
        Request::Admin(AdminRequest::Overview(OverviewQuery { shards: true })),
        Request::Admin(AdminRequest::Overview(OverviewQuery { shards: false })),
        Request::Admin(AdminRequest::StartOverview(NodeId(4))),
        Request::Admin(AdminRequest::Explain(ShardId(5))),
        Request::Admin(AdminRequest::ChangeClosure(ClosureChange { expected_changes: 3, closure: None })),
        Request::Admin(AdminRequest::ListKeyspaces),
        Request::Admin(AdminRequest::ListKeyspaceUsage),
        Request::Admin(AdminRequest::ListAccess),
        Request::Admin(AdminRequest::CopyAccess),
        Request::Admin(AdminRequest::MarkTimeline(true)),
    ];
    requests.extend(arrangements.chain(commands));
    requests
}
