//! Scrubbing: compares the stored data of all replicas of the shards that this node leads.

use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Check, CheckResult, HashedRange};
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::TaskResult;
use quorate_base::telemetry::metrics;
use quorate_base::types::{Key, KeyRange, ReplicaId, shard};
use quorate_storage::machine::MachineError;
use quorate_storage::shard::{RangeHash, ReadError, ShardReader};

use crate::node::replicas::read_error::read_failed;
use crate::node::replicas::replica::Replica;
use crate::node::selfcheck::checks::PAGE_PAUSE;
use crate::node::selfcheck::comparison;
use crate::node::selfcheck::comparison::ComparisonResult;
use crate::node::selfcheck::rounds;
use crate::node::selfcheck::rounds::{NextScrub, ScrubRounds};

use crate::node::selfcheck::driver::{SelfCheck, voters};

/// Bytes of newest versions in one page.
const PAGE_BYTES: u64 = 512 * 1024;
/// How often a follower that lags behind the leader is asked again.
const PAGE_ATTEMPTS: usize = 5;
/// How long a busy follower is asked again. It keeps the history of a page for half of the retry window, 150 s.
const BUSY_MAX: Duration = Duration::from_secs(120);

/// The result of comparing one page.
struct Compared {
    page: HashedRange,
    bytes: u64,
    read: comparison::ReadResults<u64>,
    result: ComparisonResult<u64>,
    /// Whether a replica was left out because its node was busy.
    is_postponed: bool,
}

/// What a follower says about a page.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answer {
    /// The hash; `None` if it cannot read its data.
    Read(Option<u64>),
    /// Its node was too busy.
    Postponed,
    Missing,
}

/// A compared page.
struct Scrubbed {
    upto: Option<Key>,
    bytes: u64,
    is_settled: bool,
}

fn has_no_difference(found: &Result<Option<Compared>, ReadError>) -> bool {
    match found {
        Ok(Some(Compared { read, result, .. })) => {
            *result == ComparisonResult::Equal && read.diverged.is_empty() && !read.is_lost
        }
        Ok(None) => true,
        Err(_) => false,
    }
}

/// The page that begins at `from`, and its hash if this replica can read it. Blocks.
fn hash_page(
    reader: &ShardReader,
    from: &Key,
) -> Result<Option<(HashedRange, Option<RangeHash>)>, ReadError> {
    let Some(next) = reader.next_range(from, PAGE_BYTES)? else {
        return Ok(None);
    };
    let page = next.requested.clone();
    let hashed = next.hash().inspect_err(|error| error!(%error, "stored data cannot be read"));
    Ok(Some((page, hashed.ok())))
}

impl SelfCheck {
    /// Compares the stored data of all led shards until `stop`.
    pub async fn scrub(self, stop: CancellationToken) -> TaskResult {
        let rate = self.options.scrub_bytes_per_s;
        if rate == 0 {
            return Ok(());
        }
        let mut progress = self.checks.scrub_progress(self.clock.wall_ms()).await?;
        self.record_round(progress.completed_ms);
        let mut saved = (progress.clone(), Instant::now());
        let mut rounds = ScrubRounds::new(progress.next_key.clone(), self.options.scrub_interval);
        let began = Instant::now();
        loop {
            let led = self.led();
            let pause = match rounds.next(began.elapsed()) {
                _ if led.is_empty() => rounds::PAUSE,
                NextScrub::Wait(pause) => pause,
                NextScrub::Compare(range) => {
                    let scrubbed = self.scrub_next(led, &range, rate);
                    let Some((reached, is_settled)) = stop.run_until_cancelled(scrubbed).await else {
                        return Ok(());
                    };
                    if rounds.compared(reached, is_settled, began.elapsed()) {
                        progress.completed_ms = self.clock.wall_ms();
                        self.record_round(progress.completed_ms);
                    }
                    Duration::ZERO
                }
            };
            progress.next_key = rounds.next_key();
            if progress.is_worth_saving(&saved.0, saved.1.elapsed()) {
                self.checks.save_scrub_progress(&progress).await?;
                saved = (progress.clone(), Instant::now());
            }
            if stop.run_until_cancelled(sleep(pause)).await.is_none() {
                return Ok(());
            }
        }
    }

    fn record_round(&self, completed_ms: u64) {
        *self.scrubbed_ms.locked() = Some(completed_ms);
        self.report_scrub_age();
    }

    /// Compares the first page of these keys that belongs to a led shard. Returns the key to continue from,
    /// `None` at the end, and whether the page needs no further comparison.
    async fn scrub_next(&self, led: Vec<Replica>, keys: &KeyRange, rate: u64) -> (Option<Key>, bool) {
        // Read each descriptor once: the shard may be split at any time.
        let mut led = led.into_iter().map(|it| (it.reader().descriptor(), it));
        let Some((descriptor, replica)) = led.find(|(shard, _)| shard.range.overlaps(keys)) else {
            return (None, true);
        };
        let end = descriptor.range.end;
        let began = Instant::now();
        let (bytes, reached, is_settled) = match self.scrub_page(&replica, &keys.start).await {
            Ok(Some(Scrubbed { upto, bytes, is_settled })) => (bytes, upto, is_settled),
            // The page belongs to another shard by now.
            Ok(None) => (0, end, false),
            Err(error) => {
                warn!(%error, "page not compared; retrying soon");
                (PAGE_BYTES, end, false)
            }
        };
        // Every replica reads the same amount.
        let read = bytes * descriptor.replicas.len() as u64;
        let due = Duration::from_secs_f64(read as f64 / rate as f64);
        sleep(due.saturating_sub(began.elapsed())).await;
        (reached, is_settled)
    }

