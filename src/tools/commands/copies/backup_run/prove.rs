//! One proof: compares a backup with the cluster, restores it into a temporary node, and compares again.

use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use indicatif::HumanBytes;
use tokio::time::Instant;

use quorate_base::env::files::{DiskFiles, Files};
use quorate_base::types::{ClusterId, KeyRange};
use quorate_client::{Admin, Snapshots};

use crate::backup::chain::Chain;
use crate::backup::proof::{ATTEMPT, Digest, Proof};
use crate::backup::reader::ReadError;
use crate::backup::recovery::Recovery;
use crate::backup::store::Store;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::counted;
use crate::commands::copies::backup_run::node::TemporaryNode;
use crate::commands::copies::restore;

/// The kind of failure after which a backup must not be trusted.
pub(super) const WRONG_BACKUP: &str = "WRONG_BACKUP";
/// A node needs this many times the size of its keys and values, for its engine and its log.
const SPACE_FACTOR: u64 = 3;
/// For the reserve and the empty files of the node.
const SPACE_BYTES_MIN: u64 = 1 << 30;
/// More keys and values are restored with fjall, since the memory of sled grows with them.
const SLED_BYTES_MAX: u64 = 1 << 30;
/// Time limit for asking a node for its engine.
const ENGINE_WAIT: Duration = Duration::from_secs(2);

/// Proves a backup that has just ended, while shards still have its history. `rate` limits the reads from the cluster.
pub(super) async fn prove(
    (store, chain): (&Store, &Chain),
    cluster: ClusterId,
    dir: &Path,
    rate: u64,
    context: &Context,
) -> Result<Proof, Failure> {
    let started = Instant::now();
    let (kv, admin) = context.clients_of(cluster, context.endpoints())?;
    let expected = Digest::of_cluster(&Snapshots::new(kv, admin.clone()), chain.at, rate).await;
    let expected = expected.map_err(|error| Failure::from(error).with_context("read the cluster"))?;
    if !Recovery::last(&admin, None).await?.continues(chain.last().manifest.recovery.as_ref()) {
        return Err(Failure::error("the cluster was recovered meanwhile"));
    }
    let in_files = Digest::of_files(store, chain).await.map_err(unreadable)?;
    if in_files != expected {
        return Err(differs("its files", in_files.count(), expected.count()));
    }
    check_space(dir, expected.bytes())?;
    let restored =
        restored(store, chain, dir, engine(expected.bytes(), &admin, context).await, context).await;
    let restored = restored.map_err(|failure| failure.with_context("restore it into a temporary node"))?;
    if restored.lasting != expected.lasting {
        return Err(differs("the restored records", restored.lasting.count, expected.lasting.count));
    }
    let proof = Proof {
        backup: chain.last().folder.name.clone(),
        full_backup: chain.backups[0].folder.name.clone(),
        records: expected.lasting.count,
        records_in_files_only: expected.changing.count,
        seconds: started.elapsed().as_secs(),
    };
    let written = proof.write(store, &chain.last().folder).await;
    written.map_err(|error| Failure::from(error).with_context("record the proof"))?;
    Ok(proof)
}

/// The failure of a backup that cannot be read.
pub(super) fn unreadable(error: ReadError) -> Failure {
    let is_damaged = matches!(error, ReadError::Damaged { .. });
    let failure = Failure::from(error);
    if is_damaged { failure.with_kind(WRONG_BACKUP) } else { failure }
}

fn differs(what: &str, count: u64, expected: u64) -> Failure {
    let counts = format!("{}, where the cluster had {expected}", counted(count, "record"));
    Failure::error(format!("{what} differ from the cluster at the same timestamp: {counts}"))
        .with_kind(WRONG_BACKUP)
}

fn check_space(dir: &Path, bytes: u64) -> Result<(), Failure> {
    let free = DiskFiles.create_dir_all(dir).and_then(|()| DiskFiles.free_bytes(dir));
    let free = free.map_err(|error| Failure::error(format!("{}: {error}", dir.display())))?;
    let needed = SPACE_FACTOR * bytes + SPACE_BYTES_MIN;
    if free >= needed {
        return Ok(());
    }
    Err(Failure::error(format!(
        "too little disk space for the temporary node: it needs {}, and {} has {} free; choose another --prove-dir",
        HumanBytes(needed),
        dir.display(),
        HumanBytes(free)
    )))
}

/// The engine for this many bytes in one node. That of the cluster may cope only with the share of each of its nodes.
async fn engine(bytes: u64, admin: &Admin, context: &Context) -> Option<String> {
    if bytes > SLED_BYTES_MAX {
        return Some("fjall".to_owned());
    }
    for address in context.endpoints() {
        if let Ok(Some(engine)) = admin.engine_of(&address, ENGINE_WAIT).await {
            return Some(engine);
        }
    }
    None
}

/// The records of a new node after a restore.
async fn restored(
    store: &Store,
    chain: &Chain,
    dir: &Path,
    engine: Option<String>,
    parent: &Context,
) -> Result<Digest, Failure> {
    let attempt = chain.last().folder.path(ATTEMPT);
    let written = store.write(&attempt, Bytes::new()).await;
    written.map_err(|error| Failure::from(error).with_context("record the attempt"))?;
    let mut was_killed = false;
    let digest = async {
        let mut node = TemporaryNode::spawn(dir, engine.as_deref())?;
        let digest = Box::pin(restore_into(&mut node, store, chain, parent)).await;
        let digest = digest.map_err(|failure| node.end().map_or(failure, Failure::error));
        was_killed = node.was_killed();
        node.remove().await;
        digest
    };
    let digest = digest.await;
    if !was_killed {
        // A file that stays only delays the next proof.
        let _ = store.delete(&attempt).await;
    }
    digest
}

async fn restore_into(
    node: &mut TemporaryNode,
    store: &Store,
    chain: &Chain,
    parent: &Context,
) -> Result<Digest, Failure> {
    let context = node.ready(parent).await?;
    restore::all(store, chain, &context).await?;
    let snapshots = context.snapshots()?;
    Ok(Digest::of_cluster(&snapshots, snapshots.now(&KeyRange::ALL).await?, 0).await?)
}
