//! The order of requests that want the same keys, so that each of them ends.
//!
//! A request with a lower id is *older*. A request that has to wait reserves its keys, and no younger write to several
//! shards stores intents on them meanwhile. A write that has intents waits only for younger ones; if an older one is in the
//! way, it removes its intents and begins again with the same id. So no requests wait for each other in a circle, and every
//! request becomes the oldest one. No write removes the intents of another.
//!
//! A range that must have no other keys counts as if all its keys were checked.
//!
//! A read of keys in several shards can *hold* them. That reservation delays later writes of any kind.
//!
//! Reservations exist only in the memory of the leader. No result depends on them: intents keep writes apart.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;
use quorate_base::types::request::{Condition, Mutation, Write, WriteKind};
use quorate_base::types::transaction::{Prepare, Protect};
use quorate_base::types::{Key, KeyRange, RequestId};
use quorate_storage::shard::undecided::{KeyIntent, Undecided};

/// The keys that a request needs.
pub struct Claim {
    pub(super) request: RequestId,
    keys: BTreeMap<Key, KeyUse>,
    /// The ranges that it checks.
    ranges: Vec<KeyRange>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyUse {
    Change,
    Check,
    Hold,
}

impl Claim {
    /// The keys of a write. A range deletion needs only its first key, since it ends before any other that is in use.
    pub fn of_write(write: &Write) -> Claim {
        let mut claim =
            Claim::of(write.id, write.conditions().map(|(_, condition)| condition), write.operations());
        claim.ranges.extend(write.ranges().map(|(_, range)| range.clone()));
        if let WriteKind::Range { range, .. } = &write.kind {
            claim.keys.insert(range.start.clone(), KeyUse::Change);
        }
        claim
    }

    /// The range that a step protects.
    pub(super) fn of_protect(Protect { request, range, .. }: &Protect) -> Claim {
        Claim { request: *request, keys: BTreeMap::new(), ranges: vec![range.clone()] }
    }

    /// The keys of a part of a write.
    pub(super) fn of_prepare(Prepare { request, part, .. }: &Prepare) -> Claim {
        Claim::of(*request, part.conditions.iter().map(|(_, condition)| condition), &part.operations)
    }

    /// The keys of a read.
    pub(super) fn of_read(request: RequestId, keys: Vec<Key>) -> Claim {
        Claim { request, keys: keys.into_iter().map(|key| (key, KeyUse::Hold)).collect(), ranges: Vec::new() }
    }

    fn of<'c>(
        request: RequestId,
        conditions: impl Iterator<Item = &'c Condition>,
        operations: &[Mutation],
    ) -> Claim {
        let mut keys: BTreeMap<Key, KeyUse> =
            conditions.map(|it| (it.key().clone(), KeyUse::Check)).collect();
        keys.extend(operations.iter().map(|operation| (operation.key().clone(), KeyUse::Change)));
        Claim { request, keys, ranges: Vec::new() }
    }

    /// The intents that prevent this use of the keys.
    pub(super) fn rivals<'a>(&'a self, undecided: &'a Undecided) -> impl Iterator<Item = &'a KeyIntent> {
        let changed = self.keys_for(KeyUse::Change).flat_map(|key| undecided.against_change(key));
        let others = self.keys.iter().filter(|(_, usage)| **usage != KeyUse::Change);
        let in_ranges =
            self.ranges.iter().flat_map(|range| undecided.intents(range)).map(|(_, intent)| intent);
        let read = others.flat_map(|(key, _)| undecided.of_key(key)).chain(in_ranges);
        changed.chain(read.filter(|intent| intent.is_change))
    }

    fn keys_for(&self, usage: KeyUse) -> impl Iterator<Item = &Key> {
        self.keys.iter().filter(move |(_, own)| **own == usage).map(|(key, _)| key)
    }
}

/// The reserved keys of a replica. Limited by the number of requests that a node works on.
#[derive(Default)]
pub(super) struct Reservations {
    table: Mutex<Table>,
    released: watch::Sender<()>,
}

#[derive(Default)]
struct Table {
    last_number: u64,
    /// With the number of the reservation. A later one of the same request replaces it.
    keys: BTreeMap<Key, BTreeMap<RequestId, (KeyUse, u64)>>,
    /// The same for checked ranges.
    ranges: Vec<(KeyRange, RequestId, u64)>,
}

/// The keys are reserved until this is dropped, or the same request reserves them again.
pub struct Reserved {
    reservations: Arc<Reservations>,
    request: RequestId,
    keys: Vec<Key>,
    number: u64,
}

impl Reservations {
    pub(super) fn reserve(self: &Arc<Self>, claim: &Claim) -> Reserved {
        let mut table = self.table.locked();
        table.last_number += 1;
        let (request, number) = (claim.request, table.last_number);
        for (key, usage) in &claim.keys {
            table.keys.entry(key.clone()).or_default().insert(request, (*usage, number));
        }
        for range in &claim.ranges {
            table.ranges.retain(|(other, owner, _)| (other, *owner) != (range, request));
            table.ranges.push((range.clone(), request, number));
        }
        Reserved {
            reservations: Arc::clone(self),
            request,
            keys: claim.keys.keys().cloned().collect(),
            number,
        }
    }

