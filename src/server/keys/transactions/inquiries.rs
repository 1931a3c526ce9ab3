//! Decides about which intents `recovery.rs` asks. Pure.
//!
//! Under overload all intents are old, although their coordinators still work on them. A question costs more than a step, so
//! asking about each one would slow the steps further, until no write ends. So a search begins with one question for
//! each coordinator, and asks more only for each answer that shows an *abandoned* attempt: one that no coordinator will finish.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::injected::is_injected;
use quorate_base::types::ShardId;
use quorate_base::types::transaction::Attempt;

/// The coordinators with which a search begins, and the further questions for each abandoned attempt.
const QUESTIONS_AT_ONCE: usize = 8;
/// The questions of one search. The next one continues.
const QUESTIONS_MAX: usize = 256;

/// The first shard of an attempt, and the term of its leader.
type Coordinator = (ShardId, u64);

/// The attempts with intents in the shards that this node leads.
#[derive(Default)]
pub(super) struct Inquiries {
    search_number: u64,
    /// For each attempt, the search that has first met it, or has last asked about it.
    known: BTreeMap<Attempt, u64>,
    /// For each coordinator with such attempts, the search that has last asked it.
    asked_in: BTreeMap<Coordinator, u64>,
    /// The coordinators that have not answered since their last question.
    silent: BTreeSet<Coordinator>,
    /// The attempts about which the present search may still ask, those that have waited longest first.
    waiting: Vec<Attempt>,
    questions: usize,
}

impl Inquiries {
    /// Begins a search that has met these attempts. Returns its first questions. An attempt must have been met twice.
    pub(super) fn begin_search(&mut self, met: &BTreeSet<Attempt>) -> Vec<Attempt> {
        self.search_number += 1;
        self.questions = 0;

        let coordinators: BTreeSet<Coordinator> = met.iter().copied().map(coordinator).collect();
        self.asked_in.retain(|it, _| coordinators.contains(it));
        self.silent.retain(|it| coordinators.contains(it));
        self.known.retain(|attempt, _| met.contains(attempt));
        self.waiting = self.known.keys().copied().collect();
        self.waiting.sort_by_key(|attempt| self.known[attempt]);
        for attempt in met {
            self.known.entry(*attempt).or_insert(self.search_number);
        }

        if is_injected("each-intent-asked-about") {
            return self.take(QUESTIONS_MAX, |_| true);
        }
        let next = self.next_coordinators().into_iter();
        next.flat_map(|next| self.take(1, |attempt| coordinator(attempt) == next)).collect()
    }

    /// Returns further questions, first those about the same coordinator.
    pub(super) fn found_abandoned(&mut self, abandoned: Attempt) -> Vec<Attempt> {
        let mut more = self.take(QUESTIONS_AT_ONCE, |attempt| coordinator(attempt) == coordinator(abandoned));
        more.extend(self.take(QUESTIONS_AT_ONCE - more.len(), |_| true));
        more
    }

    pub(super) fn record_answer(&mut self, attempt: Attempt) {
        self.silent.remove(&coordinator(attempt));
    }

    /// The coordinators take turns. Those of shards without a majority never answer, so they must not displace the others.
    fn next_coordinators(&self) -> Vec<Coordinator> {
        let waiting: BTreeSet<Coordinator> = self.waiting.iter().copied().map(coordinator).collect();
        let mut in_turn = Vec::from_iter(waiting);
        in_turn.sort_by_key(|it| self.asked_in.get(it));

        let (silent, others): (Vec<_>, Vec<_>) = in_turn.into_iter().partition(|it| self.silent.contains(it));
        [silent, others].into_iter().flat_map(|part| part.into_iter().take(QUESTIONS_AT_ONCE)).collect()
    }

    fn take(&mut self, count: usize, is_wanted: impl Fn(Attempt) -> bool) -> Vec<Attempt> {
        let count = count.min(QUESTIONS_MAX - self.questions);
        let taken: Vec<Attempt> =
            self.waiting.extract_if(.., |attempt| is_wanted(*attempt)).take(count).collect();

        self.questions += taken.len();
        for attempt in &taken {
            self.known.insert(*attempt, self.search_number);
            self.asked_in.insert(coordinator(*attempt), self.search_number);
            self.silent.insert(coordinator(*attempt));
        }
        taken
    }
}

fn coordinator(attempt: Attempt) -> Coordinator {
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
            assert_eq!(search(&mut inquiries, &mut met), [1, 1, 0]);
        }

        met.extend(attempts(3, 200));
        assert_eq!(search(&mut inquiries, &mut met)[2], 0);
        assert_eq!(search(&mut inquiries, &mut met)[2], 200);
    }

    #[test]
    fn each_attempt_of_a_working_coordinator_gets_its_turn() {
        let mut inquiries = Inquiries::default();
        let met: BTreeSet<Attempt> = attempts(1, 5).collect();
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
