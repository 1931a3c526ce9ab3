//! Transfers the leaderships of this node while it is slow or has broken links. `succession.rs` has the rules.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt, StreamExt, stream};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use quorate_api::error::{Error, Result};
use quorate_base::env::tasks::TaskResult;
use quorate_base::injected::is_injected;
use quorate_base::types::report::NodeReport;
use quorate_base::types::{GroupId, NodeId};

use crate::node::agent::fitness::FitnessTable;
use crate::node::agent::links::UNREACHABLE_FOR_MIN;
use crate::node::agent::succession::{Candidates, Reason, is_slow};
use crate::node::replicas::registry::Registry;
use crate::raft::Group;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// Groups that look for a successor at the same time. The others wait.
const SEARCHES_MAX: usize = 16;
/// How often a leader proposes an empty entry while it waits for a stalled voter.
const TEST_ENTRY_INTERVAL: Duration = Duration::from_secs(5);

/// Checks the groups that this node leads until `stop`.
pub async fn run(
    table: Arc<FitnessTable>,
    registry: Arc<Registry>,
    report: watch::Receiver<Option<NodeReport>>,
    stop: CancellationToken,
) -> TaskResult {
    // A new leader first has time to remove the replica of the last one, which would otherwise get the role back.
    let mut led_with_broken_links: BTreeMap<GroupId, Instant> = BTreeMap::new();
    let mut next_test_entry = Instant::now();
    while stop.run_until_cancelled(sleep(CHECK_INTERVAL)).await.is_some() {
        let processor_percent = report.borrow().as_ref().and_then(|report| report.processor_percent);
        let own = table.own(None);
        let mut led = registry.groups();
        led.retain(|group| group.leading().is_ok() && !is_injected("unfit-leader-stays"));

        let since = |id| led_with_broken_links.get(&id).copied().unwrap_or_else(Instant::now);
        let concerned = led.iter().map(Group::id).filter(|_| own.broken_links > 0);
        led_with_broken_links = concerned.map(|id| (id, since(id))).collect();

        let unfit = led.into_iter().filter_map(|group| {
            let reason = if is_slow(group.apply_delay(), own.sync, processor_percent) {
                Reason::Slow
            } else if led_with_broken_links.get(&group.id())?.elapsed() >= UNREACHABLE_FOR_MIN {
                Reason::Unreachable
            } else {
                return None;
            };
            Some((group, reason))
        });
        let transfers: Vec<_> = unfit.map(|(group, reason)| maybe_transfer(&table, group, reason)).collect();
        let transfers = stream::iter(transfers).buffer_unordered(SEARCHES_MAX).collect::<Vec<_>>();
        let waiting = stop.run_until_cancelled(transfers.boxed()).await.unwrap_or_default();

        // Only an entry shows that a stall has ended, and the only clients may be those behind the broken link.
        let mut waiting_shards = waiting.into_iter().flatten().filter(|group| *group != GroupId::Placement);
        if Instant::now() >= next_test_entry
            && let Some(replica) = waiting_shards.find_map(|group| registry.shard(group.as_shard()).ok())
        {
            next_test_entry = Instant::now() + TEST_ENTRY_INTERVAL;
            let _ = timeout(CHECK_INTERVAL, replica.raise_timestamp()).await;
        }
    }
    Ok(())
}

/// Refuses a transfer of placement that its target would reverse, or that would leave no leader. A node that is being
/// drained accepts any successor. `None`: the group chooses one.
pub(super) async fn check_successor(
    table: &FitnessTable,
    group: &Group,
    successor: Option<NodeId>,
) -> Result<()> {
    if table.is_drained() != Some(false) {
        return Ok(());
    }

    let mut candidates = last_answers(table, group);
    ask_voters(&mut candidates, group, successor.as_slice()).await;
    if candidates.are_votes_late() {
        return Err(Error::unavailable(
            group.id(),
            "most voters sync too slowly for an election; the leader was not changed",
        ));
    }
    if let Some(successor) = successor.filter(|successor| candidates.is_better(table.me(), *successor)) {
        let reason =
            "it syncs or applies slowly, or has broken links to other nodes; the leader was not changed";
        return Err(Error::unavailable(successor, reason));
    }
    Ok(())
}

/// Returns the group if it waits for the end of a voter's stall.
async fn maybe_transfer(table: &FitnessTable, group: Group, reason: Reason) -> Option<GroupId> {
    let delay = group.apply_delay().latest.max(table.own(None).sync);

    // The last answers describe only the nodes. Without a better node, the replicas need not be asked.
    let mut candidates = last_answers(table, &group);
    let possible = candidates.successors(reason);
    ask_voters(&mut candidates, &group, &possible).await;

    for to in candidates.successors(reason) {
        if group.is_transferring() || group.transfer_leader(Some(to)).await.is_err() {
            continue;
        }
        match reason {
            Reason::Unreachable => {
                warn!(group = %group.id(), %to, "this node has broken links to other nodes; transferring the leadership");
            }
            Reason::Slow => {
                let delay_ms = delay.as_millis() as u64;
                warn!(group = %group.id(), %to, delay_ms, "this node syncs or applies slowly; transferring the leadership");
                table.begin_rest(delay);
            }
        }
        return None;
    }

    possible.iter().any(|voter| candidates.is_only_stalled(*voter)).then(|| group.id())
}

fn last_answers(table: &FitnessTable, group: &Group) -> Candidates {
    let mut nodes = table.others();
    nodes.insert(table.me(), table.own(Some(group)));

    let membership = group.membership();
    let voters =
        membership.nodes.iter().filter(|(id, _)| membership.voters.iter().any(|set| set.contains(id)));
    Candidates { leader: table.me(), voters: voters.map(|(_, node)| *node).collect(), nodes }
}

/// Replaces the answers of these nodes by those of their replicas.
async fn ask_voters(candidates: &mut Candidates, group: &Group, nodes: &[NodeId]) {
    let mut voters = group.view().replicas;
    voters.retain(|voter| nodes.contains(&voter.node));

    let answers = join_all(voters.iter().map(|voter| group.fitness_of(*voter))).await;
    for (voter, answer) in voters.iter().zip(answers) {
        match answer {
            Ok(fitness) => candidates.nodes.insert(voter.node, fitness),
            Err(_) => candidates.nodes.remove(&voter.node),
        };
    }
}
