//! Commands for single keys: get, put and cas. Also the arguments that other commands for keys share.
//!
//! `get` prints exactly the bytes of the value, so that files and pipes receive what was stored. It adds a
//! newline only on a terminal.

use std::io::Read;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use serde_json::{Map, Value as Json};
use tokio::time::Instant;

use quorate_api::error::{Effect, Error};
use quorate_base::types::key::VALUE_BYTES_MAX;
use quorate_base::types::keyspace::{KeyspaceName, outside_etcd};
use quorate_base::types::request::{Condition, KeyCondition, Operation};
use quorate_base::types::ttl::RESTARTED_MAX;
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp, Ttl, Value};
use quorate_client::Kv;
use quorate_client::kv::{Expiring, Outcome, ReadOptions, WriteOptions, Written};

use crate::commands::common::consistency::ConsistencyArgs;
use crate::commands::common::context::Context;
use crate::commands::common::failure::{EXIT_UNKNOWN, Failure, Retry};
use crate::commands::common::text;
use crate::commands::common::text::Encoding;

/// Limits for showing a value in an error.
const VALUE_READ_MAX: Duration = Duration::from_secs(1);
const SHOWN_LETTERS_MAX: usize = 200;

/// Encoding of keys and values in arguments.
#[derive(Debug, Clone, Args)]
pub struct EncodingArgs {
    /// Keys and values in arguments are base64
    #[arg(long, conflicts_with = "hex")]
    base64: bool,
    /// Keys and values in arguments are hexadecimal
    #[arg(long)]
    hex: bool,
}

impl EncodingArgs {
    /// Whether an encoding other than text is selected.
    pub fn is_given(&self) -> bool {
        self.base64 || self.hex
    }

    /// The flag as it was given, for a suggested command.
    pub fn flag(&self) -> &'static str {
        match (self.base64, self.hex) {
            (true, _) => " --base64",
            (false, true) => " --hex",
            (false, false) => "",
        }
    }

    /// Decodes an argument; errors begin with its name.
    pub fn decode(&self, name: &str, text: &str) -> Result<Bytes, Failure> {
        let encoding = match (self.base64, self.hex) {
            (true, _) => Encoding::Base64,
            (false, true) => Encoding::Hex,
            (false, false) => Encoding::Text,
        };
        let decoded = encoding.decode(text);
        decoded.map_err(|error| Failure::bad_input(format!("{name}: {error}")))
    }
}

/// A range of keys.
#[derive(Debug, Clone, Args)]
pub struct RangeArgs {
    /// Keys that begin with this prefix
    #[arg(long, value_name = "KEY", conflicts_with_all = ["start", "end"])]
    pub prefix: Option<String>,
    /// First key of the range
    #[arg(long, value_name = "KEY")]
    pub start: Option<String>,
    /// End of the range; this key is not included
    #[arg(long, value_name = "KEY")]
    pub end: Option<String>,
}

impl RangeArgs {
    /// The range; all keys if no option is given.
    pub fn range(&self, encoding: &EncodingArgs) -> Result<KeyRange, Failure> {
        if let Some(prefix) = &self.prefix {
            return Ok(KeyRange::of_prefix(&encoding.decode("--prefix", prefix)?));
        }
        let decode = |name, text: &Option<String>| {
            let text = text.as_ref();
            text.map(|text| encoding.decode(name, text)).transpose()
        };
        let range = KeyRange {
            start: decode("--start", &self.start)?.unwrap_or_default(),
            end: decode("--end", &self.end)?,
        };
        if range.is_empty() {
            return Err(Failure::bad_input("--end must be after --start"));
        }
        Ok(range)
    }

    /// The flags as they were given, for a suggested command.
    pub fn flags(&self) -> Vec<(&'static str, String)> {
        let flags = [("prefix", &self.prefix), ("start", &self.start), ("end", &self.end)];
        flags.into_iter().filter_map(|(name, value)| Some((name, value.clone()?))).collect()
    }

    /// Whether any of the options is given.
    pub fn is_given(&self) -> bool {
        self.prefix.is_some() || self.start.is_some() || self.end.is_some()
    }
}

/// The keyspace of the keys.
#[derive(Debug, Clone, Args)]
pub struct KeyspaceArgs {
    /// Keyspace of the keys
    #[arg(long, value_name = "NAME")]
    pub keyspace: Option<KeyspaceName>,
}

