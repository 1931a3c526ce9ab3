//! Why placement does not act on a shard now, and its findings for each goal, as shown to administrators.
//! Pure.

use std::fmt;
use std::time::Duration;

use quorate_base::types::operator::{Action, Goal};
use quorate_base::types::overview::SplitObstacle;
use quorate_base::types::policy::Policy;
use quorate_base::types::read_replicas::ReadReplicas;
use quorate_base::types::rule::{Label, Labels, Rule};
use quorate_base::types::shard::Replica;
use quorate_base::types::{NodeId, ShardId};

use crate::placement::node::{Bottleneck, NodeView, Unfit};
use crate::placement::view::View;

const KIB: u64 = 1024;
const MIB: u64 = 1024 * KIB;

/// Why a node does not get a replica of a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Excluded {
    HasReplica,
    /// Its role, state or health excludes it.
    Unfit(Unfit),
    /// It lacks a label that the placement rule requires.
    MissingLabel(Label),
    /// It has a label that the placement rule forbids.
    ForbiddenLabel(Label),
    /// Its disk has too little free space.
    DiskFull,
    /// It recently did not accept a replica of the shard.
    NotAccepted,
    /// It has more broken links than the shard's leader.
    BrokenLinks,
}

impl Excluded {
    /// Why the placement rule excludes a node with these labels.
    pub fn by_labels(rule: &Rule, labels: &Labels) -> Option<Excluded> {
        let label = rule.refusal(labels)?;
        if labels.get(&label.name) == Some(&label.value) {
            Some(Excluded::ForbiddenLabel(label))
        } else {
            Some(Excluded::MissingLabel(label))
        }
    }

    /// Why a read replica on `to` would not count in place of one on `from`.
    pub fn instead_of(view: &View, wanted: &[ReadReplicas], from: NodeId, to: NodeId) -> Option<Excluded> {
        let mut labels = wanted.iter().map(|wanted| &wanted.label);
        let lacking = labels.find(|label| view.has_label(from, label) && !view.has_label(to, label));
        lacking.cloned().map(Excluded::MissingLabel)
    }
}

impl fmt::Display for Excluded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Excluded::HasReplica => write!(f, "has a replica"),
            Excluded::Unfit(unfit) => write!(f, "{unfit}"),
            Excluded::MissingLabel(label) => write!(f, "lacks the required label {label}"),
            Excluded::ForbiddenLabel(label) => write!(f, "has the forbidden label {label}"),
            Excluded::DiskFull => write!(f, "has too little free disk space"),
            Excluded::NotAccepted => write!(f, "recently did not accept it"),
            Excluded::BrokenLinks => write!(f, "has broken links to other nodes"),
        }
    }
}

/// A limit for concurrent work.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Limit {
    /// Replicas being added on one node.
    Arriving,
    /// Replicas being copied from one node's leaders.
    Sending,
    /// Replicas being added in the cluster.
    Moves,
    /// Leadership transfers from or to one node.
    Transfers,
    /// Splits in the cluster.
    Splits,
    /// Merges in the cluster.
    Merges,
}

impl fmt::Display for Limit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Limit::Arriving => "replicas being added on each suitable node",
            Limit::Sending => "replicas being copied from the leader's node",
            Limit::Moves => "replicas being added in the cluster",
            Limit::Transfers => "leadership transfers from or to the node",
            Limit::Splits => "shards being split",
            Limit::Merges => "shards being merged",
        })
    }
}

/// The unit in which nodes are compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unit {
    /// Stored bytes.
    Bytes,
    /// Load in operations per second, for a node of the median size.
    Operations,
    /// Led shards, for a node of the median size.
    Leaders,
}

impl Unit {
    /// An amount as text.
    pub(super) fn of(self, amount: u64) -> String {
        match self {
            Unit::Operations => format!("{amount} operations/s"),
            Unit::Leaders if amount == 1 => "1 leader".to_owned(),
            Unit::Leaders => format!("{amount} leaders"),
            Unit::Bytes if amount >= MIB => format!("{} MiB", amount / MIB),
            Unit::Bytes if amount >= KIB => format!("{} KiB", amount / KIB),
            Unit::Bytes => format!("{amount} B"),
        }
    }
}

/// Compares the number of replicas with the required one, as text.
pub(super) fn replicas_instead_of(replicas: usize, wanted: usize) -> String {
    let plural = if replicas == 1 { "" } else { "s" };
    format!("it has {replicas} replica{plural} instead of {wanted}")
}

