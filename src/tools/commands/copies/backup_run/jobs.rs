//! The four jobs of `backup run`: full backups, incremental ones, deletions and proofs.
//!
//! They run side by side in one task, because each can take longer than the interval of incremental backups. A job never ends.
//! Each of its rounds looks at the place, does what is due, and returns the time of the next round.

use std::cell::{Cell, RefCell};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use serde_json::json;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};

use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::offload;
use quorate_base::types::{ClusterId, KeyRange};
use quorate_client::Snapshots;

use crate::backup::catalog::Folder;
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
use crate::commands::copies::backup_create::{Created, Kind, NOT_CONTINUED, Order};
use crate::commands::copies::backup_prune::Deletion;
use crate::commands::copies::backup_run::metrics::{Metrics, Values};
use crate::commands::copies::backup_run::prove::WRONG_BACKUP;
use crate::commands::copies::backup_run::{RunArgs, node, prove};
use crate::commands::copies::{backup_create, backup_prune};

/// The pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// Helm creates the user only after all pods have started. For so long, a certificate without a user is no failure.
const USER_WAIT_MAX: Duration = Duration::from_secs(300);
const USER_PAUSE: Duration = Duration::from_secs(5);
/// The same failure is printed again after this time.
const REPORT_INTERVAL: Duration = Duration::from_secs(3_600);
/// A backup is late by a random time up to this, so that the later one of two runs finds it done.
const SPREAD_MAX: Duration = Duration::from_secs(5);
/// The interval at which the files of the newest chain are listed, and a deletion that has failed is repeated.
const CHECK_INTERVAL: Duration = Duration::from_secs(3_600);
/// The interval of looks at a folder of a proof that another process uses.
const SWEEP_INTERVAL: Duration = Duration::from_secs(2);

pub(super) struct Jobs<'a> {
    args: &'a RunArgs,
    context: &'a Context,
    metrics: &'a Metrics,
    inventory: Inventory,
    /// The proof that the last look has found. It is not read again.
    proof: RefCell<Option<Proof>>,
    /// The last warning about backups that cannot be used. It is not repeated.
    warning: RefCell<Option<String>>,
    /// Whether the last backup has lacked the users. The warning is not repeated.
    lacked_users: Cell<bool>,
    /// The same for their passwords.
    lacked_passwords: Cell<bool>,
    /// When the storage has last refused a deletion.
    refused_at: Cell<Option<Instant>>,
    /// One permit: for the job that may copy all keys.
    full_copy: Semaphore,
    /// The name of the last backup that this run has made, and whether it is a full one.
    made: watch::Sender<(String, bool)>,
    /// The backups that a proof is reading.
    proving: RefCell<Option<RangeInclusive<String>>>,
    /// A proof has found the chain wrong, so the next backup must begin a new one.
    is_chain_wrong: Cell<bool>,
    needs_new_chain: Notify,
    /// The cluster of the last look.
    cluster: Cell<Option<ClusterId>>,
}

/// What a look has found.
struct Seen {
    store: Store,
    stock: Rc<Stock>,
    /// The newest proof.
    proof: Option<Proof>,
}