impl KeyspaceArgs {
    /// A client for these keys.
    pub fn kv(&self, context: &Context) -> Result<Kv, Failure> {
        let kv = context.kv()?;
        Ok(match &self.keyspace {
            None => kv,
            Some(keyspace) => kv.within(keyspace.clone()),
        })
    }

    /// The parts of a range to list: without the internal keys of etcd clients, unless the range has only these.
    pub fn parts(&self, range: &KeyRange) -> Vec<KeyRange> {
        let parts = if self.keyspace.is_none() { outside_etcd(range) } else { Vec::new() };
        if parts.is_empty() { vec![range.clone()] } else { parts }
    }

    /// A client whose scans of a range list its [parts](Self::parts).
    pub fn listing_kv(&self, range: &KeyRange, context: &Context) -> Result<Kv, Failure> {
        let kv = self.kv(context)?.for_one_cluster();
        Ok(if self.parts(range) == std::slice::from_ref(range) { kv } else { kv.skipping_etcd() })
    }
}

/// The value of `--limit`, where 0 means all. Only a terminal has a default, since a script would take a part for the whole.
pub fn line_limit(given: Option<u64>, is_terminal: bool) -> Option<u64> {
    const TERMINAL_LINES: u64 = 1_000;

    given.or(is_terminal.then_some(TERMINAL_LINES)).filter(|limit| *limit > 0)
}

/// Repeats a write.
#[derive(Debug, Clone, Copy, Args)]
pub struct RetryArgs {
    /// Request ID of an earlier attempt with an unknown outcome. The write is applied at most once. Do not use
    /// the ID for another write
    #[arg(long, value_name = "ID", value_parser = text::decode_request_id)]
    pub(super) request_id: Option<RequestId>,
}

impl RetryArgs {
    /// The client's options.
    pub fn options(self) -> WriteOptions {
        WriteOptions { id: self.request_id, deadline: None }
    }
}

#[derive(Debug, Args)]
#[command(after_help = "\
Prints exactly the bytes of the value, with a newline only on a terminal. Exits with 4 if the key
does not exist. With -o json, a key that expires has the fields ttl_s and ttl_left_ms.

Example:
  quorate get greeting
  quorate get greeting --follower -o json
  quorate get greeting --max-staleness 5s
  quorate get greeting --at 5m
  quorate get --keyspace orders 1001")]
pub struct GetArgs {
    /// Key to read
    key: String,
    #[command(flatten)]
    consistency: ConsistencyArgs,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
}

/// Prints the value of a key. Fails if it does not exist.
pub async fn get(args: GetArgs, context: &Context) -> Result<(), Failure> {
    let key = args.encoding.decode("KEY", &args.key)?;
    let kv = args.keyspace.kv(context)?;
    let options = args.consistency.options(&kv, KeyRange::of_key(&key)).await?;
    let read = kv.get_with_ttl(key.clone(), options).await?;
    let Some(versioned) = read.found else {
        return Err(Failure::not_found(format!("key {} does not exist", text::shown(&key))));
    };
    if !context.is_json() {
        context.environment.print(&versioned.value)?;
        if context.environment.stdout_is_terminal {
            context.environment.print("\n")?;
        }
        return Ok(());
    }
    let mut object = key_object(&key);
    text::insert_bytes(&mut object, "value", &versioned.value);
    object.insert("version".into(), text::timestamp(versioned.version).into());
    text::insert_ttl(&mut object, versioned.ttl);
    if let Some(left) = versioned.time_left(read.answered.timestamp) {
        object.insert("ttl_left_ms".into(), (left.as_millis() as u64).into());
    }
    object.insert("as_of".into(), text::timestamp(read.answered.as_of).into());
    context.print_json(object)
}

/// The source of a value.
#[derive(Debug, Args)]
pub struct ValueArgs {
    /// Value to store; - reads standard input. To store text that is also an option, put it after --
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    value: Option<String>,
    /// Read the value from a file
    #[arg(long)]
    file: Option<PathBuf>,
}

impl ValueArgs {
    /// Reads the value. The encoding applies only to the argument, not to standard input and files.
    fn read(&self, encoding: &EncodingArgs, context: &Context) -> Result<Value, Failure> {
        match (&self.value, &self.file) {
            (Some(dash), _) if dash == "-" => {
                let value = read_value(context.environment.take_stdin()?, "standard input")?;
                // A script may have meant the text "-", with its input closed.
                if value.is_empty() {
                    let note = "VALUE is - and standard input is empty: the stored value is empty";
                    context.environment.notify(note);
                }
                Ok(value)
            }
            (Some(text), _) => {
                if text == "--help" {
                    let note = "the value is the text --help; for help, use: quorate help";
                    context.environment.notify(note);
                }
                encoding.decode("VALUE", text)
            }
            (None, Some(path)) => {
                let name = path.display().to_string();
                let file = std::fs::File::open(path);
                let file = file.map_err(|error| Failure::bad_input(format!("{name}: {error}")))?;
                read_value(file, &name)
            }
            (None, None) => Err(Failure::bad_input("VALUE or --file is required")),
        }
    }
}

