//! Tells backups before a `quorate recover` from those after it.
//!
//! A recovery can lose writes that a backup has, and later timestamps can be lower than that of the backup. So only the id
//! of the last recovery says whether the changes of a cluster continue a backup.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use quorate_api::error::Result;
use quorate_api::wire::request::OverviewQuery;
use quorate_base::injected::is_injected;
use quorate_base::types::Timestamp;
use quorate_base::types::recovery::RECOVERY_SETTING;
use quorate_client::Admin;

/// The id of the last recovery of a cluster. The default is that of a cluster without one. Ids have no order.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Recovery(pub String);

impl Recovery {
    /// Asks placement, which has the id before a recovered shard answers. So if the answers before the survey and after the
    /// copy are equal, all that was read belongs to this recovery. Cancel-safe.
    pub async fn last(admin: &Admin, deadline: Option<Duration>) -> Result<Recovery> {
        let settings = admin.overview(OverviewQuery::default(), deadline).await?.settings;
        let found = settings.into_iter().find(|setting| setting.name == RECOVERY_SETTING);
        Ok(Recovery(found.map(|setting| setting.value).unwrap_or_default()))
    }

    /// Whether there was no recovery, or it began before a moment. If the time fell in the recovery and the moment exists
    /// twice, the later one is meant.
    pub fn is_before(&self, moment: Timestamp) -> bool {
        self.0.is_empty() || self.0.parse().is_ok_and(|began_ms: u64| began_ms < moment.wall_ms())
    }

    /// Whether there was certainly no recovery since a backup that has recorded this one, or has recorded none.
    pub fn continues(&self, recorded: Option<&Recovery>) -> bool {
        recorded.map_or(self.0.is_empty(), |recorded| recorded == self)
            || is_injected("backup-across-recovery")
    }
}
