//! The rule for every reader of changes: nothing is missing up to the timestamp that it reports. Pure.

use std::collections::BTreeSet;

use quorate::testkit::observed::{Answer, Asked, Moment, Observed, show};
use quorate::types::request::{KeyVersion, WriteAnswer};
use quorate::types::{Key, KeyRange, Timestamp};

/// What a reader has returned, and for which keys and times it has called that complete.
#[derive(Debug, Clone)]
pub struct Claim {
    pub reader: &'static str,
    pub range: KeyRange,
    pub after: Timestamp,
    /// Writes that began after this moment belong to the claim even if their version is not above `after`.
    pub since: Option<Moment>,
    pub up_to: Timestamp,
    pub versions: BTreeSet<(Key, Timestamp)>,
}

impl Claim {
    pub fn new(
        reader: &'static str,
        range: KeyRange,
        (after, up_to): (Timestamp, Timestamp),
        versions: &[KeyVersion],
    ) -> Claim {
        let versions = versions.iter().map(|one| (one.key.clone(), one.version)).collect();
        Claim { reader, range, after, since: None, up_to, versions }
    }

    fn lacks(&self, put: &Put<'_>) -> bool {
        let is_later = put.version > self.after || self.since.is_some_and(|since| put.began > since);
        is_later
            && put.version <= self.up_to
            && self.range.contains(put.key)
            && !self.versions.contains(&(put.key.clone(), put.version))
    }
}

/// An acknowledged version with a value.
struct Put<'a> {
    key: &'a Key,
    version: Timestamp,
    began: Moment,
}

/// One message for each claim that lacks an acknowledged version.
pub fn violations(claims: &[Claim], history: &[Observed]) -> Vec<String> {
    let puts: Vec<Put<'_>> = history.iter().flat_map(puts_of).collect();
    let violation = |claim: &Claim| {
        let Put { key, version, .. } = puts.iter().find(|put| claim.lacks(put))?;
        let Claim { reader, range, after, up_to, .. } = claim;
        Some(format!(
            "{reader} of {range} after {after} up to {up_to} lacks version {version} of {}",
            show(key)
        ))
    };
    claims.iter().filter_map(violation).collect()
}

fn puts_of(observed: &Observed) -> Vec<Put<'_>> {
    let (Asked::Write(write), Answer::Wrote(WriteAnswer::Done { version, .. }, _)) =
        (&observed.asked, &observed.answer)
    else {
        return Vec::new();
    };
    let puts = write.operations().iter().filter(|operation| operation.leaves_value());
    puts.map(|put| Put { key: put.key(), version: *version, began: observed.began }).collect()
}