impl<'a> Jobs<'a> {
    pub(super) fn new(args: &'a RunArgs, metrics: &'a Metrics, context: &'a Context) -> Jobs<'a> {
        Jobs {
            lacked_users: Cell::new(false),
            lacked_passwords: Cell::new(false),
            args,
            context,
            metrics,
            inventory: Inventory::default(),
            proof: RefCell::default(),
            warning: RefCell::default(),
            refused_at: Cell::new(None),
            full_copy: Semaphore::new(1),
            made: watch::Sender::default(),
            proving: RefCell::default(),
            is_chain_wrong: Cell::new(false),
            needs_new_chain: Notify::new(),
            cluster: Cell::new(None),
        }
    }

    /// Never returns.
    pub(super) async fn run(&self) {
        tokio::join!(
            self.full_backups(),
            self.incremental_backups(),
            self.deletions(),
            self.proofs(),
            self.sweep()
        );
    }

    async fn full_backups(&self) {
        let mut reporter = Reporter::new("full backup", self.context);
        loop {
            let pause = reporter.pause_after(self.maybe_back_up_all().await);
            let _ = timeout(pause + spread(self.args.every), self.needs_new_chain.notified()).await;
        }
    }

    async fn maybe_back_up_all(&self) -> Result<Duration, Failure> {
        let (every, _permit) = (self.args.every, self.full_copy.acquire().await);
        let Seen { store, stock, .. } = self.look(Depth::Recent).await?;
        let folders = stock.folders();
        // At the start, and not only when a backup is due.
        backup_create::check_encryption(&store, &folders, &KeyRange::ALL, self.args.encryption.unencrypted)
            .await?;
        let wait = stock.until_full(every);
        if !wait.is_zero() && !self.is_chain_wrong.get() && !stock.is_chain_broken() {
            return Ok(wait);
        }
        let now_ms = Clock::system().wall_ms();
        if let Some(other) = running::full_copy_of(&store, &folders, &KeyRange::ALL, now_ms).await? {
            self.context
                .environment
                .notify(format!("waiting for the full backup {other}, which runs or was just stopped"));
            return Ok(RETRY_PAUSE.min(every));
        }
        self.back_up(&store, folders, Kind::Full, !stock.accepts_incomplete(every), every).await
    }

    async fn incremental_backups(&self) {
        let Some(interval) = self.args.changes_every.0.filter(|interval| *interval < self.args.every) else {
            return;
        };
        let mut reporter = Reporter::new("incremental backup", self.context);
        loop {
            sleep(reporter.pause_after(self.maybe_back_up_changes(interval).await) + spread(interval)).await;
        }
    }

    async fn maybe_back_up_changes(&self, interval: Duration) -> Result<Duration, Failure> {
        let (Seen { store, stock, .. }, soon) = (self.look(Depth::Recent).await?, RETRY_PAUSE.min(interval));
        if stock.is_chain_broken() {
            self.needs_new_chain.notify_one();
        }
        let wait = stock.until_changes(interval).unwrap_or(soon);
        if !wait.is_zero() {
            return Ok(wait);
        }
        let permit = self.full_copy.try_acquire();
        let kind = if permit.is_ok() { Kind::ChangesOrFull } else { Kind::Changes };
        match self.back_up(&store, stock.folders(), kind, true, interval).await {
            // The full backup that runs will be continued.
            Err(failure) if failure.kind == NOT_CONTINUED => Ok(soon),
            // See [`Stock::until_changes`].
            Ok(_) if self.made.borrow().1 => Ok(soon),
            result => result,
        }
    }

    /// Returns the time until the next backup of this interval.
    async fn back_up(
        &self,
        store: &Store,
        listed: Vec<Folder>,
        kind: Kind,
        must_be_complete: bool,
        interval: Duration,
    ) -> Result<Duration, Failure> {
        let RunArgs { rate, encryption, .. } = self.args;
        let order = Order {
            range: KeyRange::ALL,
            kind,
            rate: *rate,
            must_be_complete,
            is_clear_text_wanted: encryption.unencrypted,
            is_quiet: true,
            listed: Some(listed),
        };
        let created = backup_create::create(store, &order, self.context).await?;
        self.print(|| created.print(self.context));
        for (lacked, warning) in [
            (&self.lacked_users, created.users_warning.clone()),
            (&self.lacked_passwords, created.passwords_warning()),
        ] {
            let has_warned = lacked.replace(warning.is_some());
            if let Some(warning) = warning.filter(|_| !has_warned) {
                self.context.environment.notify(warning);
            }
        }

        created.check_complete()?;
        let Created { name, manifest, took, .. } = created;
        let (backup_ms, bytes) = (manifest.timestamp.wall_ms(), manifest.bytes());
        self.publish(|values| {
            // Incremental backups go on during a full one, and are newer.
            if backup_ms >= values.backup_ms {
                (values.backup_ms, values.bytes, values.took) = (backup_ms, bytes, took);
            }
        });
        let is_full = manifest.changes_since().is_none();
        self.is_chain_wrong.set(self.is_chain_wrong.get() && !is_full);
        self.made.send_replace((name, is_full));
        Ok(interval.saturating_sub(took))
    }

    async fn deletions(&self) {
        let (mut reporter, mut made) = (Reporter::new("deletion", self.context), self.made.subscribe());
        let mut checked_at = Instant::now();
        loop {
            let mut depth = Depth::Recent;
            if checked_at.elapsed() >= CHECK_INTERVAL {
                (depth, checked_at) = (Depth::Chain, Instant::now());
            }
            // Backups that fail leave files too.
            let pause = reporter.pause_after(self.maybe_delete(depth).await.map(|()| CHECK_INTERVAL));
            let _ = timeout(pause, made.changed()).await;
        }
    }

    /// Lists the whole place only if there seems to be something to delete.
    async fn maybe_delete(&self, depth: Depth<'_>) -> Result<(), Failure> {
        let seen = self.look(depth).await?;
        let is_paused = self.refused_at.get().is_some_and(|at| at.elapsed() < CHECK_INTERVAL);
        if is_paused || self.deletable(&seen).await?.is_empty() {
            return Ok(());
        }
        let seen = self.look(Depth::All).await?;
        let Deletion { deleted, result } =
            backup_prune::delete(&seen.store, &self.deletable(&seen).await?).await;
        self.inventory.forget(&deleted);
        self.refused_at.set(result.is_err().then(Instant::now));
        if !deleted.is_empty() {
            self.print(|| backup_prune::print(&deleted, false, self.context));
        }
        result
    }

    async fn deletable<'s>(
        &self,
        Seen { store, stock, proof }: &'s Seen,
    ) -> Result<Vec<&'s Folder>, Failure> {
        let retention = self.args.keep.map(|keep| Retention { keep, every: self.args.every });
        let spared: Vec<_> = proof.iter().map(Proof::chain).chain(self.proving.borrow().clone()).collect();
        backup_prune::not_running(store, stock.deletable(retention, &spared)).await
    }

    async fn proofs(&self) {
        let Some(interval) = self.args.prove.0 else {
            return;
        };
        let (mut reporter, mut made) = (Reporter::new("proof", self.context), self.made.subscribe());
        let mut was_wrong = false;
        while made.changed().await.is_ok() {
            let ((name, is_full), started) = (made.borrow_and_update().clone(), Instant::now());
            let result = Box::pin(self.maybe_prove(name, is_full, interval)).await;
            self.proving.take();
            let is_wrong = result.as_ref().is_err_and(|failure| failure.kind == WRONG_BACKUP);
            // Only once: if the new chain is wrong too, more copies would only fill the place.
            if is_wrong && !was_wrong {
                self.is_chain_wrong.set(true);
                self.needs_new_chain.notify_one();
            }
            was_wrong = is_wrong || was_wrong && result.as_ref().is_ok_and(Option::is_none);
            // Proofs that keep failing use at most half of the time.
            let rest = if result.is_err() { started.elapsed() } else { Duration::ZERO };
            let pause = reporter.pause_after(result.map(Option::unwrap_or_default)).max(rest);
            if !pause.is_zero() {
                sleep(pause).await;
                // The history of an earlier backup may be gone.
                made.mark_unchanged();
            }
        }
    }

    /// Returns the time until the next proof is due; `None` if it waits for another backup.
    async fn maybe_prove(
        &self,
        name: String,
        is_full: bool,
        interval: Duration,
    ) -> Result<Option<Duration>, Failure> {
        let (Seen { store, stock, proof }, started) = (self.look(Depth::Recent).await?, Instant::now());
        if let Some(proof) = proof {
            let wait = stock.until_after(&proof.backup, interval);
            // An incremental backup proves its whole chain.
            let has_changes = self.args.changes_every.0.is_some_and(|changes| changes < self.args.every);
            if !wait.is_zero()
                || is_full
                    && has_changes
                    && !stock.until_after(&proof.backup, interval + self.args.every).is_zero()
            {
                return Ok(Some(wait).filter(|wait| !wait.is_zero()));
            }
        }
        // A proof that runs out of memory can end this process too, and must not do so after each start.
        if let Some(attempted) =
            stock.backups.iter().map(|backup| &backup.folder).rfind(|folder| folder.has(ATTEMPT))
            && let wait = stock.until_after(&attempted.name, interval / 2)
            && !wait.is_zero()
        {
            self.context.environment.notify(format!(
                "the proof of backup {} was killed, for example for lack of memory, or is still running; the next one begins in {}",
                attempted.name,
                humantime::format_duration(Duration::from_secs(wait.as_secs()))
            ));
            return Ok(Some(wait));
        }
        let wanted = Wanted {
            cluster: Some(stock.cluster),
            name: Some(name.clone()),
            at: None,
            keys: WantedKeys::All,
        };
        let proved = async {
            let chain =
                choice::open(&store, &stock.folders(), &wanted, &|_| {}).await.map_err(prove::unreadable)?;
            self.proving.replace(Some(chain.backups[0].folder.name.clone()..=name.clone()));
            self.remove_abandoned().await;
            prove::prove(
                (&store, &chain),
                stock.cluster,
                &self.args.prove_dir(),
                self.args.rate.0,
                self.context,
            )
            .await
        };
        let proof = proved.await;
        // A long proof has changed a folder that is no longer among the recent ones.
        let _ = self.look(Depth::From(&name)).await;
        let proof = proof.map_err(|failure| failure.with_context(format!("backup {name}")))?;
        self.publish(|values| values.proof_ms = catalog::time_in(&name).unwrap_or_default());
        self.print(|| print_proof(&proof, self.context));
        Ok(Some(stock.until_after(&name, interval).saturating_sub(started.elapsed())))
    }

    /// Removes the data that a killed run has left. Its node may need some time to end.
    async fn sweep(&self) {
        let until = Instant::now() + 2 * RETRY_PAUSE;
        while self.remove_abandoned().await && Instant::now() < until {
            sleep(SWEEP_INTERVAL).await;
        }
    }

    /// Returns whether a folder of a proof is still in use.
    async fn remove_abandoned(&self) -> bool {
        let dir = self.args.prove_dir();
        let removed = offload(move || node::remove_abandoned(&dir)).await;
        removed
            .inspect_err(|reason| self.context.environment.notify(format!("warning: {reason}")))
            .unwrap_or(false)
    }

    /// Reads the key file, the time of the cluster and the backups, and publishes what it has found.
    async fn look(&self, depth: Depth<'_>) -> Result<Seen, Failure> {
        let before = self.metrics.values();
        let seen = self.find(depth).await;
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

    /// A restored or promoted cluster must not wait for the next regular full backup.
    fn note_cluster(&self, cluster: ClusterId) {
        if self.cluster.replace(Some(cluster)).is_some_and(|before| before != cluster) {
            self.context
                .environment
                .notify(format!("the endpoints belong to cluster {cluster} now, which gets its own backups"));
            self.needs_new_chain.notify_one();
        }
    }

    async fn find(&self, depth: Depth<'_>) -> Result<Seen, Failure> {
        let store = open_store(&self.args.place, self.args.encryption.key_file.as_deref())?;
        let cluster = self.context.lasting_admin()?.status(None).await?.cluster;
        self.note_cluster(cluster);
        let (kv, admin) = self.context.clients_of(cluster, self.context.endpoints())?;
        let now_ms = Snapshots::new(kv, admin).survey(&KeyRange::ALL).await?.at.wall_ms();
        store.create().await?;
        let stock = self.inventory.look(&store, cluster, now_ms, depth).await?;
        let warning = backup_prune::warning_of_unknown(&stock.backups);
        if self.warning.replace(warning.clone()) != warning
            && let Some(warning) = warning
        {
            self.context.environment.notify(warning);
        }
        let proof = if self.args.prove.0.is_some() { self.newest_proof(&store, &stock).await? } else { None };
        self.proof.replace(proof.clone());
        Ok(Seen { store, stock, proof })
    }

    /// The proof of a backup that has lost a file since then does not count.
    async fn newest_proof(&self, store: &Store, stock: &Stock) -> Result<Option<Proof>, Failure> {
        let known = self.proof.borrow().clone();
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

    fn publish(&self, change: impl FnOnce(&mut Values)) {
        if let Err(reason) = self.metrics.update(change) {
            self.context.environment.notify(format!("warning: {reason}"));
        }
    }

    /// Backups go on without a reader of the output.
    fn print(&self, print: impl FnOnce() -> Result<(), Failure>) {
        let _ = print().and_then(|()| self.context.environment.flush());
    }
}

/// Prints the failures of a job, without repeating the same one every 30 seconds.
struct Reporter<'a> {
    job: &'static str,
    context: &'a Context,
    last: Option<(Failure, Instant)>,
    began: Instant,
    waits_for_user: bool,
}

