//! `quorate backup create`: copies all shards at one timestamp, and writes the manifest last.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;
use tokio::time::Instant;
use tokio::try_join;

use quorate_api::error::Error;
use quorate_api::wire::request::OverviewQuery;
use quorate_base::env::clock::Clock;
use quorate_base::env::files::keep_new_files_private;
use quorate_base::env::sync::Locked;
use quorate_base::env::throttle::SnapshotThrottle;
use quorate_base::telemetry::resources::Resources;
use quorate_base::types::access::AccessTable;
use quorate_base::types::keyspace::{Definition, ETCD_KEYSPACE};
use quorate_base::types::overview::Arrangement;
use quorate_base::types::samples::LAST_BACKUP_SETTING;
use quorate_base::types::size::Bytes;
use quorate_base::types::timeline::Timeline;
use quorate_base::types::{ClusterId, KeyRange, Timestamp};
use quorate_client::snapshot::{Survey, reason_ahead};
use quorate_client::{Admin, Snapshots};

use crate::backup::catalog::{Folder, Scope};
use crate::backup::chain::Backup;
use crate::backup::continuation::NotContinued;
use crate::backup::copier::{Copied, Copier, Node, PageRead};
use crate::backup::manifest::{
    FORMAT, MANIFEST, Manifest, NEEDS_CHANGES, NEEDS_ENCRYPTION, NEEDS_ETCD, NEEDS_TAGS, NEEDS_TENANTS,
    NEEDS_TTL, NEEDS_TTL_ORIGINS, Outside,
};
use crate::backup::reader::ReadError;
use crate::backup::recovery::Recovery;
use crate::backup::store::Store;
use crate::backup::{catalog, continuation, definitions, envelope, ranges, running, users};
use crate::commands::common::context::Context;
use crate::commands::common::failure::{EXIT_PARTIAL, Failure};
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::copies::backup_common::{check_hash_keyspaces, open_store, problems, with_ticks};
use crate::commands::copies::backup_keys::EncryptionArgs;
use crate::commands::copies::gauges;
use crate::standby::reading;

/// Time limit for the status of a node.
const STATUS_WAIT: Duration = Duration::from_secs(2);
const REPEAT: &str = "the backup is unfinished and cannot be restored; repeat the command";
/// The kind of failure if [`Kind::Changes`] finds no backup to continue.
pub(super) const NOT_CONTINUED: &str = "NOT_CONTINUED";

#[derive(Debug, Args)]
#[command(after_help = "\
The backup contains every write that was acknowledged before the command was started. It is in a new
folder below PLACE/CLUSTER-ID. In a directory, only the owner can read it. A standby is read at the
end of its last round; more than 30 seconds behind its source, it gives no complete backup. With TLS,
a backup of all keys also has the users and roles.

For s3://BUCKET/PATH, the variables AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN and
AWS_REGION have their usual meaning, and so do those for roles on EKS and ECS. AWS_ENDPOINT_URL is
the address of a storage other than AWS.

Shards keep the values that are replaced during the backup, which needs disk space.

With --incremental, the backup continues the last ones of the same keys. It has all versions that
were made since then, so that every moment in between can be restored. If the last one began more
than 9 minutes ago and ended more than 4 minutes ago, it can be a full copy again. The first backup
after `quorate recover`, with a new key or after the loss of a needed file is always a full copy. If
another full copy of the same keys is running in these cases, the command exits with 1 instead.

Exits with 0 if the backup is complete. Exits with 6 if it was written, but lacks something: for
example, a shard without a majority is copied as far as a replica has it, and is listed.

Example:
  quorate backup create /backups
  quorate backup create s3://backups/quorate
  quorate backup create /backups --incremental
  quorate backup create /backups --key-file backup.keys
  quorate backup create /backups --prefix user/")]
pub struct CreateArgs {
    /// Directory or s3://BUCKET/PATH for the backups of one or more clusters
    place: String,
    /// Back up only keys that begin with this prefix
    #[arg(long, value_name = "KEY")]
    prefix: Option<String>,
    /// Copy only what has changed since the newest backup
    #[arg(long)]
    incremental: bool,
    #[command(flatten)]
    encryption: EncryptionArgs,
    /// Maximum rate of reading from each node, per second; 0 for no limit
    #[arg(long, value_name = "SIZE", default_value = "64MiB")]
    rate: Bytes,
    /// Print only warnings and errors
    #[arg(long, short)]
    quiet: bool,
    /// Write time, size and duration of the backup to this file, if it is complete. For the textfile
    /// collector of Prometheus' node_exporter
    #[arg(long, value_name = "FILE")]
    metrics_file: Option<PathBuf>,
}

