//! A client whose last endpoint belongs to another cluster, such as a standby, while its own nodes are silent.

use quorate::types::ClusterId;
use quorate::types::node::Member;
use quorate::wire::request::{Channel, Service};
use tokio::time::sleep;

use super::*;

struct TwoClusters {
    own: Cluster,
    other: Cluster,
}

impl Channel for TwoClusters {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        self.own.node(id)
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        if address == "standby:7400" { self.other.service(1) } else { self.own.address(address) }
    }

    fn learn(&self, _member: Member) {}
}

#[tokio::test(start_paused = true)]
async fn only_a_long_silence_moves_a_client_to_another_cluster() {
    for (silence_s, other_keys) in [(7, 0), (40, 1)] {
        let (own, other) = (Cluster::new(), Cluster::new());
        other.state().cluster = ClusterId([9; 16]);
        let channel = Arc::new(TwoClusters { own: own.clone(), other: other.clone() });
        let endpoints = ["n1:7400", "n2:7400", "n3:7400", "standby:7400"].map(String::from).into();
        let options = Options { deadline: Duration::from_secs(30), ..Options::default() };
        let kv = Kv::new(Arc::new(Sender::new(channel, endpoints, ids(START_MS), options).unwrap()));
        put(&kv, "a").await.unwrap();
        put(&kv, "a").await.unwrap();

        for node in [1, 2, 3] {
            (0..100).for_each(|_| own.fault(node, Fault::Hang));
        }
        let outage = async {
            sleep(Duration::from_secs(silence_s)).await;
            own.state().faults.clear();
        };
        let (written, ()) = tokio::join!(put(&kv, "b"), outage);

        written.unwrap();
        assert_eq!(other.state().data.len(), other_keys, "after a silence of {silence_s} s");
    }
}
