//! A workload in which several clients read and write the same keys, and record all requests and answers.
//!
//! The same code runs over gRPC and in the simulation. It reaches nodes through a [`Channel`], takes the time
//! from tokio, which may be paused, and derives its random choices from a seed. Each client sends one request
//! at a time. A write without a final answer is resent to other nodes under its request id until the request
//! times out. Then its outcome stays unknown and the client continues.
//!
//! Some writes require that a scanned range has no other keys.
//!
//! [`layout`] lists the kinds of keys: registers, counters, lists, sets, groups of keys that are written
//! together, and groups that are scanned and deleted by range. [`final_reads`] reads the data after the run.
//! [`lost`] counts acknowledged writes that are missing, and [`copies`] checks reads of all keys at one timestamp;
//! `testkit/linear` checks linearizability.

pub mod layout;
pub mod choice;
pub mod lost;
pub mod copies;
mod client;

#[doc(hidden)]
pub mod model;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use quorate_api::error::Result;
use quorate_api::wire::request::{Channel, Get, KeyRequest};
use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Seeded;
use quorate_base::env::sync::Locked;
use quorate_base::types::Key;
use quorate_base::types::request::ReadKind;
use quorate_client::{RequestIds, Sender, sender};

use crate::mix::choice::{Choice, Ratios};
use crate::mix::client::Client;
use crate::mix::layout::{Counts, Layout};
use crate::observed::{Answer, Asked, Moment, Observed};

/// The cluster that the clients use, and the clocks.
#[derive(Clone)]
pub struct Target {
    /// Connects to nodes.
    pub channel: Arc<dyn Channel>,
    /// Client addresses of the nodes, `host:port`. At least one.
    pub addresses: Vec<String>,
    /// The wall clock for request ids.
    pub wall: Clock,
    /// The start of the run. Every [`Moment`] is relative to it.
    pub started: Instant,
}

impl Target {
    /// The time since the start of the run.
    pub fn moment(&self) -> Moment {
        let passed = self.started.elapsed().as_micros();
        Moment(u64::try_from(passed).unwrap_or(u64::MAX))
    }

    fn sender(&self, first: usize, seed: u64, attempt: Duration) -> Result<Sender> {
        let wall = self.wall.clone();
        let randomness = Mutex::new(Seeded::new(seed));
        let ids = RequestIds::new(
            move || wall.wall_ms(),
            move || {
                let mut bytes = [0; 10];
                let mut randomness = randomness.locked();
                randomness.fill(&mut bytes);
                bytes
            },
        );
        let options = sender::Options { attempt, first, ..sender::Options::default() };
        Sender::new(Arc::clone(&self.channel), self.addresses.clone(), Arc::new(ids), options)
    }
}

/// What the clients request, and the timeouts.
#[derive(Debug, Clone)]
pub struct Options {
    /// Number of concurrent clients.
    pub clients: u32,
    /// Determines all random choices.
    pub seed: u64,
    /// The prefix of every key. No key with this prefix may exist when the run starts.
    pub prefix: String,
    /// The number of keys of each kind.
    pub counts: Counts,
    /// How often each action is chosen.
    pub ratios: Ratios,
    /// Minimum size of a value, which also contains a unique number.
    pub value_bytes: usize,
    /// Timeout of one attempt at one node.
    pub attempt: Duration,
    /// Timeout of a request with all its attempts.
    pub request_timeout: Duration,
    /// Average pause of a client between two requests; at least one millisecond.
    pub pause: Duration,
}

impl Default for Options {
    fn default() -> Options {
        Options {
            clients: 8,
            seed: 1,
            prefix: String::new(),
            counts: Counts::default(),
            ratios: Ratios::default(),
            value_bytes: 32,
            attempt: Duration::from_secs(1),
            request_timeout: Duration::from_secs(4),
            pause: Duration::from_millis(4),
        }
    }
}

/// Numbers of requests so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// Requests with an answer.
    pub answered: u64,
    /// Acknowledged writes, a part of `answered`.
    pub acknowledged: u64,
    /// Requests without an answer, and rejected requests.
    pub failed: u64,
}

