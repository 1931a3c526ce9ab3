//! Finds out which writes cross the borders between shards, in the samples of nodes. Pure.

use std::collections::BTreeMap;

use serde_json::{Map, Value as Json};

use quorate_base::types::inspection::{Inspection, SampledKey, WrittenShards};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{Key, ShardId};

use crate::commands::admin::busiest::key_name;
use crate::commands::common::text;

/// A sample has 64 requests, so smaller shares are mostly chance.
const PERCENT_MIN: u64 = 5;
/// The borders that a text names.
const NAMED_MAX: usize = 5;

/// The sampled writes of a cluster.
pub(crate) struct Crossings<'a> {
    /// In the order of their keys.
    shards: Vec<&'a ShardDescriptor>,
    writes: Vec<Writes<'a>>,
}

struct Writes<'a> {
    /// The positions of their shards, in ascending order; at least one.
    positions: Vec<usize>,
    per_second: f64,
    sampled: &'a WrittenShards,
}

/// Neighbors whose borders are crossed by writes.
#[derive(Debug)]
pub(crate) struct CrossedShards<'a> {
    /// At least two, in the order of their keys.
    pub(crate) shards: Vec<&'a ShardDescriptor>,
    /// The writes with keys in several shards.
    pub(crate) per_second: u64,
    /// Their share of all writes to these shards.
    pub(crate) percent: u64,
    pub(crate) borders: Vec<Border>,
    /// The keys of one of them that the caller may read.
    pub(crate) example: &'a [SampledKey],
}

/// A border, and the share of the writes that have keys on both sides of it.
#[derive(Debug)]
pub(crate) struct Border {
    pub(crate) left: ShardId,
    pub(crate) right: ShardId,
    /// `None` unless the caller is known to have the right to read it.
    key: Option<Key>,
    percent: u64,
}

impl<'a> Crossings<'a> {
    /// Each node is inspected `rounds` times. Writes to shards that are not among these are left out.
    pub(crate) fn of(
        shards: impl IntoIterator<Item = &'a ShardDescriptor>,
        inspections: impl IntoIterator<Item = &'a Inspection>,
        rounds: usize,
    ) -> Crossings<'a> {
        let mut shards: Vec<&ShardDescriptor> = shards.into_iter().collect();
        shards.sort_by_key(|shard| &shard.range.start);
        let position_of: BTreeMap<ShardId, usize> =
            shards.iter().zip(0..).map(|(it, at)| (it.id, at)).collect();

        let located = |sampled: &'a WrittenShards| {
            let positions = sampled.shards.iter().map(|shard| position_of.get(shard).copied());
            let mut positions = positions.collect::<Option<Vec<usize>>>().filter(|all| !all.is_empty())?;
            positions.sort_unstable();
            Some(Writes { positions, per_second: sampled.per_second as f64 / rounds as f64, sampled })
        };
        let writes = inspections.into_iter().flat_map(|inspection| &inspection.writes).filter_map(located);
        Crossings { writes: writes.collect(), shards }
    }

    /// All sequences of neighbors whose borders a notable share of their writes crosses.
    pub(crate) fn crossed_shards(&self) -> Vec<CrossedShards<'a>> {
        let is_crossed = |right: usize| {
            let crosses = |writes: &Writes<'_>| writes.crosses(right);
            let is_near = |writes: &Writes<'_>| crosses(writes) || writes.touches(right - 1, right);
            percent(self.rate(crosses), self.rate(is_near)) >= PERCENT_MIN
        };

        let borders: Vec<usize> = (1..self.shards.len()).filter(|right| is_crossed(*right)).collect();
        borders.chunk_by(|one, next| one + 1 == *next).map(|borders| self.describe(borders)).collect()
    }

    /// `borders` has the position of the right shard of each, without gaps.
    fn describe(&self, borders: &[usize]) -> CrossedShards<'a> {
        let first = borders[0] - 1;
        let last = borders[borders.len() - 1];
        let is_crossing = |writes: &Writes<'_>| writes.touches(first, last) && writes.positions.len() > 1;
        let all = self.rate(|writes| writes.touches(first, last));
        let crossing = self.rate(is_crossing);

        let border = |right: &usize| {
            let start = &self.shards[*right].range.start;
            let is_readable = self.writes.iter().any(|writes| writes.sampled.borders.contains(start));
            Border {
                left: self.shards[right - 1].id,
                right: self.shards[*right].id,
                key: is_readable.then(|| start.clone()),
                percent: percent(self.rate(|writes| is_crossing(writes) && writes.crosses(*right)), all),
            }
        };
        let most_frequent =
            self.writes.iter().filter(|it| is_crossing(it)).max_by_key(|writes| writes.sampled.per_second);
        CrossedShards {
            shards: self.shards[first..=last].to_vec(),
            per_second: crossing.round() as u64,
            percent: percent(crossing, all),
            borders: borders.iter().map(border).collect(),
            example: most_frequent.map_or(&[], |writes| &writes.sampled.example),
        }
    }

    fn rate(&self, counts: impl Fn(&Writes<'_>) -> bool) -> f64 {
        self.writes.iter().filter(|writes| counts(writes)).map(|writes| writes.per_second).sum()
    }
}

impl Writes<'_> {
    /// Whether they have keys on both sides of the start of the shard at this position.
    fn crosses(&self, right: usize) -> bool {
        self.positions[0] < right && right <= self.positions[self.positions.len() - 1]
    }

    fn touches(&self, first: usize, last: usize) -> bool {
        self.positions.iter().any(|position| (first..=last).contains(position))
    }
}

impl CrossedShards<'_> {
    pub(crate) fn contains(&self, shard: ShardId) -> bool {
        self.shards.iter().any(|known| known.id == shard)
    }

    /// Such as `email/7 and user/1`. `None` unless the caller may read two keys of the example.
    pub(crate) fn example_text(&self) -> Option<String> {
        let names: Vec<String> = self.example.iter().map(key_name).collect();
        let (last, others) = names.split_last().filter(|(_, others)| !others.is_empty())?;
        Some(format!("{} and {last}", others.join(", ")))
    }
}

impl Border {
    pub(crate) fn json(&self) -> Json {
        let mut object = Map::new();
        object.insert("left".into(), self.left.to_string().into());
        object.insert("right".into(), self.right.to_string().into());
        if let Some(key) = &self.key {
            text::insert_bytes(&mut object, "key", key);
        }
        object.insert("percent".into(), self.percent.into());
        object.into()
    }

    fn text(&self) -> String {
        let key = self.key.clone().map(|key| format!(" at {}", key_name(&SampledKey::new(None, key))));
        format!("between {} and {}{} ({} %)", self.left, self.right, key.unwrap_or_default(), self.percent)
    }
}

/// The most crossed borders, such as `between s1 and s2 at p (98 %)`.
pub(crate) fn listed_borders(borders: &[Border]) -> String {
    let mut borders: Vec<&Border> = borders.iter().collect();
    borders.sort_by_key(|border| std::cmp::Reverse(border.percent));

    let mut texts: Vec<String> = borders.iter().take(NAMED_MAX).map(|border| border.text()).collect();
    if borders.len() > NAMED_MAX {
        texts.push(format!("and {} more", borders.len() - NAMED_MAX));
    }
    texts.join(", ")
}

fn percent(part: f64, all: f64) -> u64 {
    // Without writes, the quotient is not a number, which becomes 0.
    (100.0 * part / all).round() as u64
}
