//! Slows down callers that flood a node, while other callers need its processors. Pure: times are durations since the start of
//! the node.
//!
//! A caller **floods** if it sends very many requests at once, and others are much slower because of it. A busy node sees
//! neither: most of these requests still wait in sockets. So it holds the requests of a suspect back for a moment, and counts.
//! All floods share one rate, which follows the processor time that the other callers leave.
//!
//! Serving the others first would not be enough: the requests of a flood also take processor time in the log, at the followers
//! and in the engine, where all callers share one queue.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::admission::shares::{Permits, RateBudget};

/// A caller with this many requests in progress is a suspect. It is held back only on a node with such busy processors.
const SUSPECT_REQUESTS: usize = 128;
const SATURATED_PERCENT: u64 = 75;
/// Long enough for the requests in progress to end.
const HOLD: Duration = Duration::from_millis(500);
/// A suspect floods if this many of its requests have gathered by then, and the others were so many times as fast.
const FLOOD_REQUESTS: usize = 1_024;
const SPEEDUP_MIN: f64 = 2.0;
/// A node can need longer than a hold to receive all requests of a flood, and until then the others are still slow. So a suspect
/// with that many requests is slowed down on trial, for up to this time. A trial costs it more than a hold, so its pause is longer.
const TRIAL: Duration = Duration::from_secs(3);
const TRIAL_PAUSE_MIN: Duration = Duration::from_secs(15);
/// A suspect is not held back at once, and after each hold not for a growing time. One hold is not enough, because it can
/// coincide with a slow disk, or a flood that is still connecting.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);
const PAUSE_GROWTH: u32 = 3;
/// A flood ends if less than a quarter as many of its requests were waiting to be sent again, in the mean of this time. The
/// client library keeps the others back (`client/probes.rs`). The time is longer than the default deadline, after which a flood
/// can send all its requests at the same moment again.
const REVIEW: Duration = Duration::from_secs(15);
/// How often the rate is set. It is also the longest wait for the budget, so that a new rate takes effect soon.
const PERIOD: Duration = Duration::from_millis(250);
/// With busier processors, the requests of other callers wait for them.
const BUSY_PERCENT: u64 = 60;
/// Callers with fewer operations per second do not slow floods down, unless their requests have to wait.
const OTHERS_RATE_MIN: f64 = 100.0;
/// Floods always get this many operations per second, and one for every so many of the others.
const RATE_MIN: f64 = 25.0;
const OTHERS_PER_FLOOD: f64 = 100.0;

/// The floods of a node.
#[derive(Debug, Default)]
pub(crate) struct Floods<C> {
    callers: BTreeMap<C, Standing>,
    /// Operations per second of all floods together. `None`: they are not slowed down.
    rate: Option<f64>,
    budget: RateBudget,
    period: Period,
}

/// What is known about a caller that has had many requests in progress.
#[derive(Debug, Clone, Copy)]
enum Standing {
    Suspect(Suspect),
    /// Its requests wait until the end of the period. The others had this rate before.
    Held {
        others_rate: f64,
        pause: Duration,
    },
    /// It is treated as a flood until the others have reached `needed`, or until `ends`.
    Trial {
        others_rate: f64,
        needed: f64,
        ends: Duration,
        pause: Duration,
    },
    /// `refused_for` is the sum of the times after which its refused requests should return, since the last review.
    Flood {
        reviewed: Duration,
        refused_for: Duration,
    },
}

#[derive(Debug, Clone, Copy)]
struct Suspect {
    /// Its operations in this period.
    operations: usize,
    /// Its most requests in progress in this period. Reads end so soon that one look at the end of a period finds few.
    peak: usize,
    /// Operations per second of all others in the last periods. One period is too short for callers that send in bursts.
    others_rate: Option<f64>,
    /// It is not held back before this time.
    due: Duration,
    /// The time after its next hold in which it is not held back again.
    pause: Duration,
}

/// The operations that were admitted since the last decisions. Suspects count among the others.
#[derive(Debug, Default, Clone, Copy)]
struct Period {
    began: Duration,
    ends: Duration,
    of_floods: usize,
    of_others: usize,
}

/// The state of the node at the end of a period.
#[derive(Debug, Clone, Copy)]
struct Measured {
    now: Duration,
    seconds: f64,
    floods_rate: f64,
    others_rate: f64,
    others_in_progress: usize,
    busy_percent: u64,
}

/// A request that has arrived.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arrival<C> {
    pub(crate) caller: C,
    pub(crate) operations: usize,
    pub(crate) now: Duration,
    pub(crate) wait_max: Duration,
}