/// What is copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Full,
    /// All keys if no backup can be continued.
    ChangesOrFull,
    /// Fails if no backup can be continued.
    Changes,
}

/// The backup that a command wants.
pub(super) struct Order {
    /// The cluster that a run follows. `None`: all endpoints must belong to one.
    pub(super) cluster: Option<ClusterId>,
    pub(super) range: KeyRange,
    pub(super) kind: Kind,
    /// For each node, per second.
    pub(super) rate: Bytes,
    /// Fail instead of writing a backup that lacks something.
    pub(super) must_be_complete: bool,
    /// A backup without a key may follow an encrypted one.
    pub(super) is_clear_text_wanted: bool,
    /// Show no progress.
    pub(super) is_quiet: bool,
    /// The backups of the cluster, if the caller has just listed them and makes a full backup itself when their chain is broken.
    pub(super) listed: Option<Vec<Folder>>,
}

/// A finished backup.
pub(super) struct Created {
    pub(super) name: String,
    pub(super) manifest: Manifest,
    pub(super) took: Duration,
    /// Says why it lacks the users and roles.
    pub(super) users_warning: Option<String>,
}

/// What is known about a backup before its keys are copied.
struct Plan {
    cluster: String,
    name: String,
    range: KeyRange,
    at: Timestamp,
    /// The last recovery before the survey; `None` if placement was unavailable.
    recovery: Option<Recovery>,
    /// With a mark from before the survey, and after the copy with one from then.
    timeline: Option<Timeline>,
    defined: Option<Defined>,
    /// The backup that it continues; `None` for a full copy.
    previous: Option<Backup>,
    /// The problem of a standby that is far behind or has only a part of a round, or of a source that it has replaced.
    mixed: Option<Outside>,
}

pub async fn run(args: CreateArgs, context: &Context) -> Result<(), Failure> {
    keep_new_files_private();
    let store = open_store(&args.place, args.encryption.key_file.as_deref())?;
    store.create().await?;
    let order = Order {
        cluster: None,
        range: args.prefix.map_or(KeyRange::ALL, |prefix| KeyRange::of_prefix(prefix.as_bytes())),
        kind: if args.incremental { Kind::ChangesOrFull } else { Kind::Full },
        rate: args.rate,
        must_be_complete: false,
        is_clear_text_wanted: args.encryption.unencrypted,
        is_quiet: args.quiet,
        listed: None,
    };
    let created = create(&store, &order, context).await?;
    let Created { manifest, took, .. } = &created;
    if let Some(warning) = created.users_warning.clone().or_else(|| created.passwords_warning()) {
        context.environment.notify(warning);
    }
    // It concerns the place, not this backup.
    if let Some(warning) = store.warning().filter(|_| !args.quiet) {
        context.environment.notify(warning);
    }
    if let Some(file) = args.metrics_file.filter(|_| manifest.is_complete()) {
        let written =
            gauges::write(&file, &gauges::of_backup(manifest.timestamp.wall_ms(), manifest.bytes(), *took));
        written.map_err(|error| {
            Failure::error(format!("the backup is complete, but {}: {error}", file.display()))
        })?;
    }
    if !args.quiet {
        created.print(context)?;
    }
    created.check_complete()
}

