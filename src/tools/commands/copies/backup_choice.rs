//! The options with which `verify` and `restore` choose a backup and its keys.

use std::path::PathBuf;

use clap::Args;

use quorate_base::types::{ClusterId, Timestamp};

use crate::backup::catalog::{Folder, Scope};
use crate::backup::chain::{Backup, Chain};
use crate::backup::reader::{ReadError, Wanted, WantedKeys};
use crate::backup::store::Store;
use crate::backup::{catalog, reader};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_cluster;
use crate::commands::common::text;
use crate::commands::copies::backup_common::open_store;

const CHOOSE_ANOTHER: &str = "; nothing was changed; `quorate backup list` shows the others for --backup";

/// The backup that a command reads.
#[derive(Debug, Clone, Args)]
pub struct BackupArgs {
    /// Name of the backup [default: the newest one that has all wanted keys]
    #[arg(long, value_name = "NAME")]
    backup: Option<String>,
    /// Read the state at this time, such as 2026-12-20T02:00:03Z or 2026-12-20T03:00:03+01:00, or at a timestamp that a
    /// command has printed. There must be a backup of that moment, or a later incremental one
    #[arg(long, value_name = "TIME", conflicts_with = "backup", value_parser = parse_moment)]
    to: Option<Timestamp>,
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
        let wanted = Wanted { cluster: self.from_cluster, name: self.backup.clone(), at: self.to, keys };
        let (folders, warn) =
            (self.folders(&store).await?, |warning: String| context.environment.notify(warning));
        let chain = reader::open(&store, &folders, &wanted, &warn).await.map_err(|error| {
            let is_named = matches!(error, ReadError::Storage(_));
            let advice = if error.is_of_bad_backup() { CHOOSE_ANOTHER } else { "" };
            let failure = Failure::from(error);
            let name = |message| if is_named { message } else { format!("{place}: {message}{advice}") };
            Failure { message: failure.message.map(name), ..failure }
        })?;
        if self.key_file.is_some() {
            chain.backups.iter().try_for_each(|backup| self.check_encryption(backup))?;
        }
        Ok((store, chain))
    }

    /// Whether the options name one moment, and not the newest one.
    pub fn is_fixed(&self) -> bool {
        self.to.is_some() || self.backup.is_some()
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

    /// Anyone who can write to the place can forge a backup in clear text.
    fn check_encryption(&self, backup: &Backup) -> Result<(), Failure> {
        if backup.manifest.key.is_some() || self.unencrypted {
            return Ok(backup.check_key()?);
        }
        let name = &backup.folder.name;
        let reason = format!(
            "backup {name} is not encrypted; nothing was changed; to read it anyway, add --unencrypted"
        );
        Err(Failure::bad_input(reason).with_kind("NOT_ENCRYPTED"))
    }
}

fn parse_moment(text: &str) -> Result<Timestamp, String> {
    let expected = "must be a time with its zone, such as 2026-12-20T02:00:03Z or 2026-12-20T03:00:03+01:00, or a timestamp";
    text::decode_timestamp(text).ok_or_else(|| expected.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moment_has_a_time_zone() {
        let expected = Timestamp::from_wall(1_766_196_003_500);
        for text in [
            "2025-12-20T02:00:03.5Z",
            "2025-12-20 02:00:03.500Z",
            "2025-12-20T04:00:03.5+02:00",
            "2025-12-19 21:30:03.5-04:30",
            &expected.0.to_string(),
        ] {
            assert_eq!(parse_moment(text), Ok(expected), "{text}");
        }
        for text in ["2025-12-20 02:00:03", "2025-12-20T02:00:03.5", "2025-12-20", "1969-12-31T23:00:00Z", ""]
        {
            assert!(parse_moment(text).is_err(), "{text}");
        }
    }
}
