//! The JSON Lines format of import and export: one record or one keyspace definition on each line. Pure.
//!
//! Bytes that are not UTF-8 are written in base64, as `key_base64` or `value_base64`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use serde_json::{Map, Value as Json};

use quorate_base::types::key::KEY_BYTES_MAX;
use quorate_base::types::keyspace::{
    Buckets, ETCD_RECORD_BYTES_MAX, Keyspace, KeyspaceName, Layout, value_bytes_max,
};
use quorate_base::types::ttl::Origin;
use quorate_base::types::{Key, Ttl, Value};

use crate::commands::common::{json_nesting, text};

/// Maximum line length: the longest value with every byte written as `\u0000`, plus 64 KiB for the key.
pub const LINE_BYTES_MAX: usize = 6 * ETCD_RECORD_BYTES_MAX + 64 * 1024;

/// The refusal of a record of Consul in the other dialect.
pub const OF_CONSUL: &str =
    "the input looks like the output of `consul kv export`, whose values are base64; import it with --consul";

/// The fields of a record besides `version` and `as_of`.
const OTHER_FIELDS: [&str; 9] = [
    "key",
    "key_base64",
    "value",
    "value_base64",
    "ttl_s",
    "ttl_end_unix_s",
    "hash_keyspace",
    "keyspace",
    "ttl_left_ms",
];
/// That of the year 1975.
const TIMESTAMP_MIN: f64 = 1e16;

/// The program that has written a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    Quorate,
    /// `consul kv export`: values are base64.
    Consul,
}

/// The content of a line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Line {
    /// A record.
    Record(Record),
    /// The definition of a keyspace. Records of it may follow.
    Keyspace(Keyspace),
}

/// One key and its value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Record {
    /// The key.
    pub key: Key,
    /// The value.
    pub value: Value,
    /// Its time to live. Without an origin, it begins when the record is stored.
    pub ttl: Option<Ttl>,
    /// Set if the key is stored in the form of this hash keyspace. Reads find the record only in a keyspace
    /// with the same prefix and buckets.
    pub hash_keyspace: Option<KeyspaceName>,
}