impl<C: Ord + Copy> Floods<C> {
    /// How long a request must wait. The error is the time after which it should be sent again. `busy_percent` returns the use
    /// of the processors since its last call, and is not called while all callers have few requests.
    pub(crate) fn take(
        &mut self,
        Arrival { caller, operations, now, wait_max }: Arrival<C>,
        permits: &Permits<C>,
        busy_percent: impl FnOnce() -> Option<u64>,
    ) -> Result<Duration, Duration> {
        if self.callers.is_empty() {
            self.period = Period::begin(now, PERIOD);
        } else if now >= self.period.ends {
            self.end_period(now, permits, busy_percent().unwrap_or(0));
        }
        let in_progress = permits.taken_by(caller);
        if in_progress >= SUSPECT_REQUESTS {
            let suspect = Suspect::new(now + PAUSE_MIN, PAUSE_MIN);
            self.callers.entry(caller).or_insert(Standing::Suspect(suspect));
        }
        match self.callers.get_mut(&caller) {
            None => {}
            Some(Standing::Suspect(suspect)) => {
                suspect.operations += operations;
                suspect.peak = suspect.peak.max(in_progress);
            }
            Some(Standing::Held { .. }) => return Ok(wait_max.min(self.period.ends - now)),
            Some(slowed @ (Standing::Trial { .. } | Standing::Flood { .. })) => {
                let cost = |rate: f64| Duration::from_secs_f64(operations as f64 / rate);
                let taken = self.rate.map(|rate| self.budget.take(now, cost(rate), wait_max.min(PERIOD)));
                let wait = taken.transpose().inspect_err(|after| slowed.refused(*after))?;
                self.period.of_floods += operations;
                return Ok(wait.unwrap_or_default());
            }
        }
        self.period.of_others += operations;
        Ok(Duration::ZERO)
    }

    fn end_period(&mut self, now: Duration, permits: &Permits<C>, busy_percent: u64) {
        let measured = self.measure(now, permits, busy_percent);
        let held = self.callers.iter().filter_map(|(caller, standing)| match standing {
            Standing::Suspect(suspect) => {
                Some((suspect.peak, *caller, suspect.held(permits.taken_by(*caller), measured)?))
            }
            Standing::Held { .. } | Standing::Trial { .. } | Standing::Flood { .. } => None,
        });
        let held = held.max_by_key(|(peak, ..)| *peak);
        let next = |(caller, standing): (&C, &Standing)| {
            Some((*caller, standing.next(permits.taken_by(*caller), measured)?))
        };
        self.callers = self.callers.iter().filter_map(next).collect();
        self.callers.extend(held.map(|(_, caller, held)| (caller, held)));
        self.rate = measured.next_rate();
        self.period = Period::begin(now, if held.is_some() { HOLD } else { PERIOD });
    }

    fn measure(&self, now: Duration, permits: &Permits<C>, busy_percent: u64) -> Measured {
        let slowed = self.callers.iter().filter(|(_, standing)| !matches!(standing, Standing::Suspect(_)));
        let of_slowed: usize = slowed.map(|(caller, _)| permits.taken_by(*caller)).sum();
        let seconds = (now - self.period.began).as_secs_f64();
        Measured {
            now,
            seconds,
            floods_rate: self.period.of_floods as f64 / seconds,
            others_rate: self.period.of_others as f64 / seconds,
            others_in_progress: permits.total() - of_slowed,
            busy_percent,
        }
    }
}

impl Standing {
    fn refused(&mut self, retry_after: Duration) {
        if let Standing::Flood { refused_for, .. } = self {
            *refused_for += retry_after;
        }
    }

    /// `None`: the caller is like any other again.
    fn next(self, in_progress: usize, measured: Measured) -> Option<Standing> {
        let Measured { now, others_rate, .. } = measured;
        let flood = Standing::Flood { reviewed: now, refused_for: Duration::ZERO };
        match self {
            Standing::Suspect(suspect)
                if suspect.peak < SUSPECT_REQUESTS && now >= suspect.due + PAUSE_MAX =>
            {
                None
            }
            Standing::Suspect(suspect) => Some(Standing::Suspect(suspect.after(measured))),
            Standing::Held { others_rate: before, pause } => {
                let faster_than = |rate: f64| OTHERS_RATE_MIN.max(rate * SPEEDUP_MIN);
                Some(match in_progress >= FLOOD_REQUESTS {
                    true if others_rate >= faster_than(before) => flood,
                    true if measured.busy_percent > SATURATED_PERCENT => {
                        // The rate before the hold can include time before the flood.
                        let needed = faster_than(before.min(others_rate));
                        Standing::Trial { others_rate, needed, ends: now + TRIAL, pause }
                    }
                    _ => Suspect::cleared(now, pause),
                })
            }
            Standing::Trial { others_rate: before, needed, ends, pause } => {
                Some(match mean(before, others_rate) {
                    others_rate if others_rate >= needed => flood,
                    others_rate if now < ends => Standing::Trial { others_rate, needed, ends, pause },
                    _ => Suspect::cleared(now, pause.max(TRIAL_PAUSE_MIN)),
                })
            }
            Standing::Flood { reviewed, .. } if now < reviewed + REVIEW => Some(self),
            Standing::Flood { reviewed, refused_for } => {
                let refused = refused_for.div_duration_f64(now - reviewed) as usize;
                (in_progress + refused >= FLOOD_REQUESTS / 4).then_some(flood)
            }
        }
    }
}

