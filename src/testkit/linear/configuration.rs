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
use crate::linear::part::{Creator, Part};
use crate::observed::Moment;

/// The state of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeyState {
    Absent,
    Known {
        value: u32,
        /// [`UNSEEN`]: a version that no answer mentions.
        slot: u32,
    },
    /// Written by a call whose version is not determined yet.
    Undetermined {
        value: u32,
        /// The call, if it wrote several keys, because they get the same version. Otherwise [`SINGLE_KEY`].
        writer: u32,
    },
}

const UNSEEN: u32 = u32::MAX;
const SINGLE_KEY: u32 = u32::MAX;

/// Why a call cannot be placed next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Blocked {
    /// The state of a key does not meet a requirement.
    Unmet { key: usize, need: Need, state: KeyState },
    /// The answer reported `counted` keys, but `existing` exist.
    Miscounted { counted: u32, existing: u32 },
    /// The call would overwrite a version that other calls must still read.
    Overwrites { key: usize, state: KeyState },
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
    undo_log_len: usize,
    returned: usize,
    fingerprint: u128,
}

/// How many remaining calls require one version of a key.
#[derive(Clone, Copy, Default)]
struct SlotReaders {
    /// Without optional calls.
    required: u32,
    all: u32,
}

/// How many remaining calls depend on the absence of a key, or can cause it.
#[derive(Clone, Copy, Default)]
struct AbsenceTotals {
    /// Calls that require the key to be absent, without optional calls.
    readers: u32,
    /// Calls that may delete the key.
    deleters: u32,
}

/// A prefix of an order. The calls that are not placed yet are the *remaining* calls.
pub(super) struct Configuration<'p> {
    part: &'p Part,
    /// The state of each key.
    states: Vec<KeyState>,
    placed: Vec<bool>,
    required: Links,
    optional: Links,
    /// Length of the longest prefix of `Part::returns` whose calls are all placed.
    returned: usize,
    /// By slot.
    slot_readers: Vec<SlotReaders>,
    /// By key.
    absences: Vec<AbsenceTotals>,
    /// The key and its previous state, for each change.
    undo_log: Vec<(usize, KeyState)>,
    fingerprint: u128,
}

