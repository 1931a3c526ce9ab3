//! The state of one node as placement observes it. Pure.
//!
//! [`Duty`] is what an administrator has requested of the node; it is replicated. [`Health`] is derived from
//! the node's reports and the thresholds of the policy.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Duration;

use quorate_base::types::node::{Duty, Role};
use quorate_base::types::outliers::{BUSY_PERCENT, CLOCKS_APART_MS_MAX, are_near, is_slow};
use quorate_base::types::policy::Policy;
use quorate_base::types::report::{DiskState, ProcessorUse};
use quorate_base::types::rule::Labels;
use quorate_base::types::{NodeId, ShardId};

/// How much longer a node that is starting keeps its replicas. Limited, since a node can fail at each start.
const START_TIME_MAX: Duration = Duration::from_secs(3_600);
/// The disk space that sled can need for each byte of keys and values.
const ENGINE_FACTOR: u64 = 3;
/// A node that uses all its processors delays its own round trips and those of its peers by up to this time.
const SATURATED_ROUND_TRIP_MAX: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Health {
    /// It reports and is as fast as the other nodes.
    Up,
    /// Its clock differs from the clocks of most nodes, or did so recently.
    WrongClock,
    /// It is much slower than the other nodes, or was so recently.
    Slow,
    /// It has not reported for some seconds.
    Suspect,
    /// It has not reported for so long that its replicas are replaced, or another node has replaced it.
    Dead,
}

impl fmt::Display for Health {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Health::Up => "up",
            Health::WrongClock => "wrong-clock",
            Health::Slow => "slow",
            Health::Suspect => "suspect",
            Health::Dead => "dead",
        })
    }
}

/// Why a node gets no replicas and no leadership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Unfit {
    /// Its role excludes this group.
    Role(Role),
    /// It is being drained.
    Draining,
    /// It is being decommissioned.
    Leaving,
    /// Its health is not good.
    Health(Health),
}

impl fmt::Display for Unfit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Unfit::Role(Role::Placement) => write!(f, "has the role placement"),
            Unfit::Role(Role::Both | Role::Data) => write!(f, "has the role data"),
            Unfit::Draining => write!(f, "is being drained"),
            Unfit::Leaving => write!(f, "is being decommissioned"),
            Unfit::Health(Health::WrongClock) => write!(f, "has a wrong clock"),
            Unfit::Health(health) => write!(f, "is {health}"),
        }
    }
}

/// What limits the speed of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Bottleneck {
    Processors { percent: u64 },
    Syncs(Duration),
    Applying { percent: u64 },
}

impl fmt::Display for Bottleneck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Bottleneck::Processors { percent } => write!(f, "is {percent} % busy"),
            Bottleneck::Syncs(time) => write!(f, "needs {} ms for a sync", time.as_millis()),
            Bottleneck::Applying { percent } => write!(f, "applies entries {percent} % of the time"),
        }
    }
}

/// The state of one node at one moment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeView {
    pub id: NodeId,
    pub labels: Labels,
    pub role: Role,
    /// What an administrator has requested of it.
    pub duty: Duty,
    /// The size of its disk; 0 until the node has reported it.
    pub capacity_bytes: u64,
    /// Used bytes of the disk, by Quorate and others.
    pub used_bytes: u64,
    pub disk: DiskState,
    /// The number of running nodes that it does not reach in both directions.
    pub broken_links: u32,
    /// Time since its last report.
    pub silent_for: Duration,
    /// Whether it has just answered that it is starting.
    pub is_starting: bool,
    /// Whether another member with its name and address reports.
    pub is_replaced: bool,
    /// Duration of a sync of its log.
    pub sync: Duration,
    /// Duration of a round trip to the other nodes.
    pub round_trip: Duration,
    /// Time since it was last among the [`slow_nodes`]; `None` when that has not been observed.
    pub slow_ago: Option<Duration>,
    /// Whether it has recently not taken a leadership for balance. Only the node may know that it is unfit.
    pub has_refused_leader: bool,
    /// The time that its clock shows, in milliseconds since a moment that is the same for all nodes of the
    /// view; `None` when it has not reported a time.
    pub clock_ms: Option<i64>,
    /// By how many milliseconds its clock is ahead of the other nodes' (negative: behind), if it is among the
    /// [`wrong_clocks`] or was so recently.
    pub clock_ahead_ms: Option<i64>,
    /// How busy its processors were during the last seconds, in percent; `None` if unknown.
    pub processor_percent: Option<u64>,
    /// `None` if it does not measure them.
    pub processors: Option<ProcessorUse>,
    /// The share of the time that its busiest replica spends applying.
    pub apply_percent: u64,
    /// How long it has had a [`Bottleneck`] without interruption.
    pub busy_for: Duration,
    /// Whether it has reported for less than `split_sustained` since its start, so that its use is not known yet.
    pub is_new: bool,
}

