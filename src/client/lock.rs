//! Locks that renew themselves.
//!
//! A lock is a key with a time to live and a value that only its holder knows. One task takes the lock, renews it and releases
//! it, so a caller that is cancelled leaves nothing behind. The holder counts the time from the first attempt of each write,
//! and the cluster from a later moment. So the holder's time ends first, whatever the wall clocks show.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use quorate_api::error::{Advice, Effect, Error, Result};
use quorate_base::env::tasks::spawn;
use quorate_base::types::request::{Condition, Operation};
use quorate_base::types::ttl::RESTARTED_MAX;
use quorate_base::types::{Key, KeyRange, Timestamp, Ttl, Value};

use crate::kv::{Expiring, Kv, Outcome, WriteOptions};
use crate::lock_waiters::pause;
use crate::watch::{WatchBatch, WatchOptions};

/// The pause after an error, so that a client whose requests fail at once does not flood the nodes.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// A lock that this client has taken. Dropping it releases it in the background.
#[derive(Debug)]
pub struct Lock {
    condition: Condition,
    fence: Timestamp,
    until: watch::Receiver<Instant>,
    release: oneshot::Sender<()>,
    released: oneshot::Receiver<Result<()>>,
}

/// One attempt to hold a key. Each has another value, so that a late write of an earlier one is not mistaken for it.
struct Claim {
    kv: Kv,
    key: Key,
    value: Value,
    ttl: Ttl,
}

impl Kv {
    /// Takes a lock, and renews it in the background until it is released or dropped. If this process dies, the lock is free
    /// after `ttl`, which can be at most 10 minutes. Cancel-safe.
    ///
    /// Waits for another holder for the time `wait`, or without a limit if that is `None`. Returns `None` if the key has not
    /// become free. Waiting needs the right to read the key, and continues while the cluster is unavailable.
    ///
    /// # Examples
    /// ```no_run
    #[doc = include_str!("examples/lock.rs")]
    /// ```
    pub async fn lock(&self, key: Key, ttl: Ttl, wait: Option<Duration>) -> Result<Option<Lock>> {
        if ttl.duration() > RESTARTED_MAX {
            return Err(Error::invalid(
                "ttl",
                "a lock can have at most 600 s, since a wrong clock can shorten a longer time",
            ));
        }
        let end = wait.and_then(|wait| Instant::now().checked_add(wait));
        let is_over = || end.is_some_and(|end| Instant::now() >= end);

        // If the time ends in the line, the waiter still tries once.
        let place = self.lock_lines().join(self.keyspace().cloned(), key.clone());
        let _front = unless_ended(end, place.reach_front()).await;

        let mut changes = None;
        let mut missed: u32 = 0;
        loop {
            let began = Instant::now();
            match self.try_lock(key.clone(), ttl).await {
                Ok(None) if !is_over() => {}
                Err(error) if can_pass(&error) && !is_over() => {
                    sleep(RETRY_PAUSE).await;
                    continue;
                }
                result => return result,
            }
            let watch = changes.get_or_insert_with(|| {
                self.watch(WatchOptions::of(KeyRange::of_key(&key))).enumerate().boxed()
            });
            let last_try = began.elapsed();
            let next_pause = || {
                let drawn = pause(missed, last_try, self.sender().ids().jitter());
                missed = missed.saturating_add(1);
                drawn
            };
            let waited = unless_ended(end, may_be_free(watch, next_pause)).await;
            match waited.unwrap_or(Ok(())) {
                // As after a restore. Only the present state of the key matters.
                Err(error) if error.is_history_lost() => changes = None,
                other => other?,
            }
        }
    }

    async fn try_lock(&self, key: Key, ttl: Ttl) -> Result<Option<Lock>> {
        let claim =
            Claim { kv: self.clone(), key, value: self.sender().ids().next().to_string().into(), ttl };
        let (taken, answer) = oneshot::channel();
        spawn(claim.run(taken));
        answer.await.unwrap_or_else(|_| Err(ended()))
    }
}

impl Lock {
    /// Higher than that of every earlier holder. Give it to other systems, so that they can refuse late requests of those.
    pub fn fence(&self) -> Timestamp {
        self.fence
    }

    /// Makes a write in the same keyspace succeed only while no other client has had the lock.
    pub fn condition(&self) -> Condition {
        self.condition.clone()
    }

    /// No other client gets the lock before this moment. Each renewal moves it.
    pub fn until(&self) -> Instant {
        *self.until.borrow()
    }

    /// False after the lock could not be renewed in time, or its key was changed by another client.
    pub fn is_held(&self) -> bool {
        Instant::now() < self.until()
    }

    /// Returns when [`Lock::until`] has changed, or the lock is lost. Cancel-safe.
    pub async fn changed(&mut self) {
        let until = *self.until.borrow();
        tokio::select! {
            biased;
            Ok(()) = self.until.changed() => {}
            () = sleep_until(until) => {}
        }
    }

    /// Returns when the lock is lost. Use it in `select!` with the work that needs the lock. Cancel-safe.
    pub async fn lost(&mut self) {
        while self.is_held() {
            self.changed().await;
        }
    }

    /// Frees the lock for other clients. After an error, it is free after its time to live.
    pub async fn release(self) -> Result<()> {
        drop(self.release);
        self.released.await.unwrap_or_else(|_| Err(ended()))
    }
}

