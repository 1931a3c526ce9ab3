//! What a cluster lacks to let a node go, and what an administrator can do about it. Pure.

use quorate_base::types::command::shell_word;
use quorate_base::types::node::{Duty, Role};
use quorate_base::types::overview::{NodeOverview, Overview};
use quorate_base::types::rule::{Rule, rule_of};
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{KeyRange, NodeId, ShardId};

use crate::commands::admin::nodes::Nodes;
use crate::commands::admin::rule;
use crate::commands::common::render::counted;

/// The voters that placement's group keeps while at least as many nodes remain.
const PLACEMENT_VOTERS: usize = 3;

/// Why a replica or a leader cannot leave its node until an administrator acts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Lack {
    /// The shard cannot change, since too few of its voters report.
    Majority(ShardId),
    /// A rule needs more replicas than suitable nodes would remain.
    Nodes { rule: Rule, remaining: usize },
    /// Placement's group does not shrink while this remaining node does not report.
    Reports(NodeId),
    /// Too few of the remaining nodes have a role for placement's group.
    PlacementNodes,
    /// The shard has no other voter that could lead.
    Voters(ShardId),
}

impl Lack {
    /// What keeps a shard's leader on its node.
    pub(crate) fn of_drain(shard: &ShardDescriptor) -> Option<Lack> {
        (shard.voting_replicas().count() == 1).then_some(Lack::Voters(shard.id))
    }

    /// What keeps a voter of a shard on a node that is being decommissioned.
    pub(crate) fn of_shard(overview: &Overview, shard: &ShardDescriptor) -> Option<Lack> {
        let is_up = |id| overview.nodes.iter().any(|node| node.member.id == id && !is_silent(node));
        if shard.voting_replicas().filter(|voter| is_up(voter.node)).count() * 2
            <= shard.voting_replicas().count()
        {
            return Some(Lack::Majority(shard.id));
        }
        let rule = rule_of(&overview.rules, &Rule::default(), &shard.range).clone();
        let remaining = overview.nodes.iter().filter(|node| node.is_suitable(&rule)).count();
        (remaining < rule.replicas).then_some(Lack::Nodes { rule, remaining })
    }

    /// What keeps a voter of placement's group on a node that is being decommissioned.
    pub(crate) fn of_placement(overview: &Overview) -> Option<Lack> {
        let reporting = || staying(overview).filter(|node| !is_silent(node));
        let (remaining, hosts) =
            (reporting().count(), reporting().filter(|node| !has_role(node, Role::Data)).count());
        if hosts >= PLACEMENT_VOTERS {
            return None;
        }
        if hosts == 0 || remaining >= PLACEMENT_VOTERS {
            return Some(Lack::PlacementNodes);
        }
        if let Some(silent) = staying(overview).find(|node| is_silent(node)) {
            return Some(Lack::Reports(silent.member.id));
        }
        let default = Rule::default();
        let general = rule_of(&overview.rules, &default, &KeyRange::ALL);
        let rule = overview.rules.iter().chain([general]).find(|rule| rule.replicas > remaining)?;
        Some(Lack::Nodes { rule: rule.clone(), remaining })
    }

    /// What is missing, and what to do. `command` completes the words of a command.
    pub(crate) fn advice(&self, overview: &Overview, command: impl Fn(&str) -> String) -> String {
        let nodes = Nodes::listed(overview);
        match self {
            Lack::Majority(shard) => format!(
                "{shard} has no majority; start its nodes, or see `quorate recover --help` if they are lost permanently"
            ),
            Lack::Nodes { rule, remaining } => {
                let lack = format!(
                    "the rule for {} needs {}, but {} would remain; add {}",
                    rule::named(&rule.prefix),
                    counted(rule.replicas, "replica"),
                    counted(*remaining, "suitable node"),
                    counted(rule.replicas - remaining, "node")
                );
                // Rules have an odd number of replicas.
                match (1..=*remaining).rev().find(|replicas| replicas % 2 == 1) {
                    None => lack,
                    Some(replicas) => format!(
                        "{lack}, or keep only {} of these keys: {}",
                        counted(replicas, "replica"),
                        command(&rule_words(rule, replicas, overview))
                    ),
                }
            }
            Lack::Reports(node) => format!(
                "{} does not report; start it, add a node, or decommission it too: {}",
                nodes.shown(*node),
                command(&format!("node decommission {}", nodes.arguments(&[*node])))
            ),
            Lack::PlacementNodes => {
                "too few nodes remain for the placement group; add one with the role both or placement"
                    .to_owned()
            }
            Lack::Voters(shard) => format!(
                "{shard} has only one voter, so it is unavailable while this node is stopped; to avoid that, it needs \
                 three nodes and a rule with 3 replicas"
            ),
        }
    }
}

fn staying(overview: &Overview) -> impl Iterator<Item = &NodeOverview> {
    overview.nodes.iter().filter(|node| node.duty != Duty::Leave)
}

fn is_silent(node: &NodeOverview) -> bool {
    node.health == "suspect" || node.health == "dead"
}

fn has_role(node: &NodeOverview, role: Role) -> bool {
    node.report.as_ref().is_some_and(|report| report.role == role)
}

/// `rule set` replaces the whole rule, so the command repeats its other options.
fn rule_words(rule: &Rule, replicas: usize, overview: &Overview) -> String {
    let is_plain = |text: &&str| !text.starts_with('-') && !text.contains(char::is_control);
    let prefix = match std::str::from_utf8(&rule.prefix).ok().filter(is_plain) {
        Some(text) => shell_word(text),
        None => rule.prefix.iter().fold("--hex ".to_owned(), |hex, byte| format!("{hex}{byte:02x}")),
    };
    let mut words = vec![format!("rule set {prefix} --replicas {replicas}")];
    words.extend(rule.required.iter().map(|label| format!("--require {label}")));
    words.extend(rule.forbidden.iter().map(|label| format!("--forbid {label}")));
    words.extend(rule.preferred_leaders.iter().map(|label| format!("--prefer-leader {label}")));
    words.extend((rule.spread != Rule::default().spread).then(|| format!("--spread {}", rule.spread)));
    words.extend(
        overview.read_replicas(&rule.prefix).iter().map(|wanted| format!("--read-replicas {wanted}")),
    );
    words.join(" ")
}
