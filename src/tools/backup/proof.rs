//! Compares the records of a backup with those of a cluster, and records that a backup was proved.

use std::ops::RangeInclusive;
use std::time::Duration;

use futures::TryStreamExt;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use quorate_api::error::Error;
use quorate_base::env::throttle::SnapshotThrottle;
use quorate_base::types::keyspace::in_etcd_keyspace;
use quorate_base::types::request::{KeyVersion, ReadKind};
use quorate_base::types::standby::is_internal_key;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::Snapshots;
use quorate_client::kv::{ReadOptions, ScanOptions};

use crate::backup::catalog::Folder;
use crate::backup::chain::Chain;
use crate::backup::hold::Hold;
use crate::backup::reader::ReadError;
use crate::backup::state;
use crate::backup::store::{Store, StoreError};

/// The name of the file with a [`Proof`], in the folder of the backup.
pub const PROOF: &str = "proof.json";
/// The name of an empty file in the same folder. It exists while the temporary node runs, and stays if that or `run` is killed.
pub const ATTEMPT: &str = "proof-attempt";
/// Time limit for one page, for all attempts. Longer than any failover.
const PAGE_WAIT: Duration = Duration::from_secs(60);

/// Says that a backup was restored and compared. It has no hash, since that would tell something about encrypted records.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proof {
    pub backup: String,
    /// The full backup at which its chain begins.
    pub full_backup: String,
    /// Records that were compared with the cluster, in the files and after the restore.
    pub records: u64,
    /// Further records that were compared in the files only.
    pub records_in_files_only: u64,
    /// The duration of the proof.
    pub seconds: u64,
}

impl Proof {
    /// The names of the backups that were read.
    pub fn chain(&self) -> RangeInclusive<String> {
        self.full_backup.clone()..=self.backup.clone()
    }

    pub async fn write(&self, store: &Store, folder: &Folder) -> Result<(), StoreError> {
        let text = serde_json::to_string_pretty(self).expect("the fields are plain values") + "\n";
        store.write(&folder.path(PROOF), text.into()).await
    }

    /// The proof of a backup; `None` if it has none that can be read.
    pub async fn read(store: &Store, folder: &Folder) -> Result<Option<Proof>, StoreError> {
        if !folder.is_finished || !folder.has(PROOF) {
            return Ok(None);
        }
        let text = store.read_if_possible(&folder.path(PROOF)).await?;
        let proof = text.and_then(|text| serde_json::from_slice::<Proof>(&text).ok());
        Ok(proof.filter(|proof| proof.backup == folder.name))
    }
}

/// The hashes of all records of a backup or a cluster, with their times to live but without their versions.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Digest {
    /// Records that are the same after a restore.
    pub lasting: Records,
    /// Records that may expire meanwhile, and those of etcd clients, whose revisions a restore replaces.
    pub changing: Records,
}

/// The number, the size and the hash of some records in key order.
#[derive(Debug, Clone, Default)]
pub struct Records {
    pub count: u64,
    /// Of keys and values.
    pub bytes: u64,
    hash: Sha256,
}

impl PartialEq for Records {
    fn eq(&self, other: &Records) -> bool {
        self.hash.clone().finalize() == other.hash.clone().finalize()
    }
}

impl Eq for Records {}

impl Digest {
    /// Reads all keys of a cluster at a timestamp, with at most `rate` bytes per second; 0 is no limit.
    pub async fn of_cluster(snapshots: &Snapshots, at: Timestamp, rate: u64) -> Result<Digest, Error> {
        let hold = Hold::new(snapshots.clone(), &snapshots.survey(&KeyRange::ALL).await?, KeyRange::ALL, at);
        let throttle = SnapshotThrottle::default();
        throttle.set(rate);
        let options = ReadOptions { read: ReadKind::Follower, deadline: Some(PAGE_WAIT) };
        let mut pages = snapshots.scan(ScanOptions { options, ..ScanOptions::of(KeyRange::ALL) }, at);
        hold.during(async {
            let mut digest = Digest::default();
            while let Some(mut page) = pages.try_next().await? {
                let records = page.take_versions();
                digest.add(&records);
                throttle.wait_for(records.iter().map(KeyVersion::bytes).sum()).await;
            }
            Ok(digest)
        })
        .await
    }

    /// Reads all keys of a chain.
    pub async fn of_files(store: &Store, chain: &Chain) -> Result<Digest, ReadError> {
        let (mut digest, mut batches) = (Digest::default(), state::read(store, chain, &KeyRange::ALL));
        while let Some(batch) = batches.try_next().await? {
            digest.add(&batch.records);
        }
        Ok(digest)
    }

    pub fn count(&self) -> u64 {
        self.lasting.count + self.changing.count
    }

    pub fn bytes(&self) -> u64 {
        self.lasting.bytes + self.changing.bytes
    }

    fn add(&mut self, records: &[KeyVersion]) {
        for KeyVersion { key, value, ttl, .. } in
            records.iter().filter(|record| !is_internal_key(&record.key))
        {
            let is_lasting = ttl.is_none() && in_etcd_keyspace(key).is_none();
            let records = if is_lasting { &mut self.lasting } else { &mut self.changing };
            records.count += 1;
            records.hash.update(ttl.map_or(0, |ttl| ttl.seconds()).to_be_bytes());
            for part in [&key[..], value.as_deref().unwrap_or_default()] {
                records.bytes += part.len() as u64;
                records.hash.update((part.len() as u64).to_be_bytes());
                records.hash.update(part);
            }
        }
    }
}
