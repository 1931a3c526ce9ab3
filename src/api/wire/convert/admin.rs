//! Converts the messages of `admin.proto`. Pure.

use std::time::Duration;

use prost::Message as _;

use quorate_base::types::access::AccessChange;
use quorate_base::types::keyspace::{Buckets, Definition, Keyspace, KeyspaceName, Layout};
use quorate_base::types::limits::KeyspaceUsage;
use quorate_base::types::node::{Duty, Role};
use quorate_base::types::overview::{
    Arrangement, Event, Explained, Finding, NodeOverview, OperatorOverview, Overview, Setting, ShardOverview,
    SplitObstacle,
};
use quorate_base::types::report::{Load, NodeReport, ShardReport};
use quorate_base::types::rule::{LABEL_CHARS_MAX, LABELS_MAX, Label, Labels, Rule};
use quorate_base::types::shard::{Epoch, Size as ShardSize};
use quorate_base::types::standby::ClosureChange;
use quorate_base::types::timeline::Timeline;
use quorate_base::types::{ClusterId, NodeId, ReplicaId, ShardId, Timestamp};

use crate::error::{Error, Result};
use crate::wire::convert::access::{
    decode_access_name, decode_access_role, decode_user, encode_access_change,
};
use crate::wire::convert::cluster::{decode_member, encode_member, numbered, shard_of, shard_out};
use crate::wire::convert::kv::ForCluster;
use crate::wire::convert::{at_most, check_bound, cluster_bytes, decode_cluster_id, required};
use crate::wire::proto::v1;
use crate::wire::request::{KeyspaceClosure, OverviewQuery};

/// Upper limit for reported numbers of a shard, so that sums over all shards do not overflow.
const AMOUNT_MAX: u64 = 1 << 44;
/// The same for disk sizes.
const DISK_BYTES_MAX: u64 = 1 << 56;
/// Numbers of replicas that a rule may require.
const REPLICAS: [u32; 4] = [1, 3, 5, 7];

pub fn overview_query_of(request: v1::OverviewRequest) -> Result<ForCluster<OverviewQuery>> {
    let query = OverviewQuery { shards: request.shards };
    Ok((query, decode_cluster_id(&request.cluster_id)?))
}

pub fn overview_query_out(query: OverviewQuery, cluster: Option<ClusterId>) -> v1::OverviewRequest {
    v1::OverviewRequest { cluster_id: cluster_bytes(cluster), shards: query.shards, starting_node: 0 }
}

pub fn starting_node_of(request: v1::OverviewRequest) -> Result<ForCluster<NodeId>> {
    Ok((NodeId(request.starting_node), decode_cluster_id(&request.cluster_id)?))
}

pub fn starting_node_out(node: NodeId, cluster: Option<ClusterId>) -> v1::OverviewRequest {
    v1::OverviewRequest { cluster_id: cluster_bytes(cluster), shards: true, starting_node: node.0 }
}

pub fn overview_out(overview: Overview) -> v1::OverviewResponse {
    let settings = overview.settings.into_iter().map(encode_setting);
    v1::OverviewResponse {
        driver: overview.driver.0,
        at: overview.at.0,
        paused: overview.paused,
        nodes: overview.nodes.into_iter().map(encode_node_overview).collect(),
        shards: overview.shards.into_iter().map(encode_shard_overview).collect(),
        operators: overview.operators.into_iter().map(encode_operator).collect(),
        rules: overview.rules.into_iter().map(encode_rule).collect(),
        settings: settings.collect(),
        events: overview.events.into_iter().map(encode_event).collect(),
    }
}

pub fn overview_of(response: v1::OverviewResponse) -> Result<Overview> {
    let (nodes, shards) = (response.nodes.into_iter(), response.shards.into_iter());
    let rules = response.rules.into_iter();
    Ok(Overview {
        driver: NodeId(response.driver),
        at: Timestamp(response.at),
        paused: response.paused,
        nodes: nodes.map(decode_node_overview).collect::<Result<_>>()?,
        shards: shards.map(decode_shard_overview).collect::<Result<_>>()?,
        operators: response.operators.into_iter().map(decode_operator).collect(),
        rules: rules.map(decode_rule).collect::<Result<_>>()?,
        settings: response.settings.into_iter().map(decode_setting).collect(),
        events: response.events.into_iter().map(decode_event).collect(),
    })
}

