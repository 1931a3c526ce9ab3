//! `quorate restore`: stores the records of a backup that a cluster lacks.
//!
//! Users come first, so that the keys are never open. Keyspaces follow, because a hash keyspace cannot be created over existing keys. Placement rules
//! come before the records too, so that these are stored where the rules want them. Limits come after the records,
//! since a keyspace can be above its limit. The keys of etcd clients get their keyspace at the end, see
//! [`crate::backup::etcd`].

use std::sync::Mutex;
use std::time::Duration;

use futures::stream::{SelectAll, StreamExt, TryStreamExt};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use quorate_api::wire::request::OverviewQuery;
use quorate_base::env::clock::Clock;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::in_parallel;
use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName};
use quorate_base::types::overview::Arrangement;
use quorate_base::types::rule::Rule;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::{Admin, Kv};

use crate::backup::chain::{Backup, Chain};
use crate::backup::finished::Coverage;
use crate::backup::reader::ReadError;
use crate::backup::restorer::{Stored, absent, store_absent};
use crate::backup::state::Batch;
use crate::backup::store::Store;
use crate::backup::{catalog, definitions, etcd, lifetimes, state, users};
use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::admin::rule;
use crate::commands::admin::rule_file::GivenRule;
use crate::commands::common::context::{Context, until_interrupted};
use crate::commands::common::failure::{EXIT_BAD_INPUT, Failure};
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::copies::backup_common::{check_files, check_hash_keyspaces, problems, with_ticks};
use crate::commands::copies::new_history;
pub use crate::commands::copies::restore_args::RestoreArgs;
use crate::commands::copies::restore_as::Renaming;
use crate::commands::copies::restore_expiry::Expiry;
use crate::commands::copies::restore_selection::Selection;
use crate::commands::copies::restore_users::{BackupUsers, UsersReport, check_closed};
use crate::commands::copies::{restore_parts, restore_repeats};

/// Batches of about 1 MiB that each part stores at the same time. They are neighbors, because engines store ascending keys faster.
const BATCHES_AT_ONCE: usize = 8;
/// A clock that is behind the backup is waited for, but not longer than this.
const CLOCK_BEHIND_MAX: Duration = Duration::from_secs(10);

pub async fn run(args: RestoreArgs, context: &Context) -> Result<(), Failure> {
    args.check()?;
    let (store, chain) = args.backup.open(&args.place, args.wanted_keys(), context).await?;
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
        restore_repeats::record(coverage, chain, &admin, context).await?;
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
    restore.store_all(age, None, &kv, &admin).await.map(drop)
}

