//! Copies the cluster into a standby during the faults. Now and then the run is stopped in the middle and started again.
//!
//! After each round, failed ones too, the standby must have the keys that the source had at the reported timestamp. Only
//! if it reports later writes may a key be newer. The end of the last whole round must stay readable, as for a backup. The
//! standby is one node with several shards, and has no faults of its own. It must refuse every linearizable read.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use futures::TryStreamExt;
use futures::future::join_all;
use futures::stream::BoxStream;
use quorate::client::kv::{ReadOptions, ScanOptions};
use quorate::client::{Admin, Kv, Sender, Snapshots};
use quorate::env::rng::Randomness;
use quorate::error::{Error, Result};
use quorate::standby::run::Run;
use quorate::standby::source::Source;
use quorate::standby::target;
use quorate::standby_record::{Progress, is_copied};
use quorate::testkit::mix::Target;
use quorate::types::request::{KeyVersion, ReadKind, Versioned};
use quorate::types::standby::OWN_STATE;
use quorate::types::{ClusterId, Key, KeyRange, NodeId, Timestamp};
use quorate::wire::request::{Page, ReadChanges};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::cluster::Cluster;
use super::fault::Plan;
use super::net::{CLIENTS, Net};
use super::trace::Trace;
use super::watch::Watch;
use super::{bank, copies, promotion, seats};

const NODE: NodeId = NodeId(1);
/// Least and most time of a run after its first round.
const RUN_MS_MIN: u64 = 2_000;
const RUN_MS_MAX: u64 = 10_000;
/// Pause after an error, and when there is nothing to check.
const PAUSE: Duration = Duration::from_millis(100);
/// With little memory for answers, the source needs longer for one comparison than the standby for a round.
const COMPARISONS_AT_ONCE: usize = 8;

/// A running standby.
pub struct Standby {
    tasks: JoinSet<()>,
    found: Arc<Mutex<Found>>,
    has_wrong_clocks: bool,
    sender: Arc<Sender>,
    _cluster: Cluster,
}

#[derive(Default)]
struct Found {
    /// Not compared with the source yet.
    states: VecDeque<Reported>,
    /// When the last state without later writes was read that has been compared.
    compared: Option<Instant>,
    violations: Vec<String>,
}

/// The keys of the standby, and what it reports about them.
#[derive(Clone)]
struct Reported {
    read: Instant,
    complete: Timestamp,
    has_later: bool,
    keys: BTreeMap<Key, KeyVersion>,
}

impl Found {
    /// Takes the results for the first states, up to one that must be repeated. Returns whether there was any.
    fn take_results(&mut self, results: Vec<Result<Vec<String>>>) -> bool {
        let waiting = self.states.len();
        for result in results {
            match result {
                Ok(differences) => {
                    let state = self.states.pop_front().expect("each result has a state");
                    self.violations.extend(differences);
                    self.compared = self.compared.max((!state.has_later).then_some(state.read));
                }
                // After a jump of a clock, the history is gone.
                Err(Error::Invalid { .. }) => drop(self.states.pop_front()),
                Err(_) => break,
            }
        }
        self.states.len() < waiting
    }
}

impl Standby {
    /// Starts the node and the copying.
    pub fn start(source: &Target, plan: &Plan) -> Standby {
        let trace = Trace::new(false);
        let net = Net::new(trace.clone(), Watch::new(1));
        let mut cluster = Cluster::new(net, &Plan { nodes: 1, drifts_ppm: vec![0], ..plan.clone() }, trace);
        cluster.start(NODE);
        let wall = cluster.clock(NODE);
        let (channel, addresses) = (cluster.net.channel(CLIENTS), vec![NODE.to_string()]);
        let standby = copies::sender(&Target { channel, addresses, wall, started: source.started }, 0);
        let (mut tasks, found) = (JoinSet::new(), Arc::<Mutex<Found>>::default());
        tasks.spawn(copy(source.clone(), Arc::clone(&standby), Arc::clone(&found)));
        tasks.spawn(compare_all(copies::sender(source, 0), Arc::clone(&found)));
        Standby {
            tasks,
            found,
            has_wrong_clocks: plan.has_wrong_clocks(),
            sender: standby,
            _cluster: cluster,
        }
    }

