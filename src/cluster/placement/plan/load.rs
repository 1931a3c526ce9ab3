//! How placement counts the load of shards and the sizes of nodes. Pure.
//!
//! The measured CPU use decides whether placement acts. The load, counted in operations per second, decides
//! what moves where. CPU use does not grow in proportion to load, because more writes share each log entry.

use quorate_base::types::node::Role;
use quorate_base::types::policy::Policy;
use quorate_base::types::report::ProcessorUse;

use crate::placement::node::NodeView;
use crate::placement::shard::ShardView;
use crate::placement::view::View;

/// A shard is idle if the mean shard has this many times its load.
const IDLE_BELOW_MEAN_TIMES: u64 = 8;
/// A node gets at least this share of its CPU when it competes with other programs.
const AVAILABLE_SHARE_MIN: f64 = 0.25;
/// Other programs reduce the size of a node only if the median node has more than this many times its
/// available share of CPU. So nodes that share a machine have the same size.
const AVAILABLE_TOLERANCE: f64 = 1.5;

/// The operations per second that a replica of a shard counts as.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct ShardLoad {
    pub(super) leader: u64,
    pub(super) follower: u64,
}

impl ShardLoad {
    /// The load that a leadership transfer moves.
    pub(super) fn leadership(self) -> u64 {
        self.leader - self.follower
    }

    /// Idle shards count as no load. Otherwise their leaders would move after each small change in the load
    /// of the busy shards.
    pub(super) fn is_idle(self) -> bool {
        self.leader == 0
    }
}

/// The values of a cluster with which each shard and node is compared.
pub(super) struct Scale {
    /// A shard with fewer operations per second is idle. 0 in a cluster with so little load that all shards
    /// count.
    idle_below: u64,
    median_millicores: f64,
    median_available_share: f64,
}

impl Scale {
    pub(super) fn of(view: &View, policy: &Policy) -> Scale {
        let total: u64 = view.shards.values().map(|shard| shard.work.cost(policy)).sum();
        let idle_below = if total > policy.split_operations_min() {
            total.div_ceil(IDLE_BELOW_MEAN_TIMES * view.shards.len() as u64)
        } else {
            0
        };

        let processors = || {
            view.nodes.values().filter(|node| node.role != Role::Placement).filter_map(|node| node.processors)
        };
        Scale {
            idle_below,
            median_millicores: median(processors().map(allowed_millicores)),
            median_available_share: median(processors().map(available_share)),
        }
    }

    /// Whether the cluster has enough requests to make a node busy.
    pub(super) fn has_load(&self) -> bool {
        self.idle_below > 0
    }

    /// A write costs a follower about half as much as the leader. Placement's group is not balanced.
    pub(super) fn load(&self, shard: &ShardView, policy: &Policy) -> ShardLoad {
        let cost = shard.work.cost(policy);
        if shard.is_placement() || cost < self.idle_below {
            return ShardLoad::default();
        }
        ShardLoad { leader: cost + policy.leader_operations, follower: shard.work.writes.cost(policy) / 2 }
    }

    /// The CPU capacity of a node, as a multiple of the median. 1 if it is unknown.
    pub(super) fn size(&self, node: &NodeView) -> f64 {
        let Some(processors) = node.processors else {
            return 1.0;
        };

        let relative_cores = allowed_millicores(processors) / self.median_millicores;
        let availability = AVAILABLE_TOLERANCE * available_share(processors) / self.median_available_share;
        relative_cores * availability.min(1.0)
    }
}

fn allowed_millicores(processors: ProcessorUse) -> f64 {
    processors.allowed_millicores.max(1) as f64
}

/// The share of a node's allowed CPU that other programs leave to it.
fn available_share(processors: ProcessorUse) -> f64 {
    (processors.available_millicores as f64 / allowed_millicores(processors)).max(AVAILABLE_SHARE_MIN)
}

/// The lower of two middle values; 1 without values.
fn median(values: impl Iterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(1.0)
}
