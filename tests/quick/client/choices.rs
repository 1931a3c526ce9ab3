//! How a new client chooses its cluster, with the cases of `clients/choices.txt`, which all libraries share.

use std::collections::BTreeMap;
use std::sync::Mutex;

use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use quorate::types::ClusterId;
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::types::request::ReadKind;
use quorate::wire::request::{
    AdminRequest, AppendRequest, AppendResponse, Call, Channel, Lineage, Request, Response, Route, Service,
    SnapshotHeader,
};
use tokio::time::sleep;

use super::*;

/// The endpoints of a case. The first has the address `e0`.
#[derive(Clone)]
struct Site {
    endpoints: Arc<Mutex<Vec<String>>>,
    clusters: Arc<BTreeMap<String, Cluster>>,
    /// The cluster of each write, and when it has arrived.
    writes: Arc<Mutex<Vec<(String, Instant)>>>,
}

struct Endpoint {
    site: Site,
    index: usize,
}

fn name_of(endpoint: &str) -> &str {
    endpoint.split(' ').next().unwrap()
}

fn id_of(name: &str) -> ClusterId {
    ClusterId(format!("{name:16}").into_bytes().try_into().unwrap())
}

fn cluster_named(name: &str, endpoints: &[String]) -> Cluster {
    let source = match name {
        "standby" | "promoted" => Some(id_of("source")),
        "second" => Some(id_of("promoted")),
        "foreign" => Some(id_of("unlisted")),
        _ => None,
    };
    let is_member = |other: &str| other == name || (name, other) == ("source", "stray");
    let members = (0..endpoints.len()).filter(|index| is_member(name_of(&endpoints[*index])));

    let cluster = Cluster::new();
    cluster.state().cluster = id_of(name);
    cluster.state().lineage = Lineage { is_standby: name == "standby", source, is_drill: name == "drill" };
    let mut addresses: Vec<String> = members.map(|index| format!("e{index}")).collect();
    if name == "foreign" {
        addresses.extend(["e8", "e9"].map(String::from));
    }
    // The fake has at least three nodes.
    cluster.state().addresses = addresses.iter().cycle().take(addresses.len().max(3)).cloned().collect();
    cluster
}

impl Site {
    fn new(case: &str) -> Site {
        let endpoints: Vec<String> = case.split(',').map(|endpoint| endpoint.trim().to_owned()).collect();
        let names = endpoints.iter().map(|endpoint| name_of(endpoint));
        let clusters = names.map(|name| (name.to_owned(), cluster_named(name, &endpoints))).collect();
        Site {
            endpoints: Arc::new(Mutex::new(endpoints)),
            clusters: Arc::new(clusters),
            writes: Arc::default(),
        }
    }

    fn client(&self) -> Kv {
        let endpoints = self.endpoints.lock().unwrap().clone();
        let required = endpoints.iter().find(|endpoint| endpoint.ends_with("required"));
        let options = Options { cluster: required.map(|it| id_of(name_of(it))), ..Options::default() };

        let addresses = (0..endpoints.len()).map(|index| format!("e{index}")).collect();
        Kv::new(Arc::new(Sender::new(Arc::new(self.clone()), addresses, ids(START_MS), options).unwrap()))
    }

    fn set(&self, index: usize, endpoint: &str) {
        endpoint.clone_into(&mut self.endpoints.lock().unwrap()[index]);
    }

    fn drill(&self, name: &str) {
        self.clusters[name].state().lineage = Lineage { is_drill: true, ..Lineage::default() };
    }
}

impl Channel for Site {
    fn node(&self, _: NodeId) -> Arc<dyn Service> {
        unreachable!("a client calls addresses")
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        Arc::new(Endpoint { site: self.clone(), index: address[1..].parse().unwrap() })
    }

    fn learn(&self, _: Member) {}
}

impl Service for Endpoint {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response, Error>> {
        let site = self.site.clone();
        let address = format!("e{}", self.index);
        let endpoint = site.endpoints.lock().unwrap()[self.index].clone();
        async move {
            if endpoint.contains("down") {
                return Err(Error::unavailable(address, "connection refused"));
            }
            if endpoint.contains("silent") {
                return futures::future::pending().await;
            }

            if matches!(call.request, Request::Admin(AdminRequest::Status(_))) {
                let delay_ms = match endpoint.split(' ').nth(1) {
                    Some("slow") => 100,
                    Some("late") => 400,
                    _ => 10,
                };
                sleep(Duration::from_millis(delay_ms)).await;
            }
            if call.request.write_id().is_some() {
                site.writes.lock().unwrap().push((name_of(&endpoint).to_owned(), Instant::now()));
            }
            let node = site.clusters[name_of(&endpoint)].service(1);
            node.call(call).await
        }
        .boxed()
    }

