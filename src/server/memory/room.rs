//! Runs a read within the budget for answers.
//!
//! The length of an answer is not known in advance, and most are far shorter than they could be. So a read has up to three attempts:
//!
//! 1. **Without waiting.** A read consists of *parts*: one for each shard or page. While half of the budget is free, a part claims
//!    its longest answer, and returns what it has not needed. Otherwise it gets a small [`Allowance`], and stops there. A replica
//!    that answers a get or a watch is no part: its answer is counted before the thread makes another one.
//! 2. **With a claim** for the whole answer, for which it waits. Its parts then take turns.
//! 3. **With the exemption**, if a list for an etcd client outgrows that claim. One answer at a time has it, at any length.
//!
//! A read drops all that it has before it waits, so reads cannot block each other.

use std::sync::{Arc, Mutex};

use quorate_api::error::Result;
use quorate_api::wire::allowance::Allowance;
use quorate_api::wire::request::{KeyRequest, KeyResponse};
use quorate_base::env::sync::Locked;

use crate::memory::answer_sizes;
use crate::memory::budget::{Budget, Claim};
use crate::memory::budgets::{Budgets, Receiver, Wait};
use crate::memory::readers::Exemption;

tokio::task_local! {
    static CURRENT: Arc<Room>;
}

/// What a read may need.
#[derive(Clone, Copy)]
pub(crate) struct Need {
    pub(crate) receiver: Receiver,
    /// The length of its longest answer.
    pub(crate) bytes_max: usize,
    pub(crate) wait: Wait,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempt {
    First,
    /// The read has waited for memory, and should not wait for anything else.
    Later,
}

/// An answer that the caller must count before its next `await`.
pub(crate) struct Fitted<T> {
    pub(crate) answer: T,
    /// If set, the answer counts by keeping this.
    pub(crate) exemption: Option<Exemption>,
}

/// The memory of one attempt.
struct Room {
    budgets: Arc<Budgets>,
    receiver: Receiver,
    attempt: Attempt,
    held: Mutex<Held>,
    /// After the first attempt, the part that is being read has it.
    turn: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Held {
    claims: Vec<Claim>,
    exemption: Option<Exemption>,
    needs_exemption: bool,
}

/// Reads an answer for which the budget has room. `read` must be repeatable, and `bytes_of` returns the length of its answer.
/// Cancel-safe if `read` is.
pub(crate) async fn fit<T, Read: Future<Output = Result<T>>>(
    budgets: &Arc<Budgets>,
    need: Need,
    mut read: impl FnMut(Attempt) -> Read,
    bytes_of: impl Fn(&T) -> usize,
) -> Result<Fitted<T>> {
    // That of the node which has forwarded the read.
    let allowance = Allowance::current();
    let mut room = Room::new(budgets, need.receiver, Attempt::First, Held::default());
    loop {
        let attempt = room.attempt;
        let bytes = match CURRENT.scope(Arc::clone(&room), read(attempt)).await {
            Ok(answer) => {
                let bytes = bytes_of(&answer);
                allowance.check(bytes)?;
                if room.has_room_for(bytes) {
                    return Ok(Fitted { answer, exemption: room.held.locked().exemption.take() });
                }
                bytes
            }
            Err(error) if Allowance::is_exceeded(&error) && room.could_be_larger(allowance) => need.bytes_max,
            Err(error) => return Err(error),
        };

        drop(room);
        // Boxed, so that a read which does not wait has no memory for that.
        let held = Box::pin(wait_for_more(budgets, need, attempt, bytes)).await?;
        room = Room::new(budgets, need.receiver, Attempt::Later, held);
    }
}

async fn wait_for_more(budgets: &Budgets, need: Need, failed: Attempt, bytes: usize) -> Result<Held> {
    match failed {
        Attempt::First => {
            let claim =
                budgets.wait_for_room(budgets.answers(need.receiver, bytes), bytes, need.wait).await?;
            Ok(Held { claims: vec![claim], ..Held::default() })
        }
        Attempt::Later => {
            let exemption = budgets.wait_for_exemption(need.wait).await?;
            Ok(Held { exemption: Some(exemption), ..Held::default() })
        }
    }
}

/// The room for the answer of one replica or node to a request.
pub(crate) struct Part {
    room: Arc<Room>,
    /// `None` for a request that waits on purpose. It would keep its claim from others.
    bytes_max: Option<usize>,
}

impl Part {
    /// `None` if the request returns no values, or if the node reads for itself.
    pub(crate) fn of(request: &KeyRequest) -> Option<Part> {
        let bytes_max = answer_sizes::bound(request)?;
        let room = CURRENT.try_with(Arc::clone).ok()?;
        Some(Part { room, bytes_max: request.wait().is_zero().then_some(bytes_max) })
    }

