//! The JSON of `/v1/write`. Pure.
//!
//! It is read into types with a fixed depth and with bounded lists. So the parser stops at the first bracket or element too
//! many, and a body needs little more memory than its own size.

use std::fmt;
use std::marker::PhantomData;
use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use serde::de::{Error as _, SeqAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer};

use quorate_api::error::{Error, Result};
use quorate_api::wire::convert::KEYS_MAX;
use quorate_api::wire::convert::kv::{encode_condition, stored_bounds};
use quorate_api::wire::cursor::range_message;
use quorate_api::wire::proto::v1;
use quorate_api::wire::proto::v1::condition::Must;
use quorate_api::wire::proto::v1::operation::{Add, AddWithTtl, Delete, Kind, Put, PutWithTtl};
use quorate_base::types::KeyRange;
use quorate_base::types::number::Bounds;
use quorate_base::types::request::{KeyCondition, RANGES_MAX};

use crate::ports::http_api::query::range_of;

/// Errors of the parser quote the input.
const REASON_LETTERS_MAX: usize = 300;

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with conditions and operations")]
struct Write {
    #[serde(default, deserialize_with = "bounded_conditions")]
    conditions: Vec<Condition>,
    #[serde(deserialize_with = "bounded_operations")]
    operations: Vec<Operation>,
}

#[derive(Deserialize)]
#[serde(
    deny_unknown_fields,
    expecting = "an object with a key and its version, its value or exists, or with a range and no_other_keys"
)]
struct Condition {
    key: Option<String>,
    key_base64: Option<String>,
    value: Option<String>,
    value_base64: Option<String>,
    version: Option<String>,
    exists: Option<bool>,
    prefix: Option<String>,
    prefix_base64: Option<String>,
    start: Option<String>,
    start_base64: Option<String>,
    end: Option<String>,
    end_base64: Option<String>,
    no_other_keys: Option<bool>,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields, expecting = "an object with put, delete or add")]
enum Operation {
    Put {
        key: Option<String>,
        key_base64: Option<String>,
        value: Option<String>,
        value_base64: Option<String>,
        ttl_s: Option<NonZeroU32>,
    },
    Delete {
        key: Option<String>,
        key_base64: Option<String>,
    },
    Add {
        key: Option<String>,
        key_base64: Option<String>,
        amount: Amount,
        at_least: Option<Amount>,
        at_most: Option<Amount>,
        ttl_s: Option<NonZeroU32>,
    },
}

/// A number, or a string with one, since JavaScript cannot write all numbers of 64 bits.
struct Amount(i64);

pub(super) fn parse(body: &[u8]) -> Result<(Vec<v1::Condition>, Vec<v1::Operation>)> {
    if matches!(body, [0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [_, 0, ..] | [0, ..]) {
        return Err(Error::invalid("body", "is UTF-16; send UTF-8"));
    }
    let body = body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body);
    let Write { conditions, operations } = serde_json::from_slice(body).map_err(|error| {
        Error::invalid("body", error.to_string().chars().take(REASON_LETTERS_MAX).collect::<String>())
    })?;
    let mut conditions: Vec<_> = conditions.into_iter().map(condition_of).collect::<Result<_>>()?;
    let operations = operations.into_iter().map(|operation| operation_of(operation, &mut conditions));
    let operations = operations.collect::<Result<_>>()?;
    Ok((conditions, operations))
}

pub(super) fn put(key: Bytes, value: Bytes, ttl_s: Option<u32>) -> v1::Operation {
    let kind = match ttl_s {
        None => Kind::Put(Put { key, value }),
        Some(ttl_s) => Kind::PutWithTtl(PutWithTtl { key, value, ttl_s, ttl_origin: None }),
    };
    v1::Operation { kind: Some(kind) }
}

fn condition_of(condition: Condition) -> Result<v1::Condition> {
    let key = optional("key", condition.key, condition.key_base64)?;
    let value = optional("value", condition.value, condition.value_base64)?;
    let range = range_of(
        optional("prefix", condition.prefix, condition.prefix_base64)?,
        optional("start", condition.start, condition.start_base64)?,
        optional("end", condition.end, condition.end_base64)?,
    )?;
    if range.is_some() || condition.no_other_keys.is_some() {
        if key.is_some() || value.is_some() || condition.version.is_some() || condition.exists.is_some() {
            let reason = "key, version, value and exists cannot be combined with prefix, start, end or no_other_keys; \
                write one condition for the key and one for the range";
            return Err(Error::invalid("conditions", reason));
        }
        return range_condition(range, condition.no_other_keys);
    }
    let key = key.ok_or_else(|| missing("key"))?;
    let must = match (value, condition.version, condition.exists) {
        (Some(value), None, None) => Must::Value(value),
        (None, Some(version), None) => Must::Version(
            version.parse().map_err(|_| Error::invalid("version", "must be a string with a version"))?,
        ),
        (None, None, Some(true)) => Must::Exists(true),
        (None, None, Some(false)) => Must::Version(0),
        _ => return Err(Error::invalid("conditions", "each needs exactly one of version, value and exists")),
    };
    Ok(v1::Condition { key, must: Some(must) })
}

