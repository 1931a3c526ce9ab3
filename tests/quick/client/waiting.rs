//! Requests that wait in the client, or on a slow link.

use std::sync::Mutex;

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use futures::stream::BoxStream;
use quorate::types::Ttl;
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::wire::request::{
    AppendRequest, AppendResponse, Call, Channel, Request, Response, Route, Service, SnapshotHeader,
};
use tokio::time::{sleep, sleep_until};

use super::*;

/// Carries one request for keys at a time to the first node. A cancelled request still takes its time.
#[derive(Clone)]
struct Link {
    cluster: Cluster,
    each: Duration,
    free_at: Arc<Mutex<Instant>>,
}

impl Channel for Link {
    fn node(&self, _id: NodeId) -> Arc<dyn Service> {
        Arc::new(self.clone())
    }

    fn address(&self, _address: &str) -> Arc<dyn Service> {
        Arc::new(self.clone())
    }

    fn learn(&self, _member: Member) {}
}

impl Service for Link {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response, Error>> {
        let node = self.cluster.service(1);
        if !matches!(call.request, Request::Keys(_)) {
            return node.call(call);
        }
        let mut free_at = self.free_at.lock().unwrap();
        *free_at = Instant::now().max(*free_at) + self.each;
        sleep_until(*free_at).then(move |()| node.call(call)).boxed()
    }

    fn append(
        &self,
        _route: Route,
        _requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse, Error>> {
        unreachable!("a client appends nothing")
    }

    fn snapshot(
        &self,
        _snapshot: SnapshotHeader,
        _chunks: BoxStream<'static, Result<Bytes, Error>>,
    ) -> BoxFuture<'static, Result<Vote, Error>> {
        unreachable!("a client sends no snapshot")
    }
}

fn over_link(cluster: &Cluster, each: Duration) -> Kv {
    let link = Link { cluster: cluster.clone(), each, free_at: Arc::new(Mutex::new(Instant::now())) };
    let sender = Sender::new(Arc::new(link), vec!["n1:7400".to_owned()], ids(START_MS), Options::default());
    Kv::new(Arc::new(sender.unwrap()))
}

#[tokio::test(start_paused = true)]
async fn more_puts_than_fit_into_the_deadline_are_stored_or_certainly_not_and_lose_no_lock() {
    let cluster = Cluster::new();
    let kv = over_link(&cluster, Duration::from_millis(1));
    let lock = kv.lock("lock".into(), Ttl::from_seconds(6).unwrap(), None).await.unwrap().unwrap();
    let puts = (0..12_000).map(|key| kv.put(key.to_string().into(), "x".into(), WriteOptions::default()));
    let results = join_all(puts).await;
    for error in results.iter().filter_map(|result| result.as_ref().err()) {
        assert!(matches!(error, Error::Overloaded { .. }), "{error}");
    }
    let stored = results.iter().filter(|result| result.is_ok()).count();
    assert!((9_000..10_000).contains(&stored), "{stored}");
    assert_eq!(cluster.state().data.len(), stored + 1);
    assert!(lock.is_held());
}

#[tokio::test(start_paused = true)]
async fn requests_that_are_not_polled_delay_no_other() {
    let kv = all(&Cluster::new());
    let mut gets: Vec<_> = (0..2_000).map(|_| get(&kv, "a").boxed()).collect();
    assert!(gets.iter_mut().all(|get| get.now_or_never().is_none()));
    let started = Instant::now();
    put(&kv, "a").await.unwrap();
    assert_eq!(started.elapsed(), Duration::ZERO);
}

#[tokio::test(start_paused = true)]
async fn a_put_that_is_dropped_while_it_waits_is_never_sent() {
    let cluster = Cluster::new();
    let kv = all(&cluster);
    let mut gets: Vec<_> = (0..2_000).map(|_| get(&kv, "a").boxed()).collect();
    assert!(gets.iter_mut().all(|get| get.now_or_never().is_none()));
    assert_eq!(put(&kv, "a").now_or_never(), None);
    sleep(Duration::from_secs(1)).await;
    assert!(cluster.state().versions.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_megabyte_passes_a_link_of_three_megabits_per_second() {
    let (cluster, transfer) = (Cluster::new(), Duration::from_millis(2_700));
    let kv = over_link(&cluster, transfer);
    let (value, started) = (Bytes::from(vec![7_u8; 1_000_000]), Instant::now());
    kv.put("a".into(), value.clone(), WriteOptions::default()).await.unwrap();
    assert!(started.elapsed() < 2 * transfer, "the first attempt has enough time");
    assert!(get(&kv, "a").await.unwrap() == Some(value));
}