    /// Checks that the standby has finished a whole round since a moment, and that all states until then were compared.
    pub fn has_caught_up(&self, since: Instant) -> Result<(), String> {
        let found = lock(&self.found);
        match self.has_wrong_clocks || found.compared >= Some(since) {
            true => Ok(()),
            false => Err(format!("{} states are not compared", found.states.len())),
        }
    }

    /// Stops the copying, promotes the standby, and returns all violations.
    pub async fn stop(mut self) -> Vec<String> {
        self.tasks.shutdown().await;
        let mut violations = std::mem::take(&mut lock(&self.found).violations);
        violations.extend(promotion::check(self.sender).await);
        violations
    }
}

fn lock(found: &Mutex<Found>) -> MutexGuard<'_, Found> {
    found.lock().expect("nothing panics under this lock")
}

async fn copy(source: Target, standby: Arc<Sender>, found: Arc<Mutex<Found>>) {
    while split(&Admin::new(Arc::clone(&standby))).await.is_err() {
        sleep(PAUSE).await;
    }
    let mut observer = Observer { standby: target::Target::new(Arc::clone(&standby)), whole: None, found };
    for first in (0..source.addresses.len()).cycle() {
        let source = (Source::new(copies::sender(&source, first)), ClusterId([1; 16]));
        let run = Run::start(source, target::Target::new(Arc::clone(&standby))).await;
        let outcome = match run {
            Ok(run) => observer.follow(run).await,
            Err(error) => Err(error),
        };
        if let Err(error) = outcome {
            return lock(&observer.found).violations.push(format!("the standby has failed: {error}"));
        }
    }
}

/// Puts the accounts into two shards, so that a round stores a transfer in two steps.
async fn split(admin: &Admin) -> Result<()> {
    let border = bank::account(bank::ACCOUNTS / 2);
    let shard = admin.raise_timestamp(border.clone(), Timestamp::ZERO, None).await?.shard;
    if shard.range.start != border {
        admin.split_shard(shard.id, border, None).await?;
    }
    admin.keyspaces(None).await.map(drop)
}

/// Reads the standby between the rounds.
struct Observer {
    standby: target::Target,
    /// The last whole round: its timestamps in the standby and in the source.
    whole: Option<(Timestamp, Timestamp)>,
    found: Arc<Mutex<Found>>,
}

impl Observer {
    /// Makes rounds for a random time.
    async fn follow(&mut self, mut run: Run) -> Result<()> {
        let mut round = run.next().await;
        if round.is_ok() {
            self.check_refusal().await;
        }

        let until =
            Instant::now() + Duration::from_millis(RUN_MS_MIN + Randomness.below(RUN_MS_MAX - RUN_MS_MIN));
        loop {
            if let Ok(Some(ended)) = round {
                return Err(Error::Internal(format!("its only run has ended: {ended:?}")));
            }
            self.observe().await?;
            match timeout_at(until, run.next()).await {
                Ok(next) => round = next,
                Err(_) => return self.observe().await,
            }
        }
    }

    async fn observe(&mut self) -> Result<()> {
        let Progress { complete, has_later, whole_at, .. } =
            self.standby.stored().await?.progress.unwrap_or_default();
        if complete == Timestamp::ZERO {
            return Ok(());
        }
        // After the writes of the next round, which must not change it.
        if let Some((at, complete)) = self.whole.take() {
            self.record(Some(at), complete, false).await?;
        }
        self.whole = whole_at.filter(|_| !has_later).map(|at| (at, complete));
        self.record(None, complete, has_later).await
    }

    /// After a round, which has marked the standby.
    async fn check_refusal(&self) {
        let options = ReadOptions { read: ReadKind::Linearizable, deadline: Some(PAUSE) };
        if self.standby.kv.get(bank::account(0), options).await.is_ok() {
            lock(&self.found).violations.push("the standby has answered a linearizable read".to_owned());
        }
    }

