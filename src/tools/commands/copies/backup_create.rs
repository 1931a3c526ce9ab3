//! `quorate backup create`: copies all shards at one timestamp, and writes the manifest last.

use std::collections::BTreeSet;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::time::Duration;
use std::{fs, io};

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;
use tokio::time::Instant;

use crate::backup::catalog::Folder;
use crate::backup::chain::Backup;
use crate::backup::copier::{Copied, Copier, Node};
use crate::backup::manifest::{
    FORMAT, MANIFEST, Manifest, NEEDS_CHANGES, NEEDS_ETCD, NEEDS_TENANTS, NEEDS_TTL, Outside,
};
use crate::backup::reader::{NotContinued, ReadError};
use crate::backup::recovery::Recovery;
use crate::backup::store::Store;
use crate::backup::{catalog, definitions, reader, running};
use crate::client::snapshot::Survey;
use crate::client::{Admin, Snapshots};
use crate::commands::common::context::Context;
use crate::commands::common::failure::{EXIT_PARTIAL, Failure};
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::copies::backup_common::{open_store, problems, warn_of_hash_keyspace, with_ticks};
use crate::env::clock::Clock;
use crate::env::files::{DiskFiles, Files, keep_new_files_private};
use crate::env::sync::Locked;
use crate::env::throttle::SnapshotThrottle;
use crate::error::Error;
use crate::standby::reading;
use crate::types::history::LAST_BACKUP_SETTING;
use crate::types::keyspace::{Definition, ETCD_KEYSPACE};
use crate::types::overview::Arrangement;
use crate::types::size::Bytes;
use crate::types::{ClusterId, KeyRange, Timestamp};
use crate::wire::request::OverviewQuery;

/// Time limit for the status of a node.
const STATUS_WAIT: Duration = Duration::from_secs(2);
const REPEAT: &str = "the backup is unfinished and cannot be restored; repeat the command";

#[derive(Debug, Args)]
#[command(after_help = "\
The backup contains every write that was acknowledged before the command was started. It is in a new
folder below PLACE/CLUSTER-ID. In a directory, only the owner can read it. A standby is read at the
end of its last round.

For s3://BUCKET/PATH, the variables AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_SESSION_TOKEN and
AWS_REGION have their usual meaning, and so do those for roles on EKS and ECS. AWS_ENDPOINT_URL is
the address of a storage other than AWS.

Shards keep the values that are replaced during the backup, which needs disk space.

With --incremental, the backup continues the last ones of the same keys. It has all versions that
were made since then, so that every moment in between can be restored. If the last one began more
than 9 minutes ago and ended more than 4 minutes ago, it can be a full copy again. The first backup
after `quorate recover` is always a full copy. If another full copy of the same keys is running in
these cases, the command exits with 1 instead.

Exits with 0 if the backup is complete. Exits with 6 if it was written, but lacks something: for
example, a shard without a majority is copied as far as a replica has it, and is listed.

Example:
  quorate backup create /backups
  quorate backup create s3://backups/quorate
  quorate backup create /backups --incremental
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
    /// Maximum rate of reading from each node, per second; 0 for no limit
    #[arg(long, value_name = "SIZE", default_value = "64MiB")]
    rate: Bytes,
    /// Print only warnings and errors, for cron
    #[arg(long, short)]
    quiet: bool,
    /// Write time, size and duration of the backup to this file, if it is complete. For the textfile
    /// collector of Prometheus' node_exporter
    #[arg(long, value_name = "FILE")]
    metrics_file: Option<PathBuf>,
}

/// What is known about a backup before its keys are copied.
struct Plan {
    cluster: String,
    name: String,
    range: KeyRange,
    at: Timestamp,
    /// The last recovery before the survey; `None` if placement was unavailable.
    recovery: Option<Recovery>,
    defined: Option<Defined>,
    /// The backup that it continues; `None` for a full copy.
    previous: Option<Backup>,
    /// The problem of a standby that has only a part of a round.
    mixed: Option<Outside>,
}

