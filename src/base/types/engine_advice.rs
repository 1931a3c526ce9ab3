//! Decides which nodes are advised to change from sled to fjall, and words that advice. Pure.
//!
//! The advice reports no fault, so health, readiness and metrics do not depend on it.

use std::collections::BTreeMap;

use crate::types::id::NodeId;
use crate::types::key::KeyRange;
use crate::types::node::Member;
use crate::types::overview::{NodeOverview, Overview};
use crate::types::rule::{Rule, rule_of};
use crate::types::size::Bytes;

/// With fewer keys and values on a node, the gain is not worth a restart. "Storage engines" in docs/sizing.md has it too.
pub const LIMIT: Bytes = Bytes::mebi(1024);
/// Further nodes are only counted.
const NODES_NAMED_MAX: usize = 3;

/// The keys and values that an import or a restore brings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Growth {
    /// Contains all its keys.
    pub range: KeyRange,
    pub bytes: u64,
}

/// Whether the advice is for a node with this engine, whose replicas have `data_bytes` of keys and values.
pub fn applies(engine: &str, data_bytes: u64) -> bool {
    engine == "sled" && data_bytes >= LIMIT.0
}

/// The nodes for which the advice depends on their engine. The overview must contain the shards.
pub fn large_nodes(overview: &Overview) -> Vec<&Member> {
    let bytes = stored_bytes(overview);
    let members = overview.nodes.iter().map(|node| &node.member);
    members.filter(|member| bytes.get(&member.id).is_some_and(|bytes| *bytes >= LIMIT.0)).collect()
}

/// One line for all nodes to which the advice applies. A node with an unknown engine is left out: it may run a release
/// without fjall.
pub fn for_cluster(overview: &Overview, engines: &BTreeMap<NodeId, String>) -> Option<String> {
    advised_nodes(overview, engines, &stored_bytes(overview)).map(|location| text(&location))
}

/// The same for the time after a growth, when placement has divided its replicas evenly among the nodes that their rule allows.
/// The line says "may", since the growth can replace stored keys.
pub fn after_growth(
    overview: &Overview,
    engines: &BTreeMap<NodeId, String>,
    growth: &Growth,
) -> Option<String> {
    let default = Rule::default();
    let rule = rule_of(&overview.rules, &default, &growth.range);
    let holders: Vec<&NodeOverview> = overview.nodes.iter().filter(|node| node.is_suitable(rule)).collect();
    let replicas = rule.replicas.min(holders.len()) as u64;

    let mut bytes = stored_bytes(overview);
    for node in &holders {
        *bytes.entry(node.member.id).or_default() +=
            growth.bytes.saturating_mul(replicas) / holders.len() as u64;
    }
    advised_nodes(overview, engines, &bytes)
        .map(|location| line("with these records, sled may hold", &location))
}

/// The advice for the nodes that `location` names.
pub fn text(location: &str) -> String {
    line("sled holds", location)
}

/// `doctor` shows the last sentence as the next step.
fn line(beginning: &str, location: &str) -> String {
    format!(
        "{beginning} {LIMIT} or more on {location}, and at that size fjall writes faster and starts sooner. Restart one \
         node after the other with --engine fjall; see \"Change the engine\" in docs/sizing.md"
    )
}

fn stored_bytes(overview: &Overview) -> BTreeMap<NodeId, u64> {
    overview.shares().into_iter().map(|(node, share)| (node, share.bytes)).collect()
}

/// Names the nodes to which the advice applies if they have these bytes.
fn advised_nodes(
    overview: &Overview,
    engines: &BTreeMap<NodeId, String>,
    bytes: &BTreeMap<NodeId, u64>,
) -> Option<String> {
    let is_advised = |id: NodeId| {
        engines.get(&id).zip(bytes.get(&id)).is_some_and(|(engine, bytes)| applies(engine, *bytes))
    };
    let advised = overview.nodes.iter().filter(|node| is_advised(node.member.id));
    let names: Vec<&str> = advised.map(|node| node.member.name.as_str()).collect();
    match names.len() {
        0 => None,
        1..=NODES_NAMED_MAX => Some(names.join(", ")),
        count => {
            Some(format!("{} and {} more", names[..NODES_NAMED_MAX].join(", "), count - NODES_NAMED_MAX))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::node::{Duty, Role};
    use crate::types::overview::ShardOverview;
    use crate::types::report::{Load, NodeReport, ShardReport};
    use crate::types::shard::{Epoch, Replica, ShardDescriptor, Size};
    use crate::types::{Incarnation, Key, ReplicaId, ShardId};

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
    fn only_nodes_known_to_have_reached_the_limit_with_sled_are_advised() {
        let mut nodes = vec![(LIMIT.0 - 1, Some("sled")), (LIMIT.0, Some("fjall")), (LIMIT.0, None)];
        let (overview, engines) = cluster(&nodes);
        assert_eq!(for_cluster(&overview, &engines), None);

        nodes.push((LIMIT.0, Some("sled")));
        let (overview, engines) = cluster(&nodes);
        assert_eq!(for_cluster(&overview, &engines), Some(text("n4")));
        let large: Vec<u64> = large_nodes(&overview).iter().map(|member| member.id.0).collect();
        assert_eq!(large, [2, 3, 4]);
    }

    #[test]
    fn thirty_nodes_share_one_line() {
        let (overview, engines) = cluster(&[(LIMIT.0, Some("sled")); 30]);
        assert_eq!(for_cluster(&overview, &engines), Some(text("n1, n2, n3 and 27 more")));
    }

    #[test]
    fn a_growth_is_divided_among_the_nodes_that_may_hold_it() {
        let is_advised = |overview: &Overview, engines: &BTreeMap<NodeId, String>, bytes: u64| {
            after_growth(overview, engines, &Growth { range: KeyRange::of_prefix(b"a/"), bytes }).is_some()
        };
        // The nodes, the bytes on each, and the smallest growth with which they reach the limit.
        for (nodes, stored, growth) in
            [(1, 0, LIMIT.0), (3, 0, LIMIT.0), (3, 10, LIMIT.0 - 10), (6, 0, 2 * LIMIT.0)]
        {
            let (overview, engines) = cluster(&vec![(stored, Some("sled")); nodes]);
            assert!(is_advised(&overview, &engines, growth), "{nodes} nodes");
            assert!(!is_advised(&overview, &engines, growth - 1), "{nodes} nodes");
        }

        let (mut overview, engines) = cluster(&[(0, Some("sled")); 6]);
        overview.nodes[3].duty = Duty::Leave;
        overview.nodes[4].health = "dead".to_owned();
        overview.nodes[5].report = Some(NodeReport { role: Role::Placement, ..NodeReport::default() });
        assert!(is_advised(&overview, &engines, LIMIT.0));

        overview.rules.push(Rule { prefix: "a/".into(), replicas: 1, ..Rule::default() });
        assert!(!is_advised(&overview, &engines, 3 * LIMIT.0 - 1));
    }
}
