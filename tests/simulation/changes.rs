//! Short reads of changes during the faults: watches that begin at any moment, and single requests for keys in the middle of a
//! shard. A watch of all keys does not meet the same faults: it begins once, and its parts begin where shards begin.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use quorate::client::watch::{Resolve, Source, start_resolving};
use quorate::client::{Admin, Kv, WatchOptions};
use quorate::env::rng::Randomness;
use quorate::error::Result;
use quorate::testkit::mix::Target;
use quorate::types::read::{Follow, ReadChanges};
use quorate::types::{KeyRange, Timestamp};
use quorate::wire::request::KeyRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout_at};

use super::claims::Claim;
use super::copies;
use super::fault::KEYS;
use super::run::key_of;

/// How long a watch runs after its first answer.
const WATCH_TIME: Duration = Duration::from_millis(600);
/// Pause before each watch.
const WATCH_PAUSE: Duration = Duration::from_millis(600);
/// Pause before each pair of single requests.
const READ_PAUSE: Duration = Duration::from_millis(25);
/// How far back single requests read.
const READ_BACK_MS: u64 = 300;

type Claims = Arc<Mutex<Vec<Claim>>>;

/// Running readers.
pub struct ChangeReaders {
    claims: Claims,
    tasks: JoinSet<()>,
}

impl ChangeReaders {
    pub fn start(target: &Target) -> ChangeReaders {
        let (claims, mut tasks) = (Claims::default(), JoinSet::new());
        tasks.spawn(watch_repeatedly(target.clone(), Arc::clone(&claims)));
        tasks.spawn(read_repeatedly(target.clone(), Arc::clone(&claims)));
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

async fn read_repeatedly(target: Target, claims: Claims) {
    let senders: Vec<_> = (0..target.addresses.len()).map(|first| copies::sender(&target, first)).collect();
    for sender in senders.iter().cycle() {
        sleep(READ_PAUSE).await;
        let range = KeyRange { start: key_of(Randomness.below(KEYS)), end: None };
        let after = Timestamp::from_wall(target.wall.wall_ms() - READ_BACK_MS);
        let Ok(followed) = follow(&Kv::new(Arc::clone(sender)), range, after).await else {
            continue;
        };
        let wanted = ReadChanges { range: followed.range.clone(), after, up_to: followed.up_to, below: None };
        add(&claims, followed);
        if let Ok(read) = read_changes(&Admin::new(Arc::clone(sender)), wanted).await {
            add(&claims, read);
        }
    }
}

async fn follow(kv: &Kv, range: KeyRange, after: Timestamp) -> Result<Claim> {
    let (start, wait, age_max) = (range.start.clone(), Duration::ZERO, Duration::from_secs(60));
    let follow = Follow { range, part: KeyRange::ALL, after: Some(after), wait, age_max };
    let (request, answer_of) = KeyRequest::follow(follow).split();
    let followed = answer_of(kv.ask(request, None).await?)?;
    Ok(Claim::new(
        "Follow",
        KeyRange { start, end: followed.end },
        (after, followed.up_to),
        &followed.versions,
    ))
}

async fn read_changes(admin: &Admin, wanted: ReadChanges) -> Result<Claim> {
    let page = admin.read_changes(wanted.clone(), Some(READ_PAUSE * 8)).await?;
    let end = page.rest.map(|rest| rest.start).or(wanted.range.end);
    let range = KeyRange { start: wanted.range.start, end };
    Ok(Claim::new("ReadChanges", range, (wanted.after, wanted.up_to), &page.versions))
}
