//! `quorate restore`: stores the records of a backup that a cluster lacks.
//!
//! Users come first, so that the keys are never open. Keyspaces follow, because a hash keyspace cannot be created over existing keys. Placement rules
//! come before the records too, so that these are stored where the rules want them. Limits come after the records,
//! since a keyspace can be above its limit. The keys of etcd clients get their keyspace at the end, see
//! [`crate::backup::etcd`].

use std::sync::Mutex;
use std::time::Duration;

use futures::stream::{SelectAll, StreamExt, TryStreamExt};
use tokio::time::{Instant, sleep, timeout};

use quorate_api::wire::request::{NodeStatus, OverviewQuery};
use quorate_base::env::clock::Clock;
use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::in_parallel;
use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName};
use quorate_base::types::overview::Arrangement;
use quorate_base::types::request::KeyVersion;
use quorate_base::types::rule::Rule;
use quorate_base::types::{Key, KeyRange, RequestId, Timestamp};
use quorate_client::{Admin, Kv};

use crate::backup::chain::{Backup, Chain};
use crate::backup::finished::Coverage;
use crate::backup::reader::ReadError;
use crate::backup::restorer::{Stored, WAIT, absent, replace};
use crate::backup::state::Batch;
use crate::backup::store::Store;
use crate::backup::unfinished::{RestoredState, UnfinishedRestore};
use crate::backup::{definitions, etcd, lifetimes, state, users};
use crate::commands::admin::cluster::{EngineForecast, NODE_DEADLINE};
use crate::commands::admin::rule;
use crate::commands::admin::rule_file::GivenRule;
use crate::commands::common::context::{Context, until_interrupted};
use crate::commands::common::failure::{EXIT_BAD_INPUT, Failure};
use crate::commands::common::progress::Progress;
use crate::commands::copies::backup_common::{check_files, check_hash_keyspaces, problems, with_ticks};
use crate::commands::copies::new_history;
pub use crate::commands::copies::restore_args::RestoreArgs;
use crate::commands::copies::restore_as::Renaming;
use crate::commands::copies::restore_claim::{Claim, OTHER_RESTORE};
use crate::commands::copies::restore_expiry::{Expiry, agreed_time_ms};
use crate::commands::copies::restore_report::{RestorePlan, print_result};
use crate::commands::copies::restore_selection::Selection;
use crate::commands::copies::restore_users::{BackupUsers, UsersReport, check_closed};
use crate::commands::copies::{restore_claim, restore_parts, restore_repeats, restore_size};

/// Batches of about 1 MiB that each part stores at the same time. They are neighbors, because engines store ascending keys faster.
const BATCHES_AT_ONCE: usize = 8;
/// A clock that is behind the backup is waited for, but not longer than this.
const CLOCK_BEHIND_MAX: Duration = Duration::from_secs(10);

pub async fn run(args: RestoreArgs, context: &Context) -> Result<(), Failure> {
    args.check()?;
    let (store, chain) = restore_claim::open(&args, context).await?;
    chain.backups.iter().try_for_each(Backup::check_key)?;

    let mut users = None;
    if args.users || args.only_users {
        users =
            Some(BackupUsers::of(&args.backup.for_users(args.only_users, &store, &chain, context).await?)?);
    }
    if let Some(users) = users.as_ref().filter(|_| args.only_users) {
        let report = if args.dry_run {
            users.list(context)?
        } else {
            only_users(users, &args, &chain, context).await?
        };
        return report.print_alone(context);
    }

    let problems = problems(&chain.last().manifest);
    if !problems.is_empty() && !args.accept_incomplete && !args.dry_run {
        return Err(Failure::bad_input(format!(
            "backup {} is not complete:\n{}\nnothing was changed; to restore the rest: --accept-incomplete",
            chain.last().folder.name,
            problems.join("\n")
        )));
    }
    let restore = Restore::of_args(&args, &store, &chain, context)?;
    check_hash_keyspaces(&restore.selection.range, &definitions::keyspaces(&restore.definitions))?;
    if args.dry_run {
        let report = users.map(|users| users.list(context)).transpose()?.unwrap_or_default();
        return restore.print_plan(&args, &problems, &report).await;
    }
    context.check_endpoints().await?;
    if args.new_name.is_some() {
        context.pin_cluster(context.timeout()).await?;
    }
    restore.run(&args, users.as_ref()).await
}

