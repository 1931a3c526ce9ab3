//! Encodings that sort like the values. Pure.
//!
//! Byte strings are escaped so that none is a prefix of another: a zero byte becomes `00 ff`, and `00 01`
//! ends the string. An `80` is inserted after three consecutive `ff`, which does not change the order.
//! Without it, sled 0.34.7 could panic in reverse scans: it searches for the left leaf with `ff ff ff ff` and
//! loops if there are greater keys. Integers are big-endian. Timestamps that sort newest first are inverted.

use crate::types::Timestamp;

/// Stored bytes that are not a valid encoding.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid stored bytes: {0}")]
pub struct OrderedError(pub &'static str);

const ESCAPE: u8 = 0x00;
const ESCAPED_ZERO: u8 = 0xff;
const TERMINATOR: u8 = 0x01;
/// The length of the end of a string.
const TERMINATOR_BYTES: usize = 2;

/// Most consecutive `ff` bytes.
const RUN_MAX: u32 = 3;
const RUN_BREAK: u8 = 0x80;

/// Counts consecutive `ff` bytes.
#[derive(Default)]
struct Run(u32);

impl Run {
    /// Counts a byte. True if [`RUN_BREAK`] must follow it.
    fn is_full_after(&mut self, byte: u8) -> bool {
        self.0 = if byte == 0xff { self.0 + 1 } else { 0 };
        let full = self.0 == RUN_MAX;
        if full {
            self.0 = 0;
        }
        full
    }
}

/// Appends a byte string.
pub fn put_bytes(out: &mut Vec<u8>, bytes: &[u8]) {
    out.reserve(bytes.len() + TERMINATOR_BYTES);
    let mut run = Run::default();
    let mut put = |out: &mut Vec<u8>, byte| {
        out.push(byte);
        if run.is_full_after(byte) {
            out.push(RUN_BREAK);
        }
    };
    for byte in bytes {
        put(out, *byte);
        if *byte == ESCAPE {
            put(out, ESCAPED_ZERO);
        }
    }
    out.extend_from_slice(&[ESCAPE, TERMINATOR]);
}

/// Reads a byte string. Returns it and the remaining bytes.
pub fn take_bytes(encoded: &[u8]) -> Result<(Vec<u8>, &[u8]), OrderedError> {
    // Exact for most strings that nothing follows, so that a `Bytes` of them needs no other allocation.
    let mut bytes = Vec::with_capacity(encoded.len().saturating_sub(TERMINATOR_BYTES));
    let mut rest = Rest { bytes: encoded, run: Run::default() };
    loop {
        let byte = rest.take()?;
        if byte != ESCAPE {
            bytes.push(byte);
            continue;
        }
        match rest.take()? {
            ESCAPED_ZERO => bytes.push(ESCAPE),
            TERMINATOR => return Ok((bytes, rest.bytes)),
            _ => return Err(OrderedError("an invalid escape sequence")),
        }
    }
}

/// The bytes to decode, without the inserted [`RUN_BREAK`] bytes.
struct Rest<'a> {
    bytes: &'a [u8],
    run: Run,
}

impl Rest<'_> {
    fn take(&mut self) -> Result<u8, OrderedError> {
        let byte = self.take_any()?;
        match self.run.is_full_after(byte) && self.take_any()? != RUN_BREAK {
            true => Err(OrderedError("too many consecutive ff bytes")),
            false => Ok(byte),
        }
    }

    fn take_any(&mut self) -> Result<u8, OrderedError> {
        let (byte, rest) = self.bytes.split_first().ok_or(OrderedError("an unterminated string"))?;
        self.bytes = rest;
        Ok(*byte)
    }
}

/// Appends an integer.
pub fn put_u64(out: &mut Vec<u8>, number: u64) {
    out.extend_from_slice(&number.to_be_bytes());
}