impl<'a> Reporter<'a> {
    fn new(job: &'static str, context: &'a Context) -> Reporter<'a> {
        Reporter { job, context, last: None, began: Instant::now(), waits_for_user: false }
    }

    /// The time until the next round.
    fn pause_after(&mut self, round: Result<Duration, Failure>) -> Duration {
        let failure = match round {
            Ok(pause) => {
                self.last = None;
                return pause;
            }
            Err(failure) if lacks_user(&failure) && self.began.elapsed() < USER_WAIT_MAX => {
                if !std::mem::replace(&mut self.waits_for_user, true) {
                    self.context
                        .environment
                        .notify(format!("the {} waits until this certificate has a user", self.job));
                }
                return USER_PAUSE;
            }
            Err(failure) => failure.with_context(format!("the {} has failed and will be repeated", self.job)),
        };
        let failure = Failure {
            message: failure.message.map(|text| text.replace("; repeat the command", "")),
            ..failure
        };
        if self.last.as_ref().is_none_or(|(last, at)| *last != failure || at.elapsed() >= REPORT_INTERVAL) {
            self.context.print_failure(&failure);
            self.last = Some((failure, Instant::now()));
        }
        RETRY_PAUSE
    }
}

fn lacks_user(failure: &Failure) -> bool {
    failure.kind == "UNAUTHENTICATED"
        && failure.message.as_ref().is_some_and(|text| text.contains("belongs to no user"))
}

fn spread(interval: Duration) -> Duration {
    SPREAD_MAX.min(interval / 20).mul_f64(Randomness.below(1_000) as f64 / 1_000.0)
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
