//! Formats shards, rules, labels and times for tables and JSON. Pure.

use std::fmt::Display;
use std::time::Duration;

use comfy_table::{ContentArrangement, Table, presets};
use serde_json::{Map, Value as Json, json};

use quorate_base::types::log::RaftRole;
use quorate_base::types::read_replicas::ReadReplicas;
use quorate_base::types::rule::{Label, Labels, Rule};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{Key, KeyRange, ReplicaId, Timestamp};

use crate::commands::common::text;

/// A missing or unknown value in a table.
pub(crate) const NONE: &str = "-";

/// A table without borders, so that tools such as awk can read it.
pub fn table(header: &[&str]) -> Table {
    let mut table = Table::new();
    table
        .load_style(presets::NOTHING)
        .set_content_arrangement(ContentArrangement::Disabled)
        .set_header(header);
    table
}

/// A count with its noun: `1 record`, `2 records`.
pub fn counted(count: impl Display, thing: &str) -> String {
    let count = count.to_string();
    let end = if count == "1" { "" } else { "s" };
    format!("{count} {thing}{end}")
}

/// Start and end of a range; `-` is the start or the end of the key space.
pub(crate) fn bounds(range: &KeyRange) -> (String, String) {
    let bound = |key: &Key| match key.is_empty() {
        true => NONE.to_owned(),
        false => text::shown(key),
    };
    let end = range.end.as_ref().map_or(NONE.to_owned(), bound);
    (bound(&range.start), end)
}

/// Text with an ellipsis in place of the characters that are too many.
pub(crate) fn shortened(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some(_) => text.chars().take(chars_max - 1).chain(['…']).collect(),
        None => text.to_owned(),
    }
}

/// Id, range and epoch; `end` is null for the last shard.
pub(crate) fn shard_object(shard: &ShardDescriptor) -> Map<String, Json> {
    let mut object = Map::new();
    object.insert("shard".into(), shard.id.to_string().into());
    text::insert_bytes(&mut object, "start", &shard.range.start);
    match &shard.range.end {
        Some(end) => text::insert_bytes(&mut object, "end", end),
        None => {
            object.insert("end".into(), Json::Null);
        }
    }
    let epoch = json!({ "bounds": shard.epoch.bounds, "conf": shard.epoch.conf });
    object.insert("epoch".into(), epoch);
    object
}

/// `disk=ssd,zone=a`
pub(crate) fn node_labels(labels: &Labels) -> String {
    let labels = labels.iter().map(|(name, value)| format!("{name}={value}"));
    listed(labels, ",")
}

/// `zone=a,zone=b`
pub(crate) fn rule_labels(labels: &[Label]) -> String {
    listed(labels.iter().map(ToString::to_string), ",")
}

pub(crate) fn listed(words: impl Iterator<Item = String>, comma: &str) -> String {
    let words: Vec<String> = words.collect();
    match words.is_empty() {
        true => NONE.to_owned(),
        false => words.join(comma),
    }
}

/// The role of a read replica.
pub(crate) const READ_REPLICA: &str = "read replica";

/// The role of a replica whose node has reported this one. Raft calls a read replica a learner.
pub(crate) fn role(replica: ReplicaId, reported: &str) -> &str {
    if replica.is_read_replica() && reported == RaftRole::Learner.as_str() { READ_REPLICA } else { reported }
}

/// The prefix of a rule; `-` applies to every key.
pub(crate) fn prefix(prefix: &[u8]) -> String {
    match prefix.is_empty() {
        true => NONE.to_owned(),
        false => text::shown(prefix),
    }
}

