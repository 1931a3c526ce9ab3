//! Decides the next step of a change of a group's replicas. Pure: `membership_worker.rs` performs it.
//!
//! The membership alone shows how far a change has come, so any leader can continue it after a crash at any
//! step: a replica already added as a learner is used and not created twice.

use std::collections::BTreeSet;
use std::fmt;

use quorate_base::types::{NodeId, ReplicaId, ReplicaKind};
use quorate_storage::machine::Membership;

/// A requested change of a group's replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MembershipChange {
    /// Add a voter on this node.
    Add {
        node: NodeId,
    },
    /// Add a read replica on this node, without waiting until it has caught up.
    AddReadReplica {
        node: NodeId,
    },
    /// Make this learner a voter.
    Promote {
        /// The learner.
        replica: ReplicaId,
    },
    Remove {
        replica: ReplicaId,
    },
}

impl fmt::Display for MembershipChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MembershipChange::Add { node } => write!(f, "add a replica on {node}"),
            MembershipChange::AddReadReplica { node } => write!(f, "add a read replica on {node}"),
            MembershipChange::Promote { replica } => write!(f, "promote {replica}"),
            MembershipChange::Remove { replica } => write!(f, "remove {replica}"),
        }
    }
}

/// One step of a change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextStep {
    /// The change is complete.
    Done,
    /// Create a replica on this node and add it as a learner.
    Create {
        node: NodeId,
        kind: ReplicaKind,
    },
    /// Make the learner a voter after it has caught up.
    Promote {
        learner: ReplicaId,
        /// The voters after that.
        voters: BTreeSet<ReplicaId>,
    },
    /// Make these replicas the voters.
    SetVoters(BTreeSet<ReplicaId>),
    RemoveLearner(ReplicaId),
    /// Transfer the leadership to one of these remaining voters, since the leader itself is to be removed.
    TransferLeader(BTreeSet<ReplicaId>),
}

/// Why a change is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ChangeRefusal {
    /// An earlier change of voters is not complete. The leader completes it soon.
    #[error("its voters are being changed")]
    Joint,
    /// An earlier new replica is still catching up. It becomes a voter soon, or can be removed.
    #[error("{learner} on {node} is still being added")]
    Unfinished { learner: ReplicaId, node: NodeId },
    /// The node already has a replica of the group.
    #[error("{node} already has the {}replica {replica}", if .replica.is_read_replica() { "read " } else { "" })]
    HasReplica {
        node: NodeId,
        /// The existing replica.
        replica: ReplicaId,
    },
    /// The learner was removed before it became a voter.
    #[error("{replica} was removed while it was being added")]
    Removed { replica: ReplicaId },
    /// The replica is the last voter. A group without voters could never change again.
    #[error("{replica} is the last voter")]
    LastVoter { replica: ReplicaId },
}

/// The next step of a change; `leader` is the replica that performs it.
pub fn next_step(
    membership: &Membership,
    leader: ReplicaId,
    change: MembershipChange,
) -> Result<NextStep, ChangeRefusal> {
    let [voters] = membership.voters.as_slice() else {
        return Err(ChangeRefusal::Joint);
    };

    match change {
        MembershipChange::Add { node } => add(membership, voters, node),
        MembershipChange::AddReadReplica { node } => add_read_replica(membership, node),
        MembershipChange::Promote { replica } if !membership.nodes.contains_key(&replica) => {
            Err(ChangeRefusal::Removed { replica })
        }
        MembershipChange::Promote { replica } => Ok(promote(voters, replica)),
        MembershipChange::Remove { replica } => remove(membership, voters, leader, replica),
    }
}

