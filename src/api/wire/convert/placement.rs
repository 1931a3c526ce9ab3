//! Converts the messages of `placement.proto`, and the messages for placement in `transport.proto`. Pure.

use quorate_base::codec::value;
use quorate_base::types::access::AccessChange;
use quorate_base::types::keyspace::Definition;
use quorate_base::types::limits::{FullKeyspace, Limits};
use quorate_base::types::node::{JoiningNode, Member};
use quorate_base::types::operator::{SplitPoint, Step};
use quorate_base::types::overview::Arrangement;
use quorate_base::types::placement::{Changes, PlacementAnswer, PlacementCommand, ReportReply};
use quorate_base::types::report::{DiskState, Load, ProcessorUse, Report, ShardStep, Usage, Work};
use quorate_base::types::request_sample::{REQUEST_KEYS_MAX, RequestSample};
use quorate_base::types::shard::{Epoch, ShardDescriptor};
use quorate_base::types::{ClusterId, Incarnation, Key, NodeId, ShardId};

use crate::error::{Error, Result};
use crate::wire::convert::access::{decode_stored_access, encode_stored_access};
use crate::wire::convert::admin::{
    arrangement_bytes, arrangement_in, decode_definition, decode_node_report, decode_rule,
    decode_shard_report, encode_definition, encode_node_report, encode_rule, encode_shard_report, usage_of,
    usage_out,
};
use crate::wire::convert::cluster::{
    decode_member, decode_replica, encode_member, encode_replica, numbered, shard_of, shard_out,
};
use crate::wire::convert::kv::ForCluster;
use crate::wire::convert::transport::{initial_node_of, initial_node_out};
use crate::wire::convert::{
    at_most, check_bound, cluster_bytes, decode_cluster_id, required, sixteen, sixteen_bytes,
};
use crate::wire::proto::v1;
use crate::wire::request::{JoinRequest, JoinResponse, ShardRoute};

/// Version of the format of `ChangePlacementRequest.logged`.
const LOGGED_FORMAT: u8 = 1;

/// Commands that any node may send have fields of their own, so that a node of another version can name the
/// unknown field in its error. All others are sent in the format of the log.
pub fn command_out(command: PlacementCommand) -> v1::ChangePlacementRequest {
    use v1::change_placement_request::Command;
    let command = match command {
        PlacementCommand::RecordMember(member) => Command::RecordMember(encode_member(member)),
        PlacementCommand::RecordShard(shard) => Command::RecordShard(shard_out(shard)),
        PlacementCommand::AllocateIds { count } => Command::TakeIds(count),
        PlacementCommand::AddMember(joining_node) => Command::AddMember(encode_joining_node(joining_node)),
        other @ (PlacementCommand::DescribeNode { .. }
        | PlacementCommand::SetDuty { .. }
        | PlacementCommand::SetSilentSince { .. }
        | PlacementCommand::SetRule(_)
        | PlacementCommand::DeleteRule { .. }
        | PlacementCommand::SetSetting { .. }
        | PlacementCommand::SetPaused(_)
        | PlacementCommand::RecordOperators(_)
        | PlacementCommand::EndOperator { .. }
        | PlacementCommand::CreateKeyspace(_)
        | PlacementCommand::RetireKeyspace { .. }
        | PlacementCommand::SetAccess { .. }
        | PlacementCommand::ChangeClosure(_)) => Command::Logged(value::encode(LOGGED_FORMAT, &other).into()),
    };
    v1::ChangePlacementRequest { command: Some(command) }
}

/// Rejects commands that have fields of their own, because their checks would be skipped.
fn decode_logged_command(logged: &[u8]) -> Result<PlacementCommand> {
    let command = value::decode("a change of placement", LOGGED_FORMAT, logged)
        .map_err(|error| Error::invalid("logged", error.to_string()))?;
    match command {
        PlacementCommand::RecordMember(_)
        | PlacementCommand::RecordShard(_)
        | PlacementCommand::AllocateIds { .. }
        | PlacementCommand::AddMember(_) => {
            Err(Error::invalid("logged", "this command must use its own field"))
        }
        PlacementCommand::SetAccess { .. } => {
            Err(Error::invalid("logged", "only placement's leader changes users and roles"))
        }
        PlacementCommand::SetRule(rule) => Ok(PlacementCommand::SetRule(decode_rule(encode_rule(rule))?)),
        PlacementCommand::CreateKeyspace(keyspace) => {
            let sent = encode_definition(Definition { keyspace, retired: false });
            let checked = decode_definition(sent)?.keyspace;
            Ok(PlacementCommand::CreateKeyspace(checked))
        }
        other @ (PlacementCommand::DescribeNode { .. }
        | PlacementCommand::SetDuty { .. }
        | PlacementCommand::SetSilentSince { .. }
        | PlacementCommand::DeleteRule { .. }
        | PlacementCommand::SetSetting { .. }
        | PlacementCommand::SetPaused(_)
        | PlacementCommand::RecordOperators(_)
        | PlacementCommand::EndOperator { .. }
        | PlacementCommand::RetireKeyspace { .. }
        | PlacementCommand::ChangeClosure(_)) => Ok(other),
    }
}

