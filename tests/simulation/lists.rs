//! Clients of etcd that create and delete keys, and count them at recent revisions. Each count must be the number of keys that
//! a plain read of the same revision returns. They also hold leases (`leases.rs`).
//!
//! The simulated network does not carry the etcd API, so each node has one such client among its own tasks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::env::clock::Clock;
use quorate::env::rng::Randomness;
use quorate::error::Result;
use quorate::etcd::names;
use quorate::server::etcd::{EtcdApi, EtcdApis};
use quorate::server::host_cell::HostCell;
use quorate::types::Key;
use quorate::wire::proto::etcd::request_op::Request;
use quorate::wire::proto::etcd::{
    CompactionRequest, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use quorate::wire::request::EtcdCommand;
use tokio::time::{Instant, sleep};

use crate::leases;

const KEYS: u64 = 32;
const SEGMENT_KEYS: usize = 2;
/// Mean pause of a client.
const PAUSE_MS: u64 = 400;
const REQUEST_MAX: Duration = Duration::from_secs(3);

/// What the clients on all nodes share.
#[derive(Default)]
pub struct Lists {
    is_running: AtomicBool,
    violations: Mutex<Vec<String>>,
}

impl Lists {
    pub fn start(&self) {
        self.is_running.store(true, Ordering::Relaxed);
    }

    /// Lets the clients end their requests, and returns all violations.
    pub fn stop(&self) -> Vec<String> {
        self.is_running.store(false, Ordering::Relaxed);
        std::mem::take(&mut self.violations.lock().expect("nothing panics under this lock"))
    }

    /// The client of one node. It ends with the node.
    pub async fn run(self: Arc<Lists>, host: HostCell, clock: Clock) {
        let apis = EtcdApis::new(host, clock, String::new(), None, String::new());
        let api = apis.api_with_segments(names::keyspace(), SEGMENT_KEYS);
        tokio::join!(self.repeat(|| change_and_count(&api)), self.repeat(|| leases::hold(&api)));
    }

    async fn repeat<Check: Future<Output = Result<Option<String>>>>(&self, check: impl Fn() -> Check) {
        loop {
            sleep(Duration::from_millis(1 + Randomness.below(2 * PAUSE_MS))).await;
            if self.is_running.load(Ordering::Relaxed)
                && let Ok(Some(violation)) = check().await
            {
                self.violations.lock().expect("nothing panics under this lock").push(violation);
            }
        }
    }
}

fn key(number: u64) -> Key {
    Key::from(format!("{number:02}"))
}

/// Returns a violation.
async fn change_and_count(api: &EtcdApi) -> Result<Option<String>> {
    let until = Instant::now() + REQUEST_MAX;
    let Ok(changed) = api.command(EtcdCommand::txn(changes()), Vec::new(), until).await? else {
        return Ok(None);
    };
    let revision = (changed.header.unwrap_or_default().revision - Randomness.below(8) as i64).max(1);
    if Randomness.below(30) == 0 {
        let compaction = EtcdCommand::compact(CompactionRequest { revision, physical: false });
        api.command(compaction, Vec::new(), until).await?.ok();
    }
    let (key, range_end) = (key(Randomness.below(KEYS / 4)), key(KEYS - Randomness.below(KEYS / 4)));
    let plain = RangeRequest { key, range_end, revision, ..Default::default() };
    let limited = RangeRequest { limit: 1, count_only: Randomness.below(2) == 0, ..plain.clone() };
    let (Ok(counted), Ok(read)) = (api.range(&limited, until).await?, api.range(&plain, until).await?) else {
        return Ok(None);
    };
    let (counted, read) = (counted.count, read.kvs.len() as i64);
    Ok((counted != read).then(|| format!("the count is {counted} instead of {read} for {limited:?}")))
}

/// Puts some neighboring keys, and deletes one of them or another one.
fn changes() -> TxnRequest {
    let (first, count) = (Randomness.below(KEYS), Randomness.below(8));
    let put = |number| Request::RequestPut(PutRequest { key: key(number % KEYS), ..Default::default() });
    let delete = DeleteRangeRequest { key: key(Randomness.below(KEYS)), ..Default::default() };
    let mut requests: Vec<Request> = (first..first + count).map(put).collect();
    requests.insert(Randomness.below(count + 1) as usize, Request::RequestDeleteRange(delete));
    let success = requests.into_iter().map(|request| RequestOp { request: Some(request) });
    TxnRequest { success: success.collect(), ..Default::default() }
}
