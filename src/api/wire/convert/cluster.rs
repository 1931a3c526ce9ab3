//! Converts the messages of `cluster.proto`. Pure.

use quorate_base::types::job::{JobTag, TaggedPage};
use quorate_base::types::node::Member;
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate_base::types::{ClusterId, Incarnation, Key, NodeId, ReplicaId, ShardId, Timestamp};

use crate::error::{Error, Result};
use crate::wire::convert::kv;
use crate::wire::convert::kv::ForCluster;
use crate::wire::convert::{
    Size, cluster_bytes, decode_cluster_id, decode_node_id, decode_range, encode_range, group_number,
    group_of, required, sixteen, sixteen_bytes,
};
use crate::wire::proto::v1;
use crate::wire::request::{
    AddReplica, BeginHistory, ChangesPage, GroupStatus, HoldHistory, Lineage, NodeStatus, RaiseTimestamp,
    ReadChanges, ReadableShard, ReplicaName, SplitShard, StatusQuery, TransferLeader,
};

pub fn status_request_of(request: v1::StatusRequest) -> Result<ForCluster<StatusQuery>> {
    let query = StatusQuery { state_hash: request.state_hash };
    Ok((query, decode_cluster_id(&request.cluster_id)?))
}

pub fn status_request_out(query: StatusQuery, cluster: Option<ClusterId>) -> v1::StatusRequest {
    v1::StatusRequest { state_hash: query.state_hash, cluster_id: cluster_bytes(cluster) }
}

pub fn member_status_of(request: v1::MemberStatusRequest) -> Result<ForCluster<NodeId>> {
    let node = decode_node_id(request.node).ok_or_else(|| Error::invalid("node", "must be at least 1"))?;
    Ok((node, decode_cluster_id(&request.cluster_id)?))
}

pub fn member_status_out(node: NodeId, cluster: Option<ClusterId>) -> v1::MemberStatusRequest {
    v1::MemberStatusRequest { node: node.0, cluster_id: cluster_bytes(cluster) }
}

pub fn describe_node_of(request: v1::DescribeNodeRequest) -> Result<ForCluster<()>> {
    Ok(((), decode_cluster_id(&request.cluster_id)?))
}

pub fn describe_node_out(cluster: Option<ClusterId>) -> v1::DescribeNodeRequest {
    v1::DescribeNodeRequest { cluster_id: cluster_bytes(cluster) }
}

pub fn transfer_of(request: v1::TransferLeaderRequest) -> Result<ForCluster<TransferLeader>> {
    let transfer = TransferLeader { group: group_of(request.group), to: decode_node_id(request.to) };
    Ok((transfer, decode_cluster_id(&request.cluster_id)?))
}

pub fn transfer_out(transfer: TransferLeader, cluster: Option<ClusterId>) -> v1::TransferLeaderRequest {
    v1::TransferLeaderRequest {
        group: group_number(transfer.group),
        to: transfer.to.unwrap_or_default().0,
        cluster_id: cluster_bytes(cluster),
    }
}

pub fn split_of(request: v1::SplitShardRequest) -> Result<ForCluster<SplitShard>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;
    if request.shard == 0 {
        return Err(Error::invalid("shard", "must be at least 1"));
    }
    let split = SplitShard { shard: ShardId(request.shard), at: Size::default().key("at", request.at)? };
    Ok((split, cluster))
}

pub fn split_out(split: SplitShard, cluster: Option<ClusterId>) -> v1::SplitShardRequest {
    v1::SplitShardRequest { shard: split.shard.0, at: split.at, cluster_id: cluster_bytes(cluster) }
}

pub fn split_done_out(left: ShardDescriptor, right: ShardDescriptor) -> v1::SplitShardResponse {
    v1::SplitShardResponse { left: Some(shard_out(left)), right: Some(shard_out(right)) }
}

pub fn split_done_of(response: v1::SplitShardResponse) -> Result<(ShardDescriptor, ShardDescriptor)> {
    let left = shard_of(required("left", response.left)?)?;
    Ok((left, shard_of(required("right", response.right)?)?))
}

/// A key that selects a shard. The empty key selects the first one.
fn key_in_shard(key: Key) -> Result<Key> {
    if key.is_empty() { Ok(key) } else { Size::default().key("key", key) }
}

pub fn hold_of(request: v1::HoldHistoryRequest) -> Result<ForCluster<HoldHistory>> {
    let (cluster, key) = (decode_cluster_id(&request.cluster_id)?, key_in_shard(request.key)?);
    Ok((HoldHistory { key, from: Timestamp(request.oldest_timestamp) }, cluster))
}

pub fn hold_out(hold: HoldHistory, cluster: Option<ClusterId>) -> v1::HoldHistoryRequest {
    v1::HoldHistoryRequest {
        key: hold.key,
        oldest_timestamp: hold.from.0,
        cluster_id: cluster_bytes(cluster),
    }
}

pub fn held_of(response: v1::HoldHistoryResponse) -> Result<ShardDescriptor> {
    shard_of(required("shard", response.shard)?)
}

