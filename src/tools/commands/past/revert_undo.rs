//! `revert --undo`: reads all changes since the start of a job, from the cluster or else from its backups and the cluster.
//!
//! A missing change could be the later write of a client. So the undo is refused if any part of that history is missing.

use std::cell::{Cell, RefCell};
use std::pin::pin;

use futures::{Stream, StreamExt, TryStreamExt, stream};

use quorate_api::error::Error;
use quorate_api::wire::request::ReadChanges;
use quorate_base::types::job::TaggedVersion;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::Admin;
use quorate_client::snapshot::first_key;

use crate::backup::catalog::are_separate;
use crate::backup::chain::{Backup, DataFile};
use crate::backup::{reader, state};
use crate::commands::common::environment::temporary_directory;
use crate::commands::common::failure::Failure;
use crate::commands::common::job::Job;
use crate::commands::common::progress::Progress;
use crate::commands::common::text;
use crate::commands::past::backups::Backups;
use crate::commands::past::revert_source::Comparer;
use crate::revert::{Comparison, Plan, Records, Sorter, changes, state_at, trace};

/// Plans the undo of a job.
pub(super) async fn plan_undo(
    job: Job,
    comparer: &Comparer<'_>,
    backups: Option<&Backups<'_>>,
) -> Result<Comparison, Failure> {
    let progress = RefCell::new(Progress::start(&comparer.context.environment, "compared", None));
    let tracer = Tracer { job, comparer, progress, is_lost: Cell::new(false) };

    let traced = match (tracer.with_cluster().await, backups) {
        (Err(_), Some(backups)) if tracer.is_lost.take() => tracer.with_backups(backups).await?,
        (Err(failure), None) if tracer.is_lost.take() => {
            return Err(Failure::not_found(format!(
                "the cluster no longer has the start of this job: {failure}; add --backups PLACE"
            )));
        }
        (traced, _) => traced?,
    };
    traced.ok_or_else(|| Failure::not_found("this job has written none of the selected keys"))
}

struct Tracer<'a> {
    job: Job,
    comparer: &'a Comparer<'a>,
    progress: RefCell<Progress<'a>>,
    /// Set when a read fails because a shard lacks its history.
    is_lost: Cell<bool>,
}

