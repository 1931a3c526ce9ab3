//! A planned promotion: closes the source, lets the standby catch up, and promotes it.
//!
//! **After a switch has succeeded, the source is closed and the standby has all its writes**, whichever other commands ran at
//! once or were killed. The [`ClosureStage`] in the source decides that. `Promoting` is recorded after the standby has caught up, and
//! before it is claimed. Until then, any command may open the source, and this one fails. From then on, only `reopen --force` may.
//!
//! All state is in the two clusters, so a repetition continues at the recorded stage.

use std::time::Duration;

use quorate_api::error::Error;
use quorate_api::standby_record::{Closure, ClosureStage, Progress};
use quorate_base::types::{ClusterId, KeyRange};
use quorate_client::Snapshots;

use crate::backup::beginning::{CLOCK_WAIT_MAX, lead_of};
use crate::standby::closing::{Closer, ClosureState, state_of};
use crate::standby::promote::{self, Promoted};
use crate::standby::target::Target;
use crate::standby::users::UsersRecord;

/// How far the timestamps of the source may be ahead of the standby's. The promotion waits for a little more, since it measures again.
const LEAD_MAX: Duration = CLOCK_WAIT_MAX.saturating_sub(Duration::from_secs(15));

/// The refusal of a planned promotion without progress.
pub const COPYING_STOPPED: &str = "the copying has stopped, so writes could be lost; check `standby run`";
const OPENED: &str = "another command has opened the source";

/// One run of a planned promotion.
pub struct Switch<'a> {
    pub source: Closer,
    pub target: &'a mut Target,
    /// The id of the cluster of `target`.
    pub standby: ClusterId,
    /// The copying counts as stopped after this time without progress, and a node of the source as silent.
    pub patience: Duration,
}

/// Why a switch has ended early, and how it has left the source.
#[derive(Debug)]
pub struct SwitchError {
    pub cause: Cause,
    pub source: SourceAfter,
}

#[derive(Debug)]
pub enum Cause {
    /// A promotion would lose something, for this reason.
    Refused(String),
    Failed(Error),
}

/// The state of the source after a [`SwitchError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SourceAfter {
    /// This run has changed neither cluster.
    Unchanged,
    Open,
    MaybeClosed,
    /// At the stage `Promoting` or later.
    Closed,
    /// A repetition would not help, and the cause says how both clusters are.
    Explained,
}

impl From<Error> for Cause {
    fn from(error: Error) -> Cause {
        Cause::Failed(error)
    }
}

impl SourceAfter {
    fn after(self, cause: impl Into<Cause>) -> SwitchError {
        SwitchError { cause: cause.into(), source: self }
    }
}