pub async fn run(args: CreateArgs, context: &Context) -> Result<(), Failure> {
    keep_new_files_private();
    let started = Instant::now();
    let store = open_store(&args.place)?;
    store.prepare().await?;
    let (cluster, nodes) = nodes(context).await?;
    let admin = nodes[0].admin.clone();
    let (plan, survey) = plan(&args, &store, cluster.to_string(), &nodes[0], context).await?;
    let (name, mark) = (plan.name.clone(), plan.path(running::MARK));
    let (full_copy_of, clock) = (plan.previous.is_none().then(|| plan.range.clone()), Clock::system());
    let backup = Box::pin(async {
        let copied = copy(&args, &store, &plan, nodes, survey, context).await?;
        notify_of_full_copies(&copied, context);
        finish(&store, plan, copied, &admin).await
    });
    let manifest = running::during(&store, &mark, full_copy_of.as_ref(), &clock, backup).await?;
    if manifest.is_complete() && manifest.range() == KeyRange::ALL {
        record_in_cluster(&admin, manifest.timestamp).await;
    }
    // It concerns the place, not this backup.
    if let Some(warning) = store.warning().filter(|_| !args.quiet) {
        context.environment.notify(warning);
    }
    if let Some(file) = args.metrics_file.filter(|_| manifest.is_complete()) {
        let written = write_metrics(&file, &manifest, started.elapsed());
        written.map_err(|error| {
            Failure::error(format!("the backup is complete, but {}: {error}", file.display()))
        })?;
    }
    if !args.quiet {
        print_created(&name, &manifest, started.elapsed(), context)?;
    }
    if manifest.is_complete() {
        return Ok(());
    }
    let problems = problems(&manifest).join("\n");
    Err(Failure::new(EXIT_PARTIAL, format!("the backup was written, but it is not complete:\n{problems}")))
}

impl Plan {
    /// The name of a file of the backup in the storage.
    fn path(&self, file: &str) -> String {
        catalog::path(&self.cluster, &self.name, file)
    }
}

/// Selects the timestamp and the name, and the backup to continue. Writes nothing.
async fn plan(
    args: &CreateArgs,
    store: &Store,
    cluster: String,
    node: &Node,
    context: &Context,
) -> Result<(Plan, Survey), Failure> {
    let range = args.prefix.as_ref().map_or(KeyRange::ALL, |prefix| KeyRange::of_prefix(prefix.as_bytes()));
    let recovery = Recovery::last(&node.admin, None).await;
    let mut survey = Snapshots::new(node.kv.clone(), node.admin.clone()).survey(&range).await?;
    // A shard without a quorum is copied as it is, but not one that the caller may not read.
    let mut errors = survey.silent.iter().map(|(_, error)| error);
    if let Some(error) = errors.find(|error| matches!(error, Error::PermissionDenied { .. })) {
        return Err(unfinished(error.clone()));
    }
    let mixed = move_to_end_of_round(&mut survey, node, &range).await;
    let (recovery, defined) = match recovery {
        Ok(recovery) => (Some(recovery), definitions_of(&node.admin, &range).await),
        Err(error) => (None, Err(error)),
    };
    match &defined {
        Ok(defined) => warn_of_hash_keyspace(&range, &defined.keyspaces, context),
        Err(error) => {
            context.environment.notify(format!("the backup will lack keyspaces, rules and settings: {error}"))
        }
    }
    let folders = reader::folders_of(store, &cluster).await.map_err(ReadError::from)?;
    let mut previous = None;
    if args.incremental {
        match reader::to_continue(store, &folders, &range, &survey, recovery.as_ref()).await? {
            Ok(found) => previous = Some(found),
            Err(reason) => begin_full_copy(store, &folders, &range, reason, context).await?,
        }
    }
    let random = context.environment.ids().next().0;
    let random = u32::from_be_bytes(random[12..].try_into().expect("four bytes were sliced"));
    let at = survey.at;
    let name = reader::next_name(store, &folders, catalog::name_of(at, random), recovery.as_ref()).await?;
    Ok((Plan { cluster, name, range, at, recovery, defined: defined.ok(), previous, mixed }, survey))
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
    args: &CreateArgs,
    store: &Store,
    plan: &Plan,
    nodes: Vec<Node>,
    survey: Survey,
    context: &Context,
) -> Result<Copied, Failure> {
    let rate = args.rate.0.saturating_mul(nodes.len() as u64);
    let throttle = SnapshotThrottle::default();
    throttle.set(rate);
    let bytes_expected =
        plan.defined.as_ref().map(|defined| defined.bytes).filter(|_| plan.previous.is_none());
    let progress = (!args.quiet).then(|| Progress::start(&context.environment, "copied", bytes_expected));
    let progress = Mutex::new(progress);
    let report = |records, bytes| {
        if let Some(progress) = &mut *progress.locked() {
            progress.advance(records, bytes);
        }
    };
    let copier = Copier {
        nodes,
        survey,
        after: plan.previous.as_ref().map(|previous| previous.manifest.timestamp).unwrap_or_default(),
        store,
        folder: (plan.cluster.clone(), plan.name.clone()),
        throttle,
        report: &report,
        last_file: 0.into(),
    };
    let mut note = Some(format!(
        "the backup waits for --rate, which allows {}/s from each node",
        HumanBytes(args.rate.0)
    ));
    let tick = || {
        if let Some(progress) = &mut *progress.locked() {
            progress.advance(0, 0);
            if let Some(note) = note.take_if(|_| is_at_limit(progress.bytes(), progress.elapsed(), rate)) {
                context.environment.notify(note);
            }
        }
    };
    let copied = with_ticks(copier.copy(&plan.range), tick).await;
    if let Some(progress) = &*progress.locked() {
        progress.clear();
    }
    copied.map_err(unfinished)
}

