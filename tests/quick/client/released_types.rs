//! The released types of the library with all their cases and fields. Programs match and build them, so a further case or
//! field breaks those programs. Then this file no longer compiles. Types are only ever added here.

use quorate::client::admin::{ClusterStatus, ReplicaView, ShardView};
use quorate::client::kv::{
    Added, DeletedRange, Expiring, Found, FoundAll, Outcome, ReadOptions, ScanOptions, WriteOptions, Written,
};
use quorate::client::sender::Options;
use quorate::client::transaction::{Committed, TransactionError};
use quorate::client::watch::{WatchBatch, WatchOptions};
use quorate::error::Error;
use quorate::types::access::{
    AccessChange, AccessOverview, AccessRole, AccessTable, AccessToken, AccessUser, KeyGrant, Level,
    TokenHash,
};
use quorate::types::id::GroupId;
use quorate::types::key::KeyRange;
use quorate::types::keyspace::{Buckets, Definition, Keyspace, Layout};
use quorate::types::node::{Duty, Member, Role};
use quorate::types::number::NoSum;
use quorate::types::overview::{
    Arrangement, Event, Explained, Finding, NodeOverview, OperatorOverview, Overview, Setting, ShardOverview,
};
use quorate::types::password::{PasswordHash, StoredPassword};
use quorate::types::read::{ChangesPage, ConsistentSnapshot, ReadChanges, WatchStart};
use quorate::types::report::{Load, NodeReport, ShardReport};
use quorate::types::request::{Answered, Condition, KeyValue, KeyVersion, Operation, ReadKind, Versioned};
use quorate::types::rule::{Label, Rule};
use quorate::types::shard::{Epoch, Replica, ShardDescriptor, Size};
use quorate::types::timestamp::Timestamp;
use quorate::wire::request::{GroupStatus, NodeStatus, OverviewQuery, Page, ReadableShard, Unordered};

/// Each pattern must match every value of its type.
macro_rules! complete {
    ($($type:ty: $pattern:pat,)*) => {
        $(const _: fn(&$type) = |value| match value {
            $pattern => {}
        };)*
    };
}

complete! {
    ClusterStatus: ClusterStatus { nodes: _, silent: _, unreachable: _ },
    ReplicaView: ReplicaView { replica: _, role: _ },
    ShardView: ShardView { shard: _, leader: _, replicas: _ },
}

complete! {
    Outcome: Outcome::Done { version: _, deleted: _ } | Outcome::ConditionFailed { condition: _, actual: _ },
    Added: Added { id: _, number: _, version: _ },
    DeletedRange: DeletedRange { id: _, deleted: _, resume: _ },
    Expiring: Expiring { written: _, until: _ },
    Found<()>: Found { found: _, answered: _ },
    FoundAll: FoundAll { found: _, answered: _ },
    ReadOptions: ReadOptions { read: _, deadline: _ },
    ScanOptions: ScanOptions { range: _, limit: _, reverse: _, keys_only: _, page_keys: _, page_bytes: _,
        options: _ },
    WriteOptions: WriteOptions { id: _, deadline: _ },
    Written: Written { id: _, outcome: _, answered: _ },
}

complete! {
    Options: Options { deadline: _, attempt: _, cluster: _, first: _ },
}

complete! {
    TransactionError: TransactionError::Request(_) | TransactionError::Function(_),
    Committed<()>: Committed { returned: _, version: _, numbers: _ },
}

complete! {
    WatchBatch: WatchBatch { changes: _, resolved: _ },
    WatchOptions: WatchOptions { ranges: _, start: _, progress: _ },
}

complete! {
    Error: Error::Invalid { field: _, reason: _ } | Error::NotLeader { group: _, leader: _ }
        | Error::Unavailable { what: _, reason: _, retry_after: _ } | Error::Overloaded { queue: _, retry_after: _ }
        | Error::NoSpace { free_bytes: _ } | Error::KeyspaceFull { name: _, limit_bytes: _ } | Error::Unknown {
        request: _, reason: _ } | Error::Timeout { what: _, after: _ } | Error::ClockAhead { wait: _ }
        | Error::ClockBehind { by: _, retry_window: _ } | Error::TooLateToKnow { request: _, retry_window: _ }
        | Error::StaleEpoch { group: _, current: _ } | Error::Spanning { request: _, key: _ } | Error::NoSum {
        key: _, reason: _ } | Error::WrongCluster { expected: _, actual: _ } | Error::WrongNode { expected: _,
        expected_incarnation: _, actual: _, actual_incarnation: _ } | Error::NotFound { what: _ }
        | Error::NoKeyspace { name: _ } | Error::Unauthenticated { reason: _ } | Error::PermissionDenied { user: _,
        reason: _ } | Error::Internal(_),
}

complete! {
    AccessChange: AccessChange::PutUser(_) | AccessChange::DeleteUser(_) | AccessChange::PutRole(_)
        | AccessChange::DeleteRole(_) | AccessChange::AcceptCertified(_),
    Level: Level::None | Level::View | Level::Operate | Level::Admin,
    AccessOverview: AccessOverview { number: _, table: _, pending: _ },
    AccessRole: AccessRole { name: _, keys: _, level: _ },
    AccessTable: AccessTable { users: _, roles: _, accepts_certified: _, refused_certificates: _ },
    AccessToken: AccessToken { hash: _, expires_ms: _ },
    AccessUser: AccessUser { name: _, roles: _, tokens: _, certificates: _, password: _, change: _ },
    KeyGrant: KeyGrant { range: _, read: _, write: _ },
    TokenHash: TokenHash(_),
}

