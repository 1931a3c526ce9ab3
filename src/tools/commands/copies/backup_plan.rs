//! The part of `quorate backup create` before the copy: selects the timestamp, the name and the backup to continue.

use tokio::try_join;

use quorate_api::error::Error;
use quorate_api::wire::request::OverviewQuery;
use quorate_base::env::clock::Clock;
use quorate_base::types::keyspace::Definition;
use quorate_base::types::size::Bytes;
use quorate_base::types::timeline::Timeline;
use quorate_base::types::{ClusterId, KeyRange, Timestamp};
use quorate_client::snapshot::{Survey, reason_ahead};
use quorate_client::{Admin, Snapshots};

use crate::backup::catalog::{Folder, Scope};
use crate::backup::chain::Backup;
use crate::backup::continuation::NotContinued;
use crate::backup::copier::Node;
use crate::backup::manifest::Outside;
use crate::backup::reader::ReadError;
use crate::backup::recovery::Recovery;
use crate::backup::store::Store;
use crate::backup::unfinished::UnfinishedRestore;
use crate::backup::{catalog, continuation, definitions, running};
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::backup_common::check_hash_keyspaces;
use crate::standby::reading;

pub(super) const REPEAT: &str = "the backup is unfinished and cannot be restored; repeat the command";
/// The kind of failure if [`Kind::Changes`] finds no backup to continue.
pub(super) const NOT_CONTINUED: &str = "NOT_CONTINUED";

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

/// What is known about a backup before its keys are copied.
pub(super) struct Plan {
    pub(super) cluster: String,
    pub(super) name: String,
    pub(super) range: KeyRange,
    pub(super) at: Timestamp,
    /// The last recovery before the survey; `None` if placement was unavailable.
    pub(super) recovery: Option<Recovery>,
    /// With a mark from before the survey, and after the copy with one from then.
    pub(super) timeline: Option<Timeline>,
    pub(super) defined: Option<Defined>,
    /// The backup that it continues; `None` for a full copy.
    pub(super) previous: Option<Backup>,
    /// The problem of a standby that is far behind or has only a part of a round, of a source that it has replaced, or of an
    /// unfinished restore.
    pub(super) mixed: Option<Outside>,
}

/// What placement knows about the cluster.
pub(super) struct Defined {
    pub(super) keyspaces: Vec<Definition>,
    /// The calls that create the keyspaces, rules and settings.
    pub(super) calls: Vec<String>,
    /// Bytes of keys and values in the shards of the range.
    pub(super) bytes: u64,
    /// The part of the range that unfinished restores cover.
    restoring: Option<KeyRange>,
}

impl Plan {
    /// The name of a file of the backup in the storage.
    pub(super) fn path(&self, file: &str) -> String {
        catalog::path(&self.cluster, &self.name, file)
    }
}

/// Selects the timestamp and the name, and the backup to continue. Writes nothing.
pub(super) async fn plan(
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
    let mixed = mixed.or_else(|| unfinished_restore(defined.as_ref().ok()?, survey.at));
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
pub(super) async fn mark(admin: &Admin) -> Result<(Recovery, Option<Timeline>), Error> {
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

/// The problem of keys that a restore has stored only in part.
fn unfinished_restore(defined: &Defined, at: Timestamp) -> Option<Outside> {
    let KeyRange { start, end } = defined.restoring.clone()?;
    let reason = "a restore is unfinished, so keys can be missing; see `quorate doctor`".to_owned();
    Some(Outside { start, end, to: at, reason, may_miss_writes: false })
}

async fn definitions_of(admin: &Admin, range: &KeyRange) -> quorate_api::error::Result<Defined> {
    let keyspaces = admin.keyspaces(None).await?;
    let overview = admin.overview(OverviewQuery { shards: true }, None).await?;
    let shards = overview.shards.iter().filter(|shard| shard.shard.range.overlaps(range));
    let bytes = shards.filter_map(|shard| Some(shard.report.as_ref()?.size.bytes)).sum();

    // A copy beside its original must not hold up the backups of a cluster that is in use.
    let restores = UnfinishedRestore::all(&overview.settings).into_iter();
    let parts = restores.filter(|restore| restore.state.copy_of.is_none()).flat_map(|restore| restore.keys);
    let parts = parts.map(|part| part.intersect(range)).filter(|part| !part.is_empty());
    let restoring = parts.reduce(|all, part| all.hull(&part));
    Ok(Defined { calls: definitions::encode(keyspaces.clone(), overview), keyspaces, bytes, restoring })
}

pub(super) fn would_be_incomplete(reason: impl ToString) -> Failure {
    Failure::error(format!("no backup was made, because it would not be complete: {}", reason.to_string()))
}

pub(super) fn unfinished(error: Error) -> Failure {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_history_is_no_invalid_input() {
        let failure = unfinished(Error::invalid("as_of", "versions may have been deleted"));
        assert_eq!(failure.exit_code, 1);
        assert!(failure.to_string().starts_with("a shard has lost the history"), "{failure}");
    }
}
