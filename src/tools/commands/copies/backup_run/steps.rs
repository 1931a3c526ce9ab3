//! The steps of the jobs of `backup run`: everything that waits for the cluster or the place.
//!
//! A step gets what it needs to know as arguments, and returns what it has found. `jobs.rs` keeps that, and begins the next step.

use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use serde_json::json;
use tokio::time::{Instant, sleep};

use quorate_base::env::clock::Clock;
use quorate_base::env::tasks::offload;
use quorate_base::types::KeyRange;
use quorate_client::Snapshots;

use crate::backup::catalog::Folder;
use crate::backup::chain::Chain;
use crate::backup::choice::{Wanted, WantedKeys};
use crate::backup::inventory::{Depth, Inventory};
use crate::backup::proof::{ATTEMPT, PROOF, Proof};
use crate::backup::schedule::{Retention, Stock};
use crate::backup::store::Store;
use crate::backup::{catalog, choice, running};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::counted;
use crate::commands::copies::backup_common::open_store;
use crate::commands::copies::backup_create::Created;
use crate::commands::copies::backup_plan::{Kind, NOT_CONTINUED, Order};
use crate::commands::copies::backup_prune::Deletion;
use crate::commands::copies::backup_run::metrics::{Metrics, Values};
use crate::commands::copies::backup_run::{RunArgs, node, prove};
use crate::commands::copies::{backup_create, backup_plan, backup_prune};

/// The pause after a failure.
pub(super) const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The interval of looks at a folder of a proof that another process uses.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Steps<'a> {
    pub(super) args: &'a RunArgs,
    pub(super) context: &'a Context,
    metrics: &'a Metrics,
    inventory: Inventory,
}

/// What a look at the place has found.
pub(super) struct Seen {
    store: Store,
    pub(super) stock: Rc<Stock>,
    /// The newest proof.
    pub(super) proof: Option<Proof>,
}

/// How the round of a backup has ended.
pub(super) enum BackupEnd {
    /// No backup was made. The next round follows after this time.
    Rest(Duration),
    Made(Box<Created>),
}

/// The last backup that this run has made.
#[derive(Clone)]
pub(super) struct LastBackup {
    pub(super) name: String,
    pub(super) is_full: bool,
}

/// What the round of a proof does.
pub(super) enum ProofChoice {
    Prove(Seen, Chain),
    /// No proof is due for this time.
    Rest(Duration),
    /// The next incremental backup proves this full one too.
    NextBackup,
}