complete! {
    GroupId: GroupId::Placement | GroupId::Shard(_),
}

complete! {
    KeyRange: KeyRange { start: _, end: _ },
}

complete! {
    Layout: Layout::Ordered | Layout::Hash(_),
    Buckets: Buckets { count: _, parts: _ },
    Definition: Definition { keyspace: _, retired: _ },
    Keyspace: Keyspace { name: _, prefix: _, layout: _ },
}

complete! {
    Duty: Duty::Serve | Duty::Drain | Duty::Leave,
    Role: Role::Both | Role::Data | Role::Placement,
    Member: Member { id: _, incarnation: _, name: _, node_address: _, client_address: _ },
}

complete! {
    NoSum: NoSum::NotANumber | NoSum::OutOfRange,
}

complete! {
    Arrangement: Arrangement::SetDuty { node: _, duty: _ } | Arrangement::SetRule(_)
        | Arrangement::DeleteRule { prefix: _ } | Arrangement::SetSetting { name: _, value: _ }
        | Arrangement::SetPaused(_) | Arrangement::CancelOperator { shard: _, number: _ } | Arrangement::MoveReplica
        { shard: _, from: _, to: _ } | Arrangement::MergeShard { shard: _ } | Arrangement::CreateKeyspace(_)
        | Arrangement::DeleteKeyspace { name: _ } | Arrangement::RemoveNode { node: _ }
        | Arrangement::ChangeAccess(_),
    Event: Event { at: _, text: _ },
    Explained: Explained { shard: _, rule: _, findings: _ },
    Finding: Finding { aim: _, state: _, text: _, reason: _, obstacle: _ },
    NodeOverview: NodeOverview { member: _, report: _, duty: _, health: _, silent_for: _, replicas: _,
        leaders: _ },
    OperatorOverview: OperatorOverview { shard: _, number: _, aim: _, action: _, reason: _, step: _,
        progress: _, bytes: _, expires: _, from_node: _, to_node: _, right_shard: _ },
    Overview: Overview { driver: _, at: _, paused: _, nodes: _, shards: _, operators: _, rules: _,
        settings: _, events: _ },
    Setting: Setting { name: _, value: _, is_set: _ },
    ShardOverview: ShardOverview { shard: _, report: _, busy_for: _, quiet_for: _ },
}

complete! {
    PasswordHash: PasswordHash::OfToken(_) | PasswordHash::OfPassword(_),
    StoredPassword: StoredPassword { salt: _, hash: _ },
}

complete! {
    WatchStart: WatchStart::Now | WatchStart::Current | WatchStart::After(_),
    ChangesPage: ChangesPage { versions: _, rest: _, rest_below: _ },
    ConsistentSnapshot: ConsistentSnapshot { as_of: _, border: _ },
    ReadChanges: ReadChanges { range: _, after: _, up_to: _, below: _ },
}

complete! {
    Load: Load { operations: _, bytes: _ },
    NodeReport: NodeReport { node: _, labels: _, role: _, capacity_bytes: _, used_bytes: _, sync: _,
        round_trip: _, clock_ms: _, feature_level: _, access_number: _, processor_percent: _ },
    ShardReport: ShardReport { shard: _, epoch: _, leader: _, term: _, led_for: _, learners: _, lags: _,
        size: _, load: _, sample: _ },
}

complete! {
    Condition: Condition::Version { key: _, version: _ } | Condition::Value { key: _, value: _ }
        | Condition::Exists { key: _ },
    Operation: Operation::Put { key: _, value: _ } | Operation::Delete { key: _ } | Operation::Add { key: _,
        amount: _ } | Operation::PutWithTtl { key: _, value: _, ttl: _ },
    ReadKind: ReadKind::Linearizable | ReadKind::Follower | ReadKind::MaxStaleness(_) | ReadKind::After(_)
        | ReadKind::At(_),
    Answered: Answered { shard: _, replica: _, leader: _, timestamp: _, as_of: _ },
    KeyValue: KeyValue { key: _, versioned: _ },
    KeyVersion: KeyVersion { key: _, value: _, version: _, ttl: _ },
    Versioned: Versioned { value: _, version: _ },
}

complete! {
    Label: Label { name: _, value: _ },
    Rule: Rule { prefix: _, replicas: _, required: _, forbidden: _, preferred_leaders: _, spread: _ },
}

complete! {
    Epoch: Epoch { conf: _, bounds: _ },
    Replica: Replica { id: _, node: _ },
    ShardDescriptor: ShardDescriptor { id: _, range: _, epoch: _, replicas: _ },
    Size: Size { keys: _, bytes: _ },
}

complete! {
    Timestamp: Timestamp(_),
}

complete! {
    GroupStatus: GroupStatus { group: _, replica: _, role: _, leader: _, term: _, last_index: _,
        applied_index: _, purged_index: _, shard: _, state_hash: _ },
    NodeStatus: NodeStatus { cluster: _, member: _, version: _, uptime_s: _, ready: _, free_bytes: _,
        disk_full_in_s: _, groups: _, members: _, lineage: _ },
    OverviewQuery: OverviewQuery { shards: _ },
    Page: Page { items: _, ttls: _, rest: _, as_of: _, rest_snapshot: _, answered: _, unordered: _ },
    ReadableShard: ReadableShard { shard: _, last: _, oldest: _, history_ms: _, clock_ms: _ },
    Unordered: Unordered { resume: _ },
}
