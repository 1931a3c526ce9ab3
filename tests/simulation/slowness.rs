//! Checks that the healthy part of a cluster keeps working while nodes are slow for minutes.
//!
//! 1. No log passes its limit.
//! 2. Requests that need no slow replica keep their speed at every node, and their keys expire in time.
//! 3. If all nodes are slow, requests with a long time limit succeed.
//! 4. A slow leader soon transfers its role.
//!
//! Probes with keys of their own run beside the mixed workload, one through each node. One more client writes more than a narrow
//! link carries.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use quorate::client::Kv;
use quorate::client::kv::{ReadOptions, WriteOptions};
use quorate::env::rng::Randomness;
use quorate::env::sync::Locked;
use quorate::error::Result;
use quorate::testkit::mix::Target;
use quorate::types::request::{Mutation, Operation, Write, WriteKind};
use quorate::types::{GroupId, Key, NodeId, ReplicaId, RequestId, Ttl};
use quorate::wire::request::{Call, KeyRequest};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::cluster::{LOG_BYTES_KEPT, Opened};
use super::copies;
use super::fault::Plan;

/// The keys of the probes begin with one of these, which are in different shards.
const PREFIXES: [&str; 2] = ["a-probe/", "slow/"];
const PAUSE: Duration = Duration::from_millis(500);
/// The time limit of a probe.
const DEADLINE: Duration = Duration::from_secs(60);
/// For a request without slow replicas. A read waits for a second before it leaves a lagging replica.
const FAST_MAX: Duration = Duration::from_secs(2);
const TTL_S: u32 = 2;
/// How much later than its time to live a key may end. A new leader may count that time again.
const EXPIRY_LATE_MAX: Duration = Duration::from_secs(4);
/// What a further leader adds: the time to live, and one look at its shards before and after it.
const RESTART_MAX: Duration = Duration::from_secs(TTL_S as u64 + 1);
const END_OF_KEY: &str = "the end of a key";
/// How much longer a request through a healthy node may take while a slow node leads.
const UNFIT_LEADER_MAX: Duration = Duration::from_secs(8);
/// How long an entry may stay in a log that is too long. In this time, a leader finds that a voter does not catch up.
const OVERDUE_MAX: Duration = Duration::from_secs(50);

/// Running probes and their observations. Dropping it stops them.
pub struct Slowness {
    slow_nodes: Vec<NodeId>,
    are_all_slow: bool,
    _probes: JoinSet<()>,
    late: Arc<Mutex<Vec<Late>>>,
    /// The shards of the probes as each node knows them. A slow node can lead one before it has applied a merge.
    probed: BTreeMap<NodeId, Vec<GroupId>>,
    /// When a slow node led a shard of the probes.
    led_slowly: Vec<Instant>,
    /// When each healthy node began to lead the shard of the expiring keys.
    leaders: Vec<(Instant, NodeId)>,
    /// For each log, the last entry beyond its limit at moments of the last [`OVERDUE_MAX`].
    due: BTreeMap<ReplicaId, VecDeque<(Instant, u64)>>,
    long_logs: BTreeMap<ReplicaId, String>,
}

/// A probe that was slow or has failed.
struct Late {
    what: String,
    began: Instant,
    has_failed: bool,
    node: String,
    /// By how much it has passed its limit.
    excess: Duration,
    ended: Instant,
}

/// Whether a key belongs to the probes.
pub fn is_of_probe(key: &Key) -> bool {
    PREFIXES.iter().any(|prefix| key.starts_with(prefix.as_bytes()))
}

impl Slowness {
    /// `None` if the plan has no lasting slowness.
    pub fn start(target: &Target, plan: &Plan) -> Option<Slowness> {
        let slow_nodes: Vec<NodeId> = plan.slow_nodes().into_iter().map(NodeId).collect();
        if slow_nodes.is_empty() {
            return None;
        }
        let (mut probes, late) = (JoinSet::new(), Arc::default());
        for address in &target.addresses {
            let one = Target { addresses: vec![address.clone()], ..target.clone() };
            let (kv, node) = (Kv::new(copies::sender(&one, 0)), address.clone());
            probes.spawn(Probe { kv, node, target: one, late: Arc::clone(&late) }.run());
        }
        probes.spawn(write_much(Kv::new(copies::sender(target, 0))));
        Some(Slowness {
            are_all_slow: slow_nodes.len() == target.addresses.len(),
            slow_nodes,
            _probes: probes,
            late,
            probed: BTreeMap::new(),
            led_slowly: Vec::new(),
            leaders: Vec::new(),
            due: BTreeMap::new(),
            long_logs: BTreeMap::new(),
        })
    }

    pub fn observe(&mut self, node: NodeId, opened: &Opened) {
        let leads = |prefix: &&str| opened.registry.shard_of(prefix.as_bytes()).is_ok_and(|it| it.leads());
        let shards = PREFIXES.iter().filter_map(|prefix| opened.registry.shard_of(prefix.as_bytes()).ok());
        self.probed.insert(node, shards.map(|shard| shard.group().id()).collect());
        let leads_group =
            |id: &GroupId| opened.registry.group(*id).is_ok_and(|group| group.leading().is_ok());
        if self.slow_nodes.contains(&node) && self.probed.values().flatten().any(leads_group) {
            self.led_slowly.push(Instant::now());
        }
        if !self.slow_nodes.contains(&node)
            && leads(&PREFIXES[1])
            && self.leaders.last().is_none_or(|(_, last)| *last != node)
        {
            self.leaders.push((Instant::now(), node));
        }
        for group in opened.registry.groups() {
            let Some(log) = opened.wal.log(group.replica()) else { continue };
            let due = self.due.entry(group.replica()).or_default();
            if due.back().is_none_or(|(at, _)| at.elapsed() >= PAUSE) {
                let bytes_max = LOG_BYTES_KEPT.max(opened.registry.bytes_of(group.id()));
                due.push_back((Instant::now(), log.purgeable(u64::MAX, bytes_max)));
            }
            let purged = log.state().purged.map_or(0, |purged| purged.index);
            if due.pop_front_if(|(at, _)| at.elapsed() > OVERDUE_MAX).is_some_and(|(_, entry)| purged < entry)
            {
                let (id, view) = (group.id(), group.view());
                let violation = format!("the log of {id} on {node} stays above its limit: {view:?}");
                self.long_logs.entry(group.replica()).or_insert(violation);
            }
        }
    }