/// Reads an integer. Returns it and the remaining bytes.
pub fn take_u64(encoded: &[u8]) -> Result<(u64, &[u8]), OrderedError> {
    let (head, rest) = encoded.split_first_chunk::<8>().ok_or(OrderedError("a short integer"))?;
    Ok((u64::from_be_bytes(*head), rest))
}

/// Appends a timestamp so that later timestamps sort first.
pub fn put_timestamp_newest_first(out: &mut Vec<u8>, timestamp: Timestamp) {
    put_u64(out, !timestamp.0);
}

/// Reads such a timestamp. Returns it and the remaining bytes.
pub fn take_timestamp_newest_first(encoded: &[u8]) -> Result<(Timestamp, &[u8]), OrderedError> {
    let (inverted, rest) = take_u64(encoded)?;
    Ok((Timestamp(!inverted), rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn encoded(bytes: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, bytes);
        out
    }

    fn tricky_bytes() -> impl Strategy<Value = Vec<u8>> {
        let byte = prop_oneof![
            Just(0u8),
            Just(1),
            Just(0x7f),
            Just(0x80),
            Just(0x81),
            Just(0xfe),
            Just(0xff),
            Just(0xff),
            any::<u8>()
        ];
        prop::collection::vec(byte, 0..16)
    }

    proptest! {
        #[test]
        fn bytes_are_read_back_with_the_remaining_bytes(bytes in tricky_bytes(), after in tricky_bytes()) {
            let mut out = encoded(&bytes);
            out.extend_from_slice(&after);
            prop_assert_eq!(take_bytes(&out), Ok((bytes, &after[..])));
        }

        #[test]
        fn encoded_values_sort_like_the_values(
            left in tricky_bytes(), right in tricky_bytes(), tails in any::<(u64, u64)>()
        ) {
            let with_tail = |bytes: &[u8], tail| {
                let mut out = encoded(bytes);
                put_u64(&mut out, tail);
                out
            };
            let encoded_order = with_tail(&left, tails.0).cmp(&with_tail(&right, tails.1));
            prop_assert_eq!(encoded_order, left.cmp(&right).then(tails.0.cmp(&tails.1)));
        }

        #[test]
        fn there_are_never_four_consecutive_ff_bytes(bytes in prop::collection::vec(0xfeu8.., 0..40)) {
            let bytes: Vec<u8> = bytes.into_iter().map(|byte| if byte == 0xfe { 0 } else { byte }).collect();
            prop_assert!(encoded(&bytes).windows(4).all(|four| four != [0xff; 4]));
            let encoded = encoded(&bytes);
            prop_assert_eq!(take_bytes(&encoded), Ok((bytes, &[][..])));
        }

        #[test]
        fn inverted_timestamps_sort_newest_first(left in any::<u64>(), right in any::<u64>()) {
            let inverted = |timestamp| {
                let mut out = Vec::new();
                put_timestamp_newest_first(&mut out, Timestamp(timestamp));
                out
            };
            prop_assert_eq!(inverted(left).cmp(&inverted(right)), right.cmp(&left));
            prop_assert_eq!(take_timestamp_newest_first(&inverted(left)).unwrap().0, Timestamp(left));
        }

        #[test]
        fn only_the_encoding_of_a_string_is_decoded(
            start in prop::collection::vec(prop::sample::select(&[0, 1, 2, RUN_BREAK, 0xff, 0xff, 0xff]), 0..12),
        ) {
            for bytes in [[&start[..], &[ESCAPE, TERMINATOR]].concat(), start] {
                if let Ok((string, rest)) = take_bytes(&bytes) {
                    let mut encoded = Vec::new();
                    put_bytes(&mut encoded, &string);
                    prop_assert_eq!(&[&encoded, rest].concat(), &bytes);
                }
            }
        }

        #[test]
        fn a_short_timestamp_returns_an_error(bytes in prop::collection::vec(any::<u8>(), 0..12)) {
            prop_assert_eq!(take_timestamp_newest_first(&bytes).is_err(), bytes.len() < 8);
        }
    }
}
