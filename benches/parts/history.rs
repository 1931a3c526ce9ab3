//! The history of one key in many incremental backups, and reverts of many keys beside their import. Each runs once.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use quorate::backup::catalog::{self, Scope};
use quorate::backup::file::FileWriter;
use quorate::backup::manifest::{FileEntry, MANIFEST, Manifest};
use quorate::backup::store::Store as Place;
use quorate::client::Kv;
use quorate::commands::measure::load::Sequence;
use quorate::types::request::KeyVersion;
use quorate::types::{Key, KeyRange, Timestamp};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use crate::Failed;
use crate::measure::records::write_records;
use crate::measure::requests::Data;
use crate::stores::Store;
use crate::stores::cluster::{Cluster, Scrub, Setup, timed};
use crate::stores::usage::memory_bytes;

const VALUE_BYTES: usize = 100;
/// The changes in each incremental backup.
const CHANGES: u64 = 1_000;
const BACKUP_INTERVAL_MS: u64 = 300_000;
const MEMORY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(clap::Args)]
pub(crate) struct Args {
    /// Number of incremental backups, each with 1,000 changes
    #[arg(long, default_value_t = 2_000)]
    backups: usize,
    /// Number of keys that are imported and reverted
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
}

pub(crate) async fn run(args: &Args, directory: &Path) -> Result<(), Failed> {
    let setup = Setup { scrub: Scrub::Never, ..Setup::default() };
    let store = Store::start_quorate("Quorate", directory, &setup).await?;
    history(store.cluster()?, args.backups, &directory.join("backups").display().to_string()).await?;
    revert(&store, Data { keys: args.keys, value_bytes: VALUE_BYTES }, directory).await
}

async fn history(cluster: &Cluster, backups: usize, path: &str) -> Result<(), Failed> {
    timed(cluster.command(&["backup", "create", path])).await?;
    let place = Place::open(path, &|_| None)?;
    let folder = place.folders(&Scope::default()).await?.pop().ok_or("the backup is missing")?;
    let mut manifest = Manifest::decode(&place.read(&folder.path(MANIFEST)).await?.unwrap_or_default())?;
    for _ in 0..backups {
        manifest = write_next_backup(&place, manifest).await?;
    }
    let (key, began) = (Data::key(CHANGES - 1), Instant::now());
    let words = ["history", str::from_utf8(&key)?, "--backups", path, "--from-cluster", &folder.cluster];
    let output = cluster.command(&words).output().await?;
    let versions = str::from_utf8(&output.stdout)?.lines().skip(1).count();
    if versions != backups {
        return Err(format!(
            "history has printed {versions} lines: {}",
            String::from_utf8_lossy(&output.stderr)
        )
        .into());
    }
    println!("history in {backups} backups: {:.1?}", began.elapsed());
    Ok(())
}

/// Writes the files directly, which takes seconds instead of a week.
async fn write_next_backup(place: &Place, before: Manifest) -> Result<Manifest, Failed> {
    let (from, to) =
        (before.timestamp, Timestamp::from_wall(before.timestamp.wall_ms() + BACKUP_INTERVAL_MS));
    let (mut writer, mut random) = (FileWriter::new(Key::new(), to, true), Sequence::new(to.0));
    for key in (0..CHANGES).map(Data::key) {
        writer.add(KeyVersion { key, value: Some(random.value(VALUE_BYTES)), version: to, ttl: None });
    }
    let file = writer.finish(None);
    let (bytes, sha256) = (file.bytes.len() as u64, file.sha256());
    let entry = FileEntry { from, to, records: CHANGES, bytes, sha256, ..before.files[0].clone() };
    let manifest = Manifest { timestamp: to, files: vec![entry], ..before };
    let path = |file| catalog::path(&manifest.cluster, &catalog::name_of(to, 0), file);
    place.write(&path(&manifest.files[0].name), file.bytes).await?;
    place.write(&path(MANIFEST), manifest.encode()).await?;
    Ok(manifest)
}

async fn revert(store: &Store, data: Data, directory: &Path) -> Result<(), Failed> {
    let (cluster, file) = (store.cluster()?, directory.join("import.jsonl"));
    write_records(&file, data)?;
    let kv = Kv::new(cluster.sender());
    let empty = kv.now(KeyRange::ALL).await?;
    let import = timed(cluster.command(&["import", &file.display().to_string()])).await?;
    println!("import of {} keys: {import:.1?}", data.keys);
    for (effect, to) in [("deletes", empty), ("creates", kv.now(KeyRange::ALL).await?)] {
        store.wait_idle().await?;
        let (time, bytes) =
            timed_with_memory(cluster.command(&["revert", "--all", "--yes", "--to", &to.0.to_string()]))
                .await?;
        let ratio = import.div_duration_f64(time);
        println!("revert that {effect} them: {time:.1?}, {ratio:.2} times as fast, with {} MiB", bytes >> 20);
    }
    Ok(())
}

/// The duration of a command that must succeed, and its highest memory in bytes.
async fn timed_with_memory(mut command: Command) -> Result<(Duration, u64), Failed> {
    let (began, mut process, mut bytes) = (Instant::now(), command.stdout(Stdio::null()).spawn()?, 0);
    loop {
        match process.try_wait()? {
            Some(status) if status.success() => return Ok((began.elapsed(), bytes)),
            Some(status) => return Err(format!("{:?}: {status}", command.as_std()).into()),
            None => bytes = bytes.max(process.id().and_then(|pid| memory_bytes(pid).ok()).unwrap_or(0)),
        }
        sleep(MEMORY_INTERVAL).await;
    }
}
