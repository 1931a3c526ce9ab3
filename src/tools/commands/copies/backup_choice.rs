//! The options with which `verify` and `restore` choose a backup and its keys.

use std::path::PathBuf;

use clap::Args;
use futures::StreamExt;

use quorate_base::env::clock::Clock;
use quorate_base::hlc::OBSERVE_AHEAD_MS_MAX;
use quorate_base::types::command::shell_word;
use quorate_base::types::{ClusterId, KeyRange, Timestamp};

use crate::backup::catalog::{Folder, Scope};
use crate::backup::chain::{Backup, Chain};
use crate::backup::choice::{Wanted, WantedKeys};
use crate::backup::manifest::Manifest;
use crate::backup::reader::ReadError;
use crate::backup::store::Store;
use crate::backup::unfinished::UnfinishedRestore;
use crate::backup::{catalog, choice, reader};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_cluster;
use crate::commands::common::moment::{AHEAD_MS_MAX, BackupMoment, Moment, unplaceable};
use crate::commands::common::text;
use crate::commands::copies::backup_common::open_store;

const CHOOSE_ANOTHER: &str = "; nothing was changed; `quorate backup list` shows the others for --backup";
/// How long a cluster usually keeps replaced and deleted values.
const HISTORY_MS: u64 = 600_000;

/// The backup that a command reads.
#[derive(Debug, Clone, Args)]
pub struct BackupArgs {
    /// Name of the backup [default: the newest one that has all wanted keys]
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Read the state at this moment: a date such as 2026-12-20T02:00:03Z or 2026-12-20T03:00:03+01:00, a time ago such as
    /// 5m, or a timestamp that a command has printed. There must be a backup of that moment, or a later incremental one
    #[arg(long, value_name = "TIME", conflicts_with = "backup", value_parser = parse_moment_now)]
    to: Option<BackupMoment>,
    /// ID of the cluster that was backed up. Needed if there are backups of several clusters
    #[arg(long, value_name = "ID", value_parser = parse_cluster)]
    from_cluster: Option<ClusterId>,
    /// File with the keys of encrypted backups
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
    /// With --key-file: also accept a backup that is not encrypted
    #[arg(long)]
    unencrypted: bool,
}

impl BackupArgs {
    /// Opens the backup, with the earlier ones that it needs. Without a key file, they may lack their keys.
    pub async fn open(
        &self,
        place: &str,
        keys: WantedKeys,
        context: &Context,
    ) -> Result<(Store, Chain), Failure> {
        let store = open_store(place, self.key_file.as_deref())?;
        let wanted = Wanted {
            cluster: self.from_cluster,
            name: self.backup.clone(),
            at: self.to.map(|to| to.at),
            keys,
        };
        let (folders, warn) =
            (self.folders(&store).await?, |warning: String| context.environment.notify(warning));
        let mut opened = choice::open(&store, &folders, &wanted, &warn).await;
        if let (Err(ReadError::NotFound(reason)), Some(at)) = (&mut opened, wanted.at)
            && let Ok(newest) = choice::open(&store, &folders, &Wanted { at: None, ..wanted }, &|_| {}).await
        {
            reason.push_str(&self.ways_to(at, &newest, place, context));
        }
        let chain = opened.map_err(|error| {
            let is_named = matches!(error, ReadError::Storage(_));
            let advice = if error.is_of_bad_backup() { CHOOSE_ANOTHER } else { "" };
            let failure = Failure::from(error);
            let name = |message| if is_named { message } else { format!("{place}: {message}{advice}") };
            Failure { message: failure.message.map(name), ..failure }
        })?;
        if self.key_file.is_some() {
            chain.backups.iter().try_for_each(|backup| check_encryption(backup, self.unencrypted))?;
        }
        if self.to.is_some_and(|to| to.form.is_time()) {
            check_time(&store, &folders, &chain).await?;
        }
        Ok((store, chain))
    }