pub fn begin_of(request: v1::BeginHistoryRequest) -> Result<ForCluster<BeginHistory>> {
    let cluster = decode_cluster_id(&request.cluster_id)?;
    Ok((BeginHistory { key: key_in_shard(request.key)?, at: Timestamp(request.timestamp) }, cluster))
}

pub fn begin_out(begin: BeginHistory, cluster: Option<ClusterId>) -> v1::BeginHistoryRequest {
    v1::BeginHistoryRequest { key: begin.key, timestamp: begin.at.0, cluster_id: cluster_bytes(cluster) }
}

pub fn begun_of(response: v1::BeginHistoryResponse) -> Result<ShardDescriptor> {
    shard_of(required("shard", response.shard)?)
}

pub fn raise_of(request: v1::RaiseTimestampRequest) -> Result<ForCluster<RaiseTimestamp>> {
    let (cluster, key) = (decode_cluster_id(&request.cluster_id)?, key_in_shard(request.key)?);
    let at_least = Timestamp(request.at_least);
    Ok((RaiseTimestamp { key, at_least, skip_undecided: request.skip_undecided }, cluster))
}

pub fn raise_out(raise: RaiseTimestamp, cluster: Option<ClusterId>) -> v1::RaiseTimestampRequest {
    let RaiseTimestamp { key, at_least, skip_undecided } = raise;
    v1::RaiseTimestampRequest {
        key,
        at_least: at_least.0,
        skip_undecided,
        cluster_id: cluster_bytes(cluster),
    }
}

pub fn raised_out(raised: ReadableShard) -> v1::RaiseTimestampResponse {
    v1::RaiseTimestampResponse {
        shard: Some(shard_out(raised.shard)),
        last_timestamp: raised.last.0,
        oldest_timestamp: raised.oldest.0,
        history_ms: raised.history_ms,
        clock_ms: raised.clock_ms,
    }
}

pub fn raised_of(response: v1::RaiseTimestampResponse) -> Result<ReadableShard> {
    Ok(ReadableShard {
        shard: shard_of(required("shard", response.shard)?)?,
        last: Timestamp(response.last_timestamp),
        oldest: Timestamp(response.oldest_timestamp),
        history_ms: response.history_ms,
        clock_ms: response.clock_ms,
    })
}

pub fn changes_request_of(request: v1::ReadChangesRequest) -> Result<ForCluster<ReadChanges>> {
    let wanted = ReadChanges {
        range: decode_range("range", request.range.unwrap_or_default())?,
        after: Timestamp(request.after),
        up_to: Timestamp(request.up_to),
        below: decode_optional_timestamp(request.below),
    };
    Ok((wanted, decode_cluster_id(&request.cluster_id)?))
}

pub fn changes_request_out(wanted: ReadChanges, cluster: Option<ClusterId>) -> v1::ReadChangesRequest {
    v1::ReadChangesRequest {
        range: Some(encode_range(wanted.range)),
        after: wanted.after.0,
        up_to: wanted.up_to.0,
        below: wanted.below.unwrap_or_default().0,
        cluster_id: cluster_bytes(cluster),
    }
}

pub fn changes_out(TaggedPage { page, tags }: TaggedPage) -> v1::ReadChangesResponse {
    v1::ReadChangesResponse {
        versions: page.versions.into_iter().map(kv::encode_version).collect(),
        resume: page.rest.map(encode_range),
        resume_below: page.rest_below.unwrap_or_default().0,
        tags: tags.into_iter().flat_map(|tag| tag.0).collect(),
    }
}

pub fn changes_of(response: v1::ReadChangesResponse) -> Result<TaggedPage> {
    let tags = response.tags.as_chunks::<{ JobTag::BYTES }>().0.iter().copied().map(JobTag).collect();
    let page = ChangesPage {
        versions: response.versions.into_iter().map(kv::decode_version).collect(),
        rest: response.resume.map(|range| decode_range("resume", range)).transpose()?,
        rest_below: decode_optional_timestamp(response.resume_below),
    };
    Ok(TaggedPage { page, tags })
}

fn decode_optional_timestamp(timestamp: u64) -> Option<Timestamp> {
    (timestamp != 0).then_some(Timestamp(timestamp))
}

pub fn add_replica_of(request: v1::AddReplicaRequest) -> Result<ForCluster<AddReplica>> {
    let add = AddReplica { shard: ShardId(request.shard), node: NodeId(numbered("node", request.node)?) };
    Ok((add, decode_cluster_id(&request.cluster_id)?))
}

pub fn add_replica_out(add: AddReplica, cluster: Option<ClusterId>) -> v1::AddReplicaRequest {
    v1::AddReplicaRequest { shard: add.shard.0, node: add.node.0, cluster_id: cluster_bytes(cluster) }
}

pub fn remove_replica_of(request: v1::RemoveReplicaRequest) -> Result<ForCluster<ReplicaName>> {
    let name = ReplicaName {
        shard: ShardId(request.shard),
        replica: ReplicaId(numbered("replica", request.replica)?),
    };
    Ok((name, decode_cluster_id(&request.cluster_id)?))
}