/// Reads a value, but not more than its maximum size.
fn read_value(source: impl Read, name: &str) -> Result<Value, Failure> {
    let mut bytes = Vec::new();
    let mut source = source.take(VALUE_BYTES_MAX as u64 + 1);
    source.read_to_end(&mut bytes).map_err(|error| Failure::error(format!("{name}: {error}")))?;
    if bytes.len() > VALUE_BYTES_MAX {
        return Err(Failure::bad_input(format!(
            "{name}: a value has at most {VALUE_BYTES_MAX} bytes; nothing was changed"
        )));
    }
    Ok(Value::from(bytes))
}

#[derive(Debug, Args)]
#[command(after_help = "\
Example:
  quorate put greeting hello
  quorate put picture --file cat.png
  quorate put --keyspace orders 1001 shipped
  quorate put temperature -5
  quorate put session/7 alice --ttl 30m
  quorate put flag -- --hex
  echo -n hello | quorate put greeting -")]
pub struct PutArgs {
    /// Key to write
    key: String,
    #[command(flatten)]
    value: ValueArgs,
    /// Delete the key after this time, such as 30s or 12h, unless it is written again
    #[arg(long, value_name = "TIME", value_parser = text::decode_ttl)]
    ttl: Option<Ttl>,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
    #[command(flatten)]
    retry: RetryArgs,
}

/// Stores a value.
pub async fn put(args: PutArgs, context: &Context) -> Result<(), Failure> {
    let key = args.encoding.decode("KEY", &args.key)?;
    let value = args.value.read(&args.encoding, context)?;
    let options = args.retry.options();
    let kv = args.keyspace.kv(context)?;
    let written = kv.write(Vec::new(), vec![Operation::put(key.clone(), value, args.ttl)], options).await?;
    print_written(&key, written, context)
}

#[derive(Debug, Args)]
#[command(after_help = "\
Exits with 1 and prints the current version if the key is not as expected. Exits with 5 if it is
unknown whether the value was stored: then repeat the command with the --request-id that it prints.

With --ttl, the time counts from the start of the command. Exits with 1 if it is over when the answer
arrives.

Example:
  quorate cas greeting 'good evening' --expect hello
  quorate cas lock mine --expect-absent
  quorate cas lock mine --expect mine --ttl 10s
  quorate cas --keyspace orders 1001 paid --expect new")]
pub struct CasArgs {
    /// Key to write
    key: String,
    #[command(flatten)]
    value: ValueArgs,
    #[command(flatten)]
    expected: Expected,
    /// Delete the key after this time, unless it is written again. Give a lock at most 10m
    #[arg(long, value_name = "TIME", value_parser = text::decode_ttl)]
    ttl: Option<Ttl>,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
    #[command(flatten)]
    retry: RetryArgs,
}

/// The expected state of the key.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct Expected {
    /// Store only if the key has this value
    #[arg(long, value_name = "VALUE")]
    pub(super) expect: Option<String>,
    /// Store only if the key has this version, as printed by `get -o json`
    #[arg(long, value_name = "VERSION")]
    pub(super) expect_version: Option<u64>,
    /// Store only if the key does not exist
    #[arg(long)]
    pub(super) expect_absent: bool,
    /// Store only if the key exists
    #[arg(long)]
    pub(super) expect_present: bool,
}

impl Expected {
    pub(super) fn condition(&self, key: Key, encoding: &EncodingArgs) -> Result<Condition, Failure> {
        if let Some(value) = &self.expect {
            let value = encoding.decode("--expect", value)?;
            return Ok(Condition::Value { key, value });
        }
        if self.expect_present {
            return Ok(Condition::Exists { key });
        }
        let version = match self.expect_version {
            Some(version) => Timestamp(version),
            None => Timestamp::ZERO,
        };
        Ok(Condition::Version { key, version })
    }
}

