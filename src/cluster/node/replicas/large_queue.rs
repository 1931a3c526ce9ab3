//! The order in which large writes and steps get their log entries. `expiry_brake.rs` uses it too. Pure.
//!
//! - **Equally large items keep their order of arrival.** An item that costs a tenth of the others waits for a tenth of them, so
//!   a value of 10 kB does not wait for a whole import. Later items can pass an item only until the total cost that
//!   was taken reaches its rank, so its wait is limited.
//! - **A retry gets the rank of its id's first arrival.** The time in the id does not count, since the client chooses it.
//! - **Urgent items go first, but take turns with the others.**

use std::collections::BTreeMap;

use quorate_base::types::RequestId;

/// Full: the items with the last ranks are rejected as Overloaded. Their ids keep their ranks.
const WAITING_COST_MAX: usize = 32 * 1024 * 1024;
/// Full: the id with the earliest time loses its rank.
const RANKS_MAX: usize = 16_384;

/// An item of the queue. Its properties must not change while it waits.
pub(super) trait LargeItem {
    fn request(&self) -> RequestId;

    fn cost(&self) -> usize;

    fn is_urgent(&self) -> bool;

    fn can_share_entry_with(&self, other: &Self) -> bool;
}

/// The total cost that is taken before an item has its turn; 0 for urgent ones.
type Rank = u64;

pub(super) struct LargeQueue<T> {
    /// By rank and number of arrival.
    waiting: BTreeMap<(Rank, u64), T>,
    waiting_cost: usize,
    /// The ranks of the ids that have arrived since the queue was last worked off.
    ranks: BTreeMap<RequestId, Rank>,
    arrivals: u64,
    taken_cost: u64,
    was_last_entry_urgent: bool,
}

impl<T: LargeItem> LargeQueue<T> {
    pub(super) fn new() -> Self {
        LargeQueue {
            waiting: BTreeMap::new(),
            waiting_cost: 0,
            ranks: BTreeMap::new(),
            arrivals: 0,
            taken_cost: 0,
            was_last_entry_urgent: false,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// The waiting items that can have the same request as `item`.
    pub(super) fn with_rank_of(&mut self, item: &T) -> impl Iterator<Item = &mut T> + use<'_, T> {
        let rank = self.rank_of(item);
        self.waiting.range_mut((rank, 0)..(rank + 1, 0)).map(|(_, waiting)| waiting)
    }

    /// Returns the items for which there is no room. One item always has room.
    pub(super) fn push(&mut self, item: T) -> Vec<T> {
        let rank = self.rank_of(&item);
        if !item.is_urgent() {
            self.ranks.insert(item.request(), rank);
        }
        if self.ranks.len() > RANKS_MAX {
            self.ranks.pop_first();
        }

        self.arrivals += 1;
        self.waiting_cost += item.cost();
        self.waiting.insert((rank, self.arrivals), item);

        let mut excess = Vec::new();
        while self.waiting_cost > WAITING_COST_MAX && self.waiting.len() > 1 {
            let (_, last) = self.waiting.pop_last().expect("the queue has items");
            self.waiting_cost -= last.cost();
            excess.push(last);
        }
        excess
    }

    /// Takes the next items that are ready, up to `cost_max`, but at least one.
    pub(super) fn take_entry(&mut self, cost_max: usize, is_ready: impl Fn(&T) -> bool) -> Vec<T> {
        let ready_from = |rank: Rank| self.waiting.range((rank, 0)..).filter(|(_, item)| is_ready(item));
        let skips_urgent = self.was_last_entry_urgent && ready_from(1).next().is_some();
        let mut ready = ready_from(Rank::from(skips_urgent)).peekable();
        let Some(&(_, first)) = ready.peek() else {
            return Vec::new();
        };

        let mut places = Vec::new();
        let mut cost = 0;
        for (place, item) in ready {
            let is_alike = item.is_urgent() == first.is_urgent() && item.can_share_entry_with(first);
            if !places.is_empty() && (!is_alike || cost + item.cost() > cost_max) {
                break;
            }
            places.push(*place);
            cost += item.cost();
        }

        self.was_last_entry_urgent = first.is_urgent();
        self.waiting_cost -= cost;
        self.taken_cost += cost as u64;
        let entry = places.iter().filter_map(|place| self.waiting.remove(place)).collect();
        if self.waiting.is_empty() {
            self.ranks.clear();
        }
        entry
    }

    /// Removes the items for which `keeps` returns false. Their ids keep their ranks.
    pub(super) fn retain(&mut self, mut keeps: impl FnMut(&mut T) -> bool) {
        self.waiting.retain(|_, item| keeps(item));
        self.waiting_cost = self.waiting.values().map(T::cost).sum();
    }

    pub(super) fn take_all(&mut self) -> impl Iterator<Item = T> + use<T> {
        std::mem::replace(self, LargeQueue::new()).waiting.into_values()
    }

    fn rank_of(&self, item: &T) -> Rank {
        if item.is_urgent() {
            return 0;
        }

        let ahead = (item.cost() * self.waiting.len()).min(self.waiting_cost);
        let new = self.taken_cost + ahead as u64 + 1;
        self.ranks.get(&item.request()).copied().unwrap_or(new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KIB: usize = 1024;

    /// Urgent if its name is a capital letter.
    #[derive(Clone, Copy)]
    struct Named(char, usize);

    impl LargeItem for Named {
        /// Later letters have older ids.
        fn request(&self) -> RequestId {
            RequestId::new(1_000 - self.0 as u64, [0; 10])
        }

        fn cost(&self) -> usize {
            self.1
        }

        fn is_urgent(&self) -> bool {
            self.0.is_uppercase()
        }

        fn can_share_entry_with(&self, _other: &Named) -> bool {
            true
        }
    }

    fn push(queue: &mut LargeQueue<Named>, names: &str, cost: usize) -> String {
        names.chars().flat_map(|name| queue.push(Named(name, cost))).map(|rejected| rejected.0).collect()
    }

    fn entries(queue: &mut LargeQueue<Named>, cost_max: usize) -> String {
        let next = || queue.take_entry(cost_max, |item| item.0 != 'x').iter().map(|item| item.0).collect();
        let entries = std::iter::repeat_with(next).take_while(|entry: &String| !entry.is_empty());
        entries.collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn equal_items_keep_their_order_and_a_smaller_one_passes_most_of_them() {
        let mut queue = LargeQueue::new();
        push(&mut queue, "abcdefgh", 100 * KIB);
        push(&mut queue, "s", 10 * KIB);
        push(&mut queue, "l", 1_000 * KIB);
        assert_eq!(entries(&mut queue, 210 * KIB), "asb cd ef gh l");
    }

    #[test]
    fn a_retry_has_the_rank_of_its_first_arrival() {
        let mut queue = LargeQueue::new();
        assert_eq!(push(&mut queue, "abcde", WAITING_COST_MAX / 4), "e");
        queue.retain(|item| item.0 != 'b');

        assert_eq!(push(&mut queue, "fb", WAITING_COST_MAX / 4), "f");
        assert_eq!(entries(&mut queue, 1), "a b c d");
    }

    #[test]
    fn urgent_items_take_turns_with_the_others_and_one_that_is_not_ready_holds_up_none() {
        let mut queue = LargeQueue::new();
        push(&mut queue, "xabcABCDE", 10 * KIB);
        assert_eq!(entries(&mut queue, 20 * KIB), "AB ab CD c E");
        assert!(!queue.is_empty());
    }
}
