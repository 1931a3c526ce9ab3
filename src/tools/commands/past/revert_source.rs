//! Finds the earlier state for `revert`, in the cluster or else in backups, and compares it with the present one.

use std::cell::{Cell, RefCell};
use std::pin::pin;
use std::time::Duration;

use futures::stream::LocalBoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use tokio::time::timeout;

use quorate_api::error::Error;
use quorate_api::wire::request::recoveries;
use quorate_base::types::keyspace::{Definition, Keyspace, Layout};
use quorate_base::types::request::KeyVersion;
use quorate_base::types::{KeyRange, Timestamp};
use quorate_client::Kv;

use crate::backup::chain::Chain;
use crate::backup::choice::{Wanted, WantedKeys};
use crate::backup::hold::Hold;
use crate::backup::recovery::Recovery;
use crate::backup::{choice, definitions, state, versions};
use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::context::Context;
use crate::commands::common::environment::temporary_directory;
use crate::commands::common::failure::{EXIT_NOT_FOUND, Failure};
use crate::commands::common::progress::Progress;
use crate::commands::copies::backup_choice::check_time;
use crate::commands::copies::backup_common::with_ticks;
use crate::commands::copies::keyspace_map::has_same_layout;
use crate::commands::past::backups::Backups;
use crate::commands::past::selection::Selection;
use crate::revert::{Comparison, Plan, Rules, compare, state_at};

/// A hold delays merges for minutes. So a comparison begins without one, unless its moment is about to leave the history.
const WITHOUT_HOLD: Duration = Duration::from_secs(10);
const AGE_WITHOUT_HOLD_MS_MAX: u64 = 9 * 60_000;

type Batches<'a> = LocalBoxStream<'a, Result<Vec<KeyVersion>, Failure>>;

/// Compares the selected keys at `to` with those at `rules.now`.
pub(super) struct Comparer<'a> {
    pub(super) selection: &'a Selection,
    pub(super) to: Timestamp,
    /// Whether `to` was given as a date or a time ago.
    pub(super) is_time: bool,
    pub(super) rules: Rules,
    pub(super) kv: &'a Kv,
    pub(super) context: &'a Context,
}