    async fn scrub_page(&self, replica: &Replica, from: &Key) -> Result<Option<Scrubbed>> {
        let mut found = self.compare_page(replica, from).await;
        // Quarantine a replica only for a difference that was found twice.
        if !has_no_difference(&found) {
            found = self.compare_page(replica, from).await;
        }
        // The next comparison shows whether the difference is gone.
        let is_equal = has_no_difference(&found);
        match found {
            Ok(None) => Ok(None),
            Ok(Some(compared)) => {
                let Compared { page, bytes, read, result, is_postponed } = compared;
                let is_settled = is_equal && !is_postponed;
                self.handle_unreadable(replica, read).await;
                self.handle_result(replica.group(), "stored data", result).await;
                Ok(Some(Scrubbed { upto: page.range.end, bytes, is_settled }))
            }
            Err(ReadError::Machine(error)) => {
                self.handle_unreadable_here(replica, &error).await;
                Err(Error::Internal(error.to_string()))
            }
            Err(error) => Err(read_failed(error, replica.group().id())),
        }
    }

    /// Quarantines the replicas that cannot read their data.
    pub(super) async fn handle_unreadable(&self, replica: &Replica, read: comparison::ReadResults<u64>) {
        let shard = replica.reader().row().descriptor.id;
        if read.is_lost {
            metrics::replicas_differ();
            error!(%shard, "stored data unreadable on all answering replicas: restore it from a backup");
        }
        for id in read.diverged {
            metrics::replicas_differ();
            error!(%shard, replica = %id, "replica cannot read its stored data, but another replica can");
            if let Err(error) = self.quarantine(replica.group(), id).await {
                warn!(%shard, replica = %id, %error, "replica not quarantined yet; retrying");
            }
        }
    }

    /// This replica cannot read its data to find the end of the page, so the others cannot be asked about the
    /// same page. At least one of them must be healthy.
    async fn handle_unreadable_here(&self, replica: &Replica, error: &MachineError) {
        let own = replica.group().replica();
        error!(replica = %own, %error, "stored data cannot be read");
        let others = self.state_of_others(replica.group()).await;
        let mut found = vec![(own, None)];
        found.extend(others.healthy.into_iter().map(|id| (id, Some(0))));
        self.handle_unreadable(replica, comparison::read(&found)).await;
    }

    async fn compare_page(&self, replica: &Replica, from: &Key) -> Result<Option<Compared>, ReadError> {
        // The page gets its timestamp after this wait, so that the others still have its history.
        let permit = self.checks.pace.permit().await;
        // The replica may have been removed meanwhile, and its keys with it.
        if !self.registry.is_open(replica.group().replica()) {
            return Ok(None);
        }
        let (reader, from) = (replica.reader().clone(), from.clone());
        let read = permit.run(move || hash_page(&reader, &from));
        let Some((page, hashed)) = read.await? else {
            return Ok(None);
        };
        let others = self.others(replica.group());
        let answers = join_all(others.iter().map(|other| self.hash_of(replica, *other, &page))).await;
        let is_postponed = answers.contains(&Answer::Postponed);
        let hashes = others.iter().zip(answers).filter_map(|(other, answer)| match answer {
            Answer::Read(hash) => Some((other.id, hash)),
            Answer::Postponed | Answer::Missing => None,
        });
        let mut found: Vec<(ReplicaId, Option<u64>)> = hashes.collect();
        found.push((replica.group().replica(), hashed.map(|hashed| hashed.hash)));
        let bytes = hashed.map_or(PAGE_BYTES, |hashed| hashed.bytes);
        metrics::scrubbed(bytes);
        let read = comparison::read(&found);
        let result = comparison::compare(&read.values, voters(&others));
        Ok(Some(Compared { page, bytes, read, result, is_postponed }))
    }

    /// Retries if the replica has not applied enough yet, or if its node is busy.
    async fn hash_of(&self, of: &Replica, peer: shard::Replica, page: &HashedRange) -> Answer {
        let began = Instant::now();
        let (mut failures, mut without_hash) = (0, Answer::Missing);
        while failures < PAGE_ATTEMPTS && began.elapsed() < BUSY_MAX {
            match self.ask(of.group(), peer, Check::RangeHash(page.clone())).await {
                Ok(CheckResult::RangeHash(hash)) => return Answer::Read(Some(hash)),
                Ok(CheckResult::Unreadable) => return Answer::Read(None),
                Ok(CheckResult::RollingHashes(_) | CheckResult::Quarantined) => return Answer::Missing,
                Err(Error::Overloaded { .. }) => without_hash = Answer::Postponed,
                Err(_) => failures += 1,
            }
            sleep(PAGE_PAUSE).await;
        }
        without_hash
    }
}
