//! Short reads of changes during the faults: watches that begin at any moment, and single requests for keys in the middle of a
//! shard. A watch of all keys does not meet the same faults: it begins once, and its parts begin where shards begin.

use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use quorate::client::watch::{Resolve, Source, start_resolving};
use quorate::client::{Admin, Kv, Sender, WatchOptions};
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::error::Result;
use quorate::testkit::mix::Target;
use quorate::types::read::{ReadChanges, WatchShard};
use quorate::types::{Key, KeyRange, Timestamp};
use quorate::wire::request::KeyRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::claims::Claim;
use super::copies;
use super::fault::{KEYS, Plan, What};
use super::run::key_of;

/// How long a watch runs after its first answer.
const WATCH_TIME: Duration = Duration::from_millis(600);
/// Pause before each watch.
const WATCH_PAUSE: Duration = Duration::from_millis(600);
/// Pause before each pair of single requests.
const READ_PAUSE: Duration = Duration::from_millis(200);
/// How far back single requests read. Some reach changes that have left the buffer, and across splits, moves and restarts.
const READ_BACK_MS: [u64; 4] = [500, 500, 500, 10_000];
/// Pairs of requests for the right half of a planned split, and the time between them. Some are at the moment of the split.
const READS_OF_SPLIT: usize = 60;
const SPLIT_READ_PAUSE: Duration = Duration::from_millis(2);

type Claims = Arc<Mutex<Vec<Claim>>>;

/// Running readers.
pub struct ChangeReaders {
    claims: Claims,
    tasks: JoinSet<()>,
}

impl ChangeReaders {
    /// Must be called when the faults of the plan begin.
    pub fn start(target: &Target, plan: &Plan) -> ChangeReaders {
        let (claims, mut tasks) = (Claims::default(), JoinSet::new());
        tasks.spawn(watch_repeatedly(target.clone(), Arc::clone(&claims)));
        let senders = (0..target.addresses.len()).map(|first| copies::sender(target, first)).collect();
        let reader = Reader { wall: target.wall.clone(), senders, claims: Arc::clone(&claims) };
        for fault in &plan.faults {
            if let What::Split { key } = fault.what {
                tasks
                    .spawn(reader.clone().read_during_split(key_of(key), Duration::from_millis(fault.at_ms)));
            }
        }
        tasks.spawn(reader.read_repeatedly());
        ChangeReaders { claims, tasks }
    }

    /// Stops at once.
    pub fn stop(mut self) -> Vec<Claim> {
        self.tasks.abort_all();
        std::mem::take(&mut self.claims.lock().expect("nothing panics under this lock"))
    }
}

fn add(claims: &Claims, claim: Claim) {
    claims.lock().expect("nothing panics under this lock").push(claim);
}

async fn watch_repeatedly(target: Target, claims: Claims) {
    for (round, first) in (0..target.addresses.len()).cycle().enumerate() {
        sleep(WATCH_PAUSE).await;
        let resolve = if round % 2 == 0 { Resolve::Promptly } else { Resolve::InIntervals };
        let kv = Kv::new(copies::sender(&target, first));
        if let Some(claim) = watch(&target, kv, resolve).await {
            add(&claims, claim);
        }
    }
}

/// The watch must have all changes after its first resolved timestamp, and all that began after its first answer.
async fn watch(target: &Target, kv: Kv, resolve: Resolve) -> Option<Claim> {
    let options = WatchOptions { progress: WATCH_TIME / 2, ..WatchOptions::of(KeyRange::ALL) };
    let mut batches = start_resolving(Arc::new(kv), options, resolve);
    let first = batches.next().await?.ok()?;
    let (since, until) = (target.moment(), Instant::now() + WATCH_TIME);
    let (mut changes, mut resolved) = (first.changes, Vec::from_iter(first.resolved));
    while let Ok(Some(Ok(batch))) = timeout_at(until, batches.next()).await {
        changes.extend(batch.changes);
        resolved.extend(batch.resolved);
    }
    let span = (*resolved.first()?, *resolved.last()?);
    Some(Claim { since: Some(since), ..Claim::new("a new watch", KeyRange::ALL, span, &changes) })
}

/// Sends single requests to all nodes in turn.
#[derive(Clone)]
struct Reader {
    wall: Clock,
    senders: Vec<Arc<Sender>>,
    claims: Claims,
}

impl Reader {
    async fn read_repeatedly(self) {
        for sender in self.senders.iter().cycle() {
            self.read(sender, key_of(Randomness.below(KEYS)), READ_PAUSE).await;
        }
    }

    async fn read_during_split(self, key: Key, begins_in: Duration) {
        let senders = self.senders.iter().cycle().take(READS_OF_SPLIT);
        let reads = senders
            .zip(0..)
            .map(|(sender, index)| self.read(sender, key.clone(), begins_in + SPLIT_READ_PAUSE * index));
        join_all(reads).await;
    }

    async fn read(&self, sender: &Arc<Sender>, start: Key, pause: Duration) {
        sleep(pause).await;
        let back_ms = READ_BACK_MS[Randomness.below(READ_BACK_MS.len() as u64) as usize];
        let after = Timestamp::from_wall(self.wall.wall_ms() - back_ms);
        let Ok(followed) = follow(&Kv::new(Arc::clone(sender)), KeyRange { start, end: None }, after).await
        else {
            return;
        };
        let up_to = followed.up_to;
        let wanted = ReadChanges { range: followed.range.clone(), after, up_to, below: None };
        let changed = followed.versions.first().map(|(key, _)| key.clone());
        add(&self.claims, followed);
        if let Ok(read) = read_changes(&Admin::new(Arc::clone(sender)), wanted).await {
            add(&self.claims, read);
        }
        if let Some(key) = changed
            && let Some(history) = history(&Kv::new(Arc::clone(sender)), key, up_to).await
        {
            add(&self.claims, history);
        }
    }
}

async fn follow(kv: &Kv, range: KeyRange, after: Timestamp) -> Result<Claim> {
    let (start, wait, age_max) = (range.start.clone(), Duration::ZERO, Duration::from_secs(60));
    let follow = WatchShard {
        range,
        part: KeyRange::ALL,
        after: Some(after),
        wait,
        age_max,
        bytes_max: WatchShard::BYTES_MAX,
    };
    let (request, answer_of) = KeyRequest::watch_shard(follow).split();
    let followed = answer_of(kv.ask(request, None).await?)?;
    Ok(Claim::new(
        "Follow",
        KeyRange { start, end: followed.end },
        (after, followed.up_to),
        &followed.versions,
    ))
}

async fn read_changes(admin: &Admin, wanted: ReadChanges) -> Result<Claim> {
    let mut page = admin.read_changes(wanted.clone(), Some(READ_PAUSE)).await?;
    let end = page.rest.map(|rest| rest.start).or(wanted.range.end);
    let range = KeyRange { start: wanted.range.start, end };
    // A page can end between the versions of a key.
    page.versions.retain(|version| range.contains(&version.key));
    Ok(Claim::new("ReadChanges", range, (wanted.after, wanted.up_to), &page.versions))
}

/// `up_to` is a timestamp that the shard has reached before this call.
async fn history(kv: &Kv, key: Key, up_to: Timestamp) -> Option<Claim> {
    let page = timeout(READ_PAUSE, kv.history(key.clone(), NonZeroU32::new(10)).next()).await.ok()??.ok()?;
    Some(Claim::new(
        "KeyHistory",
        KeyRange::of_key(&key),
        (Timestamp(page.since.0 - 1), up_to),
        &page.versions,
    ))
}
