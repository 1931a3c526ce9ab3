//! Another program takes the disk of a busy node at drawn moments, whatever its engine is doing then.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use quorate::env::rng::Randomness;
use quorate::testkit::mix;
use quorate::types::request::Mutation;
use tokio::time::{sleep, timeout};

use super::{SMALL_DISK, SmallDisks, get, put, wait_put, write};
use crate::support;
use crate::support::workload::Workload;

/// With frequent checkpoints, fjall merges its runs several times a second.
const BUSY_ENGINE: &[&str] = &["--checkpoint-interval=20ms"];
const MERGE_WAIT_MAX: Duration = Duration::from_secs(2);

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_sled_lives_through_a_full_disk_at_any_moment() {
    fill_again_and_again(support::SLED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_fjall_lives_through_a_full_disk_at_any_moment() {
    fill_again_and_again(support::FJALL).await;
}

async fn fill_again_and_again(engine: &str) {
    let Some(mut small_disks) = SmallDisks::with_nodes(1, engine, &[SMALL_DISK, BUSY_ENGINE].concat()) else {
        return;
    };
    small_disks.start().await;
    let nodes = small_disks.rig.nodes.clone();
    put(&nodes, "kept").await.unwrap();
    // The merged runs are then larger than the reserved file.
    let value: Bytes = (0..62_500).flat_map(|_| Randomness.bytes::<8>()).collect();
    for number in 0..100 {
        write(&nodes, Mutation::Put { key: format!("data/{number}").into(), value: value.clone() })
            .await
            .unwrap();
    }
    let writers = Workload::start(&nodes, &mix::Options { value_bytes: 300, ..support::clients("busy/", 7) });

    let tables = small_disks.rig.processes.data(0).join("engine/db/tables");
    for round in 0..support::rounds(30_u64, 8) {
        sleep(Duration::from_millis(Randomness.below(500))).await;
        if round % 2 == 1 {
            // A merge takes little of the time.
            let _ = timeout(MERGE_WAIT_MAX, merge_begun(&tables)).await;
        }
        // The pause makes the disk fill between two writes of the node.
        small_disks.rig.processes.pause(0).unwrap();
        small_disks.disks.fill(0);
        small_disks.rig.processes.resume(0).unwrap();

        for _ in 0..5 {
            sleep(Duration::from_millis(100)).await;
            let log = || small_disks.rig.processes.log(0);
            assert!(!log().contains("exits"), "round {round}: {}", log());
            assert_eq!(get(&nodes[0], "kept").await.as_deref(), Some("value"), "round {round}");
        }
        small_disks.disks.free_space(0);
        wait_put(&nodes, "after space was freed").await;
    }
    support::stop_and_verify(writers, &nodes).await;
}

/// Returns when fjall writes a new table that is larger than those of its flushes. sled has none.
async fn merge_begun(tables: &Path) {
    let large = || -> BTreeSet<_> {
        let files = std::fs::read_dir(tables).into_iter().flatten().flatten();
        files
            .filter(|file| file.metadata().is_ok_and(|it| it.len() > 2 << 20))
            .map(|file| file.path())
            .collect()
    };
    let before = large();
    while tables.is_dir() && large().is_subset(&before) {
        sleep(Duration::from_millis(1)).await;
    }
}
