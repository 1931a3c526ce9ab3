//! `quorate txn`: applies several changes together, if all conditions hold.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::io::Read;
use std::iter::{Peekable, from_fn};
use std::str::Chars;
use std::time::Duration;

use clap::Args;
use futures::TryStreamExt as _;
use serde_json::json;
use tokio::time::timeout;

use quorate_api::error::{Effect, Error};
use quorate_base::types::duration::months_warning;
use quorate_base::types::number::Bounds;
use quorate_base::types::request::{KeyCondition, Mutation, Requirement};
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::Kv;
use quorate_client::kv::{Outcome, ScanOptions};

use crate::commands::common::context::Context;
use crate::commands::common::failure::{Failure, Retry};
use crate::commands::common::{input, text};
use crate::commands::data::keys::{EncodingArgs, KeyspaceArgs, RetryArgs};
use crate::commands::data::{add, keys};

/// Longest input. A write has at most 4 MiB, which are 8 MiB as hexadecimal text.
const INPUT_BYTES_MAX: u64 = 16 * 1024 * 1024;
/// Time limit for finding the key that has failed a condition on a range.
const SEARCH_MAX: Duration = Duration::from_secs(1);

/// The lines that a transaction can have.
const FORMS: [(&str, &str); 11] = [
    ("expect", "KEY VALUE"),
    ("expect-version", "KEY VERSION"),
    ("expect-absent", "KEY"),
    ("expect-present", "KEY"),
    ("expect-no-other", "PREFIX"),
    ("expect-no-other-between", "START END"),
    ("put", "KEY VALUE"),
    ("delete", "KEY"),
    ("add", "KEY AMOUNT"),
    ("put-ttl", "KEY VALUE TIME"),
    ("add-ttl", "KEY AMOUNT TIME"),
];

#[derive(Debug, Args)]
#[command(after_help = "\
Each line is a condition or a change:
  expect KEY VALUE            the key has this value
  expect-version KEY VERSION  the key has this version, as printed by `get -o json`
  expect-absent KEY           the key does not exist
  expect-present KEY          the key exists
  expect-no-other PREFIX      no key has this prefix, except those that other conditions name
  expect-no-other-between START END
                              the same for the keys from START up to, but not including, END; '' is no end
  put KEY VALUE               store a value
  put-ttl KEY VALUE TIME      store a value with a time to live, such as 30s
  add-ttl KEY AMOUNT TIME     add to a counter, as `quorate add --ttl`
  delete KEY                  delete a key
  add KEY AMOUNT              add to a number, as `quorate add`
Both additions can end with at-least NUMBER, at-most NUMBER or both, which limit the sum. If many
commands change one key, put its change first.
Put keys and values with spaces in quotes: 'a b' or \"a b\". Between double quotes, write \\\" for a
quote and \\\\ for a backslash. In a word that does not begin with a quote, quotes and backslashes are
text. # before a word begins a comment.

If all conditions hold, all changes are made at the same moment. Otherwise nothing is changed, and the
command exits with 1. It exits with 5 if it is unknown whether the changes were made: then repeat the
command with the --request-id that it prints.

Example:
  quorate txn transfer.txt
  printf 'expect-absent lock\\nput lock me\\n' | quorate txn")]
pub struct TxnArgs {
    /// File with the conditions and changes; - reads standard input
    #[arg(default_value = "-")]
    file: String,
    #[command(flatten)]
    keyspace: KeyspaceArgs,
    #[command(flatten)]
    encoding: EncodingArgs,
    #[command(flatten)]
    retry: RetryArgs,
}

