//! Decodes a list inside an element of another list. Pure.
//!
//! Serde reserves up to 1 MiB for the stored length of a list, before it reads an element. With damaged lengths, that would add up
//! over the levels.

use std::fmt;
use std::marker::PhantomData;

use serde::de::{Deserialize, Deserializer, SeqAccess, Visitor};

/// A longer list grows while it is read.
const RESERVED_MAX: usize = 16;

/// For `#[serde(deserialize_with)]`. The encoding is that of any list.
pub(super) fn inner<'de, D: Deserializer<'de>, T: Deserialize<'de>>(decoder: D) -> Result<Vec<T>, D::Error> {
    decoder.deserialize_seq(Elements(PhantomData))
}

struct Elements<T>(PhantomData<T>);

impl<'de, T: Deserialize<'de>> Visitor<'de> for Elements<T> {
    type Value = Vec<T>;

    fn expecting(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut stored: A) -> Result<Vec<T>, A::Error> {
        let mut list = Vec::with_capacity(stored.size_hint().unwrap_or(0).min(RESERVED_MAX));
        while let Some(element) = stored.next_element()? {
            list.push(element);
        }
        Ok(list)
    }
}
