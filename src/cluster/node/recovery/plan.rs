//! Decides which surviving replica continues with which keys. Pure.
//!
//! The plan is made by key range, because a survivor can have missed splits and merges. Shards with a majority keep their
//! keys. Every other key goes to the usable replica that has the highest bounds epoch and then the longest log: a split or a
//! merge raises that epoch in all resulting shards. Only applied ranges count, since those are committed.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{BOUNDS_SKIPPED, SurveyedReplica, Takeover};
use quorate_base::codec::value;
use quorate_base::types::hash::hash;
use quorate_base::types::node::Member;
use quorate_base::types::recovery::{RecoveredShard, RecoveryReport};
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate_base::types::{Key, KeyRange, NodeId, ReplicaId, ShardId};

use crate::node::recovery::majority::intact_groups;
use crate::node::recovery::surveys::Surveys;
use crate::node::recovery::users;

/// Keys of undecided writes that a report lists.
const UNDECIDED_KEYS_MAX: usize = 100;

/// What is left to do for a recovery.
#[derive(Debug, Clone, Default)]
pub(super) struct Plan {
    /// The replica of placement that continues, if its group has no majority.
    pub(super) placement: Option<SurveyedReplica>,
    /// The replicas that continue, each with its keys.
    pub(super) sources: Vec<(SurveyedReplica, Vec<KeyRange>)>,
    /// The other replicas of groups without a majority.
    pub(super) discarded: Vec<Replica>,
    /// Keys without a usable replica.
    pub(super) lost_ranges: Vec<KeyRange>,
    /// The shards that stay as they are.
    pub(super) intact: Vec<ShardDescriptor>,
    /// The bounds epoch of the new shards.
    bounds: u64,
}

impl Plan {
    /// # Errors
    /// `Invalid` if placement cannot continue. `Unavailable` while a replica of a shard with a majority is outdated in a way
    /// that matters.
    pub(super) fn of(surveys: &Surveys) -> Result<Plan> {
        let intact = intact_groups(surveys);
        // A replica of an absorbed shard ends by itself, and the absorbing replica next to it may still need it.
        let stays = |found: &&SurveyedReplica| {
            intact.contains_key(&found.shard.id)
                || intact.values().any(|it| it.absorbed.contains(&found.shard.id))
        };
        let (staying, mut stranded): (Vec<_>, Vec<_>) = surveys.replicas().partition(stays);
        stranded.sort_by_key(|it| {
            Reverse((it.is_usable, it.shard.epoch.bounds, it.last, Reverse(it.replica.node)))
        });
        let shards = intact.values().map(|found| found.shard.clone());
        let mut plan = Plan {
            intact: shards.filter(|shard| shard.id != ShardId::PLACEMENT).collect(),
            lost_ranges: vec![KeyRange::ALL],
            bounds: surveys.highest_bounds().saturating_add(BOUNDS_SKIPPED),
            ..Plan::default()
        };
        for range in plan.intact.iter().map(|shard| shard.range.clone()).collect::<Vec<_>>() {
            plan.take(&range);
        }
        for found in &stranded {
            plan.assign(found);
        }
        if plan.placement.is_none() && !intact.contains_key(&ShardId::PLACEMENT) {
            let reason = "no replica of placement is left; run `quorate backup create`, and restore into a new cluster";
            return Err(Error::invalid("lost", reason));
        }
        match plan.outdated(&staying, &stranded) {
            Some(found) => Err(Error::unavailable(
                "the plan",
                format!(
                    "the replica of {} on {} has not applied a split or a merge yet; nothing was changed, retry",
                    found.shard.id,
                    surveys.name_of(found.replica.node)
                ),
            )),
            None => Ok(plan),
        }
    }

    /// Takes the keys of a range that no other replica has taken.
    fn take(&mut self, range: &KeyRange) -> Vec<KeyRange> {
        let taken = self.lost_ranges.iter().map(|free| free.intersect(range));
        let taken = taken.filter(|taken| !taken.is_empty()).collect();
        self.lost_ranges = self.lost_ranges.iter().flat_map(|free| free.without(range)).collect();
        taken
    }

    /// Lets a replica continue with the keys that are left, or discards it.
    fn assign(&mut self, found: &SurveyedReplica) {
        let is_placement = found.shard.id == ShardId::PLACEMENT;
        if found.is_usable && is_placement && self.placement.is_none() {
            self.placement = Some(found.clone());
            return;
        }
        let ranges =
            if found.is_usable && !is_placement { self.take(&found.shard.range) } else { Vec::new() };
        match ranges.is_empty() {
            true => self.discarded.push(found.replica),
            false => self.sources.push((found.clone(), ranges)),
        }
    }