async fn only_users(
    users: &BackupUsers,
    args: &RestoreArgs,
    chain: &Chain,
    context: &Context,
) -> Result<UsersReport, Failure> {
    let admin = context.admin()?;
    let coverage = args.coverage(&[], chain);
    users.plan(&admin).await?;
    if !args.again {
        restore_repeats::check(&coverage, chain, &admin).await?;
    }

    let report = users.restore(&admin, context).await?;
    if report.is_complete() {
        restore_repeats::record(coverage, None, chain, &admin, context).await?;
    }
    Ok(report)
}

/// Restores a whole backup, whose files were checked, into an empty cluster. Keys get their full time to live.
pub(super) async fn all(store: &Store, chain: &Chain, context: &Context) -> Result<(), Failure> {
    users::decode(&chain.last().manifest).map_err(Failure::error)?;
    let definitions = definitions_of(chain)?;
    let selection = Selection::new(KeyRange::ALL, false, Vec::new(), chain, &definitions)?;
    let restore = Restore { store, chain, definitions, selection, renaming: None, context };
    let (kv, admin) = (context.kv()?.outlasting_overload(), context.admin()?);
    let age = restore.wait_for_clock(&admin).await?;
    restore.prepare(&kv, &admin).await?;
    restore.store_all(age, None, None, &kv, &admin).await.map(drop)
}

/// What is done with the selected records.
#[derive(Clone, Copy)]
enum Handling<'a> {
    Count,
    /// Counts as stored those that the cluster lacks. Gives up on a shard after this time.
    Compare(&'a Kv, Duration),
    Store(&'a Kv, Option<&'a Claim<'a>>),
}

/// A restore of some keys of a backup.
struct Restore<'a> {
    store: &'a Store,
    chain: &'a Chain,
    definitions: Vec<Arrangement>,
    selection: Selection,
    /// With `--as`.
    renaming: Option<Renaming>,
    context: &'a Context,
}

