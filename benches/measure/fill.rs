//! Stores the keys before a measurement. The clients use no library, so this file has all their retries.

use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use quorate::commands::measure::load::Sequence;
use quorate::error::Error;
use tokio::time::{Instant, sleep, timeout};

use super::load::Done;
use super::requests::{Connections, Data};
use crate::Failed;
use crate::client::{Api, Client};
use crate::stores::Routes;

const CLIENTS: usize = 16;
/// The most keys that a write may have in each API. etcd also accepts only 1.5 MiB.
const QUORATE_KEYS_MAX: usize = 1_000;
const ETCD_KEYS_MAX: usize = 128;
const WRITE_BYTES_MAX: usize = 256 * 1024;
/// A write has failed if it has no answer within this time, or finds no leader.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The load ends if a write is not stored within this time.
const REPEATING_MAX: Duration = Duration::from_secs(60);
/// The pause before a write is repeated, unless the store asks for another one.
const PAUSE: Duration = Duration::from_millis(50);

/// The load of one store, which may take several turns.
pub(crate) struct Filling {
    data: Data,
    /// Attempts that were refused as `OVERLOADED`.
    pub(crate) refusals: Cell<u64>,
    /// Attempts that had no effect because a shard was split or its leader changed.
    pub(crate) redirections: Cell<u64>,
    /// The longest time for one write, with all its attempts.
    pub(crate) slowest: Cell<Duration>,
}

impl Data {
    /// Stores the keys with these numbers. A failed write is only a warning, if its repetition succeeds.
    pub(crate) async fn fill(self, routes: &Routes, numbers: Range<u64>) -> Result<(), Failed> {
        Filling::new(self).store(routes, numbers).await.map(drop)
    }
}

impl Filling {
    pub(crate) fn new(data: Data) -> Filling {
        Filling { data, refusals: Cell::default(), redirections: Cell::default(), slowest: Cell::default() }
    }

    /// Stores the keys with these numbers in ascending order. The result counts keys as requests. It has an error for each
    /// write that failed before it was stored.
    pub(crate) async fn store(&self, routes: &Routes, numbers: Range<u64>) -> Result<Done, Failed> {
        let keys_max = if routes.api == Api::Quorate { QUORATE_KEYS_MAX } else { ETCD_KEYS_MAX };
        let count = (WRITE_BYTES_MAX / self.data.value_bytes.max(1)).clamp(1, keys_max) as u64;
        let (connections, left) = (Connections::open(routes).await?, RefCell::new(numbers.clone()));
        let clients = connections.clients.iter().cycle().take(CLIENTS);
        let began = Instant::now();
        let errors = try_join_all(clients.map(|client| self.write_all(client.clone(), &left, count))).await?;
        let keys = numbers.end - numbers.start;
        Ok(Done {
            requests: keys,
            per_second: keys as f64 / began.elapsed().as_secs_f64(),
            errors: errors.into_iter().flatten().collect(),
            ..Done::default()
        })
    }

    /// One client. Returns the first failure of each write that had one.
    async fn write_all(
        &self,
        mut client: Client,
        left: &RefCell<Range<u64>>,
        count: u64,
    ) -> Result<Vec<Failed>, Failed> {
        let mut failures = Vec::new();
        while let Some(numbers) = take_first(left, count) {
            failures.extend(self.write(&mut client, numbers).await?);
        }
        Ok(failures)
    }

    /// Repeats a write until it is stored. Returns its first failure.
    async fn write(&self, client: &mut Client, numbers: Range<u64>) -> Result<Option<Failed>, Failed> {
        let (first, mut random) = (numbers.start, Sequence::new(numbers.start));
        let pairs: Vec<_> =
            numbers.map(|number| (Data::key(number), random.value(self.data.value_bytes))).collect();
        let (began, mut failure) = (Instant::now(), None);
        while let Err(error) = attempt(client, pairs.clone()).await {
            if began.elapsed() > REPEATING_MAX {
                return Err(format!("key {first} is not stored after {REPEATING_MAX:?}: {error}").into());
            }
            let pause = self.count_if_expected(&error, began.elapsed());
            if pause.is_none() && failure.is_none() {
                eprintln!("warning: the write of key {first} has failed and is repeated: {error}");
                failure = Some(error);
            }
            sleep(pause.unwrap_or(PAUSE)).await;
        }
        self.slowest.set(self.slowest.get().max(began.elapsed()));
        Ok(failure)
    }

    /// Returns the pause before the next attempt, or `None` if a healthy store does not answer with this error.
    fn count_if_expected(&self, error: &Failed, waited: Duration) -> Option<Duration> {
        let error = error.downcast_ref::<Error>()?;
        if let Error::Overloaded { retry_after, .. } = error {
            self.refusals.set(self.refusals.get() + 1);
            return Some(*retry_after);
        }
        let has_moved = matches!(
            error,
            Error::StaleEpoch { .. }
                | Error::NotLeader { .. }
                | Error::NotFound { .. }
                | Error::Unavailable { .. }
        );
        if !has_moved || waited > ANSWER_MAX {
            return None;
        }
        self.redirections.set(self.redirections.get() + 1);
        Some(PAUSE)
    }
}

fn take_first(left: &RefCell<Range<u64>>, count: u64) -> Option<Range<u64>> {
    let mut left = left.borrow_mut();
    let taken = left.start..left.end.min(left.start + count);
    left.start = taken.end;
    (!taken.is_empty()).then_some(taken)
}

async fn attempt(client: &mut Client, pairs: Vec<(Bytes, Bytes)>) -> Result<(), Failed> {
    timeout(ANSWER_MAX, client.put_all(pairs))
        .await
        .map_err(|_| format!("no answer within {ANSWER_MAX:?}"))?
}
