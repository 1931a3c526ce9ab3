//! Finds the busiest keys and prefixes in the samples of nodes. Pure.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json};

use quorate_base::types::inspection::{KeySample, SampledKey};

use crate::commands::common::render::shortened;
use crate::commands::common::text;

/// A sample has 64 keys, so smaller shares are mostly chance.
const PERCENT_MIN: u64 = 10;
const NAMED_MAX: usize = 3;
/// The bytes at which a prefix ends.
const SEPARATORS: &[u8] = b"/:";
/// A prefix is left out if something longer has this share of its requests.
const SAME_PERCENT: f64 = 90.0;
const KEY_CHARS_MAX: usize = 200;

/// The sum of several samples, each weighted by its rate.
#[derive(Debug, Default)]
pub(crate) struct Busiest {
    keys: BTreeMap<SampledKey, f64>,
    /// Including the keys that the samples leave out.
    total: f64,
}

/// A key or a prefix, and its share of all requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyShare {
    pub(crate) key: SampledKey,
    pub(crate) percent: u64,
}

impl Busiest {
    pub(crate) fn of<'a>(samples: impl IntoIterator<Item = &'a KeySample>) -> Busiest {
        let mut busiest = Busiest::default();
        for sample in samples.into_iter().filter(|sample| sample.size > 0) {
            let rate = sample.load.operations as f64;
            busiest.total += rate;
            for key in &sample.keys {
                *busiest.keys.entry(key.clone()).or_default() += rate / f64::from(sample.size);
            }
        }
        busiest
    }

    /// The busiest first.
    pub(crate) fn keys(&self) -> Vec<KeyShare> {
        self.largest(self.keys.iter())
    }

    /// The busiest first. Without those that only repeat a key or a longer prefix.
    pub(crate) fn prefixes(&self) -> Vec<KeyShare> {
        let mut prefixes: BTreeMap<SampledKey, f64> = BTreeMap::new();
        for (sampled, rate) in &self.keys {
            for end in (1..sampled.key.len()).filter(|end| SEPARATORS.contains(&sampled.key[end - 1])) {
                *prefixes
                    .entry(SampledKey::new(sampled.keyspace.clone(), sampled.key.slice(..end)))
                    .or_default() += rate;
            }
        }
        prefixes.retain(|_, rate| self.percent(*rate) >= PERCENT_MIN);
        let repeats = |prefix: &SampledKey, rate: f64| {
            prefixes.iter().chain(&self.keys).any(|(longer, part)| {
                let is_longer = longer.keyspace == prefix.keyspace
                    && longer.key.starts_with(&prefix.key)
                    && longer != prefix;
                is_longer && part * 100.0 >= rate * SAME_PERCENT
            })
        };
        self.largest(prefixes.iter().filter(|(prefix, rate)| !repeats(prefix, **rate)))
    }

    fn largest<'a>(&self, rates: impl Iterator<Item = (&'a SampledKey, &'a f64)>) -> Vec<KeyShare> {
        let shares = rates.map(|(key, rate)| KeyShare { key: key.clone(), percent: self.percent(*rate) });
        let mut shares: Vec<KeyShare> = shares.filter(|share| share.percent >= PERCENT_MIN).collect();
        shares.sort_by_key(|share| std::cmp::Reverse(share.percent));
        shares.truncate(NAMED_MAX);
        shares
    }

    fn percent(&self, rate: f64) -> u64 {
        // Without requests, the quotient is not a number, which becomes 0.
        (100.0 * rate / self.total).round() as u64
    }
}

impl KeyShare {
    pub(crate) fn name(&self) -> String {
        key_name(&self.key)
    }

    /// `field` is `key` or `prefix`.
    pub(crate) fn json(&self, field: &str) -> Json {
        let mut object = Map::new();
        text::insert_bytes(&mut object, field, &self.key.key);
        object.insert("keyspace".into(), self.key.keyspace.clone().into());
        object.insert("percent".into(), self.percent.into());
        object.into()
    }
}

/// A key for a terminal, with its keyspace.
pub(crate) fn key_name(sampled: &SampledKey) -> String {
    let key = shortened(&text::shown(&sampled.key), KEY_CHARS_MAX);
    match &sampled.keyspace {
        Some(keyspace) => format!("{key} in keyspace {}", text::shown(keyspace.as_bytes())),
        None => key,
    }
}

/// Such as `a (71 %), b (12 %)`. `None` without shares.
pub(crate) fn listed(shares: &[KeyShare]) -> Option<String> {
    let texts: Vec<String> =
        shares.iter().map(|share| format!("{} ({} %)", share.name(), share.percent)).collect();
    (!texts.is_empty()).then(|| texts.join(", "))
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_base::types::Key;
    use quorate_base::types::report::Load;

    use super::*;

    /// A key `?` is left out.
    pub(crate) fn sample(operations: u64, keys: &str) -> KeySample {
        let named = keys.split(' ').filter(|key| *key != "?");
        let named = named.map(|key| SampledKey::new(None, Key::copy_from_slice(key.as_bytes())));
        KeySample::new(
            Load { operations, bytes: 100 * operations },
            keys.split(' ').count() as u32,
            named.collect(),
        )
    }

    fn shown(samples: &[KeySample]) -> [String; 2] {
        let busiest = Busiest::of(samples);
        [busiest.keys(), busiest.prefixes()].map(|shares| listed(&shares).unwrap_or_default())
    }

    #[test]
    fn shares_are_weighted_by_the_rates_and_count_hidden_keys() {
        let samples = [sample(900, "job/eu/1 job/eu/2 job/eu/1"), sample(100, "a ?")];
        assert_eq!(shown(&samples), ["job/eu/1 (60 %), job/eu/2 (30 %)", "job/eu/ (90 %)"]);
    }

    #[test]
    fn a_prefix_of_one_key_is_not_named_and_keys_stay_text() {
        assert_eq!(shown(&[sample(10, "a/\x1b[2J")]), ["a/\\u{1b}[2J (100 %)", ""]);
        assert_eq!(shown(&[sample(0, "a")]), ["", ""]);
    }
}