pub fn explain_of(request: v1::ExplainRequest) -> Result<ForCluster<ShardId>> {
    let shard = ShardId(request.shard);
    Ok((shard, decode_cluster_id(&request.cluster_id)?))
}

pub fn explain_out(shard: ShardId, cluster: Option<ClusterId>) -> v1::ExplainRequest {
    v1::ExplainRequest { cluster_id: cluster_bytes(cluster), shard: shard.0 }
}

pub fn explained_out(explained: Explained) -> v1::ExplainResponse {
    let findings = explained.findings.into_iter();
    v1::ExplainResponse {
        shard: Some(encode_shard_overview(explained.shard)),
        rule: Some(encode_rule(explained.rule)),
        findings: findings.map(encode_finding).collect(),
    }
}

fn encode_finding(Finding { aim, state, text, reason, obstacle }: Finding) -> v1::Finding {
    let obstacle = obstacle.map_or("", SplitObstacle::as_str).to_owned();
    v1::Finding { aim, text, state, obstacle, reason }
}

pub fn explained_of(response: v1::ExplainResponse) -> Result<Explained> {
    let findings = response.findings.into_iter();
    Ok(Explained {
        shard: decode_shard_overview(required("shard", response.shard)?)?,
        rule: decode_rule(required("rule", response.rule)?)?,
        findings: findings.map(decode_finding).collect(),
    })
}

fn decode_finding(v1::Finding { aim, text, state, obstacle, reason }: v1::Finding) -> Finding {
    if reason.is_empty() {
        return finding_of_last_release(aim, state, text);
    }

    let obstacle = SplitObstacle::ALL.into_iter().find(|known| known.as_str() == obstacle);
    Finding { aim, state, text, reason, obstacle }
}

/// A leader of 0.10.0 sends only the text, and puts a hot key into it.
fn finding_of_last_release(aim: String, state: String, text: String) -> Finding {
    let Some((before, _key)) = text.split_once("one hot key: ") else {
        return Finding { aim, state, reason: text.clone(), text, obstacle: None };
    };

    let text = format!("{before}one hot key has most of the load");
    Finding { aim, state, reason: text.clone(), text, obstacle: Some(SplitObstacle::HotKey) }
}

