//! `quorate backup create`: copies all shards at one timestamp, and writes the manifest last.

use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use clap::Args;
use indicatif::HumanBytes;
use serde_json::json;
use tokio::time::Instant;

use quorate_base::env::clock::Clock;
use quorate_base::env::files::keep_new_files_private;
use quorate_base::env::sync::Locked;
use quorate_base::env::throttle::SnapshotThrottle;
use quorate_base::telemetry::resources::Resources;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::samples::LAST_BACKUP_SETTING;
use quorate_base::types::size::Bytes;
use quorate_base::types::{ClusterId, KeyRange, Timestamp};
use quorate_client::Admin;
use quorate_client::snapshot::Survey;

use crate::backup::catalog::Scope;
use crate::backup::copier::{Copied, Copier, Node, PageRead};
use crate::backup::dividing::DivisionSizes;
use crate::backup::manifest::{MANIFEST, Manifest};
use crate::backup::store::Store;
use crate::backup::{catalog, envelope, ranges, running, users};
use crate::commands::common::context::Context;
use crate::commands::common::failure::{EXIT_PARTIAL, Failure};
use crate::commands::common::progress::Progress;
use crate::commands::common::render::counted;
use crate::commands::common::text;
use crate::commands::copies::backup_common::{open_store, problems, with_ticks};
use crate::commands::copies::backup_finish::{add_users, finish};
use crate::commands::copies::backup_keys::EncryptionArgs;
use crate::commands::copies::backup_plan::{Kind, Order, Plan, plan, unfinished, would_be_incomplete};
use crate::commands::copies::gauges;

/// Time limit for the status of a node.
const STATUS_WAIT: Duration = Duration::from_secs(2);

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

/// A finished backup.
pub(super) struct Created {
    pub(super) name: String,
    pub(super) manifest: Manifest,
    pub(super) took: Duration,
    /// Says why it lacks the users and roles.
    pub(super) users_warning: Option<String>,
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

/// Otherwise a full place would stay full. What remains is left to `prune`.
async fn remove_unfinished(store: &Store, cluster: &str, name: &str) {
    let folders = store.folders(&Scope::of_backup(cluster, name)).await.unwrap_or_default();
    if let Some(folder) = folders.iter().find(|folder| !folder.is_finished) {
        let _ = store.delete_backup(folder).await;
    }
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
        division: DivisionSizes::default(),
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

/// Tells the console the time of the backup. The backup is complete without that.
async fn record_in_cluster(admin: &Admin, at: Timestamp) {
    let (name, value) = (LAST_BACKUP_SETTING.to_owned(), Some(at.wall_ms().to_string()));
    let _ = admin.arrange(Arrangement::SetSetting { name, value }, Some(STATUS_WAIT)).await;
}

fn notify_of_full_copies(copied: &Copied, context: &Context) {
    if let Some((range, reason)) = copied.in_full.first() {
        let count = counted(copied.in_full.len() as u64, "range");
        let note = format!("{count} had to be copied in full, for example keys {range}: {reason}");
        context.environment.notify(note);
    }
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
}