impl NodeView {
    /// Its health according to the policy's thresholds.
    pub fn health(&self, policy: &Policy) -> Health {
        let start_time = if self.is_starting { START_TIME_MAX } else { Duration::ZERO };
        if self.silent_for >= policy.replace_after.saturating_add(start_time) {
            return Health::Dead;
        }
        if self.silent_for >= policy.suspect_after {
            // It cannot return while another node has its address, so waiting would only leave its groups at risk.
            return if self.is_replaced { Health::Dead } else { Health::Suspect };
        }
        match self.slow_ago {
            Some(ago) if ago < policy.slow_recovery => Health::Slow,
            Some(_) | None if self.clock_ahead_ms.is_some() => Health::WrongClock,
            Some(_) | None => Health::Up,
        }
    }

    /// Whether it may get a replica of this shard (or of placement's group) or the leadership of one that it
    /// has.
    pub fn fitness(&self, shard: ShardId, policy: &Policy) -> Result<(), Unfit> {
        if !self.is_for(shard) {
            return Err(Unfit::Role(self.role));
        }
        match self.duty {
            Duty::Drain => return Err(Unfit::Draining),
            Duty::Leave => return Err(Unfit::Leaving),
            Duty::Serve => {}
        }
        match self.health(policy) {
            Health::Up => Ok(()),
            health @ (Health::WrongClock | Health::Slow | Health::Suspect | Health::Dead) => {
                Err(Unfit::Health(health))
            }
        }
    }

    /// Whether its role permits a replica of this shard or of placement's group.
    pub fn is_for(&self, shard: ShardId) -> bool {
        match self.role {
            Role::Both => true,
            Role::Data => shard != ShardId::PLACEMENT,
            Role::Placement => shard == ShardId::PLACEMENT,
        }
    }

    /// Whether a replica of this group can stay on it.
    pub fn keeps(&self, shard: ShardId, policy: &Policy) -> bool {
        self.is_for(shard) && self.duty != Duty::Leave && self.health(policy) != Health::Dead
    }

    /// What limits its speed at this moment. The caller remembers since when.
    pub fn bottleneck(&self, policy: &Policy) -> Option<Bottleneck> {
        let percent = self.processor_percent.filter(|_| !self.disk.is_rewriting)?;
        if percent >= BUSY_PERCENT {
            Some(Bottleneck::Processors { percent })
        } else if self.sync >= policy.slow_min {
            Some(Bottleneck::Syncs(self.sync))
        } else if self.apply_percent >= BUSY_PERCENT {
            Some(Bottleneck::Applying { percent: self.apply_percent })
        } else {
            None
        }
    }

    /// Whether it has had a bottleneck for `split_sustained`.
    pub fn is_busy(&self, policy: &Policy) -> bool {
        self.bottleneck(policy).is_some() && self.busy_for >= policy.split_sustained
    }

