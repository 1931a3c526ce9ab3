//! Loads the options of a node from defaults, the configuration file, environment variables and flags. Later
//! sources have precedence.
//!
//! Unknown keys in the file are errors that suggest the most similar option, and so are misspelt variables.

mod file;
pub mod flags;
pub mod variables;

use std::path::{Path, PathBuf};

use figment::Figment;
use figment::error::Kind;
use figment::providers::Serialized;
use figment::value::{Dict, Value};
use serde::Serialize;

use quorate_base::env::input;
use quorate_base::types::command::tilde_warning;
use quorate_base::types::duration::months_warning;

use crate::start::config::flags::ServeFlags;
use crate::start::options::{DECLARATIONS, OptionError, Options};

const QUOTES: [char; 2] = ['"', '\''];
const QUOTES_KEPT: &str = "remove the quotes; `docker run --env-file` keeps them as a part of the value";

/// Why the options are invalid.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file named by `--config` cannot be read.
    #[error("--config {}: {reason}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// Why.
        reason: String,
    },
    /// The file has an unknown key.
    #[error("{}: unknown key {key:?}{}", path.display(), hint(nearest))]
    UnknownKey {
        /// The file.
        path: PathBuf,
        key: String,
        /// The most similar option.
        nearest: Option<String>,
    },
    /// An environment variable is probably misspelt.
    #[error(
        "unknown environment variable {name}; did you mean {nearest}? If it belongs to another program, rename it"
    )]
    UnknownVariable {
        /// The variable.
        name: String,
        /// The most similar variable of an option.
        nearest: String,
    },
    /// The option is empty, which would silently mean something else.
    #[error(
        "{key} is empty, maybe because a shell variable is not set; give it a value, or omit {key} to use the default"
    )]
    Empty {
        /// The option.
        key: &'static str,
    },
    /// The data would be stored below the working directory.
    #[error(
        "data_dir {} begins with a quote, so it is below the working directory and outside of any volume; {QUOTES_KEPT}",
        .0.display()
    )]
    QuotedDirectory(PathBuf),
    /// A value cannot be parsed.
    #[error("{0}")]
    Value(String),
    /// A value is invalid, alone or together with others.
    #[error(transparent)]
    Option(#[from] OptionError),
}

fn hint(nearest: &Option<String>) -> String {
    nearest.as_ref().map_or_else(String::new, |key| format!("; did you mean {key:?}?"))
}

/// Valid options.
#[derive(Debug)]
pub struct Loaded {
    pub options: Options,
    /// For the values that probably mean something else than intended, each with the key of its option.
    pub warnings: Vec<(&'static str, String)>,
}

/// Loads and checks the options. `flags` already contains the environment variables.
pub fn load(flags: &ServeFlags) -> Result<Options, ConfigError> {
    load_with_warnings(flags).map(|loaded| loaded.options)
}

/// Like [`load`], for a caller that shows warnings.
pub fn load_with_warnings(flags: &ServeFlags) -> Result<Loaded, ConfigError> {
    check_not_empty(&flags.given)?;
    let (path, written) = match &flags.config {
        Some(path) => (path.as_path(), options_in(path, &read(path)?)?),
        None => (Path::new(""), Dict::new()),
    };

    let options = merge(path, &written, &flags.given)?;
    check_not_quoted(&options.data_dir)?;
    let warnings = DECLARATIONS.iter().filter_map(|declared| {
        let value = flags.given.get(declared.key).or(written.get(declared.key))?;
        let text = value.as_str()?;
        let quoted = text
            .starts_with(QUOTES)
            .then(|| format!("it begins with a quote; {}", advice_on_quotes(declared.key)));
        Some((declared.key, quoted.or_else(|| warning(declared.value, text))?))
    });
    Ok(Loaded { options, warnings: warnings.collect() })
}

/// A directory that has data stays in use.
fn check_not_quoted(data_dir: &Path) -> Result<(), ConfigError> {
    let has_data = || std::fs::read_dir(data_dir).is_ok_and(|mut entries| entries.next().is_some());
    if data_dir.to_string_lossy().starts_with(QUOTES) && !has_data() {
        return Err(ConfigError::QuotedDirectory(data_dir.to_owned()));
    }
    Ok(())
}

fn advice_on_quotes(key: &str) -> &'static str {
    match key {
        "data_dir" => {
            "the data are below the working directory and outside of any volume; stop the node, move them, and then remove the quotes"
        }
        _ => "a shell removes quotes, but `docker run --env-file` keeps them as a part of the value",
    }
}

/// The warning for the value of any option of the program. `value_name` is what the help text calls that value.
pub fn warning(value_name: &str, text: &str) -> Option<String> {
    match value_name {
        "DURATION" | "TIME" | "MOMENT" => months_warning(text.trim().trim_end_matches(" ago")),
        "DIR" | "DIRECTORY" | "FILE" | "PATH" | "PLACE" => tilde_warning(text),
        _ => None,
    }
}

