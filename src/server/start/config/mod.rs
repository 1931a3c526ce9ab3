//! Loads the options of a node from defaults, the configuration file, environment variables and flags. Later
//! sources have precedence.
//!
//! Unknown keys in the file are errors that suggest the most similar option, and so are misspelt variables.

pub mod flags;
pub mod variables;

use std::path::{Path, PathBuf};

use figment::error::Kind;
use figment::providers::{Format, Serialized, Toml};
use figment::value::{Dict, Value};
use figment::{Figment, Source};
use serde::Serialize;

use crate::start::config::flags::ServeFlags;
use crate::start::options::{OptionError, Options};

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

/// Loads and checks the options. `flags` already contains the environment variables.
pub fn load(flags: &ServeFlags) -> Result<Options, ConfigError> {
    check_not_empty(&flags.given)?;
    let mut layers = Figment::from(Serialized::defaults(Options::default()));
    if let Some(path) = &flags.config {
        check_keys(path)?;
        layers = layers.merge(Toml::file_exact(path));
    }
    let options: Options = layers
        .merge(Serialized::defaults(&flags.given))
        .extract()
        .map_err(|error| ConfigError::Value(sentence(&error)))?;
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

/// Refuses unknown keys before the sources are merged, while it is known that they come from the file.
fn check_keys(path: &Path) -> Result<(), ConfigError> {
    let unreadable = |reason: String| ConfigError::File { path: path.to_owned(), reason };
    let text = std::fs::read_to_string(path).map_err(|error| unreadable(error.to_string()))?;
    check_text(path, &text)
}

/// Parses and checks the text of a configuration file. For the tests of all decoders.
pub fn of_text(text: &str) -> Result<Options, ConfigError> {
    check_text(Path::new("the text"), text)?;
    let layers = Figment::from(Serialized::defaults(Options::default())).merge(Toml::string(text));
    let options: Options = layers.extract().map_err(|error| ConfigError::Value(sentence(&error)))?;
    options.validate()?;
    Ok(options)
}

fn check_text(path: &Path, text: &str) -> Result<(), ConfigError> {
    let table: Dict = Toml::from_str(text)
        .map_err(|error| ConfigError::File { path: path.to_owned(), reason: error.to_string() })?;
    let known = known_keys();
    match table.keys().find(|key| !known.contains(key)) {
        None => check_not_empty(&table),
        Some(key) => Err(ConfigError::UnknownKey {
            path: path.to_owned(),
            key: key.clone(),
            nearest: nearest(key, &known),
        }),
    }
}

fn known_keys() -> Vec<String> {
    table(Options::default()).into_keys().collect()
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
        for (place, other) in right.iter().enumerate() {
            let replaced = diagonal + usize::from(letter != *other);
            diagonal = row[place + 1];
            row[place + 1] = replaced.min(diagonal + 1).min(row[place] + 1);
        }
    }
    row[right.len()]
}

/// Formats an error of figment as `key: reason`, with the name of the file if the value is from one.
fn sentence(error: &figment::Error) -> String {
    let key = error.path.join(".");
    let what = match &error.kind {
        Kind::Message(message) => message.clone(),
        Kind::UnknownVariant(found, known) => format!("{found:?} is unknown; use {}", known.join(" or ")),
        kind => kind.to_string(),
    };
    let source = error.metadata.as_ref().and_then(|data| data.source.as_ref());
    match source {
        Some(Source::File(path)) => format!("{key}: {what} (in {})", path.display()),
        // For flags, figment names a line of this file.
        _ => format!("{key}: {what}"),
    }
}
