//! The backups that `history` and `revert` read. Unlike a restore, they never guess the cluster: a revert deletes the keys that
//! its source lacks.

use std::collections::BTreeSet;
use std::path::PathBuf;

use clap::Args;
use tokio::try_join;

use quorate_base::types::timeline::Timeline;
use quorate_base::types::{ClusterId, Timestamp};

use crate::backup::catalog::{Folder, Scope, time_in};
use crate::backup::chain::Backup;
use crate::backup::manifest::Manifest;
use crate::backup::reader::ReadError;
use crate::backup::recovery::Recovery;
use crate::backup::store::Store;
use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::global::parse_cluster;
use crate::commands::copies::backup_choice::check_encryption;
use crate::commands::copies::backup_common::open_store;

#[derive(Debug, Args)]
pub(super) struct BackupsArgs {
    /// Directory or s3://BUCKET/PATH with backups, for the time before the last 10 minutes
    #[arg(long, value_name = "PLACE")]
    backups: Option<String>,
    /// Read only the backups of the cluster with this ID, instead of the connected cluster and its backups
    #[arg(long, value_name = "ID", value_parser = parse_cluster, requires = "backups")]
    from_cluster: Option<ClusterId>,
    /// File with the keys of encrypted backups
    #[arg(long, value_name = "FILE", requires = "backups")]
    key_file: Option<PathBuf>,
    /// With --key-file: also accept backups that are not encrypted
    #[arg(long, requires = "key_file")]
    unencrypted: bool,
}

/// A place that was not read yet.
pub(super) struct Backups<'a> {
    args: &'a BackupsArgs,
    pub(super) place: &'a str,
    pub(super) store: Store,
}

/// Tells the backups of the connected cluster from those of its copies, which have the same id. The default excludes none.
#[derive(Default)]
pub(super) struct OwnPast {
    timeline: Option<Timeline>,
    recovery: Recovery,
}

impl OwnPast {
    /// Whether the backup has a mark that the cluster certainly lacks. A later recovery can have lost the cluster's own marks.
    pub(super) fn excludes(&self, manifest: &Manifest) -> bool {
        let Some((own, other)) = self.timeline.as_ref().zip(manifest.timeline.as_ref()) else {
            return false;
        };

        let is_ahead = other.continues(own) && !own.continues(other);
        (is_ahead || own.contradicts(other)) && self.recovery.is_before(manifest.timestamp)
    }
}

impl BackupsArgs {
    /// Reads the key file. `None` without `--backups`.
    pub(super) fn open(&self) -> Result<Option<Backups<'_>>, Failure> {
        let open =
            |place| Ok(Backups { args: self, place, store: open_store(place, self.key_file.as_deref())? });
        self.backups.as_deref().map(open).transpose()
    }

    /// Whether the past of the connected cluster is a source.
    pub(super) fn reads_cluster(&self) -> bool {
        self.from_cluster.is_none()
    }

    /// The switch as it was given, for a suggested command.
    pub(super) fn switch(&self) -> &'static str {
        if self.unencrypted { " --unencrypted" } else { "" }
    }

    /// The flags that open the place again.
    pub(super) fn place_flags(&self) -> Vec<(&'static str, String)> {
        let key_file = self.key_file.iter().map(|file| ("key-file", file.display().to_string()));
        self.backups.iter().map(|place| ("backups", place.clone())).chain(key_file).collect()
    }

    pub(super) fn cluster_flag(&self) -> Option<(&'static str, String)> {
        self.from_cluster.map(|cluster| ("from-cluster", cluster.to_string()))
    }
}

impl Backups<'_> {
    /// The finished backups of the wanted cluster, oldest first. There is at least one.
    pub(super) async fn folders(&self, context: &Context) -> Result<Vec<Folder>, Failure> {
        let cluster = match self.args.from_cluster {
            Some(cluster) => cluster,
            None => context.admin()?.status(None).await?.cluster,
        };
        let mut folders =
            self.store.folders(&Scope::of_cluster(&cluster.to_string())).await.map_err(ReadError::from)?;
        folders.retain(|folder| folder.is_finished);
        if folders.is_empty() {
            return Err(Failure::not_found(format!(
                "{} has no backup of cluster {cluster}; nothing was changed; for those of another cluster, give \
                 --from-cluster the ID that `quorate backup list` shows",
                self.place
            )));
        }
        Ok(folders)
    }

    /// Call it after [`Backups::folders`], so that it has the marks of all listed backups. It excludes none with `--from-cluster`,
    /// without placement, or without the right to ask placement.
    pub(super) async fn own_past(&self, context: &Context) -> Result<OwnPast, Failure> {
        if !self.args.reads_cluster() {
            return Ok(OwnPast::default());
        }

        let admin = context.admin()?;
        let deadline = Some(NODE_DEADLINE);
        let asked = try_join!(admin.timeline(deadline), Recovery::last(&admin, deadline));
        let (timeline, recovery) = asked.unwrap_or_default();
        Ok(OwnPast { timeline, recovery })
    }

    /// Fails if a moment may be one of a cluster that the connected one was restored from: it is before the first backup of the
    /// connected cluster, and the place has earlier backups of another one.
    pub(super) async fn check_no_predecessor(&self, at: Timestamp, context: &Context) -> Result<(), Failure> {
        let first_ms = self.folders(context).await?.iter().filter_map(|folder| time_in(&folder.name)).min();
        if first_ms <= Some(at.wall_ms()) {
            return Ok(());
        }

        let all = self.store.folders(&Scope::default()).await.map_err(ReadError::from)?;
        let earlier = all.iter().filter(|folder| folder.is_finished && time_in(&folder.name) < first_ms);
        let options: BTreeSet<String> =
            earlier.map(|folder| format!("--from-cluster {}", folder.cluster)).collect();
        if options.is_empty() {
            return Ok(());
        }

        Err(Failure::not_found(format!(
            "{} is before the first backup of this cluster, and {} has earlier backups of another one; nothing was changed; if \
             this cluster was restored from those, add {}; otherwise leave out --backups",
            at.date(),
            self.place,
            Vec::from_iter(options).join(" or ")
        )))
    }

    /// Fails unless the options allow reading this backup.
    pub(super) fn check(&self, backup: &Backup) -> Result<(), Failure> {
        check_encryption(backup, self.args.unencrypted || self.args.key_file.is_none())
    }
}