/// Makes one backup. After a failure, its files are removed as far as the storage allows.
pub(super) async fn create(store: &Store, order: &Order, context: &Context) -> Result<Created, Failure> {
    let started = Instant::now();
    let (cluster, nodes) = nodes(order.cluster, context).await?;
    let admin = nodes[0].admin.clone();
    let (plan, survey) = plan(order, store, cluster.to_string(), &nodes[0], context).await?;
    let (name, mark, path) = (plan.name.clone(), plan.path(running::MARK), plan.path(MANIFEST));
    let (full_copy_of, clock) = (plan.previous.is_none().then(|| plan.range.clone()), Clock::system());
    let mut users_warning = None;
    let backup = Box::pin(async {
        let copied = copy(order, store, &plan, nodes, survey, context).await?;
        notify_of_full_copies(&copied, context);
        let mut manifest = finish(store, plan, copied, &admin).await?;
        if context.global.tls_dir.is_some() {
            users_warning = add_users(&mut manifest, &admin).await.err();
        }
        if order.must_be_complete && !manifest.is_complete() {
            return Err(would_be_incomplete(format!("\n{}", problems(&manifest).join("\n"))));
        }
        let written = store.write(&path, envelope::encode(&manifest, store.keys().newest())).await;
        match written
            .map_err(|error| (error.is_temporary(), unfinished(error.of_copy(&format!("write {path}")))))
        {
            // The manifest may still arrive, and must find its files.
            Err((true, failure)) => Ok(Err(failure)),
            Err((false, failure)) => Err(failure),
            Ok(()) => Ok(Ok(manifest)),
        }
    });
    let manifest = match running::during(store, &mark, full_copy_of.as_ref(), &clock, backup).await {
        Ok(manifest) => manifest?,
        Err(failure) => {
            remove_unfinished(store, &cluster.to_string(), &name).await;
            return Err(failure);
        }
    };
    if manifest.is_complete() && manifest.range() == KeyRange::ALL {
        record_in_cluster(&admin, manifest.timestamp).await;
    }
    Ok(Created { name, manifest, took: started.elapsed(), users_warning })
}

/// A backup of some keys only records whether there are users. The error is a warning, since the keys can be restored without the users.
async fn add_users(manifest: &mut Manifest, admin: &Admin) -> Result<(), String> {
    manifest.lacks_users = true;
    if manifest.range() != KeyRange::ALL {
        // The caller needs no right to copy them.
        if let Ok(access) = admin.access(None).await {
            manifest.lacks_users = users::is_restrictive(&access.table);
        }
        return Ok(());
    }

    let warning = |error| format!("warning: the backup lacks the users and roles: {error}");
    let table = admin.copy_access(None).await.map_err(warning)?.table;
    // A restore with `--users` must not succeed and leave all keys open.
    if table != AccessTable::default() {
        manifest.users = Some(users::encode(table).map_err(warning)?);
    }
    manifest.lacks_users = false;
    Ok(())
}

/// Otherwise a full place would stay full. What remains is left to `prune`.
async fn remove_unfinished(store: &Store, cluster: &str, name: &str) {
    let folders = store.folders(&Scope::of_backup(cluster, name)).await.unwrap_or_default();
    if let Some(folder) = folders.iter().find(|folder| !folder.is_finished) {
        let _ = store.delete_backup(folder).await;
    }
}

fn would_be_incomplete(reason: impl ToString) -> Failure {
    Failure::error(format!("no backup was made, because it would not be complete: {}", reason.to_string()))
}

impl Plan {
    /// The name of a file of the backup in the storage.
    fn path(&self, file: &str) -> String {
        catalog::path(&self.cluster, &self.name, file)
    }
}

