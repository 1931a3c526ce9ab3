//! Decides which nodes are advised to change from sled to fjall, and words that advice. Pure.
//!
//! The advice reports no fault, so health, readiness and metrics do not depend on it.

use std::collections::BTreeMap;

use crate::types::id::NodeId;
use crate::types::node::Member;
use crate::types::overview::Overview;

/// With fewer keys and values on a node, the gain is not worth a restart.
const LARGE_GIB: u64 = 2;
const LARGE_BYTES: u64 = LARGE_GIB * 1024 * 1024 * 1024;
/// Further nodes are only counted.
const NODES_NAMED_MAX: usize = 3;

/// Whether the advice is for a node with this engine, whose replicas have `data_bytes` of keys and values.
pub fn applies(engine: &str, data_bytes: u64) -> bool {
    engine == "sled" && data_bytes > LARGE_BYTES
}

/// The nodes for which the advice depends on their engine. The overview must contain the shards.
pub fn large_nodes(overview: &Overview) -> Vec<&Member> {
    let shares = overview.shares();
    let members = overview.nodes.iter().map(|node| &node.member);
    members.filter(|member| shares.get(&member.id).is_some_and(|share| share.bytes > LARGE_BYTES)).collect()
}

/// One line for all nodes to which the advice applies. A node with an unknown engine is left out: it may run a release
/// without fjall.
pub fn for_cluster(overview: &Overview, engines: &BTreeMap<NodeId, String>) -> Option<String> {
    let shares = overview.shares();
    let is_advised = |id: NodeId| {
        engines.get(&id).zip(shares.get(&id)).is_some_and(|(engine, share)| applies(engine, share.bytes))
    };
    let advised = overview.nodes.iter().filter(|node| is_advised(node.member.id));
    let names: Vec<&str> = advised.map(|node| node.member.name.as_str()).collect();
    let location = match names.len() {
        0 => return None,
        1..=NODES_NAMED_MAX => names.join(", "),
        count => format!("{} and {} more", names[..NODES_NAMED_MAX].join(", "), count - NODES_NAMED_MAX),
    };
    Some(text(&location))
}

/// The advice for the nodes that `location` names.
pub fn text(location: &str) -> String {
    format!(
        "sled holds more than {LARGE_GIB} GiB of keys and values on {location}. fjall needs about half the disk space, \
         returns space after deletions, and starts in seconds instead of a minute after a crash. To convert, restart \
         one node after the other with --engine fjall; see \"Storage engines\" in docs/sizing.md"
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::node::Duty;
    use crate::types::overview::{NodeOverview, ShardOverview};
    use crate::types::report::{Load, ShardReport};
    use crate::types::shard::{Epoch, Replica, ShardDescriptor, Size};
    use crate::types::{Incarnation, Key, KeyRange, ReplicaId, ShardId};

    const GIB: u64 = 1024 * 1024 * 1024;

    /// Nodes from n1 on, with these bytes of keys and values, and these engines.
    fn cluster(nodes: &[(u64, Option<&str>)]) -> (Overview, BTreeMap<NodeId, String>) {
        let (mut overview, mut engines) = (Overview::default(), BTreeMap::new());
        for (id, (bytes, engine)) in (1..).zip(nodes) {
            overview.nodes.push(node(id));
            overview.shards.push(shard(id, *bytes));
            engines.extend(engine.map(|engine| (NodeId(id), engine.to_owned())));
        }
        (overview, engines)
    }

    fn node(id: u64) -> NodeOverview {
        NodeOverview {
            member: Member {
                id: NodeId(id),
                incarnation: Incarnation([1; 16]),
                name: format!("n{id}"),
                node_address: String::new(),
                client_address: String::new(),
            },
            report: None,
            duty: Duty::Serve,
            health: "up".to_owned(),
            silent_for: Duration::ZERO,
            replicas: 1,
            leaders: 1,
        }
    }

    /// A shard whose only replica is on the node with the same number.
    fn shard(id: u64, bytes: u64) -> ShardOverview {
        ShardOverview {
            shard: ShardDescriptor {
                id: ShardId(id),
                range: KeyRange { start: Key::new(), end: None },
                epoch: Epoch::default(),
                replicas: vec![Replica { id: ReplicaId(id), node: NodeId(id) }],
            },
            report: Some(ShardReport {
                shard: ShardId(id),
                epoch: Epoch::default(),
                leader: ReplicaId(id),
                term: 1,
                led_for: Duration::ZERO,
                learners: Vec::new(),
                lags: Vec::new(),
                size: Size { keys: 1, bytes },
                load: Load::default(),
                sample: Vec::new(),
            }),
            busy_for: Duration::ZERO,
            quiet_for: Duration::ZERO,
        }
    }

    #[test]
    fn only_nodes_known_to_have_more_than_two_gib_in_sled_are_advised() {
        let mut nodes = vec![(2 * GIB, Some("sled")), (9 * GIB, Some("fjall")), (9 * GIB, None)];
        let (overview, engines) = cluster(&nodes);
        assert_eq!(for_cluster(&overview, &engines), None);

        nodes.push((2 * GIB + 1, Some("sled")));
        let (overview, engines) = cluster(&nodes);
        assert_eq!(for_cluster(&overview, &engines), Some(text("n4")));
        let large: Vec<u64> = large_nodes(&overview).iter().map(|member| member.id.0).collect();
        assert_eq!(large, [2, 3, 4]);
    }

    #[test]
    fn thirty_nodes_share_one_line() {
        let (overview, engines) = cluster(&[(3 * GIB, Some("sled")); 30]);
        assert_eq!(
            for_cluster(&overview, &engines).unwrap(),
            "sled holds more than 2 GiB of keys and values on n1, n2, n3 and 27 more. fjall needs about half the disk \
             space, returns space after deletions, and starts in seconds instead of a minute after a crash. To \
             convert, restart one node after the other with --engine fjall; see \"Storage engines\" in \
             docs/sizing.md"
        );
    }
}