impl Claim {
    async fn run(self, taken: oneshot::Sender<Result<Option<Lock>>>) {
        let (fence, until) = match self.take().await {
            Ok(Some(held)) => held,
            other => return drop(taken.send(other.map(|_| None))),
        };
        // A renewal that waited behind the other requests of the program could be too late.
        let claim = Claim { kv: self.kv.with_own_permits(), ..self };
        let (renewed, until) = watch::channel(until);
        let ((release, is_dropped), (done, released)) = (oneshot::channel(), oneshot::channel());
        // If the caller is gone, the lock is dropped here.
        drop(taken.send(Ok(Some(Lock { condition: claim.condition(), fence, until, release, released }))));
        tokio::select! {
            biased;
            _ = is_dropped => {}
            () = claim.renew(&renewed) => {}
        }
        let _ = done.send(claim.release().await);
    }

    /// The fence and the end of the lock; `None` if another client has it.
    async fn take(&self) -> Result<Option<(Timestamp, Instant)>> {
        let absent = Condition::Version { key: self.key.clone(), version: Timestamp::ZERO };
        let error = match self.put(absent).await {
            // With less time, a lock would be lost before its first renewal.
            Ok(Some((_, until))) if until < Instant::now() + self.ttl.duration() / 2 => {
                Error::unavailable("the lock", "the write took more than half of its time to live")
            }
            Err(error) if error.effect() == Effect::Unknown => error,
            result => return result,
        };
        // Otherwise it ends by itself.
        let _ = self.release().await;
        Err(error)
    }

    /// Returns when the lock is lost.
    async fn renew(&self, renewed: &watch::Sender<Instant>) {
        // The first renewal must find another member if this node fails. Requests work without that knowledge.
        let _ = self.kv.sender().learn_cluster(Some(self.ttl.duration() / 4)).await;

        loop {
            let until = *renewed.borrow();
            sleep_until(until - self.ttl.duration() * 2 / 3).await;
            match timeout_at(until, self.put(self.condition())).await {
                // The holder may have seen the end already.
                _ if Instant::now() >= until => return,
                Ok(Ok(Some((_, later)))) => _ = renewed.send_replace(later),
                Ok(Ok(None)) => {
                    renewed.send_replace(Instant::now());
                    return;
                }
                Ok(Err(_)) | Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    async fn put(&self, condition: Condition) -> Result<Option<(Timestamp, Instant)>> {
        let record = (self.key.clone(), self.value.clone());
        let Expiring { written, until } =
            self.kv.put_with_ttl(vec![condition], record, self.ttl, WriteOptions::default()).await?;
        Ok(match written.outcome {
            Outcome::Done { version, .. } => Some((version, until)),
            Outcome::ConditionFailed { .. } => None,
        })
    }

    async fn release(&self) -> Result<()> {
        let delete = Operation::Delete { key: self.key.clone() };
        self.kv.write(vec![self.condition()], vec![delete], WriteOptions::default()).await.map(drop)
    }

    fn condition(&self) -> Condition {
        Condition::Value { key: self.key.clone(), value: self.value.clone() }
    }
}

/// Returns after a deletion of the key and a pause in which no other client has taken it. Also returns when the watch is open,
/// since the key can have been deleted just before.
async fn may_be_free(
    changes: &mut BoxStream<'static, (usize, Result<WatchBatch>)>,
    mut next_pause: impl FnMut() -> Duration,
) -> Result<()> {
    let mut try_at = None;
    loop {
        let Some(next) = unless_ended(try_at, changes.next()).await else { return Ok(()) };
        let last = match next.ok_or_else(ended)? {
            (1.., Ok(mut batch)) => batch.changes.pop(),
            (_, Err(error)) if !can_pass(&error) => return Err(error),
            (_, Ok(_) | Err(_)) => None,
        };
        let Some(last) = last else { return Ok(()) };
        if last.value.is_some() {
            try_at = None;
            continue;
        }

        // A timer would take a millisecond even for no pause.
        let drawn = next_pause();
        if drawn.is_zero() {
            return Ok(());
        }
        try_at = Some(Instant::now() + drawn);
    }
}

async fn unless_ended<T>(end: Option<Instant>, work: impl Future<Output = T>) -> Option<T> {
    match end {
        None => Some(work.await),
        Some(end) => timeout_at(end, work).await.ok(),
    }
}

fn can_pass(error: &Error) -> bool {
    !matches!(error.advice(), Advice::Fix | Advice::Stop)
}

fn ended() -> Error {
    Error::Internal("the task of the lock has ended".to_owned())
}

#[cfg(test)]
mod tests {
    use futures::stream;
    use quorate_base::types::request::KeyVersion;

    use super::*;

    /// The seconds until a waiter with pauses of 5 s tries. A batch arrives each second, with `p` for a put and `d` for a deletion.
    async fn seconds_to_try(batches: &[&str]) -> u64 {
        let arriving = stream::iter(batches.iter().map(|kinds| batch_of(kinds)).collect::<Vec<_>>()).then(
            |batch| async move {
                sleep(Duration::from_secs(1)).await;
                (1_usize, Ok::<_, Error>(batch))
            },
        );
        let mut changes = arriving.chain(stream::pending()).boxed();

        let began = Instant::now();
        may_be_free(&mut changes, || Duration::from_secs(5)).await.unwrap();
        began.elapsed().as_secs()
    }

    fn batch_of(kinds: &str) -> WatchBatch {
        let changes = kinds.chars().map(|kind| KeyVersion {
            key: "lock".into(),
            value: (kind == 'p').then(|| "holder".into()),
            version: Timestamp::ZERO,
            ttl: None,
        });
        WatchBatch { changes: changes.collect(), resolved: None }
    }

    #[tokio::test(start_paused = true)]
    async fn a_waiter_skips_a_deletion_if_a_put_follows_before_the_end_of_its_pause() {
        assert_eq!(seconds_to_try(&["pd"]).await, 1 + 5);
        assert_eq!(seconds_to_try(&["d", "p", "dp", "p", "p", "p", "p", "p", "p", "d"]).await, 10 + 5);
    }
}
