//! Writes to the standby.
//!
//! **Every write requires the version that a key had when this process claimed the standby.** The next claim changes it. So
//! a process that was paused cannot overwrite newer values, and neither can a write whose outcome was unknown.
//!
//! That key is [`OWNER_KEY`]. Keys of etcd clients cannot be written together with keys of other shards. For them it is the
//! mark that keeps their keyspace closed until the promotion, see [`crate::backup::etcd`].
//!
//! Nodes recognize the writes of a run by this condition. It also puts each write above the last timestamp of the shard
//! with that key. So raising these shards keeps all writes above [`Progress::whole_at`].
//!
//! A write of the progress requires the progress that this process has saved last instead. A claim changes that too, and so does
//! a return of the standby to a snapshot. Otherwise a run would continue behind the rounds that the standby has lost.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use tokio::task::JoinSet;

use quorate_api::error::{Error, Result};
use quorate_api::etcd::names;
use quorate_api::standby_record::{
    OWNER_KEY, PROGRESS_KEY, Progress, etcd_keyspace_of, is_copied, revisions_in,
};
use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName};
use quorate_base::types::overview::Arrangement;
use quorate_base::types::request::{Condition, KeyVersion, Operation};
use quorate_base::types::standby::{PROMOTION_SETTING, SOURCE_SETTING, USERS_KEY};
use quorate_base::types::{Key, KeyRange, Timestamp, Value};
use quorate_client::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};
use quorate_client::{Admin, Kv, Sender};

use crate::backup::etcd;
use crate::standby::source::OWN_READ;

/// Most keys in one write.
const BATCH_KEYS_MAX: usize = 256;
/// Most bytes of keys and values in one write, unless it has a single key.
const BATCH_BYTES_MAX: usize = 512 * 1024;
/// Concurrent writes of one part. They have different keys, so their order does not matter.
const WRITES_AT_ONCE: usize = 16;
const RAISES_AT_ONCE: usize = 8;
/// Parts of a round that are stored in the background. One keeps the standby busy while the other ends. Full: the next one waits.
const PARTS_AT_ONCE: usize = 2;

/// The key and version that a write requires, and its operations.
type Batch = ((Key, Timestamp), Vec<Operation>);

/// What a standby has stored about itself.
#[derive(Debug, Clone, Default)]
pub struct Stored {
    /// `None`: the cluster is not a standby.
    pub progress: Option<Progress>,
    /// The id of the process that has claimed it last.
    pub owner: Value,
    /// When it has done so. A run claims the standby again after each failed round.
    pub claimed: Timestamp,
    version: Timestamp,
}

/// The standby, as one process sees it.
pub struct Target {
    pub kv: Kv,
    pub admin: Admin,
    sender: Arc<Sender>,
    /// The id of this process.
    pub id: Value,
    /// As saved with the next call of [`Target::save`].
    pub progress: Progress,
    claimed: Timestamp,
    /// The version of the progress that this process has saved last.
    saved: Timestamp,
    marks: BTreeMap<KeyspaceName, Timestamp>,
    /// The highest version that this process has written.
    written: Timestamp,
    /// The parts of this round from [`Target::store_in_background`]. Each returns its highest version.
    parts: JoinSet<Result<Timestamp>>,
}

impl Target {
    /// A process that may not write yet.
    pub fn new(sender: Arc<Sender>) -> Target {
        Target {
            id: sender.ids().next().to_string().into(),
            kv: Kv::new(Arc::clone(&sender)),
            admin: Admin::new(Arc::clone(&sender)),
            sender,
            progress: Progress::default(),
            claimed: Timestamp::MAX,
            saved: Timestamp::MAX,
            marks: BTreeMap::new(),
            written: Timestamp::ZERO,
            parts: JoinSet::new(),
        }
    }

    /// A second view of the same process, for work beside the rounds.
    pub(super) fn sibling(&self) -> Target {
        Target { id: self.id.clone(), ..Target::new(Arc::clone(&self.sender)) }
    }

    pub async fn stored(&self) -> Result<Stored> {
        let mut found = self.kv.batch_get(vec![OWNER_KEY, PROGRESS_KEY], ReadOptions::default()).await?.found;
        let (progress, owner) = (found.pop().flatten(), found.pop().flatten());
        Ok(Stored {
            version: progress.as_ref().map_or(Timestamp::ZERO, |progress| progress.version),
            progress: match progress {
                Some(progress) => Some(Progress::decode(&progress.value)?),
                None => self.promotion().await?,
            },
            claimed: owner.as_ref().map_or(Timestamp::ZERO, |owner| owner.version),
            owner: owner.map(|owner| owner.value).unwrap_or_default(),
        })
    }