    /// Stops the probes and returns the violations.
    pub fn stop(self) -> Vec<String> {
        let late = self.late.locked();
        let late = late.iter().filter(|late| !self.is_excused(late));
        self.long_logs.values().cloned().chain(late.map(|late| late.what.clone())).collect()
    }

    fn is_excused(&self, late: &Late) -> bool {
        if self.are_all_slow {
            return !late.has_failed;
        }
        if self.led_slowly.iter().any(|at| *at + FAST_MAX >= late.began && *at <= late.ended) {
            let is_at_slow_node = self.slow_nodes.iter().any(|node| node.to_string() == late.node);
            return is_at_slow_node || (!late.has_failed && late.excess <= UNFIT_LEADER_MAX);
        }

        // Each other leader begins a time to live again. The limit of the probe allows for one.
        let leaders = self.leaders.iter().filter(|(at, _)| (late.began..late.ended).contains(at)).count();
        let restarts = leaders.saturating_sub(1) as u32;
        late.what.starts_with(END_OF_KEY) && !late.has_failed && late.excess <= restarts * RESTART_MAX
    }
}

async fn write_much(kv: Kv) {
    loop {
        sleep(PAUSE / 2).await;
        // The probes report errors.
        let _ = kv
            .put(format!("{}large", PREFIXES[1]).into(), vec![b'x'; 1_000].into(), WriteOptions::default())
            .await;
    }
}

/// A client that uses one node.
struct Probe {
    kv: Kv,
    node: String,
    target: Target,
    late: Arc<Mutex<Vec<Late>>>,
}

impl Probe {
    async fn run(self) {
        let [first, second] = PREFIXES.map(|prefix| Key::from(format!("{prefix}{}", self.node)));
        let expiring = Key::from(format!("{}{}/expiring", PREFIXES[1], self.node));
        let write = WriteOptions { deadline: Some(DEADLINE), ..WriteOptions::default() };
        let read = ReadOptions { deadline: Some(DEADLINE), ..ReadOptions::default() };
        let ttl = Ttl::from_seconds(TTL_S).expect("it is not 0");
        loop {
            sleep(PAUSE).await;
            self.measure("a put", FAST_MAX, self.kv.put(second.clone(), "1".into(), write)).await;
            self.measure("a put without the library", FAST_MAX, self.put_at_node(second.clone())).await;
            self.measure("a get", FAST_MAX, self.kv.get(second.clone(), read)).await;
            let puts = [&first, &second].map(|key| Operation::Put { key: key.clone(), value: "2".into() });
            self.measure("a write to two shards", FAST_MAX, self.kv.write(Vec::new(), puts.into(), write))
                .await;
            let both = self.kv.batch_get(vec![first.clone(), second.clone()], read);
            self.measure("a read of two shards", FAST_MAX, both).await;
            let put = self.kv.put_with_ttl(Vec::new(), (expiring.clone(), "3".into()), ttl, write);
            self.measure("a put with a time to live", FAST_MAX, put).await;
            let expired = async {
                while self.kv.get(expiring.clone(), read).await?.found.is_some() {
                    sleep(PAUSE / 2).await;
                }
                Ok(())
            };
            self.measure(END_OF_KEY, ttl.duration() + EXPIRY_LATE_MAX, expired).await;
        }
    }

    /// Asks only the node of the probe. The library would follow a refusal to the leader.
    async fn put_at_node(&self, key: Key) -> Result<()> {
        let id = RequestId::new(self.target.wall.wall_ms(), Randomness.bytes());
        let operations = vec![Mutation::put(key, "4".into(), None)];
        let write = Write { id, kind: WriteKind::Keys { conditions: Vec::new(), operations } };
        let node = self.target.channel.address(&self.node);
        loop {
            let request = KeyRequest::write(write.clone());
            if node.ask(Call { request, deadline: DEADLINE, forwarded: false, cluster: None }).await.is_ok() {
                return Ok(());
            }
            sleep(PAUSE / 5).await;
        }
    }

    async fn measure<T>(&self, what: &str, limit: Duration, request: impl Future<Output = Result<T>>) {
        let began = Instant::now();
        let error = match tokio::time::timeout(DEADLINE + limit, request).await {
            Ok(answer) => answer.err().map(|error| error.to_string()),
            Err(_) => Some("it has not ended".to_owned()),
        };
        let ended = Instant::now();
        if error.is_some() || ended - began > limit {
            let (node, at, took) = (&self.node, began - self.target.started, ended - began);
            let what =
                format!("{what} through {node} at {at:?} has taken {took:?}, with the error {error:?}");
            self.late.locked().push(Late {
                what,
                began,
                has_failed: error.is_some(),
                node: node.clone(),
                excess: took.saturating_sub(limit),
                ended,
            });
        }
    }
}