pub async fn run(args: TxnArgs, context: &Context) -> Result<(), Failure> {
    let (name, source): (_, Box<dyn Read + Send>) = match args.file.as_str() {
        "-" => ("standard input", context.environment.take_stdin()?),
        name => (name, Box::new(File::open(name).map_err(|error| unreadable(name, &error))?)),
    };
    let content = read(source).map_err(|error| unreadable(name, &error))?;
    let decode = |argument: &str| args.encoding.decode("argument", argument).map_err(|it| it.to_string());
    let script = Script::parse(&content, decode)
        .map_err(|reason| Failure::bad_input(format!("{name}: {reason}; nothing was changed")))?;
    let Script { requirements, condition_lines, operations, warning } = script;
    if let Some(warning) = warning {
        context.environment.notify(format!("warning: {name}: {warning}"));
    }

    let kv = args.keyspace.kv(context)?;
    let added = operations.iter().filter(|operation| operation.adds());
    let added: Vec<String> = added.map(|operation| text::shown(operation.key())).collect();
    let written = kv.mutate(requirements.clone(), operations, args.retry.options()).await;
    let (written, numbers) = match written {
        Ok(written) => written,
        Err(error) => return Err(add::failure_of_addition(error, &kv).await),
    };
    let numbers: Vec<String> = numbers.iter().map(i64::to_string).collect();
    let (version, deleted) = match written.outcome {
        Outcome::Done { version, deleted } => (version, deleted),
        Outcome::ConditionFailed { condition, actual } => {
            let at = condition as usize;
            let (Some(requirement), Some(line)) = (requirements.get(at), condition_lines.get(at)) else {
                return Err(Error::reused_request_id().into());
            };
            let failure = match requirement {
                Requirement::Key(condition) if condition.is_bound() => {
                    add::out_of_bounds(condition.key().clone())
                }
                Requirement::Key(condition) => keys::failure_of_condition(condition, actual, &kv).await,
                Requirement::NoOtherKeys(range) => {
                    let other = timeout(SEARCH_MAX, other_key(range, &requirements, actual, &kv)).await;
                    failure_of_range(range, other.ok().flatten())
                }
            };
            let message = failure.message.map(|message| format!("{name}: line {line}: {message}"));
            return Err(Failure { message, ..failure });
        }
    };
    let object = json!({
        "version": text::timestamp(version),
        "deleted": deleted,
        "numbers": numbers,
        "request_id": written.id.to_string(),
    });
    let mut lines = match version {
        Timestamp::ZERO => "nothing changed".to_owned(),
        version => format!("version {}", text::timestamp(version)),
    };
    for (key, number) in added.iter().zip(&numbers) {
        lines += &format!("\n{key}\t{number}");
    }
    context.print_result(object, &lines)
}

/// The key of a range that has this version and that no condition names. `None` if it has changed again, or cannot be read.
async fn other_key(
    range: &KeyRange,
    requirements: &[Requirement],
    version: Timestamp,
    kv: &Kv,
) -> Option<Key> {
    let named: BTreeSet<&Key> = requirements
        .iter()
        .filter_map(Requirement::condition)
        .filter(|it| !it.is_bound())
        .map(KeyCondition::key)
        .collect();
    let limit = Some(named.len() as u64 + 1);
    let mut pages =
        kv.per_shard().scan(ScanOptions { limit, keys_only: true, ..ScanOptions::of(range.clone()) });
    loop {
        let mut items = pages.try_next().await.ok()??.items.into_iter();
        if let Some(other) =
            items.find(|item| item.versioned.version == version && !named.contains(&item.key))
        {
            return Some(other.key);
        }
    }
}

fn failure_of_range(range: &KeyRange, other: Option<Key>) -> Failure {
    let other = other.map_or_else(String::new, |key| format!(": {}", text::shown(&key)));
    let message = format!("range {range} has a key that no condition names{other}; nothing was changed");
    Failure {
        effect: Some(Effect::None),
        retry: Some(Retry::AfterChange),
        ..Failure::error(message).with_kind("CONDITION_FAILED")
    }
}

fn read(source: Box<dyn Read + Send>) -> io::Result<String> {
    let mut content = Vec::new();
    input::text(source)?.take(INPUT_BYTES_MAX + 1).read_to_end(&mut content)?;
    if content.len() as u64 > INPUT_BYTES_MAX {
        return Err(io::Error::other(format!("is longer than {INPUT_BYTES_MAX} bytes")));
    }
    String::from_utf8(content).map_err(|error| {
        let up_to_error = String::from_utf8_lossy(&error.as_bytes()[..=error.utf8_error().valid_up_to()]);
        let line = text::lines(&up_to_error).count();
        io::Error::other(format!("line {line} is not UTF-8; save the file as UTF-8, or use --base64"))
    })
}

