//! `quorate backup`: lists, checks and deletes backups. [`backup_create`] creates them.

use std::collections::{BTreeSet, HashMap};

use clap::{Args, Subcommand};
use futures::StreamExt as _;
use indicatif::HumanBytes;
use serde_json::{Value as Json, json};
use sha2::{Digest, Sha256};

use crate::backup::catalog::Folder;
use crate::backup::chain::{Backup, Chain};
use crate::backup::manifest::{MANIFEST, Manifest};
use crate::backup::reader::{ReadError, Wanted, WantedKeys};
use crate::backup::state::PartReader;
use crate::backup::store::Store;
use crate::backup::{catalog, reader, running, state};
use crate::commands::admin::cluster::table;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_cluster;
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::common::{records, render, text};
use crate::commands::copies::backup_common::{open_store, problems};
use crate::commands::copies::backup_create;
use crate::env::clock::Clock;
use crate::types::{ClusterId, KeyRange, Timestamp};

/// The commands for backups.
#[derive(Debug, Subcommand)]
pub enum BackupCommand {
    /// Back up all shards at one timestamp, while clients write
    Create(backup_create::CreateArgs),
    /// List the backups in a directory or bucket
    #[command(after_help = "Example:\n  quorate backup list /backups")]
    List {
        /// Directory or s3://BUCKET/PATH with the backups
        place: String,
    },
    /// Read a whole backup, check it, and print the SHA-256 of its records
    Verify(VerifyArgs),
    /// Delete old backups of the cluster
    Prune(PruneArgs),
}

/// The backup that a command reads.
#[derive(Debug, Clone, Args)]
pub struct BackupArgs {
    /// Name of the backup [default: the newest one that has all wanted keys]
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Read the state at this time, such as 2026-12-20T02:00:03Z or 2026-12-20T03:00:03+01:00, or at a timestamp that a
    /// command has printed. There must be a backup of that moment, or a later incremental one
    #[arg(long, value_name = "TIME", conflicts_with = "backup", value_parser = parse_moment)]
    to: Option<Timestamp>,
    /// ID of the cluster that was backed up. Needed if there are backups of several clusters
    #[arg(long, value_name = "ID", value_parser = parse_cluster)]
    from_cluster: Option<ClusterId>,
}

impl BackupArgs {
    /// Opens the backup, with the earlier ones that it needs.
    pub async fn open(&self, place: &str, store: &Store, keys: WantedKeys) -> Result<Chain, Failure> {
        let BackupArgs { backup: name, to: at, from_cluster: cluster } = self.clone();
        let opened = reader::open(store, &Wanted { cluster, name, at, keys }).await;
        opened.map_err(|error| {
            let is_named = matches!(error, ReadError::Storage(_));
            let failure = Failure::from(error);
            let name = |message| if is_named { message } else { format!("{place}: {message}") };
            Failure { message: failure.message.map(name), ..failure }
        })
    }
}

fn parse_moment(text: &str) -> Result<Timestamp, String> {
    let expected = "must be a time with its zone, such as 2026-12-20T02:00:03Z or 2026-12-20T03:00:03+01:00, or a timestamp";
    text::decode_timestamp(text).ok_or_else(|| expected.to_owned())
}

#[derive(Debug, Args)]
#[command(after_help = "\
Reads every byte, and needs no cluster. Prints the SHA-256 that an export of the same records has,
so that a restored cluster can be compared with the backup.

Example:
  quorate backup verify /backups > records.sha256
  quorate export | sha256sum --check records.sha256")]
