//! Plans for survivors that have missed splits, merges and changes of members.

use quorate_api::wire::request::{NodeSurvey, SurveyedReplica};
use quorate_base::types::node::Member;
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate_base::types::{Incarnation, Key, KeyRange, NodeId, Position, ReplicaId, ShardId, Timestamp};

use crate::node::recovery::plan::Plan;
use crate::node::recovery::surveys::Surveys;

fn replica(shard: u64, node: u64) -> Replica {
    Replica { id: ReplicaId(shard * 10 + node), node: NodeId(node) }
}

/// The replica on `node` of a shard with these voters. `"a-m"` is a range; a missing key is the end of the key space.
fn found(shard: u64, node: u64, (range, bounds): (&str, u64), voters: &[u64]) -> SurveyedReplica {
    let (start, end) = range.split_once('-').unwrap();
    let key = |text: &str| Key::copy_from_slice(text.as_bytes());
    let range = KeyRange { start: key(start), end: (!end.is_empty() || shard == 0).then(|| key(end)) };
    let replicas: Vec<Replica> = voters.iter().map(|voter| replica(shard, *voter)).collect();
    SurveyedReplica {
        replica: replica(shard, node),
        voters: vec![replicas.clone()],
        shard: ShardDescriptor { id: ShardId(shard), range, epoch: Epoch { conf: 1, bounds }, replicas },
        last: Some(Position { term: 1, index: 5 }),
        is_usable: true,
        frozen_by: None,
        absorbed: Vec::new(),
        complete_up_to: Timestamp(1),
        last_contact: None,
        undecided: Vec::new(),
    }
}

fn longer(found: SurveyedReplica) -> SurveyedReplica {
    SurveyedReplica { last: Some(Position { term: 1, index: 9 }), ..found }
}

fn member(id: u64) -> Member {
    Member { name: format!("n{id}"), ..Member::removed(NodeId(id), Incarnation([id as u8; 16])) }
}

/// n1 and n2 survive, and have the majority of placement. n3 to n5 are lost.
fn surveys(shards: Vec<SurveyedReplica>) -> Surveys {
    let survey = |node: u64| {
        let here = shards.iter().filter(|found| found.replica.node == NodeId(node)).cloned();
        let replicas = here.chain([found(0, node, ("-", 0), &[1, 2, 3])]).collect();
        (
            NodeId(node),
            NodeSurvey { replicas, members: (1..=5).map(member).collect(), ..NodeSurvey::default() },
        )
    };
    Surveys([1, 2].map(survey).into())
}

fn shown(surveys: &Surveys) -> String {
    let plan = match Plan::of(surveys) {
        Ok(plan) => plan,
        Err(error) => return error.to_string(),
    };
    let sources = plan.sources.iter().map(|(found, ranges)| format!("{} keeps {ranges:?}", found.replica.id));
    let discarded = plan.discarded.iter().map(|replica| format!("{} is discarded", replica.id));
    let lost = plan.lost_ranges.iter().map(|range| format!("{range} is lost"));
    sources.chain(discarded).chain(lost).collect::<Vec<_>>().join(", ")
}

fn planned(shards: Vec<SurveyedReplica>) -> String {
    shown(&surveys(shards))
}

const ALL: &[u64] = &[1, 2, 3, 4, 5];

#[test]
fn the_longest_log_that_is_not_quarantined_continues() {
    let (short, long) = (found(1, 1, ("-", 1), ALL), longer(found(1, 2, ("-", 1), ALL)));
    assert_eq!(planned(vec![short.clone(), long.clone()]), "r12 keeps [[, ∞)], r11 is discarded");
    let quarantined = SurveyedReplica { is_usable: false, ..long };
    assert_eq!(planned(vec![short, quarantined.clone()]), "r11 keeps [[, ∞)], r12 is discarded");
    assert_eq!(planned(vec![quarantined]), "r12 is discarded, [, ∞) is lost");
}

#[test]
fn a_replica_that_has_missed_splits_keeps_the_keys_that_no_newer_one_has() {
    let (old, new) = (longer(found(1, 1, ("-", 1), &[1, 3, 4])), found(2, 2, ("g-m", 3), &[2, 3, 4]));
    assert_eq!(planned(vec![old, new]), "r22 keeps [[g, m)], r11 keeps [[, g), [m, ∞)]");
}

#[test]
fn a_shard_with_a_majority_keeps_its_keys() {
    let (old, new) = (found(1, 1, ("-", 1), &[1, 3, 4]), found(2, 2, ("m-", 2), &[1, 2, 3]));
    assert_eq!(
        planned(vec![old.clone(), new.clone()]),
        "r11 keeps [[, m)]",
        "n1 can still create its replica of s2"
    );
    let mut surveys = surveys(vec![old, new]);
    surveys.0.get_mut(&NodeId(1)).unwrap().removed.push(replica(2, 1).id);
    assert_eq!(shown(&surveys), "r22 keeps [[m, ∞)], r11 keeps [[, m)]");
}

