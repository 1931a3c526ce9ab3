//! Formats and parses keys, values and ids on the command line. Pure.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use clap::ValueEnum;

pub use quorate_api::wire::output::{insert_bytes, insert_ttl};
use quorate_base::types::{GroupId, NodeId, RequestId, ShardId, Timestamp, Ttl, duration};

/// Output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Default)]
pub enum Format {
    /// Tables and text.
    #[default]
    Table,
    /// One JSON object, or one on each line.
    Json,
}

/// Encoding of keys and values in arguments.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// The text's UTF-8 bytes.
    Text,
    /// Base64 with the standard alphabet.
    Base64,
    /// Two hexadecimal digits for each byte.
    Hex,
}

impl Encoding {
    /// Decodes an argument. The error describes the problem and names the text.
    pub fn decode(self, text: &str) -> Result<Bytes, String> {
        match self {
            Encoding::Text => Ok(Bytes::copy_from_slice(text.as_bytes())),
            Encoding::Base64 => BASE64
                .decode(text)
                .map(Bytes::from)
                .map_err(|error| format!("{text:?} is not base64: {error}")),
            Encoding::Hex => decode_hex(text).map(Bytes::from),
        }
    }
}

/// Decodes hexadecimal digits.
pub fn decode_hex(text: &str) -> Result<Vec<u8>, String> {
    let digits: Option<Vec<u32>> = text.chars().map(|digit| digit.to_digit(16)).collect();
    let digits = digits.ok_or_else(|| format!("{text:?} contains characters that are not hex digits"))?;
    if digits.len() % 2 == 1 {
        return Err(format!("{text:?} has an odd number of hex digits"));
    }
    let bytes = digits.chunks(2).map(|pair| (pair[0] * 16 + pair[1]) as u8);
    Ok(bytes.collect())
}

/// Decodes 16 bytes from 32 hex digits, with or without the hyphens of a UUID.
pub fn decode_id(text: &str) -> Result<[u8; 16], String> {
    let bytes = decode_hex(&text.replace('-', ""))?;
    let length = bytes.len();
    bytes.try_into().map_err(|_| format!("an id has 32 hex digits, not {}", 2 * length))
}

/// Decodes a request id as it is printed.
pub fn decode_request_id(text: &str) -> Result<RequestId, String> {
    let id = RequestId(decode_id(text)?);
    if !id.is_valid() {
        return Err("a request id must be a UUID of version 7".to_string());
    }
    Ok(id)
}

/// Parses a group: `placement`, `s1` or `1`.
pub fn decode_group(text: &str) -> Result<GroupId, String> {
    if text == "placement" {
        return Ok(GroupId::Placement);
    }
    let shard = decode_shard(text).map(GroupId::Shard);
    shard.map_err(|_| format!("{text:?} is not a group: use placement, or a shard such as s1"))
}

/// Parses a shard id: `s1` or `1`.
pub fn decode_shard(text: &str) -> Result<ShardId, String> {
    let number = text.strip_prefix('s').unwrap_or(text).parse();
    match number {
        Ok(0) | Err(_) => Err(format!("{text:?} is not a shard id such as s1")),
        Ok(number) => Ok(ShardId(number)),
    }
}

/// Parses a node id: `n1` or `1`.
pub fn decode_node(text: &str) -> Result<NodeId, String> {
    let number = text.strip_prefix('n').unwrap_or(text).parse();
    match number {
        Ok(0) | Err(_) => Err(format!("{text:?} is not a node id such as n1")),
        Ok(number) => Ok(NodeId(number)),
    }
}

/// Text for a terminal: control characters, backslashes and bytes that are not UTF-8 are escaped.
pub fn shown(bytes: &[u8]) -> String {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return bytes.escape_ascii().to_string();
    };
    if bytes.iter().all(|byte| matches!(byte, b' '..=b'~') && *byte != b'\\') {
        return text.to_owned();
    }

    let mut shown = String::with_capacity(text.len());
    for letter in text.chars() {
        if letter.is_control() || letter == '\\' {
            shown.extend(letter.escape_default());
        } else {
            shown.push(letter);
        }
    }
    shown
}