    /// Whether no single key is reserved.
    pub(super) fn is_empty(&self) -> bool {
        self.table.locked().keys.is_empty()
    }

    /// Whether an older request has reserved one of the keys, and one of the two changes it.
    pub(super) fn has_older(&self, claim: &Claim) -> bool {
        self.any_before(claim, claim.request, |own, other| own == KeyUse::Change || other == KeyUse::Change)
            || self.has_older_in_range(claim)
    }

    /// The same where one of the two has a range with the key.
    fn has_older_in_range(&self, claim: &Claim) -> bool {
        let table = self.table.locked();
        let mut checked = table.ranges.iter().filter(|(_, request, _)| *request < claim.request);
        let is_changed_by_older = |range: &KeyRange| {
            let keys = table.keys.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
            keys.flat_map(|(_, requests)| requests.range(..claim.request))
                .any(|(_, (usage, _))| *usage == KeyUse::Change)
        };
        checked.any(|(range, ..)| claim.keys_for(KeyUse::Change).any(|key| range.contains(key)))
            || claim.ranges.iter().any(is_changed_by_older)
    }

    /// Whether a read with an id below `before` holds a key that the claim changes.
    pub(super) fn is_held(&self, claim: &Claim, before: RequestId) -> bool {
        self.any_before(claim, before, |own, other| own == KeyUse::Change && other == KeyUse::Hold)
    }

    /// Changes when keys are no longer reserved.
    pub(super) fn released(&self) -> watch::Receiver<()> {
        self.released.subscribe()
    }

    fn any_before(&self, claim: &Claim, before: RequestId, conflicts: fn(KeyUse, KeyUse) -> bool) -> bool {
        let table = self.table.locked();
        claim.keys.iter().any(|(key, own)| {
            let mut older = table.keys.get(key).into_iter().flat_map(|requests| requests.range(..before));
            older.any(|(_, (other, _))| conflicts(*own, *other))
        })
    }
}

impl Reserved {
    /// Keeps the reservation for a request that will come again from another node.
    pub(super) fn keep_for(self, time: Duration) {
        spawn(async move {
            sleep(time).await;
            drop(self);
        });
    }
}

impl Drop for Reserved {
    fn drop(&mut self) {
        let mut table = self.reservations.table.locked();
        for key in &self.keys {
            let Some(requests) = table.keys.get_mut(key) else { continue };
            if requests.get(&self.request).is_some_and(|(_, number)| *number == self.number) {
                requests.remove(&self.request);
            }
            if requests.is_empty() {
                table.keys.remove(key);
            }
        }
        table.ranges.retain(|(.., number)| *number != self.number);
        drop(table);
        self.reservations.released.send_replace(());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn claim(wall_ms: u64, usage: KeyUse) -> Claim {
        Claim {
            request: RequestId::new(wall_ms, [0; 10]),
            keys: [(Key::from("k"), usage)].into(),
            ranges: Vec::new(),
        }
    }

    #[test]
    fn a_range_is_reserved_like_checks_of_all_its_keys() {
        let scan = |wall_ms, prefix: &str| Claim {
            keys: BTreeMap::new(),
            ranges: vec![KeyRange::of_prefix(prefix.as_bytes())],
            ..claim(wall_ms, KeyUse::Check)
        };
        let reservations = Arc::<Reservations>::default();
        let scanning = reservations.reserve(&scan(5, "k"));
        let others =
            [claim(6, KeyUse::Change), claim(6, KeyUse::Check), claim(4, KeyUse::Change), scan(6, "k")];
        assert_eq!(others.map(|other| reservations.has_older(&other)), [true, false, false, false]);
        drop(scanning);
        let _changing = reservations.reserve(&claim(5, KeyUse::Change));
        assert!(!reservations.has_older(&claim(5, KeyUse::Change)));
        let others = [scan(6, "k"), scan(6, "l"), scan(4, "k")];
        assert_eq!(others.map(|other| reservations.has_older(&other)), [true, false, false]);
    }

    #[test]
    fn a_reservation_stops_younger_requests_if_one_of_them_changes_the_key() {
        let reservations = Arc::<Reservations>::default();
        let checking = reservations.reserve(&claim(5, KeyUse::Check));
        assert!(reservations.has_older(&claim(6, KeyUse::Change)));
        assert!(!reservations.has_older(&claim(6, KeyUse::Check)));
        assert!(!reservations.has_older(&claim(4, KeyUse::Change)));
        // The end of a replaced reservation releases nothing.
        let changing = reservations.reserve(&claim(5, KeyUse::Change));
        drop(checking);
        assert!(reservations.has_older(&claim(6, KeyUse::Check)));
        assert!(!reservations.has_older(&claim(5, KeyUse::Change)));
        drop(changing);
        assert!(reservations.is_empty());
    }
}