fn add(
    membership: &Membership,
    voters: &BTreeSet<ReplicaId>,
    node: NodeId,
) -> Result<NextStep, ChangeRefusal> {
    let replicas = membership.replicas();
    if let Some(existing) = replicas.iter().find(|replica| replica.node == node) {
        if voters.contains(&existing.id) || existing.id.is_read_replica() {
            return Err(ChangeRefusal::HasReplica { node, replica: existing.id });
        }
        // An earlier attempt has already added this learner.
        return Ok(promote(voters, existing.id));
    }

    let learner =
        replicas.iter().find(|replica| !voters.contains(&replica.id) && !replica.id.is_read_replica());
    if let Some(learner) = learner {
        return Err(ChangeRefusal::Unfinished { learner: learner.id, node: learner.node });
    }

    Ok(NextStep::Create { node, kind: ReplicaKind::Voter })
}

fn add_read_replica(membership: &Membership, node: NodeId) -> Result<NextStep, ChangeRefusal> {
    match membership.replicas().into_iter().find(|replica| replica.node == node) {
        Some(existing) if existing.id.is_read_replica() => Ok(NextStep::Done),
        Some(existing) => Err(ChangeRefusal::HasReplica { node, replica: existing.id }),
        None => Ok(NextStep::Create { node, kind: ReplicaKind::ReadReplica }),
    }
}

fn promote(voters: &BTreeSet<ReplicaId>, replica: ReplicaId) -> NextStep {
    if voters.contains(&replica) {
        return NextStep::Done;
    }

    let mut voters = voters.clone();
    voters.insert(replica);
    NextStep::Promote { learner: replica, voters }
}