/// Whether a copy has used nearly all of its rate, in bytes per second. A rate of 0 is no limit.
fn is_at_limit(bytes: u64, elapsed: Duration, rate: u64) -> bool {
    rate > 0 && bytes as f64 >= 0.9 * rate as f64 * elapsed.as_secs_f64()
}

/// Checks that the files still exist and belong together, and writes the manifest.
async fn finish(
    store: &Store,
    mut plan: Plan,
    mut copied: Copied,
    admin: &Admin,
) -> Result<Manifest, Failure> {
    copied.outside.extend(plan.mixed.take());
    if let Some(recovery) = &plan.recovery {
        copied.outside.extend(check_not_recovered(admin, recovery, &plan.range, plan.at).await?);
    }
    let continued =
        plan.previous.iter().map(|previous| catalog::path(&plan.cluster, &previous.folder.name, MANIFEST));
    let files: Vec<String> = copied.files.iter().map(|file| plan.path(&file.name)).chain(continued).collect();
    let missing = store.first_missing(files).await;
    if let Some(file) = missing.map_err(|error| unfinished(error.of_copy("list the files")))? {
        return Err(Failure::error(format!("{file} was deleted during the backup; {REPEAT}")));
    }
    let path = plan.path(MANIFEST);
    let manifest = manifest(plan, copied);
    let written = store.write(&path, manifest.encode()).await;
    written.map_err(|error| unfinished(error.of_copy(&format!("write {path}"))))?;
    Ok(manifest)
}

/// Fails if the cluster was recovered during the backup. Returns the problem if that is not known.
async fn check_not_recovered(
    admin: &Admin,
    before: &Recovery,
    range: &KeyRange,
    at: Timestamp,
) -> Result<Option<Outside>, Failure> {
    match Recovery::last(admin, None).await {
        Ok(now) if now == *before => Ok(None),
        Ok(_) => Err(Failure::error(format!("the cluster was recovered during the backup; {REPEAT}"))),
        Err(error) => {
            let reason =
                format!("placement did not say whether the cluster was recovered meanwhile: {error}");
            let KeyRange { start, end } = range.clone();
            Ok(Some(Outside { start, end, to: at, reason, may_miss_writes: false }))
        }
    }
}

/// Tells the console the time of the backup. The backup is complete without that, and earlier releases refuse it.
async fn record_in_cluster(admin: &Admin, at: Timestamp) {
    let (name, value) = (LAST_BACKUP_SETTING.to_owned(), Some(at.wall_ms().to_string()));
    let _ = admin.arrange(Arrangement::SetSetting { name, value }, Some(STATUS_WAIT)).await;
}

/// In a standby, selects a timestamp at which all writes of its source are whole. Returns the problem if there is none.
async fn move_to_end_of_round(survey: &mut Survey, node: &Node, range: &KeyRange) -> Option<Outside> {
    if !reading::is_standby(&node.kv, &node.admin, range).await {
        return None;
    }
    let reason = match reading::end_of_round(&node.kv, &node.admin, range).await {
        Ok(Some(at)) => {
            survey.at = at;
            return None;
        }
        Ok(None) => reading::MIXED.to_owned(),
        Err(error) => format!("the end of a round of the standby is not known: {error}"),
    };
    let KeyRange { start, end } = range.clone();
    Some(Outside { start, end, to: survey.at, reason, may_miss_writes: false })
}

fn notify_of_full_copies(copied: &Copied, context: &Context) {
    if let Some((range, reason)) = copied.in_full.first() {
        let count = counted(copied.in_full.len() as u64, "range");
        let note = format!("{count} had to be copied in full, for example keys {range}: {reason}");
        context.environment.notify(note);
    }
}