impl Switch<'_> {
    /// Can be repeated, also at the same time, and dropped at any await.
    pub async fn run(self) -> Result<Promoted, SwitchError> {
        let state = self.prepare().await.map_err(|cause| SourceAfter::Unchanged.after(cause))?;

        let own = self.source.new_closure(self.standby.to_string());
        let closure = self.close(state, &own).await?;
        if closure.stage == ClosureStage::Closed
            && let Err(cause) = self.catch_up_finally(&closure).await
        {
            self.give_up(cause, &closure, closure.id == own.id).await?;
        }

        self.finish(&closure).await
    }

    /// Refuses what would fail later, and lets the standby come close, so that clients wait only for the last rounds.
    async fn prepare(&self) -> Result<ClosureState, Cause> {
        let has_caught_up = promote::catch_up(self.target, self.patience).await?;
        // In this order: a switch records its stage before it promotes.
        let progress = promote::status(self.target).await?.0;
        let state = self.source.read().await?;

        check_pair(&progress, state.closure.as_ref(), self.standby).map_err(Cause::Refused)?;
        if progress.is_promoted {
            return Ok(state);
        }
        if !has_caught_up {
            return Err(Cause::Refused(COPYING_STOPPED.to_owned()));
        }

        if state.closure.as_ref().is_none_or(|closure| closure.stage == ClosureStage::Closed) {
            self.source.check_nodes(self.patience).await?;
            self.check_clocks(&progress).await?;
            self.wait_for_users().await?;
        }
        Ok(state)
    }

    /// Returns the closure of this run, or that of another switch to the same standby.
    async fn close(&self, mut state: ClosureState, own: &Closure) -> Result<Closure, SwitchError> {
        if state.closure.is_none() {
            let replaced = self.source.replace(&state, Some(own)).await;
            state = replaced.map_err(|error| SourceAfter::MaybeClosed.after(error))?;
        }

        let closure =
            state.closure.ok_or_else(|| SourceAfter::Open.after(Cause::Refused(OPENED.to_owned())))?;
        check_standby(&closure, self.standby)
            .map_err(|reason| SourceAfter::Unchanged.after(Cause::Refused(reason)))?;
        Ok(closure)
    }

    /// Returns when the standby has all writes and users of the closed source, and the source has recorded that.
    async fn catch_up_finally(&self, closure: &Closure) -> Result<(), Cause> {
        self.source.wait_until_confirmed(closure, self.patience).await?;

        let has_caught_up = promote::catch_up(self.target, self.patience).await?;
        let progress = promote::status(self.target).await?.0;
        check_pair(&progress, Some(closure), self.standby).map_err(Cause::Refused)?;
        if !has_caught_up {
            return Err(Cause::Refused(COPYING_STOPPED.to_owned()));
        }
        self.check_clocks(&progress).await?;
        self.wait_for_users().await?;

        let advanced = self.source.advance(closure, ClosureStage::Promoting).await?;
        advanced.map(drop).ok_or_else(|| Cause::Refused(OPENED.to_owned()))
    }

    /// Opens the source if this run has closed it. Succeeds if the closure is beyond its first stage, so that the switch must go on.
    async fn give_up(&self, cause: Cause, closure: &Closure, is_own: bool) -> Result<(), SwitchError> {
        let present = if is_own {
            self.source.open(closure, ClosureStage::Closed).await
        } else {
            self.source.advance(closure, ClosureStage::Closed).await
        };

        match present {
            Ok(Some(present)) if present.stage > ClosureStage::Closed => Ok(()),
            Ok(None) if is_own => Err(SourceAfter::Open.after(cause)),
            Ok(None) => Err(SourceAfter::Open.after(Cause::Refused(OPENED.to_owned()))),
            Ok(Some(_)) | Err(_) => Err(SourceAfter::MaybeClosed.after(cause)),
        }
    }

    /// Promotes the standby of a closure that is beyond its first stage.
    async fn finish(self, closure: &Closure) -> Result<Promoted, SwitchError> {
        let unfinished = |error| SourceAfter::Closed.after(error);
        let explained = |reason: &str| SourceAfter::Explained.after(Cause::Refused(reason.to_owned()));

        let promoted = promote::promote(self.target, false).await.map_err(unfinished)?;
        if promoted.progress.is_drill {
            return Err(explained(
                "a drill has promoted the standby meanwhile, so clients do not follow it; the source is closed, and \
                 `quorate standby reopen --force` opens it",
            ));
        }

        match self.source.advance(closure, ClosureStage::Promoted).await.map_err(unfinished)? {
            Some(_) => Ok(promoted),
            None => Err(explained(
                "the standby is promoted, but `quorate standby reopen --force` has opened the source; both accept writes",
            )),
        }
    }

    async fn check_clocks(&self, progress: &Progress) -> Result<(), Cause> {
        let snapshots = Snapshots::new(self.target.kv.clone(), self.target.admin.clone());
        let lead = lead_of(progress.newest(), snapshots.survey(&KeyRange::ALL).await?.at);
        if lead <= LEAD_MAX {
            return Ok(());
        }

        Err(Cause::Refused(format!(
            "the timestamps of the source are {} s ahead of the standby's clock, so versions would fall and writes could be \
             applied twice; at most {} s are waited for; correct the clocks",
            lead.as_secs(),
            LEAD_MAX.as_secs()
        )))
    }

    /// Returns when the standby has the present users of the source, if users are copied.
    async fn wait_for_users(&self) -> Result<(), Cause> {
        if UsersRecord::read(self.target).await?.compared_at.is_none()
            || UsersRecord::wait_for_change(self.target, self.source.users_change().await?).await?
        {
            return Ok(());
        }
        let reason = "the last change of the source's users is not copied; check that `standby run` has --users, and this release";
        Err(Cause::Refused(reason.to_owned()))
    }
}

/// Fails if the source belongs to another standby, or if the standby was promoted without all writes.
fn check_pair(progress: &Progress, closure: Option<&Closure>, standby: ClusterId) -> Result<(), String> {
    closure.map_or(Ok(()), |closure| check_standby(closure, standby))?;

    let has_caught_up = closure.is_some_and(|closure| closure.stage > ClosureStage::Closed);
    if progress.is_drill {
        Err("a drill has promoted the standby, so it lacks the later writes of the source; create a new standby".to_owned())
    } else if progress.is_promoted && !has_caught_up {
        let reason = "the standby was promoted before, and the source was not closed then or has been opened since; so the standby \
                      can lack writes of the source; use one of the clusters, and make the other its standby";
        Err(reason.to_owned())
    } else {
        Ok(())
    }
}

fn check_standby(closure: &Closure, standby: ClusterId) -> Result<(), String> {
    if closure.standby == standby.to_string() {
        return Ok(());
    }
    Err(format!("the source is {}", state_of(closure)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_promoted_standby_counts_only_if_its_source_has_recorded_that_it_caught_up() {
        let standby = ClusterId([2; 16]);
        let promoted = Progress { is_promoted: true, ..Progress::default() };
        let drill = Progress { is_drill: true, ..promoted.clone() };
        let refusal = |progress: &Progress, stage: Option<ClosureStage>, of: ClusterId| {
            let closure = stage.map(|stage| Closure { standby: of.to_string(), id: "1".to_owned(), stage });
            check_pair(progress, closure.as_ref(), standby).err().unwrap_or_default()
        };

        assert_eq!(refusal(&Progress::default(), None, standby), "");
        assert_eq!(refusal(&promoted, Some(ClosureStage::Promoting), standby), "");
        assert!(refusal(&promoted, None, standby).contains("can lack writes"));
        assert!(refusal(&promoted, Some(ClosureStage::Closed), standby).contains("can lack writes"));
        assert!(refusal(&drill, Some(ClosureStage::Promoting), standby).contains("a drill"));
        assert!(
            refusal(&promoted, Some(ClosureStage::Promoted), ClusterId([3; 16]))
                .contains("the source is closed")
        );
    }
}
