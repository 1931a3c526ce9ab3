//! A key in a layer. Pure.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::ops::Deref;

/// Enough for the older versions of a user's key of 26 bytes.
const SHORT_BYTES: usize = 54;

/// A short key is stored in the node of the map. A search compares some 30 keys, and with an allocation for each of them it
/// would mostly wait for memory.
#[derive(Debug, Clone)]
pub(super) enum LayerKey {
    Short { length: u8, bytes: [u8; SHORT_BYTES] },
    Long(Box<[u8]>),
}

impl From<Vec<u8>> for LayerKey {
    fn from(key: Vec<u8>) -> LayerKey {
        if key.len() > SHORT_BYTES {
            return LayerKey::Long(key.into());
        }
        let mut bytes = [0; SHORT_BYTES];
        bytes[..key.len()].copy_from_slice(&key);
        LayerKey::Short { length: key.len() as u8, bytes }
    }
}

impl Deref for LayerKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            LayerKey::Short { length, bytes } => &bytes[..usize::from(*length)],
            LayerKey::Long(bytes) => bytes,
        }
    }
}

impl Borrow<[u8]> for LayerKey {
    fn borrow(&self) -> &[u8] {
        self
    }
}

impl Ord for LayerKey {
    fn cmp(&self, other: &LayerKey) -> Ordering {
        (**self).cmp(other)
    }
}

impl PartialOrd for LayerKey {
    fn partial_cmp(&self, other: &LayerKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for LayerKey {
    fn eq(&self, other: &LayerKey) -> bool {
        **self == **other
    }
}

impl Eq for LayerKey {}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_and_long_keys_have_the_order_of_their_bytes() {
        let lengths = [0, 1, SHORT_BYTES - 1, SHORT_BYTES, SHORT_BYTES + 1, 300];
        let keys: Vec<Vec<u8>> =
            lengths.iter().flat_map(|length| [0, 7].map(|byte| vec![byte; *length])).collect();
        for one in &keys {
            let stored = LayerKey::from(one.clone());
            assert_eq!(*stored, **one);
            for other in &keys {
                assert_eq!(stored.cmp(&other.clone().into()), one.cmp(other));
            }
        }
    }
}