/// What is done with the selected records.
#[derive(Clone, Copy)]
enum Handling<'a> {
    Count,
    /// Counts as stored those that the cluster lacks. Gives up on a shard after this time.
    Compare(&'a Kv, Duration, Option<&'a Expiry>),
    Store(&'a Kv, Option<&'a Expiry>),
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
        let Restore { store, chain, context, .. } = *self;
        let kv = context.kv()?.outlasting_overload();
        let admin = context.admin()?;
        let started = Instant::now();

        if let Some(users) = users {
            users.plan(&admin).await?;
        }
        self.check_cluster(args, &kv, &admin).await?;
        self.check_files().await?;
        if let Some(renaming) = self.renaming.as_ref().filter(|_| args.resume) {
            renaming.check_is_begun(store, chain, &kv).await?;
        }

        let next_step = args.next_step(chain, context);
        if self.renaming.is_some() || args.backup.is_relative() {
            // A killed command cannot say it.
            context.environment.notify(format!("if this restore is interrupted, {next_step}"));
        }

        let age = self.wait_for_clock(&admin).await?;
        let expiry = if args.lets_keys_expire() { Some(self.expiry(age, &admin).await?) } else { None };
        let report = match users {
            Some(users) => users.restore(&admin, context).await?,
            None => UsersReport::default(),
        };
        new_history::before_restore(args, chain, &self.selection, context).await?;
        self.prepare(&kv, &admin).await?;
        let stored = until_interrupted(self.store_all(age, expiry.as_ref(), &kv, &admin)).await;
        let stored = stored.map_err(|failure| failure.unfinished("restore", &next_step))?;
        let coverage =
            Coverage { has_users: report.is_complete(), ..args.coverage(&self.selection.covered, chain) };
        restore_repeats::record(coverage, chain, &admin, context).await?;

        let expired = expiry.as_ref().map_or(0, Expiry::expired);
        print_result(chain, stored, expired, started.elapsed(), &report, context)?;
        explain_if_nothing(stored, expired, context);
        report.check_none_skipped()
    }

    /// Checks that the cluster can take the keys. Changes nothing.
    async fn check_cluster(&self, args: &RestoreArgs, kv: &Kv, admin: &Admin) -> Result<(), Failure> {
        if !args.users && !args.accept_open {
            check_closed(self.chain, admin, self.context).await?;
        }
        match &self.renaming {
            Some(renaming) => renaming.check(args.resume, kv, admin).await?,
            None => self.check_keyspaces(args, admin).await?,
        }
        if !args.again {
            restore_repeats::check(&args.coverage(&self.selection.covered, self.chain), self.chain, admin)
                .await?;
        }
        for keyspace in self.selection.etcd_keyspaces() {
            if etcd::has_revisions(kv, &keyspace).await? {
                return Err(etcd_is_in_use(&keyspace, "nothing was changed"));
            }
        }
        Ok(())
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
            self.records(Handling::Count).await?;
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

    /// `age` is that of the restored state. A source is lost before the nodes of its successor start.
    async fn expiry(&self, age: Duration, admin: &Admin) -> Result<Expiry, Failure> {
        let target = admin.status(None).await?;
        let lost_for =
            if self.chain.is_of(target.cluster) { None } else { Some(Duration::from_secs(target.uptime_s)) };
        Ok(Expiry::new(self.chain.at.wall_ms() + age.as_millis() as u64, lost_for))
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
        kv: &Kv,
        admin: &Admin,
    ) -> Result<Stored, Failure> {
        let (stored, _) = self.records_in(&self.split(admin).await, Handling::Store(kv, expiry)).await?;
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
    async fn records(&self, handling: Handling<'_>) -> Result<(Stored, Progress<'a>), Failure> {
        self.records_in(std::slice::from_ref(&self.selection.range), handling).await
    }

    /// The same for all parts of the selected range at once.
    async fn records_in(
        &self,
        parts: &[KeyRange],
        handling: Handling<'_>,
    ) -> Result<(Stored, Progress<'a>), Failure> {
        let action = if matches!(handling, Handling::Store(..)) { "restored" } else { "read" };
        let bytes = self.chain.files(&self.selection.range).full_bytes();
        let progress = Mutex::new(Progress::start(&self.context.environment, action, Some(bytes)));
        let mut batches = SelectAll::new();
        for part in parts {
            let read = state::read(self.store, self.chain, part);
            batches
                .push(read.map(move |batch| self.batch(batch, handling)).buffer_unordered(BATCHES_AT_ONCE));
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
    ) -> Result<(Stored, u64, u64), Failure> {
        let Batch { mut records, file_bytes, .. } = batch?;
        records.retain(|record| self.selection.takes(record));
        if let Some(renaming) = &self.renaming {
            for record in &mut records {
                record.key = renaming.key(&record.key)?;
            }
        }
        let count = records.len() as u64;
        if let Handling::Compare(_, _, Some(expiry)) | Handling::Store(_, Some(expiry)) = handling {
            expiry.apply(&mut records);
        } else {
            lifetimes::keep_expired(&mut records);
        }

        let stored = match handling {
            Handling::Count => Stored::default(),
            Handling::Compare(kv, deadline, _) => {
                let valid = records.len() as u64;
                let stored = absent(kv, records, deadline).await?.len() as u64;
                Stored { stored, skipped: valid - stored }
            }
            Handling::Store(kv, _) => in_parallel(store_absent(kv.clone(), records)).await?,
        };
        Ok((stored, count, file_bytes))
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
        let expiry = args.lets_keys_expire().then(|| Expiry::new(Clock::system().wall_ms(), None));
        let (compared, progress) = match self.compare(args, expiry.as_ref()).await {
            Ok((compared, progress)) => (Some(compared), progress),
            Err(failure) => {
                let (_, progress) = self.records(Handling::Count).await?;
                self.context.note(&format!("the records were not compared with the cluster: {failure}"));
                (None, progress)
            }
        };
        let missing = compared.map(|compared| compared.stored);
        let expired = compared.map(|_| expiry.as_ref().map_or(0, Expiry::expired));
        let Backup { folder, manifest, .. } = self.chain.last();
        let (name, time, records) =
            (&folder.name, catalog::time_of(self.chain.written_up_to()), progress.records());
        let object = json!({
            "backup": name, "cluster": manifest.cluster, "time": time, "records": records, "bytes": progress.bytes(),
            "complete": problems.is_empty(), "missing": missing, "expired": expired,
        });
        let lacking =
            missing.map(|missing| format!("; the cluster lacks {missing} of them")).unwrap_or_default();
        let line = format!(
            "backup {name} of cluster {} has {} as of {time}{lacking}{}; nothing was changed",
            manifest.cluster,
            counted(records, "record"),
            remark_on_expired(expired.unwrap_or(0))
        );
        self.context.print_result(users.add_to(object), &[&[line][..], problems].concat().join("\n"))?;
        if let Some(compared) = compared {
            explain_if_nothing(compared, expired.unwrap_or(0), self.context);
        }
        Ok(())
    }

    /// Counts the selected records that the cluster lacks, and warns if it would refuse them. Fails soon without a
    /// cluster, which a dry run does not need.
    async fn compare(
        &self,
        args: &RestoreArgs,
        expiry: Option<&Expiry>,
    ) -> Result<(Stored, Progress<'a>), Failure> {
        let (kv, admin) = (self.context.kv()?, self.context.admin()?);
        let deadline = self.context.global.timeout.unwrap_or(NODE_DEADLINE);
        let range = self.renaming.as_ref().map_or(self.selection.range.clone(), |it| it.copy.range());
        etcd::has_keys(&self.context.separate_kv(0, deadline)?, range).await?;
        // The check for --as needs the right to write.
        if self.renaming.is_none()
            && let Ok(Err(refusal)) = timeout(deadline, self.check_cluster(args, &kv, &admin)).await
            && refusal.exit_code == EXIT_BAD_INPUT
        {
            self.context.note(&format!("warning: the restore would be refused: {refusal}"));
        }
        self.records(Handling::Compare(&kv, deadline, expiry)).await
    }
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

/// Says why there is no record to restore. That is no error, but seldom what the user expects.
fn explain_if_nothing(Stored { stored, skipped }: Stored, expired: u64, context: &Context) {
    let earlier = "if keys were deleted before that moment, choose an earlier one with --to";
    match (stored, skipped) {
        (0, _) if expired > 0 => context
            .note("nothing to restore: the keys that the cluster lacks have expired; to restore them, add --keep-expired"),
        (0, 0) => {
            context.note(&format!("nothing to restore: the backup has none of the selected keys; {earlier}"))
        }
        (0, _) => context.note(
            &format!(
                "nothing to restore: the cluster has all selected keys of the backup, and they are never overwritten; \
                 {earlier}; to get earlier values back, use `quorate revert`"
            )),
        _ => {}
    }
}

fn remark_on_expired(count: u64) -> String {
    if count == 0 { String::new() } else { format!("; {count} expired and left out") }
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

fn print_result(
    chain: &Chain,
    Stored { stored, skipped }: Stored,
    expired: u64,
    took: Duration,
    users: &UsersReport,
    context: &Context,
) -> Result<(), Failure> {
    let (name, seconds) = (&chain.last().folder.name, took.as_secs_f64());
    let (records, time) = (counted(stored, "record"), catalog::time_of(chain.written_up_to()));
    let line = format!(
        "restored {records} as of {time} from backup {name} in {seconds:.1} s; {skipped} existed and were kept{}",
        remark_on_expired(expired)
    );
    let timestamp = text::timestamp(chain.at);
    let object = json!({
        "backup": name, "time": time, "timestamp": timestamp, "restored": stored, "skipped": skipped,
        "expired": expired, "seconds": seconds,
    });
    context.print_result(users.add_to(object), &line)
}

fn etcd_is_in_use(keyspace: &Keyspace, effect: &str) -> Failure {
    Failure::bad_input(format!(
        "etcd clients have used the keyspace {} of this cluster already, and its revisions would go back; {effect}; \
         restore into a new cluster before its etcd clients connect, add --without-etcd, or restore single \
         keyspaces with --keyspace",
        keyspace.name
    ))
}
