//! The overview and explanations that placement sends to administrators. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_base::types::limits::Limited;
use quorate_base::types::operator::{Goal, Operator};
use quorate_base::types::overview::{
    Explained, Finding, NodeOverview, OperatorOverview, Overview, Setting, ShardOverview,
};
use quorate_base::types::policy::Policy;
use quorate_base::types::report::ShardReport;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::standby::is_internal_setting;
use quorate_base::types::{NodeId, ShardId, Timestamp, read_replicas};

use crate::placement::observed::ObservedState;
use crate::placement::operator::{Progress, progress};
use crate::placement::plan::{Explanation, Finding as Found, SizeLimit};
use crate::placement::shard::ShardView;
use crate::placement::state::PlacementState;
use crate::placement::view::View;

/// Voters with which a group survives the loss of one.
pub const SAFE_VOTERS: usize = 3;

/// The data from which overviews are made.
pub struct OverviewSource<'a> {
    /// The replicated state.
    pub state: &'a PlacementState,
    /// The received reports.
    pub observed: &'a ObservedState,
    /// Both combined at this moment.
    pub view: &'a View,
    /// The thresholds.
    pub policy: &'a Policy,
    /// The cluster's clock.
    pub now: Timestamp,
}

impl OverviewSource<'_> {
    /// Everything except the events; shards only on request.
    pub fn overview(&self, driver: NodeId, shards: bool) -> Overview {
        let mut listed: Vec<&ShardDescriptor> = match shards {
            true => self.state.shards().collect(),
            false => Vec::new(),
        };
        listed.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        let operators = self.state.operators();
        Overview {
            driver,
            at: self.now,
            paused: self.state.is_paused(),
            nodes: self.nodes(),
            shards: listed.into_iter().map(|it| self.shard(it)).collect(),
            operators: operators.map(|(operator, number)| self.operator(operator, number)).collect(),
            rules: self.state.rules().to_vec(),
            settings: self.settings(),
            events: Vec::new(),
        }
    }

    /// What the planner has found for a shard of the view, as administrators get it.
    pub fn explained(&self, explanation: Explanation) -> Option<Explained> {
        let shard = self.view.shard(explanation.shard)?;
        let paused = self.state.is_paused().then(|| Finding {
            aim: "placement".to_owned(),
            state: "held".to_owned(),
            text: "held: placement is paused".to_owned(),
            reason: "placement is paused".to_owned(),
            obstacle: None,
        });
        let findings = explanation.findings.into_iter();
        Some(Explained {
            shard: self.shard(&shard.descriptor),
            rule: self.view.rule(shard, self.policy).clone(),
            findings: paused
                .into_iter()
                .chain(findings.map(|(goal, found)| self.finding(shard, goal, &found)))
                .collect(),
        })
    }

    fn finding(&self, shard: &ShardView, goal: Goal, found: &Found) -> Finding {
        let is_below_limit = goal == Goal::SplitSize && *found == Found::InOrder;
        let limit = if is_below_limit { format!(": {}", self.size_limit(shard)) } else { String::new() };
        Finding {
            aim: goal.as_str().to_owned(),
            state: state_of(found).to_owned(),
            text: format!("{found}{limit}"),
            reason: format!("{}{limit}", found.reason()),
            obstacle: found.obstacle(),
        }
    }

    /// The size limit of a shard and its reason, as text.
    fn size_limit(&self, shard: &ShardView) -> String {
        let limit = SizeLimit::of(self.view, self.policy, shard);
        let mut set = vec!["split_bytes", "split_keys"];
        set.retain(|name| self.state.settings().contains_key(*name));

        let reason = if !set.is_empty() {
            format!("; an administrator has set {}", set.join(" and "))
        } else if self.policy.raised_split_size.is_none() {
            ", until all nodes are upgraded".to_owned()
        } else if self.policy.split_size_min() == self.policy.split_size_max() {
            ", which follows from the size of all shards".to_owned()
        } else if limit.size == self.policy.split_size_max() {
            ", as long as the disks have room for a copy of the shard".to_owned()
        } else {
            String::new()
        };
        format!("the limit is {limit}{reason}")
    }

    fn nodes(&self) -> Vec<NodeOverview> {
        let mut replicas: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut leaders: BTreeMap<NodeId, u32> = BTreeMap::new();
        for shard in self.view.shards.values() {
            for replica in &shard.descriptor.replicas {
                *replicas.entry(replica.node).or_default() += 1;
            }
            if let Some(leading) = shard.leading() {
                *leaders.entry(leading.node).or_default() += 1;
            }
        }
        // Count replicas that are being added: they may exist by the next round.
        for (operator, _) in self.state.operators() {
            if let Some((to, _)) = operator.action.new_replica() {
                let held = self.view.shard(operator.shard);
                let is_there = held.is_some_and(|shard| shard.descriptor.replica_on(to).is_some());
                *replicas.entry(to).or_default() += u32::from(!is_there);
            }
        }
        let count = |counts: &BTreeMap<NodeId, u32>, id| counts.get(&id).copied().unwrap_or(0);
        let members = self.state.members();
        let nodes = members.map(|member| NodeOverview {
            member: member.clone(),
            report: self.observed.node(member.id).cloned(),
            duty: self.state.node(member.id).duty,
            health: self.view.health(member.id, self.policy).to_string(),
            silent_for: self.view.nodes.get(&member.id).map(|node| node.silent_for).unwrap_or_default(),
            replicas: count(&replicas, member.id),
            leaders: count(&leaders, member.id),
        });
        nodes.collect()
    }

    fn shard(&self, descriptor: &ShardDescriptor) -> ShardOverview {
        let report = self.observed.last_report(descriptor.id).cloned();
        // The sample may be large and is used for planning only.
        let report = report.map(|report| ShardReport { sample: Vec::new(), ..report });
        let view = self.view.shard(descriptor.id);
        ShardOverview {
            shard: descriptor.clone(),
            report,
            busy_for: view.map(|shard| shard.busy_for).unwrap_or_default(),
            quiet_for: view.map(|shard| shard.quiet_for).unwrap_or_default(),
        }
    }

    fn operator(&self, operator: &Operator, number: u64) -> OperatorOverview {
        let shard = self.view.shard(operator.shard);
        let (progress, step) = match shard.map(|shard| progress(operator, shard)) {
            Some(Progress::Next(step, _)) => ("next", step.to_string()),
            Some(Progress::Unknown) => ("next", "wait for a report from the shard's leader".to_owned()),
            Some(Progress::Done) => ("done", "done".to_owned()),
            Some(Progress::Stale) | None => {
                ("stale", "cancel the operator, because the shard has changed".to_owned())
            }
        };
        OperatorOverview {
            shard: operator.shard,
            number,
            aim: operator.goal.as_str().to_owned(),
            action: operator.action.to_string(),
            reason: operator.reason.clone(),
            step,
            progress: progress.to_owned(),
            bytes: operator.bytes,
            expires: operator.expires,
            from_node: operator.action.from_node(),
            to_node: operator.action.to_node(),
            right_shard: operator.action.absorbed(),
        }
    }

    fn settings(&self) -> Vec<Setting> {
        // Most shards have the raised limit, and none has a higher one.
        let limit = self.policy.split_size_max();
        let shown = Policy { split_bytes: limit.bytes, split_keys: limit.keys, ..self.policy.clone() };
        let settings = shown.settings().into_iter();
        let settings = settings.map(|(name, value)| Setting {
            is_set: self.state.settings().contains_key(name),
            name: name.to_owned(),
            value,
        });
        let is_listed = |name: &str| {
            Limited::of_setting(name).is_some()
                || is_internal_setting(name)
                || read_replicas::is_setting(name)
        };
        let others = self.state.settings().iter().filter(|(name, _)| is_listed(name));
        let others =
            others.map(|(name, value)| Setting { name: name.clone(), value: value.clone(), is_set: true });
        settings.chain(others).collect()
    }
}

