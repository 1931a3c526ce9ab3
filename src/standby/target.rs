//! Writes to the standby.
//!
//! **Every write requires the version that a key had when this process claimed the standby.** The next claim changes it. So
//! a process that was paused cannot overwrite newer values, and neither can a write whose outcome was unknown.
//!
//! That key is [`OWNER_KEY`]. Keys of etcd clients cannot be written together with keys of other shards. For them it is the
//! mark that keeps their keyspace closed until the promotion, see [`crate::backup::etcd`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures::{StreamExt, TryStreamExt, stream};

use crate::backup::etcd;
use crate::client::kv::{Outcome, ReadOptions, ScanOptions, WriteOptions};
use crate::client::{Admin, Kv, Sender};
use crate::error::{Error, Result};
use crate::etcd::names;
use crate::standby::progress::{OWNER_KEY, PROGRESS_KEY, Progress, etcd_keyspace_of, is_copied};
use crate::types::keyspace::{Definition, Keyspace, KeyspaceName, Layout};
use crate::types::overview::Arrangement;
use crate::types::request::{Condition, KeyVersion, Operation};
use crate::types::{Key, KeyRange, Timestamp, Value};

/// Most keys in one write.
const BATCH_KEYS_MAX: usize = 256;
/// Most bytes of keys and values in one write, unless it has a single key.
const BATCH_BYTES_MAX: usize = 512 * 1024;
const WRITES_AT_ONCE: usize = 8;

/// What a standby has stored about itself.
#[derive(Debug, Clone, Default)]
pub struct Stored {
    /// `None`: the cluster is not a standby.
    pub progress: Option<Progress>,
    /// The id of the process that has claimed it last.
    pub owner: Value,
    version: Timestamp,
}

/// The standby, as one process sees it.
pub struct Target {
    pub kv: Kv,
    pub admin: Admin,
    /// The id of this process.
    pub id: Value,
    /// As saved with the next call of [`Target::save`].
    pub progress: Progress,
    claimed: Timestamp,
    marks: BTreeMap<KeyspaceName, Timestamp>,
}

impl Target {
    /// A process that may not write yet.
    pub fn new(sender: Arc<Sender>) -> Target {
        Target {
            id: sender.ids().next().to_string().into(),
            kv: Kv::new(Arc::clone(&sender)),
            admin: Admin::new(sender),
            progress: Progress::default(),
            claimed: Timestamp::MAX,
            marks: BTreeMap::new(),
        }
    }

    pub async fn stored(&self) -> Result<Stored> {
        let mut found = self.kv.batch_get(vec![OWNER_KEY, PROGRESS_KEY], ReadOptions::default()).await?.found;
        let (progress, owner) = (found.pop().flatten(), found.pop().flatten());
        Ok(Stored {
            version: progress.as_ref().map_or(Timestamp::ZERO, |progress| progress.version),
            progress: progress.map(|progress| Progress::decode(&progress.value)).transpose()?,
            owner: owner.map(|owner| owner.value).unwrap_or_default(),
        })
    }

    /// Saves `progress`, and ends all earlier writes except those to keys of etcd clients. Returns false if the standby has
    /// changed since it was read.
    pub async fn claim(&mut self, read: &Stored, progress: Progress) -> Result<bool> {
        let unchanged = Condition::Version { key: PROGRESS_KEY, version: read.version };
        let owner = Operation::Put { key: OWNER_KEY, value: self.id.clone() };
        let saved = Operation::Put { key: PROGRESS_KEY, value: progress.encode() };
        let written = self.kv.write(vec![unchanged], vec![owner, saved], WriteOptions::default()).await?;
        let Outcome::Done { version, .. } = written.outcome else {
            return Ok(false);
        };
        (self.claimed, self.progress, self.marks) = (version, progress, BTreeMap::new());
        Ok(true)
    }

    /// Ends all earlier writes to a keyspace of etcd clients, and keeps it closed.
    pub async fn claim_etcd(&mut self, name: &KeyspaceName) -> Result<()> {
        let keyspace = Keyspace::for_etcd(name.clone());
        let key = keyspace.with_prefix(&names::compacted());
        let mark = self.kv.get(key.clone(), ReadOptions::default()).await?.found;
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
        let marked = self.write(read, vec![Operation::Put { key, value: names::encode(&0_i64) }]).await?;
        self.marks.insert(name.clone(), marked);
        Ok(())
    }