/// Maximum number of ids in one request. A split or a membership change needs far fewer.
const IDS_AT_ONCE_MAX: usize = 1_000;

pub fn command_of(request: v1::ChangePlacementRequest) -> Result<PlacementCommand> {
    use v1::change_placement_request::Command;
    Ok(match required("command", request.command)? {
        Command::RecordMember(member) => PlacementCommand::RecordMember(decode_member(member)?),
        Command::RecordShard(shard) => PlacementCommand::RecordShard(decode_recorded_shard(shard)?),
        Command::TakeIds(0) => return Err(Error::invalid("take_ids", "must be at least 1")),
        Command::TakeIds(count) => {
            at_most("take_ids", "ids", count as usize, IDS_AT_ONCE_MAX)?;
            PlacementCommand::AllocateIds { count }
        }
        Command::AddMember(joining_node) => PlacementCommand::AddMember(decode_joining_node(joining_node)?),
        Command::Logged(logged) => decode_logged_command(&logged)?,
    })
}

pub fn access_changes_out(expected: u64, changes: Vec<AccessChange>) -> v1::ChangeAccessRequest {
    let encoded = |change| arrangement_bytes(Arrangement::ChangeAccess(change)).into();
    v1::ChangeAccessRequest { expected, changes: changes.into_iter().map(encoded).collect() }
}

pub fn access_changes_of(request: v1::ChangeAccessRequest) -> Result<(u64, Vec<AccessChange>)> {
    let changes = request.changes.iter().map(|encoded| match arrangement_in(encoded)? {
        Arrangement::ChangeAccess(change) => Ok(change),
        _other => Err(Error::invalid("changes", "must be changes of users and roles")),
    });
    Ok((request.expected, changes.collect::<Result<_>>()?))
}

pub fn answer_out(answer: PlacementAnswer) -> v1::ChangePlacementResponse {
    use v1::change_placement_response::{Answer, Missing, Outdated, Recorded};
    let answer = match answer {
        PlacementAnswer::Recorded => Answer::Recorded(Recorded {}),
        PlacementAnswer::Outdated => Answer::Outdated(Outdated {}),
        PlacementAnswer::FirstId(first) => Answer::FirstId(first),
        PlacementAnswer::Member(node) => Answer::Member(node.0),
        PlacementAnswer::Missing => Answer::Missing(Missing {}),
    };
    v1::ChangePlacementResponse { answer: Some(answer) }
}

pub fn answer_of(response: v1::ChangePlacementResponse) -> Result<PlacementAnswer> {
    use v1::change_placement_response::Answer;
    Ok(match required("answer", response.answer)? {
        Answer::Recorded(_) => PlacementAnswer::Recorded,
        Answer::Outdated(_) => PlacementAnswer::Outdated,
        Answer::FirstId(first) => PlacementAnswer::FirstId(first),
        Answer::Member(node) => PlacementAnswer::Member(NodeId(node)),
        Answer::Missing(_) => PlacementAnswer::Missing,
    })
}

pub fn report_out(report: Report) -> v1::ReportRequest {
    let counted = report.counted_bytes.into_iter();
    v1::ReportRequest {
        counted_bytes: counted.map(|(shard, bytes)| v1::CountedBytes { shard: shard.0, bytes }).collect(),
        changed: report.changed.into_iter().map(shard_out).collect(),
        since: report.since,
        accepts_certified: report.accepts_certified,
        usage: Some(encode_node_usage(report.usage)),
        node: Some(encode_node_report(report.node)),
        led: report.led.into_iter().map(encode_shard_report).collect(),
    }
}