/// A busy node, with the reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Busy {
    node: NodeId,
    bottleneck: Bottleneck,
}

impl Busy {
    /// `None` unless the node has had a bottleneck for `split_sustained`.
    pub(super) fn of(node: &NodeView, policy: &Policy) -> Option<Busy> {
        let bottleneck = node.bottleneck(policy)?;
        if !node.is_busy(policy) {
            return None;
        }
        Some(Busy { node: node.id, bottleneck })
    }
}

impl fmt::Display for Busy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.node, self.bottleneck)
    }
}

/// Why an action that a goal needs is not planned now.
#[derive(Debug, Clone, PartialEq)]
pub enum Hold {
    /// Another operator is in progress.
    Operator(String),
    /// The shard has no known leader, or its leader or a majority does not report, so no operator can be
    /// carried out.
    NoLeader,
    /// A replica is being added already.
    Learner(Replica),
    /// A node does not report but may return.
    Silent {
        node: NodeId,
        /// Time since its last report.
        silent_for: Duration,
        /// Time after which its replicas are replaced.
        replace_after: Duration,
    },
    /// The best node has just started and has not reported the size of its disk.
    UnknownDisk(NodeId),
    /// No node is suitable for a replica.
    NoNode(Vec<(NodeId, Excluded)>),
    /// No further node with the label is suitable for a read replica.
    NoReadNode {
        label: Label,
        /// The read replicas that the shard has on such nodes.
        count: usize,
        needed: usize,
        /// The other nodes with the label.
        excluded: Vec<(NodeId, Excluded)>,
    },
    /// A read replica does not report or lacks entries.
    ReadReplicaBehind(Replica),
    /// The read replicas of two neighbours cannot be moved to the same nodes.
    ReadReplicasDiffer(ShardId),
    /// No node in a zone with fewer replicas is suitable.
    NoZone {
        /// Replicas in the zone that has the most.
        replicas: usize,
    },
    /// No other replica can lead: it lags, or its node is not suitable.
    NoSuccessor,
    /// Without the replica, too few of the remaining ones would be reachable.
    TooFewReachable {
        /// Remaining replicas that would be reachable.
        live: usize,
        /// Remaining replicas.
        left: usize,
    },
    /// The limit is reached.
    Limit(Limit, usize),
    /// The replica was added recently, or the leadership was taken recently.
    RecentChange,
    /// The difference between the nodes is too small for a move.
    Balanced {
        /// The unit of the amounts.
        unit: Unit,
        /// The node that would give up a replica or a leadership.
        from: NodeId,
        /// The amount on `from`.
        here: u64,
        /// The best target node.
        to: NodeId,
        /// The amount on `to`.
        there: u64,
        /// The difference that a move requires: what is moved, plus a margin.
        needed: u64,
    },
    /// There are too few samples to know where the load is.
    TooFewSamples {
        /// Keys in the sample.
        known: usize,
        /// Required keys.
        needed: usize,
    },
    /// The load has not been high for long enough.
    HighLoadTooShort {
        /// How long it has been high.
        busy_for: Duration,
        /// Required time.
        needed: Duration,
    },
    /// The CPUs of all suitable nodes are busy, so a split would only add overhead.
    BusyProcessors {
        /// The CPU use of the least busy node, in percent.
        percent: u64,
        /// The limit.
        max: u64,
    },
    /// No node could take half of the shard from its busy leader.
    NoFreeNode {
        busy: Busy,
        /// The limit for the CPU use of a free node, in percent; `None` if no node is suitable at all.
        max: Option<u64>,
    },
    /// A move that balances bytes would slow down a busy node.
    BusyNode(Busy),
    /// A shard or a node is so new that its load has not been measured yet.
    UnknownLoad,
    /// A split waits for a second sample of the keys.
    Sampling,
    /// The requests move on to new keys, so that one half would soon get all of them.
    SequentialKeys,
    /// One key causes so much of the load that a split would not help.
    HotKey {
        /// Its share of the load in percent.
        percent: u64,
    },
    /// So many writes would cross a new border that a split would not help.
    DistantKeys,
    /// The shard is one of several neighbours that are to be merged, since many writes cross their borders.
    CrossingWrites {
        first: ShardId,
        last: ShardId,
        /// How long that must last.
        needed: Duration,
    },
    /// The disks have not lacked room for a copy of the shard for long enough.
    RoomShortageTooShort { limit: String, lasted: Duration, needed: Duration },
    /// A shard with a single key cannot be split.
    OneKey,
    /// The shard has a keyspace that must not be split.
    WholeKeyspace(String),
    /// The merged shard would be too large.
    TooBig {
        /// The right neighbour.
        with: ShardId,
        /// Bytes of both shards.
        bytes: u64,
        /// The limit.
        max: u64,
    },
    /// The merged shard would have too many keys.
    TooManyKeys {
        /// The right neighbour.
        with: ShardId,
        /// Keys of both shards.
        keys: u64,
        /// The limit.
        max: u64,
    },
    /// The merged shard would have too much load.
    TooBusy {
        /// The right neighbour.
        with: ShardId,
        /// Operations per second of both shards.
        operations: u64,
        /// The limit.
        max: u64,
    },
    /// A placement rule or a keyspace requires a boundary inside the merged shard.
    SplitBound {
        /// The right neighbour.
        with: ShardId,
        /// Description of the boundary.
        bound: String,
    },
    /// The shard has not been small and idle for long enough.
    QuietTooShort {
        /// How long it has been small and idle.
        quiet_for: Duration,
        /// Required time.
        needed: Duration,
    },
    /// The shard must first have the number of replicas that its rule requires.
    WrongReplicaCount {
        replicas: usize,
        /// Required replicas.
        wanted: usize,
    },
    /// A replica is on a node that is not suitable.
    Unfit(NodeId, Unfit),
    /// A replica is on a node that is no longer a member.
    NotMember(NodeId),
}