    /// The last progress, if a promotion has been completed.
    pub async fn promotion(&self) -> Result<Option<Progress>> {
        let stored = settings(&self.admin, None).await?.remove(PROMOTION_SETTING);
        stored.map(|stored| Progress::decode(stored.as_bytes())).transpose()
    }

    /// Tells the nodes to refuse other clients. Returns false if they were told before.
    pub async fn mark(&self) -> Result<bool> {
        match settings(&self.admin, None).await?.remove(SOURCE_SETTING) {
            Some(_) => Ok(false),
            None => self.set(SOURCE_SETTING, self.progress.source.clone()).await.map(|()| true),
        }
    }

    /// Moves the progress of a promoted standby from its keys to placement, where clients do not meet it.
    pub async fn unmark(&self, progress: &Progress) -> Result<()> {
        // The keyspaces of etcd clients are open by now, or marked as unfinished copies.
        let last = Progress { etcd: BTreeMap::new(), ..progress.clone() }.encode();
        self.set(PROMOTION_SETTING, String::from_utf8_lossy(&last).into_owned()).await?;

        let deletions = [PROGRESS_KEY, OWNER_KEY, USERS_KEY].map(|key| Operation::Delete { key });
        self.kv.write(Vec::new(), deletions.into(), WriteOptions::default()).await.map(drop)
    }

    async fn set(&self, name: &str, value: String) -> Result<()> {
        self.admin.arrange(Arrangement::SetSetting { name: name.to_owned(), value: Some(value) }, None).await
    }

    /// Saves `progress`, and ends all earlier writes except those to keys of etcd clients. Returns false if the standby has
    /// changed since it was read.
    pub async fn claim(&mut self, read: &Stored, progress: Progress) -> Result<bool> {
        // Aborts what a failed round has left.
        self.parts = JoinSet::new();
        let unchanged = Condition::Version { key: PROGRESS_KEY, version: read.version };
        let owner = Operation::Put { key: OWNER_KEY, value: self.id.clone() };
        let saved = Operation::Put { key: PROGRESS_KEY, value: progress.encode() };
        let written = self.kv.write(vec![unchanged], vec![owner, saved], WriteOptions::default()).await?;
        let Outcome::Done { version, .. } = written.outcome else {
            return Ok(false);
        };
        (self.claimed, self.progress, self.marks) = (version, progress, BTreeMap::new());
        self.saved = version;
        self.written = self.written.max(version);
        Ok(true)
    }

    /// Ends all earlier writes to a keyspace of etcd clients, and keeps it closed.
    pub async fn claim_etcd(&mut self, name: &KeyspaceName) -> Result<()> {
        let keyspace = Keyspace::for_etcd(name.clone());
        let key = keyspace.with_prefix(&names::compacted());
        let mark = self.kv.get(key.clone(), OWN_READ).await?.found;
        if etcd::has_revisions(&self.kv, &keyspace).await? {
            let reason = format!(
                "etcd clients have used its keyspace {name}; create the standby anew, and keep them away"
            );
            return Err(Error::invalid("standby", reason));
        }
        // Between reading and changing the mark. A process that claims the standby later changes the mark too.
        self.progress.etcd.entry(name.clone()).or_default();
        self.save().await?;
        let read = (key.clone(), mark.map_or(Timestamp::ZERO, |mark| mark.version));
        let mut operations = vec![Operation::Put { key, value: names::encode(&0_i64) }];
        // An earlier release has recorded it in the progress only.
        let newest = self.source_revision(name);
        if self.kv.get(newest.key.clone(), OWN_READ).await?.found.is_none() {
            operations.push(newest.into_operation());
        }
        let marked = write(&self.kv, (read, operations)).await?;
        self.written = self.written.max(marked);
        self.marks.insert(name.clone(), marked);
        Ok(())
    }

    /// The record from which a restored copy of the standby continues the revisions of a keyspace.
    fn source_revision(&self, name: &KeyspaceName) -> KeyVersion {
        let key = Keyspace::for_etcd(name.clone()).with_prefix(&names::source_revision());
        let value = Some(names::encode(&self.progress.etcd[name]));
        KeyVersion { key, value, version: Timestamp::ZERO, ttl: None }
    }