/// Selects the timestamp and the name, and the backup to continue. Writes nothing.
async fn plan(
    order: &Order,
    store: &Store,
    cluster: String,
    node: &Node,
    context: &Context,
) -> Result<(Plan, Survey), Failure> {
    let range = order.range.clone();
    // Before the survey, so that the new backup is the latest of them whatever its timestamp says.
    let folders = match &order.listed {
        Some(listed) => listed.iter().filter(|folder| folder.cluster == cluster).cloned().collect(),
        None => store.folders(&Scope::of_cluster(&cluster)).await.map_err(ReadError::from)?,
    };
    let past = mark(&node.admin).await;
    let mut survey = Snapshots::new(node.kv.clone(), node.admin.clone()).survey(&range).await?;
    // A shard without a quorum is copied as it is, but not one that the caller may not read.
    let mut errors = survey.silent.iter().map(|(_, error)| error);
    if let Some(error) = errors.find(|error| matches!(error, Error::PermissionDenied { .. })) {
        return Err(unfinished(error.clone()));
    }
    let mixed = move_to_end_of_round(&mut survey, node, &range).await;
    let (recovery, timeline, defined) = match past {
        Ok((recovery, timeline)) => (Some(recovery), timeline, definitions_of(&node.admin, &range).await),
        Err(error) => (None, None, Err(error)),
    };
    if order.must_be_complete {
        check_complete(&survey, mixed.as_ref(), defined.as_ref().err())?;
    }
    match &defined {
        Ok(defined) => check_hash_keyspaces(&range, &defined.keyspaces)?,
        Err(error) => {
            context.environment.notify(format!("the backup will lack keyspaces, rules and settings: {error}"))
        }
    }
    check_encryption(store, &folders, &range, order.is_clear_text_wanted).await?;
    let mut previous = None;
    if order.kind != Kind::Full {
        let mut found =
            continuation::to_continue(store, &folders, &range, &survey, recovery.as_ref(), timeline.as_ref())
                .await?;
        if found.is_ok() && order.listed.is_none() {
            found = continuation::check_chain(store, &folders, &range).await?.and(found);
        }
        match found {
            Ok(found) => previous = Some(found),
            Err(reason) if order.kind == Kind::Changes => {
                return Err(Failure::error(reason.to_string()).with_kind(NOT_CONTINUED));
            }
            Err(reason) => begin_full_copy(store, &folders, &range, reason, context).await?,
        }
    }
    let random = context.environment.ids().next().0;
    let random = u32::from_be_bytes(random[12..].try_into().expect("four bytes were sliced"));
    let at = survey.at;
    let name = catalog::name_after(catalog::name_of(at, random), &folders);
    Ok((
        Plan { cluster, name, range, at, recovery, timeline, defined: defined.ok(), previous, mixed },
        survey,
    ))
}

/// The last recovery of the cluster, and its timeline with a new mark.
async fn mark(admin: &Admin) -> Result<(Recovery, Option<Timeline>), Error> {
    try_join!(Recovery::last(admin, None), admin.mark_timeline(None))
}

/// Fails if it is known before the copy that it would lack something.
fn check_complete(
    survey: &Survey,
    mixed: Option<&Outside>,
    of_placement: Option<&Error>,
) -> Result<(), Failure> {
    let silent = survey.silent.first().map(|(_, error)| error).or(of_placement).map(Error::to_string);
    let ahead =
        survey.ahead.first().map(|shard| format!("{}: {}", shard.shard.id, reason_ahead(shard, survey.at)));
    let reason = silent.or(ahead).or(mixed.map(|mixed| mixed.reason.clone()));
    reason.map(would_be_incomplete).map_or(Ok(()), Err)
}

/// A job that has lost its `--key-file` must not write clear text unnoticed.
pub(super) async fn check_encryption(
    store: &Store,
    folders: &[Folder],
    range: &KeyRange,
    is_clear_text_wanted: bool,
) -> Result<(), Failure> {
    if store.keys().newest().is_some() || is_clear_text_wanted {
        return Ok(());
    }
    let Some(key) = continuation::key_in_use(store, folders, range).await? else {
        return Ok(());
    };
    let reason = format!(
        "the last backup is encrypted with key {key}; nothing was written; use --key-file, or --unencrypted to write clear text"
    );
    Err(Failure::bad_input(reason).with_kind("NEEDS_KEY"))
}

/// Says why an incremental backup is a full copy. Fails while another one runs: a job of every minute would start many.
async fn begin_full_copy(
    store: &Store,
    folders: &[Folder],
    range: &KeyRange,
    reason: NotContinued,
    context: &Context,
) -> Result<(), Failure> {
    let now_ms = Clock::system().wall_ms();
    if let Some(other) = running::full_copy_of(store, folders, range, now_ms).await? {
        return Err(Failure::error(format!(
            "{reason}, and the full copy {other} is running; nothing was written; repeat the command after its end"
        )));
    }
    context.environment.notify(format!("{reason}; this one is a full copy"));
    Ok(())
}

