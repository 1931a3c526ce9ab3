//! Operators that an administrator requests: moving a replica, merging two shards. Pure.
//!
//! `node/placement/client/arrangements.rs` calls these functions and records the operator. From then on, it runs
//! like a planned one: see `operator.rs`.

use std::collections::BTreeSet;

use quorate_base::types::operator::{Action, Goal, Operator};
use quorate_base::types::policy::Policy;
use quorate_base::types::report::DiskState;
use quorate_base::types::shard::Replica;
use quorate_base::types::{NodeId, ReplicaKind, ShardId, Timestamp};

use crate::placement::node::Health;
use crate::placement::plan::{Excluded, SizeLimit};
use crate::placement::shard::ShardView;
use crate::placement::view::View;

/// Moves a replica of a shard from one node to another. The error says why this is not possible.
pub fn move_replica(
    view: &View,
    policy: &Policy,
    now: Timestamp,
    (id, from, to): (ShardId, NodeId, NodeId),
) -> Result<Operator, String> {
    let Some(shard) = view.shards.get(&id) else {
        return Err(format!("{id} does not exist"));
    };
    let Some(leaving) = shard.voter_on(from).or_else(|| shard.read_replica_on(from)) else {
        return Err(format!("{id} has no replica on {from}"));
    };
    check_target(view, policy, shard, leaving, to)?;

    let expires_ms = now.wall_ms() + shard.copy_time(policy).as_millis() as u64;
    Ok(Operator {
        shard: id,
        goal: Goal::Order,
        action: Action::Move { from: leaving, to },
        reason: "requested by an administrator".to_owned(),
        epoch: shard.descriptor.epoch,
        voters: shard.voters().collect(),
        bytes: shard.copy_bytes(),
        expires: Timestamp::from_wall(expires_ms),
    })
}

/// Merges a shard with its right neighbour. The error says why this is not possible and what to do first.
pub fn merge(view: &View, policy: &Policy, now: Timestamp, id: ShardId) -> Result<Operator, String> {
    let Some(left) = view.shards.get(&id) else {
        return Err(format!("{id} does not exist"));
    };
    let right = right_neighbour(view, left)?;

    check_not_busy(view, left)?;
    check_not_busy(view, right)?;
    check_bound_is_removable(view, left, right)?;
    check_same_nodes(view, left, right)?;
    check_read_replicas_report(view, policy, left)?;
    check_size(view, policy, left, right)?;

    let expires_ms = now.wall_ms() + policy.operator_time.as_millis() as u64;
    Ok(Operator {
        shard: id,
        goal: Goal::Order,
        action: Action::Merge { right: right.descriptor.id, epoch: right.descriptor.epoch },
        reason: "requested by an administrator".to_owned(),
        epoch: left.descriptor.epoch,
        voters: left.voters().collect(),
        bytes: 0,
        expires: Timestamp::from_wall(expires_ms),
    })
}

/// Checks that the node `to` can take a replica in place of `leaving`.
fn check_target(
    view: &View,
    policy: &Policy,
    shard: &ShardView,
    leaving: Replica,
    to: NodeId,
) -> Result<(), String> {
    let id = shard.descriptor.id;
    if shard.read_replica_on(to).is_some() {
        return Err(format!("{id} already has a read replica on {to}"));
    }
    if shard.voter_on(to).is_some() {
        return Err(format!("{id} already has a replica on {to}"));
    }

    let Some(node) = view.nodes.get(&to) else {
        return Err(format!("{to} does not exist"));
    };
    if let Err(unfit) = node.fitness(id, policy) {
        return Err(format!("{to} {unfit}"));
    }

    let excluded = match leaving.id.kind() {
        ReplicaKind::Voter => Excluded::by_labels(view.rule(shard, policy), &node.labels),
        ReplicaKind::ReadReplica => {
            Excluded::instead_of(view, &view.wanted_read_replicas(shard, policy), leaving.node, to)
        }
    };
    if let Some(excluded) = excluded {
        return Err(format!("{to} {excluded}, according to the placement rule for {id}"));
    }

    if !node.can_receive(shard.copy_bytes()) {
        let mebibytes = DiskState::space_for_copy(shard.copy_bytes()).div_ceil(1024 * 1024);
        return Err(format!(
            "{to} has too little disk space: a copy of {id} with its old versions needs {mebibytes} MiB above the reserve; \
             free space there, or choose another node"
        ));
    }
    Ok(())
}

fn right_neighbour<'a>(view: &'a View, left: &ShardView) -> Result<&'a ShardView, String> {
    let id = left.descriptor.id;
    let Some(end) = &left.descriptor.range.end else {
        return Err(format!("{id} is the last shard and has no right neighbour"));
    };

    let neighbours = view.shards.values().filter(|shard| shard.descriptor.range.start == end);
    let right = neighbours.max_by_key(|shard| shard.descriptor.epoch.bounds);
    right.ok_or_else(|| format!("the right neighbour of {id} has not been reported to placement yet; retry"))
}

