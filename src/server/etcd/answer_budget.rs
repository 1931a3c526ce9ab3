//! Limits the memory of large answers to reads, from their first pages until they are sent.
//!
//! The length of an answer is not known in advance, so its reservation grows page by page. Incomplete answers could then
//! fill the budget and wait for each other. Therefore one answer at a time is *exempt*: it leaves the budget, and grows to
//! any length. All answers together take at most the budget and the longest answer.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use quorate_api::error::{Error, Result};
use quorate_base::env::tasks::spawn;

/// The budget of a node without a limit on memory. Full: large answers wait.
pub(crate) const ANSWERS_BYTES_MAX: usize = 1024 * 1024 * 1024;
/// A read is refused after it has waited so long for one page. Kubernetes allows this time for a list.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// When to retry after that.
const RETRY: Duration = Duration::from_secs(1);
/// A complete answer counts for so long at most. Otherwise a client that stops reading would block all large answers.
const SENDING_MAX: Duration = Duration::from_secs(20);

/// The budget for all keyspaces of a node. Clones share it.
#[derive(Clone)]
pub(crate) struct AnswerBudget {
    bytes: Arc<Semaphore>,
    exemption: Arc<Semaphore>,
}

/// The share of an answer that is being read. Dropping it returns the share.
pub(crate) struct Reservation {
    budget: AnswerBudget,
    share: Share,
}

enum Share {
    Nothing,
    Bytes(OwnedSemaphorePermit),
    Exempt { _exemption: OwnedSemaphorePermit },
}

/// The share of a complete answer. It is returned when the last clone is dropped, or after [`SENDING_MAX`].
#[derive(Clone)]
pub(crate) struct UnsentAnswer {
    _holder: Arc<AbortOnDropHandle<()>>,
}

struct UnsentBytes {
    bytes: Bytes,
    _answer: UnsentAnswer,
}

impl AnswerBudget {
    pub(crate) fn new(bytes: usize) -> AnswerBudget {
        AnswerBudget { bytes: Arc::new(Semaphore::new(bytes)), exemption: Arc::new(Semaphore::new(1)) }
    }

    /// An empty reservation.
    pub(crate) fn reservation(&self) -> Reservation {
        Reservation { budget: self.clone(), share: Share::Nothing }
    }
}

impl Reservation {
    /// Waits until the answer may have this length. Cancel-safe: the reservation then stays as it was.
    pub(super) async fn grow_to(&mut self, bytes: usize) -> Result<()> {
        let missing = match &self.share {
            Share::Nothing => bytes,
            Share::Bytes(held) => bytes.saturating_sub(held.num_permits()),
            Share::Exempt { .. } => return Ok(()),
        };

        let budget = self.budget.clone();
        let missing = u32::try_from(missing).expect("an answer is refused long before it has 4 GiB");
        tokio::select! {
            biased;
            Ok(more) = budget.bytes.acquire_many_owned(missing) => self.add(more),
            Ok(permit) = budget.exemption.acquire_owned() => self.share = Share::Exempt { _exemption: permit },
            () = sleep(WAIT_MAX) => {
                return Err(Error::Overloaded { queue: "memory for large answers".to_owned(), retry_after: RETRY });
            }
        }
        Ok(())
    }

    /// Marks the answer as complete. `None`: it has no share.
    pub(crate) fn into_unsent(self) -> Option<UnsentAnswer> {
        if matches!(self.share, Share::Nothing) {
            return None;
        }

        let holder = spawn(async move {
            sleep(SENDING_MAX).await;
            drop(self);
        });
        Some(UnsentAnswer { _holder: Arc::new(AbortOnDropHandle::new(holder)) })
    }

    fn add(&mut self, more: OwnedSemaphorePermit) {
        if let Share::Bytes(held) = &mut self.share {
            held.merge(more);
        } else {
            self.share = Share::Bytes(more);
        }
    }
}

impl UnsentAnswer {
    /// Lets the encoded answer hold its share, if it has one. A connection keeps these bytes longer than the response.
    pub(crate) fn attach(answer: Option<&UnsentAnswer>, bytes: Bytes) -> Bytes {
        match answer {
            Some(answer) => Bytes::from_owner(UnsentBytes { bytes, _answer: answer.clone() }),
            None => bytes,
        }
    }
}

impl AsRef<[u8]> for UnsentBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn answers_above_the_budget_all_end_and_only_one_exceeds_it() {
        let budget = AnswerBudget::new(32);
        let in_memory = Cell::new(0);
        let list = async |_client| {
            let mut memory = budget.reservation();
            for bytes in 1..=50 {
                memory.grow_to(bytes).await.unwrap();
                in_memory.set(in_memory.get() + 1);
                assert!(in_memory.get() <= 32 + 50);
                sleep(Duration::from_millis(1)).await;
            }

            let _encoded = UnsentAnswer::attach(memory.into_unsent().as_ref(), Bytes::from("answer"));
            sleep(Duration::from_secs(1)).await;
            in_memory.set(in_memory.get() - 50);
        };

        let began = Instant::now();
        join_all((0..10).map(list)).await;
        assert_eq!(began.elapsed().as_secs(), 10);
    }

    #[tokio::test(start_paused = true)]
    async fn no_answer_lets_others_wait_without_end() {
        let budget = AnswerBudget::new(32);
        let mut first = budget.reservation();
        first.grow_to(50).await.unwrap();
        assert!(matches!(budget.reservation().grow_to(50).await, Err(Error::Overloaded { .. })));

        let _never_read = first.into_unsent();
        let began = Instant::now();
        budget.reservation().grow_to(32).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
        budget.reservation().grow_to(50).await.unwrap();
        assert_eq!(began.elapsed().as_secs(), SENDING_MAX.as_secs());
    }
}