impl Record {
    /// A record without a time to live, if it is within the limits. The error is a message for the user.
    pub(crate) fn checked(key: Key, value: Value) -> Result<Record, String> {
        if key.is_empty() {
            return Err("the key is empty".to_string());
        }
        if key.len() > KEY_BYTES_MAX {
            return Err(format!("the key has {} bytes; at most {KEY_BYTES_MAX} are allowed", key.len()));
        }
        let value_bytes_max = value_bytes_max(&key);
        if value.len() > value_bytes_max {
            return Err(format!(
                "the value has {} bytes; at most {value_bytes_max} are allowed",
                value.len()
            ));
        }
        Ok(Record { key, value, ttl: None, hash_keyspace: None })
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    key: Option<Box<RawValue>>,
    key_base64: Option<Json>,
    value: Option<Box<RawValue>>,
    value_base64: Option<Json>,
    ttl_s: Option<Json>,
    ttl_end_unix_s: Option<Json>,
    hash_keyspace: Option<String>,
    keyspace: Option<KeyspaceFields>,
    // Only Consul writes these.
    flags: Option<IgnoredAny>,
    namespace: Option<String>,
    partition: Option<String>,
    // Printed by `get` and `scan`, and ignored: a stored record gets a new version.
    version: Option<Box<RawValue>>,
    as_of: Option<Box<RawValue>>,
    #[serde(rename = "ttl_left_ms")]
    _ttl_left_ms: Option<IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct KeyspaceFields {
    name: String,
    prefix: Option<Json>,
    prefix_base64: Option<Json>,
    kind: Kind,
    buckets: Option<u32>,
    parts: Option<u32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Ordered,
    Hash,
}

/// Parses one line and checks the size limits. The error is a message for the user.
pub fn parse(line: &[u8]) -> Result<Line, String> {
    parse_as(line, Dialect::Quorate)
}

/// Like [`parse`], for a file of any program.
pub fn parse_as(line: &[u8], dialect: Dialect) -> Result<Line, String> {
    let fields: Fields = parse_json(object_text(line)?)?;
    if let Some(keyspace) = fields.keyspace {
        return keyspace.read().map(Line::Keyspace);
    }
    if dialect == Dialect::Quorate {
        fields.check_own()?;
    }

    let key = fields.key.as_deref().map(|key| key_of("key", key)).transpose()?;
    let key = field("key", key.map(Json::from), fields.key_base64)?;
    let text = fields.value.as_deref().map(text_of).transpose()?.map(Json::from);
    let value = match dialect {
        Dialect::Quorate => field("value", text, fields.value_base64)?,
        Dialect::Consul => field("value", fields.value_base64, text)?,
    };

    let hash_keyspace = fields.hash_keyspace.map(|name| name.parse()).transpose()?;
    let mut ttl = fields.ttl_s.as_ref().map(ttl_of).transpose()?;
    if let Some(end) = &fields.ttl_end_unix_s {
        ttl = Some(ending_at(ttl.ok_or("ttl_end_unix_s needs ttl_s")?, end)?);
    }
    Ok(Line::Record(Record { ttl, hash_keyspace, ..Record::checked(key, value)? }))
}

/// The text of a line that should be an object.
pub(crate) fn object_text(line: &[u8]) -> Result<&str, String> {
    if line.len() > LINE_BYTES_MAX {
        return Err(format!("the line has more than {LINE_BYTES_MAX} bytes"));
    }
    let text = std::str::from_utf8(line).map_err(|error| {
        format!("the text is not UTF-8 at column {}: save the file as UTF-8", error.valid_up_to() + 1)
    })?;
    if text.starts_with('[') {
        return Err(
            "this is an array, but a record is an object such as {\"key\":\"a\",\"value\":\"b\"}".to_owned()
        );
    }
    Ok(text)
}

pub(crate) fn parse_json<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| explained(&error, text.as_bytes()))
}

/// Whether a record can have this field. Users' objects often have a `version` of their own.
pub(crate) fn is_own_field(name: &str, value: &RawValue) -> bool {
    match name {
        "version" | "as_of" => value.get() == "null" || is_timestamp(value),
        name => OTHER_FIELDS.contains(&name),
    }
}

/// Programs that pass on the output of `scan` can make numbers of its texts.
fn is_timestamp(value: &RawValue) -> bool {
    value.get().trim_matches('"').parse::<f64>().is_ok_and(|number| number >= TIMESTAMP_MIN)
}

/// The partition and namespace of a valid record from Consul.
pub(crate) fn consul_namespace(line: &[u8]) -> String {
    let fields = serde_json::from_slice::<Fields>(line).ok();
    let (partition, namespace) =
        fields.map(|fields| (fields.partition, fields.namespace)).unwrap_or_default();
    [partition, namespace]
        .map(|name| name.filter(|name| !name.is_empty()).unwrap_or("default".into()))
        .join("/")
}

/// Formats a record, without the line end. It names the end of a time to live that has an origin.
pub fn format(key: &[u8], value: &[u8], ttl: Option<Ttl>, hash_keyspace: Option<&KeyspaceName>) -> String {
    let mut object = Map::new();
    text::insert_bytes(&mut object, "key", key);
    text::insert_bytes(&mut object, "value", value);
    text::insert_ttl(&mut object, ttl);
    if let Some(end) = ttl.and_then(Ttl::end_unix_s) {
        object.insert("ttl_end_unix_s".into(), end.into());
    }
    if let Some(name) = hash_keyspace {
        object.insert("hash_keyspace".into(), name.as_str().into());
    }
    Json::from(object).to_string()
}

/// Formats the definition of a keyspace, without the line end.
pub fn format_keyspace(keyspace: &Keyspace) -> String {
    serde_json::json!({ "keyspace": keyspace_object(keyspace) }).to_string()
}

