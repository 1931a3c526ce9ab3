//! Updates the metrics that describe the state of a node.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::interval;
use tokio_util::sync::CancellationToken;

use quorate_base::env::tasks::{TaskResult, TaskSet};
use quorate_base::telemetry::metrics;
use quorate_base::types::log::RaftRole;
use quorate_cluster::node::members::access::Access;
use quorate_cluster::node::replicas::boot::Stores;
use quorate_cluster::node::replicas::registry::Registry;
use quorate_cluster::raft;

use crate::host_cell::HostCell;

const METRICS_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn push_metrics(node: HostCell, stores: &Stores, tasks: &mut TaskSet) {
    let registry = Arc::clone(&stores.registry);
    let checkpoints = stores.checkpoints.clone();
    tasks.spawn("watch", move |stop: CancellationToken| async move {
        let mut ticks = interval(METRICS_INTERVAL);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            metrics::checkpoint_age(checkpoints.age());
            push_group_metrics(&registry);
            if let Ok(host) = node.get() {
                metrics::memory_budgets(&host.report_budgets(), host.admission.budgets.readers.closed());
            }
            metrics::upkeep();
        }
        TaskResult::Ok(())
    });
}

pub(crate) fn push_token_metrics(access: Arc<Access>, tasks: &mut TaskSet) {
    tasks.spawn("tokens", move |stop: CancellationToken| async move {
        let mut ticks = interval(METRICS_INTERVAL);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            metrics::token_renewals_due(access.expiring_tokens().len());
        }
        TaskResult::Ok(())
    });
}

fn push_group_metrics(registry: &Registry) {
    let groups = registry.groups();
    // A leader that sleeps has no lag, and neither have its followers.
    let (asleep, awake): (Vec<_>, Vec<_>) = groups.iter().partition(|group| group.is_asleep());
    let lags = awake.iter().filter(|group| group.leading().is_ok()).flat_map(|group| group.progress().lags);
    let lags = lags.filter(|(replica, _)| !replica.is_read_replica());
    metrics::replication_lag(lags.map(|(_, entries)| entries).max().unwrap_or(0));
    let views: Vec<_> = awake.into_iter().map(raft::Group::view).collect();
    let count = |role: RaftRole| views.iter().filter(|view| view.role == role).count();
    metrics::groups(groups.len(), asleep.len() + count(RaftRole::Leader), count(RaftRole::Failed));
    let lag = views.iter().map(|view| view.last_index.saturating_sub(view.applied_index)).max();
    metrics::apply_lag(lag.unwrap_or(0));
}
