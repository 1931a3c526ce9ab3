//! Decides what a node that has started must wait for before it is first ready. Pure: `readiness/startup_driver.rs` asks the other
//! nodes.
//!
//! Rolling restarts stop the next node as soon as this one is ready. So this node must first count for every majority that
//! it belongs to:
//!
//! - **Each voter here has heard its leader since the start and has caught up.** This includes voters that the node does not
//!   have yet, because it has missed a split.
//! - **No group has a replica on a member that this node replaces.** It is not enough that the new replica is a voter: with
//!   the lost one, the group has four voters and needs all three others.
//! - **No group lacks a voter here that it needs to survive the loss of a node**, as after a recovery. This applies only while
//!   placement is adding voters: it may be paused, or a rule may exclude this node.
//!
//! Groups without a majority are not waited for: they cannot change, and the node serves the other shards. Learners are not
//! waited for, since no majority needs them. The rules apply only until the node is first ready, so a replica that falls
//! behind later does not take its node out of a load balancer.

use std::collections::BTreeSet;
use std::fmt;

use quorate_base::types::overview::ShardOverview;
use quorate_base::types::rule::Rule;
use quorate_base::types::{GroupId, NodeId, ReplicaId};
use quorate_cluster::placement::overview::SAFE_VOTERS;
use quorate_storage::machine::Membership;

use crate::health::readiness::has_majority;

/// Number of groups that a message names.
const NAMED_MAX: usize = 5;

/// A reason why a node is not ready for the first time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wait {
    /// The voters of these groups on this node have not caught up.
    CatchUp(BTreeSet<GroupId>),
    /// These groups have a replica on a member that this node replaces.
    Replacement { groups: BTreeSet<GroupId>, is_paused: bool },
    /// This node replaces a member, and placement does not say which replicas that member has.
    Placement { reason: String },
    /// These groups do not survive the loss of a node, and placement is adding voters to them.
    Growth(BTreeSet<GroupId>),
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const REPLACES: &str = "this node replaces a member with the same name and address";
        match self {
            Wait::CatchUp(groups) => {
                write!(f, "waiting for the replicas of {} to hear their leaders and catch up", named(groups))
            }
            Wait::Replacement { groups, is_paused } => {
                let advice = match is_paused {
                    true => "placement is paused, run `quorate placement resume`",
                    false => "`quorate shard explain` shows the progress",
                };
                write!(f, "{REPLACES}; waiting for the repair of {}; {advice}", named(groups))
            }
            Wait::Placement { reason } => write!(f, "{REPLACES}; waiting for placement: {reason}"),
            Wait::Growth(groups) => write!(
                f,
                "waiting for further replicas of {}, without which no node may stop; `quorate operator list` shows the \
                 progress",
                named(groups)
            ),
        }
    }
}

fn named(groups: &BTreeSet<GroupId>) -> String {
    let names: Vec<String> = groups.iter().take(NAMED_MAX).map(ToString::to_string).collect();
    match groups.len() - names.len() {
        0 => names.join(", "),
        others => format!("{} and {others} more", names.join(", ")),
    }
}

/// What a node knows of the cluster while it starts.
#[derive(Debug, Default)]
pub struct Startup {
    pub node: NodeId,
    /// The other members with the name and address of this node.
    pub replaced: BTreeSet<NodeId>,
    /// The nodes that answer, including this one.
    pub answering: BTreeSet<NodeId>,
    /// The replicas on this node that have heard their leader and have caught up since the start.
    pub caught_up: BTreeSet<ReplicaId>,
}

/// The members of a group, as its replica on this node or placement knows them.
#[derive(Debug)]
pub struct KnownGroup {
    pub id: GroupId,
    pub membership: Membership,
    /// True for a record of placement that no running leader keeps up to date, and for a replica that has missed a change of
    /// the voters. It may show a majority that the group does not have, and would then never change. Only a node that
    /// replaces a member still waits because of it, since data is at stake then.
    pub may_be_outdated: bool,
}

impl Startup {
    /// A group as placement knows it. Without a report of the leader, all replicas count as voters.
    pub fn recorded(&self, group: &ShardOverview) -> KnownGroup {
        let mut membership = Membership::of(&group.shard.replicas);
        let learners = group.report.as_ref().map_or(&[][..], |report| &report.learners);
        for voters in &mut membership.voters {
            voters.retain(|voter| !learners.contains(voter));
        }
        let leader = group.report.as_ref().and_then(|report| membership.nodes.get(&report.leader));
        let may_be_outdated = !leader.is_some_and(|leader| self.answering.contains(leader));
        KnownGroup { id: group.shard.id.group(), membership, may_be_outdated }
    }

    /// Whether a group has a majority, too few voters to survive the loss of one, and none on this node.
    pub fn is_needed_by(&self, group: &KnownGroup, rule: &Rule) -> bool {
        let Membership { voters, nodes } = &group.membership;
        let is_here = voters.iter().flatten().any(|voter| nodes.get(voter) == Some(&self.node));
        let is_small = voters.iter().any(|voters| voters.len() < rule.replicas.min(SAFE_VOTERS));
        is_small && !is_here && has_majority(&group.membership, &self.answering)
    }

