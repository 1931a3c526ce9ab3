//! The order of requests that want the same keys, so that each of them ends.
//!
//! A request with a lower id is *older*. A request that has to wait reserves its keys, and no younger write to several
//! shards stores intents on them meanwhile. A write that has intents waits only for younger ones; if an older one is in the
//! way, it removes its intents and begins again with the same id. So no requests wait for each other in a circle, and every
//! request becomes the oldest one. No write removes the intents of another.
//!
//! A write stores no intents in its first shard: its commit checks and changes the keys there in one step of the log. So two
//! writes do not wait for each other over a key that both use only in their commits, unless one of them requires its
//! version or value. That lets many writes add to one key at once.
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
use quorate_base::types::request::{KeyCondition, Mutation, Write, WriteKind};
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

/// What a request does with a key.
#[derive(Clone, Copy, PartialEq, Eq)]
struct KeyUse {
    access: Access,
    /// The request requires the version or value of the key.
    is_exact: bool,
    /// The request uses the key only in one step of the log, and stores no intent on it.
    is_in_commit: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    Change,
    Check,
    Hold,
}

impl KeyUse {
    fn of(access: Access) -> KeyUse {
        KeyUse { access, is_exact: false, is_in_commit: false }
    }

    fn is_change(self) -> bool {
        self.access == Access::Change
    }

    /// Whether it changes the key, whatever version and value that has.
    fn is_blind_change(self) -> bool {
        self.is_change() && !self.is_exact
    }

    fn conflicts_with(self, other: KeyUse) -> bool {
        let is_shared = |usage: KeyUse| usage.is_in_commit && !usage.is_exact;
        (self.is_change() || other.is_change()) && !(is_shared(self) && is_shared(other))
    }
}

impl Claim {
    /// The keys of a write, for its first shard. A range deletion needs only its first key, since it ends before any other
    /// that is in use.
    pub fn of_write(write: &Write) -> Claim {
        let mut claim =
            Claim::of(write.id, write.conditions().map(|(_, condition)| condition), write.operations());
        claim.ranges.extend(write.ranges().map(|(_, range)| range.clone()));
        if let WriteKind::Range { range, .. } = &write.kind {
            claim.keys.insert(range.start.clone(), KeyUse::of(Access::Change));
        }
        claim
    }

    /// Notes which keys the commit uses: those in the range of the first shard. The others have intents, and keep the order
    /// of their writes here too, which saves attempts that would block each other there.
    pub fn with_commit_in(mut self, first: &KeyRange) -> Claim {
        for (key, usage) in &mut self.keys {
            usage.is_in_commit = first.contains(key);
        }
        self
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
        let keys = keys.into_iter().map(|key| (key, KeyUse::of(Access::Hold))).collect();
        Claim { request, keys, ranges: Vec::new() }
    }