    pub async fn save(&self) -> Result<()> {
        let saved = Operation::Put { key: PROGRESS_KEY, value: self.progress.encode() };
        self.write((OWNER_KEY, self.claimed), vec![saved]).await.map(drop)
    }

    /// Stores changes of the source, at most one for each key.
    pub async fn store(&mut self, mut changes: Vec<KeyVersion>) -> Result<()> {
        for (name, revision) in changes.iter().filter_map(|change| etcd_keyspace_of(&change.key)) {
            if !self.marks.contains_key(&name) {
                self.claim_etcd(&name).await?;
            }
            let newest = self.progress.etcd.entry(name).or_default();
            *newest = revision.unwrap_or_default().max(*newest);
        }
        changes.retain(|change| is_copied(&change.key));
        if changes.is_empty() {
            return Ok(());
        }
        self.progress.has_later = true;
        self.progress.steps += 1;
        self.save().await?;
        changes.sort_unstable_by(|one, other| one.key.cmp(&other.key));
        let writes =
            stream::iter(self.batches(changes)).map(|(guard, operations)| self.write(guard, operations));
        writes.buffer_unordered(WRITES_AT_ONCE).map_ok(drop).try_collect().await
    }

    /// Divides changes into writes that probably concern one shard each, with the key and version that each requires.
    fn batches(&self, changes: Vec<KeyVersion>) -> Vec<((Key, Timestamp), Vec<Operation>)> {
        let mut batches: Vec<((Key, Timestamp), Vec<Operation>)> = Vec::new();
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

    async fn write(&self, (key, version): (Key, Timestamp), operations: Vec<Operation>) -> Result<Timestamp> {
        let written =
            self.kv.write(vec![Condition::Version { key, version }], operations, WriteOptions::default());
        match written.await?.outcome {
            Outcome::Done { version, .. } => Ok(version),
            Outcome::ConditionFailed { .. } => {
                Err(Error::unavailable("the standby", "another process has claimed it"))
            }
        }
    }

    /// The changes after which a range has exactly these keys. Those that are not newer than the last round are right if
    /// they exist.
    pub async fn differences(&self, range: KeyRange, mut all: Vec<KeyVersion>) -> Result<Vec<KeyVersion>> {
        let mut here = BTreeSet::new();
        let mut pages = self.kv.scan(ScanOptions { keys_only: true, ..ScanOptions::of(range) });
        while let Some(page) = pages.try_next().await? {
            here.extend(page.items.into_iter().map(|item| item.key));
        }
        all.retain(|wanted| !here.remove(&wanted.key) || wanted.version > self.progress.complete);
        let surplus =
            here.into_iter().map(|key| KeyVersion { key, value: None, version: Timestamp::ZERO, ttl: None });
        Ok(all.into_iter().chain(surplus).collect())
    }

    /// Creates and deletes keyspaces as in the source, except those of etcd clients. Returns false if one cannot be
    /// deleted yet, because it has keys.
    pub async fn define(&mut self, wanted: &[Definition]) -> Result<bool> {
        let known = self.admin.keyspaces(None).await?;
        let mut is_complete = true;
        for Definition { keyspace, retired } in wanted.iter().filter(|it| !it.keyspace.is_for_etcd()) {
            match (known.iter().find(|known| known.keyspace == *keyspace), retired) {
                (None, false) => self.create(keyspace).await?,
                (Some(Definition { retired: false, .. }), true) => {
                    let deleted =
                        self.admin.arrange(Arrangement::DeleteKeyspace { name: keyspace.name.clone() }, None);
                    is_complete &= deleted.await.is_ok();
                }
                (None, true) | (Some(_), _) => {}
            }
        }
        Ok(is_complete)
    }

    async fn create(&mut self, keyspace: &Keyspace) -> Result<()> {
        if keyspace.layout != Layout::Ordered {
            // The source had no keys there when the keyspace was created, but their deletion may not be here yet.
            let deletions = self.differences(keyspace.range(), Vec::new()).await?;
            self.store(deletions).await?;
        }
        self.admin.arrange(Arrangement::CreateKeyspace(keyspace.clone()), None).await
    }
}
