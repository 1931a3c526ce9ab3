//! The read replicas that a placement rule asks for: copies that serve reads and never vote. Pure.
//!
//! [`Rule`](crate::types::rule::Rule) is released and cannot get a field. So placement stores them among its settings, under a
//! name with the prefix of the rule. Without that rule, the setting has no effect.

use std::fmt;
use std::str::FromStr;

use crate::types::rule::{LABELS_MAX, Label};

const SETTING: &str = "read_replicas.";
/// The leader sends each entry to each of them.
const COUNT_MAX: usize = 64;

/// Read replicas of each shard on nodes with one label, such as `2:region=eu`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadReplicas {
    /// How many. `None`: one on each of these nodes that has no voter of the shard.
    pub count: Option<usize>,
    pub label: Label,
}

impl fmt::Display for ReadReplicas {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.count {
            Some(count) => write!(f, "{count}:{}", self.label),
            None => write!(f, "all:{}", self.label),
        }
    }
}

impl FromStr for ReadReplicas {
    type Err = String;

    fn from_str(text: &str) -> Result<ReadReplicas, String> {
        let (count, label) = text.split_once(':').ok_or_else(|| {
            format!("{text:?} is not COUNT:NAME=VALUE, such as 2:region=eu or all:use=reports")
        })?;
        let count = match count.parse() {
            _ if count == "all" => None,
            Ok(count @ 1..=COUNT_MAX) => Some(count),
            Ok(_) | Err(_) => {
                return Err(format!(
                    "the number of read replicas must be 1 to {COUNT_MAX} or all, not {count:?}"
                ));
            }
        };
        Ok(ReadReplicas { count, label: label.parse()? })
    }
}

/// The name of the setting for the rule with this prefix.
pub fn setting(prefix: &[u8]) -> String {
    format!("{SETTING}{}", prefix.escape_ascii())
}

pub fn is_setting(name: &str) -> bool {
    name.starts_with(SETTING)
}

/// The value of the setting; `None` without read replicas.
pub fn encode(all: &[ReadReplicas]) -> Option<String> {
    let texts: Vec<String> = all.iter().map(ToString::to_string).collect();
    (!all.is_empty()).then(|| texts.join(","))
}

/// Parses the value of the setting. The error is a message for the user.
pub fn decode(value: &str) -> Result<Vec<ReadReplicas>, String> {
    let all = value.split(',').map(str::parse).collect::<Result<Vec<_>, _>>()?;
    check(&all).map(|()| all)
}

/// Checks the read replicas of one rule. The error is a message for the user.
pub fn check(all: &[ReadReplicas]) -> Result<(), String> {
    if all.len() > LABELS_MAX {
        return Err(format!(
            "read replicas for {} labels were given; at most {LABELS_MAX} are allowed",
            all.len()
        ));
    }
    let is_repeated = |one: &&ReadReplicas| all.iter().filter(|other| other.label == one.label).count() > 1;
    match all.iter().find(is_repeated) {
        Some(repeated) => Err(format!("read replicas on {} were given more than once", repeated.label)),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_is_read_as_written_or_refused_with_the_reason() {
        let value = "2:region=eu,all:use=reports";
        assert_eq!(encode(&decode(value).unwrap()).as_deref(), Some(value));
        assert_eq!(setting(b"a.b/\xff"), "read_replicas.a.b/\\xff");
        for (value, reason) in [
            ("region=eu", "is not COUNT:NAME=VALUE"),
            ("0:region=eu", "must be 1 to 64 or all, not \"0\""),
            ("2:eu", "is not name=value"),
            ("1:a=b,all:a=b", "on a=b were given more than once"),
        ] {
            let error = decode(value).unwrap_err();
            assert!(error.contains(reason), "{value}: {error}");
        }
    }
}
