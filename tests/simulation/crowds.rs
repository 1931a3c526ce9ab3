//! Many linearizable reads of one key at all nodes, in the few milliseconds around a put. Reads share their rounds only
//! then, and only then does a leader have a commit that it has not published yet.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::{Outcome, WriteOptions};
use quorate::env::rng::Randomness;
use quorate::env::sync::Locked;
use quorate::testkit::mix::Target;
use quorate::types::Timestamp;
use quorate::types::request::{Operation, ReadKind};
use quorate::wire::request::{Call, Get, KeyRequest, Service};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::weak_reads::KEY;
use super::{copies, large_writes};

/// Mean pause between two crowds.
const PAUSE_MS: u64 = 400;
const READS: usize = 16;
/// The reads begin within this time after the put.
const SPREAD_MS: u64 = 24;
/// So rarely is the put a part of a large write.
const LARGE_ONE_IN: u64 = 3;
const READ_MAX: Duration = Duration::from_secs(1);

/// Running clients. Dropping it stops them.
pub struct Crowds {
    _client: JoinSet<()>,
    found: Arc<Mutex<Found>>,
}

#[derive(Default)]
struct Found {
    /// The highest version that a put or a read has returned.
    newest: Timestamp,
    checked: u64,
    violations: Vec<String>,
}

impl Crowds {
    pub fn start(target: &Target) -> Crowds {
        let (mut client, found) = (JoinSet::new(), Arc::<Mutex<Found>>::default());
        let nodes = target.addresses.iter().map(|address| target.channel.address(address));
        client.spawn(run(Kv::new(copies::sender(target, 0)), nodes.collect(), Arc::clone(&found)));
        Crowds { _client: client, found }
    }

    /// Stops the clients and returns all violations.
    pub fn stop(self) -> Vec<String> {
        let mut found = self.found.locked();
        let unchecked = (found.checked == 0).then(|| "no read of a crowd has succeeded".to_owned());
        found.violations.drain(..).chain(unchecked).collect()
    }
}

async fn run(kv: Kv, nodes: Vec<Arc<dyn Service>>, found: Arc<Mutex<Found>>) {
    // A crowd does not wait for the reads of the last one, so that it meets their rounds at a slow node.
    let mut reads = JoinSet::new();
    loop {
        sleep(Duration::from_millis(Randomness.below(2 * PAUSE_MS))).await;
        while reads.try_join_next().is_some() {}
        for node in nodes.iter().cycle().take(READS) {
            reads.spawn(read(Arc::clone(node), Arc::clone(&found)));
        }
        put(&kv, &found).await;
    }
}

async fn put(kv: &Kv, found: &Mutex<Found>) {
    let mut operations = vec![Operation::Put { key: KEY, value: "".into() }];
    if Randomness.below(LARGE_ONE_IN) == 0 {
        operations.extend(large_writes::padding(&KEY));
    }

    let written = kv.write(Vec::new(), operations, WriteOptions::default()).await;
    if let Ok(Outcome::Done { version, .. }) = written.map(|written| written.outcome) {
        let mut found = found.locked();
        found.newest = found.newest.max(version);
    }
}

/// Asks this node and no other one, as a client does that does not know the leader.
async fn read(node: Arc<dyn Service>, found: Arc<Mutex<Found>>) {
    sleep(Duration::from_millis(Randomness.below(SPREAD_MS))).await;
    let least = found.locked().newest;
    let request = KeyRequest::get(Get { key: KEY, read: ReadKind::Linearizable });
    let Ok((stored, _)) =
        node.ask(Call { request, deadline: READ_MAX, forwarded: false, cluster: None }).await
    else {
        return;
    };
    let (version, mut found) = (stored.map_or(Timestamp::ZERO, |stored| stored.version), found.locked());
    found.checked += 1;
    found.newest = found.newest.max(version);
    if version < least {
        found.violations.push(format!(
            "a linearizable read has returned {version} after another request had seen {least}"
        ));
    }
}