    fn of<'c>(
        request: RequestId,
        conditions: impl Iterator<Item = &'c KeyCondition>,
        operations: &[Mutation],
    ) -> Claim {
        let changed =
            operations.iter().map(|operation| (operation.key().clone(), KeyUse::of(Access::Change)));
        let mut keys: BTreeMap<Key, KeyUse> = changed.collect();
        for condition in conditions {
            let usage = keys.entry(condition.key().clone()).or_insert(KeyUse::of(Access::Check));
            usage.is_exact |= condition.is_exact();
        }
        Claim { request, keys, ranges: Vec::new() }
    }

    /// The intents that prevent this use of the keys.
    pub(super) fn rivals<'a>(&'a self, undecided: &'a Undecided) -> impl Iterator<Item = &'a KeyIntent> {
        let changed = self.keys_with(KeyUse::is_change).flat_map(|key| undecided.against_change(key));
        let others = self.keys.iter().filter(|(_, usage)| !usage.is_change());
        let in_ranges =
            self.ranges.iter().flat_map(|range| undecided.intents(range)).map(|(_, intent)| intent);
        let read = others.flat_map(|(key, _)| undecided.of_key(key)).chain(in_ranges);
        changed.chain(read.filter(|intent| intent.is_change))
    }

    pub(super) fn changed_keys(&self) -> impl Iterator<Item = &Key> {
        self.keys_with(KeyUse::is_change)
    }

    /// The keys that it changes, whatever version and value they have.
    pub(super) fn blindly_changed_keys(&self) -> impl Iterator<Item = &Key> {
        self.keys_with(KeyUse::is_blind_change)
    }

    /// The keys whose version or value it requires.
    pub(super) fn exact_keys(&self) -> impl Iterator<Item = &Key> {
        self.keys_with(|usage| usage.is_exact)
    }

    fn keys_with(&self, is_wanted: fn(KeyUse) -> bool) -> impl Iterator<Item = &Key> {
        self.keys.iter().filter(move |(_, usage)| is_wanted(**usage)).map(|(key, _)| key)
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

    /// Whether an older request has reserved one of the keys, and the two uses exclude each other.
    pub(super) fn has_older(&self, claim: &Claim) -> bool {
        self.any_before(claim, claim.request, KeyUse::conflicts_with) || self.has_older_in_range(claim)
    }

    /// The same where one of the two has a range with the key.
    fn has_older_in_range(&self, claim: &Claim) -> bool {
        let table = self.table.locked();
        let mut checked = table.ranges.iter().filter(|(_, request, _)| *request < claim.request);
        let is_changed_by_older = |range: &KeyRange| {
            let keys = table.keys.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
            keys.flat_map(|(_, requests)| requests.range(..claim.request))
                .any(|(_, (usage, _))| usage.is_change())
        };
        checked.any(|(range, ..)| claim.keys_with(KeyUse::is_change).any(|key| range.contains(key)))
            || claim.ranges.iter().any(is_changed_by_older)
    }

    /// Whether a read with an id below `before` holds a key that the claim changes.
    pub(super) fn is_held(&self, claim: &Claim, before: RequestId) -> bool {
        self.any_before(claim, before, |own, other| own.is_change() && other.access == Access::Hold)
    }

    /// Whether a write has reserved one of the keys to change it, whatever version and value it has.
    pub(super) fn has_blind_change(&self, keys: &[Key]) -> bool {
        let table = self.table.locked();
        let mut uses = keys.iter().filter_map(|key| table.keys.get(key)).flat_map(BTreeMap::values);
        uses.any(|(usage, _)| usage.is_blind_change())
    }

    /// Whether a write has reserved a key in the range to change it in its commit.
    pub(super) fn has_commit_in(&self, range: &KeyRange) -> bool {
        let table = self.table.locked();
        let keys = table.keys.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
        keys.flat_map(|(_, requests)| requests.values())
            .any(|(usage, _)| usage.is_change() && usage.is_in_commit)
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

    fn claim(wall_ms: u64, access: Access) -> Claim {
        Claim {
            request: RequestId::new(wall_ms, [0; 10]),
            keys: [(Key::from("k"), KeyUse::of(access))].into(),
            ranges: Vec::new(),
        }
    }

    #[test]
    fn writes_share_a_key_of_their_commits_unless_one_requires_its_version() {
        let in_commit = |wall_ms, access| claim(wall_ms, access).with_commit_in(&KeyRange::ALL);
        let exact = |wall_ms, access| {
            let mut claim = in_commit(wall_ms, access);
            claim.keys.values_mut().for_each(|usage| usage.is_exact = true);
            claim
        };
        let other_uses = |wall_ms| {
            let range =
                Claim { keys: BTreeMap::new(), ranges: vec![KeyRange::ALL], ..exact(wall_ms, Access::Check) };
            let intents = [Access::Change, Access::Check, Access::Hold].map(|access| claim(wall_ms, access));
            [exact(wall_ms, Access::Change), exact(wall_ms, Access::Check), range].into_iter().chain(intents)
        };

        let reservations = Arc::<Reservations>::default();
        let _adding = reservations.reserve(&in_commit(5, Access::Change));
        assert!(!reservations.has_older(&in_commit(6, Access::Change)));
        assert!(!reservations.has_older(&in_commit(6, Access::Check)));
        assert!(other_uses(6).all(|younger| reservations.has_older(&younger)));
        for older in other_uses(4) {
            let _reserved = reservations.reserve(&older);
            assert!(reservations.has_older(&in_commit(6, Access::Change)));
        }
    }

    #[test]
    fn a_range_is_reserved_like_checks_of_all_its_keys() {
        let scan = |wall_ms, prefix: &str| Claim {
            keys: BTreeMap::new(),
            ranges: vec![KeyRange::of_prefix(prefix.as_bytes())],
            ..claim(wall_ms, Access::Check)
        };
        let reservations = Arc::<Reservations>::default();
        let scanning = reservations.reserve(&scan(5, "k"));
        let others =
            [claim(6, Access::Change), claim(6, Access::Check), claim(4, Access::Change), scan(6, "k")];
        assert_eq!(others.map(|other| reservations.has_older(&other)), [true, false, false, false]);
        drop(scanning);
        let _changing = reservations.reserve(&claim(5, Access::Change));
        assert!(!reservations.has_older(&claim(5, Access::Change)));
        let others = [scan(6, "k"), scan(6, "l"), scan(4, "k")];
        assert_eq!(others.map(|other| reservations.has_older(&other)), [true, false, false]);
    }

    #[test]
    fn a_reservation_stops_younger_requests_if_one_of_them_changes_the_key() {
        let reservations = Arc::<Reservations>::default();
        let checking = reservations.reserve(&claim(5, Access::Check));
        assert!(reservations.has_older(&claim(6, Access::Change)));
        assert!(!reservations.has_older(&claim(6, Access::Check)));
        assert!(!reservations.has_older(&claim(4, Access::Change)));
        // The end of a replaced reservation releases nothing.
        let changing = reservations.reserve(&claim(5, Access::Change));
        drop(checking);
        assert!(reservations.has_older(&claim(6, Access::Check)));
        assert!(!reservations.has_older(&claim(5, Access::Change)));
        drop(changing);
        assert!(reservations.is_empty());
    }
}