    /// Reads the answer, and counts it until the attempt ends. Cancel-safe if `read` is.
    pub(crate) async fn read(self, read: impl Future<Output = Result<KeyResponse>>) -> Result<KeyResponse> {
        let room = &self.room;
        if room.attempt == Attempt::Later || room.held.locked().exemption.is_some() {
            let _turn = room.turn.lock().await;
            return read.await;
        }

        let large = room.large_answers();
        let claim = self.bytes_max.and_then(|bytes| large.try_take(bytes, large.limit_bytes() / 2));
        let allowance = if claim.is_some() { Allowance::UNLIMITED } else { room.budgets.unclaimed() };
        let answer = allowance.min(Allowance::current()).around(read).await?;

        let bytes = answer_sizes::bytes(&answer);
        if bytes > room.budgets.sizes.tiny_answer {
            let kept = match claim {
                Some(_) => Some(large.count(bytes)),
                None => room.budgets.answers(room.receiver, bytes).try_take(bytes, 0),
            };
            room.held.locked().claims.push(kept.ok_or_else(Allowance::exceeded)?);
        }
        Ok(answer)
    }
}

/// Reads a part of the current read, if there is one.
pub(crate) async fn read_part(
    part: Option<Part>,
    read: impl Future<Output = Result<KeyResponse>>,
) -> Result<KeyResponse> {
    match part {
        Some(part) => part.read(read).await,
        None => read.await,
    }
}

/// For parts that are dropped before the next ones are read. No other part may be read meanwhile.
pub(crate) async fn without_keeping<T>(read: impl Future<Output = T>) -> T {
    let Ok(room) = CURRENT.try_with(Arc::clone) else { return read.await };
    let kept = room.held.locked().claims.len();
    let output = read.await;

    room.held.locked().claims.truncate(kept);
    output
}

/// The length after which a page for a watch ends. It is short unless the budget is ample.
pub(crate) fn page_bytes(wanted: usize) -> usize {
    let short = CURRENT.try_with(|room| {
        let is_ample = room.budgets.is_ample(room.receiver);
        if is_ample { usize::MAX } else { room.budgets.sizes.small_answer }
    });
    wanted.min(short.unwrap_or(usize::MAX))
}

/// Lets a list grow to this length. Fails like a part that exceeds its allowance, so that the list begins again with more room.
pub(crate) fn grow_list(bytes: usize) -> Result<()> {
    let Ok(room) = CURRENT.try_with(Arc::clone) else { return Ok(()) };
    let mut held = room.held.locked();
    let large = room.large_answers();
    let fits = match room.attempt {
        Attempt::First => large.has_room(large.limit_bytes() / 2 + bytes.saturating_sub(held.bytes())),
        Attempt::Later => bytes <= held.bytes(),
    };
    if fits || held.exemption.is_some() {
        return Ok(());
    }

    let exemption = room.budgets.try_exempt();
    *held = Held { needs_exemption: exemption.is_none(), exemption, claims: Vec::new() };
    if held.needs_exemption { Err(Allowance::exceeded()) } else { Ok(()) }
}

impl Room {
    fn new(budgets: &Arc<Budgets>, receiver: Receiver, attempt: Attempt, held: Held) -> Arc<Room> {
        let budgets = Arc::clone(budgets);
        Arc::new(Room { budgets, receiver, attempt, held: Mutex::new(held), turn: Default::default() })
    }

    fn large_answers(&self) -> &Budget {
        self.budgets.large_answers(self.receiver)
    }

    fn has_room_for(&self, answer_bytes: usize) -> bool {
        let held = self.held.locked();
        let missing = answer_bytes.saturating_sub(held.bytes());
        self.attempt == Attempt::Later
            || held.exemption.is_some()
            || missing <= self.budgets.sizes.tiny_answer
            || self.budgets.answers(self.receiver, answer_bytes).has_room(missing)
    }

