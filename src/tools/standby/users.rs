//! Copies the users and roles of the source. This runs beside the rounds, since a round can take hours.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use quorate_api::error::{Error, Result};
use quorate_base::types::request::Operation;
use quorate_base::types::standby::{OWNER_KEY, USERS_KEY};
use quorate_base::types::{Key, Timestamp};
use quorate_client::kv::ReadOptions;

use crate::standby::run::source_loss;
use crate::standby::source::Source;
use crate::standby::target::{Stored, Target, write};
use crate::user_copy::driver;
use crate::user_copy::outcome::{Mode, Names};

/// From the start of one comparison to the start of the next.
pub const COMPARISON_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The value of [`USERS_KEY`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct UsersRecord {
    /// What a run may delete. A name is added before its user or role is created, and removed after that is deleted.
    copied: Names,
    /// When the last successful comparison began, by the clock of the standby.
    pub compared_at: Option<Timestamp>,
    /// The number of a change of users and roles in the source up to which that comparison has copied all.
    source_change: Option<u64>,
}

impl UsersRecord {
    pub async fn read(target: &Target) -> Result<UsersRecord> {
        let Some(found) = target.kv.get(USERS_KEY, ReadOptions::default()).await?.found else {
            return Ok(UsersRecord::default());
        };
        serde_json::from_slice(&found.value).map_err(|error| {
            Error::invalid("standby", format!("the key {} is damaged: {error}", USERS_KEY.escape_ascii()))
        })
    }

    /// Like [`UsersRecord::read`], but if users are copied, waits a while for a comparison that begins after this call.
    pub async fn read_next(target: &Target) -> Result<UsersRecord> {
        let now = clock_of(target).await?;
        UsersRecord::read_when(target, |record| record.compared_at.is_none_or(|at| at > now)).await
    }

    /// Waits a while until a change of the source has been copied, and returns whether it has.
    pub async fn wait_for_change(target: &Target, change: u64) -> Result<bool> {
        let has_change = |record: &UsersRecord| record.source_change >= Some(change);
        // A promotion deletes the record.
        let has_ended = |record: &UsersRecord| has_change(record) || record.compared_at.is_none();
        Ok(has_change(&UsersRecord::read_when(target, has_ended).await?))
    }

    /// Returns the first record that is as wanted, or the last one after the time of two comparisons.
    async fn read_when(target: &Target, is_wanted: impl Fn(&UsersRecord) -> bool) -> Result<UsersRecord> {
        let end = Instant::now() + 2 * COMPARISON_INTERVAL;
        loop {
            let record = UsersRecord::read(target).await?;
            if is_wanted(&record) || Instant::now() >= end {
                return Ok(record);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

/// The part of a run that copies users.
pub struct UserCopier {
    source: Source,
    target: Target,
}

impl UserCopier {
    pub fn new(source: &Source, target: &Target) -> UserCopier {
        UserCopier { source: source.sibling(), target: target.sibling() }
    }

    /// Checks that a first copy is possible. Changes nothing.
    pub async fn check(&self) -> Result<()> {
        let own = driver::read_target(&self.target.admin).await?;
        let mode = Mode::Standby { copied: &Names::default(), caller: own.caller.as_ref() };
        driver::plan(&self.source.users().await?, &own.table, mode).map(drop)
    }

    /// Copies what has changed, and returns the differences that remain. Cancel-safe: the next call continues.
    pub async fn compare(&self) -> Result<Vec<String>> {
        let began = clock_of(&self.target).await?;
        let source_change = Some(self.source.users_change().await?);
        let source = self.source.users().await?;
        self.check_recovery().await?;

        let before = UsersRecord::read(&self.target).await?;
        let own = driver::read_target(&self.target.admin).await?;
        let mode = Mode::Standby { copied: &before.copied, caller: own.caller.as_ref() };
        let outcome = driver::plan(&source, &own.table, mode)?;

        let mut during = before.clone();
        during.copied.users.extend(outcome.copied.users.clone());
        during.copied.roles.extend(outcome.copied.roles.clone());
        if during.copied != before.copied {
            self.save(&during).await?;
        }

        driver::copy(&source, &self.target.admin, mode, async || self.check_owner().await.map(drop)).await?;
        let problems = outcome.problems();
        self.save(&UsersRecord { copied: outcome.copied, compared_at: Some(began), source_change }).await?;
        Ok(problems)
    }

    /// Waits until all nodes of the standby enforce the users.
    pub async fn wait_until_in_force(&self) -> Result<()> {
        driver::wait_until_in_force(&self.target.admin).await
    }

    /// A recovery of the source can bring deleted users back, so an administrator must accept it first.
    async fn check_recovery(&self) -> Result<()> {
        let progress = self.check_owner().await?.progress.unwrap_or_default();
        if progress.complete == Timestamp::ZERO {
            return Ok(());
        }

        let (recovery, timeline) = tokio::try_join!(self.source.recovery(), self.source.timeline())?;
        if source_loss(&progress, recovery.as_deref(), timeline.as_ref()).is_some() {
            return Err(Error::unavailable("the source", "it was recovered, or put back to a snapshot"));
        }
        Ok(())
    }

    /// Changes of users have no conditions on keys. So a run that is paused after this check can still make one change.
    async fn check_owner(&self) -> Result<Stored> {
        let stored = self.target.stored().await?;
        if stored.owner != self.target.id {
            return Err(Error::unavailable("the standby", "another process has claimed it"));
        }
        Ok(stored)
    }

    async fn save(&self, record: &UsersRecord) -> Result<()> {
        let guard = (OWNER_KEY, self.check_owner().await?.claimed);
        let value = serde_json::to_vec(record).expect("it has only text and numbers").into();
        write(&self.target.kv, (guard, vec![Operation::Put { key: USERS_KEY, value }])).await.map(drop)
    }
}

async fn clock_of(target: &Target) -> Result<Timestamp> {
    Ok(Timestamp::from_wall(target.admin.reach_timestamp(Key::new(), Timestamp::ZERO, None).await?.clock_ms))
}
