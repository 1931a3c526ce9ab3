//! Decides about which intents `recovery.rs` asks. Pure.
//!
//! Under overload all intents are old, although their coordinators still work on them. A question costs more than a step, so
//! asking about each one would slow the steps further, until no write ends. So a search begins with a few questions, and
//! asks more only for each answer that shows an *abandoned* attempt: one that no coordinator will finish.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::injected::is_injected;
use quorate_base::types::ShardId;
use quorate_base::types::transaction::Attempt;

/// The questions with which a search begins, and the further ones for each abandoned attempt.
const QUESTIONS_AT_ONCE: usize = 8;
/// The questions of one search. The next one continues.
const QUESTIONS_MAX: usize = 256;

/// The attempts with intents in the shards that this node leads.
#[derive(Default)]
pub(super) struct Inquiries {
    search_number: u64,
    known: BTreeMap<Attempt, Known>,
    /// The attempts about which the present search may still ask, the most urgent first.
    waiting: Vec<Attempt>,
    asked: usize,
}

#[derive(Clone, Copy)]
struct Known {
    /// The search that has first met the attempt, or has last asked about it.
    since: u64,
    has_failed: bool,
}

impl Inquiries {
    /// Begins a search that has met these attempts. Returns its first questions. An attempt must have been met twice.
    pub(super) fn begin_search(&mut self, met: &BTreeSet<Attempt>) -> Vec<Attempt> {
        self.search_number += 1;
        self.asked = 0;
        self.known.retain(|attempt, _| met.contains(attempt));
        self.waiting = self.in_order();
        for attempt in met {
            self.known.entry(*attempt).or_insert(Known { since: self.search_number, has_failed: false });
        }

        if is_injected("each-intent-asked-about") {
            return self.take(QUESTIONS_MAX, |_, _| true);
        }
        // Questions to a shard without a majority fail each time, and must not displace the others.
        let failed = self.take(QUESTIONS_AT_ONCE, |_, known| known.has_failed);
        [failed, self.take(QUESTIONS_AT_ONCE, |_, known| !known.has_failed)].concat()
    }

    /// Returns further questions, first those about the same coordinator.
    pub(super) fn found_abandoned(&mut self, abandoned: Attempt) -> Vec<Attempt> {
        let mut more =
            self.take(QUESTIONS_AT_ONCE, |attempt, _| coordinator(attempt) == coordinator(abandoned));
        more.extend(self.take(QUESTIONS_AT_ONCE - more.len(), |_, _| true));
        more
    }

    /// Until this call, a question counts as failed.
    pub(super) fn record_answer(&mut self, attempt: Attempt) {
        if let Some(known) = self.known.get_mut(&attempt) {
            known.has_failed = false;
        }
    }

    /// The coordinators take turns. Each one begins with the attempt that has waited longest for a question.
    fn in_order(&self) -> Vec<Attempt> {
        let mut by_age: Vec<(u64, Attempt)> =
            self.known.iter().map(|(attempt, it)| (it.since, *attempt)).collect();
        by_age.sort_unstable();

        let mut counts: BTreeMap<(ShardId, u64), usize> = BTreeMap::new();
        let mut ranked = Vec::new();
        for (since, attempt) in by_age {
            let rank = counts.entry(coordinator(attempt)).or_default();
            ranked.push((*rank, since, attempt));
            *rank += 1;
        }
        ranked.sort_unstable();
        ranked.into_iter().map(|(_, _, attempt)| attempt).collect()
    }

    fn take(&mut self, count: usize, is_wanted: impl Fn(Attempt, Known) -> bool) -> Vec<Attempt> {
        let count = count.min(QUESTIONS_MAX - self.asked);
        let wanted = self.waiting.extract_if(.., |attempt| is_wanted(*attempt, self.known[attempt]));
        let taken: Vec<Attempt> = wanted.take(count).collect();

        self.asked += taken.len();
        for attempt in &taken {
            self.known.insert(*attempt, Known { since: self.search_number, has_failed: true });
        }
        taken
    }
}

fn coordinator(attempt: Attempt) -> (ShardId, u64) {
    (attempt.shard, attempt.term)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attempts(shard: u64, count: u64) -> impl Iterator<Item = Attempt> {
        (1..=count).map(move |number| Attempt { shard: ShardId(shard), term: 1, number })
    }

    /// Runs a search in which s1 is working, s2 does not answer, and s3 has lost its coordinator. Returns the questions to each.
    fn search(inquiries: &mut Inquiries, met: &mut BTreeSet<Attempt>) -> [usize; 3] {
        let mut questions = [0; 3];
        let mut open = inquiries.begin_search(met);
        while let Some(attempt) = open.pop() {
            questions[attempt.shard.0 as usize - 1] += 1;
            if attempt.shard != ShardId(2) {
                inquiries.record_answer(attempt);
            }
            if attempt.shard == ShardId(3) {
                met.remove(&attempt);
                open.extend(inquiries.found_abandoned(attempt));
            }
        }
        questions
    }

    #[test]
    fn working_and_silent_coordinators_get_few_questions_and_do_not_delay_a_lost_one() {
        let mut inquiries = Inquiries::default();
        let mut met: BTreeSet<Attempt> = attempts(1, 1_000).chain(attempts(2, 1_000)).collect();
        assert_eq!(search(&mut inquiries, &mut met), [0, 0, 0]);
        for _ in 0..20 {
            let questions: usize = search(&mut inquiries, &mut met).iter().sum();
            assert!((QUESTIONS_AT_ONCE..=2 * QUESTIONS_AT_ONCE).contains(&questions), "{questions}");
        }

        met.extend(attempts(3, 200));
        assert_eq!(search(&mut inquiries, &mut met)[2], 0);
        assert_eq!(search(&mut inquiries, &mut met)[2], 200);
    }

    #[test]
    fn each_attempt_of_a_working_coordinator_gets_its_turn() {
        let mut inquiries = Inquiries::default();
        let met: BTreeSet<Attempt> = attempts(1, 40).collect();
        let mut asked = BTreeSet::new();
        for _ in 0..6 {
            for attempt in inquiries.begin_search(&met) {
                inquiries.record_answer(attempt);
                asked.insert(attempt);
            }
        }
        assert_eq!(asked, met);
    }
}