pub fn arrangement_of(request: v1::ArrangeRequest) -> Result<ForCluster<Arrangement>> {
    use v1::arrange_request::Arrangement as Sent;
    let cluster = decode_cluster_id(&request.cluster_id)?;
    let arrangement = match required("arrangement", request.arrangement)? {
        Sent::SetDuty(set) => Arrangement::SetDuty {
            duty: decode_duty(set.duty())?,
            node: NodeId(numbered("set_duty.node", set.node)?),
        },
        Sent::SetRule(rule) => Arrangement::SetRule(decode_rule(rule)?),
        Sent::DeleteRule(delete) => {
            check_bound("delete_rule.prefix", &delete.prefix)?;
            Arrangement::DeleteRule { prefix: delete.prefix }
        }
        Sent::SetSetting(setting) => Arrangement::SetSetting {
            value: (!setting.value.is_empty()).then_some(setting.value),
            name: setting.name,
        },
        Sent::SetPaused(paused) => Arrangement::SetPaused(paused),
        Sent::CancelOperator(cancel) => Arrangement::CancelOperator {
            shard: ShardId(numbered("cancel_operator.shard", cancel.shard)?),
            number: cancel.number,
        },
        Sent::MoveReplica(order) => Arrangement::MoveReplica {
            shard: ShardId(numbered("move_replica.shard", order.shard)?),
            from: NodeId(numbered("move_replica.from", order.from)?),
            to: NodeId(numbered("move_replica.to", order.to)?),
        },
        Sent::MergeShard(order) => {
            Arrangement::MergeShard { shard: ShardId(numbered("merge_shard.shard", order.shard)?) }
        }
        Sent::CreateKeyspace(keyspace) => Arrangement::CreateKeyspace(decode_definition(keyspace)?.keyspace),
        Sent::DeleteKeyspace(delete) => {
            Arrangement::DeleteKeyspace { name: decode_keyspace_name(&delete.name)? }
        }
        Sent::RemoveNode(remove) => {
            Arrangement::RemoveNode { node: NodeId(numbered("remove_node.node", remove.node)?) }
        }
        Sent::PutUser(user) => Arrangement::ChangeAccess(AccessChange::PutUser(decode_user(user)?)),
        Sent::DeleteUser(delete) => {
            let name = decode_access_name("delete_user.name", &delete.name)?;
            Arrangement::ChangeAccess(AccessChange::DeleteUser(name))
        }
        Sent::PutRole(role) => Arrangement::ChangeAccess(AccessChange::PutRole(decode_access_role(role)?)),
        Sent::DeleteRole(delete) => {
            let name = decode_access_name("delete_role.name", &delete.name)?;
            Arrangement::ChangeAccess(AccessChange::DeleteRole(name))
        }
        Sent::AcceptCertified(accepts) => Arrangement::ChangeAccess(AccessChange::AcceptCertified(accepts)),
    };
    Ok((arrangement, cluster))
}

pub fn arrangement_out(arrangement: Arrangement, cluster: Option<ClusterId>) -> v1::ArrangeRequest {
    use v1::arrange_request::Arrangement as Sent;
    let arrangement = match arrangement {
        Arrangement::SetDuty { node, duty } => {
            Sent::SetDuty(v1::SetDuty { node: node.0, duty: encode_duty(duty).into() })
        }
        Arrangement::SetRule(rule) => Sent::SetRule(encode_rule(rule)),
        Arrangement::DeleteRule { prefix } => Sent::DeleteRule(v1::DeleteRule { prefix }),
        Arrangement::SetSetting { name, value } => {
            Sent::SetSetting(v1::Setting { name, is_set: value.is_some(), value: value.unwrap_or_default() })
        }
        Arrangement::SetPaused(paused) => Sent::SetPaused(paused),
        Arrangement::CancelOperator { shard, number } => {
            Sent::CancelOperator(v1::CancelOperator { shard: shard.0, number })
        }
        Arrangement::MoveReplica { shard, from, to } => {
            Sent::MoveReplica(v1::MoveReplica { shard: shard.0, from: from.0, to: to.0 })
        }
        Arrangement::MergeShard { shard } => Sent::MergeShard(v1::MergeShard { shard: shard.0 }),
        Arrangement::CreateKeyspace(keyspace) => {
            Sent::CreateKeyspace(encode_definition(Definition { keyspace, retired: false }))
        }
        Arrangement::DeleteKeyspace { name } => {
            Sent::DeleteKeyspace(v1::DeleteKeyspace { name: name.to_string() })
        }
        Arrangement::RemoveNode { node } => Sent::RemoveNode(v1::RemoveNode { node: node.0 }),
        Arrangement::ChangeAccess(change) => encode_access_change(change),
    };
    v1::ArrangeRequest { cluster_id: cluster_bytes(cluster), arrangement: Some(arrangement) }
}

/// Encodes a change as `ArrangeRequest`, to be stored.
pub fn arrangement_bytes(arrangement: Arrangement) -> Vec<u8> {
    arrangement_out(arrangement, None).encode_to_vec()
}

/// Decodes a stored `ArrangeRequest`.
pub fn arrangement_in(bytes: &[u8]) -> Result<Arrangement> {
    let request = v1::ArrangeRequest::decode(bytes);
    let request = request.map_err(|error| Error::invalid("arrangement", error.to_string()))?;
    arrangement_of(request).map(|(arrangement, _)| arrangement)
}