/// Writes the data files, and shows the progress.
async fn copy(
    order: &Order,
    store: &Store,
    plan: &Plan,
    nodes: Vec<Node>,
    survey: Survey,
    context: &Context,
) -> Result<Copied, Failure> {
    let rate = order.rate.0.saturating_mul(nodes.len() as u64);
    let throttle = SnapshotThrottle::default();
    throttle.set(rate);
    let bytes_expected =
        plan.defined.as_ref().map(|defined| defined.bytes).filter(|_| plan.previous.is_none());
    let progress = (!order.is_quiet).then(|| Progress::start(&context.environment, "copied", bytes_expected));
    let progress = Mutex::new(progress);
    let report = |PageRead { records, bytes }| {
        if let Some(progress) = &mut *progress.locked() {
            progress.advance(records, bytes);
        }
    };
    let copier = Copier {
        nodes,
        survey,
        after: plan.previous.as_ref().map(|previous| previous.manifest.timestamp).unwrap_or_default(),
        store: store.clone(),
        folder: (plan.cluster.clone(), plan.name.clone()),
        throttle,
        ranges_max: ranges::of_backup(Resources::find().memory_bytes()),
        last_file: 0.into(),
    };
    let mut note = Some(format!(
        "the backup waits for --rate, which allows {}/s from each node",
        HumanBytes(order.rate.0)
    ));
    let tick = || {
        if let Some(progress) = &mut *progress.locked() {
            progress.advance(0, 0);
            if let Some(note) = note.take_if(|_| is_at_limit(progress.bytes(), progress.elapsed(), rate)) {
                context.environment.notify(note);
            }
        }
    };
    let copied = with_ticks(copier.copy(&plan.range, report), tick).await;
    if let Some(progress) = &*progress.locked() {
        progress.clear();
    }
    copied.map_err(unfinished)
}

/// Whether a copy has used nearly all of its rate, in bytes per second. A rate of 0 is no limit.
fn is_at_limit(bytes: u64, elapsed: Duration, rate: u64) -> bool {
    rate > 0 && bytes as f64 >= 0.9 * rate as f64 * elapsed.as_secs_f64()
}

/// Checks that the files still exist and belong together, and describes them.
async fn finish(
    store: &Store,
    mut plan: Plan,
    mut copied: Copied,
    admin: &Admin,
) -> Result<Manifest, Failure> {
    copied.outside.extend(plan.mixed.take());
    copied.outside.extend(check_same_past(admin, &mut plan).await?);
    let continued =
        plan.previous.iter().map(|previous| catalog::path(&plan.cluster, &previous.folder.name, MANIFEST));
    let files: Vec<String> = copied.files.iter().map(|file| plan.path(&file.name)).chain(continued).collect();
    let missing = store.first_missing(&Scope::of_backup(&plan.cluster, &plan.name), files).await;
    if let Some(file) = missing.map_err(|error| unfinished(error.of_copy("list the files")))? {
        return Err(Failure::error(format!("{file} was deleted during the backup; {REPEAT}")));
    }
    Ok(manifest(plan, copied, store.keys().newest().map(|key| key.id().to_owned())))
}

/// Fails if the cluster has lost writes during the backup. Returns the problem if that is not known.
async fn check_same_past(admin: &Admin, plan: &mut Plan) -> Result<Option<Outside>, Failure> {
    let Some(recovery_before) = &plan.recovery else {
        return Ok(None);
    };
    let (recovery, timeline) = match mark(admin).await {
        Ok(past) => past,
        Err(error) => {
            let reason =
                format!("placement did not say whether the cluster was recovered meanwhile: {error}");
            let KeyRange { start, end } = plan.range.clone();
            return Ok(Some(Outside { start, end, to: plan.at, reason, may_miss_writes: false }));
        }
    };

    if recovery != *recovery_before {
        return Err(Failure::error(format!("the cluster was recovered during the backup; {REPEAT}")));
    }
    if timeline.as_ref().zip(plan.timeline.as_ref()).is_some_and(|(now, before)| !now.continues(before)) {
        let cause = "the cluster was put back to a snapshot during the backup, or a copy of it has answered";
        return Err(Failure::error(format!("{cause}; {REPEAT}")));
    }
    plan.timeline = timeline.or(plan.timeline.take());
    Ok(None)
}

/// Tells the console the time of the backup. The backup is complete without that.
async fn record_in_cluster(admin: &Admin, at: Timestamp) {
    let (name, value) = (LAST_BACKUP_SETTING.to_owned(), Some(at.wall_ms().to_string()));
    let _ = admin.arrange(Arrangement::SetSetting { name, value }, Some(STATUS_WAIT)).await;
}