fn check_not_busy(view: &View, shard: &ShardView) -> Result<(), String> {
    let id = shard.descriptor.id;
    let involves_shard =
        |operator: &&Operator| operator.shard == id || operator.action.absorbed() == Some(id);
    if let Some(operator) = view.operators.values().find(involves_shard) {
        return Err(format!(
            "another operator is in progress: {operator}; to cancel it, run `quorate operator cancel {}`",
            operator.shard
        ));
    }

    if let Some(learner) = shard.learner() {
        return Err(format!("a replica of {id} is being added on {}; retry later", learner.node));
    }
    Ok(())
}

fn check_bound_is_removable(view: &View, left: &ShardView, right: &ShardView) -> Result<(), String> {
    let left = &left.descriptor;
    let right = &right.descriptor;
    let mut merged_range = left.range.clone();
    merged_range.end.clone_from(&right.range.end);

    match view.wanted_bound(&merged_range) {
        Some(bound) => Err(format!("{bound}, so {} and {} cannot be merged", left.id, right.id)),
        None => Ok(()),
    }
}

fn check_same_nodes(view: &View, left: &ShardView, right: &ShardView) -> Result<(), String> {
    let nodes = |shard: &ShardView| -> BTreeSet<NodeId> {
        shard.descriptor.replicas.iter().map(|replica| replica.node).collect()
    };
    let left_nodes = nodes(left);
    let right_nodes = nodes(right);
    if left_nodes == right_nodes {
        return Ok(());
    }

    // Suggest a move of the right shard. Prefer nodes with similar labels: a move within a zone keeps the voters
    // in different zones.
    let kind = |shard: &ShardView, node: &NodeId| {
        shard.descriptor.replica_on(*node).map(|replica| replica.id.kind())
    };
    let sources = right_nodes.difference(&left_nodes);
    let moves = sources.flat_map(|from| left_nodes.difference(&right_nodes).map(move |to| (from, to)));
    let suggested_move = moves
        .filter(|(from, to)| kind(left, to) == kind(right, from))
        .min_by_key(|(from, to)| differing_labels(view, **from, **to));

    let left = left.descriptor.id;
    let right = right.descriptor.id;
    let problem = format!(
        "{left} is on {} and {right} is on {}, but both must be on the same nodes",
        list(&left_nodes),
        list(&right_nodes)
    );
    match suggested_move {
        Some((from, to)) => Err(format!(
            "{problem}; first run `quorate shard move {right} --id --from {from} --to {to}`, and see \
             `quorate shard merge --help` if balancing separates them again"
        )),
        None => Err(format!("{problem}; see `quorate shard explain` for each of them")),
    }
}

fn differing_labels(view: &View, from: NodeId, to: NodeId) -> usize {
    let (Some(from), Some(to)) = (view.nodes.get(&from), view.nodes.get(&to)) else {
        return usize::MAX;
    };
    from.labels.iter().filter(|(name, value)| to.labels.get(*name) != Some(*value)).count()
}

fn check_read_replicas_report(view: &View, policy: &Policy, shard: &ShardView) -> Result<(), String> {
    let id = shard.descriptor.id;
    for replica in shard.descriptor.read_replicas() {
        if view.health(replica.node, policy) >= Health::Suspect {
            return Err(format!(
                "{} has a read replica of {id} and does not report; retry when it is back or replaced",
                replica.node
            ));
        }
    }
    Ok(())
}

/// Rejects a merge whose result would be split again.
fn check_size(view: &View, policy: &Policy, left: &ShardView, right: &ShardView) -> Result<(), String> {
    let mut merged = left.clone();
    merged.bytes += right.bytes;
    merged.keys += right.keys;
    merged.old_version_bytes += right.old_version_bytes;
    merged.expiring_keys += right.expiring_keys;
    merged.work.writes.bytes += right.work.writes.bytes;

    let limit = SizeLimit::of(view, policy, &merged);
    let cause = limit.cause();
    if merged.keys >= limit.size.keys {
        return Err(format!(
            "together they have {} keys, and shards are split at {} keys{cause}",
            merged.keys, limit.size.keys
        ));
    }
    if merged.bytes >= limit.size.bytes {
        return Err(format!(
            "together they have {} bytes, and shards are split at {} bytes{cause}",
            merged.bytes, limit.size.bytes
        ));
    }
    Ok(())
}

fn list(nodes: &BTreeSet<NodeId>) -> String {
    let names: Vec<String> = nodes.iter().map(ToString::to_string).collect();
    names.join(", ")
}

#[cfg(test)]
mod tests {
    use quorate_base::types::rule::Rule;
    use quorate_base::types::shard::{Epoch, ShardDescriptor};
    use quorate_base::types::{KeyRange, ReplicaId};

    use super::*;
    use crate::placement::node::NodeView;

    fn shard(id: u64, start: &'static str, end: &'static str, nodes: &[u64]) -> ShardView {
        let replicas =
            nodes.iter().map(|node| Replica { id: ReplicaId(10 * id + node), node: NodeId(*node) });
        ShardView::new(ShardDescriptor {
            id: ShardId(id),
            range: KeyRange { start: start.into(), end: (!end.is_empty()).then(|| end.into()) },
            epoch: Epoch { conf: 1, bounds: id },
            replicas: replicas.collect(),
        })
    }

