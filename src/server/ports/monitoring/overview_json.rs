//! Converts placement's overview to the JSON that the web console reads. Pure.
//!
//! Keys are sent as escaped text. In the list of all shards, long keys are shortened and replicas are arrays,
//! so that a thousand shards need a few hundred kilobytes.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value as Json, json};

use quorate_api::wire::request::Fitness;
use quorate_base::types::node_condition::NodeCondition;
use quorate_base::types::node_names::NodeNames;
use quorate_base::types::overview::{
    Event, Explained, NodeOverview, OperatorOverview, Overview, Setting, ShardOverview,
};
use quorate_base::types::read_replicas::ReadReplicas;
use quorate_base::types::report::ShardReport;
use quorate_base::types::rule::{Label, Rule, rule_of};
use quorate_base::types::{ClusterId, KeyRange, NodeId};

/// Maximum number of characters of a key in the list of all shards.
const KEY_CHARS_MAX: usize = 96;
/// Maximum number of events.
const EVENTS_MAX: usize = 50;
/// The placement settings that the page uses.
const POLICY: [&str; 4] = ["split_bytes", "split_operations", "operation_bytes", "full_percent"];

/// The overview, as received by the node `answered_by`, with the `answers` that it has just had from the nodes.
pub fn overview_json(
    overview: &Overview,
    cluster: ClusterId,
    answered_by: NodeId,
    answers: &BTreeMap<NodeId, Fitness>,
) -> Json {
    let default = Rule::default();
    let names = NodeNames::of(overview.nodes.iter().map(|node| &node.member));
    let shards = overview.shards.iter();
    let rules = overview.rules.iter().map(|it| rule(it, &overview.read_replicas(&it.prefix)));
    json!({
        "at_ms": overview.at.wall_ms(),
        "cluster": cluster.to_string(),
        "answered_by": answered_by.0,
        "placement_leader": overview.driver.0,
        "paused": overview.paused,
        "policy": policy(&overview.settings),
        "nodes": overview.nodes.iter().map(|it| node(it, answers)).collect::<Vec<Json>>(),
        "shards": shards
            .map(|it| shard(it, rule_index(&overview.rules, &default, &it.shard.range)))
            .collect::<Vec<Json>>(),
        "operators": overview.operators.iter().map(|it| operator(it, &names)).collect::<Vec<Json>>(),
        "events": latest_events(&overview.events).map(|it| event(it, &names)).collect::<Vec<Json>>(),
        "rules": std::iter::once(rule(&default, &[])).chain(rules).collect::<Vec<Json>>(),
    })
}

/// The explanation of a shard's location.
pub fn explanation_json(explained: &Explained) -> Json {
    let findings = explained.findings.iter();
    let range = &explained.shard.shard.range;
    json!({
        "shard": explained.shard.shard.id.0,
        "start": range.start.escape_ascii().to_string(),
        "end": range.end.as_ref().map(|end| end.escape_ascii().to_string()),
        "findings": findings
            .map(|found| json!({
                "aim": found.aim,
                "state": found.state,
                "text": found.reason,
            }))
            .collect::<Vec<Json>>(),
    })
}

fn policy(settings: &[Setting]) -> Json {
    let wanted = settings.iter().filter(|setting| POLICY.contains(&setting.name.as_str()));
    let numbers = wanted.map(|setting| {
        let number: u64 = setting.value.parse().unwrap_or_default();
        (setting.name.clone(), Json::from(number))
    });
    Json::Object(numbers.collect())
}

/// Whether the node reports to placement.
pub(super) fn is_reporting(node: &NodeOverview) -> bool {
    !["suspect", "dead"].contains(&node.health.as_str())
}

fn node(node: &NodeOverview, answers: &BTreeMap<NodeId, Fitness>) -> Json {
    // A new leader of placement calls all nodes up until they have had time to report.
    let answer = answers.get(&node.member.id);
    let is_ready =
        if answer.is_some() || (is_reporting(node) && node.report.is_some()) { Some(true) } else { None };
    let report = node.report.as_ref();
    json!({
        "id": node.member.id.0,
        "name": node.member.name,
        "address": node.member.client_address,
        "health": node.health,
        "state": NodeCondition::of(is_ready, answer.is_some_and(|fitness| fitness.refuses_puts)).as_str(),
        "duty": node.duty.to_string(),
        "role": report.map(|report| report.role).unwrap_or_default().to_string(),
        "labels": report.map(|report| report.labels.clone()).unwrap_or_default(),
        "used_bytes": report.map_or(0, |report| report.used_bytes),
        "capacity_bytes": report.map_or(0, |report| report.capacity_bytes),
        "processor_percent": report.and_then(|report| report.processor_percent),
        "silent_ms": report.map(|_| milliseconds(node.silent_for)),
        "sync_us": report.map(|report| microseconds(report.sync)),
        "round_trip_us": report.map(|report| microseconds(report.round_trip)),
    })
}