pub fn report_of(request: v1::ReportRequest) -> Result<Report> {
    let led = request.led.into_iter().map(decode_shard_report);
    Ok(Report {
        changed: decode_shards(request.changed)?,
        since: request.since,
        accepts_certified: request.accepts_certified,
        node: decode_node_report(required("node", request.node)?)?,
        led: led.collect::<Result<_>>()?,
        usage: decode_node_usage(request.usage.unwrap_or_default())?,
        counted_bytes: request.counted_bytes.iter().map(|it| (ShardId(it.shard), it.bytes)).collect(),
    })
}

fn encode_node_usage(usage: Usage) -> v1::NodeUsage {
    let processors = usage.processors.map(|it| v1::ProcessorUse {
        allowed_millicores: it.allowed_millicores,
        available_millicores: it.available_millicores,
        own_millicores: it.own_millicores,
    });
    let work = usage.work.into_iter().map(|(shard, Work { reads, writes })| v1::ShardWork {
        shard: shard.0,
        reads: reads.operations,
        read_bytes: reads.bytes,
        writes: writes.operations,
        written_bytes: writes.bytes,
    });
    let old_versions =
        usage.old_version_bytes.into_iter().map(|(shard, bytes)| v1::CountedBytes { shard: shard.0, bytes });
    let expiring_keys =
        usage.expiring_keys.into_iter().map(|(shard, keys)| v1::CountedKeys { shard: shard.0, keys });
    v1::NodeUsage {
        broken_links: usage.broken_links,
        old_version_bytes: old_versions.collect(),
        expiring_keys: expiring_keys.collect(),
        requests: usage.requests.into_iter().map(encode_requests).collect(),
        spare_disk_bytes: usage.disk.spare_bytes,
        needs_disk_relief: usage.disk.needs_relief,
        is_rewriting: usage.disk.is_rewriting,
        processors,
        apply_percent: usage.apply_percent,
        work: work.collect(),
    }
}

fn decode_node_usage(usage: v1::NodeUsage) -> Result<Usage> {
    let processors = usage.processors.map(|it| ProcessorUse {
        allowed_millicores: it.allowed_millicores,
        available_millicores: it.available_millicores,
        own_millicores: it.own_millicores,
    });
    let work = usage.work.into_iter().map(|it| {
        let reads = Load { operations: it.reads, bytes: it.read_bytes };
        let writes = Load { operations: it.writes, bytes: it.written_bytes };
        (ShardId(it.shard), Work { reads, writes })
    });
    let disk = DiskState {
        spare_bytes: usage.spare_disk_bytes,
        needs_relief: usage.needs_disk_relief,
        is_rewriting: usage.is_rewriting,
    };
    Ok(Usage {
        disk,
        processors,
        apply_percent: usage.apply_percent,
        work: work.collect(),
        broken_links: usage.broken_links,
        old_version_bytes: usage.old_version_bytes.iter().map(|it| (ShardId(it.shard), it.bytes)).collect(),
        expiring_keys: usage.expiring_keys.iter().map(|it| (ShardId(it.shard), it.keys)).collect(),
        requests: usage.requests.into_iter().map(decode_requests).collect::<Result<_>>()?,
    })
}

fn encode_requests((shard, sample): (ShardId, RequestSample)) -> v1::RequestSample {
    let requests = sample.requests.into_iter().map(|keys| v1::request_sample::Request { keys });
    v1::RequestSample { shard: shard.0, per_second: sample.per_second, requests: requests.collect() }
}

fn decode_requests(message: v1::RequestSample) -> Result<(ShardId, RequestSample)> {
    let requests: Vec<_> = message.requests.into_iter().map(|request| request.keys).collect();
    for keys in &requests {
        if !(1..=REQUEST_KEYS_MAX).contains(&keys.len()) || !keys.is_sorted() {
            return Err(Error::invalid("requests", "must have one to four keys each, in ascending order"));
        }
        keys.iter().try_for_each(|key| check_bound("requests", key))?;
    }
    Ok((ShardId(message.shard), RequestSample { per_second: message.per_second, requests }))
}

