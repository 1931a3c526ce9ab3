//! Converts the text of a configuration file to the values that flags would give. Pure.

use figment::providers::{Format, Toml};
use figment::value::{Dict, Value};

use crate::start::options::DECLARATIONS;

/// The kinds of values that are lists with commas, by their names in the help text.
const LISTS: [&str; 5] = ["LIST", "ADDRESSES", "NAMES", "NAME=VALUE,..", "FILTER"];

/// An example of the file's syntax.
pub(super) const SYNTAX: &str = "write one option on each line, such as data_dir = \"/var/lib/quorate\"";

/// Parses TOML with any kind of line ends. Files that were joined can have several byte-order marks.
pub(super) fn parse(text: &str) -> Result<Dict, String> {
    let lines = text.lines().flat_map(|line| line.split('\r'));
    let joined: String = lines.flat_map(|line| [line.trim_start_matches('\u{feff}'), "\n"]).collect();
    Toml::from_str(&joined).map_err(|error| format!("{}; {SYNTAX}", error.to_string().trim_end()))
}

/// Replaces the list or table of each option that takes several values by its text.
pub(super) fn join_lists(options: &mut Dict) -> Result<(), String> {
    for (key, value) in options.iter_mut().filter(|(key, _)| LISTS.contains(&kind_of(key))) {
        let entries: Result<Vec<String>, String> = match &*value {
            Value::Array(_, list) => list.iter().map(entry).collect(),
            Value::Dict(_, table) => check_names(key, table).and_then(|()| pairs("", table)),
            _ => continue,
        };
        let entries = entries.map_err(|reason| format!("{key}: {reason}{}", example(key)))?;
        *value = Value::from(entries.join(","));
    }
    Ok(())
}

/// The end of an error message, with a valid line for an option.
pub(super) fn example(key: &str) -> String {
    let value = match kind_of(key) {
        "LIST" => r#"["n1=10.0.0.1:7401", "n2=10.0.0.2:7401"]"#,
        "ADDRESSES" => r#"["10.0.0.1:7401", "10.0.0.2:7401"]"#,
        "NAME=VALUE,.." => r#"{ zone = "a", disk = "ssd" }"#,
        "NAMES" => r#"["kv.example.com", "n1"]"#,
        "FILTER" => r#""info""#,
        "BOOL" => "true",
        "COUNT" => "100",
        "DURATION" => r#""5s""#,
        "SIZE" => r#""64MiB""#,
        "IP:PORT" => r#""10.0.0.1:7400""#,
        "HOST:PORT" => r#""n1.example.com:7400""#,
        "DIR" => r#""/var/lib/quorate""#,
        "URL" => r#""http://collector:4318""#,
        "DOMAIN" => r#""etcd.example.com""#,
        "VERSION" => r#""3.6.5""#,
        "ENGINE" => r#""fjall""#,
        "FORMAT" => r#""json""#,
        "ROLE" => r#""data""#,
        _ => r#""text""#,
    };
    format!("; example: {key} = {value}")
}

/// What the value of an option is called in the help text. Empty for an unknown key.
fn kind_of(key: &str) -> &'static str {
    DECLARATIONS.iter().find(|declared| declared.key == key).map_or("", |declared| declared.value)
}

/// In TOML, all lines below `[labels]` belong to that table. An option there would silently become a label.
fn check_names(key: &str, table: &Dict) -> Result<(), String> {
    match table.keys().find(|name| !kind_of(name).is_empty()) {
        None => Ok(()),
        Some(name) => Err(format!(
            "{name} is an option, so move it above [{key}]; if it is meant as an entry, use a list with \"{name}=VALUE\""
        )),
    }
}

/// The entries of a table as `name=value`. TOML reads a name with dots as nested tables.
fn pairs(prefix: &str, table: &Dict) -> Result<Vec<String>, String> {
    let mut found = Vec::new();
    for (name, value) in table {
        match value.as_dict() {
            Some(inner) => found.extend(pairs(&format!("{prefix}{name}."), inner)?),
            None => found.push(format!("{prefix}{name}={}", entry(value)?)),
        }
    }
    match found.iter().find(|pair| pair.contains(',')) {
        Some(pair) => Err(format!("{pair:?} has a comma, but a name has only one value")),
        None => Ok(found),
    }
}

/// A number with a fraction is refused, because its digits are lost: 1.10 would become 1.1.
fn entry(value: &Value) -> Result<String, String> {
    let text = value.as_str().map(str::to_owned);
    let text = text.or_else(|| value.to_i128().map(|number| number.to_string()));
    let text = text.or_else(|| value.to_bool().map(|flag| flag.to_string()));
    text.ok_or_else(|| format!("found {}, but each entry must be text in quotes", value.to_actual()))
}