fn range_condition(range: Option<KeyRange>, no_other_keys: Option<bool>) -> Result<v1::Condition> {
    if no_other_keys != Some(true) {
        return Err(Error::invalid("no_other_keys", "must be true in a condition on a range"));
    }
    let range = range.ok_or_else(|| Error::invalid("no_other_keys", "needs prefix, or start or end"))?;
    Ok(v1::Condition { key: Bytes::new(), must: Some(Must::NoOtherKeys(range_message(&range))) })
}

/// The bounds of an addition are appended to the conditions.
fn operation_of(operation: Operation, conditions: &mut Vec<v1::Condition>) -> Result<v1::Operation> {
    let kind = match operation {
        Operation::Put { key, key_base64, value, value_base64, ttl_s } => {
            let (key, value) = (required("key", key, key_base64)?, required("value", value, value_base64)?);
            return Ok(put(key, value, ttl_s.map(NonZeroU32::get)));
        }
        Operation::Delete { key, key_base64 } => {
            Kind::Delete(Delete { key: required("key", key, key_base64)? })
        }
        Operation::Add { key, key_base64, amount: Amount(amount), at_least, at_most, ttl_s } => {
            let key = required("key", key, key_base64)?;
            let bounds = Bounds::new(at_least.map(|it| it.0), at_most.map(|it| it.0));
            let stored = stored_bounds(bounds, amount)?;
            conditions.extend(KeyCondition::within(&key, stored).map(encode_condition));
            match ttl_s {
                None => Kind::Add(Add { key, amount }),
                Some(ttl) => Kind::AddWithTtl(AddWithTtl { key, amount, ttl_s: ttl.get() }),
            }
        }
    };
    Ok(v1::Operation { kind: Some(kind) })
}

fn required(name: &str, text: Option<String>, base64: Option<String>) -> Result<Bytes> {
    optional(name, text, base64)?.ok_or_else(|| missing(name))
}

fn missing(name: &str) -> Error {
    Error::invalid(name, format!("is missing, and so is {name}_base64"))
}

fn optional(name: &str, text: Option<String>, base64: Option<String>) -> Result<Option<Bytes>> {
    match (text, base64) {
        (text, None) => Ok(text.map(Bytes::from)),
        (None, Some(base64)) => match BASE64.decode(base64) {
            Ok(bytes) => Ok(Some(bytes.into())),
            Err(error) => Err(Error::invalid(format!("{name}_base64"), format!("is not base64: {error}"))),
        },
        (Some(_), Some(_)) => Err(Error::invalid(name, format!("cannot be combined with {name}_base64"))),
    }
}

fn bounded_conditions<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Condition>, D::Error> {
    bounded(deserializer, KEYS_MAX + RANGES_MAX)
}

fn bounded_operations<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<Operation>, D::Error> {
    bounded(deserializer, KEYS_MAX)
}

fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    deserializer: D,
    most: usize,
) -> Result<Vec<T>, D::Error> {
    struct List<T> {
        most: usize,
        element: PhantomData<T>,
    }
    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("an array")
        }

        fn visit_seq<S: SeqAccess<'de>>(self, mut elements: S) -> Result<Vec<T>, S::Error> {
            let mut list = Vec::new();
            while let Some(element) = elements.next_element()? {
                if list.len() == self.most {
                    return Err(S::Error::custom(format!("an array has more than {} elements", self.most)));
                }
                list.push(element);
            }
            Ok(list)
        }
    }
    deserializer.deserialize_seq(List { most, element: PhantomData })
}

impl<'de> Deserialize<'de> for Amount {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Amount, D::Error> {
        deserializer.deserialize_any(AmountVisitor).map(Amount)
    }
}

struct AmountVisitor;