pub fn remove_replica_out(name: ReplicaName, cluster: Option<ClusterId>) -> v1::RemoveReplicaRequest {
    v1::RemoveReplicaRequest {
        shard: name.shard.0,
        replica: name.replica.0,
        cluster_id: cluster_bytes(cluster),
    }
}

pub fn changed_out(shard: ShardDescriptor) -> Option<v1::ShardDescriptor> {
    Some(shard_out(shard))
}

pub fn changed_of(shard: Option<v1::ShardDescriptor>) -> Result<ShardDescriptor> {
    shard_of(required("shard", shard)?)
}

pub(super) fn numbered(field: &str, id: u64) -> Result<u64> {
    match id {
        0 => Err(Error::invalid(field, "must be at least 1")),
        id => Ok(id),
    }
}

pub fn status_out(status: NodeStatus) -> v1::StatusResponse {
    v1::StatusResponse {
        cluster_id: sixteen_bytes(status.cluster.0),
        member: Some(encode_member(status.member)),
        version: status.version,
        uptime_s: status.uptime_s,
        ready: status.ready,
        free_bytes: status.free_bytes,
        disk_full_in_s: status.disk_full_in_s,
        groups: status.groups.into_iter().map(encode_group_status).collect(),
        members: status.members.into_iter().map(encode_member).collect(),
        is_standby: status.lineage.is_standby,
        is_drill: status.lineage.is_drill,
        source_cluster_id: cluster_bytes(status.lineage.source),
    }
}

pub fn status_of(response: v1::StatusResponse) -> Result<NodeStatus> {
    let groups = response.groups.into_iter().map(decode_group_status);
    let members = response.members.into_iter().map(decode_member);
    Ok(NodeStatus {
        cluster: ClusterId(sixteen("cluster_id", &response.cluster_id)?),
        member: decode_member(required("member", response.member)?)?,
        version: response.version,
        uptime_s: response.uptime_s,
        ready: response.ready,
        free_bytes: response.free_bytes,
        disk_full_in_s: response.disk_full_in_s,
        groups: groups.collect::<Result<_>>()?,
        members: members.collect::<Result<_>>()?,
        lineage: Lineage {
            is_standby: response.is_standby,
            is_drill: response.is_drill,
            source: decode_cluster_id(&response.source_cluster_id)?,
        },
    })
}

pub(super) fn encode_member(member: Member) -> v1::Member {
    v1::Member {
        id: member.id.0,
        incarnation: sixteen_bytes(member.incarnation.0),
        name: member.name,
        node_address: member.node_address,
        client_address: member.client_address,
    }
}

pub(super) fn decode_member(member: v1::Member) -> Result<Member> {
    Ok(Member {
        id: NodeId(member.id),
        incarnation: Incarnation(sixteen("member.incarnation", &member.incarnation)?),
        name: member.name,
        node_address: member.node_address,
        client_address: member.client_address,
    })
}

fn encode_group_status(status: GroupStatus) -> v1::GroupStatus {
    v1::GroupStatus {
        group: group_number(status.group),
        replica: status.replica.0,
        role: status.role,
        leader: status.leader.map(|node| node.0),
        term: status.term,
        last_index: status.last_index,
        applied_index: status.applied_index,
        purged_index: status.purged_index,
        shard: status.shard.map(shard_out),
        state_hash: status.state_hash,
    }
}

fn decode_group_status(status: v1::GroupStatus) -> Result<GroupStatus> {
    Ok(GroupStatus {
        group: group_of(status.group),
        replica: ReplicaId(status.replica),
        role: status.role,
        leader: status.leader.map(NodeId),
        term: status.term,
        last_index: status.last_index,
        applied_index: status.applied_index,
        purged_index: status.purged_index,
        shard: status.shard.map(shard_of).transpose()?,
        state_hash: status.state_hash,
    })
}

pub(super) fn encode_replica(replica: Replica) -> v1::Replica {
    v1::Replica { id: replica.id.0, node: replica.node.0 }
}

pub(super) fn decode_replica(replica: v1::Replica) -> Replica {
    Replica { id: ReplicaId(replica.id), node: NodeId(replica.node) }
}

pub fn shard_out(shard: ShardDescriptor) -> v1::ShardDescriptor {
    let replicas = shard.replicas.into_iter().map(encode_replica);
    v1::ShardDescriptor {
        id: shard.id.0,
        range: Some(encode_range(shard.range)),
        conf_epoch: shard.epoch.conf,
        bounds_epoch: shard.epoch.bounds,
        replicas: replicas.collect(),
    }
}

pub fn shard_of(shard: v1::ShardDescriptor) -> Result<ShardDescriptor> {
    let replicas = shard.replicas.into_iter().map(decode_replica);
    Ok(ShardDescriptor {
        id: ShardId(shard.id),
        range: decode_range("shard.range", required("shard.range", shard.range)?)?,
        epoch: Epoch { conf: shard.conf_epoch, bounds: shard.bounds_epoch },
        replicas: replicas.collect(),
    })
}
