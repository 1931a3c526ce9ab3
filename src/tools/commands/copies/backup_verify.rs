//! `quorate backup verify`: reads a whole backup, and prints the hash of its records.

use clap::Args;
use futures::TryStreamExt as _;
use serde_json::{Value as Json, json};
use sha2::{Digest, Sha256};

use crate::backup::chain::{Backup, Chain, DataFile};
use crate::backup::choice::WantedKeys;
use crate::backup::manifest::MANIFEST;
use crate::backup::store::Store;
use crate::backup::{definitions, state, users};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::common::{records, text};
use crate::commands::copies::backup_choice::BackupArgs;
use crate::commands::copies::backup_common::{check_files, problems};
use crate::commands::copies::keyspace_map::KeyspaceMap;

#[derive(Debug, Args)]
#[command(after_help = "\
Reads every byte, and needs no cluster. Prints the SHA-256 that an export of the same records has,
so that a restored cluster can be compared with the backup.

Without the key of an encrypted backup, checks only the sizes and checksums of its files.

Example:
  quorate backup verify /backups > records.sha256
  quorate export | sha256sum --check records.sha256")]
pub struct VerifyArgs {
    /// Directory or s3://BUCKET/PATH with the backups
    place: String,
    #[command(flatten)]
    backup: BackupArgs,
}

pub async fn run(args: VerifyArgs, context: &Context) -> Result<(), Failure> {
    let (store, chain) = args.backup.open(&args.place, WantedKeys::All, context).await?;
    if let Some(key) = chain.backups.iter().find_map(Backup::lacking_key) {
        return check_without_key(&store, &chain, key, context).await;
    }
    let (hash, records) = hash_of(&store, &chain, context).await?;
    let Backup { folder, manifest, .. } = chain.last();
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

/// Prints nothing that `sha256sum --check` could take for a hash.
async fn check_without_key(
    store: &Store,
    chain: &Chain,
    key: &str,
    context: &Context,
) -> Result<(), Failure> {
    let files = chain
        .backups
        .iter()
        .flat_map(|backup| backup.manifest.files.iter().map(move |entry| DataFile { backup, entry }));
    check_files(store, &files.collect::<Vec<_>>(), context).await?;
    let Backup { folder, manifest, .. } = chain.last();
    let (name, is_complete) = (&folder.name, manifest.is_complete());
    let state = if is_complete { "" } else { ", but it is not complete" };
    context.environment.notify(format!(
        "the files of backup {name} have the right checksums{state}; to check its records, use a --key-file with key {key}"
    ));
    let object = json!({
        "backup": name, "complete": is_complete, "timestamp": text::timestamp(chain.at), "records": Json::Null,
        "sha256": Json::Null,
    });
    if context.is_json() { context.print_json(object) } else { Ok(()) }
}

/// Reads all files. Returns the SHA-256 of the lines that an export prints for the same records, and their number.
async fn hash_of(store: &Store, chain: &Chain, context: &Context) -> Result<(String, u64), Failure> {
    let defined =
        chain.definitions().map_err(|reason| Failure::error(format!("{MANIFEST} is damaged: {reason}")))?;
    users::decode(&chain.last().manifest).map_err(Failure::error)?;
    let (mut hash, range) = (Sha256::new(), chain.last().manifest.range());
    let mut progress =
        Progress::start(&context.environment, "checked", Some(chain.files(&range).full_bytes()));

    let keyspaces = KeyspaceMap::new(definitions::keyspaces(&defined));
    for keyspace in keyspaces.inside(&range) {
        hash.update(records::format_keyspace(keyspace) + "\n");
    }

    let mut batches = state::read(store, chain, &range);
    while let Some(batch) = batches.try_next().await? {
        for record in &batch.records {
            hash.update(records::format(
                &record.key,
                record.value.as_deref().unwrap_or_default(),
                record.ttl.map(|ttl| ttl.copied(record.version)),
                keyspaces.hash_keyspace_of(&record.key).map(|keyspace| &keyspace.name),
            ));
            hash.update("\n");
        }
        progress.advance(batch.records.len() as u64, batch.file_bytes);
    }
    progress.clear();
    Ok((hash.finalize().iter().map(|byte| format!("{byte:02x}")).collect(), progress.records()))
}