/// The definition of a keyspace as JSON.
pub fn keyspace_object(keyspace: &Keyspace) -> Map<String, Json> {
    let mut object = Map::new();
    object.insert("name".into(), keyspace.name.as_str().into());
    text::insert_bytes(&mut object, "prefix", &keyspace.prefix);
    match keyspace.layout {
        Layout::Ordered => {
            object.insert("kind".into(), "ordered".into());
        }
        Layout::Hash(Buckets { count, parts }) => {
            object.insert("kind".into(), "hash".into());
            object.insert("buckets".into(), count.into());
            object.insert("parts".into(), parts.into());
        }
    }
    object
}

impl Fields {
    /// Fails if an import would drop a field of another program.
    fn check_own(&self) -> Result<(), String> {
        if self.flags.is_some() {
            return Err(OF_CONSUL.to_owned());
        }
        if self.namespace.is_some() || self.partition.is_some() {
            return Err("only a record of Consul has a namespace or a partition".to_owned());
        }
        if ![&self.version, &self.as_of].into_iter().flatten().all(|value| is_timestamp(value)) {
            return Err("version and as_of must be as `get` and `scan` print them".to_owned());
        }
        Ok(())
    }
}

impl KeyspaceFields {
    fn read(self) -> Result<Keyspace, String> {
        let prefix = field("prefix", self.prefix, self.prefix_base64)?;
        let layout = match self.kind {
            Kind::Ordered => Layout::Ordered,
            Kind::Hash => Layout::Hash(Buckets::of(self.buckets, self.parts)),
        };
        Keyspace::new(self.name.parse()?, Some(prefix), layout)
    }
}

fn field(name: &str, text: Option<Json>, base64: Option<Json>) -> Result<Bytes, String> {
    let text = text.map(|text| string(name, text)).transpose()?;
    let base64 = base64.map(|base64| string(&format!("{name}_base64"), base64)).transpose()?;
    match (text, base64) {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(base64)) => {
            BASE64.decode(&base64).map(Bytes::from).map_err(|error| format!("{name}_base64: {error}"))
        }
        (None, None) => Err(format!("{name} or {name}_base64 is missing")),
        (Some(_), Some(_)) => Err(format!("only one of {name} and {name}_base64 is allowed")),
    }
}

/// A whole number keeps its digits. Another notation could stand for several keys. `name` is for messages.
pub(crate) fn key_of(name: &str, key: &RawValue) -> Result<String, String> {
    let written = key.get();
    let is_whole = written.trim_start_matches('-').bytes().all(|byte| byte.is_ascii_digit());
    if written.starts_with('"') {
        serde_json::from_str(written).map_err(|error| format!("{name}: {}", without_location(&error)))
    } else if is_whole {
        Ok(written.to_owned())
    } else {
        Err(format!(
            "{name} is {}, but must be a string or a whole number of digits only",
            text::shown(written.as_bytes())
        ))
    }
}

/// The content of a string. Any other JSON is stored as it is written, so that numbers keep their digits.
pub(crate) fn text_of(value: &RawValue) -> Result<String, String> {
    match value.get() {
        string if string.starts_with('"') => {
            serde_json::from_str(string).map_err(|error| format!("value: {}", without_location(&error)))
        }
        other => Ok(json_nesting::on_one_line(other)),
    }
}

fn string(name: &str, content: Json) -> Result<String, String> {
    let Json::String(text) = content else {
        return Err(format!("{name} must be a string"));
    };
    Ok(text)
}

/// Also accepts `3600.0`: pandas writes all numbers of a column in this way if a cell is empty.
fn ttl_of(seconds: &Json) -> Result<Ttl, String> {
    let is_whole = |number: &f64| number.fract() == 0.0 && *number <= f64::from(u32::MAX);
    // A negative number becomes 0.
    let ttl = seconds.as_f64().filter(is_whole).and_then(|number| Ttl::from_seconds(number as u32));
    ttl.ok_or_else(|| {
        format!("ttl_s is {seconds}, but must be a whole number from 1 to {}, or null for none", u32::MAX)
    })
}

