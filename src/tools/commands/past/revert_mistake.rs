//! The options of `revert` that undo one range deletion or import, as these commands print them.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::io;
use std::io::Read;
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;

use clap::Args;
use futures::{StreamExt, TryStreamExt, stream};

use quorate_api::error::Error;
use quorate_api::wire::request::ReadChanges;
use quorate_base::env::tasks::offload;
use quorate_base::types::Timestamp;
use quorate_base::types::keyspace::{Keyspace, in_etcd_keyspace};

use crate::commands::common::context::Context;
use crate::commands::common::environment::temporary_directory;
use crate::commands::common::failure::Failure;
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::copies::reading::format::{Format, FormatArgs};
use crate::commands::copies::reading::items;
use crate::commands::past::revert_source::Comparer;
use crate::commands::past::selection::Selection;
use crate::revert::{
    Comparison, DeletionSteps, ImportedRecords, Mistake, Plan, Versions, changes, state_at, trace,
};

#[derive(Debug, Args)]
pub(super) struct MistakeArgs {
    /// Undo only the range deletion that has printed these versions. Replaces --to
    #[arg(long, value_name = "VERSIONS", value_parser = parse_versions, conflicts_with_all = ["to", "only_missing", "undo_import", "until"])]
    pub(super) undo_delete: Option<Versions>,
    /// The file in which that deletion has listed its steps. Without it, a span of versions also has the deletions of other clients
    #[arg(long, value_name = "FILE", requires = "undo_delete")]
    steps: Option<String>,
    /// Undo only the import of this file, which began after --to; - reads standard input
    #[arg(long, value_name = "FILE", conflicts_with = "only_missing")]
    pub(super) undo_import: Option<String>,
    /// The version of the last write of that import
    #[arg(long, value_name = "VERSION", requires = "undo_import")]
    until: Option<u64>,
    /// That import had --sync with this prefix, so also undo its deletions
    #[arg(long, requires = "undo_import")]
    synced: bool,
    #[command(flatten)]
    format: FormatArgs,
}

impl MistakeArgs {
    /// The flags as they were given, for a suggested command.
    pub(super) fn flags(&self) -> Vec<(&'static str, String)> {
        let flags = [
            ("undo-delete", self.undo_delete.as_ref().map(Versions::to_string)),
            ("steps", self.steps.clone()),
            ("undo-import", self.undo_import.clone()),
            ("until", self.until.map(|until| until.to_string())),
        ];
        flags
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .chain(self.format.flags())
            .collect()
    }

    /// The other options, each after a space.
    pub(super) fn switches(&self) -> String {
        format!("{}{}", if self.synced { " --synced" } else { "" }, self.format.switches())
    }

    /// Whether the input of an import says which keys are reverted.
    pub(super) fn selects_keys(&self) -> bool {
        self.undo_import.is_some() && !self.synced
    }

    pub(super) fn until(&self) -> Option<Timestamp> {
        self.until.map(Timestamp)
    }

    /// The mistake, if one is given. Restricts the selection to the keys of an import.
    pub(super) async fn read(
        &self,
        selection: &mut Selection,
        context: &Context,
    ) -> Result<Option<Mistake>, Failure> {
        let Some(file) = &self.undo_import else {
            if self.format.has_rows() || !self.format.switches().is_empty() {
                return Err(Failure::bad_input(
                    "--key and --consul describe the file of --undo-import, which is missing",
                ));
            }
            let steps = self.steps.as_deref().map(|file| load_steps(file, selection)).transpose()?;
            return Ok(self.undo_delete.clone().map(|versions| Mistake::Deletion { versions, steps }));
        };

        let source = open(file, context)?;
        let keyspace = selection.keyspace.clone();
        let format = self.format.format();
        let input = offload(move || Input::read(source, format, keyspace.as_ref())).await;
        let input = input.map_err(|error| Failure::bad_input(format!("{file}: {error}")))?;
        if input.etcd_records > 0 {
            context.note(&format!("left out: {} of etcd clients", counted(input.etcd_records, "record")));
        }

        let records = Arc::new(input.records);
        if self.selects_keys() {
            selection.restrict_to(Arc::clone(&records))?;
        }
        Ok(Some(Mistake::Import { records, until: self.until(), is_sync: self.synced }))
    }
}

