//! A run whose faults are never repaired. It checks progress meanwhile:
//!
//! 1. Reads and writes of all shards succeed within 30 s through each running node, also atomic ones.
//! 2. The leaders come to rest.
//! 3. At the end, the bank transfers money and keeps its sum.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate::env::rng::Randomness;
use quorate::testkit::mix::Target;
use quorate::types::overview::Arrangement;
use quorate::types::request::{Mutation, ReadKind, Write, WriteKind};
use quorate::types::{GroupId, Key, NodeId, RequestId};
use quorate::wire::request::{Call, Get, KeyRequest, Request};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::super::bank::{self, Bank};
use super::super::fault::Plan;
use super::super::fault::liveness::{AT_REST_MS, ENDS_MS};
use super::super::watch::Watch;
use super::{FIRST, Run};

/// The promised time for a request, with all its attempts.
const PROGRESS_MAX: Duration = Duration::from_secs(30);
const ATTEMPT_MAX: Duration = Duration::from_secs(3);
const RETRY_PAUSE: Duration = Duration::from_millis(200);
const ROUND_PAUSE: Duration = Duration::from_secs(2);
const RULE_APPLIED_WITHIN: Duration = Duration::from_secs(5);
/// Placement may still move each leader once for balance.
const TERMS_AT_REST_MAX: u64 = 1;

impl Run {
    pub(super) async fn play_liveness(&mut self, plan: &Plan, is_placement_paused: bool) {
        for id in self.cluster.ids() {
            self.cluster.start(id);
        }
        if !self.wait_for("a first leader", FIRST, Run::settled).await {
            return;
        }
        if plan.read_nodes.is_some() {
            self.set_rule("", 3);
            sleep(RULE_APPLIED_WITHIN).await;
        }
        self.split_accounts().await;
        self.arrange(vec![Arrangement::SetPaused(is_placement_paused)]);

        let mut probes = JoinSet::new();
        for node in self.cluster.ids().into_iter().filter(|node| !plan.dead_nodes().contains(&node.0)) {
            probes.spawn(Probe { node, target: self.target(), watch: Arc::clone(&self.watch) }.run());
        }
        self.inject_during(plan, 0..AT_REST_MS).await;
        let terms = self.terms();
        self.inject_during(plan, AT_REST_MS..ENDS_MS).await;
        self.check_rest(&terms);

        let bank = Bank::start(&self.target());
        self.wait_for_transfers(&bank).await;
        bank.stop().await.into_iter().for_each(|violation| self.watch.report(violation));
    }

    /// The highest term of each group.
    fn terms(&self) -> BTreeMap<GroupId, u64> {
        let mut terms = BTreeMap::new();
        for group in self.cluster.open().into_iter().flat_map(|(_, opened)| opened.registry.groups()) {
            let term: &mut u64 = terms.entry(group.id()).or_default();
            *term = group.view().term.max(*term);
        }
        terms
    }

    fn check_rest(&self, before: &BTreeMap<GroupId, u64>) {
        for (group, term) in self.terms() {
            if let Some(first) = before.get(&group).filter(|first| term > **first + TERMS_AT_REST_MAX) {
                self.watch
                    .report(format!("the leaders of {group} do not come to rest: terms {first} to {term}"));
            }
        }
    }
}

/// A client that knows only one node, as one behind a load balancer. The library would find a way around a broken link.
struct Probe {
    node: NodeId,
    target: Target,
    watch: Arc<Watch>,
}

impl Probe {
    async fn run(self) {
        let beside =
            |account: &Key| Key::from([&account[..], b"/", self.node.to_string().as_bytes()].concat());
        let keys: Vec<Key> = bank::accounts().iter().map(beside).collect();
        loop {
            sleep(ROUND_PAUSE).await;
            // The first key selects the shard that coordinates the write.
            let some = &keys[Randomness.below(keys.len() as u64) as usize..];
            let get = KeyRequest::Get(Get { key: some[0].clone(), read: ReadKind::Linearizable });

            self.repeat("a write to several shards", self.write(some)).await;
            self.repeat("a put", self.write(&some[..1])).await;
            self.repeat("a get", get).await;
        }
    }

    fn write(&self, keys: &[Key]) -> KeyRequest {
        let id = RequestId::new(self.target.wall.wall_ms(), Randomness.bytes());
        let operations = keys.iter().map(|key| Mutation::put(key.clone(), "1".into(), None)).collect();
        KeyRequest::Write(Write { id, kind: WriteKind::Keys { conditions: Vec::new(), operations } })
    }

    async fn repeat(&self, what: &str, request: KeyRequest) {
        let began = Instant::now();
        let call =
            Call { request: Request::Keys(request), deadline: ATTEMPT_MAX, forwarded: false, cluster: None };
        while let Err(error) = self.target.channel.node(self.node).call(call.clone()).await {
            if began.elapsed() > PROGRESS_MAX - ATTEMPT_MAX {
                let at = began - self.target.started;
                return self.watch.report(format!(
                    "no progress: {what} through {} fails from {at:?} on: {error}",
                    self.node
                ));
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}
