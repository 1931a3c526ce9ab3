//! A configuration of the search: the calls placed so far and the resulting state of the keys. Pure.
//!
//! Placing a call and removing it are exact opposites, so that a search can use one configuration for many
//! orders.
//!
//! Looking ahead: each version is created once. Therefore a call may not change a key while another call must
//! still read the current version and no remaining write can restore it. Without this rule, the search would
//! spend a long time on orders that cannot be completed.

use crate::linear::call::{Call, Effect, Need};
use crate::linear::links::Links;
use crate::linear::part::{Maker, Part};
use crate::observed::Moment;

/// The state of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Held {
    Absent,
    Known {
        value: u32,
        /// [`UNSEEN`]: a version that no answer mentions.
        slot: u32,
    },
    /// Written by a call whose version is not determined yet.
    Open {
        value: u32,
        /// The call, if it wrote several keys, because they get the same version. Otherwise [`ALONE`].
        writer: u32,
    },
}

const UNSEEN: u32 = u32::MAX;
const ALONE: u32 = u32::MAX;

/// Why a call cannot be placed next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Blocked {
    /// The state of a key does not meet a requirement.
    Unmet { key: usize, need: Need, held: Held },
    /// The answer reported `counted` keys, but `there` exist.
    Miscounted { counted: u32, there: u32 },
    /// The call would overwrite a version that other calls must still read.
    Overwrites { key: usize, held: Held },
}

/// Whether a key meets a requirement.
enum Meets {
    Yes,
    /// Only if its undetermined version is this slot.
    AsVersion(u32),
    No,
}

/// The state needed to remove a call again.
#[derive(Debug, Clone, Copy)]
pub(super) struct UndoPoint {
    changes: usize,
    returned: usize,
    fingerprint: u128,
}

pub(super) struct Configuration<'p> {
    part: &'p Part,
    held: Vec<Held>,
    placed: Vec<bool>,
    required: Links,
    optional: Links,
    /// Number of the part's returns, in their order, that are placed.
    returned: usize,
    /// For each slot, the number of remaining calls that require it: without optional calls, and all.
    needed: Vec<(u32, u32)>,
    /// For each key, the number of remaining calls that require its absence (without optional calls), and of
    /// those that may delete it.
    absences: Vec<(u32, u32)>,
    changes: Vec<(usize, Held)>,
    fingerprint: u128,
}