impl Tracer<'_> {
    async fn with_cluster(&self) -> Result<Option<Comparison>, Failure> {
        let from = self.oldest_in_cluster().await?;
        match self.with_cluster_from(from).await {
            // The history of another shard begins a little later.
            Err(_) if from < self.job.start && self.is_lost.take() => {
                self.with_cluster_from(self.job.start).await
            }
            traced => traced,
        }
    }

    /// [`Job::earliest`], or the first millisecond after it that the first shard has.
    async fn oldest_in_cluster(&self) -> Result<Timestamp, Failure> {
        let Comparer { selection, kv, .. } = *self.comparer;
        let probed = KeyRange::of_key(&first_key(&selection.parts()[0]));
        let read = async |at| state_at(kv, probed.clone(), at).try_next().await;

        // A hold of a lost moment would only delay merges and collection.
        let mut oldest = self.job.start;
        read(oldest).await.map_err(|error| self.failure(error))?;

        let mut unknown_ms = self.job.earliest().wall_ms().max(1)..oldest.wall_ms() + 1;
        let mut tried_ms = unknown_ms.start;
        while !unknown_ms.is_empty() {
            match read(Timestamp::from_wall(tried_ms)).await {
                Ok(_) => {
                    oldest = Timestamp::from_wall(tried_ms);
                    unknown_ms.end = tried_ms;
                }
                Err(error) if error.is_history_lost() => unknown_ms.start = tried_ms + 1,
                Err(error) => return Err(error.into()),
            }
            tried_ms = unknown_ms.start.midpoint(unknown_ms.end);
        }
        Ok(oldest)
    }

    async fn with_cluster_from(&self, from: Timestamp) -> Result<Option<Comparison>, Failure> {
        let Comparer { selection, rules, kv, .. } = *self.comparer;
        let state_from = |start: Key| {
            let rest = KeyRange { start, end: None };
            let parts = selection.parts().into_iter().map(move |part| part.intersect(&rest));
            let parts = stream::iter(parts.filter(|part| !part.is_empty()));
            Records::of(parts.flat_map(move |part| state_at(kv, part, from)))
        };

        // Each read begins at a key of the job, so the cost does not depend on the keys between them.
        let mut state = state_from(Key::new());
        let initial = async |key: Key| {
            if !state.has_read_up_to(&key) {
                state = state_from(key.clone());
            }
            state.seek(&key).await.map_err(|error| self.failure(error))
        };

        let admin = self.comparer.context.admin()?;
        let changes = self.changes_in_cluster(&admin, from);
        let tracing = trace(self.job.tag, changes, initial, rules, Plan::new(temporary_directory()));
        self.comparer.with_history(from, &self.progress, tracing).await
    }

    async fn with_backups(&self, backups: &Backups<'_>) -> Result<Option<Comparison>, Failure> {
        let Comparer { selection, rules, context, .. } = *self.comparer;
        let series = self.series(backups).await?;
        let newest = series.first().map_or(self.job.start, |backup| backup.manifest.timestamp.min(rules.now));
        let since = series.last().and_then(|backup| backup.manifest.changes_since()).unwrap_or(rules.now);
        if since > self.job.start {
            let reason = "neither the cluster nor the incremental backups have all changes";
            return Err(self.gap(&format!("{reason} from {} to {}", self.job.start.date(), since.date())));
        }

        let from = since.max(self.job.earliest());
        let chain = self.comparer.chain(backups, from).await?;
        let state =
            stream::iter(selection.parts()).flat_map(|part| state::read(&backups.store, &chain, &part));
        let mut state = Records::of(state.map_ok(|batch| batch.records).err_into::<Failure>());

        let tracing = async {
            // The cluster comes first, since its history passes.
            let mut sorter = Sorter::new(temporary_directory());
            let admin = context.admin()?;
            let mut changes = pin!(self.changes_in_cluster(&admin, newest));
            while let Some(change) = changes.try_next().await? {
                sorter.add_change(change)?;
            }
            for backup in &series {
                self.add_changes(backups, backup, from, &mut sorter).await?;
            }

            let changes = stream::iter(sorter.into_changes()?).err_into();
            let initial = async |key: Key| state.seek(&key).await;
            trace(self.job.tag, changes, initial, rules, Plan::new(temporary_directory())).await
        };
        match self.comparer.with_history(newest, &self.progress, tracing).await {
            Err(_) if self.is_lost.get() => Err(self.gap(&format!(
                "the cluster no longer has the changes since the last backup, of {}",
                newest.date()
            ))),
            traced => traced,
        }
    }

    /// Incremental backups without a gap between them, from the newest one back to the job or to a gap.
    async fn series(&self, backups: &Backups<'_>) -> Result<Vec<Backup>, Failure> {
        let folders = backups.folders(self.comparer.context).await?;
        let own_past = backups.own_past(self.comparer.context).await?;
        let mut newest_first = reader::backups(&backups.store, folders.iter().rev().collect());

        let mut series: Vec<Backup> = Vec::new();
        while let Some((_, backup)) = newest_first.next().await {
            let mut backup = match backup {
                Err(error) if error.is_of_bad_backup() => continue,
                backup => backup?,
            };
            let later = series.last().map(|later| &later.manifest);
            let since = later.and_then(|later| later.changes_since());
            let manifest = &backup.manifest;
            if since.is_some_and(|since| since <= self.job.earliest())
                || manifest.timestamp < since.unwrap_or(self.job.start)
            {
                break;
            }

            backup.check_key()?;
            let adds_changes = manifest
                .changes_since()
                .is_some_and(|own| manifest.has_moment(own) && since.is_none_or(|since| own < since));
            let later_timeline = later.and_then(|later| later.timeline.as_ref());
            let is_of_same_data = manifest.range().covers(&self.comparer.selection.stored)
                && !own_past.excludes(manifest)
                && !are_separate(later_timeline, manifest.timeline.as_ref())
                && later.is_none_or(|later| !later.is_recovered_since(manifest));
            if adds_changes && is_of_same_data {
                backups.check(&backup)?;
                // A series can have hundreds of these tables.
                backup.manifest.users = None;
                series.push(backup);
            }
        }
        Ok(series)
    }

    async fn add_changes(
        &self,
        backups: &Backups<'_>,
        backup: &Backup,
        after: Timestamp,
        sorter: &mut Sorter,
    ) -> Result<(), Failure> {
        let Comparer { selection, rules, .. } = *self.comparer;
        let parts = selection.parts();
        let is_wanted = |TaggedVersion { version: it, .. }: &TaggedVersion| {
            after < it.version && it.version <= rules.now && parts.iter().any(|part| part.contains(&it.key))
        };

        for entry in backup.manifest.files_in(&selection.stored).iter().filter(|entry| entry.records > 0) {
            let mut file = DataFile { backup, entry }.open(&backups.store).await?;
            while let Some(mut changes) = file.next_tagged().await? {
                changes.retain(is_wanted);
                let lack =
                    || format!("backup {} was made with Quorate 0.11.0 or earlier", backup.folder.name);
                self.select(changes, lack)?.into_iter().try_for_each(|change| sorter.add_change(change))?;
            }
        }
        Ok(())
    }

    fn changes_in_cluster<'s>(
        &'s self,
        admin: &'s Admin,
        after: Timestamp,
    ) -> impl Stream<Item = Result<TaggedVersion, Failure>> + 's {
        let Comparer { selection, rules, kv, .. } = *self.comparer;
        let read =
            move |range| changes(kv, admin, ReadChanges { range, after, up_to: rules.now, below: None });
        let pages = stream::iter(selection.parts()).flat_map(read).map(move |page| {
            let lack = || "a node runs Quorate 0.11.0 or earlier".to_owned();
            let changes = self.select(page.map_err(|error| self.failure(error))?, lack)?;
            Ok::<_, Failure>(stream::iter(changes).map(Ok))
        });
        pages.try_flatten()
    }

    /// Keeps and counts the changes of the selected keys. `lack` says why their source can lack tags.
    fn select(
        &self,
        mut changes: Vec<TaggedVersion>,
        lack: impl Fn() -> String,
    ) -> Result<Vec<TaggedVersion>, Failure> {
        changes.retain(|change| self.comparer.selection.contains(&change.version.key));
        if changes.iter().any(|change| change.tag.is_none() && change.version.version > self.job.start) {
            return Err(self.gap(&format!("{}, which does not say which job has made a change", lack())));
        }

        let bytes = changes.iter().map(|change| change.version.bytes() as u64).sum();
        self.progress.borrow_mut().advance(changes.len() as u64, bytes);
        Ok(changes)
    }

    fn failure(&self, error: Error) -> Failure {
        self.is_lost.set(error.is_history_lost());
        error.into()
    }

    fn gap(&self, reason: &str) -> Failure {
        Failure::bad_input(format!(
            "{reason}; nothing was changed; to undo this job and all later writes, replace --undo with --to {}",
            text::timestamp(self.job.start)
        ))
    }
}