impl Suspect {
    fn new(due: Duration, pause: Duration) -> Suspect {
        Suspect { operations: 0, peak: 0, others_rate: None, due, pause }
    }

    /// Its standing if it should be held back now.
    fn held(self, in_progress: usize, measured: Measured) -> Option<Standing> {
        let others_rate = self.others_rate?;
        let is_due = measured.now >= self.due && self.peak >= SUSPECT_REQUESTS;
        let has_others = measured.others_in_progress > in_progress || others_rate >= OTHERS_RATE_MIN;
        let others_wait = has_others && measured.busy_percent > SATURATED_PERCENT;
        (is_due && others_wait).then_some(Standing::Held { others_rate, pause: self.pause })
    }

    fn cleared(now: Duration, pause: Duration) -> Standing {
        Standing::Suspect(Suspect::new(now + pause, PAUSE_MAX.min(pause * PAUSE_GROWTH)))
    }

    fn after(self, measured: Measured) -> Suspect {
        let last = measured.others_rate - self.operations as f64 / measured.seconds;
        let others_rate = Some(self.others_rate.map_or(last, |before| mean(before, last)));
        Suspect { operations: 0, peak: 0, others_rate, ..self }
    }
}

/// Adds the rate of the last period to the mean of those before.
fn mean(before: f64, last: f64) -> f64 {
    0.75 * before + 0.25 * last
}

impl Period {
    fn begin(now: Duration, length: Duration) -> Period {
        Period { began: now, ends: now + length, of_floods: 0, of_others: 0 }
    }
}

