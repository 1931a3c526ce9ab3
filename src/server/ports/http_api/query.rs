//! The parameters in the URL of a request. Pure.
//!
//! Each one is taken once, and any that is left is refused: a misspelt `keyspace` must not write somewhere else.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use bytes::Bytes;
use percent_encoding::percent_decode_str;

use quorate_api::error::{Error, Result};
use quorate_api::wire::proto::v1;
use quorate_api::wire::proto::v1::freshness::Bound;
use quorate_base::types::{Key, KeyRange};

pub(super) struct Query {
    left: BTreeMap<String, Bytes>,
    /// The parameters of this request, for the error about another one.
    known: Vec<&'static str>,
}

/// The bytes of a part of a URL. They need not be text.
pub(super) fn decoded(part: &str) -> Bytes {
    percent_decode_str(part).collect::<Vec<u8>>().into()
}

/// A number without a sign or spaces.
pub(super) fn number_in(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok().filter(|text| !text.starts_with('+'))?.parse().ok()
}

/// The range of a prefix, or between two bounds. `None`: no range is given.
pub(super) fn range_of(
    prefix: Option<Key>,
    start: Option<Key>,
    end: Option<Key>,
) -> Result<Option<KeyRange>> {
    let range = match (prefix, start, end) {
        (None, None, None) => return Ok(None),
        (Some(prefix), None, None) => KeyRange::of_prefix(&prefix),
        (Some(_), ..) => return Err(Error::invalid("prefix", "cannot be combined with start or end")),
        (None, start, end) => KeyRange { start: start.unwrap_or_default(), end },
    };
    if range.is_empty() { Err(Error::invalid("end", "must be after start")) } else { Ok(Some(range)) }
}

impl Query {
    pub(super) fn parse(query: &str) -> Result<Query> {
        let mut left = BTreeMap::new();
        for pair in query.replace('+', " ").split('&').filter(|pair| !pair.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = String::from_utf8_lossy(&decoded(name)).into_owned();
            if left.insert(name.clone(), decoded(value)).is_some() {
                return Err(Error::invalid(name, "is given twice"));
            }
        }
        Ok(Query { left, known: Vec::new() })
    }

    pub(super) fn bytes(&mut self, name: &'static str) -> Option<Bytes> {
        self.known.push(name);
        self.left.remove(name)
    }

    /// The key of a request. Proxies can change a path, so the parameter `key` is taken if the path has none.
    pub(super) fn key(&mut self, in_path: Key) -> Key {
        if in_path.is_empty() { self.bytes("key").unwrap_or_default() } else { in_path }
    }

    /// An empty text is refused, because it usually comes from a variable that was not set.
    pub(super) fn text(&mut self, name: &'static str) -> Result<Option<String>> {
        let text = |bytes: Bytes| String::from_utf8(bytes.into()).ok().filter(|text| !text.is_empty());
        let wrong = || Error::invalid(name, "must be text, and not empty");
        self.bytes(name).map(|bytes| text(bytes).ok_or_else(wrong)).transpose()
    }

    pub(super) fn number(&mut self, name: &'static str, allowed: RangeInclusive<u64>) -> Result<Option<u64>> {
        let wrong = || {
            Error::invalid(name, format!("must be a number from {} to {}", allowed.start(), allowed.end()))
        };
        let number =
            |text: Bytes| number_in(&text).filter(|number| allowed.contains(number)).ok_or_else(wrong);
        self.bytes(name).map(number).transpose()
    }

    /// A number of seconds or milliseconds.
    pub(super) fn duration(&mut self, name: &'static str, least: u32) -> Result<Option<u32>> {
        Ok(self.number(name, least.into()..=u32::MAX.into())?.map(|number| number as u32))
    }

    pub(super) fn flag(&mut self, name: &'static str) -> Result<bool> {
        match self.bytes(name).as_deref() {
            None | Some(b"false") => Ok(false),
            Some(b"" | b"true") => Ok(true),
            Some(_) => Err(Error::invalid(name, "must be true or false")),
        }
    }

    /// `None`: no range is given.
    pub(super) fn range(&mut self) -> Result<Option<KeyRange>> {
        range_of(self.bytes("prefix"), self.bytes("start"), self.bytes("end"))
    }

    /// The fields `read` and `freshness` of a message.
    pub(super) fn consistency(&mut self) -> Result<(i32, Option<v1::Freshness>)> {
        let is_follower = self.flag("follower")?;
        let bounds = [
            self.duration("max_staleness_ms", 0)?.map(Bound::MaxStalenessMs),
            self.number("after", 0..=u64::MAX)?.map(Bound::After),
            self.number("at", 1..=u64::MAX)?.map(Bound::At),
        ];
        if bounds.iter().flatten().count() + usize::from(is_follower) > 1 {
            return Err(Error::invalid("follower, max_staleness_ms, after, at", "give at most one of them"));
        }
        let read = if is_follower { v1::ReadKind::Follower } else { v1::ReadKind::Linearizable };
        Ok((
            read.into(),
            bounds.into_iter().flatten().next().map(|bound| v1::Freshness { bound: Some(bound) }),
        ))
    }

    /// Fails if a parameter was not taken.
    pub(super) fn finish(&self) -> Result<()> {
        match self.left.keys().next() {
            Some(name) => Err(Error::invalid(
                name,
                format!("is no parameter of this request; it has {}", self.known.join(", ")),
            )),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameters_are_bytes_and_unknown_ones_are_refused() {
        let mut query = Query::parse("prefix=a+b%2B%FF&reverse&limt=5").unwrap();
        assert_eq!(query.range().unwrap(), Some(KeyRange::of_prefix(b"a b+\xff")));
        assert!(query.flag("reverse").unwrap());
        assert!(query.finish().unwrap_err().to_string().starts_with("limt: is no parameter"));
        assert!(Query::parse("a=1&a=2").is_err());
        assert!(Query::parse("keyspace=").unwrap().text("keyspace").is_err());
    }
}
