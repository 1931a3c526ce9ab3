//! Converts the messages of a recovery in `cluster.proto` and `transport.proto`. Pure.

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use quorate_base::codec::value;
use quorate_base::types::recovery::{RecoveredShard, RecoveryReport, RecoveryRequest, UsersChoice};
use quorate_base::types::{ClusterId, NodeId, Position, ReplicaId, ShardId, Timestamp};

use crate::error::{Error, Result};
use crate::wire::convert::kv::ForCluster;
use crate::wire::convert::transport::{position_of, position_out};
use crate::wire::convert::{at_most, cluster_bytes, decode_cluster_id, decode_range, encode_range, required};
use crate::wire::proto::v1;
use crate::wire::request::{NodeSurvey, Recover, RecoveryStep, ReplicaChange};

const FORMAT: u8 = 1;
/// Nodes that one request can name.
const LOST_MAX: usize = 1_000;

pub fn request_out(Recover { request, running }: Recover, cluster: Option<ClusterId>) -> v1::RecoverRequest {
    v1::RecoverRequest {
        cluster_id: cluster_bytes(cluster),
        lost: request.lost,
        plan: request.plan.unwrap_or_default(),
        accept_loss: request.accept_loss,
        suspend_users: request.users.map(|choice| choice == UsersChoice::Suspend),
        running: running.into_iter().map(|node| node.0).collect(),
    }
}

pub fn request_of(request: v1::RecoverRequest) -> Result<ForCluster<Recover>> {
    let v1::RecoverRequest { cluster_id, lost, plan, accept_loss, running, suspend_users } = request;
    at_most("running", "nodes", running.len(), LOST_MAX)?;
    at_most("lost", "nodes", lost.len(), LOST_MAX)?;
    let plan = (!plan.is_empty()).then_some(plan);
    let users = suspend_users.map(|suspends| if suspends { UsersChoice::Suspend } else { UsersChoice::Keep });
    let request = RecoveryRequest { lost, plan, accept_loss, users };
    Ok((
        Recover { request, running: running.into_iter().map(NodeId).collect() },
        decode_cluster_id(&cluster_id)?,
    ))
}

pub fn report_out(report: RecoveryReport) -> v1::RecoverResponse {
    let shards = report.shards.into_iter().map(|shard| v1::RecoveredShard {
        shard: shard.shard.0,
        range: Some(encode_range(shard.range)),
        node: shard.node,
        complete_up_to: shard.complete_up_to.0,
        last_contact: shard.last_contact.unwrap_or_default().0,
    });
    v1::RecoverResponse {
        plan: report.plan,
        placement: report.placement.unwrap_or_default(),
        shards: shards.collect(),
        lost_ranges: report.lost_ranges.into_iter().map(encode_range).collect(),
        undecided_keys: report.undecided_keys,
        standby: report.is_standby,
        users: report.users,
        suspended_users: report.suspended_users,
    }
}

pub fn report_of(response: v1::RecoverResponse) -> Result<RecoveryReport> {
    let shards = response.shards.into_iter().map(|shard| {
        Ok(RecoveredShard {
            shard: ShardId(shard.shard),
            range: decode_range("range", required("range", shard.range)?)?,
            node: shard.node,
            complete_up_to: Timestamp(shard.complete_up_to),
            last_contact: (shard.last_contact != 0).then_some(Timestamp(shard.last_contact)),
        })
    });
    let lost_ranges = response.lost_ranges.into_iter().map(|range| decode_range("lost_ranges", range));
    Ok(RecoveryReport {
        plan: response.plan,
        placement: (!response.placement.is_empty()).then_some(response.placement),
        shards: shards.collect::<Result<_>>()?,
        lost_ranges: lost_ranges.collect::<Result<_>>()?,
        undecided_keys: response.undecided_keys,
        is_standby: response.standby,
        users: response.users,
        suspended_users: response.suspended_users,
    })
}

pub fn probed_out(probed: Vec<NodeId>) -> v1::SurveyNodeRequest {
    v1::SurveyNodeRequest { probed: probed.into_iter().map(|node| node.0).collect() }
}

pub fn probed_of(request: v1::SurveyNodeRequest) -> Result<Vec<NodeId>> {
    at_most("probed", "nodes", request.probed.len(), LOST_MAX)?;
    Ok(request.probed.into_iter().map(NodeId).collect())
}

pub fn survey_out(survey: &NodeSurvey) -> v1::SurveyNodeResponse {
    v1::SurveyNodeResponse {
        survey: encoded(survey),
        highest_bounds: survey.highest_bounds,
        highest_timestamp: survey.highest_timestamp.0,
        with_lost_entries: survey.with_lost_entries.keys().map(|replica| replica.0).collect(),
        lost_up_to: survey.with_lost_entries.values().copied().map(position_out).collect(),
    }
}

pub fn survey_of(response: v1::SurveyNodeResponse) -> Result<NodeSurvey> {
    let (highest_bounds, highest_timestamp) =
        (response.highest_bounds, Timestamp(response.highest_timestamp));
    let unreachable = std::iter::repeat(Position { term: u64::MAX, index: u64::MAX });
    let positions = response.lost_up_to.into_iter().map(position_of).chain(unreachable);
    let with_lost_entries = response.with_lost_entries.into_iter().map(ReplicaId).zip(positions).collect();
    Ok(NodeSurvey {
        highest_bounds,
        highest_timestamp,
        with_lost_entries,
        ..decoded("survey", &response.survey)?
    })
}

pub fn step_out(step: &RecoveryStep) -> v1::RecoverNodeRequest {
    let above =
        if let RecoveryStep::Change(_, ReplicaChange::Shards(_, _, above)) = step { above.0 } else { 0 };
    v1::RecoverNodeRequest { step: encoded(step), above }
}

pub fn step_of(request: v1::RecoverNodeRequest) -> Result<RecoveryStep> {
    let mut step = decoded("step", &request.step)?;
    if let RecoveryStep::Change(_, ReplicaChange::Shards(_, _, above)) = &mut step {
        *above = Timestamp(request.above);
    }
    Ok(step)
}

fn encoded(value: &impl Serialize) -> Bytes {
    value::encode(FORMAT, value).into()
}

fn decoded<T: DeserializeOwned>(field: &'static str, bytes: &[u8]) -> Result<T> {
    value::decode(field, FORMAT, bytes).map_err(|error| Error::invalid(field, error.to_string()))
}