impl Measured {
    fn next_rate(self) -> Option<f64> {
        if self.others_rate < OTHERS_RATE_MIN && self.others_in_progress == 0 {
            return None;
        }
        let least = RATE_MIN.max(self.others_rate / OTHERS_PER_FLOOD);
        Some(match self.busy_percent > BUSY_PERCENT {
            true => least.max(self.floods_rate / 2.0),
            false => least + self.floods_rate * 1.25,
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::{BinaryHeap, VecDeque};

    use super::*;

    const BUSY: usize = 0;
    const OTHER: usize = 1;
    const STEP: Duration = Duration::from_millis(1);
    /// The node reads no more requests from its sockets while it works on so many.
    const QUEUE_MAX: usize = 300;

    /// A node that answers `capacity` requests in each step, and two callers whose clients send one request after the other.
    #[derive(Default)]
    struct Node {
        floods: Floods<usize>,
        permits: Permits<usize>,
        now: Duration,
        capacity: usize,
        /// The time between an answer and the next request of a client, for each caller.
        pauses: [Duration; 2],
        /// When the next request of each client is sent.
        sent: [BinaryHeap<Reverse<Duration>>; 2],
        /// Admitted requests that wait until some time.
        waiting: BinaryHeap<Reverse<(Duration, usize)>>,
        queue: VecDeque<usize>,
        /// What was answered and what could have been, since the processors were measured.
        used: (usize, usize),
    }

    impl Node {
        fn new(capacity: usize, clients: [usize; 2], pause_of_other_ms: u64) -> Node {
            let sent = clients.map(|clients| vec![Reverse(Duration::ZERO); clients].into());
            let pauses = [STEP, Duration::from_millis(pause_of_other_ms)];
            Node { capacity, sent, pauses, ..Node::default() }
        }

        /// Returns the answers per second of both callers.
        fn run(&mut self, seconds: usize) -> [usize; 2] {
            let mut answers = [0; 2];
            for _ in 0..seconds * 1_000 {
                self.now += STEP;
                self.receive(OTHER, usize::MAX);
                self.receive(BUSY, QUEUE_MAX);
                while let Some(Reverse((_, caller))) =
                    self.waiting.peek().copied().filter(|it| it.0.0 <= self.now)
                {
                    self.waiting.pop();
                    self.queue.push_back(caller);
                }
                let answered = self.capacity.min(self.queue.len());
                self.used = (self.used.0 + answered, self.used.1 + self.capacity);
                for caller in self.queue.drain(..answered) {
                    self.permits.release(caller);
                    self.sent[caller].push(Reverse(self.now + self.pauses[caller]));
                    answers[caller] += 1;
                }
            }
            answers.map(|answers| answers / seconds)
        }

        fn receive(&mut self, caller: usize, queue_max: usize) {
            while self.queue.len() < queue_max
                && self.sent[caller].peek().is_some_and(|sent| sent.0 <= self.now)
            {
                self.sent[caller].pop();
                let arrival = Arrival { caller, operations: 1, now: self.now, wait_max: Duration::MAX };
                let busy =
                    || Some(std::mem::take(&mut self.used)).map(|(used, all)| (100 * used / all) as u64);
                match self.floods.take(arrival, &self.permits, busy) {
                    Ok(Duration::ZERO) => self.queue.push_back(caller),
                    Ok(wait) => self.waiting.push(Reverse((self.now + wait, caller))),
                    Err(after) => {
                        self.sent[caller].push(Reverse(self.now + after));
                        continue;
                    }
                }
                assert!(self.permits.take(caller, usize::MAX));
            }
        }
    }

    fn rates(capacity: usize, clients: [usize; 2], pause_of_other_ms: u64) -> [usize; 2] {
        let mut node = Node::new(capacity, clients, pause_of_other_ms);
        node.run(5);
        node.run(30)
    }

    #[test]
    fn a_flood_gets_the_processor_time_that_the_others_leave() {
        for (capacity, flood_min) in [(5, 30), (10, 1_000)] {
            let [_, alone] = rates(capacity, [0, 16], 4);
            let [flood, beside] = rates(capacity, [5_000, 16], 4);
            assert!(beside >= alone * 9 / 10 && flood >= flood_min, "{capacity}: {alone}, {beside}, {flood}");
        }
    }

    #[test]
    fn a_caller_is_not_slowed_down_without_need() {
        // Two holds take a thirtieth of the time.
        let is_unhindered = |[busy, other]: [usize; 2]| busy + other >= 4_700 && busy > 2 * other;
        assert!(is_unhindered(rates(5, [5_000, 0], 4)), "alone");
        assert!(is_unhindered(rates(5, [900, 16], 4)), "fewer than 1,000 requests");
        assert!(is_unhindered(rates(5, [5_000, 100], 500)), "the others would not be much faster");
    }

    /// The end of a period on a saturated node.
    fn saturated(now: Duration, others_rate: f64) -> Measured {
        Measured {
            now,
            seconds: 0.25,
            floods_rate: 0.0,
            others_rate,
            others_in_progress: 0,
            busy_percent: 100,
        }
    }

    #[test]
    fn a_hold_in_which_a_flood_still_arrives_is_followed_by_a_trial() {
        let after_hold = |others_rates: &[f64]| {
            let mut standing = Standing::Held { others_rate: 600.0, pause: PAUSE_MIN };
            for (period, rate) in (1..).zip(others_rates) {
                standing = standing.next(2_048, saturated(PERIOD * period, *rate)).unwrap();
            }
            standing
        };
        assert!(matches!(after_hold(&[400.0, 100.0, 800.0, 2_700.0, 2_700.0]), Standing::Flood { .. }));
        assert!(matches!(after_hold(&[300.0, 900.0, 900.0, 900.0]), Standing::Flood { .. }));
        assert!(matches!(after_hold(&[700.0; 12]), Standing::Trial { .. }));
        assert!(matches!(after_hold(&[700.0; 13]), Standing::Suspect(it) if it.due > TRIAL_PAUSE_MIN));
    }

    #[test]
    fn a_flood_of_reads_is_held_back_although_none_is_in_progress_when_a_period_ends() {
        let suspect =
            Suspect { peak: 200, others_rate: Some(2_000.0), ..Suspect::new(Duration::ZERO, PAUSE_MIN) };
        assert!(suspect.held(0, saturated(PERIOD, 8_000.0)).is_some());
        assert!(Suspect { others_rate: Some(0.0), ..suspect }.held(0, saturated(PERIOD, 8_000.0)).is_none());
    }

    #[test]
    fn a_flood_that_grows_slowly_is_recognized_later() {
        let mut node = Node::new(5, [500, 16], 4);
        node.run(4);
        node.sent[BUSY].extend([Reverse(node.now); 4_500]);
        node.run(10);
        let [flood, other] = node.run(5);
        assert!(other > 10 * flood, "{flood}, {other}");
    }

    #[test]
    fn a_caller_is_no_longer_slowed_down_when_its_flood_has_ended() {
        let mut node = Node::new(5, [5_000, 16], 4);
        node.run(10);
        node.sent[BUSY] = vec![Reverse(node.now); 50].into();
        node.run(30);
        let [busy, other] = node.run(5);
        assert!(busy > other, "{busy}, {other}");
    }
}