impl Visitor<'_> for AmountVisitor {
    type Value = i64;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a whole number of 64 bits")
    }

    fn visit_i64<E>(self, number: i64) -> Result<i64, E> {
        Ok(number)
    }

    fn visit_u64<E: serde::de::Error>(self, number: u64) -> Result<i64, E> {
        number.try_into().map_err(|_| E::invalid_value(Unexpected::Unsigned(number), &self))
    }

    fn visit_str<E: serde::de::Error>(self, text: &str) -> Result<i64, E> {
        text.parse().map_err(|_| E::invalid_value(Unexpected::Str(text), &self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_bodies_are_refused_with_their_cause() {
        let many = vec![r#"{"delete":{"key":"a"}}"#; KEYS_MAX + 1].join(",");
        let deep = "[".repeat(100_000);
        for (body, cause) in [
            (format!(r#"{{"operations":[{many}]}}"#), "more than 1000 elements"),
            (format!(r#"{{"operations":[{{"add":{{"key":"a","amount":{deep}"#), "a whole number"),
            (deep, "body: "),
            (r#"{"operations":[{"put":{"key":"a"}}]}"#.to_owned(), "value: is missing"),
            (r#"{"operations":[{"put":{"key":"a","value":"b","ttl":5}}]}"#.to_owned(), "unknown field `ttl`"),
            (r#"{"conditions":[{"key":"a"}],"operations":[]}"#.to_owned(), "exactly one of"),
            ("{\0\"\0".to_owned(), "UTF-16"),
        ] {
            let error = parse(body.as_bytes()).unwrap_err().to_string();
            assert!(error.contains(cause), "{error}");
        }
        let (_, operations) =
            parse("\u{feff}{\"operations\":[{\"add\":{\"key\":\"a\",\"amount\":\"-7\"}}]}".as_bytes())
                .unwrap();
        assert_eq!(operations[0].kind, Some(Kind::Add(Add { key: "a".into(), amount: -7 })));
    }

    #[test]
    fn the_bounds_of_a_sum_follow_the_conditions() {
        let add = r#"{"add":{"key":"a","amount":-2,"at_least":0,"at_most":"9"}}"#;
        let body = format!(r#"{{"conditions":[{{"key":"b","exists":true}}],"operations":[{add}]}}"#);
        let musts: Vec<_> = parse(body.as_bytes()).unwrap().0.into_iter().filter_map(|it| it.must).collect();
        assert_eq!(musts, [Must::Exists(true), Must::AtLeast(2), Must::AtMost(11)]);
    }

    fn conditions(list: &str) -> Result<Vec<v1::Condition>> {
        Ok(parse(format!(r#"{{"conditions":[{list}],"operations":[]}}"#).as_bytes())?.0)
    }

    #[test]
    fn a_range_is_a_prefix_or_has_bounds() {
        for (fields, start, end) in [
            (r#""prefix":"seat/""#, "seat/", "seat0"),
            (r#""prefix_base64":"YQ==""#, "a", "b"),
            (r#""start":"a","end_base64":"Yw==""#, "a", "c"),
            (r#""start_base64":"YQ==""#, "a", ""),
            (r#""end":"c""#, "", "c"),
        ] {
            let must = Some(Must::NoOtherKeys(v1::KeyRange { start: start.into(), end: end.into() }));
            let parsed = conditions(&format!(r#"{{{fields},"no_other_keys":true}}"#));
            assert_eq!(parsed, Ok(vec![v1::Condition { key: Bytes::new(), must }]), "{fields}");
        }
        let mut most = vec![r#"{"key":"a","exists":true}"#; KEYS_MAX];
        most.extend([r#"{"prefix":"a","no_other_keys":true}"#; RANGES_MAX]);
        assert_eq!(conditions(&most.join(",")).unwrap().len(), KEYS_MAX + RANGES_MAX);
    }

    #[test]
    fn incomplete_and_mixed_conditions_on_ranges_are_refused() {
        for (condition, cause) in [
            (r#"{"prefix":"a"}"#, "no_other_keys: must be true"),
            (r#"{"prefix":"a","no_other_keys":false}"#, "no_other_keys: must be true"),
            (r#"{"no_other_keys":true}"#, "needs prefix"),
            (r#"{"key":"a","no_other_keys":true}"#, "one for the range"),
            (r#"{"prefix":"a","exists":false}"#, "one for the range"),
            (r#"{"prefix":"a","end":"b","no_other_keys":true}"#, "cannot be combined with start or end"),
            (r#"{"start":"a","end":"","no_other_keys":true}"#, "end: must be after start"),
        ] {
            let error = conditions(condition).unwrap_err().to_string();
            assert!(error.contains(cause), "{condition}: {error}");
        }
    }
}