fn ending_at(ttl: Ttl, end_unix_s: &Json) -> Result<Ttl, String> {
    let began = end_unix_s.as_f64().map(|end| end - f64::from(ttl.seconds()));
    let began = began.filter(|began| began.fract() == 0.0 && (1.0..=f64::from(u32::MAX)).contains(began));
    let origin = began.map(|began| Origin { passed_s: 0, began_unix_s: began as u32 });
    origin.and_then(|origin| Ttl::with_origin(ttl.seconds(), origin)).ok_or_else(|| {
        format!(
            "ttl_end_unix_s is {end_unix_s}, but must be a time in whole seconds since 1970, or null for none"
        )
    })
}

/// Adds the usual cause to an error of syntax.
fn explained(error: &serde_json::Error, line: &[u8]) -> String {
    let advice = match line.get(error.column().saturating_sub(1)..).unwrap_or_default() {
        [b'N', b'a', b'N', ..] => "; JSON has no NaN, so write \"NaN\" for that text, or null for no ttl_s",
        [0xef, 0xbb, 0xbf, ..] => {
            "; this is the byte-order mark of a joined file, so add a line end before it"
        }
        [b'{', ..] if error.to_string().starts_with("trailing") => "; each object needs a line of its own",
        _ => "",
    };
    without_location(error) + advice
}