    pub async fn save(&mut self) -> Result<()> {
        let put = Operation::Put { key: PROGRESS_KEY, value: self.progress.encode() };
        let version = write(&self.kv, ((PROGRESS_KEY, self.saved), vec![put])).await?;
        self.saved = version;
        self.written = self.written.max(version);
        Ok(())
    }

    /// Saves that all changes up to a timestamp of the source are stored.
    pub async fn end_round(&mut self, complete: Timestamp, has_later: bool) -> Result<()> {
        (self.progress.complete, self.progress.has_later) = (complete, has_later);
        self.progress.rounds += 1;
        if !has_later {
            self.progress.whole_at = Some(self.written);
        }
        self.save().await
    }

    /// Stores changes of the source, at most one for each key. Afterwards all earlier changes are stored too.
    pub async fn store(&mut self, changes: Vec<KeyVersion>) -> Result<()> {
        let batches = self.prepare(changes).await?;
        let version = write_all(self.kv.clone(), batches).await?;
        self.written = self.written.max(version);
        self.wait_for_parts(0).await
    }

    /// Like [`Target::store`], but returns before the end, and a later call can report its error. No other changes of the
    /// round may have the same keys, and the round must end with [`Target::store`].
    pub async fn store_in_background(&mut self, changes: Vec<KeyVersion>) -> Result<()> {
        let batches = self.prepare(changes).await?;
        if !batches.is_empty() {
            self.wait_for_parts(PARTS_AT_ONCE - 1).await?;
            self.parts.spawn(write_all(self.kv.clone(), batches));
        }
        Ok(())
    }

    /// Waits until at most this many parts are being stored in the background.
    async fn wait_for_parts(&mut self, left: usize) -> Result<()> {
        while self.parts.len() > left
            && let Some(ended) = self.parts.join_next().await
        {
            let version = ended.map_err(|error| Error::Internal(format!("store changes: {error}")))??;
            self.written = self.written.max(version);
        }
        Ok(())
    }

    /// Saves what must be known before any of the changes is stored, and returns their writes.
    async fn prepare(&mut self, mut changes: Vec<KeyVersion>) -> Result<Vec<Batch>> {
        let revised = self.record_revisions(&changes).await?;
        if !revised.is_empty() {
            // An earlier part can have an older record of the same revisions.
            self.wait_for_parts(0).await?;
        }
        changes.retain(|change| is_copied(&change.key));
        changes.extend(revised.iter().map(|name| self.source_revision(name)));
        if changes.is_empty() {
            return Ok(Vec::new());
        }
        changes.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let (batches, whole_at) = (self.batches(changes), self.progress.whole_at);
        self.keep_above_whole(batches.iter().map(|((guard, _), _)| guard.clone()).collect()).await?;
        // An earlier part has saved the same, and this write could wait behind all writes of that part.
        if !self.parts.is_empty() && self.progress.whole_at == whole_at {
            return Ok(batches);
        }
        self.progress.has_later = true;
        self.progress.steps += 1;
        self.save().await?;
        Ok(batches)
    }

    /// Claims the keyspaces of etcd clients that have changed. Returns those with revisions among the changes.
    async fn record_revisions(&mut self, changes: &[KeyVersion]) -> Result<BTreeSet<KeyspaceName>> {
        let mut revised = BTreeSet::new();
        for KeyVersion { key, value, .. } in changes {
            let Some((name, _)) = etcd_keyspace_of(key) else { continue };
            if !self.marks.contains_key(&name) {
                self.claim_etcd(&name).await?;
            }
            for (name, revision) in revisions_in(key, value.as_deref().unwrap_or_default(), Duration::ZERO) {
                let newest = self.progress.etcd.entry(name.clone()).or_default();
                *newest = revision.max(*newest);
                revised.insert(name);
            }
        }
        Ok(revised)
    }

    /// Makes sure that writes with conditions on these keys are above [`Progress::whole_at`].
    async fn keep_above_whole(&mut self, guards: BTreeSet<Key>) -> Result<()> {
        let Some(at) = self.progress.whole_at else {
            return Ok(());
        };
        let raised = stream::iter(guards).map(|guard| self.admin.raise_timestamp(guard, at, None));
        match raised.buffer_unordered(RAISES_AT_ONCE).map_ok(drop).try_collect::<()>().await {
            // A wrong clock in the standby must not stop the copying.
            Err(Error::Invalid { .. }) => self.progress.whole_at = None,
            raised => raised?,
        }
        Ok(())
    }

