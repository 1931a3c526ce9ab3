//! Checks reads from followers, which are not part of the linearizable order. Pure.
//!
//! A follower may be behind, and may even return older data after a restart. But each value and version it
//! returns must have been written before the answer. A scan is answered at one log position, so it must not
//! return one key of a multi-key write together with an older version of another key of that write.

use std::collections::HashMap;

use quorate_base::types::request::{Mutation, ReadKind};
use quorate_base::types::{Key, Timestamp};

use crate::linear::compile::{Effective, effective};
use crate::linear::contradictions::{Writers, seen};
use crate::linear::show;
use crate::observed::{Asked, Observed};

/// Returns the violations found.
pub fn check_followers(history: &[Observed]) -> Vec<String> {
    let writers = Writers::of(history);
    let makers = makers(history);
    let mut contradictions = Vec::new();
    for observed in history {
        let read = seen(observed, ReadKind::Follower);
        for (key, found) in &read {
            let contradiction = writers.contradiction(key, found, observed.ended);
            contradictions.extend(
                contradiction.map(|message| format!("follower read: {message}: {}", show::line(observed))),
            );
        }
        let versions = read.iter().map(|(key, found)| (*key, found.version));
        if is_torn(&versions.collect::<Vec<_>>(), &makers) {
            contradictions
                .push(format!("follower read: returned only a part of a write: {}", show::line(observed)));
        }
    }
    contradictions
}

type Makers<'h> = HashMap<(&'h Key, Timestamp), &'h Observed>;

fn makers(history: &[Observed]) -> Makers<'_> {
    let mut makers = HashMap::new();
    for observed in history {
        let Effective::Done { version, .. } = effective(&observed.answer) else {
            continue;
        };
        for key in keys_put(observed) {
            makers.insert((key, version), observed);
        }
    }
    makers
}

fn keys_put(observed: &Observed) -> Vec<&Key> {
    let Asked::Write(write) = &observed.asked else {
        return Vec::new();
    };
    let puts = write.operations().iter();
    puts.filter(|operation| matches!(operation, Mutation::Put { .. })).map(Mutation::key).collect()
}

/// Whether the read returned one key of a multi-key write together with an older value of another key of the
/// same write.
fn is_torn(read: &[(&Key, Timestamp)], makers: &Makers<'_>) -> bool {
    let shown: HashMap<&Key, Timestamp> = read.iter().copied().collect();
    read.iter().any(|(key, version)| {
        let Some(newer) = makers.get(&(*key, *version)) else {
            return false;
        };
        keys_put(newer).into_iter().any(|other| {
            let beside = shown.get(other).and_then(|version| makers.get(&(other, *version)));
            beside.is_some_and(|older| older.ended < newer.began)
        })
    })
}
