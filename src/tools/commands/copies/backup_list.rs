//! `quorate backup list`: the backups in a place, their states, and the keys that they need.

use std::collections::{BTreeSet, HashMap};

use futures::StreamExt as _;
use indicatif::HumanBytes;
use serde_json::{Value as Json, json};

use quorate_base::types::KeyRange;

use crate::backup::catalog::{Content, Folder, Moments, Scope};
use crate::backup::chain::Backup;
use crate::backup::manifest::Manifest;
use crate::backup::proof::Proof;
use crate::backup::reader::ReadError;
use crate::backup::store::Store;
use crate::backup::{catalog, reader};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::table;
use crate::commands::common::{render, text};
use crate::commands::copies::backup_common::open_store;

pub async fn run(place: &str, context: &Context) -> Result<(), Failure> {
    let store = open_store(place, None)?;
    let listing = store.listing(&Scope::default()).await.map_err(ReadError::from)?;
    for error in listing.unread_clusters {
        context.environment.notify(format!("warning: the backups of a cluster are not listed: {error}"));
    }
    let folders = catalog::folders(listing.files);
    if folders.is_empty() {
        context.environment.notify(format!("{place}: there is no backup"));
    }
    let mut table = table(&[
        "BACKUP",
        "STATE",
        "RECORDS",
        "SIZE",
        "KIND",
        "KEYS",
        "CLUSTER",
        "ENCRYPTION",
        "PROVED",
        "USERS",
    ]);
    let (mut objects, mut moments, mut needed_keys) = (Vec::new(), HashMap::new(), BTreeSet::new());
    let mut last_problem = None;
    let mut backups = reader::backups(&store, folders.iter().collect());
    while let Some((folder, backup)) = backups.next().await {
        let moments: &mut Moments = moments.entry(&folder.cluster).or_default();
        let (state, manifest) = match backup {
            Ok(backup) => (state_of(&backup, &store, moments).await?, Some(backup.manifest)),
            Err(_) if !folder.is_finished => ("unfinished", None),
            Err(error) if error.is_of_bad_backup() => {
                let state =
                    if matches!(error, ReadError::Unreadable { .. }) { "unreadable" } else { "damaged" };
                last_problem = Some(error);
                (state, None)
            }
            Err(error) => return Err(error.into()),
        };
        let is_proved = Proof::read(&store, folder).await?.is_some();
        objects.push(object(folder, state, manifest.as_ref(), is_proved));
        table.add_row(row(folder, state, manifest.as_ref(), is_proved));
        needed_keys.extend(manifest.and_then(|manifest| manifest.key));
    }
    if let Some(problem) = last_problem {
        context.environment.notify(format!("warning: {problem}"));
    }
    let needed_keys = Vec::from_iter(needed_keys);
    let footer = match needed_keys.is_empty() {
        true => String::new(),
        false => format!("\nneeded keys: {}", needed_keys.join(", ")),
    };
    context
        .print_result(json!({ "backups": objects, "needed_keys": needed_keys }), &format!("{table}{footer}"))
}

/// Must be called for the oldest backup first.
async fn state_of(backup: &Backup, store: &Store, moments: &mut Moments) -> Result<&'static str, ReadError> {
    let has_files = backup.has_files(store).await?;
    let is_connected = moments.add(&Content::of(&backup.manifest, has_files));
    if !has_files || !is_connected {
        return Ok("damaged");
    }
    Ok(if backup.manifest.is_complete() { "complete" } else { "partial" })
}

fn row(folder: &Folder, state: &str, manifest: Option<&Manifest>, is_proved: bool) -> [String; 10] {
    let shown = |text: fn(&Manifest) -> String| manifest.map(text).unwrap_or_default();
    [
        folder.name.clone(),
        state.to_owned(),
        shown(|manifest| manifest.records().to_string()),
        shown(|manifest| HumanBytes(manifest.bytes()).to_string()),
        shown(|manifest| if manifest.changes_since().is_some() { "incremental" } else { "full" }.to_owned()),
        shown(|manifest| keys(&manifest.range())),
        folder.cluster.clone(),
        shown(|manifest| manifest.key.as_ref().map_or_else(|| "none".to_owned(), |id| format!("key {id}"))),
        if is_proved { "yes" } else { "-" }.to_owned(),
        shown(|manifest| if manifest.users.is_some() { "yes" } else { "-" }.to_owned()),
    ]
}

fn keys(range: &KeyRange) -> String {
    let (start, end) = render::bounds(range);
    if *range == KeyRange::ALL { "all".to_owned() } else { format!("{start} to {end}") }
}

fn object(folder: &Folder, state: &str, manifest: Option<&Manifest>, is_proved: bool) -> Json {
    let mut object = json!({
        "backup": folder.name, "cluster": folder.cluster, "state": state,
        "records": manifest.map(Manifest::records), "bytes": manifest.map(Manifest::bytes),
        "timestamp": manifest.map(|manifest| text::timestamp(manifest.timestamp)),
        "previous": manifest.and_then(|manifest| manifest.previous.as_ref()),
        "key": manifest.and_then(|manifest| manifest.key.as_ref()), "proved": is_proved,
        "users": manifest.map(|manifest| manifest.users.is_some()),
    });
    if let (Some(Manifest { start, end, .. }), Some(object)) = (manifest, object.as_object_mut()) {
        text::insert_bytes(object, "start", start);
        if let Some(end) = end {
            text::insert_bytes(object, "end", end);
        }
    }
    object
}
