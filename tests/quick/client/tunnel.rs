//! A client reaches one cluster through a tunnel, while the addresses advertised by this cluster belong to
//! another one.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use quorate::client::kv::{ScanOptions, WriteOptions};
use quorate::client::sender::Options;
use quorate::client::{Admin, Kv, Sender};
use quorate::error::Error;
use quorate::types::node::Member;
use quorate::types::{ClusterId, KeyRange, NodeId};
use quorate::wire::request::{Channel, Service};

use super::{get, ids, put};
use crate::fake::{Cluster, Fault, START_MS};

/// A cluster whose first node is reachable at `tunnel:1`. On the client's side, the addresses that its nodes
/// advertise belong to nodes of another cluster.
struct Tunnel {
    far: Cluster,
    near: Cluster,
}

impl Channel for Tunnel {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        self.far.node(id)
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        match address {
            "tunnel:1" => self.far.service(1),
            address => self.near.address(address),
        }
    }

    fn learn(&self, _member: Member) {}
}

fn through_tunnel(far: &Cluster, near: &Cluster) -> Arc<Sender> {
    let tunnel = Arc::new(Tunnel { far: far.clone(), near: near.clone() });
    let endpoints = vec!["tunnel:1".to_string()];
    let sender = Sender::new(tunnel, endpoints, ids(START_MS), Options::default());
    Arc::new(sender.unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_learned_address_is_avoided_after_another_cluster_answered_there() {
    let (far, near) = (Cluster::new(), Cluster::new());
    near.state().cluster = ClusterId([2; 16]);
    far.state().leader = Some(2);
    let sender = through_tunnel(&far, &near);
    let kv = Kv::new(Arc::clone(&sender));
    for key in ["a", "b", "c"] {
        put(&kv, key).await.unwrap();
        assert!(get(&kv, key).await.unwrap().is_some());
    }
    let range = kv.delete_range(KeyRange::ALL, 2, WriteOptions::default());
    assert_eq!(range.await.unwrap().deleted, 2);
    let mut left = kv.scan(ScanOptions::of(KeyRange::ALL));
    assert_eq!(left.next().await.unwrap().unwrap().items.len(), 1);
    // The client contacts the address once, and avoids it afterwards.
    assert_eq!(near.take_calls(), "n2 get");
    assert!(near.state().versions.is_empty());

    let each = Duration::from_secs(1);
    let seen = Admin::new(sender).cluster(each).await.unwrap();
    let nodes: Vec<u64> = seen.nodes.keys().map(|node| node.0).collect();
    assert_eq!(nodes, [1]);
}

#[tokio::test(start_paused = true)]
async fn a_read_survives_a_learned_address_that_is_not_a_node() {
    let (far, near) = (Cluster::new(), Cluster::new());
    far.state().leader = Some(2);
    near.fault(2, Fault::Refuse(Error::Internal("404".into())));
    let kv = Kv::new(through_tunnel(&far, &near));
    put(&kv, "a").await.unwrap();
    assert!(get(&kv, "a").await.unwrap().is_some());
    assert_eq!(far.take_calls(), "n1 write n1 status n1 get");
}

#[tokio::test(start_paused = true)]
async fn the_first_scan_of_a_client_ends_when_another_cluster_takes_over() {
    let cluster = Cluster::new();
    ["a", "b"].into_iter().for_each(|key| cluster.store(key, "1"));
    let kv = Kv::new(through_tunnel(&cluster, &cluster));
    let scan = || kv.scan(ScanOptions { page_keys: 1, ..ScanOptions::of(KeyRange::ALL) });
    let mut pages = scan();
    pages.next().await.unwrap().unwrap();

    cluster.state().cluster = ClusterId([2; 16]);
    assert!(pages.next().await.unwrap().unwrap_err().is_history_lost());
    assert!(scan().all(async |page| page.is_ok()).await, "a new scan reads the new cluster");
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_follows_its_endpoint_to_a_promoted_standby() {
    let [behind_proxy, source] = [Cluster::new(), Cluster::new()];
    let admin = Admin::new(through_tunnel(&behind_proxy, &source));
    let first = admin.status(None).await.unwrap().cluster;
    behind_proxy.fault(1, Fault::Refuse(Error::unavailable("the proxy", "it restarts")));
    behind_proxy.state().cluster = ClusterId([2; 16]);
    assert_eq!(admin.status(None).await.unwrap().cluster, first, "the source still runs");

    // In paused time. Polling would send the requests that this client must not need.
    tokio::time::sleep(Duration::from_secs(11)).await;
    assert_eq!(admin.status(None).await.unwrap().cluster, ClusterId([2; 16]));
}

#[tokio::test(start_paused = true)]
async fn the_question_for_the_cluster_has_the_deadline_of_its_scan() {
    let cluster = Cluster::new();
    [Fault::Pass, Fault::Hang].into_iter().for_each(|fault| cluster.fault(1, fault));
    let mut scan = ScanOptions::of(KeyRange::ALL);
    scan.options.deadline = Some(Duration::from_millis(200));

    let began = tokio::time::Instant::now();
    let page = Kv::new(through_tunnel(&cluster, &cluster)).scan(scan).next().await;
    assert!(matches!(page, Some(Err(_))) && began.elapsed() < Duration::from_secs(1), "{page:?}");
}