pub fn list_keyspaces_of(request: v1::ListKeyspacesRequest) -> Result<ForCluster<()>> {
    Ok(((), decode_cluster_id(&request.cluster_id)?))
}

pub fn list_keyspaces_out(cluster: Option<ClusterId>) -> v1::ListKeyspacesRequest {
    v1::ListKeyspacesRequest { cluster_id: cluster_bytes(cluster) }
}

pub fn keyspaces_out(definitions: Vec<Definition>) -> v1::ListKeyspacesResponse {
    v1::ListKeyspacesResponse { keyspaces: definitions.into_iter().map(encode_definition).collect() }
}

pub fn keyspaces_of(response: v1::ListKeyspacesResponse) -> Result<Vec<Definition>> {
    response.keyspaces.into_iter().map(decode_definition).collect()
}

pub fn closure_change_of(request: v1::ChangeClosureRequest) -> Result<ForCluster<ClosureChange>> {
    let change = ClosureChange { expected_changes: request.expected_changes, closure: request.closure };
    Ok((change, decode_cluster_id(&request.cluster_id)?))
}

pub fn closure_change_out(change: ClosureChange, cluster: Option<ClusterId>) -> v1::ChangeClosureRequest {
    let ClosureChange { expected_changes, closure } = change;
    v1::ChangeClosureRequest { cluster_id: cluster_bytes(cluster), expected_changes, closure }
}

pub fn mark_of(request: v1::MarkTimelineRequest) -> Result<ForCluster<bool>> {
    Ok((request.dry_run, decode_cluster_id(&request.cluster_id)?))
}

pub fn mark_out(dry_run: bool, cluster: Option<ClusterId>) -> v1::MarkTimelineRequest {
    v1::MarkTimelineRequest { cluster_id: cluster_bytes(cluster), dry_run }
}

pub fn timeline_of(response: v1::MarkTimelineResponse) -> Result<Timeline> {
    response.timeline.parse().map_err(|reason: String| Error::invalid("timeline", reason))
}

pub fn list_usage_of(request: v1::ListKeyspaceUsageRequest) -> Result<ForCluster<()>> {
    Ok(((), decode_cluster_id(&request.cluster_id)?))
}

pub fn list_usage_out(cluster: Option<ClusterId>) -> v1::ListKeyspaceUsageRequest {
    v1::ListKeyspaceUsageRequest { cluster_id: cluster_bytes(cluster) }
}

pub fn usage_out(usage: Vec<KeyspaceUsage>) -> Vec<v1::KeyspaceUsage> {
    let out = |KeyspaceUsage { name, bytes, limit_bytes, .. }| v1::KeyspaceUsage {
        name,
        bytes,
        limit_bytes: limit_bytes.unwrap_or(0),
    };
    usage.into_iter().map(out).collect()
}

pub fn usage_of(usage: Vec<v1::KeyspaceUsage>) -> Vec<KeyspaceUsage> {
    let of = |v1::KeyspaceUsage { name, bytes, limit_bytes }| {
        KeyspaceUsage::new(name, bytes, (limit_bytes > 0).then_some(limit_bytes))
    };
    usage.into_iter().map(of).collect()
}

/// A keyspace, to be sent.
pub(super) fn encode_definition(definition: Definition) -> v1::Keyspace {
    let Definition { keyspace, retired } = definition;
    v1::Keyspace {
        name: keyspace.name.to_string(),
        prefix: keyspace.prefix,
        hash: match keyspace.layout {
            Layout::Ordered => None,
            Layout::Hash(Buckets { count, parts }) => Some(v1::keyspace::Hash { buckets: count, parts }),
        },
        retired,
    }
}

/// Checks a keyspace.
pub(super) fn decode_definition(sent: v1::Keyspace) -> Result<Definition> {
    let optional = |number: u32| (number != 0).then_some(number);
    let layout = sent.hash.map_or(Layout::Ordered, |hash| {
        Layout::Hash(Buckets::of(optional(hash.buckets), optional(hash.parts)))
    });
    let prefix = (!sent.prefix.is_empty()).then_some(sent.prefix);
    let keyspace = Keyspace::new(decode_keyspace_name(&sent.name)?, prefix, layout);
    Ok(Definition {
        keyspace: keyspace.map_err(|reason| Error::invalid("keyspace", reason))?,
        retired: sent.retired,
    })
}