/// Describes a rule, without its prefix.
pub(crate) fn rule_sentence(rule: &Rule, read_replicas: &[ReadReplicas]) -> String {
    let replicas = counted(rule.replicas, "replica");
    let mut parts = vec![format!("{replicas} spread over {}", rule.spread)];
    for (words, labels, between) in [
        ("only on ", &rule.required, " and "),
        ("never on ", &rule.forbidden, " or "),
        ("leaders preferred on ", &rule.preferred_leaders, " or "),
    ] {
        if !labels.is_empty() {
            let labels = listed(labels.iter().map(ToString::to_string), between);
            parts.push(format!("{words}{labels}"));
        }
    }
    parts.extend(read_replicas.iter().map(|ReadReplicas { count, label }| match count {
        Some(count) => format!("{} on {label}", counted(*count, "read replica")),
        None => format!("a read replica on every node with {label}"),
    }));
    parts.join(", ")
}

/// A rule with the names of the flags as JSON keys.
pub(crate) fn rule_object(rule: &Rule, read_replicas: &[ReadReplicas]) -> Map<String, Json> {
    let labels = |labels: &[Label]| -> Json {
        let labels = labels.iter().map(ToString::to_string);
        labels.collect::<Vec<String>>().into()
    };
    let mut object = Map::new();
    text::insert_bytes(&mut object, "prefix", &rule.prefix);
    object.insert("replicas".into(), rule.replicas.into());
    object.insert("require".into(), labels(&rule.required));
    object.insert("forbid".into(), labels(&rule.forbidden));
    object.insert("prefer_leader".into(), labels(&rule.preferred_leaders));
    object.insert("spread".into(), rule.spread.clone().into());
    object.insert("read_replicas".into(), read_replicas.iter().map(ToString::to_string).collect());
    object
}

/// Time since an event, in whole seconds.
pub(crate) fn ago(at: Timestamp, now: Timestamp) -> String {
    format!("{} ago", span(at, now))
}

/// Time until an event, in whole seconds.
pub(crate) fn until(now: Timestamp, at: Timestamp) -> String {
    match at <= now {
        true => "now".to_owned(),
        false => format!("in {}", span(now, at)),
    }
}

fn span(from: Timestamp, to: Timestamp) -> String {
    let span_ms = to.wall_ms().saturating_sub(from.wall_ms());
    seconds(Duration::from_millis(span_ms))
}

/// A duration in whole seconds.
pub(crate) fn seconds(time: Duration) -> String {
    humantime::format_duration(Duration::from_secs(time.as_secs())).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rule_is_described_in_one_sentence() {
        let label = |text: &str| text.parse::<Label>().unwrap();
        let mut rule = Rule::default();
        assert_eq!(rule_sentence(&rule, &[]), "3 replicas spread over zone");
        rule.replicas = 1;
        rule.required = vec![label("region=eu"), label("disk=ssd")];
        rule.forbidden = vec![label("zone=c")];
        rule.preferred_leaders = vec![label("zone=a"), label("zone=b")];
        assert_eq!(
            rule_sentence(&rule, &[]),
            "1 replica spread over zone, only on region=eu and disk=ssd, never on zone=c, leaders preferred on zone=a or zone=b"
        );
    }

    #[test]
    fn a_count_of_one_is_singular() {
        let texts = [0, 1, 2, 11].map(|count| counted(count, "record"));
        assert_eq!(texts, ["0 records", "1 record", "2 records", "11 records"]);
    }

    #[test]
    fn times_are_rounded_to_seconds() {
        let at = Timestamp::from_wall;
        assert_eq!(ago(at(1_000), at(63_999)), "1m 2s ago");
        assert_eq!(ago(at(9), at(3)), "0s ago");
        assert_eq!((until(at(0), at(5_000)), until(at(5), at(5))), ("in 5s".to_owned(), "now".to_owned()));
    }

    #[test]
    fn missing_values_are_dashes() {
        assert_eq!(bounds(&KeyRange::ALL), (NONE.to_owned(), NONE.to_owned()));
        assert_eq!(node_labels(&Labels::new()), NONE);
        assert_eq!(prefix(b"a\n"), "a\\n");
    }
}