/// Running clients. Dropping it stops them and discards their history.
#[derive(Debug)]
pub struct Mix {
    stop: watch::Sender<bool>,
    progress: watch::Sender<Progress>,
    clients: JoinSet<Vec<Observed>>,
}

impl Mix {
    /// Starts the clients. Fails if the target has no address.
    pub fn start(target: &Target, options: &Options) -> Result<Mix> {
        let (stop, stopped) = watch::channel(false);
        let (progress, _) = watch::channel(Progress::default());
        let mut clients = JoinSet::new();
        for number in 0..options.clients {
            let seed = seed_of(options.seed, number);
            let layout = Layout::new(&options.prefix);
            let client = Client::new(
                number,
                Arc::new(target.sender(number as usize, !seed, options.attempt)?),
                target.clone(),
                options.clone(),
                Choice::new(seed, layout, options.counts, options.ratios),
                stopped.clone(),
                progress.clone(),
            );
            clients.spawn(client.run());
        }
        Ok(Mix { stop, progress, clients })
    }

    /// The numbers of requests so far.
    pub fn progress(&self) -> Progress {
        *self.progress.borrow()
    }

    /// Waits until `count` more writes are acknowledged. Returns false after `limit`. Cancel-safe.
    pub async fn wait_acknowledged(&self, count: u64, limit: Duration) -> bool {
        let mut progress = self.progress.subscribe();
        let goal = progress.borrow().acknowledged + count;
        let reached = progress.wait_for(|progress| progress.acknowledged >= goal);
        tokio::time::timeout(limit, reached).await.is_ok()
    }

    /// Stops the clients immediately and returns all requests in the order of their start. Writes in progress
    /// are recorded as unknown.
    pub async fn stop(mut self) -> Vec<Observed> {
        self.stop.send_replace(true);
        let mut history = Vec::new();
        while let Some(seen) = self.clients.join_next().await {
            history.extend(seen.expect("clients do not panic"));
        }
        history.sort_by_key(|observed| (observed.began, observed.client));
        history
    }
}

/// Reads every key of the history with linearizable reads, one after the other, and records them under the
/// client number `client`. After `limit`, the remaining keys are recorded as unknown.
pub async fn final_reads(
    target: &Target,
    history: &[Observed],
    client: u32,
    limit: Duration,
) -> Result<Vec<Observed>> {
    let end = Instant::now() + limit;
    let sender = target.sender(0, u64::from(client), FINAL_ATTEMPT)?;
    let mut reads = Vec::new();
    for key in keys_of(history) {
        let read = ReadKind::Linearizable;
        let get = KeyRequest::get(Get { key: key.clone(), read });
        let began = target.moment();
        let left = end.saturating_duration_since(Instant::now());
        let answer = match sender.send(get, Some(left)).await {
            Ok((found, answered)) => Answer::Found(found.map(Into::into), answered),
            Err(_) => Answer::Unknown,
        };
        reads.push(Observed {
            client,
            asked: Asked::Get { key, read },
            began,
            ended: target.moment(),
            answer,
        });
    }
    Ok(reads)
}

/// Timeout of one attempt of a final read.
const FINAL_ATTEMPT: Duration = Duration::from_secs(2);

/// Every key that was requested by name or returned by a scan.
fn keys_of(history: &[Observed]) -> BTreeSet<Key> {
    let mut keys = BTreeSet::new();
    for observed in history {
        match &observed.asked {
            Asked::Get { key, .. } => {
                keys.insert(key.clone());
            }
            Asked::Write(write) => {
                keys.extend(write.operations().iter().map(|operation| operation.key().clone()));
            }
            Asked::Scan { .. } => {}
        }
        match &observed.answer {
            Answer::Scanned { entries, .. } => {
                keys.extend(entries.iter().map(|entry| entry.key.clone()));
            }
            Answer::Found(..) | Answer::Wrote(..) | Answer::Unknown | Answer::Refused => {}
        }
    }
    keys
}

