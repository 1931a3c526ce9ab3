//! Keeps the addresses of the members up to date, also while a client sends nothing. Over time, new nodes can replace all
//! nodes that it was given.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use quorate_api::wire::request::{AdminRequest, NodeStatus, StatusQuery};
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::spawn;

use super::Sender;

const INTERVAL_MIN: Duration = Duration::from_secs(10);
const INTERVAL_MAX: Duration = Duration::from_secs(60);
/// A status lists all replicas of its node. With many of them it costs more, and replacing the node takes longer.
const INTERVAL_PER_REPLICA: Duration = Duration::from_millis(100);

/// The task that asks for the members. It ends with the last clone of its sender.
pub(super) struct MemberFollower(JoinHandle<()>);

impl Drop for MemberFollower {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Sender {
    /// Begins with the members that another sender has learned. For commands. Any release can change it.
    #[doc(hidden)]
    pub fn adopt_members(&self, other: &Sender) {
        let known = other.routes.locked().clone();
        self.with_routes(|routes| routes.adopt_members(&known));
    }

    /// Starts the task at the first call.
    pub(super) fn follow_members(&self) {
        self.member_follower.get_or_init(|| {
            // The task must not keep itself alive.
            let sender = Sender { member_follower: Arc::default(), only_cluster: None, ..self.clone() };
            MemberFollower(spawn(sender.learn_members_repeatedly()))
        });
    }

    async fn learn_members_repeatedly(self) {
        let mut interval = INTERVAL_MIN;
        let mut turn = 0;
        loop {
            sleep(interval).await;
            // Also without requests, since the given addresses may lead to another cluster by now.
            let preferred = self.with_routes(|routes| routes.preferred_endpoints());
            join_all(preferred.into_iter().map(|endpoint| self.clone().return_if_ready(endpoint))).await;

            let replicas = self.learn_members().await.map_or(0, |status| status.groups.len());
            self.maybe_look_for_source().await;
            self.look_for_promoted_standby(turn).await;
            turn += 1;
            interval = (INTERVAL_PER_REPLICA * replicas as u32).clamp(INTERVAL_MIN, INTERVAL_MAX);
        }
    }

    /// Asks the entry node, or else a ready node of its cluster. Others may be cut off.
    async fn learn_members(&self) -> Option<NodeStatus> {
        let entry = self.with_routes(|routes| routes.entry());
        let answer =
            self.ask(&entry, AdminRequest::status(StatusQuery::default()), self.options.attempt).await;

        let end = Instant::now() + self.options.attempt;
        match answer {
            Ok(status) if status.ready && self.maybe_follow(&entry, status.cluster, end).await => {
                Some(*status)
            }
            Ok(_) | Err(_) => self.search(&entry).await?.status,
        }
    }
}
