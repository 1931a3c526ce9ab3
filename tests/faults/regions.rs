//! Six nodes in three regions with round trips of 100 ms between them, without any setting of timeouts.

#![allow(clippy::unwrap_used)]

mod read_replicas;

use std::time::Duration;

use quorate::client::kv::WriteOptions;
use quorate::client::{Admin, Kv};
use quorate::testkit::processes::Processes;
use quorate::testkit::relay::{Link, Relay, Rule};
use quorate::types::NodeId;
use tokio::time::{Instant, sleep};

use crate::support::{self, READY, Rig, manual, run};

const REGIONS: [&str; 3] = ["eu", "us", "asia"];
/// In each direction.
const DELAY: Duration = Duration::from_millis(50);
const WRITE_GAP_MAX: Duration = Duration::from_secs(3);
/// Moving replicas and leaders takes several rounds of placement.
const PLACED_MAX: Duration = Duration::from_secs(300);

fn links_between_regions() -> Vec<Link> {
    [Link::between(&[0, 1], &[2, 3, 4, 5]), Link::between(&[2, 3], &[4, 5])].concat()
}

fn region_of(node: NodeId) -> &'static str {
    REGIONS[(node.0 as usize - 1) / 2]
}

/// Whether each shard has a replica in each region, and its leader where its rule wants it.
async fn is_placed(admin: &Admin) -> bool {
    let Ok(cluster) = admin.cluster(READY).await else { return false };
    let has_placement =
        |status: &&quorate::wire::request::NodeStatus| status.groups.iter().any(|it| it.shard.is_none());
    let of_placement: Vec<_> =
        cluster.nodes.values().filter(has_placement).map(|it| region_of(it.member.id)).collect();
    let shards = cluster.shards();
    let is_right = |known: &quorate::client::admin::ShardView| {
        let mut regions: Vec<_> =
            known.shard.replicas.iter().map(|replica| region_of(replica.node)).collect();
        regions.sort_unstable();
        let wanted = if known.shard.range.contains(b"us/1") { "us" } else { "eu" };
        regions == ["asia", "eu", "us"] && known.leader.map(region_of) == Some(wanted)
    };
    shards.len() == 3
        && shards.iter().all(is_right)
        && REGIONS.iter().all(|region| of_placement.contains(region))
}

#[tokio::test(flavor = "multi_thread")]
async fn leaders_follow_the_rules_reads_stay_near_and_a_region_can_be_lost() {
    let _alone = support::machine::take_all_permits();
    let mut rig = Rig::start_with(6, &[], |options| {
        let mut nodes = Processes::behind(Relay::new(1), options).unwrap();
        nodes.relay().unwrap().set(&links_between_regions(), Rule::late(DELAY, Duration::ZERO));
        (0..6).for_each(|node| {
            nodes.set_arguments(node, &["--labels", &format!("region={}", REGIONS[node / 2])])
        });
        nodes
    })
    .await;
    let (all, admin, began) = (&rig.endpoints(), Admin::new(rig.client(&[0, 2, 4])), Instant::now());
    let page = manual::read("docs/deployment.md");
    let example =
        manual::blocks(&page, "sh").into_iter().find(|block| block.contains("--spread region")).unwrap();
    for words in example.lines().filter_map(|line| line.strip_prefix("quorate rule ")) {
        run(all, &format!("rule {}", words.replace("''", ""))).await;
    }
    while !is_placed(&admin).await {
        assert!(began.elapsed() < PLACED_MAX, "{}", run(all, "shard list").await);
        sleep(Duration::from_secs(1)).await;
    }
    println!("placed after {:?}", began.elapsed());

    // One of the two nodes has no replica.
    let far = [4, 5].map(|node| rig.processes.client_address(node));
    run(all, "put greeting hello").await;
    for node in &far {
        assert_eq!(run(node, "get greeting --max-staleness 10m").await, "hello");
    }
    let relay = rig.processes.relay().unwrap();
    relay.set(&Link::between(&[4, 5], &[0, 1, 2, 3]), Rule::STALLED);
    for node in &far {
        assert_eq!(run(node, "get greeting --max-staleness 10m --timeout 1s").await, "hello");
    }
    relay.set(&links_between_regions(), Rule::late(DELAY, Duration::ZERO));
    support::until("the regions are connected", async || is_placed(&admin).await).await;
    rig.ready(&[0, 1, 2, 3, 4, 5]).await;

    let kv = Kv::new(rig.client(&[2, 3]));
    rig.processes.kill_these(&[0, 1]).unwrap();
    let lost = Instant::now();
    let put = |key: &'static str| kv.put(key.into(), "again".into(), WriteOptions::default());
    tokio::try_join!(put("greeting"), put("us/1"), put("zone")).unwrap();
    println!("all shards were written {:?} after the loss of a region", lost.elapsed());
    assert!(lost.elapsed() < WRITE_GAP_MAX);
    run(&far[0], "placement status --timeout 30s").await;
}
