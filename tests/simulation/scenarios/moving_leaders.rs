//! Locks and leases end no earlier than their holders count, while leaders move all the time.

use std::time::Duration;

use quorate::client::Admin;
use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::types::NodeId;
use tokio::time::sleep;

use crate::contention::{SETTLED, client};
use crate::simulation::cluster::{Cluster, EPOCH_MS};
use crate::simulation::locks::Locks;
use crate::simulation::run::in_virtual_time;
use crate::time_limits::{NODES, target};

const SEEDS: u64 = 3;
const ROUNDS: usize = 40;
const HOUR_MS: i64 = 3_600_000;

#[test]
fn no_lock_or_lease_ends_early_with_failing_transfers_pauses_and_wrong_clocks() {
    for seed in 1..=SEEDS {
        let violations = in_virtual_time(seed, async { run(&mut Cluster::started(|_| {}, |_| {})).await });
        assert!(violations.is_empty(), "seed {seed}: {violations:?}");
    }
}

async fn run(cluster: &mut Cluster) -> Vec<String> {
    let clock = Clock::virtual_from(EPOCH_MS, 0);
    sleep(SETTLED).await;
    let admin = Admin::new(client(&NODES, cluster, &clock));
    let locks = Locks::start(&target(cluster, &clock));
    cluster.lists.start();
    sleep(SETTLED).await;

    for _ in 0..ROUNDS {
        let to = NODES[Randomness.below(3) as usize];
        for group in cluster.opened(to).unwrap().registry.groups() {
            let admin = admin.clone();
            tokio::spawn(async move { admin.transfer_leader(group.id(), Some(to), Some(SETTLED)).await });
        }

        // The transfers have reached any of their steps.
        sleep(Duration::from_millis(Randomness.below(20))).await;
        disturb(cluster, to).await;
        sleep(Duration::from_millis(Randomness.below(2_000))).await;
    }

    assert!(locks.taken() > 5, "the lock was taken only {} times", locks.taken());
    [locks.stop(), cluster.lists.stop()].concat()
}

/// Applies one drawn fault for a drawn time.
async fn disturb(cluster: &mut Cluster, successor: NodeId) {
    let any = NODES[Randomness.below(3) as usize];
    match Randomness.below(6) {
        0 => cluster.net.change(|links| links.cut.extend(NODES.map(|other| (successor, other)))),
        1 => cluster.net.change(|links| links.cut.extend(NODES.map(|other| (other, successor)))),
        2 => cluster.pause(any, true),
        3 => NODES.into_iter().for_each(|node| cluster.pause(node, true)),
        4 => cluster.clock(any).set_offset_ms([HOUR_MS, -HOUR_MS, 3_000][Randomness.below(3) as usize]),
        _ => {}
    }
    sleep(Duration::from_millis(Randomness.below(2_000))).await;

    cluster.net.change(|links| links.cut.clear());
    cluster.clock(any).set_offset_ms(0);
    NODES.into_iter().for_each(|node| cluster.pause(node, false));
}