impl Comparer<'_> {
    /// Uses the cluster if all shards still have the moment.
    pub(super) async fn with_any_source(&self, backups: Option<&Backups<'_>>) -> Result<Comparison, Failure> {
        let lost = Cell::new(None);
        let compared = self.with_cluster(&lost).await;
        let Some(reason) = lost.take() else {
            let compared = compared?;
            // A new cluster has no keys before their restore, but the backups of its predecessor have.
            if let Some(backups) = backups.filter(|_| !compared.has_earlier_keys) {
                backups.check_no_predecessor(self.to, self.context).await?;
            }
            return Ok(compared);
        };

        let reason = format!("the cluster does not have that moment: {reason}");
        if let Some(backups) = backups {
            return self.with_own_backups(backups, &reason).await;
        }
        match self.version_in_cluster().await {
            Some(version) => self.with_version(version).await,
            None => Err(Failure::not_found(format!(
                "{reason}; nothing was changed; for an earlier moment, add --backups PLACE"
            ))),
        }
    }

    /// Only if no backup has the moment, the value of a single key is inferred from its versions. `reason` says why the cluster
    /// is not used.
    async fn with_own_backups(&self, backups: &Backups<'_>, reason: &str) -> Result<Comparison, Failure> {
        let failure = match self.chain(backups, self.to).await {
            Ok(chain) => return self.with_chain(backups, &chain).await,
            Err(failure) => failure,
        };

        if let Some(version) = self.version_in_cluster().await {
            return self.with_version(version).await;
        }
        if let Some(version) = self.version_in(backups).await {
            return self.with_version(version).await;
        }

        let of_predecessor = backups.check_no_predecessor(self.to, self.context).await.err();
        let failure =
            of_predecessor.filter(|it| it.exit_code == EXIT_NOT_FOUND).unwrap_or(failure).without_effect();
        Err(Failure { message: failure.message.map(|message| format!("{message}\n{reason}")), ..failure })
    }

    /// If one key is selected, its version at the moment. The history of a key begins with a value of any age.
    async fn version_in_cluster(&self) -> Option<KeyVersion> {
        let mut pages = self.kv.history(self.selection.only_key()?.clone(), None);
        loop {
            let versions = pages.next().await?.ok()?.versions;
            if let Some(found) = versions.into_iter().find(|it| it.version <= self.to) {
                return self.was_current(&found, None).await.then_some(found);
            }
        }
    }

    /// The same for backups, also if they lack the moment.
    async fn version_in(&self, backups: &Backups<'_>) -> Option<KeyVersion> {
        let (key, folders) = (self.selection.only_key()?, backups.folders(self.context).await.ok()?);
        let (backup, version) = versions::find(&backups.store, &folders, key, self.to).await?;
        backups.check(&backup).ok()?;
        if backups.own_past(self.context).await.ok()?.excludes(&backup.manifest) {
            return None;
        }
        self.was_current(&version, backup.manifest.recovery.as_ref()).await.then_some(version)
    }

    /// Whether the last known version up to the moment was certainly the value then. A later recovery can have lost a newer
    /// one. `recorded` is the last recovery before the backup with that version.
    async fn was_current(&self, found: &KeyVersion, recorded: Option<&Recovery>) -> bool {
        match recorded {
            _ if found.version == self.to => true,
            Some(recovery) => recovery.is_before(self.to),
            None => self.has_no_later_recovery().await.unwrap_or(false),
        }
    }

    /// Asks placement only about a recovered shard, since that needs the level `view`.
    async fn has_no_later_recovery(&self) -> Result<bool, Failure> {
        let admin = self.context.admin()?;
        let shards = admin.cluster_with_retries(NODE_DEADLINE).await?.shards();
        let of_key = shards.iter().filter(|known| known.shard.range.overlaps(&self.selection.stored));
        if of_key.map(|known| recoveries(known.shard.epoch)).max() == Some(0) {
            return Ok(true);
        }

        Ok(Recovery::last(&admin, None).await?.is_before(self.to))
    }

    async fn with_version(&self, version: KeyVersion) -> Result<Comparison, Failure> {
        let records = Vec::from_iter(version.value.is_some().then_some(version));
        self.compare(&|_| stream::iter([Ok(records.clone())]).boxed_local(), self.rules.now).await
    }

    /// Uses the backups of any cluster. `known` are the keyspaces of the connected one.
    pub(super) async fn with_backups(
        &self,
        backups: &Backups<'_>,
        known: &[Definition],
    ) -> Result<Comparison, Failure> {
        let chain = self.chain(backups, self.to).await?;
        let saved = definitions::keyspaces(&chain.definitions().map_err(Failure::error)?);
        if let Some(Keyspace { name, .. }) = self.unmatched(known, &saved).or(self.unmatched(&saved, known)) {
            return Err(Failure::bad_input(format!(
                "keyspace {name} is not the same in this cluster and in the backup, or one of them lacks it; nothing was changed; \
                 select other keys, or use `quorate restore`"
            )));
        }
        self.with_chain(backups, &chain).await
    }

    /// A keyspace with selected keys that the other cluster would store elsewhere.
    fn unmatched<'k>(&self, own: &'k [Definition], other: &[Definition]) -> Option<&'k Keyspace> {
        let is_selected = |keyspace: &&Keyspace| match keyspace.layout {
            Layout::Hash(_) => keyspace.reaches_into(&self.selection.stored),
            Layout::Ordered => self.selection.keyspace.as_ref() == Some(keyspace),
        };
        let mut selected = own.iter().filter(|it| !it.retired).map(|it| &it.keyspace).filter(is_selected);
        selected.find(|own| {
            !other.iter().any(|it| it.keyspace.name == own.name && has_same_layout(&it.keyspace, own))
        })
    }

    /// Sets `lost` to the reason if it fails because a shard lacks the moment.
    async fn with_cluster(&self, lost: &Cell<Option<String>>) -> Result<Comparison, Failure> {
        let failure = |error: Error| {
            if let Error::Invalid { reason, .. } = &error
                && error.is_history_lost()
            {
                lost.set(Some(reason.clone()));
            }
            Failure::from(error)
        };
        let earlier = |part| state_at(self.kv, part, self.to).map_err(failure).boxed_local();
        // A hold of a lost moment would only delay merges and collection.
        earlier(self.selection.parts().remove(0)).try_next().await?;
        self.compare(&earlier, self.to).await
    }

    /// Complete backups that cover all selected keys, with their state at a moment.
    pub(super) async fn chain(&self, backups: &Backups<'_>, at: Timestamp) -> Result<Chain, Failure> {
        let keys = WantedKeys::Range(self.selection.stored.clone());
        let wanted = Wanted { cluster: None, name: None, at: Some(at), keys };
        let mut folders = backups.folders(self.context).await?;
        let own_past = backups.own_past(self.context).await?;
        let warn = |warning: String| self.context.environment.notify(warning);

        loop {
            let chain = choice::open(&backups.store, &folders, &wanted, &warn).await.map_err(|error| {
                Failure::from(error)
                    .with_context(format!("search {} for the keys {}", backups.place, self.selection.stored))
            })?;

            // The other backups of a chain have the past of its last one.
            let last = chain.last();
            if !own_past.excludes(&last.manifest) {
                chain.backups.iter().try_for_each(|backup| backups.check(backup))?;
                return Ok(chain);
            }

            warn(format!(
                "warning: skipped backup {}: it is of a copy of this cluster, or newer than a snapshot that the cluster was put \
                 back to; to use it, add --from-cluster {}",
                last.folder.name, last.folder.cluster
            ));
            folders.retain(|folder| folder.name != last.folder.name);
        }
    }

    async fn with_chain(&self, backups: &Backups<'_>, chain: &Chain) -> Result<Comparison, Failure> {
        if self.is_time {
            check_time(&backups.store, &backups.folders(self.context).await?, chain).await?;
        }

        let earlier = |part| {
            state::read(&backups.store, chain, &part).map_ok(|batch| batch.records).err_into().boxed_local()
        };
        self.compare(&earlier, self.rules.now).await
    }

    /// `oldest` is the oldest timestamp at which the cluster is read.
    async fn compare<'s>(
        &self,
        earlier: &dyn Fn(KeyRange) -> Batches<'s>,
        oldest: Timestamp,
    ) -> Result<Comparison, Failure> {
        let progress = RefCell::new(Progress::start(&self.context.environment, "compared", None));
        let select = |batch| self.select(batch, &progress);
        let parts = || stream::iter(self.selection.parts());
        let earlier = parts().flat_map(earlier).map_ok(select);
        let present =
            parts().flat_map(|part| state_at(self.kv, part, self.rules.now)).err_into().map_ok(select);

        let difference = |earlier, present| self.rules.difference(earlier, present);
        let comparing = compare(earlier, present, difference, Plan::new(temporary_directory()));
        self.with_history(oldest, &progress, comparing).await
    }

    /// Keeps and counts the records of the selected keys.
    fn select(&self, mut batch: Vec<KeyVersion>, progress: &RefCell<Progress<'_>>) -> Vec<KeyVersion> {
        batch.retain(|record| self.selection.contains(&record.key));
        progress.borrow_mut().advance(batch.len() as u64, batch.iter().map(|it| it.bytes() as u64).sum());
        batch
    }

    /// Runs a comparison that needs the history from `oldest` on, and shows its progress.
    pub(super) async fn with_history<T>(
        &self,
        oldest: Timestamp,
        progress: &RefCell<Progress<'_>>,
        comparing: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let mut comparing = pin!(comparing);
        let comparing = async {
            let is_recent = self.rules.now.wall_ms() - oldest.wall_ms() < AGE_WITHOUT_HOLD_MS_MAX;
            if is_recent && let Ok(compared) = timeout(WITHOUT_HOLD, &mut comparing).await {
                return compared;
            }
            Hold::if_possible(self.context.snapshots()?, &self.selection.stored, oldest, comparing).await
        };
        let compared = with_ticks(comparing, || progress.borrow_mut().advance(0, 0)).await;
        progress.borrow().clear();
        compared
    }
}