/// The bytes that [`shown`] escapes to this text. `None` if the text has no escapes, or is not a result of [`shown`].
pub fn unescaped(text: &str) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    let mut rest = text;
    while let Some((plain, escape)) = rest.split_once('\\') {
        bytes.extend(plain.bytes());
        rest = take_escape(escape, &mut bytes)?;
    }
    bytes.extend(rest.bytes());

    (bytes != text.as_bytes() && shown(&bytes) == text).then_some(bytes)
}

/// Appends what the text after a backslash stands for, and returns the rest of the text.
fn take_escape<'a>(text: &'a str, bytes: &mut Vec<u8>) -> Option<&'a str> {
    let (kind, rest) = text.split_at_checked(1)?;
    match kind {
        "x" => {
            let (digits, rest) = rest.split_at_checked(2)?;
            bytes.extend(decode_hex(digits).ok()?);
            return Some(rest);
        }
        "u" => {
            let (digits, rest) = rest.strip_prefix('{')?.split_once('}')?;
            let letter = char::from_u32(u32::from_str_radix(digits, 16).ok()?)?;
            bytes.extend(letter.to_string().bytes());
            return Some(rest);
        }
        "t" => bytes.push(b'\t'),
        "r" => bytes.push(b'\r'),
        "n" => bytes.push(b'\n'),
        _ => bytes.extend(kind.bytes()),
    }
    Some(rest)
}

/// The lines of a text, which end with LF, CR LF or CR.
pub fn lines(text: &str) -> impl Iterator<Item = &str> {
    text.lines().flat_map(|line| line.split('\r'))
}

/// Parses a time to live, such as `30s`.
pub fn decode_ttl(text: &str) -> Result<Ttl, String> {
    let time = duration::parse(text)?;
    let seconds = u32::try_from(time.as_secs()).ok().filter(|_| time.subsec_nanos() == 0);
    seconds
        .and_then(Ttl::from_seconds)
        .ok_or_else(|| "must be whole seconds, from 1s to 136 years".to_owned())
}

/// A timestamp as a string of digits: many JSON readers round numbers of this size.
pub fn timestamp(timestamp: Timestamp) -> String {
    timestamp.0.to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn binary_keys_are_decoded_from_base64_and_hex() {
        assert_eq!(Encoding::Text.decode("grüß").unwrap(), "grüß".as_bytes());
        assert_eq!(Encoding::Base64.decode("AP8=").unwrap(), [0, 255].as_slice());
        assert_eq!(Encoding::Hex.decode("00fF").unwrap(), [0, 255].as_slice());
        assert!(Encoding::Hex.decode("0").is_err() && Encoding::Hex.decode("+1").is_err());
        assert!(Encoding::Hex.decode("xy").is_err() && Encoding::Base64.decode("?").is_err());
    }

    #[test]
    fn printed_ids_can_be_parsed() {
        let id = RequestId::new(1_700_000_000_000, [9; 10]);
        assert_eq!(decode_request_id(&id.to_string()), Ok(id));
        let uuid = uuid::Uuid::from_bytes(id.0).to_string();
        assert_eq!(decode_request_id(&uuid), Ok(id));
        assert!(decode_request_id("00").is_err());
        for group in [GroupId::Placement, GroupId::Shard(ShardId(7))] {
            assert_eq!(decode_group(&group.to_string()), Ok(group));
        }
        assert_eq!(decode_node("n3"), Ok(NodeId(3)));
        assert!(decode_group("shard").is_err());
        assert!(decode_node("").is_err() && decode_node("n0").is_err());
    }

    #[test]
    fn control_characters_are_escaped_for_terminals() {
        assert_eq!(shown("grüß\tdich\u{1b}[2J".as_bytes()), "grüß\\tdich\\u{1b}[2J");
        assert_eq!(shown(&[b'a', 0xff]), "a\\xff");
    }

    #[test]
    fn only_what_was_escaped_is_unescaped() {
        for key in [&b"CORP\\ann"[..], b"bob\r\n\t", b"gr\xfcn 'a' \"b\"", "grüß\u{1b}\u{85}".as_bytes()] {
            assert_eq!(unescaped(&shown(key)).as_deref(), Some(key));
        }
        for text in ["plain", r"CORP\ann", r"a\", r"\x41", r"\xf", r"\ü", r"\u{d800}"] {
            assert_eq!(unescaped(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn hex_reads_back(bytes: Vec<u8>) {
            let text: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            prop_assert_eq!(decode_hex(&text).unwrap(), bytes);
        }
    }
}