fn unreadable(name: &str, error: &io::Error) -> Failure {
    Failure::bad_input(format!("{name}: {error}; nothing was changed"))
}

/// The content of a file with conditions and changes.
#[derive(Debug, Default, PartialEq)]
pub struct Script {
    requirements: Vec<Requirement>,
    /// The line of each requirement, from 1.
    condition_lines: Vec<usize>,
    operations: Vec<Mutation>,
    /// About the first time to live that may be a mistake.
    warning: Option<String>,
}

enum Line {
    Condition(Requirement),
    Operation(Mutation),
}

impl Script {
    /// Parses a file. `decode` converts keys and values. The error names the line.
    pub fn parse(
        content: &str,
        decode: impl Fn(&str) -> Result<bytes::Bytes, String>,
    ) -> Result<Script, String> {
        let mut script = Script::default();
        let mut changed_at = BTreeMap::new();
        for (number, line) in (1..).zip(lines(content)) {
            let at_line = |reason| format!("line {number}: {reason}");
            let words = split_words(line).map_err(at_line)?;
            let Some((first, arguments)) = words.split_first() else {
                continue;
            };
            let (arguments, bounds) = split_bounds(first, arguments).map_err(at_line)?;
            match parse_line(first, arguments, &decode).map_err(at_line)? {
                Line::Condition(requirement) => {
                    script.requirements.push(requirement);
                    script.condition_lines.push(number);
                }
                Line::Operation(operation) => {
                    if let Some(earlier) = changed_at.insert(operation.key().clone(), number) {
                        let key = text::shown(operation.key());
                        return Err(at_line(format!("line {earlier} already changes the key {key}")));
                    }
                    for condition in conditions_of_bounds(&operation, bounds).map_err(at_line)? {
                        script.requirements.push(Requirement::Key(condition));
                        script.condition_lines.push(number);
                    }
                    script.operations.push(operation);
                    if first.ends_with("-ttl") && script.warning.is_none() {
                        script.warning = arguments.last().and_then(|time| months_warning(time)).map(at_line);
                    }
                }
            }
        }
        match script.operations.is_empty() {
            true => {
                Err("there is no change; write a line with put, put-ttl, delete, add or add-ttl".to_owned())
            }
            false => Ok(script),
        }
    }
}

/// The lines of a file. A CR in the middle of a complete condition or change ends no line: a script leaves one there if it
/// takes a key or value from a file of Windows.
fn lines(content: &str) -> impl Iterator<Item = &str> {
    content.lines().flat_map(|line| match line.contains('\r') && is_complete(line) {
        true => vec![line],
        false => line.split('\r').map(|line| line.trim_start_matches('\u{feff}')).collect(),
    })
}

/// Whether a line has exactly the words of one condition or change.
fn is_complete(line: &str) -> bool {
    let words = split_words(line).unwrap_or_default();
    let Some((first, arguments)) = words.split_first() else { return false };
    let Ok((arguments, _)) = split_bounds(first, arguments) else { return false };
    FORMS.iter().any(|(name, form)| arguments.len() == form.split(' ').count() && first == name)
}

/// Takes the bounds from the end of an addition.
fn split_bounds<'w>(first: &str, mut arguments: &'w [String]) -> Result<(&'w [String], Bounds), String> {
    let mut bounds = Bounds::default();
    while let ("add" | "add-ttl", [before @ .., name, number]) = (first, arguments) {
        let bound = match name.as_str() {
            // A key can have such a name.
            _ if before.len() < 2 => break,
            "at-least" => Bounds::at_least,
            "at-most" => Bounds::at_most,
            _ => break,
        };
        bounds = bounds.and(bound(whole_number(number)?));
        arguments = before;
    }
    Ok((arguments, bounds))
}

fn conditions_of_bounds(operation: &Mutation, bounds: Bounds) -> Result<Vec<KeyCondition>, String> {
    let (Mutation::Add { key, amount } | Mutation::AddWithTtl { key, amount, .. }) = operation else {
        return Ok(Vec::new());
    };
    let stored = bounds.before_adding(*amount).map_err(|reason| reason.to_string())?;
    Ok(KeyCondition::within(key, stored).collect())
}

