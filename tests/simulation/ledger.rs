//! Clients that write every key once, alone or together with a key in another shard. After a recovery, the keys must be there
//! as far as its report promises.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::{Outcome, WriteOptions};
use quorate::env::rng::Randomness;
use quorate::testkit::mix::Target;
use quorate::types::recovery::RecoveryReport;
use quorate::types::request::Operation;
use quorate::types::{Key, Timestamp};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::{bank, copies};

const CLIENTS: usize = 5;
/// Mean pause of a client.
const PAUSE_MS: u64 = 60;

/// Running clients. Dropping it stops them.
pub struct Ledger {
    clients: JoinSet<()>,
    writes: Arc<Mutex<Writes>>,
}

/// All writes that were sent.
#[derive(Default)]
pub struct Writes(Vec<SentWrite>);

#[derive(Debug)]
struct SentWrite {
    /// The shard of the first one decides.
    keys: Vec<Key>,
    /// `None` unless it was acknowledged.
    version: Option<Timestamp>,
}

impl Ledger {
    /// Starts the clients. Their keys are between the accounts of the bank.
    pub fn start(target: &Target) -> Ledger {
        let (mut clients, writes) = (JoinSet::new(), Arc::<Mutex<Writes>>::default());
        for client in 0..CLIENTS {
            clients.spawn(write(Kv::new(copies::sender(target, client)), Arc::clone(&writes)));
        }
        Ledger { clients, writes }
    }

    /// Number of acknowledged writes.
    pub fn acknowledged(&self) -> usize {
        lock(&self.writes).acknowledged().0 as usize
    }

    pub async fn stop(mut self) -> Writes {
        self.clients.shutdown().await;
        std::mem::take(&mut lock(&self.writes))
    }
}

async fn write(kv: Kv, writes: Arc<Mutex<Writes>>) {
    loop {
        sleep(Duration::from_millis(1 + Randomness.below(2 * PAUSE_MS))).await;
        let number = lock(&writes).0.len();
        let key = |part| {
            let account = bank::account(Randomness.below(bank::ACCOUNTS));
            Key::from(format!("{}/{number}.{part}", account.escape_ascii()))
        };
        let keys: Vec<Key> = (0..1 + Randomness.below(2)).map(key).collect();
        let operations =
            keys.iter().map(|key| Operation::Put { key: key.clone(), value: "1".into() }).collect();
        lock(&writes).0.push(SentWrite { keys, version: None });
        let written = kv.write(Vec::new(), operations, WriteOptions::default()).await;
        if let Ok(Outcome::Done { version, .. }) = written.map(|written| written.outcome) {
            lock(&writes).0[number].version = Some(version);
        }
    }
}

impl Writes {
    /// The numbers of all acknowledged writes, and of those with two keys.
    pub fn acknowledged(&self) -> (u64, u64) {
        let acknowledged = self.0.iter().filter(|write| write.version.is_some());
        (
            acknowledged.clone().count() as u64,
            acknowledged.filter(|write| write.keys.len() > 1).count() as u64,
        )
    }

    /// Compares the versions that were `found` with the promises of a plan that was confirmed at `confirmed_at`.
    pub fn violations(
        &self,
        found: &BTreeMap<Key, Timestamp>,
        report: &RecoveryReport,
        confirmed_at: Timestamp,
    ) -> Vec<String> {
        let mut violations = Vec::new();
        for write in &self.0 {
            let promised = write.keys.iter().filter(|key| is_promised(write, key, report, confirmed_at));
            let missing = promised.filter(|key| !found.contains_key(*key));
            violations.extend(missing.map(|key| format!("{key:?} is missing: {write:?}, {report:?}")));
            let versions: Vec<&Timestamp> = write.keys.iter().filter_map(|key| found.get(key)).collect();
            let whole_up_to = report.whole_up_to().unwrap_or(Timestamp::MAX);
            let must_be_whole = versions.iter().any(|version| **version <= whole_up_to)
                && write.keys.iter().all(|key| complete_up_to(key, report) != Some(Timestamp::ZERO));
            if must_be_whole && versions.len() < write.keys.len() {
                violations.push(format!("half applied: {write:?}, {report:?}"));
            }
        }
        violations
    }
}

/// In a shard that has kept its majority, a key is missing only if the commit of its write is lost.
fn is_promised(write: &SentWrite, key: &Key, report: &RecoveryReport, confirmed_at: Timestamp) -> bool {
    let up_to = complete_up_to(key, report).or_else(|| complete_up_to(&write.keys[0], report));
    write.version.is_some_and(|version| version > confirmed_at || up_to.is_none_or(|up_to| version <= up_to))
}

/// `None`: the shard of the key has kept its majority.
fn complete_up_to(key: &Key, report: &RecoveryReport) -> Option<Timestamp> {
    let recovered = report.shards.iter().find(|shard| shard.range.contains(key));
    let is_lost = report.lost_ranges.iter().any(|range| range.contains(key));
    recovered.map(|shard| shard.complete_up_to).or(is_lost.then_some(Timestamp::ZERO))
}

fn lock(writes: &Mutex<Writes>) -> std::sync::MutexGuard<'_, Writes> {
    writes.lock().expect("nothing panics under this lock")
}
