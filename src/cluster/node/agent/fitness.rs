//! What a node knows about how well it and the other nodes could lead.
//!
//! Each node asks each other one, as often as `questions.rs` says. The answer names the nodes that the other one cannot call. So a
//! node whose port is closed learns of that through the connections that it opens itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use quorate_api::wire::request::{Call, Channel, Fitness, InternalRequest};
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::TaskResult;
use quorate_base::injected::is_injected;
use quorate_base::types::NodeId;
use quorate_storage::wal::Wal;

use crate::node::agent::links::BrokenLinks;
use crate::node::agent::questions::{Questions, ROUND};
use crate::node::agent::rest::{Rest, Sample};
use crate::node::members::member_list::Nodes;
use crate::node::replicas::registry::Registry;
use crate::raft::{DELAY_VALID_FOR, Group, LATE_FROM};

/// A node that needs longer counts as silent.
const ANSWER_MAX: Duration = Duration::from_secs(2);
/// An answer is current until the next one is expected. Each round without a question extends this.
const ANSWER_VALID_FOR: Duration = Duration::from_millis(1_500);

/// The fitness of this node, and the last answers of the others.
pub struct FitnessTable {
    me: NodeId,
    started: Instant,
    wal: Wal,
    is_stopping: Box<dyn Fn() -> bool + Send + Sync>,
    refuses_puts: Box<dyn Fn() -> bool + Send + Sync>,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    /// Each with the end of its validity; `None` for a node that has not answered the last call.
    answers: BTreeMap<NodeId, Option<(Instant, Fitness)>>,
    links: BrokenLinks,
    /// See [`Questions::lag`].
    lag: Duration,
    is_drained: Option<bool>,
    rest: Option<Rest>,
}

impl FitnessTable {
    pub fn new(
        me: NodeId,
        wal: Wal,
        is_stopping: impl Fn() -> bool + Send + Sync + 'static,
        refuses_puts: impl Fn() -> bool + Send + Sync + 'static,
    ) -> FitnessTable {
        FitnessTable {
            me,
            started: Instant::now(),
            wal,
            is_stopping: Box::new(is_stopping),
            refuses_puts: Box::new(refuses_puts),
            known: Mutex::default(),
        }
    }

    /// Asks the other nodes until `stop`. A silent node does not delay the calls to the others.
    pub async fn run(
        self: Arc<Self>,
        nodes: Nodes,
        registry: Arc<Registry>,
        channel: Arc<dyn Channel>,
        stop: CancellationToken,
    ) -> TaskResult {
        let mut ticks = interval(ROUND);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut round = 0;
        let mut asked = BTreeSet::new();
        let mut calls = FuturesUnordered::new();

        loop {
            // All of these are cancel-safe.
            tokio::select! {
                biased;
                () = stop.cancelled() => return Ok(()),
                Some(node) = calls.next() => {
                    asked.remove(&node);
                }
                _ = ticks.tick() => {
                    round += 1;
                    self.sample_rest(&registry);
                    let due = self.begin_round(round, &nodes(), &asked, &registry);
                    asked.extend(&due);
                    calls.extend(due.into_iter().map(|node| self.ask(node, channel.as_ref())));
                }
            }
        }
    }

    /// The fitness of this node, for this group if one is given.
    pub fn own(&self, group: Option<&Group>) -> Fitness {
        let syncs = self.wal.syncs();
        let last_sync = if syncs.since_last < DELAY_VALID_FOR { syncs.last } else { Duration::ZERO };

        let known = self.known.locked();
        let silent = known.answers.iter().filter(|(_, answer)| answer.is_none());
        let late = known
            .answers
            .iter()
            .filter(|(_, answer)| answer.as_ref().is_some_and(|(_, fitness)| fitness.sync >= LATE_FROM));
        let earlier_delay = known.rest.map_or(Duration::ZERO, |rest| rest.delay(self.started.elapsed()));
        let refuses_puts = (self.refuses_puts)();
        Fitness {
            sync: last_sync.max(syncs.under_way.unwrap_or_default()),
            apply: group.map_or(Duration::ZERO, |group| group.apply_delay().latest.max(earlier_delay)),
            silent_nodes: silent.map(|(node, _)| *node).collect(),
            avoids_leadership: known.is_drained == Some(true) || refuses_puts || (self.is_stopping)(),
            broken_links: known.links.count(),
            lasting_broken_links: known.links.count_lasting(known.lag),
            refuses_puts,
            late_nodes: late.map(|(node, _)| *node).collect(),
        }
    }