pub fn closure_out(closure: KeyspaceClosure) -> v1::CloseKeyspaceRequest {
    v1::CloseKeyspaceRequest {
        keyspace: closure.keyspace.to_string(),
        attempt: closure.attempt,
        lasts_ms: closure.lasts.map_or(0, |lasts| u32::try_from(lasts.as_millis()).unwrap_or(u32::MAX)),
    }
}

pub fn closure_of(request: v1::CloseKeyspaceRequest) -> Result<KeyspaceClosure> {
    Ok(KeyspaceClosure {
        keyspace: decode_keyspace_name(&request.keyspace)?,
        attempt: request.attempt,
        lasts: (request.lasts_ms != 0).then(|| Duration::from_millis(request.lasts_ms.into())),
    })
}

fn decode_keyspace_name(name: &str) -> Result<KeyspaceName> {
    let name = name.parse::<KeyspaceName>();
    name.map_err(|reason| Error::invalid("keyspace.name", reason))
}

/// A rule, to be sent.
pub(super) fn encode_rule(rule: Rule) -> v1::Rule {
    let labels = |labels: Vec<Label>| labels.into_iter().map(encode_label).collect();
    v1::Rule {
        prefix: rule.prefix,
        replicas: u32::try_from(rule.replicas).unwrap_or(u32::MAX),
        required: labels(rule.required),
        forbidden: labels(rule.forbidden),
        preferred_leaders: labels(rule.preferred_leaders),
        spread: rule.spread,
    }
}

/// Checks a rule.
pub(super) fn decode_rule(rule: v1::Rule) -> Result<Rule> {
    check_bound("rule.prefix", &rule.prefix)?;
    if !REPLICAS.contains(&rule.replicas) {
        let reason = format!("must be 1, 3, 5 or 7, not {}", rule.replicas);
        return Err(Error::invalid("rule.replicas", reason));
    }
    let labels = |field, labels: Vec<v1::Label>| -> Result<Vec<Label>> {
        at_most(field, "labels", labels.len(), LABELS_MAX)?;
        labels.into_iter().map(decode_label).collect()
    };
    let spread = match rule.spread.is_empty() {
        true => Rule::default().spread,
        false => rule.spread,
    };
    check_name("rule.spread", &spread)?;
    Ok(Rule {
        prefix: rule.prefix,
        replicas: rule.replicas as usize,
        required: labels("rule.required", rule.required)?,
        forbidden: labels("rule.forbidden", rule.forbidden)?,
        preferred_leaders: labels("rule.preferred_leaders", rule.preferred_leaders)?,
        spread,
    })
}

fn encode_label(label: Label) -> v1::Label {
    v1::Label { name: label.name, value: label.value }
}

fn decode_label(label: v1::Label) -> Result<Label> {
    check_name("label.name", &label.name)?;
    check_chars("label.value", &label.value)?;
    Ok(Label { name: label.name, value: label.value })
}

fn check_name(field: &str, word: &str) -> Result<()> {
    match word.is_empty() {
        true => Err(Error::invalid(field, "must not be empty")),
        false => check_chars(field, word),
    }
}

fn check_chars(field: &str, word: &str) -> Result<()> {
    at_most(field, "characters", word.chars().count(), LABEL_CHARS_MAX)
}

fn encode_duty(duty: Duty) -> v1::Duty {
    match duty {
        Duty::Serve => v1::Duty::Unspecified,
        Duty::Drain => v1::Duty::Drain,
        Duty::Leave => v1::Duty::Leave,
    }
}

fn decode_duty(duty: v1::Duty) -> Result<Duty> {
    Ok(match duty {
        v1::Duty::Unspecified => Duty::Serve,
        v1::Duty::Drain => Duty::Drain,
        v1::Duty::Leave => Duty::Leave,
    })
}