    /// The backup whose users belong to a chain: the newest one of all keys, since deleted users would return with an earlier
    /// one. `--backup` selects it only if nothing else is restored.
    pub(super) async fn for_users(
        &self,
        is_only_users: bool,
        store: &Store,
        chain: &Chain,
        context: &Context,
    ) -> Result<Backup, Failure> {
        if self.backup.is_some() && is_only_users {
            context.note("warning: users and tokens that were deleted after this backup return; --dry-run lists its users");
            return Ok(chain.last().clone());
        }

        let folders =
            store.folders(&Scope::of_cluster(&chain.last().folder.cluster)).await.map_err(ReadError::from)?;
        let mut backups =
            reader::backups(store, folders.iter().rev().filter(|folder| folder.is_finished).collect());
        while let Some((_, backup)) = backups.next().await {
            let backup = match backup {
                Err(error) if error.is_of_bad_backup() => {
                    return Err(Failure::bad_input(format!(
                        "{error}; nothing was changed; restore the users of another backup with --only-users --backup NAME"
                    )));
                }
                backup => backup?,
            };
            if backup.manifest.range() == KeyRange::ALL {
                check_encryption(&backup, self.unencrypted || self.key_file.is_none())?;
                return Ok(backup);
            }
        }
        Ok(chain.last().clone())
    }

    /// What can be done if no backup has a moment, one line for each way. An older backup comes last, since it lacks
    /// writes that the cluster may still have.
    fn ways_to(&self, at: Timestamp, newest: &Chain, place: &str, context: &Context) -> String {
        let older =
            "to take another backup, use --backup NAME instead of --to; an older one lacks the later writes";
        let now_ms = Clock::system().wall_ms();
        if at.wall_ms() > now_ms + HISTORY_MS {
            return "\nthat moment is in the future; check its date and its zone".to_owned();
        }
        if at <= newest.at && at.wall_ms() + HISTORY_MS < now_ms {
            return format!("\n{older}");
        }
        let manifest = &newest.last().manifest;
        let prefix = (manifest.range() != KeyRange::ALL)
            .then(|| String::from_utf8_lossy(&manifest.start).into_owned());
        let key_file = self.key_file.as_ref().map_or("FILE".to_owned(), |file| file.display().to_string());
        let flags =
            [prefix.map(|prefix| ("prefix", prefix)), manifest.key.as_ref().map(|_| ("key-file", key_file))];
        let flags: Vec<_> = flags.into_iter().flatten().collect();
        let create = context.command(&format!("backup create {} --incremental", shell_word(place)), &flags);
        let at = text::timestamp(at);
        let cluster = parse_cluster(&manifest.cluster).ok();
        let export = context.command_for(cluster, &format!("export moment.jsonl --at {at}"), &[]);
        format!(
            "\nto undo a mistake in the running cluster, use `quorate revert --to {at}`\n\
             the cluster keeps its history for 10 minutes; to add it to the backups, run this at once, and then repeat \
             the command with --to {at}: {create}\n\
             if that makes a full copy, save the moment for `quorate import`: {export}\n{older}"
        )
    }

    /// Describes the moment that the options name, if that is another one later.
    pub(super) fn moving_moment(&self) -> Option<String> {
        match self.to {
            Some(to) if self.is_relative() => Some(format!("{:?}", to.form)),
            None if self.backup.is_none() => Some("newest".to_owned()),
            Some(_) | None => None,
        }
    }

    /// The moment of `--to`.
    pub(super) fn moment(&self) -> Option<Timestamp> {
        self.to.map(|to| to.at)
    }

    /// The same options for the state of an earlier restore.
    pub(super) fn fixed_to(&self, earlier: &UnfinishedRestore) -> BackupArgs {
        let at = earlier.state.at;
        let to =
            if earlier.backup.is_some() { None } else { Some(BackupMoment { at, form: Moment::At(at) }) };
        let from_cluster = self.from_cluster.or(parse_cluster(&earlier.state.source).ok());
        BackupArgs { backup: earlier.backup.clone(), to, from_cluster, ..self.clone() }
    }

    /// Whether `--to` is a time ago, so that the same command means another moment later.
    pub fn is_relative(&self) -> bool {
        self.to.is_some_and(|to| matches!(to.form, Moment::Now | Moment::Ago(_)))
    }

