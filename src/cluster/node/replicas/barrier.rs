//! Read positions for linearizable reads. All waiting readers share one quorum round trip.
//!
//! A reader must see every write acknowledged before its request. So a round does not serve readers that
//! arrive after it has begun; those wait for the next round. On a follower a round is a call to the leader.
//!
//! A round runs where its readers do. Only its messages go to the threads of the groups, together with those of other rounds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Call, Channel, Confirmation, InternalRequest};
use quorate_base::injected::is_injected;
use quorate_base::types::{NodeId, Position};

use crate::raft::Group;

/// Full: the read fails as Overloaded.
const READERS_WAITING_MAX: usize = 16_384;
/// Passes of the scheduler for which a round waits, so that readers which are ready to run share it.
const GATHERING_PASSES: usize = 2;
/// With this many concurrent readers, one shared round costs less than a quick path for each.
const SHARED_ROUND_READERS: usize = 6;
/// How long one round may take before its readers are told to retry.
const ROUND_MAX: Duration = Duration::from_secs(1);

type Waiter = oneshot::Sender<Result<Position>>;

/// Provides read positions.
pub struct Barrier {
    readers: mpsc::Sender<Waiter>,
    /// Counts the readers in [`Barrier::quickest_position`]: each holds a clone.
    reader_count: Arc<()>,
    /// Whether several readers have shared the last round. The quick path would then only add messages.
    is_shared: Arc<AtomicBool>,
}

impl Barrier {
    /// The barrier of a group, and the task that serves it. The task ends when the barrier is dropped.
    pub fn new(group: Group, channel: Arc<dyn Channel>) -> (Barrier, impl Future<Output = ()> + Send) {
        Barrier::with_rounds(move || bounded_round(group.clone(), Arc::clone(&channel)))
    }

    /// Like [`Barrier::new`], with any function as the round.
    fn with_rounds<Round>(round: impl Fn() -> Round + Send) -> (Barrier, impl Future<Output = ()> + Send)
    where
        Round: Future<Output = Result<Position>> + Send,
    {
        let (readers, waiting) = mpsc::channel(READERS_WAITING_MAX);
        let is_shared = Arc::<AtomicBool>::default();
        let serving = serve(round, waiting, Arc::clone(&is_shared));
        (Barrier { readers, reader_count: Arc::new(()), is_shared }, serving)
    }

    /// Like [`Barrier::position`], but first tries [`Group::quick_read_position`] if there are few readers.
    /// Cancel-safe.
    pub async fn quickest_position(&self, group: &Group) -> Result<Position> {
        let reader_count = Arc::clone(&self.reader_count);
        if Arc::strong_count(&reader_count) <= SHARED_ROUND_READERS
            && !self.is_shared.load(Ordering::Relaxed)
            && let Some(position) = group.quick_read_position().await
        {
            return Ok(position);
        }

        self.position().await
    }

    /// Returns a position that, once applied, includes every write acknowledged before this call. Cancel-safe.
    pub async fn position(&self) -> Result<Position> {
        let (reader, position) = oneshot::channel();
        self.readers.try_send(reader).map_err(|_| Error::Overloaded {
            queue: "readers waiting for the leader".to_string(),
            retry_after: Duration::from_millis(100),
        })?;

        position.await.unwrap_or_else(|_| Err(Error::unavailable("the node", "it is stopping")))
    }
}

/// Returns when the replica has applied all that its group had committed before this call. For any group, with a round of
/// its own. Cancel-safe.
pub async fn catch_up(group: &Group, channel: &Arc<dyn Channel>) -> Result<()> {
    group.wait_applied(round(group, channel).await?).await
}

async fn serve<Round>(
    round: impl Fn() -> Round,
    mut waiting: mpsc::Receiver<Waiter>,
    is_shared: Arc<AtomicBool>,
) where
    Round: Future<Output = Result<Position>>,
{
    let mut readers = Vec::new();
    while waiting.recv_many(&mut readers, READERS_WAITING_MAX).await > 0 {
        for _ in 0..GATHERING_PASSES {
            yield_now().await;
            readers.extend(std::iter::from_fn(|| waiting.try_recv().ok()));
        }
        is_shared.store(readers.len() > SHARED_ROUND_READERS / 2, Ordering::Relaxed);

        let position = round().await;
        if is_injected("reader-joins-running-round") {
            readers.extend(std::iter::from_fn(|| waiting.try_recv().ok()));
        }

        for reader in readers.drain(..) {
            // The reader may have given up.
            let _ = reader.send(position.clone());
        }
    }
}

/// A round that ends early when the leader changes: a failed leader never answers.
async fn bounded_round(group: Group, channel: Arc<dyn Channel>) -> Result<Position> {
    let mut leadership = group.leadership();
    leadership.mark_unchanged();

    let began = Instant::now();
    let position = tokio::select! {
        biased;
        position = timeout(ROUND_MAX, round(&group, &channel)) => position.unwrap_or_else(|_| {
            Err(Error::unavailable(group.id(), "the leader does not answer"))
        }),
        _ = leadership.changed() => Err(Error::NotLeader {
            group: group.id(),
            leader: None,
        }),
    };

    // A failed round counts as slow, which turns the quick path off.
    group.record_round(if position.is_ok() { began.elapsed() } else { ROUND_MAX });
    position
}

async fn round(group: &Group, channel: &Arc<dyn Channel>) -> Result<Position> {
    match group.leading() {
        Ok(_) => group.read_position().await,
        Err(Error::NotLeader { leader: Some(leader), .. }) => ask_leader(group, channel, leader).await,
        Err(error) => Err(error),
    }
}

async fn ask_leader(group: &Group, channel: &Arc<dyn Channel>, leader: NodeId) -> Result<Position> {
    // The leader counts this term as a confirmation, so it must be read after the round's readers arrived.
    let confirmation = Confirmation { replica: group.replica(), term: group.term()? };
    let request = InternalRequest::read_position(group.id(), Some(confirmation));
    let call = Call { request, deadline: ROUND_MAX, forwarded: true, cluster: None };
    channel.node(leader).ask(call).await.map_err(|error| error.of_member(leader))
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicU64;

    use futures::FutureExt;
    use tokio::sync::Semaphore;

    use super::*;

    /// The running round may have read its position before a write that this reader must see.
    #[tokio::test]
    async fn a_reader_that_arrives_during_a_round_is_served_by_the_next_one() {
        let (rounds, gate) = (Arc::new(AtomicU64::new(0)), Arc::new(Semaphore::new(0)));
        let (begun, opened) = (Arc::clone(&rounds), Arc::clone(&gate));
        let (barrier, serving) = Barrier::with_rounds(move || {
            let index = begun.fetch_add(1, Ordering::SeqCst) + 1;
            let opened = Arc::clone(&opened);
            async move {
                opened.acquire().await.unwrap().forget();
                Ok(Position { term: 1, index })
            }
        });
        tokio::spawn(serving);
        let barrier = Arc::new(barrier);
        let asking = Arc::clone(&barrier);
        let early = tokio::spawn(async move { asking.position().await });
        while rounds.load(Ordering::SeqCst) == 0 {
            yield_now().await;
        }
        let mut late = Box::pin(barrier.position());
        assert_eq!((&mut late).now_or_never(), None);
        gate.add_permits(2);
        assert_eq!(early.await.unwrap().unwrap().index, 1);
        assert_eq!(late.await.unwrap().index, 2, "the round began before the reader arrived");
    }
}
