//! Nodes correct small errors of their clocks, in simulated time.

use std::time::Duration;

use quorate::env::clock::Clock;
use quorate::types::NodeId;
use tokio::time::sleep;

use crate::contention::{SETTLED, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::Cluster;
use crate::time_limits::{NODES, kill};

/// The longest round trip of the simulated network, and the rounding to milliseconds.
const ERROR_MS_MAX: u64 = 5;

/// Checks for some time that all running nodes use the true time plus an offset.
async fn check_clocks(cluster: &Cluster, clock: &Clock, offset_ms: i64) {
    for _ in 0..50 {
        for (node, opened) in cluster.open() {
            let used_ms = opened.registry.shard_of(b"a").unwrap().time_ago(Duration::ZERO).wall_ms();
            let error_ms = used_ms.abs_diff(clock.wall_ms().saturating_add_signed(offset_ms));
            assert!(error_ms <= ERROR_MS_MAX, "the time of {node} is {error_ms} ms from the middle clock");
        }
        sleep(SETTLED / 50).await;
    }
}

fn set_clocks(cluster: &Cluster, offsets_ms: [i64; 3]) {
    for (node, offset_ms) in NODES.into_iter().zip(offsets_ms) {
        cluster.clock(node).set_offset_ms(offset_ms);
    }
}

#[test]
fn all_nodes_use_the_middle_clock() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        for (offsets_ms, middle_ms) in [([10, 0, 0], 0), ([4_500, 300, -2_000], 300), ([20, 40, 4_000], 40)] {
            set_clocks(cluster, offsets_ms);
            sleep(SETTLED).await;
            check_clocks(cluster, &clock, middle_ms).await;
        }
    });
}

#[test]
fn steps_of_one_clock_never_change_the_time() {
    simulated(async |cluster| {
        let clock = three_shards(cluster).await;
        for is_one_down in [false, true] {
            if is_one_down {
                kill(cluster, NodeId(3));
            }
            for offset_ms in [4_500, 0, -4_500, 0] {
                set_clocks(cluster, [offset_ms, 0, 0]);
                check_clocks(cluster, &clock, 0).await;
            }
        }
    });
}
