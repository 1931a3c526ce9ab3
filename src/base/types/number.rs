//! Whole numbers as values, which [`Operation::Add`](crate::types::request::Operation::Add) changes. Pure.
//!
//! They are stored as decimal text, so that every client can read and write them. All replicas must compute the same sums.
//! So what counts as a number must never change.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Why an amount cannot be added to a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NoSum {
    /// The value is not a whole number of 64 bits.
    NotANumber,
    /// The sum would not be one.
    OutOfRange,
}

impl fmt::Display for NoSum {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            NoSum::NotANumber => "its value is not a whole number of 64 bits",
            NoSum::OutOfRange => "the sum would not fit into 64 bits",
        })
    }
}

/// The number in a value: digits, with or without a sign.
pub fn parse(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Adds an amount to the number in a value. An absent value counts as 0.
pub fn add(value: Option<&[u8]>, amount: i64) -> Result<i64, NoSum> {
    let number = value.map_or(Some(0), parse).ok_or(NoSum::NotANumber)?;
    number.checked_add(amount).ok_or(NoSum::OutOfRange)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_digits_and_a_sign_and_nothing_else() {
        let numbers = [("0", 0), ("-12", -12), ("+7", 7), ("007", 7), ("9223372036854775807", i64::MAX)];
        for (text, number) in numbers {
            assert_eq!(add(Some(text.as_bytes()), 0), Ok(number), "{text}");
        }
        for text in ["", "-", "1.5", "1e3", " 1", "1\n", "0x1", "9223372036854775808", "\u{0661}"] {
            assert_eq!(add(Some(text.as_bytes()), 0), Err(NoSum::NotANumber), "{text}");
        }
        assert_eq!(add(Some(b"\xff"), 0), Err(NoSum::NotANumber));
        assert_eq!((add(None, -3), add(Some(b"-5"), 3)), (Ok(-3), Ok(-2)));
        assert_eq!(add(Some(b"1"), i64::MAX), Err(NoSum::OutOfRange));
        assert_eq!(add(Some(b"-2"), i64::MIN), Err(NoSum::OutOfRange));
    }
}