/// In a standby, selects a timestamp at which all writes of its source are whole. Returns the problem if there is none, or if
/// the standby is far behind or has replaced this cluster.
async fn move_to_end_of_round(survey: &mut Survey, node: &Node, range: &KeyRange) -> Option<Outside> {
    if !reading::is_standby(&node.kv, &node.admin, range).await {
        return replaced_source(survey, node, range).await;
    }

    let now = survey.at;
    let found = async {
        let whole_at = reading::end_of_round(&node.kv, &node.admin, range).await?;
        survey.at = whole_at.unwrap_or(now);
        Ok::<_, Error>((whole_at, reading::stale_since(&node.kv, survey.at, now).await?))
    };
    let (stale_since, reason) = match found.await {
        Ok((Some(_), None)) => return None,
        Ok((Some(_), Some(complete))) => (Some(complete), reading::stale_reason(complete)),
        Ok((None, stale_since)) => (stale_since, reading::MIXED.to_owned()),
        Err(error) => (None, format!("the end of a round of the standby is not known: {error}")),
    };

    let KeyRange { start, end } = range.clone();
    Some(Outside {
        start,
        end,
        to: stale_since.unwrap_or(survey.at),
        reason,
        may_miss_writes: stale_since.is_some(),
    })
}

/// The problem of a closed source whose standby has taken over. Its backups must not look current.
async fn replaced_source(survey: &Survey, node: &Node, range: &KeyRange) -> Option<Outside> {
    if !reading::is_replaced(&node.admin).await {
        return None;
    }

    let KeyRange { start, end } = range.clone();
    let reason =
        "the cluster is closed, and its promoted standby has the newer writes; back that one up".to_owned();
    Some(Outside { start, end, to: survey.at, reason, may_miss_writes: true })
}

fn notify_of_full_copies(copied: &Copied, context: &Context) {
    if let Some((range, reason)) = copied.in_full.first() {
        let count = counted(copied.in_full.len() as u64, "range");
        let note = format!("{count} had to be copied in full, for example keys {range}: {reason}");
        context.environment.notify(note);
    }
}

/// Describes what was copied.
fn manifest(plan: Plan, copied: Copied, key: Option<String>) -> Manifest {
    let Plan { cluster, range, at, recovery, timeline, defined, previous, .. } = plan;
    // If everything was copied in full, older programs can restore it too.
    let previous = previous.filter(|_| copied.files.iter().any(|file| !file.is_full()));
    let mut etcd_keyspaces = copied.etcd_keyspaces;
    if let Some(previous) = &previous {
        etcd_keyspaces.extend(previous.manifest.all_etcd_keyspaces());
    }
    let mut needs = needs_of(&etcd_keyspaces);
    needs.extend(previous.is_some().then(|| NEEDS_CHANGES.to_owned()));
    needs.extend(copied.has_ttls.then(|| NEEDS_TTL.to_owned()));
    needs.extend(copied.has_ttl_origins.then(|| NEEDS_TTL_ORIGINS.to_owned()));
    needs.extend(copied.has_tags.then(|| NEEDS_TAGS.to_owned()));
    needs.extend(key.is_some().then(|| NEEDS_ENCRYPTION.to_owned()));
    Manifest {
        format: FORMAT,
        needs,
        program: env!("CARGO_PKG_VERSION").to_owned(),
        key,
        cluster,
        recovery,
        timeline,
        timestamp: at,
        time: catalog::time_of(at),
        start: range.start,
        end: range.end,
        previous: previous.map(|previous| previous.folder.name),
        files: copied.files,
        missing: copied.missing,
        outside: copied.outside,
        etcd_keyspaces: etcd_keyspaces.into_iter().collect(),
        definitions_complete: defined.is_some(),
        definitions: defined.map(|defined| defined.calls).unwrap_or_default(),
        users: None,
        lacks_users: false,
    }
}

/// What a program must support to restore these keyspaces of etcd clients.
fn needs_of(etcd_keyspaces: &BTreeSet<String>) -> Vec<String> {
    let needs = etcd_keyspaces.iter().map(|name| match name.as_str() {
        ETCD_KEYSPACE => NEEDS_ETCD,
        _of_tenant => NEEDS_TENANTS,
    });
    needs.collect::<BTreeSet<_>>().into_iter().map(str::to_owned).collect()
}

fn unfinished(error: Error) -> Failure {
    let remedy = match &error {
        Error::PermissionDenied { .. } => {
            "a backup needs the level operate and the right to read all of its keys"
        }
        // The user has not chosen the timestamp, so the input is not invalid.
        Error::Invalid { reason, .. } if error.is_history_lost() => {
            let lost = "a shard has lost the history that the backup needs, for example in a recovery";
            return Failure::error(format!("{lost}: {reason}; {REPEAT}"));
        }
        _ => REPEAT,
    };
    let failure = Failure::from(error);
    Failure { message: failure.message.map(|message| format!("{message}; {remedy}")), ..failure }
}