/// Stores a value if the key is as expected; the check and the write are atomic.
pub async fn cas(args: CasArgs, context: &Context) -> Result<(), Failure> {
    let key = args.encoding.decode("KEY", &args.key)?;
    let condition = args.expected.condition(key.clone(), &args.encoding)?;
    let value = args.value.read(&args.encoding, context)?;
    let options = args.retry.options();
    let kv = args.keyspace.kv(context)?;
    let Some(ttl) = args.ttl else {
        let written = kv.write(vec![condition.clone()], vec![Operation::Put { key, value }], options).await;
        return print_conditional(&condition, written.map_err(failure_of_unrepeatable)?, &kv, context).await;
    };
    if ttl.duration() > RESTARTED_MAX {
        context.environment.notify(
            "warning: a wrong clock can end a time to live above 10m early; give a lock at most 10m, and renew it",
        );
    }
    let written = kv.put_with_ttl(vec![condition.clone()], (key.clone(), value), ttl, options).await;
    let Expiring { written, until } = written.map_err(failure_of_unrepeatable)?;
    if matches!(written.outcome, Outcome::Done { .. }) && Instant::now() >= until {
        let key = text::shown(&key);
        let reason =
            format!("key {key} was stored, but its time to live is over; another client may have it by now");
        return Err(Failure::error(reason).with_kind("EXPIRED"));
    }
    print_conditional(&condition, written, &kv, context).await
}

/// The failure of a write that must not be repeated with a new id, because it has conditions or adds. An unknown outcome
/// has an exit code of its own.
pub(crate) fn failure_of_unrepeatable(error: Error) -> Failure {
    let mut failure = Failure::from(error);
    if failure.effect == Some(Effect::Unknown) {
        failure.exit_code = EXIT_UNKNOWN;
    }
    failure
}

pub(super) async fn print_conditional(
    condition: &Condition,
    written: Written,
    kv: &Kv,
    context: &Context,
) -> Result<(), Failure> {
    match written.outcome {
        Outcome::ConditionFailed { actual, .. } => {
            Err(failure_of_condition(&condition.clone().into(), actual, kv).await)
        }
        Outcome::Done { .. } => print_written(condition.key(), written, context),
    }
}

/// Like [`not_as_expected`]. If a value was expected, it shows the actual one, unless that cannot be read or has changed again.
pub(crate) async fn failure_of_condition(condition: &KeyCondition, actual: Timestamp, kv: &Kv) -> Failure {
    let mut failure = not_as_expected(condition.key(), actual);
    if !matches!(condition, KeyCondition::Value { .. }) || actual == Timestamp::ZERO {
        return failure;
    }
    let options = ReadOptions { deadline: Some(VALUE_READ_MAX), ..ReadOptions::default() };
    let found = kv.get(condition.key().clone(), options).await.ok().and_then(|read| read.found);
    if let (Some(found), Some(message)) =
        (found.filter(|found| found.version == actual), &mut failure.message)
    {
        let shown = text::shown(&found.value);
        let rest = if shown.chars().count() > SHOWN_LETTERS_MAX { "..." } else { "" };
        *message += &format!("; the value is \"{shown:.SHOWN_LETTERS_MAX$}\"{rest}");
    }
    failure
}

pub(super) fn print_written(key: &[u8], written: Written, context: &Context) -> Result<(), Failure> {
    let (version, deleted) = match written.outcome {
        Outcome::Done { version, deleted } => (version, deleted),
        Outcome::ConditionFailed { actual, .. } => return Err(not_as_expected(key, actual)),
    };
    let mut object = key_object(key);
    object.insert("version".into(), text::timestamp(version).into());
    object.insert("deleted".into(), deleted.into());
    object.insert("request_id".into(), written.id.to_string().into());
    let line = if version == Timestamp::ZERO {
        "nothing changed".to_string()
    } else if deleted > 0 {
        format!("deleted {deleted}")
    } else {
        format!("version {}", text::timestamp(version))
    };
    context.print_result(object, &line)
}

/// The failure of a condition. `actual` is the version that the key has.
fn not_as_expected(key: &[u8], actual: Timestamp) -> Failure {
    let key = text::shown(key);
    let message = if actual == Timestamp::ZERO {
        format!("key {key} is not as expected: it does not exist; nothing was changed")
    } else {
        let version = text::timestamp(actual);
        format!("key {key} is not as expected: its version is {version}; nothing was changed")
    };
    Failure {
        effect: Some(Effect::None),
        retry: Some(Retry::AfterChange),
        ..Failure::error(message).with_kind("CONDITION_FAILED")
    }
}

pub(crate) fn key_object(key: &[u8]) -> Map<String, Json> {
    let mut object = Map::new();
    text::insert_bytes(&mut object, "key", key);
    object
}
