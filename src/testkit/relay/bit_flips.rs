//! Flips bits in transmitted data, which the checksum of TCP does not always detect. Pure.
//!
//! The offset is determined by the data itself, so that a test can select a key or a value.

use std::sync::Mutex;

use bytes::Bytes;

use quorate_base::env::sync::Locked;

use crate::relay::Link;

/// The selected data and links, and the number of flipped bits.
#[derive(Debug, Default)]
pub(super) struct BitFlips(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    pattern: Vec<(Link, Bytes)>,
    count: u64,
}

impl BitFlips {
    /// Flips a bit in the last byte of `pattern` whenever this data passes on the link in one read.
    pub(super) fn add(&self, link: Link, pattern: Bytes) {
        assert!(!pattern.is_empty(), "there must be a byte to modify");
        self.with(|state| state.pattern.push((link, pattern)));
    }

    /// Stops all bit flips.
    pub(super) fn clear(&self) {
        self.with(|state| state.pattern.clear());
    }

    /// The number of flipped bits.
    pub(super) fn count(&self) -> u64 {
        self.with(|state| state.count)
    }

    /// Flips one bit for each matching entry.
    pub(super) fn pass(&self, link: Link, bytes: &mut [u8]) {
        self.with(|state| {
            for (_, pattern) in state.pattern.iter().filter(|(on, _)| *on == link) {
                if let Some(start) = find_offset(bytes, pattern) {
                    bytes[start + pattern.len() - 1] ^= 1;
                    state.count += 1;
                }
            }
        });
    }

    /// The data is consistent after each statement.
    fn with<T>(&self, action: impl FnOnce(&mut State) -> T) -> T {
        action(&mut self.0.locked())
    }
}

fn find_offset(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    bytes.windows(pattern.len()).position(|window| window == pattern)
}

#[cfg(test)]
mod tests {
    use super::*;

    const THERE: Link = Link { from: 0, to: 1 };

    fn passed(bit_flips: &BitFlips, link: Link, words: &str) -> String {
        let mut bytes = words.as_bytes().to_vec();
        bit_flips.pass(link, &mut bytes);
        String::from_utf8(bytes).unwrap()
    }

    #[test]
    fn marked_data_is_modified_on_its_link_until_cleared() {
        let bit_flips = BitFlips::default();
        bit_flips.add(THERE, Bytes::from_static(b"value"));
        assert_eq!(passed(&bit_flips, THERE.back(), "a value"), "a value");
        assert_eq!(passed(&bit_flips, THERE, "val"), "val");
        assert_eq!(bit_flips.count(), 0);
        assert_eq!(passed(&bit_flips, THERE, "a value, value"), "a valud, value");
        assert_eq!(passed(&bit_flips, THERE, "a value"), "a valud");
        assert_eq!(bit_flips.count(), 2);
        bit_flips.clear();
        assert_eq!(passed(&bit_flips, THERE, "a value"), "a value");
    }
}