/// What a starting node may have to wait for: placement's own group, and the shards that have too few voters, or a replica on this
/// node or on a member that it replaces. With their operators and the rules, but without the nodes.
pub fn for_start(state: &PlacementState, observed: &ObservedState, node: NodeId, now: Duration) -> Overview {
    let replaced =
        state.members().filter(|other| state.member(node).is_some_and(|own| own.can_replace(other)));
    let nodes: Vec<NodeId> = replaced.map(|member| member.id).chain([node]).collect();
    let concerns = |shard: &&ShardDescriptor| {
        let learners = observed.last_report(shard.id).map_or(&[][..], |report| &report.learners);
        let voters = shard.voting_replicas().filter(|replica| !learners.contains(&replica.id));
        voters.count() < SAFE_VOTERS || nodes.iter().any(|node| shard.replica_on(*node).is_some())
    };

    let view = View {
        shards: state
            .shards()
            .filter(concerns)
            .map(|shard| (shard.id, observed.shard_view(shard, now)))
            .collect(),
        placement: observed
            .descriptor(state, ShardId::PLACEMENT)
            .map(|group| observed.shard_view(group, now)),
        ..View::default()
    };
    let source =
        OverviewSource { state, observed, view: &view, policy: &Policy::default(), now: Timestamp::ZERO };
    let operators = state.operators().filter(|(operator, _)| view.shard(operator.shard).is_some());
    Overview {
        paused: state.is_paused(),
        shards: view.groups().map(|group| source.shard(&group.descriptor)).collect(),
        operators: operators.map(|(operator, number)| source.operator(operator, number)).collect(),
        rules: state.rules().to_vec(),
        ..Overview::default()
    }
}

fn state_of(found: &Found) -> &'static str {
    match found {
        Found::InOrder => "in_order",
        Found::Planned(..) => "planned",
        Found::Held(_) => "held",
        Found::Neighbour(_, found) => state_of(found),
    }
}