/// Refuses a version that was cut off when the command was copied.
fn parse_versions(text: &str) -> Result<Versions, String> {
    let versions = text.parse()?;
    let mut numbers = text.split([',', '.']).filter(|number| !number.is_empty());
    let digits = numbers.next().map(str::len);

    match numbers.find(|number| Some(number.len()) != digits) {
        Some(number) => Err(format!("{number} is not a whole version; copy the command again")),
        None => Ok(versions),
    }
}

fn load_steps(file: &str, selection: &Selection) -> Result<DeletionSteps, Failure> {
    let steps = DeletionSteps::load(Path::new(file)).map_err(|error| {
        Failure::bad_input(format!(
            "{file}: {error}; nothing was changed; run this where the deletion ran, or leave out --steps: then the keys \
             that clients have deleted at the same time return too"
        ))
    })?;
    Ok(match &selection.keyspace {
        Some(keyspace) => steps.within(keyspace),
        None => steps,
    })
}

fn open(file: &str, context: &Context) -> Result<Box<dyn Read + Send>, Failure> {
    if file != "-" {
        let opened = File::open(file).map_err(|error| Failure::bad_input(format!("{file}: {error}")))?;
        return Ok(Box::new(opened));
    }
    if context.environment.stdin_is_terminal {
        return Err(Failure::bad_input(
            "pipe the input of the import into this command, and add --dry-run or --yes",
        ));
    }
    context.environment.take_stdin()
}

/// The content of an imported file.
#[derive(Default)]
struct Input {
    records: ImportedRecords,
    etcd_records: u64,
}

impl Input {
    fn read(source: Box<dyn Read + Send>, format: Format, keyspace: Option<&Keyspace>) -> io::Result<Input> {
        let mut input = Input::default();
        items::for_each_record(source, format, |record| {
            let key = keyspace.map(|keyspace| keyspace.stored_key(&record.key)).unwrap_or(record.key);
            if in_etcd_keyspace(&key).is_some() {
                input.etcd_records += 1;
            } else {
                input.records.add(&key, &record.value);
            }
        })?;
        Ok(input)
    }
}

/// Plans the undo of a mistake. Returns `None` if a shard no longer has its history.
pub(super) async fn plan_undo(
    mistake: &Mistake,
    comparer: &Comparer<'_>,
) -> Result<Option<Comparison>, Failure> {
    let Comparer { selection, to, rules, kv, context, .. } = *comparer;
    let admin = context.admin()?;
    let progress = RefCell::new(Progress::start(&context.environment, "compared", None));
    let select = |batch| comparer.select(batch, &progress);
    let is_lost = Cell::new(false);
    let failure = |error: Error| {
        is_lost.set(error.is_history_lost());
        Failure::from(error)
    };

    let parts = || stream::iter(selection.parts());
    let initial = parts().flat_map(|part| state_at(kv, part, to)).map_ok(select).map_err(failure);
    let wanted = parts().map(|range| ReadChanges { range, after: to, up_to: rules.now, below: None });
    let changes = pin!(wanted.flat_map(|wanted| changes(kv, &admin, wanted)).map_ok(select).map_err(failure));

    let traced = async {
        // A hold of a lost moment would only delay merges and collection.
        state_at(kv, selection.parts().remove(0), to).try_next().await.map_err(failure)?;
        let tracing = trace(mistake, initial, changes, rules, Plan::new(temporary_directory()));
        comparer.with_history(to, &progress, tracing).await
    };
    match traced.await {
        Err(_) if is_lost.get() => Ok(None),
        Ok(None) => Err(not_found(mistake)),
        traced => traced,
    }
}

fn not_found(mistake: &Mistake) -> Failure {
    let reason = match mistake {
        Mistake::Deletion { .. } => "none of the selected keys was deleted with these versions",
        Mistake::Import { .. } => {
            "none of these records was stored at that time, so the file may have changed"
        }
    };
    Failure::not_found(format!(
        "{reason}; nothing was changed; to undo all writes since a moment, use `quorate revert --prefix KEY --to MOMENT`"
    ))
}
