//! Which node gets a new replica. Pure.
//!
//! The zone with the fewest replicas of the shard comes first, then the node with the most free disk space.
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

/// Suitable nodes, all in zones with the same number of the shard's replicas.
pub(super) struct Targets<'d, 'a> {
    draft: &'d Draft<'a>,
    forecasts: Vec<&'d Forecast<'a>>,
    kind: ReplicaKind,
    /// The number of the shard's replicas in the zone of each.
    pub(super) replicas_in_zone: usize,
}

/// The best nodes for a replica, given the nodes that keep theirs.
fn targets<'d, 'a>(
    draft: &'d Draft<'a>,
    shard: &ShardView,
    kept: &[NodeId],
) -> Result<Targets<'d, 'a>, Hold> {
    select(draft, shard, kept, |forecast| exclusion(draft, shard, forecast))
}

/// As [`targets`], without nodes whose disks could become low. The replica would have to leave them again.
pub(super) fn targets_with_spare_space<'d, 'a>(
    draft: &'d Draft<'a>,
    shard: &ShardView,
    kept: &[NodeId],
) -> Result<Targets<'d, 'a>, Hold> {
    select(draft, shard, kept, |forecast| exclusion_with_spare_space(draft, shard, forecast))
}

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

fn select<'d, 'a>(
    draft: &'d Draft<'a>,
    shard: &ShardView,
    kept: &[NodeId],
    exclusion: impl Fn(&Forecast<'_>) -> Option<Excluded>,
) -> Result<Targets<'d, 'a>, Hold> {
    let (mut excluded, mut fit) = (Vec::new(), Vec::new());
    for forecast in draft.forecasts.values() {
        match exclusion(forecast) {
            Some(why) => excluded.push((forecast.node.id, why)),
            None => fit.push(forecast),
        }
    }
    least_crowded(draft, shard, kept, fit).ok_or(Hold::NoNode(excluded))
}

/// As [`targets`], for an urgent replica: if no other node is suitable, nodes are accepted that are slow,
/// have a wrong clock or broken links, or recently did not accept the replica.
pub(super) fn targets_with_fallback<'d, 'a>(
    draft: &'d Draft<'a>,
    shard: &ShardView,
    kept: &[NodeId],
) -> Result<Targets<'d, 'a>, Hold> {
    let is_last_resort = |forecast: &Forecast<'_>| match exclusion(draft, shard, forecast) {
        Some(
            Excluded::Unfit(Unfit::Health(Health::Slow | Health::WrongClock))
            | Excluded::NotAccepted
            | Excluded::BrokenLinks,
        ) => refusal(draft, shard, forecast).is_none(),
        Some(_) | None => false,
    };
    targets(draft, shard, kept).or_else(|hold| {
        let forecasts = draft.forecasts.values();
        let would_do = forecasts.filter(|forecast| is_last_resort(forecast));
        least_crowded(draft, shard, kept, would_do.collect()).ok_or(hold)
    })
}

/// The best nodes with a label for a read replica, given the nodes of the others. The error has the reason for each further
/// node with the label.
pub(super) fn read_targets<'d, 'a>(
    draft: &'d Draft<'a>,
    shard: &ShardView,
    label: &Label,
    kept: &[NodeId],
) -> Result<Targets<'d, 'a>, Vec<(NodeId, Excluded)>> {
    let (mut excluded, mut suitable) = (Vec::new(), Vec::new());
    for (node, forecast) in
        draft.forecasts.iter().filter(|(node, it)| label.is_on(&it.node.labels) && !kept.contains(node))
    {
        match read_exclusion(draft, shard, forecast) {
            Some(why) => excluded.push((*node, why)),
            None => suitable.push(forecast),
        }
    }
    if suitable.iter().any(|forecast| forecast.fitness(shard).is_ok()) {
        suitable.retain(|forecast| forecast.fitness(shard).is_ok());
    }
    let targets = least_crowded(draft, shard, kept, suitable).ok_or(excluded)?;
    Ok(Targets { kind: ReplicaKind::ReadReplica, ..targets })
}

/// Why a node with the right label does not get a read replica of the shard.
pub(super) fn read_exclusion(
    draft: &Draft<'_>,
    shard: &ShardView,
    forecast: &Forecast<'_>,
) -> Option<Excluded> {
    let node = forecast.node.id;
    match usability(shard, forecast) {
        _ if shard.descriptor.replica_on(node).is_some() => Some(Excluded::HasReplica),
        Err(unfit) => Some(Excluded::Unfit(unfit)),
        Ok(()) if shard.rejected_by.contains(&node) => Some(Excluded::NotAccepted),
        Ok(()) => (!draft.has_disk_space(forecast, shard)).then_some(Excluded::DiskFull),
    }
}

/// A read replica whose node could have a voter instead.
pub(super) fn replaceable_read_replica(draft: &Draft<'_>, shard: &ShardView) -> Option<Replica> {
    let may_vote = |forecast: &Forecast<'_>| {
        usability(shard, forecast).is_ok() && refusal(draft, shard, forecast).is_none()
    };
    shard.descriptor.read_replicas().find(|replica| draft.forecasts.get(&replica.node).is_some_and(may_vote))
}

/// The fitness of a node, if it may be slow or have a wrong clock.
fn usability(shard: &ShardView, forecast: &Forecast<'_>) -> Result<(), Unfit> {
    match forecast.fitness(shard) {
        Err(Unfit::Health(Health::Slow | Health::WrongClock)) => Ok(()),
        fitness => fitness,
    }
}

/// The nodes whose zones have the fewest replicas.
fn least_crowded<'d, 'a>(
    draft: &'d Draft<'a>,
    shard: &ShardView,
    kept: &[NodeId],
    forecasts: Vec<&'d Forecast<'a>>,
) -> Option<Targets<'d, 'a>> {
    let rule = draft.rule(shard);
    let replicas_in_zone = |forecast: &&Forecast<'_>| replicas_in_zone(draft, rule, kept, forecast.node.id);
    let least = forecasts.iter().map(replicas_in_zone).min()?;
    let forecasts = forecasts.into_iter().filter(|forecast| replicas_in_zone(forecast) == least);
    Some(Targets { draft, forecasts: forecasts.collect(), kind: ReplicaKind::Voter, replicas_in_zone: least })
}

impl Targets<'_, '_> {
    /// The node with the most free disk space that is below its limit of incoming replicas.
    pub(super) fn best(&self) -> Result<NodeId, Hold> {
        let forecasts = self.forecasts.iter();
        let open =
            forecasts.filter(|forecast| self.draft.check_arrivals(forecast.node.id, self.kind).is_ok());
        let emptiest = open.min_by(|one, other| {
            let shares = one.share(one.bytes).total_cmp(&other.share(other.bytes));
            shares.then(one.node.id.cmp(&other.node.id))
        });
        let best = emptiest.or(self.forecasts.first());
        let best = best.expect("the candidates with the lowest count are never empty").node.id;
        self.draft.check_arrivals(best, self.kind).map(|()| best)
    }
}

/// Why a node does not get a replica of the shard.
pub(super) fn exclusion(draft: &Draft<'_>, shard: &ShardView, forecast: &Forecast<'_>) -> Option<Excluded> {
    if let Some(replica) = shard.descriptor.replica_on(forecast.node.id) {
        // A read replica alone would give way to a voter.
        let other_reason = replica.id.is_read_replica().then(|| refusal(draft, shard, forecast)).flatten();
        return Some(other_reason.unwrap_or(Excluded::HasReplica));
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
    (!draft.has_disk_space(forecast, shard)).then_some(Excluded::DiskFull)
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
