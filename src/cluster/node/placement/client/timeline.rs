//! Adds marks to the [`Timeline`] of the cluster, on placement's leader.

use quorate_api::error::{Error, Result};
use quorate_base::env::rng::Randomness;
use quorate_base::types::timeline::{TIMELINE_SETTING, Timeline};

use crate::node::placement::client::PlacementClient;
use crate::placement::PlacementCommand;

impl PlacementClient {
    /// The timeline, with a new mark unless this is a dry run. A dropped call may have added the mark.
    pub(super) async fn mark_timeline_here(&self, dry_run: bool) -> Result<Timeline> {
        // One at a time, and in the term of the read, or a mark could be overwritten.
        let mut process = self.shared.marking_process.lock().await;
        let (term, state) = self.led().await?;
        let stored = state.settings().get(TIMELINE_SETTING).map_or("", String::as_str);
        let mut timeline: Timeline = stored.parse().map_err(Error::Internal)?;
        if dry_run {
            return Ok(timeline);
        }

        timeline.mark(*process.get_or_insert_with(|| Randomness.number()));
        let name = TIMELINE_SETTING.to_owned();
        let value = Some(timeline.to_string());
        self.propose_in(term, PlacementCommand::SetSetting { name, value }).await?;
        Ok(timeline)
    }
}
