//! Notices that the standby itself was recovered. Any of its shards can then lack writes of rounds that have ended.

use std::time::Duration;

use quorate_api::error::Result;
use quorate_base::types::Timestamp;
use quorate_base::types::recovery::RECOVERY_SETTING;

use crate::standby::target::{Target, settings};

/// The copying continues while the placement of the standby is down. A recovery needs placement, so the next round asks again.
const ANSWER_MAX: Duration = Duration::from_millis(500);
/// Older than all history and all versions of the source, so that a round stores every key. With `ZERO`, the standby could not be
/// promoted until that round has ended.
const LONG_AGO: Timestamp = Timestamp(1);

/// Lets the next round copy all keys again after a recovery.
pub(super) async fn check(target: &mut Target) -> Result<()> {
    let Ok(mut settings) = settings(&target.admin, Some(ANSWER_MAX)).await else {
        return Ok(());
    };
    let recovery = settings.remove(RECOVERY_SETTING);
    if target.progress.own_recovery == recovery {
        return Ok(());
    }

    target.progress.own_recovery = recovery;
    target.progress.complete = target.progress.complete.min(LONG_AGO);
    target.progress.has_later = true;
    target.progress.whole_at = None;
    target.save().await
}