pub fn report_reply_out(orders: ReportReply) -> v1::ReportResponse {
    let ReportReply {
        changes,
        steps,
        hosts,
        snapshot_bytes_per_second,
        access,
        feature_level,
        source,
        limits,
        is_standby,
        is_drill,
        closure,
        read_only_nodes,
        is_drained,
    } = orders;
    let full = limits.full.into_iter().map(|FullKeyspace { name, prefix, limit_bytes }| v1::FullKeyspace {
        name,
        prefix,
        limit_bytes,
    });
    let rates = limits
        .rates
        .into_iter()
        .map(|(user, operations_per_second)| v1::UserRate { user, operations_per_second });
    v1::ReportResponse {
        upto: changes.upto,
        more: changes.more,
        members: changes.members.into_iter().map(encode_member).collect(),
        shards: changes.shards.into_iter().map(shard_out).collect(),
        steps: steps.into_iter().map(encode_step).collect(),
        hosts: hosts.into_iter().map(|node| node.0).collect(),
        snapshot_bytes_per_second,
        keyspaces: changes.keyspaces.into_iter().map(encode_definition).collect(),
        access: access.map(encode_stored_access),
        source_cluster_id: cluster_bytes(source),
        full_keyspaces: full.collect(),
        user_rates: rates.collect(),
        limited_keyspaces: usage_out(limits.usage),
        is_standby,
        is_drill,
        closure,
        read_only_nodes: read_only_nodes.into_iter().map(|node| node.0).collect(),
        is_drained,
        feature_level,
    }
}

pub fn report_reply_of(response: v1::ReportResponse) -> Result<ReportReply> {
    let keyspaces = response.keyspaces.into_iter().map(decode_definition);
    let changes = Changes {
        upto: response.upto,
        more: response.more,
        members: decode_members(response.members)?,
        shards: decode_shards(response.shards)?,
        keyspaces: keyspaces.collect::<Result<_>>()?,
    };
    let steps = response.steps.into_iter().map(decode_step);
    let full = response
        .full_keyspaces
        .into_iter()
        .map(|v1::FullKeyspace { name, prefix, limit_bytes }| FullKeyspace { name, prefix, limit_bytes });
    let rates = response.user_rates.into_iter().map(|rate| (rate.user, rate.operations_per_second));
    Ok(ReportReply {
        limits: Limits {
            full: full.collect(),
            usage: usage_of(response.limited_keyspaces),
            rates: rates.collect(),
        },
        changes,
        steps: steps.collect::<Result<_>>()?,
        source: decode_cluster_id(&response.source_cluster_id)?,
        hosts: response.hosts.into_iter().map(NodeId).collect(),
        snapshot_bytes_per_second: response.snapshot_bytes_per_second,
        access: response.access.map(decode_stored_access),
        feature_level: response.feature_level,
        is_standby: response.is_standby,
        is_drill: response.is_drill,
        closure: response.closure,
        read_only_nodes: response.read_only_nodes.into_iter().map(NodeId).collect(),
        is_drained: response.is_drained,
    })
}

fn encode_step(step: ShardStep) -> v1::ShardStep {
    use v1::shard_step::Step as Sent;
    let sent = match step.step {
        Step::AddReplica(node) => Sent::AddReplica(node.0),
        Step::AddReadReplica(node) => Sent::AddReadReplica(node.0),
        Step::RemoveReplica(replica) => Sent::RemoveReplica(encode_replica(replica)),
        Step::TransferLeader(node) => Sent::TransferLeader(node.0),
        Step::Split(SplitPoint::Middle) => Sent::Split(Key::new()),
        Step::Split(SplitPoint::Key(key)) => Sent::Split(key),
        Step::Merge { right, epoch } => Sent::Merge(v1::AbsorbNeighbour {
            right: right.0,
            conf_epoch: epoch.conf,
            bounds_epoch: epoch.bounds,
        }),
    };
    v1::ShardStep {
        shard: step.shard.0,
        conf_epoch: step.epoch.conf,
        bounds_epoch: step.epoch.bounds,
        step: Some(sent),
    }
}

fn decode_step(step: v1::ShardStep) -> Result<ShardStep> {
    use v1::shard_step::Step as Sent;
    let shard = ShardId(step.shard);
    let epoch = Epoch { conf: step.conf_epoch, bounds: step.bounds_epoch };
    let step = match required("step", step.step)? {
        Sent::AddReplica(node) => Step::AddReplica(NodeId(node)),
        Sent::AddReadReplica(node) => Step::AddReadReplica(NodeId(node)),
        Sent::RemoveReplica(replica) => Step::RemoveReplica(decode_replica(replica)),
        Sent::TransferLeader(node) => Step::TransferLeader(NodeId(node)),
        Sent::Split(key) if key.is_empty() => Step::Split(SplitPoint::Middle),
        Sent::Split(key) => {
            check_bound("step.split", &key)?;
            Step::Split(SplitPoint::Key(key))
        }
        Sent::Merge(merge) => Step::Merge {
            right: ShardId(numbered("step.merge.right", merge.right)?),
            epoch: Epoch { conf: merge.conf_epoch, bounds: merge.bounds_epoch },
        },
    };
    Ok(ShardStep { shard, epoch, step })
}

