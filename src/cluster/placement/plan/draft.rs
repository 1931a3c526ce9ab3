//! A plan in progress. Pure.
//!
//! It counts what each node will have once everything in progress or planned is done, so that later decisions
//! do not repeat earlier ones. It also enforces the limits of the policy. Read replicas have a limit of their own, so that
//! slow ones never delay a voter.

use std::collections::{BTreeMap, BTreeSet};

use quorate_base::types::node::Duty;
use quorate_base::types::operator::{Action, Goal, Operator};
use quorate_base::types::policy::Policy;
use quorate_base::types::rule::Rule;
use quorate_base::types::shard::Replica;
use quorate_base::types::{NodeId, ReplicaKind, ShardId, Timestamp};

use crate::placement::node::{Health, NodeView, Unfit};
use crate::placement::plan::hold::{Explanation, Finding, Hold, Limit};
use crate::placement::plan::load::{Scale, ShardLoad};
use crate::placement::plan::runs::Run;
use crate::placement::plan::work::Samples;
use crate::placement::plan::zones::{Crowding, Zones};
use crate::placement::shard::ShardView;
use crate::placement::view::View;

/// The result for one goal and shard: nothing to do, a proposal, or a reason why nothing can be done now.
pub(super) type Decision = Result<Option<Proposal>, Hold>;

/// A proposed action for one shard.
pub(super) struct Proposal {
    pub(super) action: Action,
    pub(super) reason: String,
}

/// For checks of a node's role, which are the same for all shards.
const ANY_SHARD: ShardId = ShardId(1);

/// What a node will have when all planned operators are done.
pub(super) struct Forecast<'a> {
    pub(super) node: &'a NodeView,
    /// Its position among all nodes.
    pub(super) index: usize,
    fitness: Result<(), Unfit>,
    placement_fitness: Result<(), Unfit>,
    /// Weight of its replicas.
    pub(super) bytes: u64,
    /// The operations per second that its replicas count as.
    pub(super) operations: u64,
    /// The value of `operations` before the plan.
    present_operations: u64,
    /// Shards that it leads.
    pub(super) leaders: u64,
    /// See [`Scale::size`].
    pub(super) size: f64,
    /// Whether the load of all its replicas is known.
    pub(super) is_measured: bool,
    /// Whether it receives a replica, has just done so, or rewrites its engine. That alone can make it busy.
    pub(super) is_receiving: bool,
    /// The operations of its heaviest replica before the plan.
    pub(super) heaviest: u64,
    /// Voters that are being added on it.
    arriving: usize,
    /// Read replicas that are being added on it, or have not received their data yet.
    filling: usize,
    /// The bytes of the replicas in `arriving` and `filling`.
    pub(super) arriving_bytes: u64,
    /// Replicas that are being copied from its leaders.
    sending: usize,
    /// Leadership transfers from or to it.
    transfers: usize,
}

