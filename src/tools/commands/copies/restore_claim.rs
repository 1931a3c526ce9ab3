//! The part of `quorate restore` that keeps it at one moment, by the rules of [`crate::backup::unfinished`].

use std::sync::Mutex;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::OverviewQuery;
use quorate_base::env::sync::Locked;
use quorate_base::injected::is_injected;
use quorate_client::{Admin, Kv};

use crate::backup::catalog::time_of;
use crate::backup::chain::Chain;
use crate::backup::etcd::has_keys;
use crate::backup::store::Store;
use crate::backup::unfinished::UnfinishedRestore;
use crate::commands::admin::cluster::NODE_DEADLINE;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::copies::backup_common::SEVERAL_BACKUPS;
use crate::commands::copies::restore_args::RestoreArgs;

/// The kind of a failure whose cause is another run.
pub(super) const OTHER_RESTORE: &str = "OTHER_RESTORE";
/// A run begins a write only if it has checked its record within this time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// After this time, a rival that still runs has stopped, or has stored its first keys.
const RIVAL_WAIT: Duration = Duration::from_secs(3);

/// Opens the backups at the moment that the options name, or at the one that they have named in an interrupted run.
pub(super) async fn open(args: &RestoreArgs, context: &Context) -> Result<(Store, Chain), Failure> {
    let opened = args.backup.open(&args.place, args.wanted_keys(), context).await;
    // By now, a time ago can be after the newest backup, and the place can have backups of the target too.
    let is_useless =
        opened.as_ref().is_err_and(|failure| failure.kind != SEVERAL_BACKUPS) && !args.backup.is_relative();
    if is_useless || args.only_users || args.accept_mixed || is_injected("restore-chooses-again") {
        return opened;
    }

    let chosen = opened.as_ref().ok().map(|(_, chain)| chain);
    let Some(earlier) = interrupted_run(args, chosen, context).await else {
        return opened;
    };
    // If its backup is gone, the earlier run is refused as a rival.
    let Ok(continued) = args.backup.fixed_to(&earlier).open(&args.place, args.wanted_keys(), context).await
    else {
        return opened;
    };
    context.note(&format!("continuing an unfinished restore, as of {}", time_of(earlier.state.at)));
    Ok(continued)
}

/// An unfinished run with the same options. Also `None` without a cluster, which a dry run does not need.
async fn interrupted_run(
    args: &RestoreArgs,
    chosen: Option<&Chain>,
    context: &Context,
) -> Option<UnfinishedRestore> {
    let options = args.moving_options();
    if options.is_none() && chosen.is_some() {
        return None;
    }

    let deadline = context.global.timeout.unwrap_or(NODE_DEADLINE);
    let all = unfinished(&context.admin().ok()?, Some(deadline)).await.ok()?;
    let earlier = all.into_iter().find(|earlier| {
        let is_of_source = chosen.is_none_or(|chain| chain.last().manifest.cluster == earlier.state.source);
        let is_repeated = options.is_some()
            || (args.backup.moment() == Some(earlier.state.at) && args.scope() == earlier.scope);
        is_of_source && earlier.options == options && is_repeated
    })?;

    // Without keys to keep, the newest backup is the better one.
    let kv = context.separate_kv(0, deadline).ok()?;
    if !args.backup.is_relative() && !has_keys_of(&earlier, &kv).await.ok()? {
        return None;
    }
    Some(earlier)
}

pub(super) async fn unfinished(admin: &Admin, deadline: Option<Duration>) -> Result<Vec<UnfinishedRestore>> {
    Ok(UnfinishedRestore::all(&admin.overview(OverviewQuery::default(), deadline).await?.settings))
}

/// Fails if one of the `earlier` runs may have stored keys of another moment. Changes nothing.
pub(super) async fn check_rivals(
    own: &UnfinishedRestore,
    earlier: &[UnfinishedRestore],
    kv: &Kv,
) -> Result<(), Failure> {
    for rival in earlier.iter().filter(|earlier| earlier.is_rival_of(own)) {
        if has_keys_of(rival, kv).await? {
            return Err(would_mix(own, rival));
        }
    }
    Ok(())
}

