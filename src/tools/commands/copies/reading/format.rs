//! The options that say how the input of an import becomes keys and values. Pure.

use std::collections::BTreeMap;

use clap::Args;
use serde_json::value::RawValue;

use crate::commands::common::json_nesting;
use crate::commands::common::records::{self, Dialect, Record};
use crate::commands::copies::reading::cells::Quotes;
use crate::commands::copies::reading::columns;
use crate::commands::copies::reading::template::KeyTemplate;

#[derive(Debug, Clone, Args)]
pub struct FormatArgs {
    /// The file has rows, whose keys are made of these columns, such as 'product/{sku}'
    #[arg(long = "key", value_name = "TEMPLATE")]
    key_template: Option<KeyTemplate>,
    /// Store this column. Without it, the value is the whole row as a JSON object
    #[arg(long = "value", value_name = "COLUMN", requires = "key_template")]
    value_column: Option<String>,
    /// The line of a table's header. Needed only if several lines can be it
    #[arg(long, value_name = "LINE", requires = "key_template", value_parser = clap::value_parser!(u64).range(1..))]
    header_line: Option<u64>,
    /// What quotes and backslashes mean. Needed only if a table is ambiguous
    #[arg(long, value_name = "MEANING", requires = "key_template")]
    quotes: Option<Quotes>,
    /// The file is from `consul kv export`, whose values are base64. Its flags are not stored
    #[arg(long, conflicts_with = "key_template")]
    consul: bool,
}

/// What the input contains.
#[derive(Debug, Clone)]
pub enum Format {
    /// Objects with a key and a value.
    Records(Dialect),
    /// A table, or objects with any members.
    Rows(RowFormat),
}

/// How a row becomes a record.
#[derive(Debug, Clone)]
pub struct RowFormat {
    pub(super) key: KeyTemplate,
    /// `None`: the whole row.
    pub(super) value: Option<String>,
    /// `None`: the first line with the named columns.
    pub(super) header_line: Option<u64>,
    /// `None`: the table must show it.
    pub(super) quotes: Option<Quotes>,
}

impl FormatArgs {
    pub fn format(&self) -> Format {
        match self.key_template.clone() {
            Some(key) => Format::Rows(RowFormat {
                key,
                value: self.value_column.clone(),
                header_line: self.header_line,
                quotes: self.quotes,
            }),
            None if self.consul => Format::Records(Dialect::Consul),
            None => Format::Records(Dialect::Quorate),
        }
    }

    pub fn has_rows(&self) -> bool {
        self.key_template.is_some()
    }

    /// The text with which all keys of the input begin; empty without a template.
    pub fn key_beginning(&self) -> &str {
        self.key_template.as_ref().map_or("", KeyTemplate::beginning)
    }

    /// The options with values, for a suggested command.
    pub fn flags(&self) -> Vec<(&'static str, String)> {
        let flags = [
            ("key", self.key_template.as_ref().map(KeyTemplate::to_string)),
            ("value", self.value_column.clone()),
            ("header-line", self.header_line.map(|line| line.to_string())),
            ("quotes", self.quotes.map(|quotes| quotes.as_str().to_owned())),
        ];
        flags.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
    }

    /// The other options, each after a space.
    pub fn switches(&self) -> &'static str {
        if self.consul { " --consul" } else { "" }
    }
}

impl RowFormat {
    /// The columns that the options name.
    pub(super) fn columns(&self) -> impl Iterator<Item = &str> {
        self.key.columns().iter().chain(&self.value).map(String::as_str)
    }

    /// The record of a JSON object.
    pub(super) fn record_of_object(&self, line: &[u8]) -> Result<Record, String> {
        let text = records::object_text(line)?;
        let members: BTreeMap<String, &RawValue> = records::parse_json(text)?;
        let names: Vec<&str> = members.keys().map(String::as_str).collect();
        let member = |wanted: &str| columns::position(&names, wanted).map(|index| members[names[index]]);

        let key_part =
            |name: &String| records::key_of(&format!("column {}", columns::quoted(name)), member(name)?);
        let parts = self.key.columns().iter().map(key_part).collect::<Result<Vec<String>, String>>()?;
        let value = match &self.value {
            Some(name) => records::text_of(member(name)?)?,
            None => json_nesting::on_one_line(text),
        };
        Record::checked(self.key.key(parts.iter().map(String::as_str))?, value.into())
    }
}
