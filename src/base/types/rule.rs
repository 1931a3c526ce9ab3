//! Placement rules: where the replicas of the shards with a key prefix are stored. Pure.
//!
//! A rule sets the number of replicas, on which nodes they may be, over which label they are spread, and
//! where the leader should be. It selects nodes by their labels, such as `zone=a` or `disk=ssd`. To keep data
//! in a region, or a tenant on nodes of its own, use a rule with a required label.
//!
//! A shard follows the rule with the longest prefix that covers all of its keys. A shard that contains the
//! start or end of a rule's prefix is split there first ([`bounds_inside`]), and shards of different rules
//! are not merged. Requirements are never violated: if too few nodes fulfil them, the shard has fewer
//! replicas. Spreading and preferred leaders are followed as far as possible.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::types::key::{Key, KeyRange};
use crate::types::list;

pub type Labels = BTreeMap<String, String>;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Label {
    /// The name, such as `zone`.
    pub name: String,
    /// The value, such as `a`.
    pub value: String,
}

impl Label {
    pub fn is_on(&self, labels: &Labels) -> bool {
        labels.get(&self.name) == Some(&self.value)
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.name, self.value)
    }
}

/// Longest name and longest value of a label, in characters.
pub const LABEL_CHARS_MAX: usize = 63;
/// Most labels of one kind in a rule, and most labels of a node.
pub const LABELS_MAX: usize = 64;

impl FromStr for Label {
    type Err = String;

    /// Parses `zone=a`. Letters, digits, dots, underscores and dashes are allowed.
    fn from_str(text: &str) -> Result<Label, String> {
        let (name, value) = text.split_once('=').ok_or_else(|| format!("{text:?} is not name=value"))?;
        let fits = |word: &str| {
            let is_plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
            (1..=LABEL_CHARS_MAX).contains(&word.len()) && word.chars().all(is_plain)
        };
        match fits(name) && fits(value) {
            true => Ok(Label { name: name.to_owned(), value: value.to_owned() }),
            false => Err(format!(
                "{text:?}: the name and the value of a label must have 1 to {LABEL_CHARS_MAX} letters, \
                 digits, dots, underscores or dashes"
            )),
        }
    }
}

/// The rule for the shards whose keys begin with a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// The prefix. Empty: all keys.
    pub prefix: Key,
    /// Number of replicas of each shard: 1, 3, 5 or 7.
    pub replicas: usize,
    /// A node must have all of these labels to store a replica.
    #[serde(deserialize_with = "list::inner")]
    pub required: Vec<Label>,
    /// A node must have none of these labels to store a replica.
    #[serde(deserialize_with = "list::inner")]
    pub forbidden: Vec<Label>,
    /// Nodes with one of these labels are preferred as leaders. Empty: all nodes are equal.
    #[serde(deserialize_with = "list::inner")]
    pub preferred_leaders: Vec<Label>,
    /// Replicas are spread over the values of this label. A node without the label counts as a value of its
    /// own.
    pub spread: String,
}

impl Default for Rule {
    fn default() -> Rule {
        Rule {
            prefix: Key::new(),
            replicas: 3,
            required: Vec::new(),
            forbidden: Vec::new(),
            preferred_leaders: Vec::new(),
            spread: "zone".to_owned(),
        }
    }
}

impl Rule {
    /// The label because of which a node with these labels must not store a replica.
    pub fn refusal(&self, labels: &Labels) -> Option<Label> {
        let lacking = self.required.iter().find(|label| !label.is_on(labels));
        let unwanted = || self.forbidden.iter().find(|label| label.is_on(labels));
        lacking.or_else(unwanted).cloned()
    }

    /// Whether a node with these labels is a preferred leader. True if the rule prefers none.
    pub fn prefers(&self, labels: &Labels) -> bool {
        let mut preferred = self.preferred_leaders.iter();
        self.preferred_leaders.is_empty() || preferred.any(|label| label.is_on(labels))
    }

    /// The node's value of the label over which replicas are spread.
    pub fn zone<'a>(&self, labels: &'a Labels) -> Option<&'a str> {
        labels.get(&self.spread).map(String::as_str)
    }

    fn range(&self) -> KeyRange {
        KeyRange::of_prefix(&self.prefix)
    }
}

/// The rule for a key range: the one with the longest prefix that covers it, or `default`.
pub fn rule_of<'a>(rules: &'a [Rule], default: &'a Rule, range: &KeyRange) -> &'a Rule {
    let covering = rules.iter().filter(|rule| rule.range().covers(range));
    let longest = covering.max_by_key(|rule| rule.prefix.len());
    longest.unwrap_or(default)
}

/// The keys inside the range at which a rule begins or ends.
pub fn bounds_inside(rules: &[Rule], range: &KeyRange) -> impl Iterator<Item = Key> {
    let ranges = rules.iter().map(Rule::range);
    let bounds = ranges.flat_map(|rule| [Some(rule.start), rule.end]);
    bounds.flatten().filter(|key| range.has_inside(key))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(prefix: &'static str) -> Rule {
        Rule { prefix: prefix.into(), ..Rule::default() }
    }

    fn range(start: &'static str, end: &'static str) -> KeyRange {
        KeyRange { start: start.into(), end: (!end.is_empty()).then(|| end.into()) }
    }

    #[test]
    fn the_longest_prefix_that_covers_the_whole_range_applies() {
        let (rules, default) = ([rule("a"), rule("ab"), rule("b")], Rule::default());
        for (start, end, prefix) in [
            ("a", "b", "a"),
            ("ab", "ac", "ab"),
            ("aba", "abc", "ab"),
            ("aa", "abc", "a"),
            ("a", "c", ""),
            ("b", "", ""),
        ] {
            let found = rule_of(&rules, &default, &range(start, end));
            assert_eq!(found.prefix, prefix, "{start} to {end}");
        }
    }

    #[test]
    fn a_range_with_keys_of_two_rules_is_split_between_them() {
        let rules = [rule("m")];
        let bounds = |start, end| bounds_inside(&rules, &range(start, end)).collect::<Vec<_>>();
        assert_eq!(bounds("", ""), ["m", "n"]);
        assert_eq!(bounds("m", ""), ["n"]);
        for (start, end) in [("m", "n"), ("", "m"), ("n", "")] {
            assert!(bounds(start, end).is_empty(), "{start} to {end}");
        }
        assert_eq!(bounds_inside(&[rule("")], &KeyRange::ALL).count(), 0);
    }

    #[test]
    fn a_rule_selects_nodes_by_label() {
        let label = |name: &str, value: &str| Label { name: name.to_owned(), value: value.to_owned() };
        let rule = Rule {
            required: vec![label("region", "eu")],
            forbidden: vec![label("disk", "hdd")],
            preferred_leaders: vec![label("zone", "a"), label("zone", "b")],
            ..Rule::default()
        };
        let labels = |words: &[(&str, &str)]| -> Labels {
            let pairs = words.iter();
            pairs.map(|(name, value)| (String::from(*name), String::from(*value))).collect()
        };
        let good = labels(&[("region", "eu"), ("zone", "b")]);
        assert_eq!((rule.refusal(&good), rule.prefers(&good)), (None, true));
        let slow = labels(&[("region", "eu"), ("disk", "hdd"), ("zone", "c")]);
        assert_eq!(rule.refusal(&slow), Some(label("disk", "hdd")));
        assert!(!rule.prefers(&slow) && Rule::default().prefers(&slow));
        assert_eq!(rule.refusal(&labels(&[])), Some(label("region", "eu")));
        assert_eq!((rule.zone(&good), rule.zone(&labels(&[]))), (Some("b"), None));
    }
}
