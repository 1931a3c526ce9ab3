//! What still has to move off a node that is drained or decommissioned. Pure.

use std::time::Duration;

use quorate_base::types::node::{Duty, Role};
use quorate_base::types::overview::{NodeOverview, Overview, ShardOverview};
use quorate_base::types::{GroupId, NodeId, ShardId};
use quorate_client::admin::ClusterStatus;

use crate::commands::common::render::counted;

/// Replicas that placement ordered before the decommission may still appear within this time.
const CERTAIN_AFTER: Duration = Duration::from_secs(12);
/// After this time without progress, the command explains the reason.
pub(crate) const STANDSTILL: Duration = Duration::from_secs(10);

/// What moves off the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Evacuation {
    /// All leaders.
    Drain,
    /// All leaders and replicas.
    Decommission,
}

/// What the node still has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Remaining {
    pub(crate) leaders: usize,
    pub(crate) replicas: usize,
    /// Whether it has a replica of the placement group.
    pub(crate) placement: bool,
}

impl Evacuation {
    /// The administrative state that starts it.
    pub(crate) fn duty(self) -> Duty {
        match self {
            Evacuation::Drain => Duty::Drain,
            Evacuation::Decommission => Duty::Leave,
        }
    }

    /// As a noun.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Evacuation::Drain => "drain",
            Evacuation::Decommission => "decommission",
        }
    }

    /// Whether nothing remains that has to move.
    pub(crate) fn is_done(self, remaining: Remaining) -> bool {
        match self {
            Evacuation::Drain => remaining.leaders == 0,
            Evacuation::Decommission => remaining == Remaining::default(),
        }
    }

    /// Whether no replica can appear any more, when nothing has remained for `done_for`.
    pub(crate) fn is_certain(self, done_for: Duration) -> bool {
        match self {
            Evacuation::Drain => true,
            Evacuation::Decommission => done_for >= CERTAIN_AFTER,
        }
    }

    /// The number of remaining items, and a line that describes them.
    pub(crate) fn progress(self, remaining: Remaining) -> (u64, String) {
        let leaders = counted(remaining.leaders, "leader");
        match self {
            Evacuation::Drain => (remaining.leaders as u64, format!("{leaders} left")),
            Evacuation::Decommission => {
                let replicas = counted(remaining.replicas, "replica");
                let placement = match remaining.placement {
                    true => ", and a replica of placement",
                    false => "",
                };
                let line = format!("{replicas} and {leaders} left{placement}");
                (remaining.replicas as u64 + u64::from(remaining.placement), line)
            }
        }
    }

    /// What the command waits for when nothing has remained for `done_for`, but that is not certain yet.
    pub(crate) fn last_wait(done_for: Duration) -> String {
        let seconds = CERTAIN_AFTER.saturating_sub(done_for).as_secs().max(1);
        format!("waiting {seconds} s for replicas that placement may have ordered before")
    }

    /// A shard that still has to move, preferably one without an operator; or placement's own group.
    pub(crate) fn remaining_shard(self, overview: &Overview, node: NodeId) -> Option<ShardId> {
        let remains = |shard: &&ShardOverview| match self {
            Evacuation::Drain => shard.leader_node() == Some(node),
            Evacuation::Decommission => shard.shard.replica_on(node).is_some(),
        };
        let is_moving = |id| overview.operators.iter().any(|it| it.shard == id);
        let shards = overview.shards.iter().filter(remains).map(|shard| shard.shard.id);
        let placement = (self == Evacuation::Decommission).then_some(ShardId::PLACEMENT);
        shards.min_by_key(|id| is_moving(*id)).or(placement)
    }
}

/// Whether placement is moving a shard off a node. A long copy is then no standstill.
pub(crate) fn is_moving_off(overview: &Overview, shard: ShardId, node: NodeId) -> bool {
    overview.operators.iter().any(|it| it.shard == shard && it.from_node == Some(node))
}

/// According to placement. After a change of its leader, placement may count too few.
pub(crate) fn reported_by_placement(node: &NodeOverview) -> Remaining {
    Remaining { leaders: node.leaders as usize, replicas: node.replicas as usize, placement: false }
}

