//! Refuses positions from before the history of a shard began.
//!
//! Clients keep timestamps: where a watch or a scan continues, and in the ids of writes that they repeat. A cluster that replaces
//! another one cannot tell what happened there. So the history of a shard begins with its cluster, and again with each restore,
//! promotion or recovery. Reads and watches are checked here, and request ids in `proposer.rs`.
//!
//! The beginning is the ceiling in the shard's row, which the header of any entry can raise. Replicas of all releases apply that
//! alike. **So `apply` must not depend on the beginning**, and no feature level is needed. The floors stay where they are, and
//! with them the versions that a running backup or an undecided write needs.

use quorate_api::error::{Error, Result};
use quorate_base::injected::is_injected;
use quorate_base::types::Timestamp;
use quorate_base::types::shard::ShardDescriptor;
use quorate_storage::shard::command::Body;

use crate::node::replicas::replica::Replica;

/// The events at which a history begins, for errors.
const CAUSES: &str = "when the cluster was created, restored, promoted or recovered";

impl Replica {
    /// Lets the history begin at a timestamp, if this replica is the leader. Cancel-safe.
    pub async fn begin_history(&self, at: Timestamp) -> Result<ShardDescriptor> {
        // Request ids have whole milliseconds, and one with the present time must pass.
        let at = Timestamp::from_wall(at.plus(0xffff).wall_ms());
        let planned = self.raise_to(at, true).await?.shard.epoch;
        self.commit(planned, Body::Writes(Vec::new()), at).await?;

        // A frozen shard ignores the entry.
        let row = self.reader().row();
        if row.beginning() < at || row.frozen().is_some() {
            return Err(Error::unavailable(self.group().id(), "its range or its leader has changed"));
        }
        Ok(row.descriptor.clone())
    }

    /// Fails for a read at a timestamp before the beginning.
    pub(super) fn check_begun(&self, as_of: Option<Timestamp>) -> Result<()> {
        let Some(as_of) = as_of else { return Ok(()) };
        let beginning = self.reader().row().beginning_of_reads();
        if !is_before(as_of, beginning) {
            return Ok(());
        }

        let reason = format!(
            "there are no versions at {}; the oldest readable moment is {}, {CAUSES}",
            as_of.date(),
            beginning.date()
        );
        Err(Error::invalid("as_of", reason))
    }

    /// Fails for a watch that continues before the beginning.
    pub(super) fn check_watch_begun(&self, after: Timestamp) -> Result<()> {
        let beginning = self.reader().row().beginning();
        if !is_before(after, beginning) {
            return Ok(());
        }

        let reason = format!(
            "the changes after {} are not known before {}, {CAUSES}; begin with the current keys",
            after.0,
            beginning.date()
        );
        Err(Error::invalid("after", reason))
    }
}

/// `ZERO` is the position in a shard without entries. It had no keys then, in any cluster.
fn is_before(position: Timestamp, beginning: Timestamp) -> bool {
    position != Timestamp::ZERO && position < beginning && !is_injected("position-before-beginning")
}
