//! Reads that are not linearizable.

#![allow(clippy::unwrap_used)]

use crate::support::{Rig, run, try_run};

#[tokio::test(flavor = "multi_thread")]
async fn the_past_is_read_in_all_shards_and_recent_values_without_a_majority() {
    let mut rig = Rig::start(&[]).await;
    let nodes = &rig.endpoints();
    run(nodes, "shard split --at m").await;
    run(nodes, "put z 1").await;
    let first = run(nodes, "put a 1").await.replace("version ", "");
    // The second shard has not reached this version.
    let at_first = format!("scan --at {}", first.trim());
    assert_eq!(run(nodes, &at_first).await, "a\t1\nz\t1\n");
    run(nodes, "put z 2").await;
    let last = run(nodes, "put a 2").await.replace("version ", "");
    assert_eq!(run(nodes, &at_first).await, "a\t1\nz\t1\n");
    assert_eq!(run(nodes, "scan --at now").await, "a\t2\nz\t2\n");
    let before_first = first.trim().parse::<u64>().unwrap() - 1;
    assert_eq!(try_run(nodes, &format!("get a --at {before_first}")).await.unwrap_err().0, 4);
    assert_eq!(try_run(nodes, "get a --at 5m").await.unwrap_err().0, 3, "the cluster is younger");
    assert_eq!(try_run(nodes, "get a --at 1h").await.unwrap_err().0, 3);

    let alone = &rig.processes.client_address(0);
    assert_eq!(run(alone, "get a --max-staleness 5m").await, "2");
    rig.processes.kill_these(&[1, 2]).unwrap();
    assert_eq!(run(alone, "get a --max-staleness 5m").await, "2");
    assert_eq!(run(alone, &format!("get a --after {}", last.trim())).await, "2");
    assert_eq!(try_run(alone, "get a --max-staleness 1ms --timeout 1s").await.unwrap_err().0, 2);
}