impl Hold {
    /// The difference between two nodes, if it was too small.
    pub(super) fn gap(&self) -> Option<u64> {
        if let Hold::Balanced { here, there, .. } = self {
            return Some(here.saturating_sub(*there));
        }
        None
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Hold::Operator(operator) => write!(f, "in progress: {operator}"),
            Hold::NoLeader => write!(f, "no leader with a reachable majority"),
            Hold::Learner(learner) => {
                write!(f, "{} is being added on {}", learner.id, learner.node)
            }
            Hold::Silent { node, silent_for, replace_after } => write!(
                f,
                "no report from {node} for {} s; its replicas are replaced after {} s",
                silent_for.as_secs(),
                replace_after.as_secs()
            ),
            Hold::UnknownDisk(node) => write!(f, "{node} has not reported the size of its disk yet"),
            Hold::NoNode(excluded) => write_excluded(f, excluded),
            Hold::NoReadNode { label, count: 0, excluded, .. } if excluded.is_empty() => {
                write!(f, "no node has the label {label}")
            }
            Hold::NoReadNode { label, count, needed, excluded } => {
                write!(f, "it has {count} of {needed} read replicas on {label}; ")?;
                if excluded.is_empty() {
                    write!(f, "no further node has that label")
                } else {
                    write_excluded(f, excluded)
                }
            }
            Hold::ReadReplicaBehind(replica) => {
                write!(f, "the read replica on {} does not report or has not caught up", replica.node)
            }
            Hold::ReadReplicasDiffer(other) => {
                write!(f, "its read replicas cannot be moved to the nodes of those of {other}")
            }
            Hold::NoZone { replicas } => {
                write!(f, "{replicas} replicas are in one zone, and no suitable node is in another")
            }
            Hold::NoSuccessor => write!(f, "no other replica can lead"),
            Hold::TooFewReachable { live, left } => {
                write!(f, "only {live} of the {left} remaining replicas would be reachable")
            }
            Hold::Limit(limit, max) => write!(f, "limit of {max} reached: {limit}"),
            Hold::RecentChange => write!(f, "the last change was too recent"),
            Hold::Balanced { unit, from, here, to, there, needed } => write!(
                f,
                "balanced: {} on {from}, {} on {to}; a move requires a difference of more than {}",
                unit.of(*here),
                unit.of(*there),
                unit.of(*needed)
            ),
            Hold::TooFewSamples { known, needed } => {
                write!(f, "{known} of {needed} required key samples")
            }
            Hold::HighLoadTooShort { busy_for, needed } => {
                write!(f, "high load for {} s of {} s", busy_for.as_secs(), needed.as_secs())
            }
            Hold::BusyProcessors { percent, max } => write!(
                f,
                "a split would not help: the processors of all suitable nodes are at least {percent} % busy, the \
                 limit is {max} %"
            ),
            Hold::NoFreeNode { busy, max: None } => write!(f, "{busy}, but no other node may lead the shard"),
            Hold::NoFreeNode { busy, max: Some(max) } => {
                write!(f, "{busy}, but no suitable node is below {max} %")
            }
            Hold::BusyNode(busy) => write!(f, "{busy}, and a copy would slow it down"),
            Hold::UnknownLoad => write!(f, "the load of a new shard or node is being measured"),
            Hold::Sampling => write!(f, "its keys are being sampled"),
            Hold::SequentialKeys => write!(f, "the keys are sequential; use a hash keyspace"),
            Hold::HotKey { percent } => {
                write!(f, "one hot key has {percent} % of the load")
            }
            Hold::DistantKeys => {
                write!(
                    f,
                    "too many of its writes would cross a new border; give keys that are written together a common prefix"
                )
            }
            Hold::CrossingWrites { first, last, needed } => write!(
                f,
                "many writes cross the borders from {first} to {last}; these shards are merged if that lasts for {} s",
                needed.as_secs()
            ),
            Hold::RoomShortageTooShort { limit, lasted, needed } => {
                write!(
                    f,
                    "the limit is {limit}; that has lasted for {} s of {} s",
                    lasted.as_secs(),
                    needed.as_secs()
                )
            }
            Hold::OneKey => write!(f, "it has only one key"),
            Hold::WholeKeyspace(name) => write!(f, "keyspace {name} stays in one shard"),
            Hold::TooBig { with, bytes, max } => write!(
                f,
                "merged with {with} it would have {}, the limit is {}",
                Unit::Bytes.of(*bytes),
                Unit::Bytes.of(*max)
            ),
            Hold::TooManyKeys { with, keys, max } => {
                write!(f, "merged with {with} it would have {keys} keys, the limit is {max}")
            }
            Hold::TooBusy { with, operations, max } => {
                write!(f, "merged with {with} it would have {operations} operations/s, the limit is {max}")
            }
            Hold::SplitBound { with, bound } => write!(f, "no merge with {with}: {bound}"),
            Hold::QuietTooShort { quiet_for, needed } => {
                write!(f, "small and idle for {} s of {} s", quiet_for.as_secs(), needed.as_secs())
            }
            Hold::WrongReplicaCount { replicas, wanted } => {
                f.write_str(&replicas_instead_of(*replicas, *wanted))
            }
            Hold::Unfit(node, unfit) => write!(f, "{node} {unfit}"),
            Hold::NotMember(node) => write!(f, "{node} is no longer a member"),
        }
    }
}

