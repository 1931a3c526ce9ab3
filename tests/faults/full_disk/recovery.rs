//! Clients fill the disks, and the procedure of `docs/troubleshooting.md` brings puts back.

use quorate::client::Kv;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::testkit::processes::TOKEN;
use support::{FJALL, SLED, try_run};

use super::*;

const MIB: u64 = 1024 * 1024;

async fn start(nodes: usize, engine: &str, sizes: &[&str]) -> Option<SmallDisks> {
    let mut small_disks = SmallDisks::with_nodes(nodes, engine, sizes)?;
    small_disks.rig.processes.use_faults_files();
    small_disks.start().await;
    Some(small_disks)
}

/// Bytes that fjall cannot compress.
fn large_value() -> Bytes {
    let numbers = std::iter::successors(Some(1_u64), |last| Some(last.wrapping_mul(0x5851_f42d_4c95_7f2d)));
    numbers.take(1_000_000).map(|number| (number >> 56) as u8).collect()
}

/// Writes until puts stay refused: a checkpoint can free some space. Returns the number of puts that succeeded.
async fn fill(rig: &Rig, key_of: impl Fn(u64) -> String) -> u64 {
    let kv = Kv::new(rig.client(&[0]));
    let value = large_value();
    let mut count = 0;
    let mut accepted_at = Instant::now();
    while accepted_at.elapsed() < Duration::from_secs(6) {
        let options = WriteOptions { deadline: Some(READY), ..WriteOptions::default() };
        match kv.put(Bytes::from(key_of(count)), value.clone(), options).await {
            Ok(_) => {
                count += 1;
                accepted_at = Instant::now();
            }
            Err(Error::NoSpace { .. }) => sleep(Duration::from_millis(300)).await,
            Err(error) => panic!("put {count}: {error}"),
        }
    }
    count
}

/// Keeps all disks low meanwhile: puts end when most are, and a node can still remove some files.
async fn wait_advice(rig: &Rig, disks: &Disks, free_mib: u64, words: &str) {
    until(words, async || {
        (0..rig.nodes.len()).for_each(|disk| disks.fill_up_to(disk, free_mib));
        support::doctor::report(&rig.endpoints(), "").await.to_string().contains(words)
    })
    .await;
}

async fn wait_space_returned(rig: &Rig, node: usize, free_bytes: u64) {
    until("the node has returned its space", async || {
        node_status(&rig.nodes[node]).await.free_bytes > free_bytes
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_fills_the_disk_of_fjall_pauses_until_there_is_more_space() {
    let Some(SmallDisks { rig, disks, .. }) = &mut start(3, FJALL, SMALL_DISK).await else {
        return;
    };
    let leader = rig.leader().await;
    let behind = (leader + 1) % 3;
    rig.processes.kill(behind).unwrap();

    // More entries than the log keeps, and more bytes than the disk will have free.
    let kv = Kv::new(rig.client(&[leader]));
    let value = large_value();
    for number in 0..200 {
        let value = if number < 60 { value.clone() } else { Bytes::new() };
        let options = WriteOptions { deadline: Some(READY), ..WriteOptions::default() };
        kv.put(Bytes::from(format!("key{number}")), value, options).await.unwrap();
    }
    for node in [leader, (leader + 2) % 3] {
        until("the log is short", async || {
            support::shard(&node_status(&rig.nodes[node]).await).purged_index > 60
        })
        .await;
    }

    disks.fill_up_to(behind, 44);
    rig.processes.start(behind).unwrap();
    until("doctor names the paused copy", async || {
        support::doctor::report(&rig.endpoints(), "").await.to_string().contains("paused_copy")
    })
    .await;

    disks.free_space(behind);
    wait_caught_up(rig).await;
    assert_eq!(rig.processes.log(behind).matches("too little disk space for the copy").count(), 1);
}

async fn a_single_node_returns_the_space_of_old_versions(engine: &str) {
    let Some(SmallDisks { rig, disks, .. }) = &start(1, engine, &[]).await else {
        return;
    };
    // The default reserve and the log would leave little of the usual disk.
    disks.resize(0, 700);
    fill(rig, |_| "blob".to_owned()).await;
    wait_advice(rig, disks, 90, "returns their space by itself within").await;
    let (code, said) = try_run(&rig.endpoints(), "node defrag n1").await.unwrap_err();
    assert!(code == 1 && said.contains("kept for 10 minutes"), "{said}");

    fs::write(rig.processes.faults_file(0), r#"{"clock_offset_ms": 660000}"#).unwrap();
    wait_space_returned(rig, 0, 320 * MIB).await;
    run(&rig.endpoints(), "put small 1").await;
    let read = Kv::new(rig.client(&[0])).get(Bytes::from("blob"), ReadOptions::default()).await.unwrap();
    assert!(read.found.unwrap().value == large_value());
}

#[tokio::test(flavor = "multi_thread")]
async fn sled_returns_the_space_of_old_versions_without_a_command() {
    a_single_node_returns_the_space_of_old_versions(SLED).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn fjall_returns_the_space_of_old_versions_without_a_command() {
    a_single_node_returns_the_space_of_old_versions(FJALL).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn three_full_nodes_get_space_with_the_nodes_that_doctor_asks_for() {
    let Some(SmallDisks { rig, disks, .. }) = &mut start(3, SLED, SMALL_DISK).await else {
        return;
    };
    ALL.iter().for_each(|disk| disks.fill_up_to(*disk, 150));
    let count = fill(rig, |number| format!("blob/{number}")).await;
    // This node has only its reserve for the copy.
    disks.fill(0);
    wait_advice(rig, disks, 28, "add 3 nodes in total").await;
    assert!(rig.processes.log(0).contains("below the reserve; refusing puts"));

    // The disk of the machine may be more than `full_percent` full.
    run(&rig.endpoints(), "placement set full_percent 100").await;
    for _ in ALL {
        let added = rig.add(TOKEN);
        rig.processes.start(added).unwrap();
    }
    for node in ALL {
        wait_space_returned(rig, node, 80 * MIB).await;
    }

    run(&rig.endpoints(), "put small 1").await;
    assert_eq!(run(&rig.endpoints(), "scan --prefix blob/ --count").await.trim(), count.to_string());
}