#[test]
fn a_voter_that_has_lost_entries_counts_only_for_a_candidate_that_has_them() {
    let voter = |node| found(1, node, ("-", 1), &[1, 2, 3]);
    let mut surveys = surveys(vec![longer(voter(1)), voter(2)]);
    assert_eq!(shown(&surveys), "");
    let last = longer(voter(1)).last.unwrap();
    surveys.0.get_mut(&NodeId(2)).unwrap().with_lost_entries.insert(replica(1, 2).id, last);
    assert_eq!(shown(&surveys), "");
    let beyond = Position { index: last.index + 1, ..last };
    surveys.0.get_mut(&NodeId(2)).unwrap().with_lost_entries.insert(replica(1, 2).id, beyond);
    assert_eq!(shown(&surveys), "r11 keeps [[, ∞)], r12 is discarded");
}

#[test]
fn a_change_of_voters_needs_both_majorities() {
    let joint = |node| {
        let found = found(1, node, ("-", 1), &[1, 2, 3]);
        let next = [1, 4, 5].map(|voter| replica(1, voter)).into();
        SurveyedReplica { voters: vec![found.voters[0].clone(), next], ..found }
    };
    assert_eq!(planned(vec![joint(1), joint(2)]), "r11 keeps [[, ∞)], r12 is discarded");
}

#[test]
fn a_frozen_shard_continues_unless_a_survivor_has_absorbed_it() {
    let frozen =
        |node, voters| SurveyedReplica { frozen_by: Some(ShardId(1)), ..found(2, node, ("m-", 2), voters) };
    let merged =
        |node, voters| SurveyedReplica { absorbed: vec![ShardId(2)], ..found(1, node, ("-", 3), voters) };
    assert_eq!(planned(vec![frozen(1, ALL), merged(2, ALL)]), "r12 keeps [[, ∞)], r21 is discarded");
    let without_left = vec![frozen(1, &[1, 2, 3]), frozen(2, &[1, 2, 3])];
    assert_eq!(planned(without_left), "r21 keeps [[m, ∞)], r22 is discarded, [, m) is lost");
    let still_needed = vec![frozen(1, &[1, 3, 4]), found(1, 1, ("-m", 2), &[1, 2, 3]), merged(2, &[1, 2, 3])];
    assert_eq!(planned(still_needed), "");
}

#[test]
fn the_plan_waits_for_a_replica_that_would_create_a_recovered_shard_again() {
    let (behind, ahead) = (found(1, 1, ("-", 1), &[1, 2, 3]), found(1, 2, ("-m", 2), &[1, 2, 3]));
    let error = planned(vec![behind, ahead, found(2, 2, ("m-", 2), &[2, 3, 4])]);
    assert!(error.contains("the replica of s1 on n1 has not applied a split or a merge yet"), "{error}");
}

#[test]
fn placement_must_have_a_survivor() {
    let mut surveys = surveys(vec![found(1, 1, ("-", 1), ALL)]);
    surveys
        .0
        .values_mut()
        .for_each(|survey| survey.replicas.retain(|found| found.shard.id != ShardId::PLACEMENT));
    assert!(shown(&surveys).contains("no replica of placement is left"));
}

#[test]
fn the_id_changes_with_the_data_that_continues_but_not_with_other_shards() {
    let id = |left: SurveyedReplica, right| Plan::of(&surveys(vec![left, right])).unwrap().id(&[member(3)]);
    let (left, right) = (found(1, 1, ("-m", 2), ALL), found(2, 2, ("m-", 2), &[2]));
    assert_eq!(id(left.clone(), right.clone()), id(left.clone(), longer(right.clone())));
    assert_ne!(id(left.clone(), right.clone()), id(longer(left), right));
}

#[test]
fn exactly_the_silent_members_must_be_named() {
    let mut surveys = surveys(Vec::new());
    let lost = |surveys: &Surveys, names: &str| {
        let lost = surveys.lost(&names.split(',').map(str::to_owned).collect::<Vec<_>>());
        lost.map_or_else(
            |error| error.to_string(),
            |lost| format!("{:?}", lost.iter().map(|it| it.id).collect::<Vec<_>>()),
        )
    };
    assert_eq!(lost(&surveys, "n5,n3,n4"), "[n3, n4, n5]");
    assert!(lost(&surveys, "n3,n4").contains("no answer from n5"));
    assert!(lost(&surveys, "n2,n3,n4,n5").contains("n2 answers"));
    assert!(lost(&surveys, "n3,n4,n5,n6").contains("no node is called \"n6\""));
    surveys.0.get_mut(&NodeId(2)).unwrap().answering.push(NodeId(4));
    let reached = surveys.check_silent().unwrap_err();
    assert!(reached.to_string().contains("n4 answers n2"), "{reached}");
}

#[test]
fn new_shards_have_a_higher_epoch_than_lost_ones_that_only_a_route_names() {
    let mut surveys = surveys(Vec::new());
    surveys.0.get_mut(&NodeId(2)).unwrap().highest_bounds = 1_000_003;
    let created = Plan::of(&surveys).unwrap().empty_shards(NodeId(1), &mut || 7);
    assert_eq!(created[0].shards[0].epoch.bounds, 2_000_003, "the lost shard has a higher epoch");
}
