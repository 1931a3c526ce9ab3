//! A standby and its source, when one of them is restarted or put back to snapshots of all its machines.

use std::sync::Arc;

use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::client::{Admin, Kv};
use quorate::env::clock::Clock;
use quorate::standby::promote::promote;
use quorate::standby::run::{Ended, Run};
use quorate::standby::source::Source;
use quorate::standby::target::Target;
use quorate::types::ClusterId;
use quorate::types::standby::OWN_STATE;
use tokio::time::sleep;

use crate::contention::{SETTLED, client};
use crate::levels::simulated;
use crate::simulation::cluster::{Cluster, EPOCH_MS};
use crate::time_limits::{NODES, kill};

#[test]
fn a_standby_follows_restarts_of_its_source_but_no_return_to_a_snapshot() {
    simulated(async |cluster| {
        let standby = Cluster::started(|_| {}, |_| {});
        let clock = Clock::virtual_from(EPOCH_MS, 0);
        sleep(SETTLED).await;
        let source = client(&NODES, cluster, &clock);
        let copy = client(&NODES, &standby, &clock);
        let start = async || {
            let source = (Source::new(Arc::clone(&source)), ClusterId([1; 16]));
            Run::start(source, Target::new(Arc::clone(&copy))).await.unwrap()
        };
        let has_key = async || {
            let options = ReadOptions { read: OWN_STATE, deadline: None };
            Kv::new(Arc::clone(&copy)).get("key".into(), options).await.unwrap().found.is_some()
        };

        let mut run = start().await;
        for stopped in [&NODES[..1], &NODES[1..2], &NODES[2..], &NODES[..]] {
            stopped.iter().for_each(|node| kill(cluster, *node));
            stopped.iter().for_each(|node| cluster.start(*node));
            sleep(SETTLED).await;
            assert_eq!(run.next().await, Ok(None));
        }

        let images = NODES.map(|node| (node, cluster.image(node)));
        Kv::new(Arc::clone(&source)).put("key".into(), "lost".into(), WriteOptions::default()).await.unwrap();
        assert_eq!(run.next().await, Ok(None));
        for (node, image) in images {
            kill(cluster, node);
            cluster.put_back(node, image);
        }
        NODES.into_iter().for_each(|node| cluster.start(node));
        sleep(SETTLED).await;

        assert_eq!(run.next().await, Ok(Some(Ended::OtherTimeline)), "the standby mixes two histories");
        assert_eq!(start().await.next().await, Ok(Some(Ended::OtherTimeline)));
        assert!(has_key().await);

        let mut run = start().await;
        run.accept_recovery().await.unwrap();
        assert_eq!(run.next().await, Ok(None));
        assert!(!has_key().await);
    });
}

#[test]
fn a_standby_that_is_put_back_to_a_snapshot_copies_the_gap_again() {
    simulated(async |standby| {
        let source = Cluster::started(|_| {}, |_| {});
        let clock = Clock::virtual_from(EPOCH_MS, 0);
        sleep(SETTLED).await;
        let mut run = after_first_round(&source, standby, &clock).await;

        let images = NODES.map(|node| (node, standby.image(node)));
        let kv = Kv::new(client(&NODES, &source, &clock));
        kv.put("key".into(), "value".into(), WriteOptions::default()).await.unwrap();
        assert_eq!(run.next().await, Ok(None));

        // No round fails meanwhile, as after a restart within the deadline of a request.
        for (node, image) in images {
            kill(standby, node);
            standby.put_back(node, image);
        }
        NODES.into_iter().for_each(|node| standby.start(node));
        sleep(SETTLED).await;

        assert!(run.next().await.is_err(), "the run continues behind the gap");
        assert_eq!(run.next().await, Ok(None));
        let options = ReadOptions { read: OWN_STATE, deadline: None };
        let copied = Kv::new(client(&NODES, standby, &clock)).get("key".into(), options).await.unwrap();
        assert!(copied.found.is_some());
    });
}

#[test]
fn a_restarted_node_of_a_drill_says_so_without_placement() {
    simulated(async |standby| {
        let source = Cluster::started(|_| {}, |_| {});
        let clock = Clock::virtual_from(EPOCH_MS, 0);
        sleep(SETTLED).await;
        after_first_round(&source, standby, &clock).await;
        promote(&mut Target::new(client(&NODES, standby, &clock)), true).await.unwrap();
        sleep(SETTLED).await;

        NODES.into_iter().for_each(|node| kill(standby, node));
        standby.start(NODES[0]);
        sleep(SETTLED).await;

        let status = Admin::new(client(&NODES[..1], standby, &clock)).status(None).await.unwrap();
        assert!(status.lineage.is_drill && status.lineage.source.is_none(), "{:?}", status.lineage);
    });
}

async fn after_first_round(source: &Cluster, standby: &Cluster, clock: &Clock) -> Run {
    let source = (Source::new(client(&NODES, source, clock)), ClusterId([1; 16]));
    let mut run = Run::start(source, Target::new(client(&NODES, standby, clock))).await.unwrap();
    assert_eq!(run.next().await, Ok(None));
    run
}
