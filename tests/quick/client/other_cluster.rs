//! Other clusters at the endpoints of a client.

use quorate::client::WatchOptions;
use quorate::types::ClusterId;
use quorate::types::node::Member;
use quorate::wire::request::{Channel, Lineage, Service};
use tokio::time::sleep;

use super::*;

const OTHER: ClusterId = ClusterId([9; 16]);
const ENDPOINTS: [&str; 4] = ["n1:7400", "n2:7400", "n3:7400", "standby:7400"];
const MINUTE: Duration = Duration::from_secs(60);

/// The other cluster has the last endpoint, and those that it has taken.
struct TwoClusters {
    own: Cluster,
    other: Cluster,
    taken: std::sync::Mutex<Vec<&'static str>>,
}

impl Channel for TwoClusters {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        self.own.node(id)
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        if self.taken.lock().unwrap().contains(&address) {
            self.other.service(1)
        } else {
            self.own.address(address)
        }
    }

    fn learn(&self, _member: Member) {}
}

impl TwoClusters {
    fn new() -> Arc<TwoClusters> {
        let other = Cluster::new();
        other.state().cluster = OTHER;
        Arc::new(TwoClusters { own: Cluster::new(), other, taken: vec!["standby:7400"].into() })
    }

    /// A client that has written once, and is then idle.
    async fn client(self: &Arc<Self>, cluster: Option<ClusterId>) -> Kv {
        let endpoints = ENDPOINTS.map(String::from).into();
        let channel = Arc::<TwoClusters>::clone(self);
        let sender =
            Sender::new(channel, endpoints, ids(START_MS), Options { cluster, ..Options::default() });
        let kv = Kv::new(Arc::new(sender.unwrap()));

        put(&kv, "first").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        kv
    }

    fn make_standby(&self, is_promoted: bool) {
        let source = Some(self.own.state().cluster);
        self.other.state().lineage = Lineage { is_standby: !is_promoted, source, is_drill: false };
    }

    fn fail_own_nodes(&self, fault: impl Fn() -> Fault) {
        for node in [1, 2, 3] {
            (0..1_000).for_each(|_| self.own.fault(node, fault()));
        }
    }
}

fn refusal() -> Fault {
    Fault::Refuse(Error::unavailable("the node", "connection refused"))
}

#[tokio::test(start_paused = true)]
async fn an_idle_client_passes_another_cluster_at_the_address_of_its_node() {
    for is_required in [false, true] {
        let site = TwoClusters::new();
        let own = site.own.state().cluster;
        let kv = site.client(is_required.then_some(own)).await;

        site.taken.lock().unwrap().push("n1:7400");
        for key in ["soon", "later"] {
            put(&kv, key).await.unwrap();
            sleep(MINUTE).await;
        }
        assert_eq!(site.own.state().data.len(), 3);
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_majority_of_the_endpoints_or_the_promoted_standby_is_followed() {
    let cases = [(2, None, false), (3, None, true), (3, Some(false), false), (1, Some(true), true)];
    for (count, is_promoted, is_followed) in cases {
        for fault in [refusal, || Fault::Hang] {
            let site = TwoClusters::new();
            let kv = site.client(None).await;
            site.taken.lock().unwrap().extend(&ENDPOINTS[4 - count..]);
            if let Some(is_promoted) = is_promoted {
                site.make_standby(is_promoted);
            }

            site.fail_own_nodes(fault);
            for _ in 0..3 {
                let answer = get(&kv, "first").await;
                assert_eq!(answer.is_ok(), is_followed, "{count} endpoints, {is_promoted:?}: {answer:?}");
                sleep(MINUTE).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_finds_the_promoted_standby_beside_its_source_and_does_not_return() {
    let site = TwoClusters::new();
    let kv = site.client(None).await;
    let source = kv.cluster().await.unwrap();
    site.make_standby(true);
    for _ in 0..2 {
        sleep(MINUTE).await;
        assert_eq!(kv.cluster().await, Ok(OTHER));
    }

    let first_batch = kv.watch_in(source, WatchOptions::of(KeyRange::ALL)).next().await;
    assert!(first_batch.unwrap().unwrap_err().is_history_lost());
}

#[tokio::test(start_paused = true)]
async fn an_uncertain_write_is_not_repeated_in_another_cluster() {
    let site = TwoClusters::new();
    let kv = site.client(None).await;
    site.make_standby(true);
    site.fail_own_nodes(|| Fault::LoseAnswer);

    assert_eq!(put(&kv, "a").await.unwrap_err().effect(), Effect::Unknown);
    assert!(site.other.state().data.is_empty());
    put(&kv, "b").await.unwrap();
    assert_eq!(site.other.state().data.len(), 1);
}
