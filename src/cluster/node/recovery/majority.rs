//! Decides which groups can continue by themselves. Pure.
//!
//! A group has a majority if one of its surviving replicas can win an election. A recovery only destroys replicas, so a group
//! that has none never gets one again.

use std::collections::BTreeMap;

use quorate_api::wire::request::SurveyedReplica;
use quorate_base::types::ShardId;
use quorate_base::types::shard::Replica;

use crate::node::recovery::surveys::Surveys;

/// The groups that need no recovery, each with the replica that has applied the latest epoch.
pub(super) fn intact_groups(surveys: &Surveys) -> BTreeMap<ShardId, &SurveyedReplica> {
    let mut groups: BTreeMap<ShardId, Vec<&SurveyedReplica>> = BTreeMap::new();
    for found in surveys.replicas() {
        groups.entry(found.shard.id).or_default().push(found);
    }
    groups.retain(|_, group| group.iter().any(|candidate| can_win(candidate, group, surveys)));
    let latest = groups.into_iter().filter_map(|(id, group)| {
        let latest = group.into_iter().max_by_key(|it| (it.shard.epoch.bounds, it.shard.epoch.conf, it.last));
        Some((id, latest?))
    });
    let mut intact: BTreeMap<ShardId, &SurveyedReplica> = latest.collect();
    while let Some(stuck) = intact.values().find(|found| stays_frozen(found, &intact)) {
        let id = stuck.shard.id;
        intact.remove(&id);
    }
    intact
}

fn can_win(candidate: &SurveyedReplica, group: &[&SurveyedReplica], surveys: &Surveys) -> bool {
    let grants = |voter: &&Replica| match group.iter().find(|found| found.replica == **voter) {
        Some(found) => found.last.max(surveys.lost_up_to(found.replica)) <= candidate.last,
        // The node has not applied the split yet, or creates the replica when it is asked for its vote.
        None => surveys.0.get(&voter.node).is_some_and(|survey| !survey.removed.contains(&voter.id)),
    };
    let is_voter = candidate.voters.iter().flatten().any(|voter| *voter == candidate.replica);
    let has_majority = |voters: &Vec<Replica>| voters.iter().filter(grants).count() * 2 > voters.len();
    let may_stand = candidate.is_usable && surveys.lost_up_to(candidate.replica).is_none();
    may_stand && is_voter && candidate.voters.iter().all(has_majority)
}

/// Whether a shard is frozen, and no shard is left that could tell it the result of the merge.
fn stays_frozen(right: &SurveyedReplica, intact: &BTreeMap<ShardId, &SurveyedReplica>) -> bool {
    let Some(left) = right.frozen_by else {
        return false;
    };
    let knows = |found: &&SurveyedReplica| {
        found.shard.id == left || found.absorbed.contains(&left) || found.absorbed.contains(&right.shard.id)
    };
    !intact.values().any(knows)
}
