//! `quorate backup list`: the backups in a place, their states, and the keys that they need.

use std::collections::{BTreeSet, HashMap};

use futures::StreamExt as _;
use indicatif::HumanBytes;
use serde_json::{Value as Json, json};

use quorate_base::types::{KeyRange, Timestamp};

use crate::backup::catalog::Folder;
use crate::backup::manifest::Manifest;
use crate::backup::proof::Proof;
use crate::backup::reader::ReadError;
use crate::backup::{catalog, reader};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::table;
use crate::commands::common::{render, text};
use crate::commands::copies::backup_common::open_store;

/// The moments at which an incremental backup of the same cluster and keys can begin.
type Moments<'a> = HashMap<(&'a str, KeyRange), BTreeSet<Timestamp>>;

pub async fn run(place: &str, context: &Context) -> Result<(), Failure> {
    let store = open_store(place, None)?;
    let folders = catalog::folders(store.list().await.map_err(ReadError::from)?);
    if folders.is_empty() {
        context.environment.notify(format!("{place}: there is no backup"));
    }
    let mut table =
        table(&["BACKUP", "STATE", "RECORDS", "SIZE", "KIND", "KEYS", "CLUSTER", "ENCRYPTION", "PROVED"]);
    let (mut objects, mut moments, mut needed_keys) = (Vec::new(), Moments::new(), BTreeSet::new());
    let mut backups = reader::backups(&store, folders.iter().collect());
    while let Some((folder, backup)) = backups.next().await {
        let manifest = match backup {
            Err(ReadError::Damaged { .. }) => None,
            backup => Some(backup?.manifest),
        };
        let state = state_of(folder, manifest.as_ref(), &mut moments);
        let is_proved = Proof::read(&store, folder).await?.is_some();
        objects.push(object(folder, state, manifest.as_ref(), is_proved));
        table.add_row(row(folder, state, manifest.as_ref(), is_proved));
        needed_keys.extend(manifest.and_then(|manifest| manifest.key));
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
fn state_of<'a>(folder: &'a Folder, manifest: Option<&Manifest>, moments: &mut Moments<'a>) -> &'static str {
    let Some(manifest) = manifest else {
        return if folder.is_finished { "damaged" } else { "unfinished" };
    };
    let moments = moments.entry((&folder.cluster, manifest.range())).or_default();
    match manifest.changes_since().is_none_or(|since| moments.range(since..).next().is_some()) {
        false => "damaged",
        true if manifest.is_complete() => {
            moments.insert(manifest.timestamp);
            "complete"
        }
        true => "partial",
    }
}

fn row(folder: &Folder, state: &str, manifest: Option<&Manifest>, is_proved: bool) -> [String; 9] {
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
    });
    if let (Some(Manifest { start, end, .. }), Some(object)) = (manifest, object.as_object_mut()) {
        text::insert_bytes(object, "start", start);
        if let Some(end) = end {
            text::insert_bytes(object, "end", end);
        }
    }
    object
}
