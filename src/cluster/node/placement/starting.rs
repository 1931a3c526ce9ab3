//! Finds nodes that do not report because they are still starting. A start can take long: sled reads all that was written
//! since the last one, and a conversion copies the engine.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use quorate_api::wire::request::{AdminRequest, Call, Channel, StatusQuery};
use quorate_base::env::tasks::TaskResult;
use quorate_base::types::NodeId;

use crate::node::members::formation_driver::starting;
use crate::node::placement::client::PlacementClient;
use crate::node::placement::observed::ObservedCluster;

const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Asks the nodes that do not report until `stop`. Does nothing on nodes that do not lead the placement group.
pub async fn watch(
    (observed, placement): (ObservedCluster, PlacementClient),
    channel: Arc<dyn Channel>,
    stop: CancellationToken,
) -> TaskResult {
    let check = async || {
        sleep(CHECK_INTERVAL).await;
        let Ok((term, state)) = placement.led().await else { return };
        let silent = state.members().map(|member| member.id).filter(|id| state.node(*id).is_silent());
        let silent: Vec<NodeId> = silent.collect();
        let answers = join_all(silent.iter().map(|node| is_starting(&*channel, *node))).await;
        for (node, _) in silent.into_iter().zip(answers).filter(|(_, is_starting)| *is_starting) {
            observed.record_starting(term, node);
        }
    };
    while stop.run_until_cancelled(check()).await.is_some() {}
    Ok(())
}

async fn is_starting(channel: &dyn Channel, node: NodeId) -> bool {
    let request = AdminRequest::status(StatusQuery::default());
    let answer =
        channel.node(node).ask(Call { request, deadline: ANSWER_MAX, forwarded: true, cluster: None }).await;
    answer.is_err_and(|error| error == starting())
}