pub struct VerifyArgs {
    /// Directory or s3://BUCKET/PATH with the backups
    place: String,
    #[command(flatten)]
    backup: BackupArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Keeps the newest complete backups, whatever their age, and everything that is newer than the oldest
of them. Incremental backups do not count. Backups of different key ranges are counted separately.
Deletes unfinished backups when a complete one is an hour newer, unless they have run within the last
hour. Backups of other clusters in the same place are not touched.

Example:
  quorate backup create /backups && quorate backup prune /backups --keep 14")]
pub struct PruneArgs {
    /// Directory or s3://BUCKET/PATH with the backups
    place: String,
    /// Number of complete full backups to keep of each key range
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: u32,
    /// Print what would be deleted, and delete nothing
    #[arg(long)]
    dry_run: bool,
    /// Print only errors, for cron
    #[arg(long, short, conflicts_with = "dry_run")]
    quiet: bool,
}

pub async fn run(command: BackupCommand, context: &Context) -> Result<(), Failure> {
    match command {
        BackupCommand::Create(args) => backup_create::run(args, context).await,
        BackupCommand::List { place } => list(&place, context).await,
        BackupCommand::Verify(args) => verify(args, context).await,
        BackupCommand::Prune(args) => prune(args, context).await,
    }
}

async fn list(place: &str, context: &Context) -> Result<(), Failure> {
    let store = open_store(place)?;
    let folders = catalog::folders(store.list().await.map_err(ReadError::from)?);
    if folders.is_empty() {
        context.environment.notify(format!("{place}: there is no backup"));
    }
    let mut table = table(&["BACKUP", "STATE", "RECORDS", "SIZE", "KIND", "KEYS", "CLUSTER"]);
    let mut objects = Vec::new();
    // The moments at which an incremental backup of the same cluster and keys can begin.
    let mut moments: HashMap<(&str, KeyRange), BTreeSet<Timestamp>> = HashMap::new();
    let mut manifests = reader::manifests(&store, folders.iter().collect());
    while let Some((folder, manifest)) = manifests.next().await {
        let manifest = match manifest {
            Err(ReadError::Damaged { .. }) => None,
            manifest => Some(manifest?),
        };
        let state = match &manifest {
            None if folder.is_finished => "damaged",
            None => "unfinished",
            Some(manifest) => {
                let moments = moments.entry((&folder.cluster, manifest.range())).or_default();
                let since = manifest.changes_since();
                match since.is_none_or(|since| moments.range(since..).next().is_some()) {
                    false => "damaged",
                    true if manifest.is_complete() => {
                        moments.insert(manifest.timestamp);
                        "complete"
                    }
                    true => "partial",
                }
            }
        };
        objects.push(listed(folder, state, manifest.as_ref()));
        let shown = |text: fn(&Manifest) -> String| manifest.as_ref().map(text).unwrap_or_default();
        table.add_row([
            folder.name.clone(),
            state.to_owned(),
            shown(|manifest| manifest.records().to_string()),
            shown(|manifest| HumanBytes(manifest.bytes()).to_string()),
            shown(|manifest| {
                if manifest.changes_since().is_some() { "incremental" } else { "full" }.to_owned()
            }),
            shown(|manifest| keys(&manifest.range())),
            folder.cluster.clone(),
        ]);
    }
    context.print_result(json!({ "backups": objects }), &table.to_string())
}

fn keys(range: &KeyRange) -> String {
    let (start, end) = render::bounds(range);
    if *range == KeyRange::ALL { "all".to_owned() } else { format!("{start} to {end}") }
}

fn listed(folder: &Folder, state: &str, manifest: Option<&Manifest>) -> Json {
    let mut object = json!({
        "backup": folder.name, "cluster": folder.cluster, "state": state,
        "records": manifest.map(Manifest::records), "bytes": manifest.map(Manifest::bytes),
        "timestamp": manifest.map(|manifest| text::timestamp(manifest.timestamp)),
        "previous": manifest.and_then(|manifest| manifest.previous.as_ref()),
    });
    if let (Some(Manifest { start, end, .. }), Some(object)) = (manifest, object.as_object_mut()) {
        text::insert_bytes(object, "start", start);
        if let Some(end) = end {
            text::insert_bytes(object, "end", end);
        }
    }
    object
}

async fn verify(args: VerifyArgs, context: &Context) -> Result<(), Failure> {
    let store = open_store(&args.place)?;
    let chain = args.backup.open(&args.place, &store, WantedKeys::All).await?;
    let (hash, records) = hash_of(&store, &chain, context).await?;
    let Backup { folder, manifest } = chain.last();
    let (name, timestamp) = (&folder.name, text::timestamp(chain.at));
    let problems = problems(manifest);
    let object = json!({
        "backup": name, "complete": problems.is_empty(), "timestamp": timestamp, "records": records,
        "sha256": hash,
    });
    let records = counted(records, "record");
    context.environment.notify(format!("backup {name} is undamaged: {records} at timestamp {timestamp}"));
    // The form that `sha256sum --check` reads.
    context.print_result(object, &format!("{hash}  -"))?;
    if !problems.is_empty() {
        context.environment.notify(format!("the backup is not complete:\n{}", problems.join("\n")));
    }
    Ok(())
}

/// Reads all files. Returns the SHA-256 of the lines that an export prints for the same records, and their number.
async fn hash_of(store: &Store, chain: &Chain, context: &Context) -> Result<(String, u64), Failure> {
    chain.definitions().map_err(|reason| Failure::error(format!("{MANIFEST} is damaged: {reason}")))?;
    let (mut hash, mut count) = (Sha256::new(), 0);
    let sections = chain.sections(&chain.last().manifest.range());
    let parts = sections.iter().flat_map(|section| &section.parts);
    let bytes = parts.map(|part| part.full.1.bytes).sum();
    let mut progress = Progress::start(&context.environment, "checked", Some(bytes));
    for section in &sections {
        let changes = state::changes(store, chain, section).await?;
        for part in &section.parts {
            let mut reader = PartReader::open(store, part, &changes).await?;
            let before = count;
            while let Some(batch) = reader.batch()? {
                count += batch.len() as u64;
                for record in &batch {
                    hash.update(records::format(
                        &record.key,
                        record.value.as_deref().unwrap_or_default(),
                        record.ttl,
                        None,
                    ));
                    hash.update("\n");
                }
            }
            progress.advance(count - before, part.full.1.bytes);
        }
    }
    progress.clear();
    Ok((format!("{:x}", hash.finalize()), count))
}

async fn prune(args: PruneArgs, context: &Context) -> Result<(), Failure> {
    let store = open_store(&args.place)?;
    let cluster = match context.global.cluster {
        Some(cluster) => cluster,
        None => context.admin()?.status(None).await?.cluster,
    };
    let candidates = reader::candidates(&store).await?;
    let (mut deletable, now_ms) = (Vec::new(), Clock::system().wall_ms());
    for folder in catalog::deletable(&candidates, cluster, args.keep as usize) {
        if !running::may_be_running(&store, folder, now_ms).await? {
            deletable.push(folder);
        }
    }
    let names: Vec<&str> = deletable.iter().map(|folder| folder.name.as_str()).collect();
    if !args.dry_run {
        for folder in &deletable {
            // Without its manifest, a backup that is half deleted cannot be taken for a complete one.
            let manifest = folder.path(MANIFEST);
            for file in [&manifest].into_iter().chain(folder.files.iter().filter(|file| **file != manifest)) {
                let deleted = store.delete(file).await;
                deleted.map_err(|error| Failure::from(error).with_context(format!("delete {file}")))?;
            }
        }
    }
    if args.quiet {
        return Ok(());
    }
    let action = if args.dry_run { "would delete" } else { "deleted" };
    let line = format!("{action} {}", counted(names.len() as u64, "backup"));
    let lines = [&[line][..], &names.iter().map(|name| format!("  {name}")).collect::<Vec<_>>()].concat();
    context.print_result(json!({ "deleted": names, "dry_run": args.dry_run }), &lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_has_a_time_zone() {
        let expected = Timestamp::from_wall(1_766_196_003_500);
        for text in [
            "2025-12-20T02:00:03.5Z",
            "2025-12-20 02:00:03.500Z",
            "2025-12-20T04:00:03.5+02:00",
            "2025-12-19 21:30:03.5-04:30",
            &expected.0.to_string(),
        ] {
            assert_eq!(parse_moment(text), Ok(expected), "{text}");
        }
        for text in ["2025-12-20 02:00:03", "2025-12-20T02:00:03.5", "2025-12-20", "1969-12-31T23:00:00Z", ""]
        {
            assert!(parse_moment(text).is_err(), "{text}");
        }
    }
}
