//! Writes messages of the etcd API as JSON. Pure.
//!
//! The JSON is written directly from the encoded message. A response can have millions of keys, and the fields of each
//! as separate values would take several times the memory.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Buf as _, Bytes};
use prost::DecodeError;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use serde_json::Value;

use crate::wire::etcd_json::schema::{Field, Kind, Schema};

impl Schema {
    /// Writes a message that this node has encoded: fields with default values are missing, and the values of a list
    /// follow each other.
    pub(super) fn write(
        &self,
        message: &str,
        mut encoded: Bytes,
        json: &mut String,
    ) -> Result<(), DecodeError> {
        json.push('{');
        let mut last = None;
        while encoded.has_remaining() {
            let (number, wire_type) = decode_key(&mut encoded)?;
            match self.field(message, number) {
                Some(field) => {
                    begin_value(last, field, json);
                    self.write_value(&field.kind, wire_type, &mut encoded, json)?;
                    last = Some(field);
                }
                None => skip_field(wire_type, number, &mut encoded, DecodeContext::default())?,
            }
        }
        json.push_str(if last.is_some_and(|last| last.is_repeated) { "]}" } else { "}" });
        Ok(())
    }

    fn write_value(
        &self,
        kind: &Kind,
        wire_type: WireType,
        encoded: &mut Bytes,
        json: &mut String,
    ) -> Result<(), DecodeError> {
        match kind {
            Kind::Bytes => {
                json.push('"');
                BASE64.encode_string(take_bytes(wire_type, encoded)?, json);
                json.push('"');
            }
            Kind::String => {
                let text = take_bytes(wire_type, encoded)?;
                json.push_str(&Value::from(String::from_utf8_lossy(&text)).to_string());
            }
            Kind::Message(name) => self.write(name, take_bytes(wire_type, encoded)?, json)?,
            Kind::Bool | Kind::Uint32 | Kind::Int64 | Kind::Uint64 | Kind::Enum(_) => {
                json.push_str(&self.number_text(kind, decode_varint(encoded)?));
            }
        }
        Ok(())
    }

    /// The JSON for a number that was sent for a value of this kind.
    fn number_text(&self, kind: &Kind, number: u64) -> String {
        match kind {
            Kind::Bool => (number != 0).to_string(),
            Kind::Int64 => format!("\"{}\"", number.cast_signed()),
            Kind::Uint64 => format!("\"{number}\""),
            Kind::Enum(name) => {
                let known = i32::try_from(number).ok().and_then(|number| self.value_name(name, number));
                known.map_or_else(|| number.to_string(), |known| format!("\"{known}\""))
            }
            Kind::Uint32 | Kind::String | Kind::Bytes | Kind::Message(_) => number.to_string(),
        }
    }
}

/// Writes what comes before a value. `last` is the field of the value before it.
fn begin_value(last: Option<&Field>, field: &Field, json: &mut String) {
    let separator = match last {
        None => "",
        Some(last) if last.number == field.number => return json.push(','),
        Some(last) if last.is_repeated => "],",
        Some(_) => ",",
    };
    let list = if field.is_repeated { "[" } else { "" };
    json.push_str(&format!("{separator}\"{}\":{list}", field.name));
}

/// Takes a field with a length, without copying it.
fn take_bytes(wire_type: WireType, encoded: &mut Bytes) -> Result<Bytes, DecodeError> {
    let mut field = Bytes::new();
    prost::encoding::bytes::merge(wire_type, &mut field, encoded, DecodeContext::default())?;
    Ok(field)
}