fn remove(
    membership: &Membership,
    voters: &BTreeSet<ReplicaId>,
    leader: ReplicaId,
    replica: ReplicaId,
) -> Result<NextStep, ChangeRefusal> {
    if !membership.nodes.contains_key(&replica) {
        return Ok(NextStep::Done);
    }
    if !voters.contains(&replica) {
        return Ok(NextStep::RemoveLearner(replica));
    }

    let mut remaining = voters.clone();
    remaining.remove(&replica);
    if remaining.is_empty() {
        return Err(ChangeRefusal::LastVoter { replica });
    }
    if replica == leader {
        return Ok(NextStep::TransferLeader(remaining));
    }
    Ok(NextStep::SetVoters(remaining))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Replica `r` is on node `r % 10`.
    fn membership(voters: &[&[u64]], learners: &[u64]) -> Membership {
        let ids = voters.iter().copied().flatten().chain(learners);
        let nodes: BTreeMap<_, _> = ids.map(|id| (ReplicaId(*id), NodeId(id % 10))).collect();
        Membership { voters: voters.iter().map(|set| set_of(set)).collect(), nodes }
    }

    fn set_of(ids: &[u64]) -> BTreeSet<ReplicaId> {
        ids.iter().copied().map(ReplicaId).collect()
    }

    fn add(node: u64) -> MembershipChange {
        MembershipChange::Add { node: NodeId(node) }
    }

    fn remove(replica: u64) -> MembershipChange {
        MembershipChange::Remove { replica: ReplicaId(replica) }
    }

    fn promoted(learner: u64, voters: &[u64]) -> Result<NextStep, ChangeRefusal> {
        Ok(NextStep::Promote { learner: ReplicaId(learner), voters: set_of(voters) })
    }

    /// Voters, learners, the requested change, and the expected step.
    type Case =
        (&'static [&'static [u64]], &'static [u64], MembershipChange, Result<NextStep, ChangeRefusal>);

    /// The leader is r1.
    #[test]
    fn each_membership_has_one_next_step() {
        let promote = |replica| MembershipChange::Promote { replica: ReplicaId(replica) };
        let three: &'static [&'static [u64]] = &[&[1, 2, 3]];
        let learner = |id: u64| ChangeRefusal::Unfinished { learner: ReplicaId(id), node: NodeId(id % 10) };
        let create = |node| Ok(NextStep::Create { node: NodeId(node), kind: ReplicaKind::Voter });
        let table: &[Case] = &[
            (three, &[], add(4), create(4)),
            (three, &[14], add(4), promoted(14, &[1, 2, 3, 14])),
            (three, &[], add(3), Err(ChangeRefusal::HasReplica { node: NodeId(3), replica: ReplicaId(3) })),
            (three, &[14], add(5), Err(learner(14))),
            (three, &[14], promote(14), promoted(14, &[1, 2, 3, 14])),
            (three, &[], promote(3), Ok(NextStep::Done)),
            (three, &[], promote(14), Err(ChangeRefusal::Removed { replica: ReplicaId(14) })),
            (three, &[], remove(3), Ok(NextStep::SetVoters(set_of(&[1, 2])))),
            (three, &[], remove(1), Ok(NextStep::TransferLeader(set_of(&[2, 3])))),
            (three, &[14], remove(14), Ok(NextStep::RemoveLearner(ReplicaId(14)))),
            (three, &[14], remove(3), Ok(NextStep::SetVoters(set_of(&[1, 2])))),
            (three, &[], remove(9), Ok(NextStep::Done)),
            (&[&[1]], &[], remove(1), Err(ChangeRefusal::LastVoter { replica: ReplicaId(1) })),
            (&[&[1]], &[], add(2), create(2)),
            (&[&[1, 2, 3], &[1, 2]], &[], add(4), Err(ChangeRefusal::Joint)),
            (&[&[1, 2, 3], &[1, 2]], &[], remove(3), Err(ChangeRefusal::Joint)),
            (&[&[1, 2], &[1, 2, 13]], &[], promote(13), Err(ChangeRefusal::Joint)),
        ];
        for (voters, learners, change, expected) in table {
            let step = next_step(&membership(voters, learners), ReplicaId(1), *change);
            assert_eq!(step, *expected, "{voters:?} {learners:?} {change:?}");
        }
    }

    #[test]
    fn a_read_replica_is_never_promoted_and_blocks_no_change() {
        let reader = ReplicaId::new(14, ReplicaKind::ReadReplica);
        let mut state = membership(&[&[1, 2, 3]], &[]);
        state.nodes.insert(reader, NodeId(4));
        let step = |change| next_step(&state, ReplicaId(1), change);
        let add_reader = |node| step(MembershipChange::AddReadReplica { node: NodeId(node) });
        assert_eq!(step(add(4)), Err(ChangeRefusal::HasReplica { node: NodeId(4), replica: reader }));
        assert_eq!(step(add(5)), Ok(NextStep::Create { node: NodeId(5), kind: ReplicaKind::Voter }));
        assert_eq!(add_reader(3), Err(ChangeRefusal::HasReplica { node: NodeId(3), replica: ReplicaId(3) }));
        assert_eq!(add_reader(4), Ok(NextStep::Done));
        assert_eq!(add_reader(5), Ok(NextStep::Create { node: NodeId(5), kind: ReplicaKind::ReadReplica }));
    }

    /// Independent of the leader and of the number of restarts, the change ends with all replicas that must
    /// stay.
    #[test]
    fn a_change_that_is_restarted_after_every_step_completes() {
        for change in [add(4), remove(3), remove(1)] {
            let mut state = membership(&[&[1, 2, 3]], &[]);
            let mut leader = ReplicaId(1);
            let mut steps = 0;
            loop {
                steps += 1;
                assert!(steps < 5, "{change:?} {state:?}");
                match next_step(&state, leader, change) {
                    Ok(NextStep::Done) | Err(ChangeRefusal::HasReplica { .. }) => break,
                    Ok(NextStep::Create { .. }) => state = membership(&[&[1, 2, 3]], &[14]),
                    Ok(NextStep::Promote { voters, .. }) => state.voters = vec![voters],
                    Ok(NextStep::SetVoters(voters)) => {
                        state.nodes.retain(|id, _| voters.contains(id));
                        state.voters = vec![voters];
                    }
                    Ok(NextStep::TransferLeader(_)) => leader = ReplicaId(2),
                    other => panic!("{other:?}"),
                }
            }
            let expected: &[u64] = match change {
                MembershipChange::Add { .. } => &[1, 2, 3, 14],
                MembershipChange::Remove { replica: ReplicaId(1) } => &[2, 3],
                _ => &[1, 2],
            };
            assert_eq!(state.voters, [set_of(expected)]);
        }
    }
}