    /// Whether it could do clearly more work.
    pub fn is_free(&self, policy: &Policy) -> bool {
        !self.is_new && !self.is_busy(policy) && self.has_free_processors(policy)
    }

    /// False while their use is not known yet. True if the node cannot measure it.
    pub fn has_free_processors(&self, policy: &Policy) -> bool {
        policy.split_processor_percent.is_none_or(|max| self.assumed_processor_percent() < max)
    }

    /// How busy its processors are. A node that has measured them before its restart counts as fully busy until it does so
    /// again, and one that cannot measure them as idle.
    pub fn assumed_processor_percent(&self) -> u64 {
        self.processor_percent.unwrap_or(if self.processors.is_some() { 100 } else { 0 })
    }

    /// The share of its processors that the node itself uses; 0 if unknown.
    pub fn own_percent(&self) -> u64 {
        self.processors.map_or(0, |it| it.own_millicores.saturating_mul(100) / it.allowed_millicores.max(1))
    }

    /// Whether it has reported the size of its disk. It does so shortly after its start.
    pub fn has_reported_disk(&self) -> bool {
        self.capacity_bytes > 0
    }

    /// Whether its disk has enough space for this many more bytes. True while the size of the disk is
    /// unknown.
    pub fn has_disk_space(&self, more_bytes: u64, policy: &Policy) -> bool {
        if !self.has_reported_disk() {
            return true;
        }
        let usable = self.capacity_bytes / 100 * policy.full_percent;
        self.used_bytes.saturating_add(more_bytes) <= usable && self.can_receive(more_bytes)
    }

    /// Whether it would complete a copy of this size. It ends one that could make its disk low.
    pub fn can_receive(&self, bytes: u64) -> bool {
        self.disk.spare_bytes.is_none_or(|spare| spare > DiskState::space_for_copy(bytes))
    }

    /// Whether it refuses puts.
    pub fn has_low_disk(&self) -> bool {
        self.disk.spare_bytes == Some(0)
    }

    /// Whether its disk does not become low with so many more bytes of keys and values. Moves that can wait need this.
    pub fn has_spare_space(&self, more_bytes: u64) -> bool {
        self.disk.spare_bytes.is_none_or(|spare| spare > more_bytes.saturating_mul(ENGINE_FACTOR))
    }
}

/// The nodes that are much slower than the others at this moment. The caller remembers when each was last
/// among them.
pub fn slow_nodes(nodes: &BTreeMap<NodeId, NodeView>, policy: &Policy) -> BTreeSet<NodeId> {
    let reporting = || nodes.values().filter(|node| node.silent_for < policy.suspect_after);
    let is_any_saturated = reporting().any(|node| node.own_percent() >= BUSY_PERCENT);

    let slow = reporting().filter(|node| {
        let is_explained = is_any_saturated && node.round_trip < SATURATED_ROUND_TRIP_MAX;
        let peers = || reporting().filter(|peer| peer.id != node.id);
        let near = peers().filter(|peer| are_near(&node.labels, &peer.labels));
        is_slow(node.sync, peers().map(|peer| peer.sync), policy)
            || (!is_explained && is_slow(node.round_trip, near.map(|peer| peer.round_trip), policy))
    });
    slow.map(|node| node.id).collect()
}

