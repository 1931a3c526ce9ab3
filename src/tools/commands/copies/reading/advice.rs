//! Says how to import input that has no records, with a command that works. Pure.

use std::collections::BTreeMap;

use serde_json::value::RawValue;

use quorate_base::types::command::command_with;

use crate::commands::common::records;
use crate::commands::copies::reading::{columns, header, template};

const OF_ETCDCTL: &str = "the input looks like the JSON of etcdctl; to copy the keys of an etcd, use: quorate etcd copy --from URL";
const OF_VARIABLES: &str = "the input looks like a .env file, but import needs JSON or a table; to store the whole file as one \
     value, use: quorate put KEY - < FILE";

/// What a suggested command needs.
#[derive(Debug, Clone, Default)]
pub struct Advisor {
    /// The import as it was given.
    pub command: String,
    /// The beginning of the suggested keys.
    pub prefix: String,
}

impl Advisor {
    /// For the first lines of input that is no JSON.
    pub(super) fn for_text(&self, lines: &[Vec<u8>]) -> Option<String> {
        let may_be_row = |line: &&Vec<u8>| !line.starts_with(b"{") && !is_variable(line);
        let head: Vec<u8> =
            lines.iter().filter(may_be_row).flat_map(|line| line.iter().chain(b"\n")).copied().collect();
        let Some(names) = header::guess_names(&head) else {
            return is_variable(lines.first()?).then(|| OF_VARIABLES.to_owned());
        };

        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        let has = |wanted: &str| names.iter().any(|name| columns::is_alike(name, wanted));
        let command = if names.len() == 2 && has("key") && has("value") {
            command_with(&self.command, &[("key", "{key}".to_owned()), ("value", "value".to_owned())])
        } else {
            self.command_with_key(&names)?
        };
        let names = columns::listed(&names);
        Some(format!(
            "the input looks like a table with the columns {names}; name those of the key, as in: {command}"
        ))
    }

    /// For a JSON object that is no record. `None` if it has only the fields of one.
    pub(super) fn for_object(&self, line: &[u8]) -> Option<String> {
        if line.starts_with(br#"{"header":"#) {
            return Some(OF_ETCDCTL.to_owned());
        }
        let members: BTreeMap<String, &RawValue> = serde_json::from_slice(line).ok()?;
        let mut members: Vec<(&str, &RawValue)> =
            members.iter().map(|(name, value)| (name.as_str(), *value)).collect();
        // In the order of the line.
        members.sort_by_key(|(_, value)| value.get().as_ptr());
        let (foreign, _) = members.iter().find(|(name, value)| !records::is_own_field(name, value))?;

        let names: Vec<&str> = members.iter().map(|(name, _)| *name).collect();
        let may_be_key =
            |(_, value): &&(&str, &RawValue)| records::key_of("", value).is_ok_and(|text| !text.is_empty());
        let key_names: Vec<&str> = members.iter().filter(may_be_key).map(|(name, _)| *name).collect();
        Some(format!(
            "a record has a key, a value and perhaps ttl_s, so the field {} would be lost; to store whole objects with the columns {}, \
             name those of the key, as in: {}",
            columns::quoted(foreign),
            columns::listed(&names),
            self.command_with_key(&key_names)?
        ))
    }

    /// Takes a column called `key` or `id`, or else the first one.
    fn command_with_key(&self, names: &[&str]) -> Option<String> {
        let usable =
            || names.iter().filter(|name| !name.contains(['{', '}']) && !columns::trimmed(name).is_empty());
        let named = |wanted| usable().find(|name| columns::is_alike(name, wanted));
        let template = match named("key") {
            Some(name) => format!("{{{name}}}"),
            None => {
                format!("{}{{{}}}", template::escaped(&self.prefix), named("id").or_else(|| usable().next())?)
            }
        };
        Some(command_with(&self.command, &[("key", template)]))
    }
}

/// Whether the line is a comment, or sets a variable. Excel's `sep=;` counts too.
fn is_variable(line: &[u8]) -> bool {
    let line = line.strip_prefix(b"export ").unwrap_or(line);
    let name_length =
        line.iter().take_while(|byte| byte.is_ascii_alphanumeric() || b"_.".contains(byte)).count();
    name_length > 0 && line[name_length..].trim_ascii_start().starts_with(b"=") || line.starts_with(b"#")
}
