//! Parses placement rules from a TOML file. Pure.
//!
//! Errors contain the line number. A file is parsed completely before the first rule is set, so an error
//! leaves all rules unchanged.

use std::ops::Range;

use serde::Deserialize;
use toml::Spanned;

use quorate_base::types::Key;
use quorate_base::types::key::KEY_BYTES_MAX;
use quorate_base::types::read_replicas::{self, ReadReplicas};
use quorate_base::types::rule::{LABEL_CHARS_MAX, LABELS_MAX, Label, Rule};

use crate::commands::common::text::lines;

/// A rule as an administrator gives it.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct GivenRule {
    pub rule: Rule,
    pub read_replicas: Vec<ReadReplicas>,
}

/// The file: a list of `[[rule]]` tables.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    #[serde(default)]
    rule: Vec<Entry>,
}

/// One rule. Missing fields have the values of [`Rule::default`].
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    prefix: Spanned<String>,
    replicas: Option<Replicas>,
    #[serde(default)]
    require: Vec<Wanted>,
    #[serde(default)]
    forbid: Vec<Wanted>,
    #[serde(default)]
    prefer_leader: Vec<Wanted>,
    spread: Option<Spread>,
    #[serde(default)]
    read_replicas: Vec<Copies>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(try_from = "i64")]
struct Replicas(usize);

impl TryFrom<i64> for Replicas {
    type Error = String;

    fn try_from(count: i64) -> Result<Replicas, String> {
        parse_replicas(&count.to_string()).map(Replicas)
    }
}

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Wanted(Label);

impl TryFrom<String> for Wanted {
    type Error = String;

    fn try_from(text: String) -> Result<Wanted, String> {
        text.parse().map(Wanted)
    }
}

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Copies(ReadReplicas);

impl TryFrom<String> for Copies {
    type Error = String;

    fn try_from(text: String) -> Result<Copies, String> {
        text.parse().map(Copies)
    }
}

#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Spread(String);

impl TryFrom<String> for Spread {
    type Error = String;

    fn try_from(text: String) -> Result<Spread, String> {
        parse_spread(&text).map(Spread)
    }
}

pub fn parse_replicas(text: &str) -> Result<usize, String> {
    match text.parse() {
        Ok(count @ (1 | 3 | 5 | 7)) => Ok(count),
        Ok(_) | Err(_) => Err(format!("the number of replicas must be 1, 3, 5 or 7, not {text}")),
    }
}

/// Parses the name of the label over whose values replicas are distributed.
pub fn parse_spread(text: &str) -> Result<String, String> {
    // The name is the part of a label before `=`.
    let label: Result<Label, String> = format!("{text}=x").parse();
    label.map(|label| label.name).map_err(|_| {
        format!(
            "{text:?} is not a label name: use 1 to {LABEL_CHARS_MAX} letters, digits, dots, underscores or dashes"
        )
    })
}

/// Checks the limits that nodes enforce. The error is a message for the user.
pub fn check(GivenRule { rule, read_replicas }: &GivenRule) -> Result<(), String> {
    if rule.prefix.len() > KEY_BYTES_MAX {
        let bytes = rule.prefix.len();
        return Err(format!("the prefix has {bytes} bytes; keys have at most {KEY_BYTES_MAX}"));
    }
    for labels in [&rule.required, &rule.forbidden, &rule.preferred_leaders] {
        if labels.len() > LABELS_MAX {
            let count = labels.len();
            return Err(format!("{count} labels of one kind were given; at most {LABELS_MAX} are allowed"));
        }
    }
    if let Some(both) = rule.required.iter().find(|it| rule.forbidden.contains(it)) {
        return Err(format!("{both} is both required and forbidden, so no node matches"));
    }
    read_replicas::check(read_replicas)
}

/// Parses the rules of a file. `decode` decodes a prefix. Errors contain the line number.
pub fn parse(text: &str, decode: impl Fn(&str) -> Result<Key, String>) -> Result<Vec<GivenRule>, String> {
    let joined = normalized(text);
    let text = joined.as_str();
    let file: File = toml::from_str(text).map_err(|error| {
        let message = error.message();
        match error.span() {
            Some(span) => at_line(text, &span, message),
            None => message.to_owned(),
        }
    })?;
    if file.rule.is_empty() {
        return Err("the file has no [[rule]]".to_owned());
    }
    let mut rules: Vec<GivenRule> = Vec::new();
    for entry in file.rule {
        let span = entry.prefix.span();
        let here = |message: String| at_line(text, &span, &message);
        let prefix = decode(entry.prefix.get_ref()).map_err(here)?;
        if rules.iter().any(|given| given.rule.prefix == prefix) {
            return Err(here("the file already has a rule for this prefix".to_owned()));
        }
        let rule = entry.into_rule(prefix);
        check(&rule).map_err(here)?;
        rules.push(rule);
    }
    Ok(rules)
}

