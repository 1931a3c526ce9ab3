//! Which replica of a shard should lead. Pure.

use std::time::Duration;

use quorate_base::types::operator::Action;
use quorate_base::types::shard::Replica;

use crate::placement::node::{Health, NodeView, Unfit};
use crate::placement::plan::draft::{Decision, Draft, Forecast, Proposal};
use crate::placement::plan::hold::Hold;
use crate::placement::shard::ShardView;

/// Relieve: no leader on a node that is being drained or decommissioned, holds no shards, is slow or has a
/// wrong clock.
pub(super) fn relieve(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let Some((leading, forecast)) = leader(draft, shard) else {
        return Ok(None);
    };
    let Err(unfit) = forecast.fitness(shard) else {
        return Ok(None);
    };

    let to = successor(draft, shard, leading).ok_or(Hold::NoSuccessor)?;
    Ok(Some(Proposal {
        action: Action::Transfer { from: leading.node, to: to.node.id },
        reason: format!("{} {}", leading.node, describe(unfit, forecast.node)),
    }))
}

/// Prefer: a leader on a node that the rule prefers.
pub(super) fn prefer(draft: &Draft<'_>, shard: &ShardView) -> Decision {
    let rule = draft.rule(shard);
    let Some((leading, forecast)) = leader(draft, shard) else {
        return Ok(None);
    };
    if rule.prefers(&forecast.node.labels) {
        return Ok(None);
    }

    let successor = successor(draft, shard, leading);
    let preferred = successor.filter(|forecast| rule.prefers(&forecast.node.labels));
    let to = preferred.ok_or(Hold::NoSuccessor)?.node.id;
    Ok(Some(Proposal {
        action: Action::Transfer { from: leading.node, to },
        reason: format!("the rule prefers {to} as leader"),
    }))
}

/// The leading replica of a shard, and the forecast for its node.
pub(super) fn leader<'d, 'a>(draft: &'d Draft<'a>, shard: &ShardView) -> Option<(Replica, &'d Forecast<'a>)> {
    let leading = shard.leading()?;
    Some((leading, draft.forecasts.get(&leading.node)?))
}

/// Whether a replica is on a suitable node and up to date, so that it can lead.
pub(super) fn can_lead(draft: &Draft<'_>, shard: &ShardView, voter: Replica) -> bool {
    let Some(forecast) = draft.forecasts.get(&voter.node) else {
        return false;
    };

    forecast.fitness(shard).is_ok()
        && !draft.has_worse_links(forecast.node, shard)
        && !shard.rejected_by.contains(&voter.node)
        && shard.caught_up(voter.id, draft.policy)
}

/// The replica that should lead next: one with the fewest broken links, preferably one that the rule prefers, then the
/// one on the node with the least load, or with the fewest leaders if the shard is idle.
fn successor<'d, 'a>(draft: &'d Draft<'a>, shard: &ShardView, leading: Replica) -> Option<&'d Forecast<'a>> {
    let rule = draft.rule(shard);
    let others = shard.voters().filter(|voter| voter.id != leading.id);
    let eligible = others.filter(|voter| can_lead(draft, shard, *voter));
    let forecasts = eligible.filter_map(|voter| draft.forecasts.get(&voter.node));

    let load = draft.load(shard);
    let level_as_leader = |forecast: &Forecast<'_>| {
        if load.is_idle() {
            (forecast.leaders + 1) as f64 / forecast.size
        } else {
            forecast.load_with(load.leadership())
        }
    };

    forecasts.min_by(|one, other| {
        let by_links = one.node.broken_links.cmp(&other.node.broken_links);
        let by_preference = rule.prefers(&other.node.labels).cmp(&rule.prefers(&one.node.labels));
        let by_level = level_as_leader(one).total_cmp(&level_as_leader(other));
        let by_id = one.node.id.cmp(&other.node.id);
        by_links.then(by_preference).then(by_level).then(by_id)
    })
}

/// Whether the rule lets the leadership pass between these nodes for balance.
pub(super) fn keeps_preference(
    draft: &Draft<'_>,
    shard: &ShardView,
    from: &Forecast<'_>,
    to: &Forecast<'_>,
) -> bool {
    let rule = draft.rule(shard);
    rule.prefers(&to.node.labels) || !rule.prefers(&from.node.labels)
}

fn describe(unfit: Unfit, node: &NodeView) -> String {
    match unfit {
        Unfit::Health(Health::Slow) => format!(
            "is slow: a sync takes {} ms, a round trip {} ms",
            node.sync.as_millis(),
            node.round_trip.as_millis()
        ),
        Unfit::Health(Health::WrongClock) => {
            let ahead_ms = node.clock_ahead_ms.unwrap_or_default();
            let side = if ahead_ms < 0 { "behind" } else { "ahead of" };
            let difference = Duration::from_millis(ahead_ms.unsigned_abs());
            let difference = humantime::format_duration(difference);
            format!("{unfit}: {difference} {side} most nodes")
        }
        Unfit::Health(Health::Up | Health::Suspect | Health::Dead)
        | Unfit::Role(_)
        | Unfit::Draining
        | Unfit::Leaving => unfit.to_string(),
    }
}
