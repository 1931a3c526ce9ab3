//! Checks reads from followers, which are not part of the linearizable order. Pure.
//!
//! A follower may be behind, and may even return older data after a restart. But each value and version it
//! returns must have been written before the answer. A scan is answered at one log position, so it must not
//! return one key of a multi-key write together with an older version of another key of that write. This is detected only
//! if both writes were acknowledged, and the older one ended before the newer one began.

use std::collections::HashMap;

use quorate_base::types::request::{Mutation, ReadKind};
use quorate_base::types::{Key, Timestamp};

use crate::linear::compile::{WriteResult, write_result};
use crate::linear::contradictions::{Writers, versions_read};
use crate::linear::show;
use crate::observed::{Asked, Observed};

/// Returns the violations found.
pub fn check_followers(history: &[Observed]) -> Vec<String> {
    let writers = Writers::of(history);
    let creators = creators(history);

    let mut contradictions = Vec::new();
    for observed in history {
        let read = versions_read(observed, ReadKind::Follower);
        for (key, found) in &read {
            if let Some(message) = writers.contradiction(key, found, observed.ended) {
                contradictions.push(format!("follower read: {message}: {}", show::line(observed)));
            }
        }

        let versions = read.iter().map(|(key, found)| (*key, found.version));
        if is_torn(&versions.collect::<Vec<_>>(), &creators) {
            contradictions
                .push(format!("follower read: returned only a part of a write: {}", show::line(observed)));
        }
    }
    contradictions
}

/// The write that reported each version of each key.
type Creators<'h> = HashMap<(&'h Key, Timestamp), &'h Observed>;

fn creators(history: &[Observed]) -> Creators<'_> {
    let mut creators = HashMap::new();
    for observed in history {
        let WriteResult::Done { version, .. } = write_result(&observed.answer) else {
            continue;
        };
        for key in keys_put(observed) {
            creators.insert((key, version), observed);
        }
    }
    creators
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
fn is_torn(read: &[(&Key, Timestamp)], creators: &Creators<'_>) -> bool {
    let returned: HashMap<&Key, Timestamp> = read.iter().copied().collect();
    read.iter().any(|(key, version)| {
        let Some(newer) = creators.get(&(*key, *version)) else {
            return false;
        };
        keys_put(newer).into_iter().any(|other| {
            let other_creator = returned.get(other).and_then(|version| creators.get(&(other, *version)));
            other_creator.is_some_and(|older| older.ended < newer.began)
        })
    })
}