/// The cluster, and clients that begin at each node that answers.
async fn nodes(wanted: Option<ClusterId>, context: &Context) -> Result<(ClusterId, Vec<Node>), Failure> {
    let given = context.endpoints();
    let admin = match wanted {
        Some(cluster) => context.clients_of(cluster, given.clone())?.1,
        None => context.admin()?,
    };

    let status = admin.cluster_with_retries(STATUS_WAIT).await?;
    let cluster = status.nodes.values().next().expect("the status has at least one node").cluster;
    let nodes = status.nodes.values().map(|node| {
        let address = node.member.client_address.clone();
        let endpoints = [vec![address.clone()], given.clone()].concat();
        let (kv, admin) = context.clients_of(cluster, endpoints)?;
        Ok(Node { address, kv, admin })
    });
    Ok((cluster, nodes.collect::<Result<_, Failure>>()?))
}

/// What placement knows about the cluster.
struct Defined {
    keyspaces: Vec<Definition>,
    /// The calls that create the keyspaces, rules and settings.
    calls: Vec<String>,
    /// Bytes of keys and values in the shards of the range.
    bytes: u64,
}

async fn definitions_of(admin: &Admin, range: &KeyRange) -> quorate_api::error::Result<Defined> {
    let keyspaces = admin.keyspaces(None).await?;
    let overview = admin.overview(OverviewQuery { shards: true }, None).await?;
    let shards = overview.shards.iter().filter(|shard| shard.shard.range.overlaps(range));
    let bytes = shards.filter_map(|shard| Some(shard.report.as_ref()?.size.bytes)).sum();
    Ok(Defined { calls: definitions::encode(keyspaces.clone(), overview), keyspaces, bytes })
}

impl Created {
    /// Names the users that it has without their passwords.
    pub(super) fn passwords_warning(&self) -> Option<String> {
        let table = users::decode(&self.manifest).ok()??;
        users::missing_passwords(&table).map(|problem| format!("warning: {problem}"))
    }

    pub(super) fn check_complete(&self) -> Result<(), Failure> {
        if self.manifest.is_complete() {
            return Ok(());
        }
        let problems = problems(&self.manifest).join("\n");
        Err(Failure::new(
            EXIT_PARTIAL,
            format!("the backup was written, but it is not complete:\n{problems}"),
        ))
    }

    pub(super) fn print(&self, context: &Context) -> Result<(), Failure> {
        let Created { name, manifest, took, .. } = self;
        let (records, size) = (manifest.records(), manifest.bytes());
        let timestamp = text::timestamp(manifest.timestamp);
        let is_complete = manifest.is_complete();
        let object = json!({
            "backup": name, "complete": is_complete, "timestamp": timestamp, "records": records, "bytes": size,
            "seconds": took.as_secs_f64(), "previous": manifest.previous, "key": manifest.key,
        });
        let state = if is_complete { "complete" } else { "not complete" };
        let records = match manifest.changes_since() {
            Some(since) => format!("{} since {}", counted(records, "change"), catalog::time_of(since)),
            None => counted(records, "record"),
        };
        let key = manifest.key.as_ref().map(|id| format!(", encrypted with key {id}")).unwrap_or_default();
        let line = format!(
            "backup {name} is {state}: {records}, {} in {:.1} s, at timestamp {timestamp}{key}",
            HumanBytes(size),
            took.as_secs_f64()
        );
        context.print_result(object, &line)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_named_only_if_it_limits_the_copy() {
        let is_named = |bytes, rate| is_at_limit(bytes, Duration::from_secs(5), rate);
        assert!(is_named(5_000, 1_000) && is_named(1_000_000, 1_000));
        assert!(!is_named(2_000, 1_000) && !is_named(2_000, 0));
    }

    #[test]
    fn lost_history_is_no_invalid_input() {
        let failure = unfinished(Error::invalid("as_of", "versions may have been deleted"));
        assert_eq!(failure.exit_code, 1);
        assert!(failure.to_string().starts_with("a shard has lost the history"), "{failure}");
    }
}
