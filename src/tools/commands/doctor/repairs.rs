//! Which shards lack voters, and whether placement can give them new ones. Pure.

use quorate_base::types::node::Duty;
use quorate_base::types::overview::{NodeOverview, Overview};
use quorate_base::types::policy::Policy;
use quorate_base::types::rule::{Rule, rule_of};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, NodeId};

use crate::commands::admin::cluster::groups::named;
use crate::commands::admin::rule;
use crate::commands::common::render::counted;
use crate::commands::doctor::finding::{Finding, Kind, percent, rough};
use crate::commands::doctor::observations::{Observations, Round};

/// A recovery of placement skips this many ids. The replicas of a new cluster have lower ones.
const RECOVERED_ID_MIN: u64 = 10_000;
const PAUSED: &str = "Placement is paused, and repairs nothing until `quorate placement resume`.";

/// Placement's state, and the settings with which it plans.
pub(super) struct Repairs<'a> {
    overview: &'a Overview,
    policy: &'a Policy,
}

impl<'a> Repairs<'a> {
    /// `None` if placement has not answered.
    pub(super) fn of(seen: &'a Observations) -> Option<Repairs<'a>> {
        Some(Repairs { overview: &seen.placement()?.overview, policy: &seen.policy })
    }

    /// What happens to the replicas of a node that does not return.
    pub(super) fn outlook(&self, node: NodeId) -> String {
        let is_affected = |shard: &&ShardDescriptor| shard.voting_replicas().any(|voter| voter.node == node);
        let stuck: Vec<_> =
            self.shards().filter(is_affected).filter(|shard| !self.has_target(shard)).collect();

        let mut obstacles = Vec::from_iter(self.overview.paused.then(|| PAUSED.to_owned()));
        if !stuck.is_empty() {
            obstacles.push(format!(
                "If it is lost, add a node: no other one can take its replicas of {}.",
                ids(&stuck)
            ));
        }
        if obstacles.is_empty() {
            return format!(
                "Placement replaces its replicas {} after its last report.",
                rough(self.policy.replace_after)
            );
        }
        obstacles.join(" ")
    }

    /// Describes the shard with the fewest working voters, among those that cannot be repaired if there are any.
    pub(super) fn lacking_shards(&self) -> Option<Finding> {
        let lacks = |shard: &&ShardDescriptor| self.working_voters(shard) < self.rule(shard).replicas;
        let lacking: Vec<_> = self.shards().filter(lacks).collect();
        let worst =
            lacking.iter().min_by_key(|shard| (self.has_target(shard), self.working_voters(shard)))?;

        let rule = self.rule(worst);
        Some(Finding {
            kind: Kind::TooFewReplicas,
            nodes: Vec::new(),
            summary: format!("There are too few replicas of {}.", ids(&lacking)),
            evidence: format!(
                "{} has {}, and the rule for {} requires {}.",
                worst.id,
                counted(self.working_voters(worst), "working voter"),
                rule::named(&rule.prefix),
                rule.replicas
            ),
            next_step: self.next_step(worst),
        })
    }

    /// Placement counts no shortage on a single node. But one that has survived a recovery, or has a rule of an administrator,
    /// is not meant to stay alone.
    pub(super) fn is_alone_by_accident(&self, round: &Round) -> bool {
        let mut replicas = round.groups.get(&GroupId::Placement).into_iter().flat_map(|view| &view.replicas);
        let is_recovered = replicas.any(|(_, it)| it.replica.number() >= RECOVERED_ID_MIN);
        self.overview.nodes.len() == 1
            && (is_recovered || self.overview.rules.iter().any(|rule| rule.replicas > 1))
    }

    fn next_step(&self, shard: &ShardDescriptor) -> String {
        let explain = format!("`quorate shard explain {}`", shard.id);
        let no_target = format!(
            "No further node can take a replica; see {explain}. Start or add nodes, or change the rule with `quorate rule set`."
        );
        match (self.overview.paused, self.has_target(shard)) {
            (true, true) => PAUSED.to_owned(),
            (true, false) => format!("{PAUSED} {no_target}"),
            (false, false) => no_target,
            (false, true) => {
                format!("Another node can take a replica. {explain} shows the repair, or what it waits for.")
            }
        }
    }

    fn shards(&self) -> impl Iterator<Item = &'a ShardDescriptor> {
        self.overview.shards.iter().map(|known| &known.shard)
    }

    fn rule(&self, shard: &ShardDescriptor) -> &'a Rule {
        rule_of(&self.overview.rules, &self.policy.rule, &shard.range)
    }

    fn reporting(&self) -> impl Iterator<Item = &NodeOverview> {
        self.overview.nodes.iter().filter(|node| node.silent_for < self.policy.suspect_after)
    }

    fn working_voters(&self, shard: &ShardDescriptor) -> usize {
        self.reporting().filter(|node| has_voter(node, shard)).count()
    }

    /// Whether a node could get a further voter now.
    fn has_target(&self, shard: &ShardDescriptor) -> bool {
        let has_space = |node: &NodeOverview| {
            node.report
                .as_ref()
                .is_none_or(|it| percent(it.used_bytes, it.capacity_bytes) < self.policy.full_percent)
        };
        let mut free = self.reporting().filter(|node| node.duty == Duty::Serve && !has_voter(node, shard));
        free.any(|node| has_space(node) && node.is_suitable(self.rule(shard)))
    }
}

fn has_voter(node: &NodeOverview, shard: &ShardDescriptor) -> bool {
    shard.voting_replicas().any(|voter| voter.node == node.member.id)
}

fn ids(shards: &[&ShardDescriptor]) -> String {
    named(shards.iter().map(|shard| shard.id.to_string()).collect())
}
