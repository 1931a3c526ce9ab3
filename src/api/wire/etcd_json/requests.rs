//! Encodes JSON as messages of the etcd API. Pure.

use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use prost::encoding::{WireType, encode_key, encode_varint};
use serde_json::{Map, Value};

use crate::wire::etcd_json::schema::{Field, Kind, Schema};

impl Schema {
    /// Encodes an object as a message. As in etcd, unknown names are ignored.
    ///
    /// # Errors
    /// A text that begins with the names of the fields that lead to the wrong value.
    pub(super) fn encode(&self, message: &str, object: &Map<String, Value>) -> Result<Vec<u8>, String> {
        let mut encoded = Vec::new();
        for (name, value) in object {
            if let Some(field) = self.field_named(message, name) {
                let added = self.encode_field(field, value, &mut encoded);
                added.map_err(|error| format!("{name}: {error}"))?;
            }
        }
        Ok(encoded)
    }

    fn encode_field(&self, field: &Field, value: &Value, encoded: &mut Vec<u8>) -> Result<(), String> {
        match (field.is_repeated, value) {
            (_, Value::Null) => Ok(()),
            (false, value) => self.encode_value(field, value, encoded),
            (true, Value::Array(values)) => {
                values.iter().try_for_each(|value| self.encode_value(field, value, encoded))
            }
            (true, _) => Err("must be a list".to_owned()),
        }
    }

    fn encode_value(&self, field: &Field, value: &Value, encoded: &mut Vec<u8>) -> Result<(), String> {
        let wrong = || format!("must be {}", field.kind.expected());
        let bytes = match (&field.kind, value) {
            (Kind::Message(name), Value::Object(object)) => self.encode(name, object)?,
            (Kind::Bytes, Value::String(text)) => BASE64.decode(text).map_err(|_| wrong())?,
            (Kind::String, Value::String(text)) => text.clone().into_bytes(),
            (kind, value) => {
                let number = self.number(kind, value).ok_or_else(wrong)?;
                encode_key(field.number, WireType::Varint, encoded);
                encode_varint(number, encoded);
                return Ok(());
            }
        };
        encode_key(field.number, WireType::LengthDelimited, encoded);
        encode_varint(bytes.len() as u64, encoded);
        encoded.extend(bytes);
        Ok(())
    }

    /// The number that is sent for a value of this kind.
    fn number(&self, kind: &Kind, value: &Value) -> Option<u64> {
        match kind {
            Kind::Bool => value.as_bool().map(u64::from),
            Kind::Uint32 => parsed::<u32>(value).map(u64::from),
            Kind::Int64 => parsed::<i64>(value).map(i64::cast_unsigned),
            Kind::Uint64 => parsed(value),
            Kind::Enum(name) => {
                let named = value.as_str().and_then(|text| self.value_number(name, text));
                let number = named.or_else(|| parsed(value))?;
                Some(i64::from(number).cast_unsigned())
            }
            Kind::String | Kind::Bytes | Kind::Message(_) => None,
        }
    }
}

/// A whole number. It may be a string, since many JSON libraries cannot represent all numbers of 64 bits.
fn parsed<N: FromStr>(value: &Value) -> Option<N> {
    match value {
        Value::Number(number) => number.to_string().parse().ok(),
        Value::String(text) => text.parse().ok(),
        _other => None,
    }
}