impl<'a> Restore<'a> {
    fn of_args(
        args: &RestoreArgs,
        store: &'a Store,
        chain: &'a Chain,
        context: &'a Context,
    ) -> Result<Restore<'a>, Failure> {
        let definitions = definitions_of(chain)?;
        let keyspace = args.keyspace.as_ref().map(|name| keyspace_in(&definitions, name)).transpose()?;
        let prefix = args.prefix.as_deref().unwrap_or_default();
        let range = keyspace.as_ref().map_or_else(|| KeyRange::of_prefix(prefix.as_bytes()), Keyspace::range);
        let renaming =
            keyspace.zip(args.new_name.clone()).map(|(original, name)| Renaming::new(original, name));
        let left_out = args.without_keyspace.iter().map(|name| {
            keyspace_in(&definitions, name).map_err(|_| {
                Failure::not_found(format!(
                    "the backup has no keyspace {name}; nothing was changed; omit --without-keyspace {name}"
                ))
            })
        });
        let selection = Selection::new(
            range,
            args.without_etcd,
            left_out.collect::<Result<_, _>>()?,
            chain,
            &definitions,
        )?;
        Ok(Restore { store, chain, definitions, selection, renaming: renaming.transpose()?, context })
    }

    async fn run(&self, args: &RestoreArgs, users: Option<&BackupUsers>) -> Result<(), Failure> {
        let Restore { chain, context, .. } = *self;
        let kv = context.kv()?.outlasting_overload();
        let admin = context.admin()?;
        let started = Instant::now();

        if let Some(users) = users {
            users.plan(&admin).await?;
        }
        let earlier = self.check_cluster(args, &kv, &admin).await?;
        self.advise_engine().await;
        self.check_files().await?;
        let age = self.wait_for_clock(&admin).await?;
        let expiry = if args.lets_keys_expire() { Some(self.expiry(args, age, &admin).await?) } else { None };

        let recheck = self.check_repeats(args, &admin);
        let claim = Claim::take(self.new_run(args), &earlier, args, recheck, &kv, &admin).await?;
        let report = match users {
            Some(users) => users.restore(&admin, context).await?,
            None => UsersReport::default(),
        };
        new_history::before_restore(args, chain, &self.selection, context).await?;
        self.prepare(&kv, &admin).await?;
        let stored =
            until_interrupted(self.store_all(age, expiry.as_ref(), claim.as_ref(), &kv, &admin)).await;
        let stored = stored.map_err(|failure| match failure.kind {
            OTHER_RESTORE => failure,
            _ => failure.unfinished("restore", "to continue, repeat the command when the cause is gone"),
        })?;

        let coverage =
            Coverage { has_users: report.is_complete(), ..args.coverage(&self.selection.covered, chain) };
        restore_repeats::record(coverage, claim.as_ref().map(|claim| &claim.own), chain, &admin, context)
            .await?;

        let expired = expiry.as_ref().map_or(0, Expiry::expired);
        print_result(chain, stored, expired, started.elapsed(), &report, context)?;
        report.check_none_skipped()
    }

    /// The record for a run of this restore.
    fn new_run(&self, args: &RestoreArgs) -> UnfinishedRestore {
        let Backup { folder, manifest, .. } = self.chain.last();
        let (copy_of, keys) = match &self.renaming {
            Some(renaming) => {
                (args.keyspace.as_ref().map(KeyspaceName::to_string), vec![renaming.copy.range()])
            }
            None => (None, self.selection.application_keys()),
        };
        UnfinishedRestore {
            id: RequestId(Randomness.bytes()).to_string(),
            state: RestoredState { source: manifest.cluster.clone(), at: self.chain.at, copy_of },
            backup: (self.chain.at == manifest.timestamp).then(|| folder.name.clone()),
            options: args.moving_options(),
            scope: args.scope(),
            keys,
        }
    }

    /// Checks that the cluster can take the keys, and returns its unfinished restores. Changes nothing.
    async fn check_cluster(
        &self,
        args: &RestoreArgs,
        kv: &Kv,
        admin: &Admin,
    ) -> Result<Vec<UnfinishedRestore>, Failure> {
        if !args.users && !args.accept_open {
            check_closed(self.chain, admin, self.context).await?;
        }
        let earlier = restore_claim::unfinished(admin, None).await?;
        match &self.renaming {
            Some(renaming) => renaming.check(&earlier, kv, admin).await?,
            None => self.check_keyspaces(args, admin).await?,
        }

        self.check_repeats(args, admin).await?;
        if !args.accept_mixed {
            restore_claim::check_rivals(&self.new_run(args), &earlier, kv).await?;
        }
        for keyspace in self.selection.etcd_keyspaces() {
            if etcd::has_revisions(kv, &keyspace).await? {
                return Err(etcd_is_in_use(&keyspace, "nothing was changed"));
            }
        }
        Ok(earlier)
    }

    async fn check_repeats(&self, args: &RestoreArgs, admin: &Admin) -> Result<(), Failure> {
        if args.again {
            return Ok(());
        }
        restore_repeats::check(&args.coverage(&self.selection.covered, self.chain), self.chain, admin).await
    }

    /// Checks that each selected keyspace exists in the same form, or can be created.
    async fn check_keyspaces(&self, args: &RestoreArgs, admin: &Admin) -> Result<(), Failure> {
        let selected: Vec<_> =
            self.definitions.iter().filter(|it| self.selection.defines(it)).cloned().collect();
        let selected = definitions::keyspaces(&selected);
        if selected.is_empty() {
            return Ok(());
        }
        let known = admin.keyspaces(None).await?;
        for Definition { keyspace, .. } in &selected {
            if let Some(reason) = conflict(keyspace, &known) {
                let ways = args.ways_around(keyspace, &known, self.chain, self.context);
                return Err(Failure::bad_input(format!("{reason}; nothing was changed{ways}")));
            }
        }
        Ok(())
    }

    /// Says if the records may outgrow sled. A file that cannot be read is reported later, when the restore needs it.
    async fn advise_engine(&self) {
        let files = self.chain.files(&self.selection.range);
        let bytes = restore_size::estimate(self.store, &files).await.unwrap_or(0);
        let range = self.renaming.as_ref().map_or(self.selection.range.clone(), |it| it.copy.range());
        EngineForecast::new(range).add(bytes, self.context).await;
    }

    /// Reads all needed files once, so that a damaged one does not leave half a restore. That is far faster than storing them.
    async fn check_files(&self) -> Result<(), Failure> {
        let files = self.chain.files(&self.selection.range);
        check_files(self.store, &files.all(), self.context).await.map_err(|error| {
            let failure = Failure::from(error);
            Failure {
                message: failure.message.map(|message| format!("{message}; nothing was changed")),
                ..failure
            }
        })?;
        if self.renaming.as_ref().is_some_and(|renaming| renaming.may_have_long_keys(&files)) {
            self.records(Handling::Count, None).await?;
        }
        Ok(())
    }

    /// Returns the age of the restored state.
    async fn wait_for_clock(&self, admin: &Admin) -> Result<Duration, Failure> {
        let first_key = self
            .renaming
            .as_ref()
            .map_or(&self.chain.last().manifest.start, |renaming| &renaming.copy.prefix);
        wait_for_clock(admin, first_key.clone(), self.chain.at).await
    }

    /// `age` is that of the restored state.
    async fn expiry(&self, args: &RestoreArgs, age: Duration, admin: &Admin) -> Result<Expiry, Failure> {
        let now_ms = agreed_time_ms(self.chain, self.chain.at.wall_ms() + age.as_millis() as u64)?;
        Ok(Expiry::new(now_ms, self.lost_for(args, Some(&admin.status(None).await?))))
    }

    /// A source is lost before the nodes of its successor start. `None` if it is the target, or if its locks do not matter.
    fn lost_for(&self, args: &RestoreArgs, target: Option<&NodeStatus>) -> Option<Duration> {
        if args.ignore_locks || target.is_some_and(|target| self.chain.is_of(target.cluster)) {
            return None;
        }
        Some(Duration::from_secs(target.map_or(0, |target| target.uptime_s)))
    }

    /// Creates what must exist before the records.
    async fn prepare(&self, kv: &Kv, admin: &Admin) -> Result<(), Failure> {
        if let Some(renaming) = &self.renaming {
            let defined = renaming.define(&self.definitions, admin, self.context).await;
            return defined
                .map_err(|failure| failure.with_context(format!("create keyspace {}", renaming.copy.name)));
        }

        self.define(|definition| !definitions::is_limit(definition), admin).await?;
        for keyspace in self.selection.etcd_keyspaces() {
            let begun = etcd::begin(kv, &keyspace).await;
            if !begun.map_err(|error| Failure::from(error).unfinished("restore", "repeat the command"))? {
                return Err(etcd_is_in_use(&keyspace, "no key was restored"));
            }
        }
        Ok(())
    }

    /// Stores the records, and what must come after them.
    async fn store_all(
        &self,
        age: Duration,
        expiry: Option<&Expiry>,
        claim: Option<&Claim<'_>>,
        kv: &Kv,
        admin: &Admin,
    ) -> Result<Stored, Failure> {
        let (stored, _) =
            self.records_in(&self.split(admin).await, Handling::Store(kv, claim), expiry).await?;
        for keyspace in self.selection.etcd_keyspaces() {
            let created = admin.arrange(Arrangement::CreateKeyspace(keyspace.clone()), None).await;
            // Otherwise the first request of an etcd client creates it.
            if keyspace.is_of_tenant() {
                created?;
            }
        }
        self.define(definitions::is_limit, admin).await?;
        if let Some(expiry) = expiry {
            expiry.wait_for_locks(self.context).await;
        }
        if let Some(claim) = claim {
            claim.check().await?;
        }
        // Last and without a pause, since a keyspace with a revision is not restored again.
        for keyspace in self.selection.etcd_keyspaces() {
            if !etcd::finish(kv, &keyspace, self.selection.newest_revision(&keyspace), age).await? {
                self.context.environment.notify(etcd::stays_closed(&keyspace.name));
            }
        }
        Ok(stored)
    }

    /// The parts of the selected keys that are stored at the same time.
    async fn split(&self, admin: &Admin) -> Vec<KeyRange> {
        let (range, nodes) = (&self.selection.range, restore_parts::nodes(admin).await);
        let parts = restore_parts::divide(range, &self.chain.files(range), nodes);
        let stored = |KeyRange { start, .. }: &KeyRange| match &self.renaming {
            Some(renaming) => renaming.key(start).ok(),
            None => Some(start.clone()),
        };
        let starts: Vec<Key> = parts.iter().filter_map(stored).collect();
        if starts.len() < 2 {
            return vec![range.clone()];
        }
        self.context.note(&format!("spreading {} shards over {nodes} nodes", starts.len()));
        // Only the speed depends on it. Several parts on the same nodes are slower than one.
        let is_spread = restore_parts::spread(admin, &starts, nodes).await.unwrap_or(false);
        if is_spread { parts } else { vec![range.clone()] }
    }

    /// Reads and handles the selected records.
    async fn records(
        &self,
        handling: Handling<'_>,
        expiry: Option<&Expiry>,
    ) -> Result<(Stored, Progress<'a>), Failure> {
        self.records_in(std::slice::from_ref(&self.selection.range), handling, expiry).await
    }

    /// The same for all parts of the selected range at once.
    async fn records_in(
        &self,
        parts: &[KeyRange],
        handling: Handling<'_>,
        expiry: Option<&Expiry>,
    ) -> Result<(Stored, Progress<'a>), Failure> {
        let action = if matches!(handling, Handling::Store(..)) { "restored" } else { "read" };
        let bytes = self.chain.files(&self.selection.range).full_bytes();
        let progress = Mutex::new(Progress::start(&self.context.environment, action, Some(bytes)));
        let mut batches = SelectAll::new();
        for part in parts {
            let read = state::read(self.store, self.chain, part);
            batches.push(
                read.map(move |batch| self.batch(batch, handling, expiry)).buffer_unordered(BATCHES_AT_ONCE),
            );
        }
        let stored = batches.try_fold(Stored::default(), async |mut all, (stored, records, file_bytes)| {
            progress.locked().advance(records, file_bytes);
            all += stored;
            Ok(all)
        });
        let stored = with_ticks(stored, || progress.locked().advance(0, 0)).await;
        let progress = progress.into_inner().expect("nothing panics under this lock");
        progress.clear();
        Ok((stored?, progress))
    }

    /// Also returns the number of selected records, and the progress in bytes.
    async fn batch(
        &self,
        batch: Result<Batch, ReadError>,
        handling: Handling<'_>,
        expiry: Option<&Expiry>,
    ) -> Result<(Stored, u64, u64), Failure> {
        let Batch { mut records, file_bytes, .. } = batch?;
        records.retain(|record| self.selection.takes(record));
        if let Some(renaming) = &self.renaming {
            for record in &mut records {
                record.key = renaming.key(&record.key)?;
            }
        }
        let count = records.len() as u64;
        match expiry {
            Some(expiry) => expiry.apply(&mut records),
            None => lifetimes::keep_expired(&mut records),
        }

        let valid = records.len() as u64;
        let stored = match handling {
            Handling::Count => return Ok((Stored::default(), count, file_bytes)),
            Handling::Compare(kv, deadline) => absent(kv, records, deadline).await?.len(),
            Handling::Store(kv, claim) => store_absent(kv, records, claim).await?,
        } as u64;
        Ok((Stored { stored, skipped: valid - stored }, count, file_bytes))
    }

    /// Creates those of the selected keyspaces, rules and settings that are due and that the cluster lacks.
    async fn define(&self, is_due: fn(&Arrangement) -> bool, admin: &Admin) -> Result<(), Failure> {
        let definitions = self.definitions.iter().filter(|it| is_due(it) && self.selection.defines(it));
        let definitions: Vec<Arrangement> = definitions.cloned().collect();
        if definitions.is_empty() {
            return Ok(());
        }
        let keyspaces = admin.keyspaces(None).await?;
        let overview = admin.overview(OverviewQuery::default(), None).await?;
        let missing = definitions::missing(definitions, &keyspaces, &overview);
        let missing =
            missing.map_err(|reason| Failure::bad_input(format!("{reason}; nothing was changed")))?;
        for arrangement in missing.into_iter().filter(|definition| !is_of_etcd(definition)) {
            let name = match &arrangement {
                Arrangement::CreateKeyspace(keyspace) => format!("keyspace {}", keyspace.name),
                Arrangement::SetRule(rule) => {
                    self.define_rule(rule, admin).await?;
                    continue;
                }
                Arrangement::SetSetting { name, .. } => format!("the setting {name}"),
                other => format!("{other:?}"),
            };
            let created = admin.arrange(arrangement, None).await;
            created.map_err(|error| Failure::from(error).with_context(format!("create {name}")))?;
            self.context.environment.notify(format!("created {name}"));
        }
        Ok(())
    }

    async fn define_rule(&self, rule: &Rule, admin: &Admin) -> Result<(), Failure> {
        let read_replicas = definitions::read_replicas_of(&rule.prefix, &self.definitions);
        let created =
            rule::restore(&GivenRule { rule: rule.clone(), read_replicas }, admin, self.context).await;
        let what = format!("create the placement rule for {}", rule::named(&rule.prefix));
        created.map_err(|error| Failure::from(error).with_context(what))
    }

    /// Reads the selected keys, and prints what would be restored.
    async fn print_plan(
        &self,
        args: &RestoreArgs,
        problems: &[String],
        users: &UsersReport,
    ) -> Result<(), Failure> {
        let deadline = self.context.global.timeout.unwrap_or(NODE_DEADLINE);
        let target = async { self.context.admin().ok()?.status(Some(deadline)).await.ok() }.await;
        if target.is_some() {
            self.advise_engine().await;
        }

        let lost_for = self.lost_for(args, target.as_ref());
        let new_expiry = || args.lets_keys_expire().then(|| Expiry::new(Clock::system().wall_ms(), lost_for));

        let mut expiry = new_expiry();
        let (compared, progress) = match self.compare(args, deadline, expiry.as_ref()).await {
            Ok((compared, progress)) => (Some(compared), progress),
            Err(failure) => {
                expiry = new_expiry();
                let (_, progress) = self.records(Handling::Count, expiry.as_ref()).await?;
                self.context.note(&format!("the records were not compared with the cluster: {failure}"));
                (None, progress)
            }
        };

        let plan = RestorePlan {
            records: progress.records(),
            bytes: progress.bytes(),
            compared,
            expired: expiry.as_ref().map_or(0, Expiry::expired),
            lock_wait: expiry.as_ref().map_or(Duration::ZERO, Expiry::lock_wait),
        };
        plan.print(self.chain, problems, users, self.context)
    }

    /// Counts the selected records that the cluster lacks, and warns if it would refuse them. Fails soon without a
    /// cluster, which a dry run does not need.
    async fn compare(
        &self,
        args: &RestoreArgs,
        deadline: Duration,
        expiry: Option<&Expiry>,
    ) -> Result<(Stored, Progress<'a>), Failure> {
        let (kv, admin) = (self.context.kv()?, self.context.admin()?);
        let range = self.renaming.as_ref().map_or(self.selection.range.clone(), |it| it.copy.range());
        etcd::has_keys(&self.context.separate_kv(0, deadline)?, range).await?;
        // The check for --as needs the right to write.
        if self.renaming.is_none()
            && let Ok(Err(refusal)) = timeout(deadline, self.check_cluster(args, &kv, &admin)).await
            && refusal.exit_code == EXIT_BAD_INPUT
        {
            self.context.note(&format!("warning: the restore would be refused: {refusal}"));
        }
        self.records(Handling::Compare(&kv, deadline), expiry).await
    }
}