    /// The other nodes that have just answered.
    pub fn others(&self) -> BTreeMap<NodeId, Fitness> {
        let known = self.known.locked();
        let current = known.answers.iter().filter_map(|(node, answer)| {
            let (_, fitness) = answer.as_ref().filter(|(until, _)| Instant::now() < *until)?;
            Some((*node, fitness.clone()))
        });
        current.collect()
    }

    /// Their ids, and that of this node.
    pub fn answering(&self) -> BTreeSet<NodeId> {
        self.others().into_keys().chain([self.me]).collect()
    }

    pub(super) fn me(&self) -> NodeId {
        self.me
    }

    /// Whether this node is being drained or decommissioned; `None` if placement has not said so.
    pub(super) fn is_drained(&self) -> Option<bool> {
        self.known.locked().is_drained
    }

    pub(super) fn set_drained(&self, is_drained: Option<bool>) {
        self.known.locked().is_drained = is_drained;
    }

    pub(super) fn begin_rest(&self, delay: Duration) {
        let mut known = self.known.locked();
        known.rest = Some(Rest::begin(known.rest, delay, self.started.elapsed()));
    }

    fn sample_rest(&self, registry: &Registry) {
        let at = self.started.elapsed();
        if !self.known.locked().rest.is_some_and(|rest| rest.lasts(at)) || is_injected("stall-outlasts-links")
        {
            return;
        }

        let groups = registry.groups();
        let is_sync_late = self.wal.syncs().under_way >= Some(LATE_FROM);
        let is_late = is_sync_late || groups.iter().any(|group| group.apply_delay().has_backlog);
        let positions = groups.iter().filter_map(|group| *group.applied().borrow());
        let applied = positions.map(|position| position.index).sum();

        if let Some(rest) = &mut self.known.locked().rest {
            rest.record(Sample { at, is_late, applied });
        }
    }

    /// Returns the nodes to ask now. The calls to those in `asked` are still in progress.
    fn begin_round(
        &self,
        round: u64,
        members: &[NodeId],
        asked: &BTreeSet<NodeId>,
        registry: &Registry,
    ) -> Vec<NodeId> {
        self.update_links(members);
        let questions = Questions::new(self.me, members.len());
        // A small cluster asks all nodes anyway.
        let groups = if questions.lag().is_zero() { Vec::new() } else { registry.groups() };
        let peers: BTreeSet<NodeId> =
            groups.iter().flat_map(|group| group.membership().nodes.into_values()).collect();

        let mut known = self.known.locked();
        known.lag = questions.lag();
        let mut due = Vec::new();
        for &node in members.iter().filter(|node| **node != self.me && !asked.contains(node)) {
            let last = known.answers.get_mut(&node).and_then(Option::as_mut);
            if peers.contains(&node)
                || questions.is_due(round, node, last.as_ref().map(|(_, fitness)| fitness))
            {
                due.push(node);
            } else if let Some((valid_until, _)) = last {
                *valid_until += ROUND;
            }
        }
        due
    }

    fn update_links(&self, members: &[NodeId]) {
        let Known { answers, links, .. } = &mut *self.known.locked();
        answers.retain(|node, _| members.contains(node));

        let last = answers.iter().map(|(node, answer)| (*node, answer.as_ref().map(|(_, fitness)| fitness)));
        links.update(self.me, &last.collect(), ROUND);
    }

    /// Records the answer of a node, and returns that node.
    async fn ask(&self, node: NodeId, channel: &dyn Channel) -> NodeId {
        let call = Call {
            request: InternalRequest::fitness(None),
            deadline: ANSWER_MAX,
            forwarded: false,
            cluster: None,
        };
        let answer = channel.node(node).ask(call).await;
        self.known
            .locked()
            .answers
            .insert(node, answer.ok().map(|fitness| (Instant::now() + ANSWER_VALID_FOR, fitness)));
        node
    }
}