/// According to the nodes.
pub(crate) fn reported_by_nodes(cluster: &ClusterStatus, node: NodeId) -> Remaining {
    let shards = cluster.shards();
    let held = shards.iter().filter(|it| it.shard.replica_on(node).is_some());
    let led = shards.iter().filter(|it| it.leader == Some(node));
    let status = cluster.nodes.get(&node);
    let mut groups = status.iter().flat_map(|status| &status.groups);
    Remaining {
        leaders: led.count(),
        replicas: held.count(),
        placement: groups.any(|group| group.group == GroupId::Placement),
    }
}

/// Whether the placement group certainly has no replica on the node, if none was reported.
pub(crate) fn has_no_placement_replica(cluster: &ClusterStatus, node: &NodeOverview) -> bool {
    let role = node.report.as_ref().map(|report| report.role);
    cluster.nodes.contains_key(&node.member.id) || role == Some(Role::Data)
}

/// Detects that there is no progress.
#[derive(Debug, Default)]
pub(crate) struct Standstill {
    last: Option<Remaining>,
    since: Duration,
}

impl Standstill {
    /// Whether nothing has changed for [`STANDSTILL`], and for as long since this was last true.
    pub(crate) fn observe(&mut self, remaining: Remaining, now: Duration) -> bool {
        if self.last.replace(remaining) != Some(remaining) {
            self.since = now;
            return false;
        }
        let is_long = now.saturating_sub(self.since) >= STANDSTILL;
        if is_long {
            self.since = now;
        }
        is_long
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use quorate_api::error::Error;
    use quorate_api::wire::request::{GroupStatus, NodeStatus};
    use quorate_base::types::node::Member;
    use quorate_base::types::overview::OperatorOverview;
    use quorate_base::types::report::NodeReport;
    use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
    use quorate_base::types::{ClusterId, Incarnation, ReplicaId};

    const NODE: NodeId = NodeId(4);

    fn member() -> Member {
        Member {
            id: NODE,
            incarnation: Incarnation([4; 16]),
            name: "n4".into(),
            node_address: String::new(),
            client_address: String::new(),
        }
    }

    fn node(role: Option<Role>) -> NodeOverview {
        NodeOverview {
            member: member(),
            report: role.map(|role| NodeReport { role, ..NodeReport::default() }),
            duty: Duty::Leave,
            health: "up".into(),
            silent_for: Duration::ZERO,
            replicas: 0,
            leaders: 0,
        }
    }

    fn shard(id: u64, nodes: &[u64]) -> ShardDescriptor {
        let replicas =
            nodes.iter().map(|node| Replica { id: ReplicaId(10 * id + node), node: NodeId(*node) });
        ShardDescriptor {
            id: ShardId(id),
            range: quorate_base::types::KeyRange::of_prefix(&[id as u8]),
            epoch: Epoch { conf: 1, bounds: 1 },
            replicas: replicas.collect(),
        }
    }

    fn group(group: GroupId, shard: Option<ShardDescriptor>, leader: u64) -> GroupStatus {
        GroupStatus {
            group,
            replica: ReplicaId(1),
            role: "follower".into(),
            leader: Some(NodeId(leader)),
            term: 1,
            last_index: 1,
            applied_index: 1,
            purged_index: 0,
            shard,
            state_hash: None,
        }
    }

    /// A cluster in which node 4 answers with these groups, or does not answer.
    fn cluster(groups: Option<Vec<GroupStatus>>) -> ClusterStatus {
        let silent = groups.is_none();
        let status = groups.map(|groups| NodeStatus {
            cluster: ClusterId([0; 16]),
            member: member(),
            version: String::new(),
            uptime_s: 0,
            ready: true,
            free_bytes: 0,
            disk_full_in_s: None,
            lineage: Default::default(),
            groups,
            members: Vec::new(),
        });
        let error = Error::unavailable("n4", "refused");
        ClusterStatus {
            nodes: status.into_iter().map(|status| (NODE, status)).collect(),
            silent: silent.then(|| (NODE, (member(), error))).into_iter().collect(),
            unreachable: BTreeMap::new(),
        }
    }

    #[test]
    fn a_replica_of_placement_must_move_and_may_exist_on_a_silent_node() {
        let placement = group(GroupId::Placement, None, 1);
        let remaining = reported_by_nodes(&cluster(Some(vec![placement])), NODE);
        assert!(remaining.placement && !Evacuation::Decommission.is_done(remaining));
        assert!(Evacuation::Drain.is_done(remaining));
        let shown = Evacuation::Decommission.progress(remaining);
        let line = "0 replicas and 0 leaders left, and a replica of placement";
        assert_eq!(shown, (1, line.to_owned()));
        let check = |groups, role, expected| {
            assert_eq!(has_no_placement_replica(&cluster(groups), &node(role)), expected);
        };
        check(Some(Vec::new()), None, true);
        check(None, Some(Role::Data), true);
        check(None, Some(Role::Both), false);
        check(None, None, false);
    }

    #[test]
    fn remaining_leaders_and_replicas_are_counted_from_the_nodes() {
        let mut seen = shard(1, &[1, 4]);
        let one = group(GroupId::Shard(ShardId(1)), Some(seen.clone()), 4);
        seen = shard(2, &[1, 2]);
        let other = group(GroupId::Shard(ShardId(2)), Some(seen), 1);
        let remaining = reported_by_nodes(&cluster(Some(vec![one, other])), NODE);
        let expected = Remaining { leaders: 1, replicas: 1, placement: false };
        assert_eq!(remaining, expected);
        assert!(!Evacuation::Drain.is_done(remaining));
        let follows = Remaining { leaders: 0, ..remaining };
        assert!(Evacuation::Drain.is_done(follows));
        assert!(!Evacuation::Decommission.is_done(follows));
    }

    #[test]
    fn progress_is_described_in_words() {
        let remaining = |leaders, replicas| Remaining { leaders, replicas, placement: false };
        let drain = Evacuation::Drain.progress(remaining(12, 40));
        assert_eq!(drain, (12, "12 leaders left".to_owned()));
        let leave = Evacuation::Decommission.progress(remaining(0, 1));
        assert_eq!(leave, (1, "1 replica and 0 leaders left".to_owned()));
    }

    #[test]
    fn a_standstill_is_detected_every_ten_seconds() {
        let mut standstill = Standstill::default();
        let mut observe = |seconds, replicas| {
            let remaining = Remaining { replicas, ..Remaining::default() };
            standstill.observe(remaining, Duration::from_secs(seconds))
        };
        assert!(!observe(0, 3) && !observe(9, 3) && observe(10, 3) && !observe(19, 3));
        assert!(!observe(19, 2) && !observe(28, 2) && observe(29, 2) && observe(39, 2));
    }

    #[test]
    fn the_remaining_shard_is_preferably_one_without_an_operator() {
        let shards = [shard(1, &[4]), shard(2, &[4]), shard(3, &[1])];
        let shards = shards.map(|shard| ShardOverview {
            shard,
            report: None,
            busy_for: Duration::ZERO,
            quiet_for: Duration::ZERO,
        });
        let moving = OperatorOverview {
            shard: ShardId(1),
            number: 1,
            aim: String::new(),
            action: String::new(),
            reason: String::new(),
            step: String::new(),
            progress: String::new(),
            bytes: 0,
            expires: quorate_base::types::Timestamp::ZERO,
            from_node: None,
            to_node: None,
            right_shard: None,
        };
        let mut overview =
            Overview { shards: shards.to_vec(), operators: vec![moving], ..Overview::default() };
        assert_eq!(Evacuation::Decommission.remaining_shard(&overview, NODE), Some(ShardId(2)));
        assert_eq!(Evacuation::Drain.remaining_shard(&overview, NODE), None);
        overview.shards.remove(1);
        assert_eq!(Evacuation::Decommission.remaining_shard(&overview, NODE), Some(ShardId(1)));

        assert!(!is_moving_off(&overview, ShardId(1), NODE), "the operator does something else");
        overview.operators[0].from_node = Some(NODE);
        assert!(is_moving_off(&overview, ShardId(1), NODE));

        overview.shards.remove(0);
        let placement = Evacuation::Decommission.remaining_shard(&overview, NODE);
        assert_eq!(placement, Some(ShardId::PLACEMENT));
    }
}