/// Ends all lines with LF, and removes the byte-order marks of joined files.
fn normalized(text: &str) -> String {
    let mut result = String::new();
    for line in lines(text) {
        // A file can begin only after complete TOML. In a multi-line string, the character is part of the value.
        let begins_file = line.starts_with('\u{feff}') && toml::from_str::<toml::Table>(&result).is_ok();
        result.push_str(if begins_file { line.trim_start_matches('\u{feff}') } else { line });
        result.push('\n');
    }
    result
}

impl Entry {
    fn into_rule(self, prefix: Key) -> GivenRule {
        let labels = |wanted: Vec<Wanted>| wanted.into_iter().map(|Wanted(label)| label).collect();
        let default = Rule::default();
        let rule = Rule {
            prefix,
            replicas: self.replicas.map_or(default.replicas, |Replicas(it)| it),
            required: labels(self.require),
            forbidden: labels(self.forbid),
            preferred_leaders: labels(self.prefer_leader),
            spread: self.spread.map_or(default.spread, |Spread(name)| name),
        };
        GivenRule { rule, read_replicas: self.read_replicas.into_iter().map(|Copies(it)| it).collect() }
    }
}

fn at_line(text: &str, span: &Range<usize>, message: &str) -> String {
    let before = text.as_bytes().iter().take(span.start);
    let line = before.filter(|byte| **byte == b'\n').count() + 1;
    format!("line {line}: {message}")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<Vec<GivenRule>, String> {
        parse(text, |prefix| Ok(Key::copy_from_slice(prefix.as_bytes())))
    }

    #[test]
    fn missing_fields_have_defaults() {
        let text = r#"
            [[rule]]
            prefix = "user/"
            replicas = 5
            require = ["zone=a"]
            forbid = ["disk=hdd"]
            prefer_leader = ["zone=a", "zone=b"]
            spread = "rack"
            read_replicas = ["2:region=eu"]

            [[rule]]
            prefix = ""
        "#;
        let label = |text: &str| text.parse::<Label>().unwrap();
        let first = Rule {
            prefix: "user/".into(),
            replicas: 5,
            required: vec![label("zone=a")],
            forbidden: vec![label("disk=hdd")],
            preferred_leaders: vec![label("zone=a"), label("zone=b")],
            spread: "rack".into(),
        };
        let first = GivenRule { rule: first, read_replicas: vec!["2:region=eu".parse().unwrap()] };
        assert_eq!(read(text), Ok(vec![first, GivenRule::default()]));
        let joined = "[[rule]]\nprefix = ''\n\u{feff}[[rule]]\nprefix = '''\n\u{feff}a'''";
        assert_eq!(read(joined).unwrap()[1].rule.prefix, "\u{feff}a".as_bytes());
    }

    #[test]
    fn errors_contain_the_line_number() {
        let rule = |line: &str| format!("# rules\n[[rule]]\nprefix = \"a\"\n{line}\n");
        for (text, expected) in [
            (rule("zones = 3"), "line 4: unknown field `zones`"),
            (rule("replicas = 4"), "line 4: the number of replicas must be 1, 3, 5 or 7, not 4"),
            (rule("replicas = -1"), "line 4: the number of replicas"),
            (rule("replicas = \"3\""), "line 4: invalid type"),
            (rule("require = [\n\"zone=a\",\n\"zone\"]"), "line 4: \"zone\" is not name=value"),
            (rule("forbid = \"zone=a\""), "line 4: invalid type"),
            (rule("spread = \"\""), "line 4: \"\" is not a label name"),
            (rule("spread = \"a=b\""), "line 4: \"a=b\" is not a label name"),
            (rule("read_replicas = [\"a=b\"]"), "line 4: \"a=b\" is not COUNT:NAME=VALUE"),
            (rule("replicas ="), "line 4: "),
            (rule("[[rule]]\nprefix = \"a\""), "line 5: the file already has a rule for this prefix"),
            (rule("[[rule]]\nreplicas = 3"), "line 4: missing field `prefix`"),
            (rule("[rules]"), "line 4: unknown field `rules`"),
            (rule("require=[\"a=b\"]\nforbid=[\"a=b\"]"), "line 3: a=b is both required and forbidden"),
            (format!("[[rule]]\nprefix = \"{}\"", "x".repeat(2_049)), "line 2: the prefix has 2049 bytes"),
            (rule("zones = 3").replace('\n', "\r"), "line 4: unknown field `zones`"),
            (String::new(), "the file has no [[rule]]"),
        ] {
            let error = read(&text).unwrap_err();
            assert!(error.starts_with(expected), "{text}: {error}");
        }
    }
}