impl<'a> Forecast<'a> {
    /// The forecast for a node before any replica is counted.
    fn new(node: &'a NodeView, index: usize, policy: &Policy, scale: &Scale) -> Forecast<'a> {
        Forecast {
            node,
            index,
            fitness: node.fitness(ANY_SHARD, policy),
            placement_fitness: node.fitness(ShardId::PLACEMENT, policy),
            bytes: 0,
            operations: 0,
            present_operations: 0,
            leaders: 0,
            size: scale.size(node),
            is_measured: true,
            is_receiving: node.disk.is_rewriting,
            heaviest: 0,
            arriving: 0,
            filling: 0,
            arriving_bytes: 0,
            sending: 0,
            transfers: 0,
        }
    }

    /// Its operations per second, divided by its size.
    pub(super) fn load(&self) -> f64 {
        self.load_with(0)
    }

    pub(super) fn load_with(&self, more_operations: u64) -> f64 {
        (self.operations + more_operations) as f64 / self.size
    }

    /// An estimate of the cores that it uses for so many of its operations; `None` if it does not measure that.
    pub(super) fn cores_for(&self, operations: u64) -> Option<f64> {
        let cores = self.node.processors?.own_millicores as f64 / 1_000.0;
        Some(cores * operations as f64 / self.present_operations.max(1) as f64)
    }

    /// Whether its disk does not become low with a replica of the shard.
    pub(super) fn has_spare_space(&self, shard: &ShardView) -> bool {
        self.node.has_spare_space(self.arriving_bytes + shard.snapshot_bytes())
    }

    /// These bytes as a share of the node's disk; 0 while its size is unknown.
    pub(super) fn share(&self, bytes: u64) -> f64 {
        match self.node.capacity_bytes {
            0 => 0.0,
            capacity_bytes => bytes as f64 / capacity_bytes as f64,
        }
    }

    /// Whether the node may get a replica of the shard, or the leadership of one that it has.
    pub(super) fn fitness(&self, shard: &ShardView) -> Result<(), Unfit> {
        if shard.is_placement() { self.placement_fitness } else { self.fitness }
    }

    /// Whether the node may hold and lead shards.
    pub(super) fn is_fit(&self) -> bool {
        self.fitness.is_ok()
    }

    /// Whether balancing may take replicas from the node. A slow node may be slow because it has too many.
    pub(super) fn may_give(&self) -> bool {
        matches!(self.fitness, Ok(()) | Err(Unfit::Health(Health::Slow)))
    }
}

/// A plan in progress.
pub(super) struct Draft<'a> {
    pub(super) view: &'a View,
    pub(super) policy: &'a Policy,
    pub(super) forecasts: BTreeMap<NodeId, Forecast<'a>>,
    now: Timestamp,
    /// The groups that do not have the default rule.
    rules: BTreeMap<ShardId, &'a Rule>,
    zones: Zones<'a>,
    pub(super) scale: Scale,
    /// The present and the earlier samples of requests.
    pub(super) samples: [Samples<'a>; 2],
    /// The neighbours that share many writes, by each of their shards.
    pub(super) runs: BTreeMap<ShardId, Run>,
    /// See [`Draft::is_led`].
    unled: BTreeSet<ShardId>,
    /// Voters that are being added. Like `splits` and `merges`, it counts operators in progress and planned ones.
    moves: usize,
    splits: usize,
    merges: usize,
    /// Shards that are being merged into their left neighbours, or will be.
    absorbed: BTreeSet<ShardId>,
    planned: BTreeMap<ShardId, Operator>,
    /// The keys of `planned`, in the order of planning.
    order: Vec<ShardId>,
    /// Shards that wait for a limit or a node. No less urgent goal may act on them first.
    waiting: BTreeSet<ShardId>,
    explained: Option<Explanation>,
}

impl<'a> Draft<'a> {
    /// An empty plan. Findings about the shard `explained` are kept.
    pub(super) fn new(
        view: &'a View,
        policy: &'a Policy,
        now: Timestamp,
        explained: Option<ShardId>,
    ) -> Draft<'a> {
        let scale = Scale::of(view, policy);
        let forecasts = view
            .nodes
            .iter()
            .enumerate()
            .map(|(index, (id, node))| (*id, Forecast::new(node, index, policy, &scale)))
            .collect();
        let rules = view
            .groups()
            .map(|shard| (shard.descriptor.id, view.rule(shard, policy)))
            .filter(|(_, rule)| !std::ptr::eq(*rule, &policy.rule))
            .collect();

        let mut draft = Draft {
            view,
            policy,
            forecasts,
            now,
            rules,
            zones: Zones::of(view, &policy.rule),
            scale,
            samples: [
                Samples::of(view, |shard| &shard.requests),
                Samples::of(view, |shard| &shard.earlier_requests),
            ],
            runs: BTreeMap::new(),
            unled: BTreeSet::new(),
            moves: 0,
            splits: 0,
            merges: 0,
            absorbed: BTreeSet::new(),
            planned: BTreeMap::new(),
            order: Vec::new(),
            waiting: BTreeSet::new(),
            explained: explained.map(|shard| Explanation { shard, findings: Vec::new() }),
        };

        for shard in view.groups() {
            if !draft.has_live_leader_and_majority(shard) {
                draft.unled.insert(shard.descriptor.id);
                draft.note(shard, Goal::Repair, Finding::Held(Hold::NoLeader));
            }
            draft.count_shard(shard);
        }
        for operator in view.operators.values() {
            draft.count_operator(operator);
        }
        draft
    }

