//! A node that is away for a short time while its shard is written. Placement is paused.

use std::ops::Range;
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::WriteOptions;
use quorate::raft::GroupView;
use quorate::types::NodeId;
use tokio::time::sleep;

use crate::contention::three_shards;
use crate::levels::simulated_with;
use crate::simulation::cluster::Cluster;
use crate::simulation::fault::Plan;
use crate::time_limits::{NODES, PATIENCE, clients, kill, let_lead, wait};

const ABSENT: NodeId = NODES[2];
const ENTRIES_KEPT: u64 = 10;

#[test]
fn the_next_leader_has_the_log_for_an_absent_node_until_it_has_caught_up() {
    // The absent node is a follower, or the first leader.
    for first_leader in [NODES[0], ABSENT] {
        let keep_little = |plan: &mut Plan| plan.sizes.entries_kept = ENTRIES_KEPT;
        simulated_with(keep_little, async |cluster| {
            let (kv, admin) = clients(cluster, &three_shards(cluster).await);
            let_lead(cluster, &admin, "a", first_leader).await;
            write(&kv, 0..400).await;
            let held = view(cluster, ABSENT).applied_index;
            kill(cluster, ABSENT);

            for leader in [NODES[0], NODES[1]] {
                write(&kv, 0..80).await;
                let_lead(cluster, &admin, "a", leader).await;
            }
            write(&kv, 0..80).await;
            for node in [NODES[0], NODES[1]] {
                let view = view(cluster, node);
                assert!(view.purged_index <= held, "{node} lacks the entries after {held}: {view:?}");
            }

            cluster.start(ABSENT);
            let is_short = |node: &NodeId| {
                let view = view(cluster, *node);
                view.last_index - view.purged_index <= 2 * ENTRIES_KEPT
            };
            let written = view(cluster, NODES[1]).last_index;
            wait(PATIENCE, || NODES[..2].iter().all(is_short)).await;
            wait(PATIENCE, || view(cluster, ABSENT).applied_index >= written).await;
        });
    }
}

/// Puts 1,000 bytes for each number. 80 of them last for several checkpoints.
async fn write(kv: &Kv, numbers: Range<u32>) {
    for number in numbers {
        kv.put(format!("a{number}").into(), vec![1_u8; 1_000].into(), WriteOptions::default()).await.unwrap();
        sleep(Duration::from_millis(80)).await;
    }
}

fn view(cluster: &Cluster, node: NodeId) -> GroupView {
    cluster.opened(node).unwrap().registry.shard_of(b"a").unwrap().group().view()
}