    /// Divides changes into writes that probably concern one shard each.
    fn batches(&self, changes: Vec<KeyVersion>) -> Vec<Batch> {
        let mut batches: Vec<Batch> = Vec::new();
        let (mut bytes, mut shard) = (0, None);
        for change in changes {
            let guard = match etcd_keyspace_of(&change.key) {
                Some((name, _)) => {
                    (Keyspace::for_etcd(name.clone()).with_prefix(&names::compacted()), self.marks[&name])
                }
                None => (OWNER_KEY, self.claimed),
            };
            bytes += change.bytes();
            let is_inside = shard.as_ref().is_none_or(|range: &KeyRange| range.contains(&change.key));
            let fits = is_inside && bytes <= BATCH_BYTES_MAX;
            match batches.last_mut().filter(|last| fits && last.0 == guard && last.1.len() < BATCH_KEYS_MAX) {
                Some((_, operations)) => operations.push(change.into_operation()),
                None => {
                    (bytes, shard) = (change.bytes(), self.kv.shard_range(&change.key));
                    batches.push((guard, vec![change.into_operation()]));
                }
            }
        }
        batches
    }

    /// The changes after which a range has exactly these keys. Those that are not newer than the last round are right if
    /// they exist.
    pub async fn differences(&self, range: KeyRange, mut all: Vec<KeyVersion>) -> Result<Vec<KeyVersion>> {
        let mut here = BTreeSet::new();
        let mut pages =
            self.kv.scan(ScanOptions { keys_only: true, options: OWN_READ, ..ScanOptions::of(range) });
        while let Some(page) = pages.try_next().await? {
            here.extend(page.items.into_iter().map(|item| item.key));
        }
        all.retain(|wanted| !here.remove(&wanted.key) || wanted.version > self.progress.complete);
        let surplus =
            here.into_iter().map(|key| KeyVersion { key, value: None, version: Timestamp::ZERO, ttl: None });
        Ok(all.into_iter().chain(surplus).collect())
    }

    /// Creates and deletes keyspaces as in the source, except those of etcd clients.
    pub async fn define(&mut self, wanted: &[Definition]) -> Result<()> {
        self.wait_for_parts(0).await?;
        let known = self.admin.keyspaces(None).await?;
        for Definition { keyspace, retired } in wanted.iter().filter(|it| !it.keyspace.is_for_etcd()) {
            let arrangement = match (known.iter().find(|known| known.keyspace == *keyspace), retired) {
                (None, false) => Arrangement::CreateKeyspace(keyspace.clone()),
                (Some(Definition { retired: false, .. }), true) => {
                    Arrangement::DeleteKeyspace { name: keyspace.name.clone() }
                }
                (None, true) | (Some(_), _) => continue,
            };
            self.arrange(&keyspace.name, arrangement).await?;
        }
        Ok(())
    }

    /// Creates or deletes a keyspace. The progress names it meanwhile, so that nodes accept the change.
    async fn arrange(&mut self, name: &KeyspaceName, arrangement: Arrangement) -> Result<()> {
        self.progress.defining = Some(name.clone());
        let saved = self.save().await;
        self.progress.defining = None;
        saved?;
        self.admin.arrange(arrangement, None).await
    }
}

/// Returns the highest version of the writes.
async fn write_all(kv: Kv, batches: Vec<Batch>) -> Result<Timestamp> {
    let writes = stream::iter(batches).map(|batch| write(&kv, batch)).buffer_unordered(WRITES_AT_ONCE);
    let versions: Vec<Timestamp> = writes.try_collect().await?;
    Ok(versions.into_iter().fold(Timestamp::ZERO, Timestamp::max))
}

pub(super) async fn write(kv: &Kv, ((key, version), operations): Batch) -> Result<Timestamp> {
    let written = kv.write(vec![Condition::Version { key, version }], operations, WriteOptions::default());
    match written.await?.outcome {
        Outcome::Done { version, .. } => Ok(version),
        Outcome::ConditionFailed { .. } => Err(Error::unavailable(
            "the standby",
            "another process has claimed it, or it was put back to a snapshot",
        )),
    }
}

/// The settings of placement.
pub(super) async fn settings(admin: &Admin, deadline: Option<Duration>) -> Result<BTreeMap<String, String>> {
    let settings = admin.overview(OverviewQuery::default(), deadline).await?.settings;
    Ok(settings.into_iter().map(|setting| (setting.name, setting.value)).collect())
}