/// Removes serde_json's line number, which is always 1 here.
fn without_location(error: &serde_json::Error) -> String {
    let message = error.to_string();
    let location = format!(" at line {} column {}", error.line(), error.column());
    match message.strip_suffix(&location) {
        Some(what) => format!("{what} at column {}", error.column()),
        None => message,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn check(line: &str, key: &[u8], value: &[u8]) {
        let expected = Record {
            ttl: None,
            key: Key::copy_from_slice(key),
            value: Value::copy_from_slice(value),
            hash_keyspace: None,
        };
        assert_eq!(parse(line.as_bytes()), Ok(Line::Record(expected)), "{line}");
    }

    fn refused(line: &str, why: &str) {
        assert_eq!(parse(line.as_bytes()), Err(why.to_string()), "{line}");
    }

    #[test]
    fn text_and_base64_can_be_mixed() {
        check(r#"{"key":"a","value":"b"}"#, b"a", b"b");
        check(r#"{"value":"","key":"a"}"#, b"a", b"");
        check(r#"{"key_base64":"/w==","value":"\u0000"}"#, &[0xff], &[0]);
        check(r#"{"key":"a","value_base64":"AAE="}"#, b"a", &[0, 1]);
    }

    #[test]
    fn numbers_keep_their_digits_in_keys_and_in_values_of_several_lines() {
        check(r#"{"key":17900000000000000000001,"value":-1}"#, b"17900000000000000000001", b"-1");
        check("{\"key\":-7,\"value\":[\r\n 1.10,\r\n \"a \\\" b\"]}", b"-7", br#"[1.10,"a \" b"]"#);
    }

    #[test]
    fn a_record_of_consul_needs_its_dialect() {
        let line = r#"{"key":"a","flags":0,"value":"Yg=="}"#;
        refused(line, OF_CONSUL);
        assert_eq!(parse_as(line.as_bytes(), Dialect::Consul), parse(br#"{"key":"a","value":"b"}"#));
        let without_flags = br#"{"key":"a","value":"Yg==","namespace":"n"}"#;
        assert_eq!(parse_as(without_flags, Dialect::Consul), parse(br#"{"key":"a","value":"b"}"#));
    }

    #[test]
    fn the_output_of_get_and_scan_is_a_valid_record() {
        let got = r#"{"key":"a","value":"b","version":"115582238728060928","as_of":1.1558e17}"#;
        check(got, b"a", b"b");
        for own in [r#""version":"19.3.1""#, r#""version":3"#, r#""as_of":"2026-12-01""#] {
            assert!(parse(format!(r#"{{"key":"a","value":"b",{own}}}"#).as_bytes()).is_err(), "{own}");
        }
    }

    #[test]
    fn a_time_to_live_is_a_whole_number_in_any_notation() {
        let ttl = |seconds: &str| {
            parse(format!(r#"{{"key":"a","value":"b","ttl_s":{seconds}}}"#).as_bytes()).map(|line| match line
            {
                Line::Record(record) => record.ttl.map(Ttl::seconds),
                Line::Keyspace(_) => panic!("a keyspace"),
            })
        };
        for seconds in ["3600", "3600.0", "3.6e3"] {
            assert_eq!(ttl(seconds), Ok(Some(3_600)), "{seconds}");
        }
        assert_eq!((ttl("null"), ttl("4294967295")), (Ok(None), Ok(Some(u32::MAX))));
        for seconds in ["0", "-1", "1.5", "4294967296", "\"1h\""] {
            assert!(ttl(seconds).unwrap_err().starts_with(&format!("ttl_s is {seconds}, but")), "{seconds}");
        }
        assert!(ttl("NaN").unwrap_err().ends_with("null for no ttl_s"));
    }

    #[test]
    fn formatted_keyspaces_can_be_parsed() {
        let hash = Layout::Hash(Buckets::of(Some(1024), None));
        for (prefix, layout) in
            [(None, Layout::Ordered), (None, hash), (Some(Key::from_static(b"\xff")), hash)]
        {
            let keyspace = Keyspace::new("orders".parse().unwrap(), prefix, layout).unwrap();
            let line = format_keyspace(&keyspace);
            assert_eq!(parse(line.as_bytes()), Ok(Line::Keyspace(keyspace)));
        }
        let wrong = r#"{"keyspace":{"name":"a","prefix":"a/","kind":"hash","buckets":3}}"#;
        refused(wrong, "buckets: 3 must be a power of two from 2 to 65536");
    }

    #[test]
    fn errors_name_the_problem_and_the_column() {
        refused(r#"{"value":"b"}"#, "key or key_base64 is missing");
        refused(
            r#"{"key":"a","key_base64":"YQ==","value":"b"}"#,
            "only one of key and key_base64 is allowed",
        );
        refused(r#"{"key":"","value":"b"}"#, "the key is empty");
        refused(
            r#"{"key":1e3,"value":"b"}"#,
            "key is 1e3, but must be a string or a whole number of digits only",
        );
        for json in ["1.10", "123456789012345678901234567890", r#"{"b": [1, true], "a":null}"#] {
            let Ok(Line::Record(record)) = parse(format!(r#"{{"key":"a","value": {json} }}"#).as_bytes())
            else {
                panic!("{json}")
            };
            assert_eq!(record.value, json);
        }
        refused(r#"{"key":"a" "value":"b"}"#, "expected `,` or `}` at column 12");
        refused(
            "{}\u{feff}{}",
            "trailing characters at column 3; this is the byte-order mark of a joined file, so add a line end before it",
        );
        let long = "k".repeat(KEY_BYTES_MAX + 1);
        refused(
            &format!(r#"{{"key":"{long}","value":""}}"#),
            "the key has 2049 bytes; at most 2048 are allowed",
        );
        assert!(parse(br#"{"key":"a","value":"b","ttl":1}"#).is_err());
        assert!(parse(b"{").is_err() && parse(b"[]").is_err());
        let error = parse(b"{\"key\":\"M\xfcller\",\"value\":\"\"}").unwrap_err();
        assert!(error.contains("not UTF-8 at column 10"), "{error}");
    }

    proptest! {
        #[test]
        fn formatted_records_can_be_parsed(
            key in prop::collection::vec(any::<u8>(), 1..40),
            value in prop::collection::vec(any::<u8>(), 0..80),
            word: String,
        ) {
            for value in [value.as_slice(), word.as_bytes()] {
                let line = format(&key, value, None, None);
                prop_assert!(!line.contains('\n'));
                let Ok(Line::Record(record)) = parse(line.as_bytes()) else {
                    return Err(TestCaseError::fail(line));
                };
                prop_assert_eq!((&record.key[..], &record.value[..]), (&key[..], value));
            }
        }
    }
}