impl<'p> Configuration<'p> {
    pub(super) fn new(part: &'p Part) -> Configuration<'p> {
        let keys = part.names.keys.len();
        let mut configuration = Configuration {
            part,
            held: vec![Held::Absent; keys],
            placed: vec![false; part.calls.len()],
            required: Links::of(part.calls.iter().map(|call| !call.is_optional)),
            optional: Links::of(part.calls.iter().map(|call| call.is_optional)),
            returned: 0,
            needed: vec![(0, 0); part.names.slots.len()],
            absences: vec![(0, 0); keys],
            changes: Vec::new(),
            fingerprint: 0,
        };
        for call in &part.calls {
            configuration.expect(call);
        }
        configuration
    }

    /// Whether all calls that are not optional are placed.
    pub(super) fn is_complete(&self) -> bool {
        self.returned == self.part.returns.len()
    }

    /// Number of the part's returns, in their order, that are placed.
    pub(super) fn returned(&self) -> usize {
        self.returned
    }

    pub(super) fn is_placed(&self, number: usize) -> bool {
        self.placed[number]
    }

    /// The call that must be placed before any call that started after its end.
    pub(super) fn first_return(&self) -> usize {
        self.part.returns[self.returned]
    }

    /// Calls that started after this moment cannot be next.
    pub(super) fn horizon(&self) -> Moment {
        let next = self.part.returns.get(self.returned);
        next.map_or(Moment(u64::MAX), |number| self.part.calls[*number].ended)
    }

    /// Remaining calls that are not optional, by start time.
    pub(super) fn required(&self) -> impl Iterator<Item = usize> {
        self.required.iter()
    }

    /// Remaining optional calls, by start time.
    pub(super) fn optional(&self) -> impl Iterator<Item = usize> {
        self.optional.iter()
    }

    /// A hash of the placed calls and of the state of the keys that can still make a difference. Two
    /// different configurations have the same hash with a probability of 2^-128.
    pub(super) fn fingerprint(&self) -> u128 {
        self.fingerprint
    }

    /// Whether the call is a read whose requirements are met. Placing it immediately excludes no order.
    pub(super) fn is_settled_read(&self, number: usize) -> bool {
        let call = &self.part.calls[number];
        call.effects.is_empty()
            && call.range_delete.is_none()
            && call.needs.iter().all(|(key, need)| matches!(self.meets(*key, *need), Meets::Yes))
            && self.counts(call)
    }

    /// Whether all requirements can be met. Undetermined versions may still become the required ones.
    pub(super) fn fits(&self, number: usize) -> bool {
        let call = &self.part.calls[number];
        let mut needs = call.needs.iter();
        needs.all(|(key, need)| !matches!(self.meets(*key, *need), Meets::No)) && self.counts(call)
    }

    /// Requirements that are not met, or only with a certain choice for an undetermined version.
    pub(super) fn unsettled(&self, call: &'p Call) -> impl Iterator<Item = (usize, Need)> {
        let needs = call.needs.iter().copied();
        needs.filter(|(key, need)| !matches!(self.meets(*key, *need), Meets::Yes))
    }

    /// Whether as many keys exist as the call counted.
    pub(super) fn counts(&self, call: &Call) -> bool {
        call.count.as_ref().is_none_or(|count| self.there(&count.keys) == count.count)
    }

    /// How many of the keys exist.
    pub(super) fn there(&self, keys: &[usize]) -> u32 {
        keys.iter().filter(|key| self.held[**key] != Held::Absent).count() as u32
    }

    /// Places a call. `cleared` is the number of keys that a range delete with an unknown outcome removes. An
    /// error changes nothing.
    pub(super) fn place(&mut self, number: usize, cleared: u32) -> Result<UndoPoint, Blocked> {
        let part = self.part;
        let call = &part.calls[number];
        let mark =
            UndoPoint { changes: self.changes.len(), returned: self.returned, fingerprint: self.fingerprint };
        if let Err(blocked) = self.settle(call) {
            self.undo(mark);
            return Err(blocked);
        }
        for key in &part.touches[number] {
            self.toggle(*key);
        }
        self.met(call);
        self.placed[number] = true;
        let changed = self.change(number, cleared);
        for key in &part.touches[number] {
            self.toggle(*key);
        }
        if let Err(blocked) = changed {
            self.placed[number] = false;
            self.expect(call);
            self.undo(mark);
            return Err(blocked);
        }
        self.links(number).remove(number);
        while !self.is_complete() && self.placed[self.first_return()] {
            self.returned += 1;
        }
        self.fingerprint ^= mix(number as u64, 0, PLACED);
        Ok(mark)
    }

    /// Removes the call that was placed last.
    pub(super) fn take_back(&mut self, number: usize, mark: UndoPoint) {
        self.links(number).put_back(number);
        self.placed[number] = false;
        self.expect(&self.part.calls[number]);
        self.undo(mark);
    }

    fn links(&mut self, number: usize) -> &mut Links {
        if self.part.calls[number].is_optional { &mut self.optional } else { &mut self.required }
    }

    fn undo(&mut self, mark: UndoPoint) {
        for (key, held) in self.changes.drain(mark.changes..).rev() {
            self.held[key] = held;
        }
        self.returned = mark.returned;
        self.fingerprint = mark.fingerprint;
    }

    fn meets(&self, key: usize, need: Need) -> Meets {
        let yes_if = |yes: bool| if yes { Meets::Yes } else { Meets::No };
        match self.held[key] {
            Held::Absent => yes_if(need == Need::Absent),
            Held::Known { value, slot } => {
                let is_version = need.slot().is_none_or(|needed| needed == slot);
                yes_if(is_version && need.allows_value(value))
            }
            Held::Open { value, .. } if !need.allows_value(value) => Meets::No,
            Held::Open { .. } => match need.slot() {
                None => Meets::Yes,
                // Another write reported this version as its own, so it cannot be this one.
                Some(slot) if self.part.is_unattributed(slot) => Meets::AsVersion(slot),
                Some(_) => Meets::No,
            },
        }
    }

    /// Checks the requirements of a call and determines versions that its answer reveals.
    fn settle(&mut self, call: &Call) -> Result<(), Blocked> {
        for (key, need) in &call.needs {
            let (key, need) = (*key, *need);
            let held = self.held[key];
            match self.meets(key, need) {
                Meets::Yes => {}
                Meets::AsVersion(slot) if self.name_version(key, slot) => {}
                Meets::AsVersion(_) | Meets::No => return Err(Blocked::Unmet { key, need, held }),
            }
        }
        match &call.count {
            Some(count) if !self.counts(call) => {
                Err(Blocked::Miscounted { counted: count.count, there: self.there(&count.keys) })
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Determines the version of a key. Returns false if this is impossible because another key of the same
    /// write would get a version that a different write reported.
    fn name_version(&mut self, key: usize, slot: u32) -> bool {
        let Held::Open { value, writer } = self.held[key] else {
            unreachable!("only an undetermined version can be determined");
        };
        if writer == ALONE {
            self.set(key, Held::Known { value, slot });
            return true;
        }
        let part = self.part;
        let version = part.names.slots[slot as usize];
        for (other, _) in &part.calls[writer as usize].effects {
            let Held::Open { value, writer: by } = self.held[*other] else {
                continue;
            };
            if by != writer {
                continue;
            }
            let slot = part.slot_of(*other, version).unwrap_or(UNSEEN);
            if slot != UNSEEN && !part.is_unattributed(slot) {
                return false;
            }
            self.set(*other, Held::Known { value, slot });
        }
        true
    }

    fn change(&mut self, number: usize, cleared: u32) -> Result<(), Blocked> {
        let part = self.part;
        let call = &part.calls[number];
        let alone = call.effects.len() == 1 || !call.is_optional;
        for (key, effect) in &call.effects {
            let held = match *effect {
                Effect::Delete => Held::Absent,
                Effect::Put { value, slot: Some(slot) } => Held::Known { value, slot },
                Effect::Put { value, slot: None } => {
                    Held::Open { value, writer: if alone { ALONE } else { number as u32 } }
                }
            };
            self.replace(*key, held)?;
        }
        let range_delete = call.range_delete.iter().flat_map(|range_delete| &range_delete.keys);
        let there = range_delete.filter(|key| self.held[**key] != Held::Absent);
        let cleared: Vec<usize> = there.take(cleared as usize).copied().collect();
        cleared.into_iter().try_for_each(|key| self.replace(key, Held::Absent))
    }

    /// Changes a key unless a call must still read its current state. The caller has removed the key from the
    /// fingerprint.
    fn replace(&mut self, key: usize, new: Held) -> Result<(), Blocked> {
        let held = self.held[key];
        if held == new {
            return Ok(());
        }
        if self.is_still_to_be_seen(key) {
            return Err(Blocked::Overwrites { key, held });
        }
        self.changes.push((key, held));
        self.held[key] = new;
        Ok(())
    }

    /// Remaining calls, except `other` and optional ones, whose requirement the key meets now.
    pub(super) fn readers(&self, key: usize, other: usize) -> Vec<usize> {
        let sees = |number: &usize| {
            let needs = &self.part.calls[*number].needs;
            *number != other
                && needs.iter().any(|(at, need)| *at == key && matches!(self.meets(key, *need), Meets::Yes))
        };
        self.required().filter(sees).collect()
    }

    /// Whether a remaining call requires the current state of the key and no remaining call can restore it.
    fn is_still_to_be_seen(&self, key: usize) -> bool {
        match self.held[key] {
            Held::Absent => self.absences[key].0 > 0 && self.absences[key].1 == 0,
            Held::Known { slot: UNSEEN, .. } => false,
            Held::Open { value, .. } => {
                let versions = self.part.unattributed.get(&(key, value)).into_iter().flatten();
                let is_needed = |slot: &u32| self.needed[*slot as usize].0 > 0;
                versions.copied().any(|slot| is_needed(&slot)) && !self.may_come_back(key, value)
            }
            Held::Known { value, slot } => {
                self.needed[slot as usize].0 > 0
                    && match self.part.makers[slot as usize] {
                        Maker::One(_) => true,
                        Maker::Several => false,
                        Maker::NotReported => !self.may_come_back(key, value),
                    }
            }
        }
    }

    /// Whether a remaining optional call writes this value to the key.
    fn may_come_back(&self, key: usize, written: u32) -> bool {
        let alone = self.part.optional_on[key].iter();
        let mut writers = alone.chain(&self.part.optional_wide);
        writers.any(|number| {
            let mut effects = self.part.calls[*number].effects.iter();
            !self.placed[*number]
                && effects.any(|(at, effect)| {
                    *at == key && matches!(effect, Effect::Put { value, .. } if *value == written)
                })
        })
    }

    /// Adds the requirements of a remaining call to the totals.
    fn expect(&mut self, call: &Call) {
        self.tally(call, |count| *count += 1);
    }

    /// Removes the requirements of a placed call from the totals.
    fn met(&mut self, call: &Call) {
        self.tally(call, |count| *count -= 1);
    }

    fn tally(&mut self, call: &Call, step: impl Fn(&mut u32)) {
        for (key, need) in &call.needs {
            if let Some(slot) = need.slot() {
                let (required, all) = &mut self.needed[slot as usize];
                step(all);
                if !call.is_optional {
                    step(required);
                }
            }
            if *need == Need::Absent && !call.is_optional {
                step(&mut self.absences[*key].0);
            }
        }
        for (key, effect) in &call.effects {
            if *effect == Effect::Delete {
                step(&mut self.absences[*key].1);
            }
        }
        for key in call.range_delete.iter().flat_map(|range_delete| &range_delete.keys) {
            step(&mut self.absences[*key].1);
        }
    }

    fn set(&mut self, key: usize, held: Held) {
        self.toggle(key);
        self.changes.push((key, self.held[key]));
        self.held[key] = held;
        self.toggle(key);
    }

    /// Adds the key to the fingerprint or removes it. All versions that no remaining call requires count as
    /// equal.
    fn toggle(&mut self, key: usize) {
        let value_of = |value: u32| {
            if self.part.values_matter[key] { u64::from(value) + 1 } else { 0 }
        };
        let hash = match self.held[key] {
            Held::Absent => return,
            Held::Known { value, slot } if slot == UNSEEN || self.needed[slot as usize].1 == 0 => {
                mix(key as u64, value_of(value), PASSED)
            }
            Held::Known { slot, .. } => mix(key as u64, u64::from(slot), KNOWN),
            Held::Open { value, writer } => mix(key as u64, u64::from(value) << 32 | u64::from(writer), OPEN),
        };
        self.fingerprint ^= hash;
    }
}

const PLACED: u64 = 1;
const PASSED: u64 = 2;
const KNOWN: u64 = 3;
const OPEN: u64 = 4;

/// Hashes three numbers.
fn mix(first: u64, second: u64, third: u64) -> u128 {
    let half = |salt: u64| {
        [first, second, third].into_iter().fold(salt, |bits, number| {
            let mut bits = (bits ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
            bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            bits ^ (bits >> 31)
        })
    };
    u128::from(half(0x1f83_d9ab_fb41_bd6b)) << 64 | u128::from(half(0x5be0_cd19_137e_2179))
}