    /// What the node waits for. A group may be listed twice: as its replica here knows it, and as placement does.
    pub fn waits(&self, groups: &[KnownGroup], is_paused: bool) -> Vec<Wait> {
        let those = |is_meant: fn(&Startup, &KnownGroup) -> bool| {
            let working = groups.iter().filter(|group| has_majority(&group.membership, &self.answering));
            let meant: BTreeSet<GroupId> = working.filter(|it| is_meant(self, it)).map(|it| it.id).collect();
            (!meant.is_empty()).then_some(meant)
        };
        let behind = those(Startup::is_behind).map(Wait::CatchUp);
        let unrepaired = those(Startup::needs_repair).map(|groups| Wait::Replacement { groups, is_paused });
        behind.into_iter().chain(unrepaired).collect()
    }

    fn is_behind(&self, group: &KnownGroup) -> bool {
        let mut voters = group.membership.voters.iter().flatten();
        let is_here = |voter: &ReplicaId| group.membership.nodes.get(voter) == Some(&self.node);
        !group.may_be_outdated && voters.any(|voter| is_here(voter) && !self.caught_up.contains(voter))
    }

    fn needs_repair(&self, group: &KnownGroup) -> bool {
        group.membership.nodes.values().any(|node| self.replaced.contains(node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::ShardId;

    /// Replica `r` is on node `r`. Node 4 has started, and replaces node 3.
    fn started(
        voters: &[u64],
        learners: &[u64],
        answering: &[u64],
        caught_up: &[u64],
    ) -> (Startup, KnownGroup) {
        let membership = Membership {
            voters: vec![voters.iter().copied().map(ReplicaId).collect()],
            nodes: voters.iter().chain(learners).map(|id| (ReplicaId(*id), NodeId(*id))).collect(),
        };
        let startup = Startup {
            node: NodeId(4),
            replaced: [NodeId(3)].into(),
            answering: answering.iter().copied().map(NodeId).collect(),
            caught_up: caught_up.iter().copied().map(ReplicaId).collect(),
        };
        (startup, KnownGroup { id: ShardId(1).group(), membership, may_be_outdated: false })
    }

    fn waits(voters: &[u64], learners: &[u64], answering: &[u64], caught_up: &[u64]) -> &'static str {
        let (startup, group) = started(voters, learners, answering, caught_up);
        match startup.waits(&[group], false)[..] {
            [] => "nothing",
            [Wait::CatchUp(_)] => "catch up",
            [Wait::Replacement { .. }] => "repair",
            _ => "several",
        }
    }

    #[test]
    fn a_node_waits_for_its_voters_in_groups_with_a_majority() {
        assert_eq!(waits(&[1, 2, 4], &[], &[1, 4], &[]), "catch up");
        assert_eq!(waits(&[1, 2, 4], &[], &[1, 4], &[4]), "nothing");
        assert_eq!(waits(&[1, 2, 4], &[], &[4], &[]), "nothing", "there is no majority");
        assert_eq!(waits(&[1, 2], &[4], &[1, 2, 4], &[]), "nothing", "it is a learner");
    }

    #[test]
    fn a_node_waits_until_the_member_that_it_replaces_has_left_each_group_with_a_majority() {
        assert_eq!(waits(&[1, 2, 3], &[], &[1, 2, 4], &[]), "repair");
        assert_eq!(waits(&[1, 2, 3], &[4], &[1, 2, 4], &[]), "repair");
        assert_eq!(waits(&[1, 2, 3, 4], &[], &[1, 2, 4], &[4]), "repair");
        assert_eq!(waits(&[1, 2, 4], &[], &[1, 2, 4], &[4]), "nothing");
        assert_eq!(waits(&[1, 2, 3], &[], &[1, 4], &[]), "nothing", "there is no majority");
    }

    #[test]
    fn a_group_needs_the_node_until_it_survives_the_loss_of_a_voter() {
        let is_needed = |voters: &[u64], learners: &[u64], replicas| {
            let (startup, group) = started(voters, learners, &[1, 2, 4, 5], &[]);
            startup.is_needed_by(&group, &Rule { replicas, ..Rule::default() })
        };
        assert!(is_needed(&[1], &[], 3));
        assert!(is_needed(&[1, 2], &[4], 3));
        assert!(!is_needed(&[1, 4], &[], 3), "it has a voter here");
        assert!(!is_needed(&[1, 2, 5], &[], 5));
        assert!(!is_needed(&[1], &[], 1), "the rule wants no more");
        assert!(!is_needed(&[3], &[], 3), "there is no majority");
    }

    #[test]
    fn a_message_names_few_groups() {
        let groups = (1..=7).map(|id| ShardId(id).group()).collect();
        assert_eq!(named(&groups), "s1, s2, s3, s4, s5 and 2 more");
    }
}