/// Parses and checks the text of a configuration file. For the tests of all decoders.
pub fn of_text(text: &str) -> Result<Options, ConfigError> {
    let path = Path::new("the text");
    merge(path, &options_in(path, text)?, &Dict::new())
}

/// `written` are the options in the file at `path`.
fn merge(path: &Path, written: &Dict, given: &Dict) -> Result<Options, ConfigError> {
    let layers = Figment::from(Serialized::defaults(Options::default()));
    let layers = layers.merge(Serialized::defaults(written)).merge(Serialized::defaults(given));
    let options: Options = layers.extract().map_err(|error| {
        let key = error.path.first().filter(|key| written.contains_key(key) && !given.contains_key(key));
        let origin = key.map(|key| format!(" (in {}){}", path.display(), file::example(key)));
        ConfigError::Value(format!("{}{}", sentence(&error), origin.unwrap_or_default()))
    })?;
    options.validate()?;
    Ok(options)
}

fn table(options: impl Serialize) -> Dict {
    let tree = Value::serialize(options).expect("options are plain values");
    tree.into_dict().expect("options are a table")
}

/// Options for which an empty text is refused. The node would use the working directory as its data
/// directory, or form a new cluster.
const NOT_EMPTY: [&str; 3] = ["data_dir", "initial_cluster", "join"];

/// Also refuses lists with empty entries only, which result from several unset variables.
fn check_not_empty(given: &Dict) -> Result<(), ConfigError> {
    let is_blank = |text: &str| text.chars().all(|c| c == ',' || c.is_whitespace());
    let text = |key: &str| given.get(key)?.as_str();
    match NOT_EMPTY.into_iter().find(|key| text(key).is_some_and(is_blank)) {
        Some(key) => Err(ConfigError::Empty { key }),
        None => Ok(()),
    }
}

fn read(path: &Path) -> Result<String, ConfigError> {
    let unreadable = |reason: String| ConfigError::File { path: path.to_owned(), reason };
    let bytes = input::read_bytes(path).map_err(|error| unreadable(error.to_string()))?;
    String::from_utf8(bytes).map_err(|_| unreadable("the file is not UTF-8; save it as UTF-8".to_owned()))
}

/// The options in the text of a file. Refuses unknown keys here, while it is known that they come from the file.
fn options_in(path: &Path, text: &str) -> Result<Dict, ConfigError> {
    let invalid = |reason: String| ConfigError::File { path: path.to_owned(), reason };
    let mut written = file::parse(text).map_err(invalid)?;
    let known = known_keys();
    if let Some((key, value)) = written.iter().find(|(key, _)| !known.contains(key)) {
        return Err(match (nearest(key, &known), value) {
            (None, Value::Dict(..)) => {
                invalid(format!("unknown section [{key}]; remove that line, and {}", file::SYNTAX))
            }
            (nearest, _) => ConfigError::UnknownKey { path: path.to_owned(), key: key.clone(), nearest },
        });
    }
    file::join_lists(&mut written).map_err(invalid)?;
    check_not_empty(&written)?;
    Ok(written)
}

fn known_keys() -> Vec<String> {
    table(Options::default()).keys().cloned().collect()
}

/// The most similar known key, if the difference is small enough for a typing error.
fn nearest(key: &str, known: &[String]) -> Option<String> {
    let written = key.replace('-', "_").to_lowercase();
    let distances = known.iter().map(|known| (edits(&written, known), known));
    let (distance, best) = distances.min()?;
    (distance <= written.len().max(best.len()) / 3).then(|| best.clone())
}

/// Levenshtein distance.
fn edits(left: &str, right: &str) -> usize {
    let right: Vec<char> = right.chars().collect();
    let mut row: Vec<usize> = (0..=right.len()).collect();
    for (above, letter) in left.chars().enumerate() {
        let mut diagonal = above;
        row[0] = above + 1;
        for (index, other) in right.iter().enumerate() {
            let replaced = diagonal + usize::from(letter != *other);
            diagonal = row[index + 1];
            row[index + 1] = replaced.min(diagonal + 1).min(row[index] + 1);
        }
    }
    row[right.len()]
}

/// Formats an error of figment as `key: reason`.
fn sentence(error: &figment::Error) -> String {
    let key = error.path.join(".");
    let what = match &error.kind {
        Kind::Message(message) => message.clone(),
        Kind::UnknownVariant(found, known) => format!("{found:?} is unknown; use {}", known.join(" or ")),
        kind => kind.to_string(),
    };
    format!("{key}: {what}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_refuse_a_new_data_directory_and_warn_about_other_options() {
        let loaded = |key: &str, value: &str| {
            let given = Dict::from([(key.to_owned(), Value::from(value))]);
            load_with_warnings(&ServeFlags { given, ..ServeFlags::default() })
        };
        assert!(matches!(loaded("data_dir", "\"/data\""), Err(ConfigError::QuotedDirectory(_))));
        assert_eq!(loaded("initial_cluster_token", "'blue'").unwrap().warnings.len(), 1);
    }
}