fn write_excluded(f: &mut fmt::Formatter<'_>, excluded: &[(NodeId, Excluded)]) -> fmt::Result {
    write!(f, "no suitable node:")?;
    for (index, (node, why)) in excluded.iter().enumerate() {
        let comma = if index == 0 { "" } else { "," };
        write!(f, "{comma} {node} {why}")?;
    }
    Ok(())
}

/// The finding for one goal.
#[derive(Debug, Clone, PartialEq)]
pub enum Finding {
    /// Nothing to do.
    InOrder,
    /// This action is planned, for this reason.
    Planned(Action, String),
    /// An action is needed but cannot be planned now.
    Held(Hold),
    /// It depends on the finding for a neighbour.
    Neighbour(ShardId, Box<Finding>),
}

impl Finding {
    pub fn reason(&self) -> String {
        match self {
            Finding::Held(hold) => hold.to_string(),
            Finding::InOrder | Finding::Planned(..) | Finding::Neighbour(..) => self.to_string(),
        }
    }

    pub fn obstacle(&self) -> Option<SplitObstacle> {
        match self {
            Finding::Held(Hold::HotKey { .. }) => Some(SplitObstacle::HotKey),
            Finding::Held(Hold::SequentialKeys) => Some(SplitObstacle::SequentialKeys),
            Finding::Held(Hold::DistantKeys) => Some(SplitObstacle::DistantKeys),
            Finding::Held(Hold::WholeKeyspace(_)) => Some(SplitObstacle::WholeKeyspace),
            Finding::InOrder | Finding::Planned(..) | Finding::Held(_) | Finding::Neighbour(..) => None,
        }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Finding::InOrder => write!(f, "nothing to do"),
            Finding::Planned(action, reason) => write!(f, "planned: {action} ({reason})"),
            Finding::Held(hold) => write!(f, "held: {hold}"),
            Finding::Neighbour(neighbour, finding) => {
                write!(f, "depends on its neighbour {neighbour}: {finding}")
            }
        }
    }
}

/// The findings for one shard, the most urgent goal first. The list ends at the goal that is being acted on
/// or that waits for a limit.
#[derive(Debug, Clone, PartialEq)]
pub struct Explanation {
    pub shard: ShardId,
    pub findings: Vec<(Goal, Finding)>,
}