pub fn join_out(join: JoinRequest) -> v1::JoinRequest {
    v1::JoinRequest {
        token: join.token,
        newcomer: Some(encode_joining_node(join.joining_node)),
        feature_level: join.feature_level,
    }
}

pub fn join_of(request: v1::JoinRequest) -> Result<JoinRequest> {
    Ok(JoinRequest {
        token: request.token,
        joining_node: decode_joining_node(required("newcomer", request.newcomer)?)?,
        feature_level: request.feature_level,
    })
}

pub fn joined_out(joined: JoinResponse) -> v1::JoinResponse {
    v1::JoinResponse {
        node: joined.node.0,
        cluster_id: sixteen_bytes(joined.cluster.0),
        founders: joined.initial_nodes.into_iter().map(initial_node_out).collect(),
        members: joined.members.into_iter().map(encode_member).collect(),
    }
}

pub fn joined_of(response: v1::JoinResponse) -> Result<JoinResponse> {
    let initial_nodes = response.founders.into_iter().map(initial_node_of);
    Ok(JoinResponse {
        node: NodeId(response.node),
        cluster: ClusterId(sixteen("cluster_id", &response.cluster_id)?),
        initial_nodes: initial_nodes.collect::<Result<_>>()?,
        members: decode_members(response.members)?,
    })
}

pub fn locate_of(request: v1::LocateRequest) -> Result<ForCluster<Key>> {
    check_bound("key", &request.key)?;
    Ok((request.key, decode_cluster_id(&request.cluster_id)?))
}

pub fn locate_out(key: Key, cluster: Option<ClusterId>) -> v1::LocateRequest {
    v1::LocateRequest { key, cluster_id: cluster_bytes(cluster) }
}

pub fn located_out(route: ShardRoute) -> v1::LocateResponse {
    v1::LocateResponse { route: Some(encode_route(route)) }
}

pub fn located_of(response: v1::LocateResponse) -> Result<ShardRoute> {
    decode_route(required("route", response.route)?)
}

pub fn watch_of(request: &v1::WatchRoutesRequest) -> Result<Option<ClusterId>> {
    decode_cluster_id(&request.cluster_id)
}

pub fn watch_out(cluster: Option<ClusterId>) -> v1::WatchRoutesRequest {
    v1::WatchRoutesRequest { cluster_id: cluster_bytes(cluster) }
}

pub fn routes_out(routes: Vec<ShardRoute>) -> v1::WatchRoutesResponse {
    v1::WatchRoutesResponse { routes: routes.into_iter().map(encode_route).collect() }
}

pub fn routes_of(response: v1::WatchRoutesResponse) -> Result<Vec<ShardRoute>> {
    response.routes.into_iter().map(decode_route).collect()
}

fn encode_route(route: ShardRoute) -> v1::ShardRoute {
    v1::ShardRoute { shard: Some(shard_out(route.shard)), leader: route.leader.map(|node| node.0) }
}

fn decode_route(route: v1::ShardRoute) -> Result<ShardRoute> {
    Ok(ShardRoute {
        shard: shard_of(required("route.shard", route.shard)?)?,
        leader: route.leader.map(NodeId),
    })
}

fn encode_joining_node(joining_node: JoiningNode) -> v1::Newcomer {
    v1::Newcomer {
        incarnation: sixteen_bytes(joining_node.incarnation.0),
        name: joining_node.name,
        node_address: joining_node.node_address,
        client_address: joining_node.client_address,
    }
}

fn decode_joining_node(joining_node: v1::Newcomer) -> Result<JoiningNode> {
    Ok(JoiningNode {
        incarnation: Incarnation(sixteen("newcomer.incarnation", &joining_node.incarnation)?),
        name: joining_node.name,
        node_address: joining_node.node_address,
        client_address: joining_node.client_address,
    })
}

fn decode_members(members: Vec<v1::Member>) -> Result<Vec<Member>> {
    members.into_iter().map(decode_member).collect()
}

fn decode_shards(shards: Vec<v1::ShardDescriptor>) -> Result<Vec<ShardDescriptor>> {
    shards.into_iter().map(decode_recorded_shard).collect()
}

/// Placement's own group is never recorded.
fn decode_recorded_shard(shard: v1::ShardDescriptor) -> Result<ShardDescriptor> {
    match shard.id {
        0 => Err(Error::invalid("shard.id", "must be at least 1")),
        _ => shard_of(shard),
    }
}
