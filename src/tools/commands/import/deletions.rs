//! Which keys `import --sync` may delete, and how many. Pure.

use std::fmt;
use std::str::FromStr;

/// The value of `--delete-at-most`.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum DeletionLimit {
    Keys(u64),
    /// Of the keys that have the prefix before the import.
    Percent(f64),
}

impl DeletionLimit {
    pub(super) fn allows(self, deleted: u64, present: u64) -> bool {
        match self {
            DeletionLimit::Keys(keys) => deleted <= keys,
            DeletionLimit::Percent(percent) => (deleted * 100) as f64 / present.max(1) as f64 <= percent,
        }
    }
}

impl FromStr for DeletionLimit {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<DeletionLimit, Self::Err> {
        let limit = match text.strip_suffix('%') {
            Some(number) => number.parse().ok().filter(|it| (0.0..=100.0).contains(it)).map(Self::Percent),
            None => text.parse().ok().map(Self::Keys),
        };
        limit.ok_or("must be a number of keys, such as 50, or a part of them up to 100%, such as 2.5%")
    }
}

impl fmt::Display for DeletionLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DeletionLimit::Keys(keys) => write!(f, "{keys}"),
            DeletionLimit::Percent(percent) => write!(f, "{percent}%"),
        }
    }
}

/// The keys that can be from an earlier import of the same kind. The prefix `product` also selects `production/database`,
/// which belongs to another program.
#[derive(Debug)]
pub(super) struct OwnKeys {
    pub(super) beginning: Vec<u8>,
    /// The shortest prefix that needs no such check.
    pub(super) better_prefix: String,
}

impl OwnKeys {
    /// All keys of the input begin with `common`, and so with `prefix` and with `of_template`.
    pub(super) fn new(prefix: &str, of_template: &str, common: &[u8]) -> OwnKeys {
        let is_open = prefix.as_bytes().last().is_some_and(|byte| !is_separator(*byte));
        let ends: Vec<usize> = (prefix.len()..common.len())
            .filter(|at| is_open && is_separator(common[*at]))
            .map(|at| at + 1)
            .collect();

        let up_to =
            |end: Option<&usize>| &common[..end.map_or(prefix.len(), |end| *end).max(of_template.len())];
        OwnKeys {
            beginning: up_to(ends.last()).to_vec(),
            better_prefix: String::from_utf8_lossy(up_to(ends.first())).into_owned(),
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        key.starts_with(&self.beginning)
    }
}

fn is_separator(byte: u8) -> bool {
    byte.is_ascii() && !byte.is_ascii_alphanumeric()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_allows_exactly_its_number_or_part() {
        for (text, most) in [("0", 0), ("57", 57), ("0.57%", 57), ("100%", 10_000)] {
            let limit: DeletionLimit = text.parse().unwrap();
            assert!(limit.allows(most, 10_000) && !limit.allows(most + 1, 10_000), "{text}");
            assert_eq!(limit.to_string(), text);
        }
        for wrong in ["", "%", "0.5", "-1", "101%", "NaN%"] {
            assert!(wrong.parse::<DeletionLimit>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn own_keys_begin_like_the_input_up_to_its_last_separator() {
        for (prefix, of_template, common, expected) in [
            ("product", "", "product/1", ("product/", "product/")),
            ("user", "", "user:eu:1", ("user:eu:", "user:")),
            ("product/", "", "product/a/1", ("product/", "product/")),
            ("shop/", "shop/item/", "shop/item/1", ("shop/item/", "shop/item/")),
            ("a/b", "", "a/b1", ("a/b", "a/b")),
            ("", "", "a/1", ("", "")),
        ] {
            let own = OwnKeys::new(prefix, of_template, common.as_bytes());
            assert_eq!((str::from_utf8(&own.beginning).unwrap(), own.better_prefix.as_str()), expected);
        }
    }
}