fn whole_number(text: &str) -> Result<i64, String> {
    text.parse().map_err(|_| format!("{text:?} is not a whole number"))
}

fn parse_line(
    first: &str,
    arguments: &[String],
    decode: impl Fn(&str) -> Result<bytes::Bytes, String>,
) -> Result<Line, String> {
    let ttl_of =
        |time: &str| text::decode_ttl(time).map_err(|reason| format!("time to live {time:?}: {reason}"));
    let condition = match (first, arguments) {
        ("put", [key, value]) => {
            return Ok(Line::Operation(Mutation::Put { key: decode(key)?, value: decode(value)? }));
        }
        ("delete", [key]) => return Ok(Line::Operation(Mutation::Delete { key: decode(key)? })),
        ("add", [key, amount]) => {
            return Ok(Line::Operation(Mutation::Add { key: decode(key)?, amount: whole_number(amount)? }));
        }
        ("put-ttl", [key, value, time]) => {
            return Ok(Line::Operation(Mutation::put(decode(key)?, decode(value)?, Some(ttl_of(time)?))));
        }
        ("add-ttl", [key, amount, time]) => {
            let (key, amount, ttl) = (decode(key)?, whole_number(amount)?, ttl_of(time)?);
            return Ok(Line::Operation(Mutation::AddWithTtl { key, amount, ttl }));
        }
        ("expect-no-other", [prefix]) => {
            return Ok(Line::Condition(Requirement::NoOtherKeys(KeyRange::of_prefix(&decode(prefix)?))));
        }
        ("expect-no-other-between", [start, end]) => {
            let range =
                KeyRange { start: decode(start)?, end: Some(decode(end)?).filter(|end| !end.is_empty()) };
            if range.is_empty() {
                return Err("the end of the range must be after its start".to_owned());
            }
            return Ok(Line::Condition(Requirement::NoOtherKeys(range)));
        }
        ("expect", [key, value]) => KeyCondition::Value { key: decode(key)?, value: decode(value)? },
        ("expect-version", [key, version]) => {
            let version = version.parse().map_err(|_| format!("{version:?} is not a version"))?;
            KeyCondition::Version { key: decode(key)?, version: Timestamp(version) }
        }
        ("expect-absent", [key]) => KeyCondition::Version { key: decode(key)?, version: Timestamp::ZERO },
        ("expect-present", [key]) => KeyCondition::Exists { key: decode(key)? },
        _ => return Err(misspelt(first, arguments.len())),
    };
    Ok(Line::Condition(Requirement::Key(condition)))
}

fn misspelt(first: &str, arguments: usize) -> String {
    if let Some((name, form)) = FORMS.iter().find(|(name, _)| *name == first) {
        let (expected, quote) = (form.split(' ').count(), "put words with spaces in quotes");
        let hint = if arguments > expected { format!("; {quote}") } else { String::new() };
        let bounds = if name.starts_with("add") { " [at-least NUMBER] [at-most NUMBER]" } else { "" };
        return format!("write {name} {form}{bounds}{hint}");
    }
    let names = FORMS.map(|(name, _)| name).join(", ");
    format!("{first:?} is none of {names}")
}

/// Splits a line into words. Quotes and backslashes have a meaning only in a word that begins with a quote, so that JSON
/// and paths are stored as they are written.
fn split_words(line: &str) -> Result<Vec<String>, String> {
    let mut words = Vec::new();
    let mut letters = line.chars().peekable();
    loop {
        while letters.next_if(|letter| letter.is_whitespace()).is_some() {}
        words.push(match letters.peek().copied() {
            Some('#') if has_carriage_return(&letters) => return Err("a comment has a line end".to_owned()),
            Some('#') if letters.clone().any(|letter| letter == '\u{feff}') => {
                return Err("a comment has a byte-order mark; put a line end between joined files".to_owned());
            }
            None | Some('#') => return Ok(words),
            Some('\'' | '"') => quoted_word(&mut letters)?,
            Some(_) => from_fn(|| letters.next_if(|letter| !letter.is_whitespace())).collect(),
        });
    }
}

/// A CR always ends a comment, so the text after it is another line.
fn has_carriage_return(letters: &Peekable<Chars<'_>>) -> bool {
    letters.clone().any(|letter| letter == '\r')
}