fn shard(overview: &ShardOverview, rule: usize) -> Json {
    let shard = &overview.shard;
    let report = overview.report.as_ref();
    let replicas = shard.replicas.iter().map(|replica| {
        let lag = report.and_then(|report| {
            let mut lags = report.lags.iter();
            lags.find(|(id, _)| *id == replica.id).map(|(_, lag)| *lag)
        });
        let learns = report.is_some_and(|report| report.learners.contains(&replica.id));
        let role = if replica.id.is_read_replica() { 2 } else { u8::from(learns) };
        json!([replica.id.number(), replica.node.0, lag, role])
    });
    let number = |number: fn(&ShardReport) -> u64| report.map_or(0, number);
    json!({
        "id": shard.id.0,
        "start": shortened(&shard.range.start),
        "end": shard.range.end.as_deref().map(shortened),
        "epoch": format!("{}.{}", shard.epoch.bounds, shard.epoch.conf),
        "replicas": replicas.collect::<Vec<Json>>(),
        "leader": report.map(|report| report.leader.0),
        "led_s": number(|report| report.led_for.as_secs()),
        "bytes": number(|report| report.size.bytes),
        "keys": number(|report| report.size.keys),
        "operations": number(|report| report.load.operations),
        "load_bytes": number(|report| report.load.bytes),
        "busy_s": overview.busy_for.as_secs(),
        "quiet_s": overview.quiet_for.as_secs(),
        "rule": rule,
    })
}

fn operator(operator: &OperatorOverview, names: &NodeNames) -> Json {
    let step = (operator.progress == "next").then(|| names.in_text(&operator.step));
    json!({
        "shard": operator.shard.0,
        "aim": operator.aim,
        "action": names.in_text(&operator.action),
        "reason": names.in_text(&operator.reason),
        "progress": operator.progress,
        "step": step,
        "bytes": operator.bytes,
        "expires_ms": operator.expires.wall_ms(),
    })
}

/// The newest first. The beginning of an operator is left out once it has ended, since its end repeats the text.
fn latest_events(events: &[Event]) -> impl Iterator<Item = &Event> {
    let mut ended = BTreeSet::new();
    let distinct = events.iter().rev().filter(move |event| {
        ended.extend(event.text.split_once(": ").map(|(_outcome, operator)| operator));
        !ended.remove(event.text.as_str())
    });
    distinct.take(EVENTS_MAX)
}

fn event(event: &Event, names: &NodeNames) -> Json {
    json!({ "at_ms": event.at.wall_ms(), "text": names.in_text(&event.text) })
}

fn rule(rule: &Rule, read_replicas: &[ReadReplicas]) -> Json {
    let labels = |labels: &[Label]| -> Vec<String> { labels.iter().map(ToString::to_string).collect() };
    json!({
        "prefix": rule.prefix.escape_ascii().to_string(),
        "replicas": rule.replicas,
        "required": labels(&rule.required),
        "forbidden": labels(&rule.forbidden),
        "preferred_leaders": labels(&rule.preferred_leaders),
        "spread": rule.spread,
        "read_replicas": read_replicas.iter().map(ToString::to_string).collect::<Vec<String>>(),
    })
}

/// The index of the rule for a range in the list of rules, which begins with the default rule.
fn rule_index(rules: &[Rule], default: &Rule, range: &KeyRange) -> usize {
    let kept = rule_of(rules, default, range);
    let permit = rules.iter().position(|rule| std::ptr::eq(rule, kept));
    permit.map_or(0, |permit| permit + 1)
}

fn shortened(key: &[u8]) -> String {
    let whole = key.escape_ascii().to_string();
    match whole.char_indices().nth(KEY_CHARS_MAX) {
        Some((end, _)) => format!("{}\u{2026}", &whole[..end]),
        None => whole,
    }
}