    fn view(shards: Vec<ShardView>) -> View {
        let shards = shards.into_iter();
        View { shards: shards.map(|shard| (shard.descriptor.id, shard)).collect(), ..View::default() }
    }

    /// s1, s2 and s3, from left to right.
    fn three_shards() -> View {
        view(vec![
            shard(1, "", "g", &[1, 2, 3]),
            shard(2, "g", "m", &[3, 2, 1]),
            shard(3, "m", "", &[1, 4, 5]),
        ])
    }

    fn request_merge(view: &View, id: u64) -> Result<Operator, String> {
        merge(view, &Policy::default(), Timestamp::from_wall(1_000), ShardId(id))
    }

    #[test]
    fn neighbours_on_the_same_nodes_can_be_merged() {
        let operator = request_merge(&three_shards(), 1).unwrap();
        assert_eq!(operator.to_string(), "s1: merge with s2 (requested by an administrator)");
        let right = Epoch { conf: 1, bounds: 2 };
        assert!(matches!(operator.action, Action::Merge { epoch, .. } if epoch == right));
        assert_eq!(operator.expires, Timestamp::from_wall(31_000));
    }

    #[test]
    fn an_impossible_merge_is_rejected_with_the_next_step() {
        let error_for = |view: &View, id| request_merge(view, id).unwrap_err();
        let mut view = three_shards();
        assert_eq!(error_for(&view, 9), "s9 does not exist");
        assert_eq!(error_for(&view, 3), "s3 is the last shard and has no right neighbour");
        assert_eq!(
            error_for(&view, 2),
            "s2 is on n1, n2, n3 and s3 is on n1, n4, n5, but both must be on the same nodes; first run \
             `quorate shard move s3 --id --from n4 --to n2`, and see `quorate shard merge --help` if balancing \
             separates them again"
        );
        view.rules = vec![Rule { prefix: "g".into(), ..Rule::default() }];
        let crosses_rule = "a placement rule begins or ends at g, so s1 and s2 cannot be merged";
        assert_eq!(error_for(&view, 1), crosses_rule);
        let mut view = three_shards();
        let left = view.shards.get_mut(&ShardId(1)).unwrap();
        left.learners.insert(ReplicaId(12));
        assert_eq!(error_for(&view, 1), "a replica of s1 is being added on n2; retry later");
        let mut view = three_shards();
        let left = view.shards.get_mut(&ShardId(1)).unwrap();
        left.bytes = Policy::default().split_bytes;
        let too_large = "together they have 536870912 bytes, and shards are split at 536870912 bytes";
        assert_eq!(error_for(&view, 1), too_large);
        let mut view = three_shards();
        view.shards.remove(&ShardId(2));
        let not_reported = "the right neighbour of s1 has not been reported to placement yet; retry";
        assert_eq!(error_for(&view, 1), not_reported);
    }

    #[test]
    fn large_shards_can_be_merged_unless_the_result_would_have_the_lower_limit() {
        let policy = Policy::default().with_raised_split_size(&Default::default());
        let request = |expiring_keys: u64, spare_bytes: u64| {
            let mut view = three_shards();
            for shard in view.shards.values_mut() {
                shard.bytes = 1 << 30;
                shard.expiring_keys = expiring_keys;
            }
            let disk = DiskState { spare_bytes: Some(spare_bytes), ..DiskState::default() };
            view.nodes.insert(NodeId(2), NodeView { id: NodeId(2), disk, ..NodeView::default() });
            merge(&view, &policy, Timestamp::ZERO, ShardId(1)).map(|operator| operator.shard)
        };

        assert_eq!(request(500_000, 7 << 30), Ok(ShardId(1)));
        let error = request(500_000, 5 << 30).unwrap_err();
        assert!(error.ends_with("because n2 lacks the disk space for a copy of the shard"), "{error}");
        let error = request(500_001, 7 << 30).unwrap_err();
        assert!(error.ends_with("because more than 1000000 keys have a time to live"), "{error}");
    }

    #[test]
    fn the_suggested_move_stays_in_its_zone() {
        let mut view = three_shards();
        for (id, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "c"), (5, "b")] {
            let labels = [("zone".to_owned(), zone.to_owned())].into();
            view.nodes.insert(NodeId(id), NodeView { labels, ..NodeView::default() });
        }

        let error = request_merge(&view, 2).unwrap_err();
        assert!(error.contains("--from n4 --to n3"), "{error}");
    }

    #[test]
    fn a_shard_with_another_operator_cannot_be_merged() {
        let mut view = three_shards();
        let other = request_merge(&view, 1).unwrap();
        view.operators.insert(ShardId(1), other);
        let in_progress = "another operator is in progress: s1: merge with s2 (requested by an \
                     administrator); to cancel it, run `quorate operator cancel s1`";
        assert_eq!(request_merge(&view, 1).unwrap_err(), in_progress);
        assert_eq!(request_merge(&view, 2).unwrap_err(), in_progress);
    }
}