fn encode_node_role(role: Role) -> v1::NodeRole {
    match role {
        Role::Both => v1::NodeRole::Unspecified,
        Role::Data => v1::NodeRole::Data,
        Role::Placement => v1::NodeRole::Placement,
    }
}

fn decode_node_role(role: v1::NodeRole) -> Role {
    match role {
        v1::NodeRole::Unspecified => Role::Both,
        v1::NodeRole::Data => Role::Data,
        v1::NodeRole::Placement => Role::Placement,
    }
}

/// How a node does, to be sent.
pub(super) fn encode_node_report(report: NodeReport) -> v1::NodeReport {
    let labels = report.labels.into_iter();
    v1::NodeReport {
        node: report.node.0,
        labels: labels.map(|(name, value)| v1::Label { name, value }).collect(),
        role: encode_node_role(report.role).into(),
        capacity_bytes: report.capacity_bytes,
        used_bytes: report.used_bytes,
        sync_us: microseconds(report.sync),
        round_trip_us: microseconds(report.round_trip),
        clock_ms: report.clock_ms,
        feature_level: report.feature_level,
        access_number: report.access_number,
        processor_percent: report.processor_percent.map(|percent| percent.min(100) as u32),
    }
}

/// How a node does.
pub(super) fn decode_node_report(report: v1::NodeReport) -> Result<NodeReport> {
    at_most("node.labels", "labels", report.labels.len(), LABELS_MAX)?;
    let role = decode_node_role(report.role());
    let labels = report.labels.into_iter().map(decode_label);
    let labels = labels.map(|label| label.map(|label| (label.name, label.value)));
    Ok(NodeReport {
        node: NodeId(numbered("node.node", report.node)?),
        labels: labels.collect::<Result<Labels>>()?,
        role,
        capacity_bytes: report.capacity_bytes.min(DISK_BYTES_MAX),
        used_bytes: report.used_bytes.min(DISK_BYTES_MAX),
        sync: Duration::from_micros(report.sync_us),
        round_trip: Duration::from_micros(report.round_trip_us),
        clock_ms: report.clock_ms,
        feature_level: report.feature_level,
        access_number: report.access_number,
        processor_percent: report.processor_percent.map(u64::from),
    })
}

