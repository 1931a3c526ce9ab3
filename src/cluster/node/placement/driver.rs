//! Runs placement on the node that leads the placement group: once a second it records the changes that
//! `placement/round.rs` decides, one after the other.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error};

use quorate_api::error::{Error, Result};
use quorate_base::env::tasks::{TaskResult, offload};
use quorate_base::telemetry::metrics;
use quorate_base::types::placement::PlacementAnswer;

use crate::node::placement::client::PlacementClient;
use crate::node::placement::observed::ObservedCluster;

/// How often placement plans changes.
const ROUND_INTERVAL: Duration = Duration::from_secs(1);

/// Plans and records changes until `stop`. Does nothing on nodes that do not lead the placement group.
pub async fn drive(
    observed: ObservedCluster,
    placement: PlacementClient,
    stop: CancellationToken,
) -> TaskResult {
    let mut ticks = interval(ROUND_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        // Both are cancel-safe: a tick or notification that is not received stays.
        let due = async {
            tokio::select! {
                biased;
                () = observed.wake() => {}
                _ = ticks.tick() => {}
            }
        };
        if stop.run_until_cancelled(due).await.is_none() {
            return Ok(());
        }
        let Some(round) = stop.run_until_cancelled(one_round(&observed, &placement)).await else {
            return Ok(());
        };
        match round {
            Err(error @ Error::Internal(_)) => {
                error!(%error, "scheduling round failed");
            }
            Err(error) => debug!(%error, "scheduling round failed"),
            Ok(()) => {}
        }
    }
}

async fn one_round(observed: &ObservedCluster, placement: &PlacementClient) -> Result<()> {
    let Ok((term, state)) = placement.led().await else {
        // Only the leader has current numbers.
        metrics::cluster_shortage(0, 0);
        metrics::read_replicas(0, 0);
        return Ok(());
    };
    let (descriptor, report) = placement.own_group()?;
    observed.record_placement_group(term, descriptor, report);
    // A panic in planning must not end this node, and then each node that becomes leader: keys are served
    // without placement. Planning changes nothing but the observed state, which the next round corrects.
    let planner = observed.clone();
    let changes = offload(move || catch_unwind(AssertUnwindSafe(|| planner.changes(term, &state)))).await;
    let changes = changes.map_err(|_| Error::Internal("placement planning has panicked".to_owned()))?;
    for change in changes {
        match placement.propose_here(change.command).await? {
            PlacementAnswer::Recorded => observed.record_events(term, change.events),
            // Another leader has recorded a change, or the operator has ended.
            PlacementAnswer::Outdated | PlacementAnswer::Missing => {}
            other @ (PlacementAnswer::FirstId(_) | PlacementAnswer::Member(_)) => {
                return Err(Error::Internal(format!(
                    "unexpected answer to a change of placement: {other:?}"
                )));
            }
        }
    }
    Ok(())
}