    /// A replica that stays and has keys which its shard has given up. It could create a replica of a recovered shard again,
    /// or hide that these keys have no majority.
    fn outdated<'a>(
        &self,
        staying: &[&'a SurveyedReplica],
        stranded: &[&SurveyedReplica],
    ) -> Option<&'a SurveyedReplica> {
        let is_outdated = |found: &&SurveyedReplica| {
            let ShardDescriptor { range, epoch, .. } = &found.shard;
            let is_newer = |other: &&SurveyedReplica| {
                other.is_usable
                    && other.shard.epoch.bounds > epoch.bounds
                    && other.shard.range.overlaps(range)
            };
            self.ranges().any(|recovered| recovered.overlaps(range))
                || (self.intact.contains(&found.shard) && stranded.iter().any(is_newer))
        };
        staying.iter().copied().filter(|found| found.shard.id != ShardId::PLACEMENT).find(is_outdated)
    }

    /// The ranges of the new shards.
    pub(super) fn ranges(&self) -> impl Iterator<Item = &KeyRange> {
        self.sources.iter().flat_map(|(_, ranges)| ranges).chain(&self.lost_ranges)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.placement.is_none() && self.discarded.is_empty() && self.ranges().next().is_none()
    }

    /// Changes with the lost nodes and with the data that continues, but not with the shards that have a majority.
    pub(super) fn id(&self, lost: &[Member]) -> String {
        let lost: Vec<_> = lost.iter().map(|member| member.incarnation).collect();
        let placement = self.placement.as_ref().map(|found| (found.replica, found.last));
        let sources: Vec<_> = self.sources.iter().map(|(it, ranges)| (it.replica, it.last, ranges)).collect();
        let decided = value::encode(1, &(lost, placement, sources, &self.lost_ranges));
        format!("{:08}", hash(&decided) % 100_000_000)
    }

    /// The takeovers of the sources by node. Each new shard uses two ids.
    pub(super) fn takeovers(&self, ids: &mut impl FnMut() -> u64) -> BTreeMap<NodeId, Vec<Takeover>> {
        let mut by_node: BTreeMap<NodeId, Vec<Takeover>> = BTreeMap::new();
        for (found, ranges) in &self.sources {
            let Replica { id, node } = found.replica;
            let shards = ranges.iter().map(|range| self.new_shard(range, node, ids)).collect();
            by_node
                .entry(node)
                .or_default()
                .push(Takeover { source: Some((id, found.shard.epoch.bounds)), shards });
        }
        by_node
    }

    /// The empty shards for the lost ranges, all on one node.
    pub(super) fn empty_shards(&self, node: NodeId, ids: &mut impl FnMut() -> u64) -> Vec<Takeover> {
        let shards = self.lost_ranges.iter().map(|range| self.new_shard(range, node, ids));
        shards.map(|shard| Takeover { source: None, shards: vec![shard] }).collect()
    }

    fn new_shard(&self, range: &KeyRange, node: NodeId, ids: &mut impl FnMut() -> u64) -> ShardDescriptor {
        ShardDescriptor {
            id: ShardId(ids()),
            range: range.clone(),
            epoch: Epoch { conf: 1, bounds: self.bounds },
            replicas: vec![Replica { id: ReplicaId(ids()), node }],
        }
    }

    /// The plan for the administrator.
    pub(super) fn report(&self, id: String, surveys: &Surveys) -> RecoveryReport {
        let shards = self.sources.iter().flat_map(|(found, ranges)| {
            ranges.iter().map(|range| RecoveredShard {
                shard: found.shard.id,
                range: range.clone(),
                node: surveys.name_of(found.replica.node),
                complete_up_to: found.complete_up_to,
                last_contact: found.last_contact,
            })
        });
        let mut shards: Vec<RecoveredShard> = shards.collect();
        shards.sort_by(|one, other| one.range.start.cmp(&other.range.start));
        RecoveryReport {
            plan: id,
            placement: self.placement.as_ref().map(|found| surveys.name_of(found.replica.node)),
            shards,
            lost_ranges: self.lost_ranges.clone(),
            undecided_keys: self.undecided_keys(surveys),
            is_standby: surveys.0.values().any(|survey| survey.is_standby),
            users: self.users(surveys),
            suspended_users: Vec::new(),
        }
    }

    /// The users that may be outdated. None are if placement has a majority.
    pub(super) fn users(&self, surveys: &Surveys) -> Vec<String> {
        if self.placement.is_some() { users::names(&surveys.access()) } else { Vec::new() }
    }

    fn undecided_keys(&self, surveys: &Surveys) -> Vec<Key> {
        let is_recovered = |key: &Key| self.ranges().any(|range| range.contains(key));
        let undecided = surveys.replicas().flat_map(|found| &found.undecided);
        let concerned = undecided.filter(|(key, first_key)| is_recovered(key) || is_recovered(first_key));
        let mut keys: Vec<Key> = concerned.map(|(key, _)| key.clone()).collect();
        keys.sort();
        keys.dedup();
        keys.truncate(UNDECIDED_KEYS_MAX);
        keys
    }
}
