//! A client that makes mistakes and reverts them, in every second round as `import --sync` does. It also writes two keys after each comparison, which the revert must skip.

use std::error::Error;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Admin, Kv, Sender};
use quorate::env::sync::Locked;
use quorate::revert::{Plan, Rules, Sorter, Writer, compare, state_at, sync_difference};
use quorate::testkit::mix::Target;
use quorate::types::request::{KeyVersion, Operation};
use quorate::types::{Key, KeyRange, Value};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::copies;

const PAUSE: Duration = Duration::from_secs(1);
/// Each character is the value of one key: `-` means absent, and a space that the key is not written.
const RIGHT: &str = "rr rr";
const WRONG: &str = "w-ww-";
const AFTER_COMPARISON: [&str; 2] = ["   cc", "    -"];
const EXPECTED: &str = "rr-c-";

type AnyError = Box<dyn Error + Send + Sync>;

/// A running client. Dropping it stops it.
pub struct Reverts {
    _client: JoinSet<()>,
    violations: Arc<Mutex<Vec<String>>>,
}

impl Reverts {
    pub fn start(target: &Target) -> Reverts {
        let (mut client, violations) = (JoinSet::new(), Arc::<Mutex<Vec<String>>>::default());
        let (sender, found) = (copies::sender(target, 0), Arc::clone(&violations));
        client.spawn(async move {
            for round in 0..u32::MAX {
                sleep(PAUSE).await;
                if let Ok(Some(state)) = revert(&sender, round).await
                    && state != EXPECTED
                {
                    found.locked().push(format!("revert {round} has left {state} instead of {EXPECTED}"));
                }
            }
        });
        Reverts { _client: client, violations }
    }

    /// Stops the client and returns all violations.
    pub fn stop(self) -> Vec<String> {
        std::mem::take(&mut self.violations.locked())
    }
}

pub fn is_own(key: &Key) -> bool {
    key.ends_with(b"/reverted")
}

/// In the shards of the bank, which are split and merged. New in each round, because a failed write can take effect later.
fn keys(round: u32) -> Vec<Key> {
    (3..8).map(|account| format!("bank/{account}/{round}/reverted").into()).collect()
}

/// Returns the state after the revert, unless a wrong clock has removed the history that it needs.
async fn revert(sender: &Arc<Sender>, round: u32) -> Result<Option<String>, AnyError> {
    let (kv, keys, range) = (Kv::new(Arc::clone(sender)), keys(round), KeyRange::of_prefix(b"bank/"));
    write(&kv, &keys, RIGHT).await?;
    let to = kv.now(range.clone()).await?;
    let state = |at| {
        let scans: Vec<_> = keys.iter().map(|key| state_at(&kv, KeyRange::of_key(key), at)).collect();
        stream::iter(scans).flatten().err_into::<AnyError>().boxed()
    };
    // After this read, a shard with a slow clock writes above the timestamp too.
    state(to).try_concat().await?;
    write(&kv, &keys, WRONG).await?;
    let now = kv.now(range).await?;
    let writer = Writer::new(kv.clone(), Admin::new(Arc::clone(sender)), now, None);
    let rules = Rules { now, only_missing: false, include_short_lived: false };
    let plan = Plan::new(PathBuf::new());
    let mut plan = if round.is_multiple_of(2) {
        compare(state(to), state(now), |earlier, present| rules.difference(earlier, present), plan)
            .await?
            .plan
    } else {
        let input = stream::iter([Ok(sorted_input(&keys)?)]);
        compare(input, state(now), sync_difference, plan).await?.plan
    };
    for values in AFTER_COMPARISON {
        write(&kv, &keys, values).await?;
    }
    let replacements = plan.batches()?.flat_map(Result::unwrap).collect();
    let reverted = writer.write(replacements).await?;
    let found = kv.batch_get(keys, ReadOptions::default()).await?.found;
    let values = found.iter().map(|found| found.as_ref().map_or('-', |found| found.value[0].into()));
    Ok((!reverted.may_have_missed_deletions).then(|| values.collect()))
}

/// The right values, as the sorted input of a sync.
fn sorted_input(keys: &[Key]) -> io::Result<Vec<KeyVersion>> {
    let mut sorter = Sorter::new(PathBuf::new());
    for (key, value) in keys.iter().zip(RIGHT.bytes()).rev().filter(|(_, value)| *value != b' ') {
        sorter.add(key.clone(), Value::from(vec![value]), None)?;
    }
    sorter.into_sorted()?.collect()
}

async fn write(kv: &Kv, keys: &[Key], values: &str) -> Result<(), AnyError> {
    let operations = keys.iter().cloned().zip(values.bytes()).filter_map(|(key, value)| match value {
        b' ' => None,
        b'-' => Some(Operation::Delete { key }),
        value => Some(Operation::Put { key, value: Value::from(vec![value]) }),
    });
    let operations = operations.collect();
    kv.write(Vec::new(), operations, WriteOptions::default()).await?;
    Ok(())
}