fn milliseconds(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

fn microseconds(time: std::time::Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use quorate_base::types::node::{Duty, Member};
    use quorate_base::types::overview::Finding;
    use quorate_base::types::report::{Load, NodeReport};
    use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor, Size};
    use quorate_base::types::{Incarnation, Key, ReplicaId, ShardId, Timestamp};

    use super::*;

    fn shard_overview(start: &[u8], report: bool) -> ShardOverview {
        let replica = |id| Replica { id: ReplicaId(id), node: NodeId(id % 10) };
        let report = report.then(|| ShardReport {
            shard: ShardId(5),
            epoch: Epoch::default(),
            leader: ReplicaId(11),
            term: 3,
            led_for: Duration::from_secs(9),
            learners: vec![ReplicaId(12)],
            lags: vec![(ReplicaId(11), 0), (ReplicaId(12), 7)],
            size: Size { keys: 2, bytes: 30 },
            load: Load { operations: 4, bytes: 50 },
            sample: Vec::new(),
        });
        ShardOverview {
            shard: ShardDescriptor {
                id: ShardId(5),
                range: KeyRange { start: Key::copy_from_slice(start), end: None },
                epoch: Epoch { conf: 4, bounds: 2 },
                replicas: [11, 12, 13].map(replica).into(),
            },
            report,
            busy_for: Duration::from_secs(6),
            quiet_for: Duration::from_secs(7),
        }
    }

    fn overview(shards: Vec<ShardOverview>) -> Overview {
        let member = Member {
            id: NodeId(1),
            incarnation: Incarnation([1; 16]),
            name: "<one>".to_owned(),
            node_address: String::new(),
            client_address: "one:7400".to_owned(),
        };
        Overview {
            driver: NodeId(2),
            at: Timestamp::from_wall(77),
            paused: true,
            nodes: vec![NodeOverview {
                member,
                report: Some(NodeReport { sync: Duration::from_micros(80), ..NodeReport::default() }),
                duty: Duty::Drain,
                health: "up".to_owned(),
                silent_for: Duration::from_millis(400),
                replicas: 1,
                leaders: 1,
            }],
            shards,
            rules: vec![Rule { prefix: "t".into(), replicas: 5, ..Rule::default() }],
            settings: vec![Setting { name: "split_bytes".to_owned(), value: "64".to_owned(), is_set: false }],
            events: vec![Event { at: Timestamp::from_wall(70), text: "n3 is silent".to_owned() }],
            ..Overview::default()
        }
    }

    #[test]
    fn a_shard_contains_its_leader_and_lags() {
        let shown = overview_json(
            &overview(vec![shard_overview(b"a\x00", true)]),
            ClusterId([7; 16]),
            NodeId(3),
            &BTreeMap::new(),
        );
        let shard = &shown["shards"][0];
        assert_eq!(shard["start"], "a\\x00");
        assert_eq!(shard["end"], Json::Null);
        assert_eq!(shard["epoch"], "2.4");
        let replicas = json!([[11, 1, 0, 0], [12, 2, 7, 1], [13, 3, null, 0]]);
        assert_eq!(shard["replicas"], replicas);
        assert_eq!((&shard["leader"], &shard["led_s"]), (&json!(11), &json!(9)));
        assert_eq!((&shard["keys"], &shard["busy_s"]), (&json!(2), &json!(6)));
        assert_eq!(shard["quiet_s"], 7);
        assert_eq!(shard["rule"], 0);
        assert_eq!(shown["placement_leader"], 2);
        assert_eq!(shown["answered_by"], 3);
        assert_eq!(shown["policy"], json!({ "split_bytes": 64 }));
        assert_eq!(shown["nodes"][0]["duty"], "drain");
        assert_eq!(shown["nodes"][0]["name"], "<one>");
        assert_eq!(shown["rules"][1]["prefix"], "t");
    }

    #[test]
    fn unknown_values_are_null_and_long_keys_are_shortened() {
        let long = [b'k'; 2_048];
        let shown = overview_json(
            &overview(vec![shard_overview(&long, false)]),
            ClusterId([7; 16]),
            NodeId(3),
            &BTreeMap::new(),
        );
        let shard = &shown["shards"][0];
        assert_eq!(shard["leader"], Json::Null);
        assert_eq!(shard["start"].as_str().unwrap().chars().count(), 97);
        let explained = Explained {
            shard: shard_overview(&long, false),
            rule: Rule::default(),
            findings: vec![Finding {
                aim: "repair".to_owned(),
                state: "held".to_owned(),
                text: "held: no node".to_owned(),
                reason: "no node".to_owned(),
                obstacle: None,
            }],
        };
        let shown = explanation_json(&explained);
        assert_eq!(shown["start"].as_str().unwrap().len(), 2_048);
        assert_eq!(shown["findings"][0]["text"], "no node");
        // A node that has not reported since placement's leader changed.
        let mut silent = overview(Vec::new());
        silent.nodes[0].report = None;
        let shown = overview_json(&silent, ClusterId([7; 16]), NodeId(3), &BTreeMap::new());
        assert_eq!(shown["nodes"][0]["labels"], json!({}));
    }

    #[test]
    fn a_thousand_shards_stay_below_three_hundred_kilobytes() {
        let shards = (0..1_000u32).map(|number| shard_overview(&number.to_be_bytes(), true));
        let shown =
            overview_json(&overview(shards.collect()), ClusterId([7; 16]), NodeId(3), &BTreeMap::new());
        assert!(shown.to_string().len() < 300_000, "{}", shown.to_string().len());
    }

    #[test]
    fn an_operator_has_one_event() {
        let texts = ["s1: split", "s2: split", "done: s1: split", "s1: split"];
        let events = texts.map(|text| Event { at: Timestamp(1), text: text.to_owned() });
        let shown: Vec<&str> = latest_events(&events).map(|event| event.text.as_str()).collect();
        assert_eq!(shown, ["s1: split", "done: s1: split", "s2: split"]);
    }
}