    /// Whether another attempt could have room for an answer that was too long for this one.
    fn could_be_larger(&self, of_sender: Allowance) -> bool {
        match self.attempt {
            // A sender with a small allowance waits for room itself, and asks again.
            Attempt::First => of_sender > self.budgets.unclaimed(),
            Attempt::Later => self.held.locked().needs_exemption,
        }
    }
}

impl Held {
    fn bytes(&self) -> usize {
        self.claims.iter().map(Claim::bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use quorate_api::error::Error;
    use quorate_api::wire::request::Get;
    use quorate_base::types::Timestamp;
    use quorate_base::types::read::WatchedShard;
    use quorate_base::types::request::{KeyVersion, ReadKind};

    use super::*;
    use crate::memory::budgets::BudgetSizes;

    const MIB: usize = 1024 * 1024;

    fn budgets() -> Arc<Budgets> {
        Arc::new(Budgets::new(BudgetSizes { answers: 16 * MIB, ..BudgetSizes::default() }))
    }

    fn need(receiver: Receiver) -> Need {
        Need {
            receiver,
            bytes_max: 2 * MIB,
            wait: Wait::Read { until: Instant::now() + Duration::from_secs(60) },
        }
    }

    /// A replica that takes a moment, and keeps to its allowance.
    async fn read_value(bytes: usize) -> Result<KeyResponse> {
        let get = KeyRequest::Get(Get { key: "k".into(), read: ReadKind::Follower });
        read_part(Part::of(&get), async {
            sleep(Duration::from_millis(1)).await;
            Allowance::current().check(bytes)?;
            let value = Some(vec![0; bytes].into());
            let versions = vec![KeyVersion { key: "k".into(), value, version: Timestamp(1), ttl: None }];
            Ok(KeyResponse::WatchShard(WatchedShard { versions, up_to: Timestamp(1), end: None }))
        })
        .await
    }

    async fn fitted(budgets: &Arc<Budgets>, receiver: Receiver, bytes: usize) -> Result<Claim> {
        fit(budgets, need(receiver), |_| read_value(bytes), answer_sizes::bytes).await?;
        Ok(budgets.count_answer(receiver, bytes))
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_of_slow_readers_is_served_within_the_budget() {
        let budgets = budgets();
        let most = Cell::new(0);
        let read_slowly = async |_client| {
            let _unsent = fitted(&budgets, Receiver::Client, MIB).await.unwrap();
            most.set(most.get().max(budgets.large_answers(Receiver::Client).used_bytes()));
            sleep(Duration::from_secs(1)).await;
        };

        join_all((0..100).map(read_slowly)).await;
        assert!((4 * MIB..=9 * MIB).contains(&most.get()), "{} bytes", most.get());
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_budget_delays_neither_small_answers_nor_those_to_nodes() {
        let budgets = budgets();
        let _unsent = budgets.count_answer(Receiver::Client, 20 * MIB);
        let began = Instant::now();
        fitted(&budgets, Receiver::Client, 30_000).await.unwrap();
        fitted(&budgets, Receiver::Node, MIB).await.unwrap();
        assert!(began.elapsed() < Duration::from_millis(10));

        assert!(matches!(fitted(&budgets, Receiver::Client, MIB).await, Err(Error::Overloaded { .. })));
        assert_eq!(began.elapsed().as_secs(), 60);
    }

    #[tokio::test(start_paused = true)]
    async fn short_pages_of_watches_leave_the_room_of_small_answers() {
        let budgets = budgets();
        let pages = join_all((0..400).map(|_| fitted(&budgets, Receiver::Watch, 30_000))).await;
        assert!(pages.iter().any(Result::is_err), "the pages have no limit");

        let began = Instant::now();
        fitted(&budgets, Receiver::Client, 3_000).await.unwrap();
        assert!(began.elapsed() < Duration::from_millis(10));
    }

    #[tokio::test(start_paused = true)]
    async fn lists_above_the_budget_all_end_and_only_one_exceeds_it() {
        let budgets = budgets();
        let exempt = Cell::new(0);
        let list = async |_attempt| {
            for pages in 1..=20 {
                grow_list(pages * MIB)?;
                read_value(MIB).await?;
            }
            Ok(20 * MIB)
        };
        let send_list = async |_client| {
            let fitted = fit(&budgets, need(Receiver::Client), list, |bytes| *bytes).await.unwrap();
            assert!(fitted.exemption.is_some());
            assert_eq!(exempt.replace(1), 0);
            sleep(Duration::from_secs(1)).await;
            exempt.set(0);
        };

        let began = Instant::now();
        join_all((0..10).map(send_list)).await;
        assert_eq!(began.elapsed().as_secs(), 10);
    }
}