/// Derives the seed of a client, so that clients make independent choices.
fn seed_of(seed: u64, client: u32) -> u64 {
    seed ^ u64::from(client + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mix::lost::lost;
    use crate::mix::model::{Model, StoreFault};
    use quorate_base::types::request::{WriteAnswer, WriteKind};

    /// Runs the workload on a store with this fault. Returns its history and the final reads.
    async fn run(store_fault: StoreFault, seed: u64) -> (Vec<Observed>, Vec<Observed>) {
        let target = Model::new(store_fault, seed).target();
        let options = Options { seed, ..Options::default() };
        let mix = Mix::start(&target, &options).unwrap();
        assert!(mix.wait_acknowledged(2_000, Duration::from_secs(600)).await);
        let history = mix.stop().await;
        let limit = Duration::from_secs(60);
        let finals = final_reads(&target, &history, options.clients, limit).await;
        (history, finals.unwrap())
    }

    #[tokio::test(start_paused = true)]
    async fn the_same_seed_gives_the_same_run() {
        assert_eq!(run(StoreFault::None, 7).await, run(StoreFault::None, 7).await);
        assert_ne!(run(StoreFault::None, 7).await, run(StoreFault::None, 8).await);
    }

    #[tokio::test(start_paused = true)]
    async fn each_client_sends_one_request_at_a_time() {
        let (history, _) = run(StoreFault::None, 1).await;
        for client in 0..Options::default().clients {
            let own = history.iter().filter(|seen| seen.client == client);
            let mut own: Vec<&Observed> = own.collect();
            // The keys of a batch belong to one request.
            own.dedup_by_key(|seen| (seen.began, seen.ended));
            assert!(own.len() > 100);
            assert!(own.windows(2).all(|pair| pair[0].ended <= pair[1].began));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_workload_covers_every_kind_of_request_and_answer() {
        let (history, finals) = run(StoreFault::None, 2).await;
        let count = |is: fn(&Observed) -> bool| history.iter().filter(|seen| is(seen)).count();
        let found = count(|seen| matches!(seen.answer, Answer::Found(Some(_), _)));
        let absent = count(|seen| matches!(seen.answer, Answer::Found(None, _)));
        let scanned = count(|seen| matches!(seen.answer, Answer::Scanned { .. }));
        let refused = count(|seen| {
            let failed = |outcome: &WriteAnswer| matches!(outcome, WriteAnswer::ConditionFailed { .. });
            matches!(&seen.answer, Answer::Wrote(outcome, _) if failed(outcome))
        });
        let ranges = count(|seen| {
            let range = |kind: &WriteKind| matches!(kind, WriteKind::Range { .. });
            matches!(&seen.asked, Asked::Write(write) if range(&write.kind))
        });
        for count in [found, absent, scanned, refused, ranges] {
            assert!(count > 10, "{found} {absent} {scanned} {refused} {ranges}");
        }
        let with_ranges =
            history.iter().filter(|seen| matches!(&seen.asked, Asked::Write(write) if write.has_ranges()));
        let done =
            with_ranges.filter(|seen| matches!(seen.answer, Answer::Wrote(WriteAnswer::Done { .. }, _)));
        assert!(done.count() > 10);
        assert!(finals.iter().all(|read| matches!(read.answer, Answer::Found(..))));
    }

    #[tokio::test(start_paused = true)]
    async fn no_lost_write_is_reported_for_a_correct_store() {
        for seed in 0..5 {
            let (history, finals) = run(StoreFault::None, seed).await;
            let lost = lost(&history, &finals, &Layout::new(""));
            assert_eq!(lost.details, Vec::<String>::new());
            assert!(lost.checked > 40, "{lost:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lost_writes_are_detected_without_the_linearizability_checker() {
        let (history, finals) = run(StoreFault::LosesWrites, 3).await;
        let lost = lost(&history, &finals, &Layout::new(""));
        assert!(lost.writes > 0 && !lost.details.is_empty(), "{lost:?}");
    }
}
