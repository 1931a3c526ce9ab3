//! The rules for what clients do: hot keys and shards, writes that compete, and callers that are held back. Pure.

use std::collections::BTreeMap;

use quorate_base::types::inspection::{Inspection, SlowedCaller};
use quorate_base::types::overview::{Explained, SplitObstacle};
use quorate_base::types::{NodeId, ShardId};

use crate::commands::admin::busiest::{Busiest, listed};
use crate::commands::common::text;
use crate::commands::doctor::borders::COMMON_PREFIX;
use crate::commands::doctor::finding::{Finding, Kind, percent};
use crate::commands::doctor::large_writes;
use crate::commands::doctor::observations::{Observations, Round};

/// A key with this share of a busy shard is hot.
const HOT_PERCENT_MIN: u64 = 50;
/// Writes compete if this share of the conditional ones fails.
const FAILED_PERCENT_MIN: u64 = 25;
/// Fewer failed conditions or held-back requests per second are normal.
const RATE_MIN: f64 = 5.0;
const HASH_KEYSPACE: &str = "Spread them with a hash keyspace: `quorate keyspace create NAME --hash`.";
const OWN_KEYSPACE: &str = "Give the busiest clients or resources a keyspace of their own.";
const SPREAD_KEY: &str =
    "A split cannot divide one key. Spread it over several keys, or cache it in its readers.";
const UNKNOWN_CALLER: &str = "a caller of another node";

pub(super) fn findings(seen: &Observations) -> Vec<Finding> {
    let hot: BTreeMap<ShardId, Finding> =
        seen.sampled_shards().into_iter().filter_map(|shard| Some((shard, hot_key(seen, shard)?))).collect();
    let explained = seen.placement().into_iter().flat_map(|placement| &placement.explained);
    let others =
        explained.filter(|it| !hot.contains_key(&it.shard.shard.id)).filter_map(|it| hot_shard(seen, it));
    // An import makes any shard busy, and usually has sequential keys.
    let mut findings: Vec<Finding> =
        if large_writes::are_most_work(seen) { Vec::new() } else { others.collect() };
    findings.extend(hot.into_values());
    findings.extend(competing_writes(seen));
    findings.extend(slowed_callers(seen));
    findings
}

fn hot_key(seen: &Observations, shard: ShardId) -> Option<Finding> {
    let cost = |round: &Round| round.samples(shard).map(|sample| sample.load.cost(&seen.policy)).sum::<u64>();
    let (load, limit) = (seen.recent().iter().map(cost).min()?, seen.policy.split_operations);
    let key =
        seen.busiest_in(shard).keys().into_iter().next().filter(|key| key.percent >= HOT_PERCENT_MIN)?;
    let mut explained = seen.placement().into_iter().flat_map(|placement| &placement.explained);
    let is_held = explained.any(|it| {
        it.shard.shard.id == shard
            && it.findings.iter().any(|found| found.obstacle == Some(SplitObstacle::HotKey))
    });
    let measure = if load >= limit {
        format!("a shard is busy from {limit} on")
    } else {
        "its leader is busy".to_owned()
    };

    (load >= limit || is_held).then(|| Finding {
        kind: Kind::HotKey,
        nodes: Vec::new(),
        summary: format!("The key {} gets {} % of the requests of shard {shard}.", key.name(), key.percent),
        evidence: format!("Its replicas have a load of {load} operations per second; {measure}."),
        next_step: SPREAD_KEY.to_owned(),
    })
}

/// Why a busy shard is not split.
pub(super) struct Obstacle {
    pub(super) reason: String,
    pub(super) next_step: &'static str,
}

impl Obstacle {
    /// An obstacle that only the clients can remove.
    pub(super) fn of(explained: &Explained) -> Option<Obstacle> {
        let (obstacle, found) = explained.findings.iter().find_map(|found| Some((found.obstacle?, found)))?;
        let of = |reason: &str, next_step| Obstacle { reason: text::shown(reason.as_bytes()), next_step };
        Some(match obstacle {
            SplitObstacle::HotKey => of("one key gets most of its load", SPREAD_KEY),
            SplitObstacle::SequentialKeys => of("the keys are sequential", HASH_KEYSPACE),
            SplitObstacle::DistantKeys => {
                of("too many of its writes would cross a new border", COMMON_PREFIX)
            }
            SplitObstacle::WholeKeyspace => of(&found.reason, OWN_KEYSPACE),
        })
    }
}