/// Describes what was copied.
fn manifest(plan: Plan, copied: Copied) -> Manifest {
    let Plan { cluster, range, at, recovery, defined, previous, .. } = plan;
    // If everything was copied in full, older programs can restore it too.
    let previous = previous.filter(|_| copied.files.iter().any(|file| !file.is_full()));
    let mut etcd_keyspaces = copied.etcd_keyspaces;
    if let Some(previous) = &previous {
        etcd_keyspaces.extend(previous.manifest.all_etcd_keyspaces());
    }
    let mut needs = needs_of(&etcd_keyspaces);
    needs.extend(previous.is_some().then(|| NEEDS_CHANGES.to_owned()));
    needs.extend(copied.has_ttls.then(|| NEEDS_TTL.to_owned()));
    Manifest {
        format: FORMAT,
        needs,
        program: env!("CARGO_PKG_VERSION").to_owned(),
        cluster,
        recovery,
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

fn write_metrics(file: &Path, manifest: &Manifest, took: Duration) -> io::Result<()> {
    let metrics = [
        (
            "backup_timestamp_seconds",
            "Time of the newest complete backup",
            manifest.timestamp.wall_ms() as f64 / 1_000.0,
        ),
        ("backup_size_bytes", "Size of the newest complete backup", manifest.bytes() as f64),
        ("backup_duration_seconds", "Duration of the newest complete backup", took.as_secs_f64()),
    ];
    write_gauges(file, &metrics)
}

/// Writes names, help texts and values for Prometheus. Replaces the file at once, since it can be read at any time. The
/// reader is another user.
pub(crate) fn write_gauges(file: &Path, gauges: &[(&str, &str, f64)]) -> io::Result<()> {
    let lines = gauges.iter().map(|(name, help, value)| {
        let name = format!("quorate_{name}");
        format!("# HELP {name} {help}\n# TYPE {name} gauge\n{name} {value}\n")
    });
    DiskFiles.write_atomically(file, lines.collect::<String>().as_bytes())?;
    fs::set_permissions(file, Permissions::from_mode(0o644))
}

fn unfinished(error: Error) -> Failure {
    let remedy = match &error {
        Error::PermissionDenied { .. } => {
            "a backup needs the level operate and the right to read all of its keys"
        }
        // The user has not chosen the timestamp, so the input is not invalid.
        Error::Invalid { field, reason } if field == "as_of" => {
            let lost = "a shard has lost the history that the backup needs, for example in a recovery";
            return Failure::error(format!("{lost}: {reason}; {REPEAT}"));
        }
        _ => REPEAT,
    };
    let failure = Failure::from(error);
    Failure { message: failure.message.map(|message| format!("{message}; {remedy}")), ..failure }
}

/// The cluster, and clients that begin at each node that answers.
async fn nodes(context: &Context) -> Result<(ClusterId, Vec<Node>), Failure> {
    let status = context.admin()?.cluster(STATUS_WAIT).await?;
    let given = context.endpoints();
    let mut clusters = status.nodes.values().map(|node| node.cluster);
    let cluster = clusters.next().expect("the status has at least one node");
    if clusters.any(|other| other != cluster) {
        let reason = "the nodes in --endpoints belong to different clusters; nothing was written";
        return Err(Failure::bad_input(reason));
    }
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

async fn definitions_of(admin: &Admin, range: &KeyRange) -> crate::error::Result<Defined> {
    let keyspaces = admin.keyspaces(None).await?;
    let overview = admin.overview(OverviewQuery { shards: true }, None).await?;
    let shards = overview.shards.iter().filter(|shard| shard.shard.range.overlaps(range));
    let bytes = shards.filter_map(|shard| Some(shard.report.as_ref()?.size.bytes)).sum();
    Ok(Defined { calls: definitions::encode(keyspaces.clone(), overview), keyspaces, bytes })
}

fn print_created(name: &str, manifest: &Manifest, took: Duration, context: &Context) -> Result<(), Failure> {
    let (records, size) = (manifest.records(), manifest.bytes());
    let timestamp = text::timestamp(manifest.timestamp);
    let is_complete = manifest.is_complete();
    let object = json!({
        "backup": name, "complete": is_complete, "timestamp": timestamp, "records": records, "bytes": size,
        "seconds": took.as_secs_f64(), "previous": manifest.previous,
    });
    let state = if is_complete { "complete" } else { "not complete" };
    let records = match manifest.changes_since() {
        Some(since) => format!("{} since {}", counted(records, "change"), catalog::time_of(since)),
        None => counted(records, "record"),
    };
    let line = format!(
        "backup {name} is {state}: {records}, {} in {:.1} s, at timestamp {timestamp}",
        HumanBytes(size),
        took.as_secs_f64()
    );
    context.print_result(object, &line)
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
