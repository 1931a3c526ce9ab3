//! Voters that their group hears, but that could not serve as its leader. Placement is paused unless a test says otherwise.

use std::time::Duration;

use quorate::client::kv::WriteOptions;
use quorate::client::{Admin, Kv};
use quorate::raft::{Group, times_deposed};
use quorate::types::node::Duty;
use quorate::types::overview::Arrangement;
use quorate::types::recovery::RecoveryRequest;
use quorate::types::{GroupId, NodeId};
use quorate::wire::request::{AdminRequest, Call, SplitShard};
use tokio::time::{Instant, sleep, timeout};

use crate::contention::{SETTLED, leader_of, three_shards};
use crate::levels::simulated;
use crate::simulation::cluster::{Cluster, LOG_BYTES_KEPT};
use crate::simulation::net::CLIENTS;
use crate::time_limits::{FAILOVER_MAX, NODES, clients, kill, let_lead, wait};

const LEADER: NodeId = NODES[0];
const REPLACED_WITHIN: Duration = Duration::from_secs(10);
const SLOW_ENTRY_MS: u64 = 30_000;

#[test]
fn a_leader_that_cannot_do_its_work_is_replaced_once() {
    let faults: [fn(&mut Cluster); 3] = [
        |cluster| cluster.net.change(|links| links.closed = [LEADER].into()),
        |cluster| cluster.slow_apply(LEADER, SLOW_ENTRY_MS),
        |cluster| cluster.slow_disk(LEADER, 1_000_000),
    ];
    for (number, inject) in faults.into_iter().enumerate() {
        simulated(async |cluster| {
            let (kv, admin) = with_known_leader(cluster).await;
            let groups = [group_at(cluster, NODES[1]), placement_at(cluster, NODES[1])];
            inject(cluster);

            let resumed = admin.arrange(Arrangement::SetPaused(false), None);
            let (written, resumed, ()) = tokio::join!(
                kv.put("a".into(), "1".into(), WriteOptions::default()),
                resumed,
                sleep(REPLACED_WITHIN)
            );
            let leaders = groups.each_ref().map(|group| group.leader(NODES[1]).unwrap());
            assert!(!leaders.contains(&LEADER), "fault {number}: the unfit leader stays");
            written.and(resumed).unwrap();

            for _ in 0..70 {
                put(&kv, 1).await;
                sleep(Duration::from_secs(1)).await;
                assert_ne!(groups[0].leader(NODES[1]), Some(LEADER), "fault {number}: it leads again");
            }
        });
    }
}

#[test]
fn the_only_node_with_all_links_leads_again_after_its_stalls_although_no_client_writes() {
    simulated(async |cluster| {
        let (kv, _) = with_known_leader(cluster).await;
        cluster.net.change(|links| links.cut = [(NODES[1], NODES[2]), (NODES[2], NODES[1])].into());

        for _ in 0..2 {
            cluster.slow_apply(LEADER, 4_000);
            put(&kv, 1).await;
            wait(REPLACED_WITHIN, || group_at(cluster, LEADER).leading().is_err()).await;
            sleep(Duration::from_secs(5)).await;
            cluster.slow_apply(LEADER, 0);

            let leads = async {
                while group_at(cluster, LEADER).leading().is_err() {
                    sleep(Duration::from_millis(100)).await;
                }
            };
            timeout(Duration::from_secs(20), leads).await.expect("the node with all links leads");
            sleep(Duration::from_secs(20)).await;
        }
    });
}

#[test]
fn only_elections_count_as_depositions() {
    simulated(async |cluster| {
        let (_, admin) = with_known_leader(cluster).await;
        for _ in 0..3 {
            let_lead(cluster, &admin, "a", NODES[1]).await;
            let_lead(cluster, &admin, "a", LEADER).await;
            cluster.pause(LEADER, true);
            sleep(Duration::from_secs(2)).await;
            cluster.pause(LEADER, false);
            sleep(Duration::from_secs(5)).await;
        }

        let times_of = |node| times_deposed(group_at(cluster, node).deposition_ages());
        assert_eq!(NODES.map(times_of), [3, 0, 0]);
    });
}

#[test]
fn a_voter_that_applies_slowly_is_not_the_successor() {
    for (slow, prompt) in [(NODES[1], NODES[2]), (NODES[2], NODES[1])] {
        for is_killed in [true, false] {
            simulated(async |cluster| {
                let (kv, _) = with_known_leader(cluster).await;
                cluster.slow_apply(slow, SLOW_ENTRY_MS);
                put(&kv, 1).await;
                sleep(Duration::from_secs(1)).await;

                let term = group_at(cluster, LEADER).leading().unwrap();
                let began = Instant::now();
                if is_killed {
                    kill(cluster, LEADER);
                } else {
                    group_at(cluster, LEADER).transfer_leader(None).await.unwrap();
                }
                put(&kv, 1).await;

                assert!(began.elapsed() < FAILOVER_MAX, "{:?}", began.elapsed());
                assert_eq!(group_at(cluster, prompt).leading(), Ok(term + 1), "killed: {is_killed}");
            });
        }
    }
}

