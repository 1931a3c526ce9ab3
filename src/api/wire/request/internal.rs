//! Requests between nodes, except Raft messages, and their responses. Pure.

use std::time::Duration;

use quorate_base::types::access::AccessChange;
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::placement::{PlacementAnswer, PlacementCommand, ReportReply};
use quorate_base::types::report::Report;
use quorate_base::types::samples::{HistoryPart, HistoryQuery};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::transaction::AttemptState;
use quorate_base::types::{GroupId, Key, NodeId, Position, Timestamp};

use crate::wire::merge::{MergeReply, MergeRequest};
use crate::wire::request::{
    AttemptQuestion, Check, CheckResult, Confirmation, CreateReplica, Creation, EtcdAnswer, EtcdRequest,
    Fitness, FormRequest, FormResponse, HoldKeys, JoinRequest, JoinResponse, MembershipStatus, NodeSurvey,
    QuietAnswer, QuietHeartbeats, RecoveryStep, ReplicaName, Route, StepAnswer, StepRequest, TimeLeft,
    requests,
};

requests! {
    /// A request from another node.
    #[derive(Debug, Clone)]
    InternalRequest => InternalResponse in Internal;

    /// Forms a cluster.
    form: Form(form: FormRequest) -> response: FormResponse;
    /// Adds the sender to the cluster.
    join: Join(join: JoinRequest) -> joined: JoinResponse;
    /// Returns the position that a follower must have applied before it answers a linearizable read. For the
    /// leader of the group.
    read_position: ReadPosition(group: GroupId, confirmation: Option<Confirmation>) -> position: Position;
    /// Changes placement's state. For the leader of placement's group.
    placement: Placement(command: PlacementCommand) -> answer: PlacementAnswer;
    /// Changes users and roles in one step, if their table still has this number. For the leader of placement's group.
    change_access: ChangeAccess(expected: u64, changes: Vec<AccessChange>) -> answer: PlacementAnswer;
    /// Reports the state of the sending node and its shards. For the leader of placement's group.
    report: Report(report: Box<Report>) -> reply: ReportReply;
    /// Creates a replica on the receiving node.
    create_replica: CreateReplica(create: CreateReplica) -> creation: Creation;
    /// Returns whether a replica is a member of its shard's group, and the shard as its leader knows it. If the shard was
    /// absorbed, that is the absorbing shard. For the shard's leader.
    membership: Membership(name: ReplicaName) -> status: MembershipStatus, shard: ShardDescriptor;
    /// Reports that a replica on the receiving node was probably removed from its shard. The receiver checks
    /// this with [`InternalRequest::Membership`].
    replica_left: ReplicaLeft(name: ReplicaName);
    /// Checks the state of a replica on the receiving node.
    check_replica: CheckReplica(name: ReplicaName, check: Check) -> checked: CheckResult;
    /// Returns the samples that the sender lacks, for its console.
    history: History(query: HistoryQuery) -> part: Box<HistoryPart>;
    /// One step of a merge.
    merge: Merge(request: MergeRequest) -> reply: MergeReply;
    /// A request of the etcd API. For the leader of the keyspace's shard.
    etcd: Etcd(request: Box<EtcdRequest>) -> answer: EtcdAnswer;
    /// Returns the remaining times of the leases in a keyspace of etcd clients, if the session with this token is the last one
    /// that has ended on the receiving node.
    lease_times: LeaseTimes(keyspace: KeyspaceName, token: Timestamp) -> times: Option<Vec<TimeLeft>>;
    /// Applies a step of a write to several shards. For the leader of the shard.
    apply_step: ApplyStep(request: Box<StepRequest>) -> answer: StepAnswer;
    /// Returns whether an attempt to write to several shards can still commit. For the leader of its first shard.
    attempt_state: AttemptState(question: AttemptQuestion) -> state: AttemptState;
    /// Returns whether any of these keys of one shard may have changed since they were read at a timestamp.
    has_changed: HasChanged(keys: Vec<Key>, since: Timestamp) -> has_changed: bool;
    /// Delays writes of keys for a read of several shards, or ends that. For the leader of the shard.
    hold_keys: HoldKeys(hold: HoldKeys);
    /// Closes a keyspace for the writes of the receiving node's clients, or ends that.
    close_keyspace: CloseKeyspace(closure: KeyspaceClosure);
    /// Returns what the receiving node has, and which of these nodes answer it. For the plan of a recovery.
    survey_node: SurveyNode(probed: Vec<NodeId>) -> survey: Box<NodeSurvey>;
    /// Performs a step of a recovery on the receiving node.
    recover_node: RecoverNode(step: Box<RecoveryStep>);
    /// Returns the time on the wall clock of the receiving node, and the median of all clocks if that node has measured it.
    /// Both count from 1970.
    clock: Clock -> wall_us: u64, median_ms: Option<u64>;
    /// Returns how well the receiving node could lead, with this replica if one is named.
    fitness: Fitness(route: Option<Route>) -> fitness: Fitness;
    /// Returns those of the shards with these keys that the receiving node leads with a majority.
    led_shards: LedShards(keys: Vec<Key>) -> shards: Vec<ShardDescriptor>;
    /// The heartbeats of the quiet groups that the sender leads, to their replicas on the receiving node.
    quiet_heartbeats: QuietHeartbeats(quiet: QuietHeartbeats) -> answer: QuietAnswer;
    /// Returns the last term in which each of these replicas on the receiving node voted or followed a leader; `None` if it
    /// does not exist.
    terms: Terms(routes: Vec<Route>) -> terms: Vec<Option<u64>>;
    /// Like [`InternalRequest::ReadPosition`], for several shards. `None` where the leader cannot answer at once.
    read_positions: ReadPositions(questions: Vec<(GroupId, Confirmation)>) -> positions: Vec<Option<Position>>;
}

/// Keeps writes out of a keyspace during one attempt to delete it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyspaceClosure {
    pub keyspace: KeyspaceName,
    /// A random id.
    pub attempt: u64,
    /// The time after which the result of the attempt is final. `None`: it is final now.
    pub lasts: Option<Duration>,
}
