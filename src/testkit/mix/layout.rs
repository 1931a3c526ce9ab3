//! The keys of the mixed workload, and how counters, lists and sets are encoded in values. Pure.

use bytes::Bytes;

use quorate_base::types::{Key, KeyRange, Value};

/// Number of keys in a group that is written together.
pub const PAIR_KEYS: u64 = 4;
/// Number of keys in a group that is scanned and deleted by range.
pub const SPAN_KEYS: u64 = 8;
/// Maximum number of elements in a list or set. When a list is full, the client starts a new one. Full lists
/// are never changed, so values stay small and every acknowledged element must remain.
pub const ELEMENTS_MAX: usize = 32;

/// The number of keys of each kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// Registers: written, deleted, and written under a condition.
    pub registers: u64,
    pub counters: u64,
    /// Lists, which clients append to.
    pub lists: u64,
    /// Sets, which clients add to.
    pub sets: u64,
    /// Groups of [`PAIR_KEYS`] keys that are written together.
    pub pairs: u64,
    /// Groups of [`SPAN_KEYS`] keys that are scanned.
    pub spans: u64,
}

impl Default for Counts {
    fn default() -> Counts {
        Counts { registers: 24, counters: 4, lists: 2, sets: 2, pairs: 2, spans: 2 }
    }
}

/// What a key contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// Any value. Each write replaces it.
    Register,
    /// A number that only grows.
    Counter,
    /// Elements in the order in which they were added.
    List,
    /// Sorted elements.
    Set,
    /// Like a register, but written together with the other keys of its group.
    Pair,
    /// Like a register, but scanned and deleted together with the other keys of its group.
    Span,
}

/// Creates the names of keys, which all have the same prefix.
#[derive(Debug, Clone)]
pub struct Layout {
    prefix: String,
}

impl Layout {
    /// Creates a layout. The prefix may be empty.
    pub fn new(prefix: &str) -> Layout {
        let prefix = prefix.to_owned();
        Layout { prefix }
    }

    pub fn register(&self, number: u64) -> Key {
        self.key(&format!("reg/{number:04}"))
    }

    pub fn counter(&self, number: u64) -> Key {
        self.key(&format!("count/{number:04}"))
    }

    /// A list or set. `generation` counts the full ones before it.
    pub fn collection(&self, kind: Kind, number: u64, generation: u64) -> Key {
        let name = if kind == Kind::List { "list" } else { "set" };
        self.key(&format!("{name}/{number:04}/{generation:06}"))
    }

    /// A key of a group that is written together.
    pub fn pair(&self, cluster: u64, number: u64) -> Key {
        self.key(&format!("pair/{cluster:04}/{number:02}"))
    }

    /// All keys of a group that is written together.
    pub fn pair_range(&self, cluster: u64) -> KeyRange {
        KeyRange::of_prefix(&self.key(&format!("pair/{cluster:04}/")))
    }

    /// A key of a group that is scanned.
    pub fn span(&self, cluster: u64, number: u64) -> Key {
        self.key(&format!("span/{cluster:04}/{number:02}"))
    }

    /// The keys from `first` to `end` of a group that is scanned, without `end`.
    pub fn span_range(&self, cluster: u64, first: u64, end: u64) -> KeyRange {
        KeyRange { start: self.span(cluster, first), end: Some(self.span(cluster, end)) }
    }

    /// The kind of a key. `None` if the key does not belong to this layout.
    pub fn kind_of(&self, key: &[u8]) -> Option<Kind> {
        let name = key.strip_prefix(self.prefix.as_bytes())?;
        let end = name.iter().position(|byte| *byte == b'/')?;
        match &name[..end] {
            b"reg" => Some(Kind::Register),
            b"count" => Some(Kind::Counter),
            b"list" => Some(Kind::List),
            b"set" => Some(Kind::Set),
            b"pair" => Some(Kind::Pair),
            b"span" => Some(Kind::Span),
            _ => None,
        }
    }

    fn key(&self, name: &str) -> Key {
        Bytes::from(format!("{}{name}", self.prefix))
    }
}

/// Decodes a counter. An absent counter is 0; `None` means that the value is not a number.
pub fn number_in(value: Option<&Value>) -> Option<u64> {
    match value {
        None => Some(0),
        Some(value) => str::from_utf8(value).ok()?.parse().ok(),
    }
}

/// Encodes a counter.
pub fn counter_value(number: u64) -> Value {
    Bytes::from(number.to_string())
}

/// Decodes a list or set.
pub fn elements(value: Option<&Value>) -> Vec<&[u8]> {
    let Some(value) = value else {
        return Vec::new();
    };
    value.split(|byte| *byte == b' ').collect()
}

/// Adds an element: at the end of a list, or in its sorted place in a set.
pub fn with_element(kind: Kind, value: Option<&Value>, element: &str) -> Value {
    let mut elements = elements(value);
    elements.push(element.as_bytes());
    if kind == Kind::Set {
        elements.sort_unstable();
        elements.dedup();
    }
    Bytes::from(elements.join(&b' '))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_a_kind_only_in_the_layout_that_created_them() {
        let layout = Layout::new("run/7/");
        let keys = [
            (layout.register(3), Kind::Register),
            (layout.counter(0), Kind::Counter),
            (layout.collection(Kind::List, 1, 2), Kind::List),
            (layout.collection(Kind::Set, 1, 2), Kind::Set),
            (layout.pair(0, 1), Kind::Pair),
            (layout.span(0, 1), Kind::Span),
        ];
        for (key, kind) in &keys {
            assert_eq!(layout.kind_of(key), Some(*kind));
            assert_eq!(Layout::new("run/8/").kind_of(key), None);
        }
        assert!(layout.pair_range(0).contains(&layout.pair(0, 3)));
        assert!(!layout.pair_range(0).contains(&layout.pair(1, 0)));
        assert!(!layout.span_range(0, 2, 4).contains(&layout.span(0, 4)));
    }

    #[test]
    fn lists_keep_insertion_order_and_sets_are_sorted() {
        let one = with_element(Kind::List, None, "c2.1");
        let two = with_element(Kind::List, Some(&one), "c1.1");
        assert_eq!(elements(Some(&two)), [b"c2.1", b"c1.1"]);
        let two = with_element(Kind::Set, Some(&one), "c1.1");
        assert_eq!(&two[..], b"c1.1 c2.1");
        assert_eq!(elements(None).len(), 0);
        assert_eq!(number_in(Some(&counter_value(7))), Some(7));
        assert_eq!((number_in(None), number_in(Some(&one))), (Some(0), None));
    }
}
