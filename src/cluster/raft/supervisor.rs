//! Publishes the leader of a group, and reopens the group when openraft fails.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::metrics::RaftServerMetrics;
use tokio::time::Instant;
use tracing::{error, info, warn};

use quorate_api::error::Result;
use quorate_base::env::sync::Locked;
use quorate_base::telemetry::metrics;

use crate::raft::config::{Metrics, TypeConfig};
use crate::raft::group::{Group, Inner, Instance, Leadership, locate_in, start};

/// How often a group is reopened within [`REOPEN_WINDOW`] before it is marked as failed.
const REOPENS_MAX: usize = 3;
const REOPEN_WINDOW: Duration = Duration::from_secs(600);

impl Group {
    /// How long ago recent elections have replaced this replica as the leader. Transfers do not count.
    pub fn deposition_ages(&self) -> Vec<Duration> {
        self.inner.depositions.locked().ages(self.inner.opened.elapsed())
    }
}

impl Inner {
    /// The term and its leader.
    fn leadership_in(&self, now: &Metrics) -> Result<(u64, Leadership), Fatal<TypeConfig>> {
        now.running_state.clone()?;
        let term = now.current_term;
        let leads = now.state == openraft::ServerState::Leader && now.current_leader == Some(self.replica);
        let leadership = match leads {
            true => Leadership::Leading { term },
            false => Leadership::Following { leader: now.current_leader.and_then(|id| locate_in(now, id)) },
        };
        Ok((term, leadership))
    }

    /// Follows openraft's state and reopens the group when openraft fails.
    pub(super) async fn supervise(self: Arc<Self>) {
        let mut reopened: Vec<Instant> = Vec::new();
        loop {
            let why = self.follow().await;
            self.leadership.send_replace(Leadership::Following { leader: None });
            self.leave_lists();
            reopened.retain(|at| at.elapsed() < REOPEN_WINDOW);
            if reopened.len() >= REOPENS_MAX {
                error!(group = %self.group, replica = %self.replica, %why, "group failed too often; closed");
                self.leadership.send_replace(Leadership::Failed);
                return;
            }
            reopened.push(Instant::now());
            warn!(group = %self.group, replica = %self.replica, %why, "group failed; reopening");
            if let Err(error) = self.reopen().await {
                error!(group = %self.group, replica = %self.replica, %error, "reopening failed; closed");
                self.leadership.send_replace(Leadership::Failed);
                return;
            }
        }
    }

    /// Publishes the leader until openraft fails; returns the reason.
    async fn follow(&self) -> String {
        let (mut role, mut metrics) = (self.raft().server_metrics(), self.raft().metrics());
        loop {
            let announced = role.borrow_and_update().clone();
            let (seen, has_role) = {
                let now = metrics.borrow_and_update();
                (self.leadership_in(&now), has_role(&now, &announced))
            };
            let (term, leadership) = match seen {
                Ok(seen) => seen,
                Err(fatal) => return fatal.to_string(),
            };
            let before = *self.leadership.borrow();
            let has_changed = self.leadership.send_if_modified(|known| {
                let changed = *known != leadership;
                *known = leadership;
                changed
            });
            if has_changed {
                self.leave_lists();
                self.hosted.last_change.record();
                metrics::leader_changed();
                info!(group = %self.group, replica = %self.replica, term, %leadership, "leadership changed");
            }
            if has_changed && matches!(before, Leadership::Leading { term } if !self.is_transferring(term)) {
                self.depositions.locked().record(self.opened.elapsed());
            }
            if has_changed && matches!(leadership, Leadership::Leading { .. }) {
                // A new leader may serve reads once a majority has answered. This fails only when the core
                // ends, which the loop detects below.
                let _ = self.raft().trigger().heartbeat().await;
            }
            // The metrics change at each step of the core. The role changes less often, and is published just before them.
            let changed = if has_role { role.changed().await } else { metrics.changed().await };
            if changed.is_err() {
                let fatal = metrics.borrow_watched().running_state.clone().err();
                return fatal.map_or("openraft's core ended".to_string(), |fatal| fatal.to_string());
            }
        }
    }

    async fn reopen(&self) -> Result<()> {
        let old = self.raft();
        // This ends the apply task, which holds the state machine until its last work is done.
        let _ = old.shutdown().await;
        self.store.log().drained().await;
        let raft = start(
            self.replica,
            &self.config,
            !self.refuses_leadership(),
            &self.network,
            &self.store,
            &self.hosted,
        )
        .await?;
        *self.instance.write().expect("nothing panics under this lock") = Instance::new(raft);
        // The replica may have been told to refuse leadership while the new instance was starting.
        if self.refuses_leadership() {
            self.stop_elections();
        }
        Ok(())
    }
}

fn has_role(now: &Metrics, role: &RaftServerMetrics<TypeConfig>) -> bool {
    (now.vote, now.state, now.current_leader) == (role.vote, role.state, role.current_leader)
        && now.membership_config == role.membership_config
}