    /// Reads the standby at one of its own timestamps, or as it is.
    async fn record(&self, at: Option<Timestamp>, complete: Timestamp, has_later: bool) -> Result<()> {
        let target::Target { kv, admin, .. } = &self.standby;
        let pages = match at {
            Some(at) => Snapshots::new(kv.clone(), admin.clone()).scan(all_keys(OWN_STATE), at),
            None => kv.scan(all_keys(OWN_STATE)),
        };
        let keys = copied_keys(pages).await?;

        let mut found = lock(&self.found);
        // This needs no history of the source.
        let balance = |key| {
            let KeyVersion { value, version, .. } = keys.get(key)?.clone();
            Some(Versioned { value: value?, version })
        };
        let balances: Vec<_> = bank::accounts().iter().map(balance).collect();
        let half =
            bank::violation(&balances).or_else(|| seats::violation(keys.keys())).filter(|_| !has_later);
        found.violations.extend(half.map(|half| format!("standby at {complete}, read at {at:?}: {half}")));

        // While the source is silent, each round finds the same state.
        let is_same = |it: &Reported| it.complete == complete && it.has_later == has_later && it.keys == keys;
        if !found.states.iter().any(is_same) {
            found.states.push_back(Reported { read: Instant::now(), complete, has_later, keys });
        }
        Ok(())
    }
}

fn all_keys(read: ReadKind) -> ScanOptions {
    ScanOptions { options: ReadOptions { read, deadline: None }, ..ScanOptions::of(KeyRange::ALL) }
}

async fn copied_keys(pages: BoxStream<'static, Result<Page>>) -> Result<BTreeMap<Key, KeyVersion>> {
    let pages: Vec<_> = pages.try_collect().await?;
    let versions = pages.into_iter().flat_map(|mut page| page.take_versions());
    Ok(versions.filter(|one| is_copied(&one.key)).map(|one| (one.key.clone(), one)).collect())
}

/// Compares each state as soon as the source answers.
async fn compare_all(source: Arc<Sender>, found: Arc<Mutex<Found>>) {
    let (kv, admin) = (Kv::new(Arc::clone(&source)), Admin::new(source));
    loop {
        let states: Vec<Reported> = lock(&found).states.iter().take(COMPARISONS_AT_ONCE).cloned().collect();
        let results = join_all(states.iter().map(|state| differences(&kv, &admin, state))).await;
        if !lock(&found).take_results(results) {
            sleep(PAUSE).await;
        }
    }
}

async fn differences(kv: &Kv, admin: &Admin, state: &Reported) -> Result<Vec<String>> {
    let wanted = copied_keys(kv.scan(all_keys(ReadKind::At(state.complete)))).await?;
    let all: BTreeSet<Key> = wanted.keys().chain(state.keys.keys()).cloned().collect();
    let mut differences = Vec::new();
    for key in all {
        let (there, here) = (wanted.get(&key).cloned(), state.keys.get(&key));
        let mut is_right = is_copy(here, there.as_ref());
        if !is_right && state.has_later {
            let later = versions_after(admin, &key, state.complete).await?;
            is_right = later.iter().any(|version| is_copy(here, Some(version)));
        }
        if !is_right {
            let complete = state.complete;
            differences
                .push(format!("the standby is complete up to {complete}, but has {here:?} for {there:?}"));
        }
    }
    Ok(differences)
}

/// A key with a time to live can end earlier in the standby.
fn is_copy(here: Option<&KeyVersion>, there: Option<&KeyVersion>) -> bool {
    match (here, there) {
        (Some(here), Some(there)) => {
            here.value == there.value
                && here.ttl.map(|ttl| ttl.seconds()) == there.ttl.map(|ttl| ttl.seconds())
        }
        (None, Some(there)) => there.value.is_none() || there.ttl.is_some(),
        (here, None) => here.is_none(),
    }
}

async fn versions_after(admin: &Admin, key: &Key, after: Timestamp) -> Result<Vec<KeyVersion>> {
    let up_to = admin.raise_timestamp(key.clone(), Timestamp::ZERO, None).await?.last;
    let mut next = Some(ReadChanges { range: KeyRange::of_key(key), after, up_to, below: None });
    let mut versions = Vec::new();
    while let Some(wanted) = next {
        let page = admin.read_changes(wanted, None).await?;
        versions.extend(page.versions);
        next = page.rest.map(|range| ReadChanges { range, after, up_to, below: page.rest_below });
    }
    Ok(versions)
}
