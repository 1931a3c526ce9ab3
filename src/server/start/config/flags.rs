//! The flags of `quorate serve`, each with its environment variable: one for each declared option.

use std::path::PathBuf;

use clap::builder::ValueParser;
use clap::error::ErrorKind;
use clap::{Arg, ArgMatches, Args, Command, Error, FromArgMatches, value_parser};
use figment::value::{Dict, Value};

use quorate_base::types::size::Bytes;

use crate::start::config::table;
use crate::start::options::{DECLARATIONS, Declaration, Options};

/// The given flags and environment variables.
#[derive(Debug, Clone, Default)]
pub struct ServeFlags {
    /// The configuration file.
    pub config: Option<PathBuf>,
    /// The values by the keys of their options.
    pub given: Dict,
}

const CONFIG: Declaration = Declaration {
    key: "config",
    description: &["Read options from this TOML file. Its keys are the names of the flags with underscores"],
    value: "FILE",
    heading: "General",
};

impl Args for ServeFlags {
    fn augment_args(command: Command) -> Command {
        let defaults = table(Options::default());
        let declared = DECLARATIONS.iter().map(|declared| argument(declared, &defaults[declared.key]));
        command.arg(argument(&CONFIG, &Value::from(""))).args(declared)
    }

    fn augment_args_for_update(command: Command) -> Command {
        ServeFlags::augment_args(command)
    }
}

fn argument(declared: &Declaration, default: &Value) -> Arg {
    let flag = declared.key.replace('_', "-");
    let lines: Vec<&str> = declared.description.iter().map(|line| line.trim()).collect();
    let default_text = default_text(declared, default).map(|text| format!(" [default: {text}]"));
    let argument = Arg::new(declared.key)
        .long(flag)
        .env(format!("QUORATE_{}", declared.key.to_uppercase()))
        .value_name(declared.value)
        .help_heading(declared.heading)
        .help(lines.join(" ") + &default_text.unwrap_or_default())
        .value_parser(parser(declared, default));
    match default {
        Value::Bool(..) => argument.num_args(0..=1).require_equals(true).default_missing_value("true"),
        _ => argument,
    }
}

/// The options themselves parse most texts.
fn parser(declared: &Declaration, default: &Value) -> ValueParser {
    match default {
        Value::Bool(..) => value_parser!(bool),
        Value::Num(..) if declared.value == "COUNT" => value_parser!(u64).into(),
        // The common option `--tls-dir` of all commands has the same name, so clap gives both the same value.
        _ if ["DIR", "FILE"].contains(&declared.value) => value_parser!(PathBuf),
        _ => value_parser!(String),
    }
}

/// `None` if the description says it in words, or nothing is the default.
fn default_text(declared: &Declaration, default: &Value) -> Option<String> {
    match default {
        Value::Num(_, number) if declared.value == "SIZE" => {
            Some(Bytes(number.to_u128()? as u64).to_string())
        }
        Value::Num(_, number) => Some(number.to_u128()?.to_string()),
        Value::String(_, text) if !text.is_empty() => Some(text.clone()),
        _ => None,
    }
}

impl FromArgMatches for ServeFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<ServeFlags, Error> {
        let (defaults, mut given) = (table(Options::default()), Dict::new());
        for Declaration { key, .. } in DECLARATIONS {
            if let Some(text) = given_text(matches, key)? {
                given.insert((*key).to_owned(), value(text, &defaults[*key]));
            }
        }
        Ok(ServeFlags { config: matches.get_one(CONFIG.key).cloned(), given })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), Error> {
        *self = ServeFlags::from_arg_matches(matches)?;
        Ok(())
    }
}

fn given_text<'a>(matches: &'a ArgMatches, key: &str) -> Result<Option<&'a str>, Error> {
    let Some(value) = matches.get_raw(key).and_then(|mut values| values.next()) else {
        return Ok(None);
    };
    let text = value.to_str();
    let unreadable = || Error::raw(ErrorKind::InvalidUtf8, format!("{key} is not valid UTF-8: {value:?}\n"));
    text.map(Some).ok_or_else(unreadable)
}

/// The value as it would be in the file: of the type of the default, if possible.
fn value(text: &str, default: &Value) -> Value {
    let typed = match default {
        Value::Num(..) => text.parse::<u64>().ok().map(Value::from),
        Value::Bool(..) => text.parse::<bool>().ok().map(Value::from),
        _ => None,
    };
    typed.unwrap_or_else(|| Value::from(text))
}