#[test]
fn a_drain_falls_back_to_a_slow_voter_which_keeps_the_role() {
    simulated(async |cluster| {
        let (kv, admin) = with_known_leader(cluster).await;
        NODES[1..].iter().for_each(|node| cluster.slow_apply(*node, 800));
        put(&kv, 1).await;
        sleep(Duration::from_secs(1)).await;

        admin.arrange(Arrangement::SetDuty { node: LEADER, duty: Duty::Drain }, None).await.unwrap();
        admin.arrange(Arrangement::SetPaused(false), None).await.unwrap();
        wait(REPLACED_WITHIN * 4 / 5, || group_at(cluster, LEADER).leading().is_err()).await;
        for _ in 0..20 {
            put(&kv, 1).await;
            assert_ne!(leader_of(cluster, "a").0, LEADER);
        }
    });
}

#[test]
fn a_voter_that_applies_slowly_accepts_a_limited_log() {
    const VALUE_BYTES: u64 = 1_000;
    simulated(async |cluster| {
        let (kv, _) = with_known_leader(cluster).await;
        cluster.slow_apply(NODES[2], SLOW_ENTRY_MS);
        for _ in 0..100 {
            put(&kv, VALUE_BYTES).await;
            sleep(Duration::from_millis(100)).await;
        }

        let slow = group_at(cluster, NODES[2]).view();
        assert!(slow.last_index - slow.applied_index <= LOG_BYTES_KEPT * 5 / 4 / VALUE_BYTES, "{slow:?}");
    });
}

#[test]
fn a_transfer_ends_if_the_successor_dies_and_the_third_voter_refuses() {
    simulated(async |cluster| {
        let (kv, _) = with_known_leader(cluster).await;
        group_at(cluster, NODES[2]).refuse_leadership();
        group_at(cluster, LEADER).transfer_leader(Some(NODES[1])).await.unwrap();
        kill(cluster, NODES[1]);

        let began = Instant::now();
        put(&kv, 1).await;
        assert!(began.elapsed() < FAILOVER_MAX, "{:?}", began.elapsed());
    });
}

#[test]
fn a_leader_that_still_sends_heartbeats_is_not_lost() {
    simulated(async |cluster| {
        let (_, admin) = with_known_leader(cluster).await;
        cluster.net.change(|links| links.blocked = [(NODES[2], NODES[0]), (NODES[2], NODES[1])].into());

        let request =
            RecoveryRequest { lost: vec!["n1".to_owned(), "n2".to_owned()], ..RecoveryRequest::default() };
        let refusal = admin.recover("n3", request, Duration::from_secs(60)).await.unwrap_err();
        assert!(refusal.to_string().contains("n1 answers n3, so it is not lost"), "{refusal}");
    });
}

#[test]
fn a_slow_voter_does_not_confirm_a_split_that_a_merge_has_undone() {
    simulated(async |cluster| {
        let (_, admin) = with_known_leader(cluster).await;
        let left = leader_of(cluster, "a").1.reader().clone();
        let shard = left.descriptor().id;
        cluster.slow_apply(NODES[2], 300);
        admin.arrange(Arrangement::MergeShard { shard }, None).await.unwrap();
        admin.arrange(Arrangement::SetPaused(false), None).await.unwrap();
        wait(REPLACED_WITHIN, || left.descriptor().range.contains(b"g")).await;

        let request = AdminRequest::split_shard(SplitShard { shard, at: "g".into() });
        let call = Call { request, deadline: REPLACED_WITHIN, forwarded: false, cluster: None };
        cluster.net.channel(CLIENTS).node(NODES[2]).ask(call).await.unwrap();
        assert!(!left.descriptor().range.contains(b"g"), "the confirmed split has not happened");
    });
}

/// Lets [`LEADER`] lead placement and the shard of the key `a`.
async fn with_known_leader(cluster: &Cluster) -> (Kv, Admin) {
    let (kv, admin) = clients(cluster, &three_shards(cluster).await);
    let_lead(cluster, &admin, "a", LEADER).await;
    if placement_at(cluster, LEADER).leading().is_err() {
        admin.transfer_leader(GroupId::Placement, Some(LEADER), None).await.unwrap();
        sleep(SETTLED).await;
    }
    (kv, admin)
}

fn group_at(cluster: &Cluster, node: NodeId) -> Group {
    cluster.opened(node).unwrap().registry.shard_of(b"a").unwrap().group().clone()
}

fn placement_at(cluster: &Cluster, node: NodeId) -> Group {
    cluster.opened(node).unwrap().registry.group(GroupId::Placement).unwrap()
}

async fn put(kv: &Kv, bytes: u64) {
    kv.put("a".into(), vec![1; bytes as usize].into(), WriteOptions::default()).await.unwrap();
}