async fn has_keys_of(restore: &UnfinishedRestore, kv: &Kv) -> Result<bool> {
    for range in &restore.keys {
        if has_keys(kv, range.clone()).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// The record of this run in the cluster.
pub(super) struct Claim<'a> {
    pub(super) own: UnfinishedRestore,
    admin: &'a Admin,
    /// When the last successful check has begun.
    checked: Mutex<Instant>,
}

impl<'a> Claim<'a> {
    /// Records a run before its first change. `earlier` are the records that were read before. `recheck` must fail if a restore has
    /// finished meanwhile. `None`: the cluster cannot record it.
    pub(super) async fn take(
        own: UnfinishedRestore,
        earlier: &[UnfinishedRestore],
        args: &RestoreArgs,
        recheck: impl Future<Output = Result<(), Failure>>,
        kv: &Kv,
        admin: &'a Admin,
    ) -> Result<Option<Claim<'a>>, Failure> {
        match admin.arrange(own.addition(), None).await {
            // Nodes before 0.11.0.
            Err(Error::Invalid { .. }) => return Ok(None),
            added => added?,
        }

        let claim = Claim { own, admin, checked: Mutex::new(Instant::now()) };
        let admitted = async {
            claim.check_beside(earlier, args.accept_mixed, kv).await?;
            recheck.await
        };
        if let Err(refusal) = admitted.await {
            // If that fails too, the record is like that of a killed run.
            let _ = admin.arrange(claim.own.removal(), None).await;
            return Err(refusal);
        }

        for replaced in earlier.iter().filter(|it| it.is_rival_of(&claim.own) || claim.own.completes(it)) {
            admin.arrange(replaced.removal(), None).await?;
        }
        Ok(Some(claim))
    }

    /// Fails if a rival has begun since the `earlier` records were read, or if one of those has stored keys since.
    async fn check_beside(
        &self,
        earlier: &[UnfinishedRestore],
        accepts_mixed: bool,
        kv: &Kv,
    ) -> Result<(), Failure> {
        let mut present = unfinished(self.admin, None).await?;
        present.retain(|other| !earlier.contains(other));
        self.check_among(&present).map_err(Failure::without_effect)?;

        if !accepts_mixed && earlier.iter().any(|earlier| earlier.is_rival_of(&self.own)) {
            sleep(RIVAL_WAIT).await;
            check_rivals(&self.own, earlier, kv).await?;
        }
        Ok(())
    }

    /// Like [`Claim::check`], unless that has just succeeded.
    pub(super) async fn maybe_check(&self) -> Result<(), Failure> {
        let is_due = self.checked.locked().elapsed() >= CHECK_INTERVAL;
        if is_due { self.check().await } else { Ok(()) }
    }

    /// Fails if this run must change nothing more.
    pub(super) async fn check(&self) -> Result<(), Failure> {
        let began = Instant::now();
        let present = unfinished(self.admin, None).await?;
        if self.checked.locked().elapsed() >= RIVAL_WAIT {
            self.check_among(&present).map_err(with_late_writes)?;
        } else {
            self.check_among(&present)?;
        }

        *self.checked.locked() = began;
        Ok(())
    }

    fn check_among(&self, present: &[UnfinishedRestore]) -> Result<(), Failure> {
        let reason = if let Some(rival) = present.iter().find(|other| other.is_rival_of(&self.own)) {
            format!("another restore of these keys has begun, as of {}", time_of(rival.state.at))
        } else if !present.contains(&self.own) {
            "another restore has taken over these keys".to_owned()
        } else {
            return Ok(());
        };
        Err(Failure::error(format!("{reason}, so this one has stopped")).with_kind(OTHER_RESTORE))
    }
}

/// For a run that has not checked its record for longer than a rival waits.
fn with_late_writes(failure: Failure) -> Failure {
    let advice = "it was paused or slow, and may have stored keys since; if the other restore has another moment, delete the keys \
                  and repeat that one with --again";
    Failure { message: failure.message.map(|message| format!("{message}; {advice}")), ..failure }
}

fn would_mix(own: &UnfinishedRestore, rival: &UnfinishedRestore) -> Failure {
    let refusal = format!(
        "a restore of these keys as of {} is unfinished, and this one would mix them with those as of {}; nothing was changed\n\
         to finish that restore, use {}\n\
         for another moment, first delete its keys or start a new cluster; to keep the keys that exist, add --accept-mixed",
        time_of(rival.state.at),
        time_of(own.state.at),
        rival.finishing_options(),
    );
    Failure::bad_input(refusal).with_kind(OTHER_RESTORE)
}