/// Placement also waits for free processors and for other changes. That is normal.
fn hot_shard(seen: &Observations, explained: &Explained) -> Option<Finding> {
    let (shard, load) = (explained.shard.shard.id, explained.shard.report.as_ref()?.load.cost(&seen.policy));
    let Obstacle { reason, next_step } = match Obstacle::of(explained) {
        Some(obstacle) => obstacle,
        None if seen.placement()?.overview.paused => Obstacle {
            reason: "placement is paused".to_owned(),
            next_step: "Continue with `quorate placement resume`.",
        },
        None => return None,
    };

    let mut evidence = format!("It has a load of {load} operations per second, but {reason}.");
    evidence.extend(
        listed(&seen.busiest_in(shard).prefixes())
            .map(|prefixes| format!(" Its busiest prefixes: {prefixes}.")),
    );
    Some(Finding {
        kind: Kind::HotShard,
        nodes: Vec::new(),
        summary: format!("Shard {shard} is busy, and cannot be split."),
        evidence,
        next_step: next_step.to_owned(),
    })
}

fn competing_writes(seen: &Observations) -> Option<Finding> {
    let spans = seen.spans();
    let rise = |count: fn(&Inspection) -> u64| spans.values().map(|span| span.rise(count)).sum::<u64>();
    let share = percent(rise(|it| it.totals.failed_conditions), rise(|it| it.totals.conditional_writes));
    let rate: f64 = spans.values().map(|span| span.per_second(|it| it.totals.failed_conditions)).sum();
    let inspections = seen.recent().iter().flat_map(|round| round.inspections.values());
    let busiest = Busiest::of(inspections.map(|inspection| &inspection.failed_conditions));
    let keys = listed(&busiest.keys()).map(|keys| format!(" Keys by their share of these failures: {keys}."));
    let keys = keys.or_else(|| {
        listed(&busiest.prefixes())
            .map(|prefixes| format!(" Prefixes by their share of these failures: {prefixes}."))
    });
    (share >= FAILED_PERCENT_MIN && rate >= RATE_MIN).then(|| Finding {
        kind: Kind::CompetingWrites,
        nodes: Vec::new(),
        summary: format!("{share} % of the transactions and conditional writes change nothing, because a condition fails."),
        evidence: format!("These are {rate:.0} per second.{}", keys.unwrap_or_default()),
        next_step: "If clients compete for keys, give each its own keys, or use `add` for counters. Wait for a lock with a \
                    watch."
            .to_owned(),
    })
}

/// The requests of one caller that nodes hold back each second.
#[derive(Default)]
struct HeldBack {
    rate: f64,
    nodes: Vec<NodeId>,
}

fn held_back(seen: &Observations, count: fn(&SlowedCaller) -> u64) -> BTreeMap<String, HeldBack> {
    let mut callers: BTreeMap<String, HeldBack> = BTreeMap::new();
    for (node, span) in seen.spans() {
        let names: std::collections::BTreeSet<&String> =
            span.last.slowed_callers.iter().map(|it| &it.name).collect();
        for name in names {
            let rate =
                span.per_second(|it| it.slowed_callers.iter().filter(|it| it.name == *name).map(count).sum());
            let name = if name.is_empty() { UNKNOWN_CALLER.to_owned() } else { text::shown(name.as_bytes()) };
            let held = callers.entry(name).or_default();
            held.rate += rate;
            held.nodes.extend((rate > 0.0).then_some(node));
        }
    }
    callers.retain(|_, held| held.rate >= RATE_MIN);
    callers
}

fn slowed_callers(seen: &Observations) -> Vec<Finding> {
    let floods =
        held_back(seen, |caller| caller.refused).into_iter().map(|(name, HeldBack { rate, nodes })| {
            Finding {
                kind: Kind::FloodingCaller,
                summary: format!("Requests of {name} are refused, because it sends too many at once."),
                evidence: format!("That is {rate:.0} per second, on {}.", seen.names(&nodes)),
                next_step:
                    "Let it send fewer requests at once, or give its user a limit with `quorate user limit`."
                        .to_owned(),
                nodes,
            }
        });
    let limited =
        held_back(seen, |caller| caller.limited).into_iter().map(|(name, HeldBack { rate, nodes })| {
            Finding {
                kind: Kind::LimitedCaller,
                summary: format!("Requests of {name} wait or are refused, because it has reached its limit."),
                evidence: format!("That is {rate:.0} per second, on {}.", seen.names(&nodes)),
                next_step: "Let it send fewer requests, or raise its limit with `quorate user limit`."
                    .to_owned(),
                nodes,
            }
        });
    floods.chain(limited).collect()
}