    /// The planned operators, in the order in which they were planned.
    pub(super) fn into_operators(mut self) -> Vec<Operator> {
        let order = std::mem::take(&mut self.order);
        let operators = order.iter().filter_map(|shard| self.planned.remove(shard));
        operators.collect()
    }

    /// The findings about the explained shard.
    pub(super) fn into_explanation(self) -> Option<Explanation> {
        self.explained
    }

    pub(super) fn rule(&self, shard: &ShardView) -> &'a Rule {
        self.rules.get(&shard.descriptor.id).copied().unwrap_or(&self.policy.rule)
    }

    /// The zones that the replicas of a shard on these nodes are in.
    pub(super) fn crowding(&self, shard: &ShardView, nodes: impl Iterator<Item = NodeId>) -> Crowding<'_> {
        let indexes = nodes.filter_map(|node| self.forecasts.get(&node)).map(|forecast| forecast.index);
        self.zones.crowding(self.rule(shard), indexes)
    }

    pub(super) fn health(&self, node: NodeId) -> Health {
        self.view.health(node, self.policy)
    }

    /// Whether a node reports.
    pub(super) fn is_live(&self, node: NodeId) -> bool {
        self.health(node) < Health::Suspect
    }

    /// Weight of a replica of the shard. Placement's replicas are not balanced.
    pub(super) fn weight(&self, shard: &ShardView) -> u64 {
        if shard.is_placement() { 0 } else { shard.bytes + self.policy.replica_bytes }
    }

    pub(super) fn load(&self, shard: &ShardView) -> ShardLoad {
        self.scale.load(shard, self.policy)
    }

    /// The operations per second that one replica counts as.
    pub(super) fn operations(&self, shard: &ShardView, replica: Replica) -> u64 {
        let load = self.load(shard);
        if shard.leader == Some(replica.id) { load.leader } else { load.follower }
    }

    /// The load that the nodes which may have voters of the shard would have in a perfect balance.
    pub(super) fn mean_load(&self, shard: &ShardView) -> f64 {
        let nodes = self.nodes_for(self.rule(shard));
        let operations: u64 = nodes.clone().map(|forecast| forecast.operations).sum();
        if operations == 0 {
            return 0.0;
        }

        let size: f64 = nodes.map(|forecast| forecast.size).sum();
        operations as f64 / size
    }

    /// The nodes that may have voters under a rule.
    fn nodes_for(&self, rule: &Rule) -> impl Iterator<Item = &Forecast<'a>> + Clone {
        let forecasts = self.forecasts.values();
        forecasts.filter(|forecast| forecast.may_give() && rule.refusal(&forecast.node.labels).is_none())
    }

    /// The neighbours with which the shard is to be merged, because they share many writes.
    pub(super) fn run_with(&self, shard: &ShardView) -> Option<&Run> {
        self.runs.get(&shard.descriptor.id)
    }

    /// How many shards with the rule of this one could have nodes of their own.
    pub(super) fn separate_shards_max(&self, shard: &ShardView) -> usize {
        let rule = self.rule(shard);
        self.nodes_for(rule).count() / rule.replicas.max(1)
    }

    /// Whether the shard has an operator in progress or planned, or waits for a limit.
    pub(super) fn is_occupied(&self, shard: &ShardView) -> bool {
        let id = shard.descriptor.id;
        self.operator(shard).is_some() || self.absorbed.contains(&id) || self.waiting.contains(&id)
    }

    /// The operator of the shard, in progress or planned.
    pub(super) fn operator(&self, shard: &ShardView) -> Option<&Operator> {
        let id = &shard.descriptor.id;
        let in_progress = self.view.operators.get(id);
        in_progress.or_else(|| self.planned.get(id))
    }

    /// Whether the shard's voters are known, and its leader and a majority of them are on nodes that report. Otherwise no
    /// operator can be carried out.
    pub(super) fn is_led(&self, shard: &ShardView) -> bool {
        !self.unled.contains(&shard.descriptor.id)
    }

    fn has_live_leader_and_majority(&self, shard: &ShardView) -> bool {
        let is_live = |voter: &Replica| self.is_live(voter.node);
        let live = shard.voters().filter(is_live).count();
        let has_live_leader = shard.leading().is_some_and(|leading| is_live(&leading));
        shard.are_voters_known && has_live_leader && live > shard.voters().count() / 2
    }

    /// Whether a node has more broken links than the shard's leader. Such a node would give the leadership back,
    /// unless the leader's node is being drained.
    pub(super) fn has_worse_links(&self, node: &NodeView, shard: &ShardView) -> bool {
        if node.broken_links == 0 {
            return false;
        }
        let leader = shard.leading().and_then(|leading| self.view.nodes.get(&leading.node));
        leader.is_some_and(|leader| leader.duty == Duty::Serve && node.broken_links > leader.broken_links)
    }

    /// Whether this is the explained shard.
    pub(super) fn explains(&self, shard: &ShardView) -> bool {
        let explained = self.explained.as_ref();
        explained.is_some_and(|explained| explained.shard == shard.descriptor.id)
    }

    /// Keeps a finding if it is about the explained shard.
    pub(super) fn note(&mut self, shard: &ShardView, goal: Goal, finding: Finding) {
        if self.explains(shard)
            && let Some(explained) = &mut self.explained
        {
            explained.findings.push((goal, finding));
        }
    }

    /// Adds a proposal to the plan unless a limit prevents it. Returns the finding.
    pub(super) fn decide(&mut self, shard: &ShardView, goal: Goal, decision: Decision) -> Finding {
        let finding = match self.admit(shard, goal, decision) {
            Ok(None) => Finding::InOrder,
            Ok(Some(Proposal { action, reason })) => {
                self.count_action(shard, &action);
                self.push_operator(shard, goal, action.clone(), reason.clone());
                Finding::Planned(action, reason)
            }
            Err(hold) => {
                if matches!(hold, Hold::Limit(..) | Hold::UnknownDisk(_) | Hold::Sampling) {
                    self.waiting.insert(shard.descriptor.id);
                }
                Finding::Held(hold)
            }
        };

        self.note(shard, goal, finding.clone());
        finding
    }

    /// Turns a proposal that exceeds a limit into a hold.
    fn admit(&self, shard: &ShardView, goal: Goal, decision: Decision) -> Decision {
        if let Ok(Some(proposal)) = &decision {
            self.check_limits(shard, goal, &proposal.action)?;
        }
        decision
    }

    /// Whether the limits permit an action.
    pub(super) fn check_limits(&self, shard: &ShardView, goal: Goal, action: &Action) -> Result<(), Hold> {
        let policy = self.policy;
        let leader = shard.leading().and_then(|leading| self.forecasts.get(&leading.node));
        let sending = leader.map_or(0, |forecast| forecast.sending);

        match action {
            Action::AddReadReplica { to } => self.check_arrivals(*to, ReplicaKind::ReadReplica),
            Action::Move { from, to } if from.id.is_read_replica() => {
                self.check_arrivals(*to, ReplicaKind::ReadReplica)
            }
            Action::Add { to } | Action::Move { to, .. } => {
                self.check_arrivals(*to, ReplicaKind::Voter)?;
                check_below(Limit::Sending, sending, policy.moves_per_node)?;
                check_below(Limit::Moves, self.moves, policy.moves_per_cluster)
            }
            Action::Transfer { from, to } => {
                let max =
                    if goal == Goal::Relieve { policy.drains_per_node } else { policy.transfers_per_node };
                let forecasts = [from, to].map(|node| self.forecasts.get(node));
                let transfers = forecasts.into_iter().flatten().map(|forecast| forecast.transfers);
                check_below(Limit::Transfers, transfers.max().unwrap_or(0), max)
            }
            Action::Split { .. } => check_below(Limit::Splits, self.splits, policy.splits_at_once),
            Action::Merge { .. } => check_below(Limit::Merges, self.merges, policy.merges_at_once),
            Action::Remove { .. } => Ok(()),
        }
    }

    /// Whether the limit of the cluster allows another move.
    pub(super) fn may_move(&self) -> bool {
        self.moves < self.policy.moves_per_cluster
    }

    fn check_arrivals(&self, node: NodeId, kind: ReplicaKind) -> Result<(), Hold> {
        match self.forecasts.get(&node) {
            Some(forecast) => self.check_arrivals_at(forecast, kind),
            None => check_below(Limit::Arriving, 0, self.policy.moves_per_node),
        }
    }

    /// Whether one more replica may be added on a node now.
    pub(super) fn check_arrivals_at(&self, forecast: &Forecast<'_>, kind: ReplicaKind) -> Result<(), Hold> {
        if !forecast.node.has_reported_disk() {
            return Err(Hold::UnknownDisk(forecast.node.id));
        }

        let arriving = match kind {
            ReplicaKind::Voter => forecast.arriving,
            ReplicaKind::ReadReplica => forecast.filling,
        };
        check_below(Limit::Arriving, arriving, self.policy.moves_per_node)
    }

    /// Whether a node will have enough disk space for a replica of the shard.
    pub(super) fn has_disk_space(&self, forecast: &Forecast<'_>, shard: &ShardView) -> bool {
        let more_bytes = forecast.arriving_bytes + shard.copy_bytes();
        forecast.node.has_disk_space(more_bytes, self.policy)
    }

    fn push_operator(&mut self, shard: &ShardView, goal: Goal, action: Action, reason: String) {
        let bytes = match &action {
            Action::Add { .. } | Action::Move { .. } | Action::AddReadReplica { .. } => shard.copy_bytes(),
            Action::Remove { .. } | Action::Transfer { .. } | Action::Split { .. } | Action::Merge { .. } => {
                0
            }
        };
        let timeout = match &action {
            Action::Add { .. } | Action::Move { .. } => shard.copy_time(self.policy),
            Action::Split { .. } => self.policy.split_time(shard.size()),
            Action::AddReadReplica { .. }
            | Action::Remove { .. }
            | Action::Transfer { .. }
            | Action::Merge { .. } => self.policy.operator_time,
        };
        let expires_ms = self.now.wall_ms() + timeout.as_millis() as u64;

        let operator = Operator {
            shard: shard.descriptor.id,
            goal,
            action,
            reason,
            epoch: shard.descriptor.epoch,
            voters: shard.voters().collect(),
            bytes,
            expires: Timestamp::from_wall(expires_ms),
        };
        self.order.push(operator.shard);
        self.planned.insert(operator.shard, operator);
    }

    /// Counts the current state of a shard.
    fn count_shard(&mut self, shard: &ShardView) {
        let weight = self.weight(shard);
        let has_requests = shard.work.cost(self.policy) > self.policy.leader_operations;
        let is_measured = shard.measured_for.is_some() || !has_requests || !self.is_led(shard);

        for replica in &shard.descriptor.replicas {
            let operations = self.operations(shard, *replica);
            let arrived_recently =
                shard.arrived.get(&replica.id).is_some_and(|ago| *ago < self.policy.leader_rest);
            let Some(forecast) = self.forecasts.get_mut(&replica.node) else {
                continue;
            };

            forecast.bytes += weight;
            forecast.operations += operations;
            forecast.present_operations += operations;
            forecast.heaviest = forecast.heaviest.max(operations);
            forecast.is_measured &= is_measured;
            forecast.is_receiving |= arrived_recently && !shard.is_placement();

            if replica.id.is_read_replica() && shard.leader.is_some() && !shard.is_filled(replica.id) {
                forecast.filling += 1;
                forecast.arriving_bytes += shard.copy_bytes();
            }
        }

        if let Some(forecast) = self.leader_forecast(shard) {
            forecast.leaders += u64::from(!shard.is_placement());
        }
    }

    /// Counts an operator in progress, and notes it as a finding for each shard that it occupies.
    fn count_operator(&mut self, operator: &Operator) {
        let view = self.view;
        let Some(shard) = view.shard(operator.shard) else {
            return;
        };
        self.count_action(shard, &operator.action);

        let held = Finding::Held(Hold::Operator(operator.to_string()));
        self.note(shard, operator.goal, held.clone());
        if let Some(absorbed) = operator.action.absorbed()
            && let Some(right) = view.shard(absorbed)
        {
            self.note(right, operator.goal, Finding::Neighbour(operator.shard, Box::new(held)));
        }
    }

    /// Counts an action as in progress, and its result.
    fn count_action(&mut self, shard: &ShardView, action: &Action) {
        match action {
            Action::Add { to } => self.count_new_voter(shard, *to),
            Action::AddReadReplica { to } => self.count_new_read_replica(shard, *to),
            Action::Remove { replica } => self.count_removal(shard, replica.node),
            Action::Move { from, to } if from.id.is_read_replica() => {
                self.count_new_read_replica(shard, *to);
                self.count_removal(shard, from.node);
            }
            Action::Move { from, to } => {
                self.count_new_voter(shard, *to);
                self.count_removal(shard, from.node);
                if shard.leader == Some(from.id) {
                    self.count_leader_change(shard, *to);
                }
            }
            Action::Transfer { from, to } => {
                self.count_leader_change(shard, *to);
                for node in [from, to] {
                    if let Some(forecast) = self.forecasts.get_mut(node) {
                        forecast.transfers += 1;
                    }
                }
            }
            Action::Split { .. } => self.splits += 1,
            Action::Merge { right, .. } => self.count_merge(shard, *right),
        }
    }

    /// After a merge the right shard has no replicas and no leader of its own.
    fn count_merge(&mut self, shard: &ShardView, right: ShardId) {
        self.merges += 1;
        let is_first = self.absorbed.insert(right);
        if !is_first {
            return;
        }
        let Some(right) = self.view.shard(right) else {
            return;
        };

        // The data stays on the nodes, so they save only the fixed weight of a replica.
        for replica in &right.descriptor.replicas {
            if let Some(forecast) = self.forecasts.get_mut(&replica.node) {
                forecast.bytes -= self.policy.replica_bytes;
            }
        }

        let leadership = self.load(right).leadership();
        if let Some(forecast) = self.leader_forecast(right) {
            forecast.operations -= leadership;
            forecast.leaders -= 1;
        }

        // The left leader takes over the requests, but not the fixed cost of leading a shard.
        let added = leadership.saturating_sub(self.policy.leader_operations);
        if let Some(forecast) = self.leader_forecast(shard) {
            forecast.operations += added;
        }
    }

    fn count_new_voter(&mut self, shard: &ShardView, to: NodeId) {
        if shard.voter_on(to).is_some() {
            return;
        }
        self.moves += 1;

        let weight = self.weight(shard);
        let load = self.load(shard);
        if let Some(forecast) = self.forecasts.get_mut(&to) {
            forecast.arriving += 1;
            forecast.is_receiving = true;
            forecast.arriving_bytes += shard.copy_bytes();

            // If the node already has the learner, `count_shard` has counted it.
            if shard.descriptor.replica_on(to).is_none() {
                forecast.bytes += weight;
                forecast.operations += load.follower;
            }
        }

        if let Some(forecast) = self.leader_forecast(shard) {
            forecast.sending += 1;
        }
    }

    fn count_new_read_replica(&mut self, shard: &ShardView, to: NodeId) {
        if shard.descriptor.replica_on(to).is_some() {
            return;
        }

        let weight = self.weight(shard);
        let load = self.load(shard);
        if let Some(forecast) = self.forecasts.get_mut(&to) {
            forecast.filling += 1;
            forecast.arriving_bytes += shard.copy_bytes();
            forecast.bytes += weight;
            forecast.operations += load.follower;
        }
    }

    fn count_removal(&mut self, shard: &ShardView, from: NodeId) {
        if shard.descriptor.replica_on(from).is_none() {
            return;
        }

        let weight = self.weight(shard);
        let load = self.load(shard);
        if let Some(forecast) = self.forecasts.get_mut(&from) {
            forecast.bytes -= weight;
            forecast.operations -= load.follower;
        }
    }

    fn count_leader_change(&mut self, shard: &ShardView, to: NodeId) {
        let leadership = self.load(shard).leadership();
        let leaders = u64::from(!shard.is_placement());

        if let Some(forecast) = self.leader_forecast(shard) {
            forecast.operations -= leadership;
            forecast.leaders -= leaders;
        }
        if let Some(forecast) = self.forecasts.get_mut(&to) {
            forecast.operations += leadership;
            forecast.leaders += leaders;
        }
    }

    fn leader_forecast(&mut self, shard: &ShardView) -> Option<&mut Forecast<'a>> {
        let leading = shard.leading()?;
        self.forecasts.get_mut(&leading.node)
    }
}

fn check_below(limit: Limit, count: usize, max: usize) -> Result<(), Hold> {
    if count < max { Ok(()) } else { Err(Hold::Limit(limit, max)) }
}
