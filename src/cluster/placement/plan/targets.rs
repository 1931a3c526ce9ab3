//! Which node gets a new replica. Pure.
//!
//! The zone with the fewest replicas of the shard comes first, then the node that uses the smallest share of its disk.
//! If the best node has reached its limit of incoming replicas or has not reported the size of its disk yet,
//! the replica waits for it; in a worse zone it would have to be moved again. Nodes that are slow, have a
//! wrong clock or broken links, or recently did not accept the replica are used only when no other node is suitable, since a
//! slow replica is better than none.

use quorate_base::types::rule::{Label, Rule};
use quorate_base::types::shard::Replica;
use quorate_base::types::{NodeId, ReplicaKind};

use crate::placement::node::{Health, Unfit};
use crate::placement::plan::draft::{Draft, Forecast};
use crate::placement::plan::hold::{Excluded, Hold};
use crate::placement::shard::ShardView;

/// The choice among the suitable nodes.
pub(super) struct Targets {
    /// An error if the replica must wait for the best node.
    best: Result<NodeId, Hold>,
    /// The number of the shard's replicas in the zone of the best node.
    pub(super) replicas_in_zone: usize,
}

impl Targets {
    /// The node with the emptiest disk among those below their limit of incoming replicas.
    pub(super) fn best(self) -> Result<NodeId, Hold> {
        self.best
    }
}

/// Orders nodes for a new replica, the best first.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
struct Rank {
    replicas_in_zone: usize,
    /// The used share of the disk; infinite while the node can accept no replica.
    share: f64,
}

/// The best nodes for a replica, given the nodes that keep theirs.
fn targets(draft: &Draft<'_>, shard: &ShardView, kept: &[NodeId]) -> Result<Targets, Hold> {
    voter_targets(draft, shard, kept, |forecast| exclusion(draft, shard, forecast))
}

/// As [`targets`], without nodes whose disks could become low. The replica would have to leave them again.
pub(super) fn targets_with_spare_space(
    draft: &Draft<'_>,
    shard: &ShardView,
    kept: &[NodeId],
) -> Result<Targets, Hold> {
    voter_targets(draft, shard, kept, |forecast| exclusion_with_spare_space(draft, shard, forecast))
}

/// As `exclusion`, but also excludes a node whose disk could become low.
pub(super) fn exclusion_with_spare_space(
    draft: &Draft<'_>,
    shard: &ShardView,
    forecast: &Forecast<'_>,
) -> Option<Excluded> {
    match exclusion(draft, shard, forecast) {
        None if !forecast.has_spare_space(shard) => Some(Excluded::DiskFull),
        other => other,
    }
}

/// The best node for a voter. If all nodes are excluded, the error has the reason for each.
fn voter_targets(
    draft: &Draft<'_>,
    shard: &ShardView,
    kept: &[NodeId],
    exclusion: impl Fn(&Forecast<'_>) -> Option<Excluded>,
) -> Result<Targets, Hold> {
    let is_suitable = |forecast: &Forecast<'_>| exclusion(forecast).is_none();
    if let Some(targets) = choose(draft, shard, kept, ReplicaKind::Voter, is_suitable) {
        return Ok(targets);
    }

    let reasons = draft.forecasts.iter().filter_map(|(node, forecast)| Some((*node, exclusion(forecast)?)));
    Err(Hold::NoNode(reasons.collect()))
}

/// As [`targets`], for an urgent replica: if no other node is suitable, nodes are accepted that are slow,
/// have a wrong clock or broken links, or recently did not accept the replica.
pub(super) fn targets_with_fallback(
    draft: &Draft<'_>,
    shard: &ShardView,
    kept: &[NodeId],
) -> Result<Targets, Hold> {
    let is_last_resort = |forecast: &Forecast<'_>| match exclusion(draft, shard, forecast) {
        Some(
            Excluded::Unfit(Unfit::Health(Health::Slow | Health::WrongClock))
            | Excluded::NotAccepted
            | Excluded::BrokenLinks,
        ) => refusal(draft, shard, forecast).is_none(),
        Some(_) | None => false,
    };

    targets(draft, shard, kept)
        .or_else(|hold| choose(draft, shard, kept, ReplicaKind::Voter, is_last_resort).ok_or(hold))
}

/// The best node with `label` for a read replica. `kept` are the nodes that keep their read replicas. The error says
/// why each other node with the label is excluded.
pub(super) fn read_targets(
    draft: &Draft<'_>,
    shard: &ShardView,
    label: &Label,
    kept: &[NodeId],
) -> Result<Targets, Vec<(NodeId, Excluded)>> {
    let is_candidate =
        |forecast: &Forecast<'_>| label.is_on(&forecast.node.labels) && !kept.contains(&forecast.node.id);
    let is_suitable =
        |forecast: &Forecast<'_>| is_candidate(forecast) && read_exclusion(draft, shard, forecast).is_none();
    let is_fit_and_suitable =
        |forecast: &Forecast<'_>| forecast.fitness(shard).is_ok() && is_suitable(forecast);

    if let Some(targets) = choose(draft, shard, kept, ReplicaKind::ReadReplica, is_fit_and_suitable) {
        return Ok(targets);
    }
    // The last resort is a node that is slow or has a wrong clock.
    if let Some(targets) = choose(draft, shard, kept, ReplicaKind::ReadReplica, is_suitable) {
        return Ok(targets);
    }

    let candidates = draft.forecasts.values().filter(|forecast| is_candidate(forecast));
    let reasons =
        candidates.filter_map(|forecast| Some((forecast.node.id, read_exclusion(draft, shard, forecast)?)));
    Err(reasons.collect())
}