fn microseconds(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn milliseconds(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// How a shard does, to be sent.
pub(super) fn encode_shard_report(report: ShardReport) -> v1::ShardReport {
    let lags = report.lags.into_iter();
    let lags = lags.map(|(replica, entries)| v1::ReplicaLag { replica: replica.0, entries });
    v1::ShardReport {
        shard: report.shard.0,
        conf_epoch: report.epoch.conf,
        bounds_epoch: report.epoch.bounds,
        leader: report.leader.0,
        term: report.term,
        led_for_ms: milliseconds(report.led_for),
        learners: report.learners.into_iter().map(|it| it.0).collect(),
        lags: lags.collect(),
        keys: report.size.keys,
        bytes: report.size.bytes,
        load_operations: report.load.operations,
        load_bytes: report.load.bytes,
        sample: report.sample,
    }
}

/// How a shard does.
pub(super) fn decode_shard_report(report: v1::ShardReport) -> Result<ShardReport> {
    for key in &report.sample {
        check_bound("sample", key)?;
    }
    let lags = report.lags.into_iter();
    Ok(ShardReport {
        shard: ShardId(report.shard),
        epoch: Epoch { conf: report.conf_epoch, bounds: report.bounds_epoch },
        leader: ReplicaId(report.leader),
        term: report.term,
        led_for: Duration::from_millis(report.led_for_ms),
        learners: report.learners.into_iter().map(ReplicaId).collect(),
        lags: lags.map(|lag| (ReplicaId(lag.replica), lag.entries)).collect(),
        size: ShardSize { keys: report.keys.min(AMOUNT_MAX), bytes: report.bytes.min(AMOUNT_MAX) },
        load: Load {
            operations: report.load_operations.min(AMOUNT_MAX),
            bytes: report.load_bytes.min(AMOUNT_MAX),
        },
        sample: report.sample,
    })
}

fn encode_node_overview(node: NodeOverview) -> v1::NodeOverview {
    v1::NodeOverview {
        member: Some(encode_member(node.member)),
        report: node.report.map(encode_node_report),
        duty: encode_duty(node.duty).into(),
        health: node.health,
        silent_for_ms: milliseconds(node.silent_for),
        replicas: node.replicas,
        leaders: node.leaders,
    }
}

fn decode_node_overview(node: v1::NodeOverview) -> Result<NodeOverview> {
    Ok(NodeOverview {
        duty: decode_duty(node.duty())?,
        member: decode_member(required("node.member", node.member)?)?,
        report: node.report.map(decode_node_report).transpose()?,
        health: node.health,
        silent_for: Duration::from_millis(node.silent_for_ms),
        replicas: node.replicas,
        leaders: node.leaders,
    })
}

fn encode_shard_overview(shard: ShardOverview) -> v1::ShardOverview {
    v1::ShardOverview {
        shard: Some(shard_out(shard.shard)),
        report: shard.report.map(encode_shard_report),
        busy_for_ms: milliseconds(shard.busy_for),
        quiet_for_ms: milliseconds(shard.quiet_for),
    }
}

fn decode_shard_overview(shard: v1::ShardOverview) -> Result<ShardOverview> {
    Ok(ShardOverview {
        shard: shard_of(required("shard", shard.shard)?)?,
        report: shard.report.map(decode_shard_report).transpose()?,
        busy_for: Duration::from_millis(shard.busy_for_ms),
        quiet_for: Duration::from_millis(shard.quiet_for_ms),
    })
}

fn encode_operator(operator: OperatorOverview) -> v1::OperatorOverview {
    v1::OperatorOverview {
        shard: operator.shard.0,
        number: operator.number,
        aim: operator.aim,
        action: operator.action,
        reason: operator.reason,
        step: operator.step,
        expires: operator.expires.0,
        progress: operator.progress,
        bytes: operator.bytes,
        from_node: operator.from_node.map_or(0, |node| node.0),
        to_node: operator.to_node.map_or(0, |node| node.0),
        right_shard: operator.right_shard.map_or(0, |shard| shard.0),
    }
}

fn decode_operator(operator: v1::OperatorOverview) -> OperatorOverview {
    OperatorOverview {
        shard: ShardId(operator.shard),
        number: operator.number,
        aim: operator.aim,
        action: operator.action,
        reason: operator.reason,
        step: operator.step,
        expires: Timestamp(operator.expires),
        progress: operator.progress,
        bytes: operator.bytes,
        from_node: (operator.from_node != 0).then_some(NodeId(operator.from_node)),
        to_node: (operator.to_node != 0).then_some(NodeId(operator.to_node)),
        right_shard: (operator.right_shard != 0).then_some(ShardId(operator.right_shard)),
    }
}

fn encode_setting(setting: Setting) -> v1::Setting {
    v1::Setting { name: setting.name, value: setting.value, is_set: setting.is_set }
}

fn decode_setting(setting: v1::Setting) -> Setting {
    Setting { name: setting.name, value: setting.value, is_set: setting.is_set }
}

fn encode_event(event: Event) -> v1::Event {
    v1::Event { at: event.at.0, text: event.text }
}

fn decode_event(event: v1::Event) -> Event {
    Event { at: Timestamp(event.at), text: event.text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hot_key_in_a_finding_of_the_last_release_is_removed() {
        let text = "held: one hot key: secret has 5 has 90 % of the load".to_owned();
        let found = decode_finding(v1::Finding { text, ..v1::Finding::default() });
        assert_eq!(found.text, "held: one hot key has most of the load");
        assert_eq!(found.reason, found.text);
        assert_eq!(found.obstacle, Some(SplitObstacle::HotKey));
    }
}