/// Stores the records whose keys are absent, and returns their number. The records must be in key order.
async fn store_absent(
    kv: &Kv,
    records: Vec<KeyVersion>,
    claim: Option<&Claim<'_>>,
) -> Result<usize, Failure> {
    let reader = kv.clone();
    let missing = in_parallel(async move { absent(&reader, records, WAIT).await }).await?;
    if let Some(claim) = claim {
        claim.maybe_check().await?;
    }

    let count = missing.len();
    let writer = kv.clone();
    let skipped = in_parallel(async move { replace(&writer, missing, Duration::ZERO).await }).await?;
    Ok(count - skipped.len())
}

/// Why a cluster with the `known` keyspaces cannot take one of the backup.
fn conflict(keyspace: &Keyspace, known: &[Definition]) -> Option<String> {
    match definitions::is_keyspace_missing(keyspace, known) {
        Err(reason) => Some(reason),
        Ok(is_missing) if !is_missing || keyspace.is_for_etcd() => None,
        Ok(_) => known.iter().find(|known| known.keyspace.overlaps(keyspace)).map(|other| {
            let (name, state) = (&keyspace.name, if other.retired { "deleted " } else { "" });
            format!(
                "the prefix of keyspace {name} overlaps that of the {state}keyspace {}",
                other.keyspace.name
            )
        }),
    }
}

