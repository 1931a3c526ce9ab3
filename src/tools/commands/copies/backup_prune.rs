//! `quorate backup prune`: deletes old backups of one cluster.

use clap::Args;
use serde_json::json;

use quorate_base::env::clock::Clock;

use crate::backup::catalog::{Candidate, Finding, Folder, Scope};
use crate::backup::proof::Proof;
use crate::backup::reader::ReadError;
use crate::backup::store::Store;
use crate::backup::{catalog, reader, running};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::counted;
use crate::commands::copies::backup_common::open_store;

#[derive(Debug, Args)]
#[command(after_help = "\
Keeps the newest complete backups, whatever their age, and everything that is newer than the oldest
of them. Incremental backups do not count. Backups of different key ranges are counted separately.
Deletes unfinished backups when a complete one is an hour newer, unless they have run within the last
hour. Backups of other clusters in the same place are not touched. A backup that lacks a file does
not count, and one whose manifest cannot be fetched stays. So does the last one that was proved.

Example:
  quorate backup prune /backups --keep 14")]
pub struct PruneArgs {
    /// Directory or s3://BUCKET/PATH with the backups
    place: String,
    /// Number of complete full backups to keep of each key range
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    keep: u32,
    /// Print what would be deleted, and delete nothing
    #[arg(long)]
    dry_run: bool,
    /// Print only errors
    #[arg(long, short, conflicts_with = "dry_run")]
    quiet: bool,
}

pub async fn run(args: PruneArgs, context: &Context) -> Result<(), Failure> {
    let store = open_store(&args.place, None)?;
    let cluster = match context.global.cluster {
        Some(cluster) => cluster,
        None => context.admin()?.status(None).await?.cluster,
    };
    let folders = store.folders(&Scope::of_cluster(&cluster.to_string())).await.map_err(ReadError::from)?;
    let candidates = reader::candidates(&store, folders, &[]).await?;
    let mut old = catalog::deletable(&candidates, cluster, args.keep as usize);
    if let Some(proof) = last_proof(&store, &candidates).await? {
        old.retain(|folder| !proof.chain().contains(&folder.name));
    }
    let deletable = not_running(&store, old).await?;
    if let Some(warning) = warning_of_unknown(&candidates).filter(|_| !args.quiet) {
        context.environment.notify(warning);
    }
    if !args.dry_run {
        delete(&store, &deletable).await.result?;
    }
    if args.quiet { Ok(()) } else { print(&deletable, args.dry_run, context) }
}

async fn last_proof(store: &Store, backups: &[Candidate]) -> Result<Option<Proof>, Failure> {
    let is_complete = |backup: &&Candidate| backup.content().is_some_and(|content| content.is_complete);
    for backup in backups.iter().rev().filter(is_complete) {
        if let Some(proof) = Proof::read(store, &backup.folder).await? {
            return Ok(Some(proof));
        }
    }
    Ok(None)
}

/// Tells of the backups that are [`Finding::Unknown`], with the reason of the newest one.
pub(super) fn warning_of_unknown(backups: &[Candidate]) -> Option<String> {
    let reasons = backups.iter().filter_map(|backup| match &backup.finding {
        Finding::Unknown(reason) => Some(reason),
        Finding::Read(_) | Finding::Unusable => None,
    });
    let reasons: Vec<&String> = reasons.collect();
    let (count, reason) = (counted(reasons.len(), "backup"), reasons.last()?);
    Some(format!("warning: {count} can be neither used nor deleted: {reason}"))
}

/// Leaves out the backups that may still be running.
pub(super) async fn not_running<'a>(
    store: &Store,
    folders: Vec<&'a Folder>,
) -> Result<Vec<&'a Folder>, Failure> {
    let (mut ended, now_ms) = (Vec::new(), Clock::system().wall_ms());
    for folder in folders {
        if !running::may_be_running(store, folder, now_ms).await? {
            ended.push(folder);
        }
    }
    Ok(ended)
}

/// What [`delete`] has done.
pub(super) struct Deletion<'a> {
    pub(super) deleted: Vec<&'a Folder>,
    /// The first failure.
    pub(super) result: Result<(), Failure>,
}

/// Continues after a backup that the storage refuses to delete, or that one would keep all later ones.
pub(super) async fn delete<'a>(store: &Store, folders: &[&'a Folder]) -> Deletion<'a> {
    let (mut deleted, mut result) = (Vec::new(), Ok(()));
    for &folder in folders {
        let Err((file, error)) = store.delete_backup(folder).await else {
            deleted.push(folder);
            continue;
        };
        let can_continue = error.concerns_one_file();
        result = result.and(Err(Failure::from(error).with_context(format!("delete {file}"))));
        if !can_continue {
            break;
        }
    }
    Deletion { deleted, result }
}

pub(super) fn print(folders: &[&Folder], is_dry_run: bool, context: &Context) -> Result<(), Failure> {
    let names: Vec<&str> = folders.iter().map(|folder| folder.name.as_str()).collect();
    let action = if is_dry_run { "would delete" } else { "deleted" };
    let lines: String = names.iter().map(|name| format!("\n  {name}")).collect();
    let text = format!("{action} {}{lines}", counted(names.len(), "backup"));
    context.print_result(json!({ "deleted": names, "dry_run": is_dry_run }), &text)
}