    /// The options that open the same state again, as switches and as flags with values.
    pub fn repeated(&self, chain: &Chain) -> (&'static str, Vec<(&'static str, String)>) {
        let last = chain.last();
        // Only the name finds a backup that is incomplete, or whose moment exists twice.
        let mut flags = vec![match self.backup.is_some() || !last.manifest.is_complete() {
            true => ("backup", last.folder.name.clone()),
            false => ("to", text::timestamp(chain.at)),
        }];
        flags.extend(self.from_cluster.map(|cluster| ("from-cluster", cluster.to_string())));
        flags.extend(self.key_file.as_ref().map(|file| ("key-file", file.display().to_string())));
        (if self.unencrypted { " --unencrypted" } else { "" }, flags)
    }

    /// The backups from which one is chosen.
    async fn folders(&self, store: &Store) -> Result<Vec<Folder>, Failure> {
        let scope = self.from_cluster.map(|cluster| Scope::of_cluster(&cluster.to_string()));
        let listing = store.listing(&scope.unwrap_or_default()).await.map_err(ReadError::from)?;
        match listing.unread_clusters.first().filter(|_| self.backup.is_none()) {
            None => Ok(catalog::folders(listing.files)),
            Some(error) => Err(Failure::error(format!(
                "read the backups: {error}; nothing was changed; for those of another cluster, add --from-cluster"
            ))),
        }
    }
}

/// For a reader with a key file. Anyone who can write to the place can forge a backup in clear text.
pub fn check_encryption(backup: &Backup, accepts_unencrypted: bool) -> Result<(), Failure> {
    if backup.manifest.key.is_some() || accepts_unencrypted {
        return Ok(backup.check_key()?);
    }
    let name = &backup.folder.name;
    let reason =
        format!("backup {name} is not encrypted; nothing was changed; to read it anyway, add --unencrypted");
    Err(Failure::bad_input(reason).with_kind("NOT_ENCRYPTED"))
}

/// For a moment that was given as a time. Fails if the backups show that timestamps were ahead of the clocks while the changes
/// in the last backup of the chain were made.
pub async fn check_time(store: &Store, folders: &[Folder], chain: &Chain) -> Result<(), Failure> {
    let Backup { folder: last, manifest, .. } = chain.last();
    let end_ms = manifest.timestamp.wall_ms();
    // The time of a backup names that backup.
    let Some(since) = manifest.changes_since().filter(|_| chain.at.wall_ms() < end_ms) else {
        return Ok(());
    };
    let refusal = |folder: &Folder| {
        unplaceable(chain.at, &format!("timestamps were ahead of the clocks at backup {}", folder.name))
    };
    if end_ms > Clock::system().wall_ms() + OBSERVE_AHEAD_MS_MAX {
        return Err(refusal(last));
    }

    let span_ms = since.wall_ms()..end_ms;
    let meanwhile = folders.iter().filter(|folder| {
        folder.cluster == last.cluster
            && catalog::time_in(&folder.name).is_some_and(|time| span_ms.contains(&time))
    });
    let mut backups = reader::backups(store, meanwhile.collect());
    while let Some((folder, backup)) = backups.next().await {
        if backup.is_ok_and(|backup| has_shard_ahead(&backup.manifest)) {
            return Err(refusal(folder));
        }
    }
    Ok(())
}

fn has_shard_ahead(manifest: &Manifest) -> bool {
    let limit_ms = manifest.timestamp.wall_ms() + AHEAD_MS_MAX;
    manifest.outside.iter().any(|range| !range.may_miss_writes && range.to.wall_ms() > limit_ms)
}

fn parse_moment_now(text: &str) -> Result<BackupMoment, String> {
    BackupMoment::parse(text, Clock::system().wall_ms())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_has_a_time_zone_or_is_a_time_ago() {
        let expected = Timestamp::from_wall(1_766_196_003_500);
        for text in [
            "2025-12-20T02:00:03.5Z",
            "2025-12-20 02:00:03.500Z",
            "2025-12-20T04:00:03.5+02:00",
            "2025-12-19 21:30:03.5-04:30",
            &expected.0.to_string(),
        ] {
            assert_eq!(BackupMoment::parse(text, 0).unwrap().at, expected, "{text}");
        }
        let ago = BackupMoment::parse("5m", expected.wall_ms() + 300_000);
        assert_eq!(ago.unwrap().at, expected);
        for text in ["2025-12-20 02:00:03", "2025-12-20T02:00:03.5", "2025-12-20", "1969-12-31T23:00:00Z", ""]
        {
            assert!(BackupMoment::parse(text, 0).is_err(), "{text}");
        }
    }
}