fn definitions_of(chain: &Chain) -> Result<Vec<Arrangement>, Failure> {
    let name = &chain.last().folder.name;
    chain
        .definitions()
        .map_err(|reason| Failure::error(format!("backup {name}: {reason}; nothing was changed")))
}

fn keyspace_in(definitions: &[Arrangement], name: &KeyspaceName) -> Result<Keyspace, Failure> {
    let mut keyspaces = definitions::keyspaces(definitions).into_iter().map(|known| known.keyspace);
    let missing = || {
        Failure::not_found(format!(
            "the backup has no keyspace {name}; nothing was changed; if it was deleted, choose a moment at which it had its \
             keys with --to, or an earlier backup with --backup"
        ))
    };
    keyspaces.find(|keyspace| keyspace.name == *name).ok_or_else(missing)
}

/// Whether it creates a keyspace for etcd clients.
fn is_of_etcd(definition: &Arrangement) -> bool {
    matches!(definition, Arrangement::CreateKeyspace(keyspace) if keyspace.is_for_etcd())
}

/// Versions must not go back: clients may have seen the versions in the backup. Returns the age of the restored
/// state, by the clock of the shard with this key.
async fn wait_for_clock(admin: &Admin, key: Key, at: Timestamp) -> Result<Duration, Failure> {
    let clock = admin.reach_timestamp(key, Timestamp::ZERO, None).await?;
    let time_ms = at.wall_ms();
    let behind_ms = time_ms.saturating_sub(clock.clock_ms);
    let behind = Duration::from_millis(behind_ms);
    if behind > CLOCK_BEHIND_MAX {
        return Err(Failure::error(format!(
            "the clock of the target is {} s behind the time of the backup; nothing was changed; correct the clocks",
            behind.as_secs()
        )));
    }
    sleep(behind).await;
    Ok(Duration::from_millis(clock.clock_ms.saturating_sub(time_ms)))
}

fn etcd_is_in_use(keyspace: &Keyspace, effect: &str) -> Failure {
    Failure::bad_input(format!(
        "etcd clients have used the keyspace {} of this cluster already, and its revisions would go back; {effect}; \
         restore into a new cluster before its etcd clients connect, add --without-etcd, or restore single \
         keyspaces with --keyspace",
        keyspace.name
    ))
}