impl<'a> Steps<'a> {
    pub(super) fn new(args: &'a RunArgs, metrics: &'a Metrics, context: &'a Context) -> Steps<'a> {
        Steps { args, context, metrics, inventory: Inventory::default() }
    }

    /// Reads the key file, the time of the cluster and the backups, and publishes what it has found. `known` is not read again.
    pub(super) async fn look(&self, depth: Depth<'_>, known: Option<Proof>) -> Result<Seen, Failure> {
        let before = self.metrics.values();
        let seen = self.find(depth, known).await;
        self.publish(|values| {
            // Otherwise another job has published something newer than the listing.
            if *values == before
                && let Ok(Seen { stock, proof, .. }) = &seen
            {
                let time_ms = |name: &str| catalog::time_in(name).unwrap_or_default();
                let newest = stock.newest().map(|(folder, content)| (time_ms(&folder.name), content.bytes));
                (values.backup_ms, values.bytes) = newest.unwrap_or_default();
                values.proof_ms = proof.as_ref().map_or(0, |proof| time_ms(&proof.backup));
            }
        });
        seen
    }

    async fn find(&self, depth: Depth<'_>, known: Option<Proof>) -> Result<Seen, Failure> {
        let store = open_store(&self.args.place, self.args.encryption.key_file.as_deref())?;
        let cluster = self.context.lasting_admin()?.status(None).await?.cluster;
        let (kv, admin) = self.context.clients_of(cluster, self.context.endpoints())?;
        let now_ms = Snapshots::new(kv, admin).survey(&KeyRange::ALL).await?.at.wall_ms();

        store.create().await?;
        let stock = self.inventory.look(&store, cluster, now_ms, depth).await?;
        let proof =
            if self.args.prove.0.is_some() { newest_proof(&store, &stock, known).await? } else { None };
        Ok(Seen { store, stock, proof })
    }

    pub(super) async fn maybe_back_up_all(
        &self,
        seen: Seen,
        is_chain_wrong: bool,
    ) -> Result<BackupEnd, Failure> {
        let Seen { store, stock, .. } = &seen;
        let every = self.args.every;
        let folders = stock.folders();
        // At the start, and not only when a backup is due.
        backup_plan::check_encryption(store, &folders, &KeyRange::ALL, self.args.encryption.unencrypted)
            .await?;

        let wait = stock.until_full(every);
        if !wait.is_zero() && !is_chain_wrong && !stock.is_chain_broken() {
            return Ok(BackupEnd::Rest(wait));
        }

        let now_ms = Clock::system().wall_ms();
        if let Some(other) = running::full_copy_of(store, &folders, &KeyRange::ALL, now_ms).await? {
            self.notify(format!("waiting for the full backup {other}, which runs or was just stopped"));
            return Ok(BackupEnd::Rest(RETRY_PAUSE.min(every)));
        }
        self.back_up(&seen, Kind::Full, !stock.accepts_incomplete(every)).await
    }

    /// Rests for `soon` if no backup can be continued: the full backup that runs will be.
    pub(super) async fn back_up_changes(
        &self,
        seen: Seen,
        kind: Kind,
        soon: Duration,
    ) -> Result<BackupEnd, Failure> {
        match self.back_up(&seen, kind, true).await {
            Err(failure) if failure.kind == NOT_CONTINUED => Ok(BackupEnd::Rest(soon)),
            result => result,
        }
    }

    async fn back_up(&self, seen: &Seen, kind: Kind, must_be_complete: bool) -> Result<BackupEnd, Failure> {
        let order = Order {
            cluster: Some(seen.stock.cluster),
            range: KeyRange::ALL,
            kind,
            rate: self.args.rate,
            must_be_complete,
            is_clear_text_wanted: self.args.encryption.unencrypted,
            is_quiet: true,
            listed: Some(seen.stock.folders()),
        };
        let created = backup_create::create(&seen.store, &order, self.context).await?;
        self.print(|| created.print(self.context));
        Ok(BackupEnd::Made(Box::new(created)))
    }

    pub(super) fn publish_backup(&self, created: &Created) {
        let backup_ms = created.manifest.timestamp.wall_ms();
        self.publish(|values| {
            // Incremental backups go on during a full one, and are newer.
            if backup_ms >= values.backup_ms {
                values.backup_ms = backup_ms;
                values.bytes = created.manifest.bytes();
                values.took = created.took;
            }
        });
    }

    /// `proving` has the backups that a proof is reading.
    pub(super) async fn deletable(
        &self,
        seen: &Seen,
        proving: Option<RangeInclusive<String>>,
    ) -> Result<Vec<Folder>, Failure> {
        let retention = self.args.keep.map(|keep| Retention { keep, every: self.args.every });
        let spared: Vec<_> = seen.proof.iter().map(Proof::chain).chain(proving).collect();
        let ended = backup_prune::not_running(&seen.store, seen.stock.deletable(retention, &spared)).await?;
        Ok(ended.into_iter().cloned().collect())
    }

    pub(super) async fn delete(&self, seen: &Seen, folders: &[Folder]) -> Result<(), Failure> {
        let Deletion { deleted, result } = backup_prune::delete(&seen.store, &Vec::from_iter(folders)).await;
        self.inventory.forget(&deleted);
        if !deleted.is_empty() {
            self.print(|| backup_prune::print(&deleted, false, self.context));
        }
        result
    }

    pub(super) async fn choose_proof(
        &self,
        seen: Seen,
        backup: LastBackup,
        interval: Duration,
    ) -> Result<ProofChoice, Failure> {
        self.args.check_may_prove()?;

        let stock = &seen.stock;
        if let Some(proof) = &seen.proof {
            let wait = stock.until_after(&proof.backup, interval);
            if !wait.is_zero() {
                return Ok(ProofChoice::Rest(wait));
            }
            let is_overdue = stock.until_after(&proof.backup, interval + self.args.every).is_zero();
            if backup.is_full && self.args.changes_interval().is_some() && !is_overdue {
                return Ok(ProofChoice::NextBackup);
            }
        }
        if let Some(wait) = self.wait_after_killed_proof(stock, interval) {
            return Ok(ProofChoice::Rest(wait));
        }

        let name = backup.name;
        let wanted = Wanted {
            cluster: Some(stock.cluster),
            name: Some(name.clone()),
            at: None,
            keys: WantedKeys::All,
        };
        match choice::open(&seen.store, &stock.folders(), &wanted, &|_| {}).await {
            Ok(chain) => Ok(ProofChoice::Prove(seen, chain)),
            Err(error) => Err(prove::unreadable(error).with_context(format!("backup {name}"))),
        }
    }

    /// A proof that runs out of memory can end this process too, and must not do so after each start.
    fn wait_after_killed_proof(&self, stock: &Stock, interval: Duration) -> Option<Duration> {
        let attempted =
            stock.backups.iter().map(|backup| &backup.folder).rfind(|folder| folder.has(ATTEMPT))?;
        let wait = Some(stock.until_after(&attempted.name, interval / 2)).filter(|wait| !wait.is_zero())?;
        self.notify(format!(
            "the proof of backup {} was killed, for example for lack of memory, or is still running; the next one begins in {}",
            attempted.name,
            humantime::format_duration(Duration::from_secs(wait.as_secs()))
        ));
        Some(wait)
    }

    /// Proves the backup `name`, which ends the chain. Returns the time until the next proof.
    pub(super) async fn prove(
        &self,
        seen: Seen,
        chain: Chain,
        name: String,
        interval: Duration,
    ) -> Result<Duration, Failure> {
        let began = Instant::now();
        self.remove_abandoned().await;
        let dir = self.args.prove_dir();
        let proof =
            prove::prove((&seen.store, &chain), seen.stock.cluster, &dir, self.args.rate.0, self.context)
                .await;

        // A long proof has changed a folder that is no longer among the recent ones.
        let _ = self.look(Depth::From(&name), seen.proof).await;
        let proof = proof.map_err(|failure| failure.with_context(format!("backup {name}")))?;
        self.publish(|values| values.proof_ms = catalog::time_in(&name).unwrap_or_default());
        self.print(|| print_proof(&proof, self.context));
        Ok(seen.stock.until_after(&name, interval).saturating_sub(began.elapsed()))
    }

    /// Removes the data that a killed run has left. Its node may need some time to end.
    pub(super) async fn sweep(&self) {
        let until = Instant::now() + 2 * RETRY_PAUSE;
        while self.remove_abandoned().await && Instant::now() < until {
            sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Returns whether a folder of a proof is still in use.
    async fn remove_abandoned(&self) -> bool {
        let dir = self.args.prove_dir();
        let removed = offload(move || node::remove_abandoned(&dir)).await;
        removed.inspect_err(|reason| self.notify(format!("warning: {reason}"))).unwrap_or(false)
    }

    pub(super) fn notify(&self, line: String) {
        self.context.environment.notify(line);
    }

    fn publish(&self, change: impl FnOnce(&mut Values)) {
        if let Err(reason) = self.metrics.update(change) {
            self.notify(format!("warning: {reason}"));
        }
    }

    /// Backups go on without a reader of the output.
    fn print(&self, print: impl FnOnce() -> Result<(), Failure>) {
        let _ = print().and_then(|()| self.context.environment.flush());
    }
}

/// The proof of a backup that has lost a file since then does not count.
async fn newest_proof(store: &Store, stock: &Stock, known: Option<Proof>) -> Result<Option<Proof>, Failure> {
    for backup in stock.backups.iter().rev().filter(|backup| backup.folder.has(PROOF)) {
        if backup.content().is_none_or(|content| !content.is_complete) {
            continue;
        }
        if known.as_ref().is_some_and(|known| known.backup == backup.folder.name) {
            return Ok(known);
        }
        if let Some(proof) = Proof::read(store, &backup.folder).await? {
            return Ok(Some(proof));
        }
    }
    Ok(None)
}

fn print_proof(proof: &Proof, context: &Context) -> Result<(), Failure> {
    let Proof { backup, records, records_in_files_only, seconds, .. } = proof;
    let object = json!({
        "proved": backup, "records": records, "records_in_files_only": records_in_files_only, "seconds": seconds,
    });
    let mut line = format!(
        "proved {backup}: the cluster and the restored copy have the same {}",
        counted(records, "record")
    );
    if *records_in_files_only > 0 {
        line += &format!(
            "; {records_in_files_only} more that expire or belong to etcd clients were compared in the files only"
        );
    }
    context.print_result(object, &line)
}