/// Reads a word that begins with a quote. It can have several parts, as in `'it'\''s'`, which tools for shells produce.
fn quoted_word(letters: &mut Peekable<Chars<'_>>) -> Result<String, String> {
    let mut word = String::new();
    while let Some(letter) = letters.next_if(|letter| !letter.is_whitespace()) {
        match letter {
            '\'' | '"' => word += &quoted_part(letters, letter)?,
            '\\' if letters.next_if_eq(&'\'').is_some() => word.push('\''),
            _ => return Err("text follows a closing quote; put the whole word in quotes".to_owned()),
        }
    }
    Ok(word)
}

/// Reads up to the closing quote.
fn quoted_part(letters: &mut Peekable<Chars<'_>>, quote: char) -> Result<String, String> {
    let mut part = String::new();
    while let Some(letter) = letters.next() {
        match letter {
            _ if letter == quote => return Ok(part),
            '\\' if quote == '"' => {
                part.push(letters.next_if(|next| matches!(next, '"' | '\\')).unwrap_or('\\'))
            }
            _ => part.push(letter),
        }
    }
    Err(format!("the quote {quote} is not closed; for values with line breaks use --base64"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::common::text::Encoding;

    #[test]
    fn only_quotes_at_the_start_of_a_word_are_removed() {
        let words = |line: &str| split_words(line).map(|words| words.join("|"));
        for (line, expected) in [
            ("put a b", "put|a|b"),
            ("  put\t'a b'  \"c 'd'\" ", "put|a b|c 'd'"),
            (r#"put 'it'\''s' "a \"b\" \n" 'a'"'"'b'"#, r#"put|it's|a "b" \n|a'b"#),
            (r#"put j {"name":"Ann"} it's"#, r#"put|j|{"name":"Ann"}|it's"#),
            (r"put p C:\temp\new\", r"put|p|C:\temp\new\"),
            ("put a '' # comment", "put|a|"),
            ("put a#b '#'", "put|a#b|#"),
            ("# comment", ""),
        ] {
            assert_eq!(words(line).as_deref(), Ok(expected), "{line}");
        }
        assert!(words("put a 'b").unwrap_err().contains("not closed"));
        assert!(words(r#"put a "name":"Ann""#).unwrap_err().contains("follows a closing quote"));
    }

    #[test]
    fn all_line_ends_are_read_alike() {
        let parse = |content: &str| Script::parse(content, |text| Encoding::Text.decode(text)).unwrap();
        let put =
            |key: &'static str, value: &'static str| Mutation::Put { key: key.into(), value: value.into() };
        for end in ["\n", "\r\n", "\r"] {
            let script = parse(&["put a 1 # first", "", "\u{feff}expect-absent b", "put b 2", ""].join(end));
            assert_eq!(script.operations, [put("a", "1"), put("b", "2")], "{end:?}");
            assert_eq!(script.condition_lines, [3], "{end:?}");
        }
        assert_eq!(parse("put a\r '1\r'\n").operations, [put("a", "1\r")]);
    }

    #[test]
    fn errors_name_the_line() {
        for (content, expected) in [
            ("expect-absent a\r\n\r\nput a", "line 3: write put KEY VALUE"),
            ("put a b c", "line 1: write put KEY VALUE; put words with spaces in quotes"),
            ("delete a\nput a b", "line 2: line 1 already changes the key a"),
            (
                "put a 1\n# end\u{feff}expect b 2\nput b 1",
                "line 2: a comment has a byte-order mark; put a line end between joined files",
            ),
            ("expect-no-other", "line 1: write expect-no-other PREFIX"),
            ("expect-no-other-between b a", "line 1: the end of the range must be after its start"),
            ("expect-version a b", "line 1: \"b\" is not a version"),
            ("expect a b", "there is no change; write a line with put, put-ttl, delete, add or add-ttl"),
        ] {
            let error = Script::parse(content, |text| Encoding::Text.decode(text)).unwrap_err();
            assert_eq!(error, expected);
        }
        let error = Script::parse("get a", |text| Encoding::Text.decode(text)).unwrap_err();
        assert!(error.starts_with("line 1: \"get\" is none of expect, "), "{error}");
    }
}