impl<'p> Configuration<'p> {
    pub(super) fn new(part: &'p Part) -> Configuration<'p> {
        let keys = part.names.keys.len();
        let mut configuration = Configuration {
            part,
            states: vec![KeyState::Absent; keys],
            placed: vec![false; part.calls.len()],
            required: Links::of(part.calls.iter().map(|call| !call.is_optional)),
            optional: Links::of(part.calls.iter().map(|call| call.is_optional)),
            returned: 0,
            slot_readers: vec![SlotReaders::default(); part.names.slots.len()],
            absences: vec![AbsenceTotals::default(); keys],
            undo_log: Vec::new(),
            fingerprint: 0,
        };
        for call in &part.calls {
            configuration.add_to_totals(call);
        }
        configuration
    }

    /// Whether all calls that are not optional are placed.
    pub(super) fn is_complete(&self) -> bool {
        self.returned == self.part.returns.len()
    }

    /// Length of the longest prefix of `Part::returns` whose calls are all placed.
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

    /// Remaining calls that are not optional and started early enough to be next, by start time.
    pub(super) fn current(&self) -> impl Iterator<Item = usize> {
        let horizon = self.horizon();
        self.required().take_while(move |number| self.part.calls[*number].began <= horizon)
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
            && self.count_matches(call)
    }

    /// Whether all requirements can be met. Undetermined versions may still become the required ones.
    pub(super) fn fits(&self, number: usize) -> bool {
        let call = &self.part.calls[number];
        let mut needs = call.needs.iter();
        needs.all(|(key, need)| !matches!(self.meets(*key, *need), Meets::No)) && self.count_matches(call)
    }

    /// Requirements that are not met, or only with a certain choice for an undetermined version.
    pub(super) fn unsettled(&self, call: &'p Call) -> impl Iterator<Item = (usize, Need)> {
        let needs = call.needs.iter().copied();
        needs.filter(|(key, need)| !matches!(self.meets(*key, *need), Meets::Yes))
    }

    /// Whether as many keys exist as the call counted.
    pub(super) fn count_matches(&self, call: &Call) -> bool {
        call.count.as_ref().is_none_or(|count| self.count_existing(&count.keys) == count.count)
    }

    /// How many of the keys exist.
    pub(super) fn count_existing(&self, keys: &[usize]) -> u32 {
        keys.iter().filter(|key| self.states[**key] != KeyState::Absent).count() as u32
    }

    /// Places a call. `cleared` is the number of keys that a range delete with an unknown outcome removes. An
    /// error changes nothing.
    pub(super) fn place(&mut self, number: usize, cleared: u32) -> Result<UndoPoint, Blocked> {
        let part = self.part;
        let call = &part.calls[number];
        let undo_point = UndoPoint {
            undo_log_len: self.undo_log.len(),
            returned: self.returned,
            fingerprint: self.fingerprint,
        };

        if let Err(blocked) = self.check_needs(call) {
            self.undo(undo_point);
            return Err(blocked);
        }

        // The hash of a key depends on its state and on the totals. So the keys leave the fingerprint while
        // both change.
        for key in &part.touches[number] {
            self.toggle_fingerprint(*key);
        }
        self.remove_from_totals(call);
        self.placed[number] = true;
        let changed = self.apply_effects(number, cleared);
        for key in &part.touches[number] {
            self.toggle_fingerprint(*key);
        }

        if let Err(blocked) = changed {
            self.placed[number] = false;
            self.add_to_totals(call);
            self.undo(undo_point);
            return Err(blocked);
        }

        self.links(number).remove(number);
        while !self.is_complete() && self.placed[self.first_return()] {
            self.returned += 1;
        }
        self.fingerprint ^= mix(number as u64, 0, PLACED);
        Ok(undo_point)
    }

    /// Removes the call that was placed last.
    pub(super) fn take_back(&mut self, number: usize, undo_point: UndoPoint) {
        self.links(number).put_back(number);
        self.placed[number] = false;
        self.add_to_totals(&self.part.calls[number]);
        self.undo(undo_point);
    }

    fn links(&mut self, number: usize) -> &mut Links {
        if self.part.calls[number].is_optional { &mut self.optional } else { &mut self.required }
    }

    fn undo(&mut self, undo_point: UndoPoint) {
        for (key, state) in self.undo_log.drain(undo_point.undo_log_len..).rev() {
            self.states[key] = state;
        }
        self.returned = undo_point.returned;
        self.fingerprint = undo_point.fingerprint;
    }

    fn meets(&self, key: usize, need: Need) -> Meets {
        let yes_if = |yes: bool| if yes { Meets::Yes } else { Meets::No };
        match self.states[key] {
            KeyState::Absent => yes_if(need == Need::Absent),
            KeyState::Known { value, slot } => {
                let is_version = need.slot().is_none_or(|needed| needed == slot);
                yes_if(is_version && need.allows_value(value))
            }
            KeyState::Undetermined { value, .. } if !need.allows_value(value) => Meets::No,
            KeyState::Undetermined { .. } => match need.slot() {
                None => Meets::Yes,
                // Another write reported this version as its own, so it cannot be this one.
                Some(slot) if self.part.is_unattributed(slot) => Meets::AsVersion(slot),
                Some(_) => Meets::No,
            },
        }
    }

    /// Checks the requirements of a call and determines versions that its answer reveals.
    fn check_needs(&mut self, call: &Call) -> Result<(), Blocked> {
        for &(key, need) in &call.needs {
            let state = self.states[key];
            let is_met = match self.meets(key, need) {
                Meets::Yes => true,
                Meets::AsVersion(slot) => self.determine_version(key, slot),
                Meets::No => false,
            };
            if !is_met {
                return Err(Blocked::Unmet { key, need, state });
            }
        }

        if let Some(count) = &call.count
            && !self.count_matches(call)
        {
            return Err(Blocked::Miscounted {
                counted: count.count,
                existing: self.count_existing(&count.keys),
            });
        }
        Ok(())
    }

    /// Determines the version of a key. Returns false if this is impossible because another key of the same
    /// write would get a version that a different write reported.
    fn determine_version(&mut self, key: usize, slot: u32) -> bool {
        let KeyState::Undetermined { value, writer } = self.states[key] else {
            unreachable!("only an undetermined version can be determined");
        };
        if writer == SINGLE_KEY {
            self.set(key, KeyState::Known { value, slot });
            return true;
        }

        // All keys of one write have the same version.
        let part = self.part;
        let version = part.names.slots[slot as usize];
        for (other, _) in &part.calls[writer as usize].effects {
            let KeyState::Undetermined { value, writer: other_writer } = self.states[*other] else {
                continue;
            };
            if other_writer != writer {
                continue;
            }

            let slot = part.slot_of(*other, version).unwrap_or(UNSEEN);
            if slot != UNSEEN && !part.is_unattributed(slot) {
                return false;
            }
            self.set(*other, KeyState::Known { value, slot });
        }
        true
    }

    fn apply_effects(&mut self, number: usize, cleared: u32) -> Result<(), Blocked> {
        let part = self.part;
        let call = &part.calls[number];
        let writer = if call.effects.len() == 1 || !call.is_optional { SINGLE_KEY } else { number as u32 };

        for (key, effect) in &call.effects {
            let state = match *effect {
                Effect::Delete => KeyState::Absent,
                Effect::Put { value, slot: Some(slot) } => KeyState::Known { value, slot },
                Effect::Put { value, slot: None } => KeyState::Undetermined { value, writer },
            };
            self.replace(*key, state)?;
        }

        let in_range = call.range_delete.iter().flat_map(|range_delete| &range_delete.keys);
        let existing = in_range.filter(|key| self.states[**key] != KeyState::Absent);
        let cleared: Vec<usize> = existing.take(cleared as usize).copied().collect();
        for key in cleared {
            self.replace(key, KeyState::Absent)?;
        }
        Ok(())
    }

    /// Changes a key unless a call must still read its current state. The caller has removed the key from the
    /// fingerprint.
    fn replace(&mut self, key: usize, new: KeyState) -> Result<(), Blocked> {
        let state = self.states[key];
        if state == new {
            return Ok(());
        }
        if self.must_still_be_read(key) {
            return Err(Blocked::Overwrites { key, state });
        }

        self.undo_log.push((key, state));
        self.states[key] = new;
        Ok(())
    }

    /// Remaining calls whose requirement the key meets now, without optional calls and the call `except`.
    pub(super) fn readers(&self, key: usize, except: usize) -> Vec<usize> {
        let is_met = |(at, need): &(usize, Need)| *at == key && matches!(self.meets(key, *need), Meets::Yes);
        let others = self.required().filter(|number| *number != except);
        others.filter(|number| self.part.calls[*number].needs.iter().any(is_met)).collect()
    }

    /// Whether a remaining call requires the current state of the key and no remaining call can restore it.
    fn must_still_be_read(&self, key: usize) -> bool {
        let is_needed = |slot: u32| self.slot_readers[slot as usize].required > 0;

        match self.states[key] {
            KeyState::Absent => self.absences[key].readers > 0 && self.absences[key].deleters == 0,
            KeyState::Undetermined { value, .. } => {
                let slots = self.part.unattributed.get(&(key, value)).into_iter().flatten();
                slots.copied().any(is_needed) && !self.may_be_written_again(key, value)
            }
            KeyState::Known { slot, .. } if slot == UNSEEN || !is_needed(slot) => false,
            KeyState::Known { value, slot } => match self.part.creators[slot as usize] {
                Creator::One(_) => true,
                Creator::Several => false,
                Creator::NotReported => !self.may_be_written_again(key, value),
            },
        }
    }

    /// Whether a remaining optional call writes this value to the key.
    fn may_be_written_again(&self, key: usize, written: u32) -> bool {
        let writers = self.part.optional_on[key].iter().chain(&self.part.optional_multi_key);
        let remaining = writers.filter(|number| !self.placed[**number]);
        let mut effects = remaining.flat_map(|number| &self.part.calls[*number].effects);
        effects.any(|(at, effect)| {
            *at == key && matches!(effect, Effect::Put { value, .. } if *value == written)
        })
    }

    /// Adds the requirements of a remaining call to the totals.
    fn add_to_totals(&mut self, call: &Call) {
        self.update_totals(call, |count| *count += 1);
    }

    /// Removes the requirements of a placed call from the totals.
    fn remove_from_totals(&mut self, call: &Call) {
        self.update_totals(call, |count| *count -= 1);
    }

    fn update_totals(&mut self, call: &Call, step: impl Fn(&mut u32)) {
        for (key, need) in &call.needs {
            if let Some(slot) = need.slot() {
                let readers = &mut self.slot_readers[slot as usize];
                step(&mut readers.all);
                if !call.is_optional {
                    step(&mut readers.required);
                }
            }
            if *need == Need::Absent && !call.is_optional {
                step(&mut self.absences[*key].readers);
            }
        }

        for (key, effect) in &call.effects {
            if *effect == Effect::Delete {
                step(&mut self.absences[*key].deleters);
            }
        }
        for key in call.range_delete.iter().flat_map(|range_delete| &range_delete.keys) {
            step(&mut self.absences[*key].deleters);
        }
    }

    fn set(&mut self, key: usize, state: KeyState) {
        self.toggle_fingerprint(key);
        self.undo_log.push((key, self.states[key]));
        self.states[key] = state;
        self.toggle_fingerprint(key);
    }

    /// Adds the key to the fingerprint or removes it. All versions that no remaining call requires count as
    /// equal.
    fn toggle_fingerprint(&mut self, key: usize) {
        let value_of = |value: u32| {
            if self.part.values_matter[key] { u64::from(value) + 1 } else { 0 }
        };

        let hash = match self.states[key] {
            KeyState::Absent => return,
            KeyState::Known { value, slot }
                if slot == UNSEEN || self.slot_readers[slot as usize].all == 0 =>
            {
                mix(key as u64, value_of(value), UNNEEDED)
            }
            KeyState::Known { slot, .. } => mix(key as u64, u64::from(slot), KNOWN),
            KeyState::Undetermined { value, writer } => {
                mix(key as u64, u64::from(value) << 32 | u64::from(writer), UNDETERMINED)
            }
        };
        self.fingerprint ^= hash;
    }
}

// Tags that give the different kinds of entries in a fingerprint different hashes.
const PLACED: u64 = 1;
const UNNEEDED: u64 = 2;
const KNOWN: u64 = 3;
const UNDETERMINED: u64 = 4;

/// Hashes three numbers. Each half of the result applies the SplitMix64 function, with its own salt.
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