/// The nodes whose clocks differ from the clocks of most nodes, and by how many milliseconds they are ahead.
/// Empty when no majority of the reported clocks agrees, since the correct time is unknown then. The clocks of `read_only`
/// nodes are checked, but are no part of that majority.
pub fn wrong_clocks(
    nodes: &BTreeMap<NodeId, NodeView>,
    read_only: &[NodeId],
    policy: &Policy,
) -> BTreeMap<NodeId, i64> {
    let reporting = nodes.values().filter(|node| node.silent_for < policy.suspect_after);
    let clocks = reporting.filter_map(|node| Some((node.id, node.clock_ms?)));
    let mut counted: Vec<(NodeId, i64)> =
        clocks.clone().filter(|(node, _)| !read_only.contains(node)).collect();
    counted.sort_by_key(|(_, clock_ms)| *clock_ms);
    // If most clocks agree, the median is one of them.
    let Some((_, middle_ms)) = counted.get(counted.len() / 2).copied() else {
        return BTreeMap::new();
    };
    let wrong: BTreeMap<NodeId, i64> = clocks
        .map(|(node, clock_ms)| (node, clock_ms.saturating_sub(middle_ms)))
        .filter(|(_, ahead_ms)| ahead_ms.unsigned_abs() > CLOCKS_APART_MS_MAX)
        .collect();
    let outliers = counted.iter().filter(|(node, _)| wrong.contains_key(node)).count();
    if 2 * outliers < counted.len() { wrong } else { BTreeMap::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(silent_s: u64, slow_ago_s: Option<u64>) -> NodeView {
        NodeView {
            silent_for: Duration::from_secs(silent_s),
            slow_ago: slow_ago_s.map(Duration::from_secs),
            ..NodeView::default()
        }
    }

    #[test]
    fn health_follows_from_missing_reports_and_slowness() {
        let policy = Policy::default();
        for (silent_s, slow_ago_s, health) in [
            (0, None, Health::Up),
            (4, Some(60), Health::Up),
            (4, Some(59), Health::Slow),
            (5, Some(0), Health::Suspect),
            (299, None, Health::Suspect),
            (300, None, Health::Dead),
        ] {
            assert_eq!(node(silent_s, slow_ago_s).health(&policy), health);
        }
    }

    #[test]
    fn only_a_healthy_node_in_service_is_fit() {
        let policy = Policy::default();
        let fitness = |role, duty, silent_s| {
            let node = NodeView { role, duty, ..node(silent_s, None) };
            node.fitness(ShardId(1), &policy)
        };
        assert_eq!(fitness(Role::Data, Duty::Serve, 0), Ok(()));
        let role = Role::Placement;
        assert_eq!(fitness(role, Duty::Serve, 0), Err(Unfit::Role(role)));
        assert_eq!(fitness(Role::Both, Duty::Drain, 0), Err(Unfit::Draining));
        assert_eq!(fitness(Role::Both, Duty::Leave, 0), Err(Unfit::Leaving));
        let suspect = Err(Unfit::Health(Health::Suspect));
        assert_eq!(fitness(Role::Both, Duty::Serve, 9), suspect);
    }

    #[test]
    fn a_clock_that_differs_from_most_nodes_is_wrong() {
        let policy = Policy::default();
        let wrong = |clocks_ms: &[Option<i64>]| -> Vec<(u64, i64)> {
            let nodes = (1..).zip(clocks_ms).map(|(id, clock_ms)| {
                let node = NodeView { id: NodeId(id), clock_ms: *clock_ms, ..NodeView::default() };
                (node.id, node)
            });
            let wrong =
                wrong_clocks(&nodes.collect(), &[NodeId(5), NodeId(6), NodeId(7)], &policy).into_iter();
            wrong.map(|(node, ahead_ms)| (node.0, ahead_ms)).collect()
        };
        let hour_ms = 3_600_000;
        assert_eq!(wrong(&[Some(0), Some(hour_ms), Some(900)]), [(2, hour_ms - 900)]);
        assert_eq!(wrong(&[Some(0), Some(-hour_ms), Some(0)]), [(2, -hour_ms)]);
        assert_eq!(wrong(&[Some(0), Some(1_000), Some(0)]), [], "the difference is small");
        assert_eq!(wrong(&[Some(0), Some(hour_ms)]), [], "either may be right");
        let halves = [Some(0), Some(0), Some(hour_ms), Some(hour_ms)];
        assert_eq!(wrong(&halves), []);
        // Nodes of earlier versions do not report their time.
        assert_eq!(wrong(&[None, None, Some(hour_ms)]), []);
        assert_eq!(wrong(&[None, Some(0), Some(0), Some(hour_ms)]), [(4, hour_ms)]);
        let outnumbered = [Some(0), Some(0), None, None, Some(hour_ms), Some(hour_ms), Some(hour_ms)];
        assert_eq!(wrong(&outnumbered), [5, 6, 7].map(|read_only| (read_only, hour_ms)));
    }

    #[test]
    fn a_node_far_above_the_median_of_the_others_is_slow() {
        let policy = Policy::default();
        let slow = |syncs_ms: &[u64]| -> Vec<u64> {
            let nodes = (1..).zip(syncs_ms).map(|(id, sync_ms)| {
                let node =
                    NodeView { id: NodeId(id), sync: Duration::from_millis(*sync_ms), ..NodeView::default() };
                (node.id, node)
            });
            let slow = slow_nodes(&nodes.collect(), &policy);
            slow.into_iter().map(|node| node.0).collect()
        };
        assert_eq!(slow(&[10, 10, 60]), [3]);
        assert_eq!(slow(&[10, 10, 50]), [0; 0], "five times is not far above");
        assert_eq!(slow(&[1, 1, 40]), [0; 0], "below the minimum of 50 ms");
        assert_eq!(slow(&[20, 20, 200, 200]), [3, 4]);
        assert_eq!(slow(&[200, 200, 200]), [0; 0], "all are alike");
        assert_eq!(slow(&[900]), [0; 0], "there is no other node to compare with");
        assert_eq!(slow(&[0, 0, 0, 60, 60, 60]), [0; 0], "three are idle");
        assert_eq!(slow(&[0, 0, 10, 60]), [4]);
    }

    #[test]
    fn saturated_processors_alone_make_no_node_slow() {
        let is_slow = |own_millicores, round_trip_ms, sync_ms| {
            let ms = Duration::from_millis;
            let node =
                |id| NodeView { id: NodeId(id), round_trip: ms(1), sync: ms(1), ..NodeView::default() };
            let processors =
                Some(ProcessorUse { allowed_millicores: 100, available_millicores: 100, own_millicores });
            let last = NodeView { processors, round_trip: ms(round_trip_ms), sync: ms(sync_ms), ..node(3) };
            !slow_nodes(&[node(1), node(2), last].map(|node| (node.id, node)).into(), &Policy::default())
                .is_empty()
        };
        assert!(!is_slow(99, 90, 1));
        assert!(is_slow(50, 90, 1) && is_slow(99, 900, 1) && is_slow(99, 1, 90));
    }

    #[test]
    fn round_trips_are_compared_within_a_region() {
        let policy = Policy::default();
        let slow = |nodes: &[(&str, u64)]| -> Vec<u64> {
            let nodes = (1..).zip(nodes).map(|(id, (region, round_trip_ms))| {
                let region = Some(region).filter(|region| !region.is_empty());
                let node = NodeView {
                    id: NodeId(id),
                    labels: region
                        .map(|region| ("region".to_owned(), (*region).to_owned()))
                        .into_iter()
                        .collect(),
                    round_trip: Duration::from_millis(*round_trip_ms),
                    ..NodeView::default()
                };
                (node.id, node)
            });
            slow_nodes(&nodes.collect(), &policy).into_iter().map(|node| node.0).collect()
        };
        // As between Virginia, Ohio and Frankfurt.
        assert_eq!(slow(&[("virginia", 12), ("ohio", 12), ("frankfurt", 90)]), [0; 0]);
        assert_eq!(slow(&[("", 12), ("", 12), ("", 90)]), [3], "their regions are unknown");
        assert_eq!(slow(&[("us", 1), ("us", 1), ("us", 90), ("eu", 90), ("eu", 90)]), [3]);
        assert_eq!(slow(&[("us", 12), ("us", 12), ("", 90)]), [3]);
    }
}