    fn append(
        &self,
        _: Route,
        _: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse, Error>> {
        unreachable!("a client appends nothing")
    }

    fn snapshot(
        &self,
        _: SnapshotHeader,
        _: BoxStream<'static, Result<Bytes, Error>>,
    ) -> BoxFuture<'static, Result<Vote, Error>> {
        unreachable!("a client sends no snapshot")
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_client_chooses_the_cluster_that_all_libraries_do() {
    let lines = include_str!("../../../clients/choices.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (case, expected) = line.split_once(" -> ").unwrap();
        let site = Site::new(case);
        let began = Instant::now();

        let answer = put(&site.client(), "a").await;
        let result = match (answer, &site.writes.lock().unwrap()[..]) {
            (Ok(_), [(name, at)]) => format!("{name} after {} ms", (*at - began).as_millis()),
            (Err(Error::Invalid { .. }), []) => "invalid".to_owned(),
            (Err(Error::Unavailable { .. }), []) => "unavailable".to_owned(),
            other => format!("{other:?}"),
        };
        assert_eq!(result, expected, "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_client_that_begins_at_a_standby_writes_nothing_there_after_a_drill_and_finds_the_source() {
    let site = Site::new("standby, standby, source down");
    site.clusters["source"].store("price", "2");
    let kv = site.client();
    let follower = ReadOptions { read: ReadKind::Follower, ..ReadOptions::default() };
    assert_eq!(kv.get("price".into(), follower).await.unwrap().found, None);

    site.drill("standby");
    let refusal = put(&kv, "a").await.unwrap_err();
    assert!(refusal.to_string().contains("promoted in a drill"), "{refusal}");
    get(&kv, "price").await.unwrap_err();

    site.set(2, "source");
    sleep(Duration::from_secs(60)).await;
    assert_eq!(kv.cluster().await, Ok(id_of("source")));
}

#[tokio::test(start_paused = true)]
async fn a_running_client_does_not_follow_a_drill_that_has_most_of_its_endpoints() {
    let site = Site::new("drill, drill, source");
    let kv = site.client();
    put(&kv, "a").await.unwrap();

    site.set(2, "source down");
    put(&kv, "b").await.unwrap_err();
    assert!(site.clusters["drill"].state().data.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_running_client_does_not_follow_a_source_that_starts_empty() {
    for (case, last) in [
        ("source, source, source, promoted", "promoted"),
        ("source, source, source, promoted down", "promoted late"),
        ("source down, source down, source down, other", "other late"),
    ] {
        let site = Site::new(case);
        let kv = site.client();
        put(&kv, "a").await.unwrap();

        site.clusters["source"].state().cluster = id_of("empty");
        for (index, endpoint) in ["source", "source", "source", last].into_iter().enumerate() {
            site.set(index, endpoint);
        }
        for key in ["b", "c"] {
            put(&kv, key).await.unwrap();
            assert_eq!(kv.cluster().await, Ok(id_of(name_of(last))), "{case}");
            sleep(Duration::from_secs(60)).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_running_client_waits_for_its_promoted_cluster_beside_an_unrelated_one() {
    let site = Site::new("other, other, other, promoted");
    let kv = site.client();
    put(&kv, "a").await.unwrap();

    site.set(3, "promoted down");
    put(&kv, "b").await.unwrap_err();
    assert!(site.clusters["other"].state().data.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_client_that_starts_before_all_nodes_still_chooses() {
    let site = Site::new("drill down, source down");
    let kv = site.client();
    let starts = async {
        for (index, endpoint) in ["drill", "source"].into_iter().enumerate() {
            sleep(Duration::from_secs(2)).await;
            site.set(index, endpoint);
        }
    };

    tokio::join!(put(&kv, "a"), starts).0.unwrap();
    assert_eq!(site.clusters["source"].state().data.len(), 1);
}
