//! Whole numbers as values, which [`Operation::Add`](crate::types::request::Operation::Add) changes. Pure.
//!
//! They are stored as decimal text, so that every client can read and write them. All replicas must compute the same sums.
//! So what counts as a number must never change.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::types::key::Key;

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

/// Limits for the sum of an addition. Both are included. The default has none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Bounds {
    lowest: Option<i64>,
    highest: Option<i64>,
}

/// No stored number would give a sum within the bounds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("no number of 64 bits gives a sum within these bounds")]
pub struct ImpossibleBounds;

/// The sum of an addition would be outside of its bounds, or the value of the key is not a number.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}; nothing was changed", OutOfBounds::reason(key))]
#[non_exhaustive]
pub struct OutOfBounds {
    pub key: Key,
}

impl OutOfBounds {
    pub fn new(key: Key) -> OutOfBounds {
        OutOfBounds { key }
    }

    /// The message without the effect.
    pub fn reason(key: &[u8]) -> String {
        format!(
            "the sum for key {} would be outside its bounds, or its value is not a number",
            key.escape_ascii()
        )
    }
}

impl Bounds {
    pub fn new(at_least: Option<i64>, at_most: Option<i64>) -> Bounds {
        Bounds { lowest: at_least, highest: at_most }
    }

    pub fn at_least(lowest: i64) -> Bounds {
        Bounds::new(Some(lowest), None)
    }

    pub fn at_most(highest: i64) -> Bounds {
        Bounds::new(None, Some(highest))
    }

    pub fn lowest(self) -> Option<i64> {
        self.lowest
    }

    pub fn highest(self) -> Option<i64> {
        self.highest
    }

    pub fn contains(self, number: i64) -> bool {
        (self.lowest.unwrap_or(i64::MIN)..=self.highest.unwrap_or(i64::MAX)).contains(&number)
    }

    /// The numbers that are within both bounds.
    pub fn and(self, other: Bounds) -> Bounds {
        Bounds {
            lowest: self.lowest.into_iter().chain(other.lowest).max(),
            highest: self.highest.into_iter().chain(other.highest).min(),
        }
    }

    /// The bounds for a number whose sum with `amount` must be within these.
    pub fn before_adding(self, amount: i64) -> Result<Bounds, ImpossibleBounds> {
        let exact = |bound: i64| i128::from(bound) - i128::from(amount);
        let lowest = self.lowest.map_or(i128::MIN, exact).max(i64::MIN.into());
        let highest = self.highest.map_or(i128::MAX, exact).min(i64::MAX.into());
        if lowest > highest {
            return Err(ImpossibleBounds);
        }

        let saturated = |bound: i64| bound.saturating_sub(amount);
        Ok(Bounds { lowest: self.lowest.map(saturated), highest: self.highest.map(saturated) })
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
    fn bounds_of_a_sum_are_converted_without_overflow() {
        let edges = [i64::MIN, i64::MIN + 1, -1, 0, 1, i64::MAX - 1, i64::MAX];
        for (bound, amount) in edges.into_iter().flat_map(|bound| edges.map(|amount| (bound, amount))) {
            for stored in edges {
                let order = (i128::from(stored) + i128::from(amount)).cmp(&bound.into());
                let allows =
                    |bounds: Bounds| bounds.before_adding(amount).is_ok_and(|it| it.contains(stored));
                let allowed = [Bounds::at_least(bound), Bounds::at_most(bound)].map(allows);
                assert_eq!(allowed, [order.is_ge(), order.is_le()], "{stored} + {amount} against {bound}");
            }
        }
        assert_eq!(Bounds::new(Some(2), Some(1)).before_adding(0), Err(ImpossibleBounds));
    }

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