/// Why a node with the right label does not get a read replica of the shard.
pub(super) fn read_exclusion(
    draft: &Draft<'_>,
    shard: &ShardView,
    forecast: &Forecast<'_>,
) -> Option<Excluded> {
    let node = forecast.node.id;
    if shard.descriptor.replica_on(node).is_some() {
        return Some(Excluded::HasReplica);
    }
    if let Err(unfit) = usability(shard, forecast) {
        return Some(Excluded::Unfit(unfit));
    }
    if shard.rejected_by.contains(&node) {
        return Some(Excluded::NotAccepted);
    }
    if !draft.has_disk_space(forecast, shard) {
        return Some(Excluded::DiskFull);
    }
    None
}

/// A read replica whose node could have a voter instead.
pub(super) fn replaceable_read_replica(draft: &Draft<'_>, shard: &ShardView) -> Option<Replica> {
    let may_vote = |forecast: &Forecast<'_>| {
        usability(shard, forecast).is_ok() && refusal(draft, shard, forecast).is_none()
    };
    shard.descriptor.read_replicas().find(|replica| draft.forecasts.get(&replica.node).is_some_and(may_vote))
}

/// The fitness of a node, ignoring slowness and a wrong clock.
fn usability(shard: &ShardView, forecast: &Forecast<'_>) -> Result<(), Unfit> {
    match forecast.fitness(shard) {
        Err(Unfit::Health(Health::Slow | Health::WrongClock)) => Ok(()),
        fitness => fitness,
    }
}

/// The suitable node with the best rank; the first one wins a tie. This runs for each shard of a lost zone, so it
/// compares the rank before it calls `is_suitable`, which costs more.
fn choose(
    draft: &Draft<'_>,
    shard: &ShardView,
    kept: &[NodeId],
    kind: ReplicaKind,
    is_suitable: impl Fn(&Forecast<'_>) -> bool,
) -> Option<Targets> {
    let crowding = draft.crowding(shard, kept.iter().copied());
    let mut best: Option<(Rank, &Forecast<'_>)> = None;
    for forecast in draft.forecasts.values().filter(|forecast| usability(shard, forecast).is_ok()) {
        let can_receive = draft.check_arrivals_at(forecast, kind).is_ok();
        let share = if can_receive { forecast.share(forecast.bytes) } else { f64::INFINITY };
        let rank = Rank { replicas_in_zone: crowding.at(forecast.index), share };
        if best.is_none_or(|(best, _)| rank < best) && is_suitable(forecast) {
            best = Some((rank, forecast));
        }
    }

    let (rank, forecast) = best?;
    let best = draft.check_arrivals_at(forecast, kind).map(|()| forecast.node.id);
    Some(Targets { best, replicas_in_zone: rank.replicas_in_zone })
}

/// Why a node does not get a replica of the shard.
pub(super) fn exclusion(draft: &Draft<'_>, shard: &ShardView, forecast: &Forecast<'_>) -> Option<Excluded> {
    if let Some(replica) = shard.descriptor.replica_on(forecast.node.id) {
        // A read replica would give way to a voter, so report any other reason first.
        if replica.id.is_read_replica()
            && let Some(excluded) = refusal(draft, shard, forecast)
        {
            return Some(excluded);
        }
        return Some(Excluded::HasReplica);
    }

    if let Err(unfit) = forecast.fitness(shard) {
        return Some(Excluded::Unfit(unfit));
    }
    if shard.rejected_by.contains(&forecast.node.id) {
        return Some(Excluded::NotAccepted);
    }
    if draft.has_worse_links(forecast.node, shard) {
        return Some(Excluded::BrokenLinks);
    }
    refusal(draft, shard, forecast)
}

/// Reasons that exclude a node even as the last resort.
fn refusal(draft: &Draft<'_>, shard: &ShardView, forecast: &Forecast<'_>) -> Option<Excluded> {
    if let Some(excluded) = Excluded::by_labels(draft.rule(shard), &forecast.node.labels) {
        return Some(excluded);
    }
    if !draft.has_disk_space(forecast, shard) {
        return Some(Excluded::DiskFull);
    }
    None
}

/// A move for balance must not put more voters into one zone.
pub(super) fn check_zones(
    draft: &Draft<'_>,
    shard: &ShardView,
    from: NodeId,
    to: NodeId,
) -> Result<(), Hold> {
    let kept: Vec<NodeId> = shard.voters().map(|voter| voter.node).filter(|node| *node != from).collect();
    let in_zone = |node: NodeId| replicas_in_zone(draft, draft.rule(shard), &kept, node);
    if in_zone(to) > in_zone(from) {
        return Err(Hold::NoZone { replicas: in_zone(to) });
    }
    Ok(())
}

/// The number of `nodes` in the same zone as `node`, without `node` itself.
pub(super) fn replicas_in_zone(draft: &Draft<'_>, rule: &Rule, nodes: &[NodeId], node: NodeId) -> usize {
    let zone = |node: NodeId| {
        let forecast = draft.forecasts.get(&node)?;
        rule.zone(&forecast.node.labels)
    };
    let Some(own) = zone(node) else {
        return 0;
    };

    let others = nodes.iter().filter(|other| **other != node);
    others.filter(|other| zone(**other) == Some(own)).count()
}
