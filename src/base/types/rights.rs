//! What a caller may do, computed from its roles. Pure.

use crate::types::access::{AccessRole, Level};
use crate::types::key::{Key, KeyRange};

/// How a request uses a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyAccess {
    /// Reads it, or checks a condition on it.
    Read,
    /// Writes or deletes it.
    Write,
}

impl KeyAccess {
    /// As text.
    pub fn as_str(self) -> &'static str {
        match self {
            KeyAccess::Read => "read",
            KeyAccess::Write => "write",
        }
    }
}

/// The rights of a caller on stored keys and on the cluster.
///
/// The ranges of each list are ordered and neither overlap nor touch, so that a range covered by adjacent grants
/// is in one of them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Rights {
    level: Level,
    read: Vec<KeyRange>,
    write: Vec<KeyRange>,
}

impl Rights {
    pub fn on_all_keys(level: Level) -> Rights {
        Rights { level, read: vec![KeyRange::ALL], write: vec![KeyRange::ALL] }
    }

    /// The rights of several roles together. The level `admin` includes all keys.
    pub fn of<'a>(roles: impl Iterator<Item = &'a AccessRole> + Clone) -> Rights {
        let level = roles.clone().map(|role| role.level).max().unwrap_or_default();
        if level == Level::Admin {
            return Rights::on_all_keys(level);
        }
        let grants = roles.flat_map(|role| &role.keys);
        let read = grants.clone().filter(|grant| grant.read).map(|grant| grant.range.clone());
        let write = grants.filter(|grant| grant.write).map(|grant| grant.range.clone());
        Rights { level, read: united(read.collect()), write: united(write.collect()) }
    }

    /// The right on the cluster.
    pub fn level(&self) -> Level {
        self.level
    }

    /// The keys that may be used in this way.
    pub fn ranges(&self, access: KeyAccess) -> &[KeyRange] {
        match access {
            KeyAccess::Read => &self.read,
            KeyAccess::Write => &self.write,
        }
    }

    /// Whether a key may be used in this way.
    pub fn has_key(&self, access: KeyAccess, key: &[u8]) -> bool {
        self.range_from(access, key).is_some_and(|granted| granted.contains(key))
    }

    /// Whether all keys of a range may be used in this way. An empty range needs no right.
    pub fn has_range(&self, access: KeyAccess, range: &KeyRange) -> bool {
        range.is_empty() || self.range_from(access, &range.start).is_some_and(|granted| granted.covers(range))
    }

    /// The smallest range with all keys of `range` that may be used in any way. `None` without such keys.
    pub fn span_in(&self, range: &KeyRange) -> Option<KeyRange> {
        let granted = self.read.iter().chain(&self.write).map(|granted| granted.intersect(range));
        granted.filter(|part| !part.is_empty()).reduce(|one, other| KeyRange {
            start: one.start.min(other.start),
            end: later_end(one.end, other.end),
        })
    }

    /// The last range that does not begin after `key`.
    fn range_from(&self, access: KeyAccess, key: &[u8]) -> Option<&KeyRange> {
        let ranges = self.ranges(access);
        let after = ranges.partition_point(|range| *range.start <= *key);
        ranges.get(after.checked_sub(1)?)
    }
}

/// The same keys in the fewest ranges, ordered.
fn united(mut ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_by(|one, other| one.start.cmp(&other.start));
    let mut united: Vec<KeyRange> = Vec::new();
    for range in ranges {
        match united.last_mut() {
            Some(last) if last.end.as_ref().is_none_or(|end| range.start <= *end) => {
                last.end = later_end(last.end.take(), range.end);
            }
            Some(_) | None => united.push(range),
        }
    }
    united
}

fn later_end(one: Option<Key>, other: Option<Key>) -> Option<Key> {
    Some(one?.max(other?))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::types::access::KeyGrant;

    /// Keys are single letters from `a` to `h`; the end `i` stands for no end.
    fn range() -> impl Strategy<Value = KeyRange> {
        (b'a'..b'i', b'a'..=b'i').prop_map(|(start, end)| KeyRange {
            start: Key::from(vec![start]),
            end: (end != b'i').then(|| Key::from(vec![end])),
        })
    }

    fn role() -> impl Strategy<Value = AccessRole> {
        let grant = (range(), any::<bool>(), any::<bool>());
        let grant = grant.prop_map(|(range, read, write)| KeyGrant { range, read, write });
        let level = prop_oneof![4 => Just(Level::None), 1 => Just(Level::Operate), 1 => Just(Level::Admin)];
        (prop::collection::vec(grant, 0..5), level).prop_map(|(keys, level)| AccessRole {
            name: "r".parse().unwrap(),
            keys,
            level,
        })
    }

    /// The model: a key is allowed if any grant contains it.
    fn is_granted(roles: &[AccessRole], access: KeyAccess, key: &[u8]) -> bool {
        roles.iter().any(|role| {
            let mut grants = role.keys.iter();
            let has = |grant: &KeyGrant| match access {
                KeyAccess::Read => grant.read,
                KeyAccess::Write => grant.write,
            };
            role.level == Level::Admin || grants.any(|grant| has(grant) && grant.range.contains(key))
        })
    }

    proptest! {
        #[test]
        fn a_range_is_allowed_if_each_of_its_keys_is_granted(
            roles in prop::collection::vec(role(), 0..4), range in range(), reads: bool,
        ) {
            let rights = Rights::of(roles.iter());
            let access = if reads { KeyAccess::Read } else { KeyAccess::Write };
            let keys = (b'a'..b'i').map(|letter| vec![letter]);
            for key in keys.clone() {
                prop_assert_eq!(rights.has_key(access, &key), is_granted(&roles, access, &key));
            }
            let mut inside = keys.filter(|key| range.contains(key));
            let expected = inside.all(|key| is_granted(&roles, access, &key));
            prop_assert_eq!(rights.has_range(access, &range), expected);
        }
    }

    #[test]
    fn a_right_on_a_prefix_ends_before_the_next_prefix() {
        let keys = vec![KeyGrant { range: KeyRange::of_prefix(b"a/"), read: true, write: false }];
        let role = AccessRole { name: "r".parse().unwrap(), keys, level: Level::None };
        let rights = Rights::of([role].iter());
        assert!(rights.has_key(KeyAccess::Read, b"a/x") && !rights.has_key(KeyAccess::Write, b"a/x"));
        assert!(!rights.has_key(KeyAccess::Read, b"a0") && !rights.has_key(KeyAccess::Read, b"a"));
        assert!(!rights.has_range(KeyAccess::Read, &KeyRange::ALL));
    }
}
