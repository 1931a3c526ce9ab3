//! The state of placement as shown to administrators, and the requests that they can make. Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::types::access::AccessChange;
use crate::types::id::{NodeId, ShardId};
use crate::types::key::Key;
use crate::types::keyspace::{Keyspace, KeyspaceName};
use crate::types::node::{Duty, Member, Role};
use crate::types::read_replicas::{self, ReadReplicas};
use crate::types::report::{NodeReport, ShardReport};
use crate::types::rule::Rule;
use crate::types::shard::ShardDescriptor;
use crate::types::timestamp::Timestamp;

/// The cluster as seen by the leader of placement.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Overview {
    /// The node that leads placement's group.
    pub driver: NodeId,
    /// When the overview was created, on that node's clock.
    pub at: Timestamp,
    /// Whether automatic rebalancing is paused.
    pub paused: bool,
    pub nodes: Vec<NodeOverview>,
    /// The shards in the order of their keys, if requested.
    pub shards: Vec<ShardOverview>,
    /// Operators in progress, by shard.
    pub operators: Vec<OperatorOverview>,
    /// The placement rules, by prefix.
    pub rules: Vec<Rule>,
    /// All settings of placement.
    pub settings: Vec<Setting>,
    /// The last events, oldest first.
    pub events: Vec<Event>,
}

/// What a node stores and leads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Share {
    /// Bytes of its replicas, as counted by the leaders of the shards.
    pub bytes: u64,
    /// Shards that it leads.
    pub leaders: usize,
}

impl Overview {
    /// The read replicas of the rule with exactly this prefix.
    pub fn read_replicas(&self, prefix: &[u8]) -> Vec<ReadReplicas> {
        let name = read_replicas::setting(prefix);
        let has_rule = self.rules.iter().any(|rule| rule.prefix == prefix);
        let setting = self.settings.iter().find(|setting| has_rule && setting.name == name);
        setting.and_then(|setting| read_replicas::decode(&setting.value).ok()).unwrap_or_default()
    }

    /// What each node stores and leads, among the shards in this overview that have been reported. Nodes with
    /// nothing are left out.
    pub fn shares(&self) -> BTreeMap<NodeId, Share> {
        let mut shares: BTreeMap<NodeId, Share> = BTreeMap::new();
        for shard in &self.shards {
            let Some(report) = &shard.report else {
                continue;
            };
            for replica in &shard.shard.replicas {
                let share = shares.entry(replica.node).or_default();
                share.bytes += report.size.bytes;
                share.leaders += usize::from(replica.id == report.leader);
            }
        }
        shares
    }
}

/// A node as seen by placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeOverview {
    /// Its id, name and addresses.
    pub member: Member,
    /// Its last report; `None` if it has sent none to the current leader of placement.
    pub report: Option<NodeReport>,
    /// The administrative state that was set for it.
    pub duty: Duty,
    /// Its health in one word.
    pub health: String,
    /// Time since its last report, if it has stopped reporting.
    pub silent_for: Duration,
    pub replicas: u32,
    /// Number of shards that it leads.
    pub leaders: u32,
}

impl NodeOverview {
    /// Whether the node can have a voter of a shard with this rule in the long run. For commands. Any release can change it.
    #[doc(hidden)]
    pub fn is_suitable(&self, rule: &Rule) -> bool {
        let report = self.report.as_ref();
        let is_allowed =
            report.is_none_or(|it| it.role != Role::Placement && rule.refusal(&it.labels).is_none());
        is_allowed && self.duty != Duty::Leave && self.health != "dead"
    }
}

/// A shard as seen by placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardOverview {
    /// The shard as recorded last.
    pub shard: ShardDescriptor,
    /// The last report of its leader; `None` if the current leader of placement has received none.
    pub report: Option<ShardReport>,
    /// How long its load has been high enough for a split.
    pub busy_for: Duration,
    /// How long its size and load have been low enough for a merge.
    pub quiet_for: Duration,
}

impl ShardOverview {
    /// The node of the leader that has reported last.
    pub fn leader_node(&self) -> Option<NodeId> {
        let leader = self.report.as_ref()?.leader;
        Some(self.shard.replicas.iter().find(|replica| replica.id == leader)?.node)
    }
}

/// An operator in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OperatorOverview {
    pub shard: ShardId,
    /// Its number, which is needed to cancel it.
    pub number: u64,
    /// Why it was planned, in one word.
    pub aim: String,
    /// The planned change.
    pub action: String,
    /// Why it was planned, as a sentence.
    pub reason: String,
    /// The next step.
    pub step: String,
    /// `next`: the next step is to be done. `done`: all steps are done. `stale`: the shard has changed since
    /// planning.
    pub progress: String,
    /// Bytes that it copies.
    pub bytes: u64,
    /// When it is cancelled if it is not completed.
    pub expires: Timestamp,
    /// The node that loses a replica or the leadership.
    pub from_node: Option<NodeId>,
    /// The node that gets a replica or the leadership.
    pub to_node: Option<NodeId>,
    /// The right neighbour that is merged into the shard.
    pub right_shard: Option<ShardId>,
}

/// A setting of placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Setting {
    pub name: String,
    pub value: String,
    /// Whether an administrator has set it.
    pub is_set: bool,
}

/// An event in the history of placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// When.
    pub at: Timestamp,
    /// What happened.
    pub text: String,
}

/// Why placement keeps or moves the replicas of a shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explained {
    pub shard: ShardOverview,
    /// The placement rule that applies to it.
    pub rule: Rule,
    /// The result for each goal, most urgent first.
    pub findings: Vec<Finding>,
}

/// The result for one goal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Finding {
    /// The goal, in one word.
    pub aim: String,
    /// `in_order`: nothing to do. `planned`: an operator is planned. `held`: an operator is needed, but
    /// cannot start yet.
    pub state: String,
    /// The state and its reason, as a sentence. It has no sampled key, since a caller may lack the right to read that.
    pub text: String,
    /// The text without a leading `held: `, for a place that shows the state itself.
    pub reason: String,
    pub obstacle: Option<SplitObstacle>,
}

/// Why a shard is not split, if only its clients can change that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SplitObstacle {
    /// One key has most of the load.
    HotKey,
    /// One half would soon get all requests.
    SequentialKeys,
    /// Its writes have keys that are far apart.
    DistantKeys,
    /// Its keyspace stays in one shard.
    WholeKeyspace,
}

impl SplitObstacle {
    pub const ALL: [Self; 4] = [Self::HotKey, Self::SequentialKeys, Self::DistantKeys, Self::WholeKeyspace];

    /// The word in gRPC.
    pub fn as_str(self) -> &'static str {
        match self {
            SplitObstacle::HotKey => "hot_key",
            SplitObstacle::SequentialKeys => "sequential_keys",
            SplitObstacle::DistantKeys => "distant_keys",
            SplitObstacle::WholeKeyspace => "whole_keyspace",
        }
    }
}

/// A request of an administrator to placement.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Arrangement {
    /// Set the administrative state of a node.
    SetDuty {
        node: NodeId,
        /// The administrative state.
        duty: Duty,
    },
    /// Set the placement rule of a prefix.
    SetRule(Rule),
    /// Delete the placement rule of a prefix.
    DeleteRule {
        prefix: Key,
    },
    /// Set a setting of placement.
    SetSetting {
        name: String,
        /// The value; `None` for the default.
        value: Option<String>,
    },
    /// Pause or resume automatic rebalancing.
    SetPaused(bool),
    CancelOperator {
        shard: ShardId,
        number: u64,
    },
    MoveReplica {
        shard: ShardId,
        /// The node that stores the replica now.
        from: NodeId,
        /// The node that gets the new replica.
        to: NodeId,
    },
    /// Merge a shard with its right neighbour.
    MergeShard {
        shard: ShardId,
    },
    CreateKeyspace(Keyspace),
    DeleteKeyspace {
        name: KeyspaceName,
    },
    /// Remove a dead node from the cluster.
    RemoveNode {
        node: NodeId,
    },
    /// Change users and roles.
    ChangeAccess(AccessChange),
}
