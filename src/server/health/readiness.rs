//! Decides whether a node is ready: whether it can read every shard that has a majority. Pure. `startup.rs` has the
//! further conditions for the first time.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, Key, NodeId, ShardId};
use quorate_storage::machine::Membership;

/// How long a group may have no leader before the node is not ready. Longer than an election, and less than 3
/// s together with the election timeout.
const GRACE: Duration = Duration::from_millis(1_500);

/// What a replica on this node can do at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Availability {
    /// It receives messages from its leader, or leads and reaches a majority.
    Served,
    /// It is new and receives its state. Other replicas serve its keys.
    Filling,
    /// It has no leader, or cannot reach it.
    Unserved,
    /// It has failed permanently.
    Failed,
}

/// Why a replica on this node cannot serve reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// It has failed permanently. The node must be restarted.
    Failed,
    /// A majority of its nodes answers, but there is no leader.
    NoLeader,
    /// No majority of its nodes answers, so no node can read it.
    NoMajority,
    /// No majority of the newest voters answers. This replica has an older membership, which seems to have one.
    NoNewerMajority,
}

/// The result of the last check.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Report {
    /// The replicas on this node that cannot serve reads.
    pub faults: BTreeMap<GroupId, Fault>,
    /// Whether any shard can be read through this node.
    pub reads: bool,
    /// Whether users can be recognized, or need not be.
    pub users: bool,
}

impl Report {
    /// Whether the node is ready, unless it is starting or stopping.
    pub fn is_ready(&self) -> bool {
        let mut faults = self.faults.iter();
        self.reads && self.users && !faults.any(|(group, fault)| prevents_readiness(*group, *fault))
    }
}

/// Whether the fault makes the node not ready.
pub fn prevents_readiness(group: GroupId, fault: Fault) -> bool {
    match fault {
        Fault::Failed => true,
        Fault::NoLeader => group != GroupId::Placement,
        Fault::NoMajority | Fault::NoNewerMajority => false,
    }
}

/// Shards that have lost their majority, by the start of their range.
pub type LostShards = BTreeMap<Key, ShardDescriptor>;

/// The shard with this key, if it has lost its majority.
pub fn lost_shard<'a>(lost: &'a LostShards, key: &[u8]) -> Option<&'a ShardDescriptor> {
    let (_, shard) = lost.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
    shard.range.contains(key).then_some(shard)
}

/// What a node can do apart from its own replicas.
#[derive(Debug, Clone, Copy)]
pub struct Abilities {
    /// It can read shards without a replica here.
    pub reads_elsewhere: bool,
    pub knows_users: bool,
}

/// Tracks since when groups have been unavailable.
#[derive(Debug, Default)]
pub struct AvailabilityTracker {
    served: BTreeMap<GroupId, Duration>,
    /// The groups that the last check has found unavailable for too long.
    late: BTreeSet<GroupId>,
    /// Since when shards have had no majority.
    without_majority: BTreeMap<ShardId, (Duration, ShardDescriptor)>,
    /// Since when groups have had no leader.
    without_leader: BTreeMap<GroupId, Duration>,
    was_ready: bool,
}

impl AvailabilityTracker {
    /// Records the availability of the replicas at the time `now`. Returns those that have been unavailable
    /// for too long.
    pub fn update(
        &mut self,
        now: Duration,
        availabilities: &BTreeMap<GroupId, Availability>,
    ) -> BTreeMap<GroupId, Availability> {
        self.served.retain(|group, _| availabilities.contains_key(group));
        let mut unserved = BTreeMap::new();
        for (&group, &availability) in availabilities {
            // A replica that appears on a ready node comes from a split or a move, and will have a leader
            // soon.
            let is_new = !self.served.contains_key(&group) && !self.late.contains(&group);
            if availability == Availability::Served || (self.was_ready && is_new) {
                self.served.insert(group, now);
            }
            let served = self.served.get(&group);
            let is_late = served.is_none_or(|served| now.saturating_sub(*served) >= GRACE);
            if availability == Availability::Failed || (availability != Availability::Served && is_late) {
                unserved.insert(group, availability);
            }
        }
        self.late = unserved.keys().copied().collect();
        unserved
    }

    /// Evaluates the result of [`AvailabilityTracker::update`]. `why_unserved` returns why a group has no leader.
    pub fn evaluate(
        &mut self,
        availabilities: &BTreeMap<GroupId, Availability>,
        unserved: &BTreeMap<GroupId, Availability>,
        why_unserved: impl Fn(GroupId) -> Fault,
        abilities: Abilities,
    ) -> Report {
        let fault = |group: GroupId, availability: Availability| match availability {
            Availability::Served | Availability::Filling => None,
            Availability::Failed => Some(Fault::Failed),
            Availability::Unserved => Some(why_unserved(group)),
        };
        let faults =
            unserved.iter().filter_map(|(&group, &availability)| Some((group, fault(group, availability)?)));
        let reads = abilities.reads_elsewhere || reads_here(availabilities, unserved);
        let report = Report { faults: faults.collect(), reads, users: abilities.knows_users };
        self.was_ready = report.is_ready();
        report
    }

    /// Records the groups without a leader in the report of the time `now`. Returns their number, and the longest time for
    /// which one of them has had none.
    pub fn without_leader(&mut self, now: Duration, report: &Report) -> (usize, Duration) {
        let groups = report.faults.iter().filter(|(_, fault)| **fault != Fault::Failed);
        let since = |group| self.served.get(group).or(self.without_leader.get(group)).copied().unwrap_or(now);
        self.without_leader = groups.map(|(group, _)| (*group, since(group))).collect();
        let earliest = self.without_leader.values().min();
        (self.without_leader.len(), earliest.map_or(Duration::ZERO, |since| now.saturating_sub(*since)))
    }

    /// Records the shards without a majority at the time `now`. Returns those that have had none for longer than an
    /// election takes: nodes that are restarted together get this time too.
    pub fn lost(&mut self, now: Duration, without_majority: Vec<ShardDescriptor>) -> LostShards {
        let mut before = std::mem::take(&mut self.without_majority);
        for shard in without_majority {
            let served = self.served.get(&shard.id.group()).copied();
            let since = before.remove(&shard.id).map_or(served.unwrap_or(now), |(since, _)| since);
            self.without_majority.insert(shard.id, (since, shard));
        }
        let lost = self.without_majority.values().filter(|(since, _)| now.saturating_sub(*since) >= GRACE);
        lost.map(|(_, shard)| (shard.range.start.clone(), shard.clone())).collect()
    }

    /// The last shards given to [`AvailabilityTracker::lost`].
    pub fn without_majority(&self) -> impl Iterator<Item = &ShardDescriptor> {
        self.without_majority.values().map(|(_, shard)| shard)
    }
}

/// Whether any shard can be read through its replica on this node.
pub fn reads_here(
    availabilities: &BTreeMap<GroupId, Availability>,
    unserved: &BTreeMap<GroupId, Availability>,
) -> bool {
    let mut groups = availabilities.keys();
    groups.any(|group| *group != GroupId::Placement && !unserved.contains_key(group))
}

/// Whether a majority of the voters is on answering nodes. During a membership change, this must hold for
/// both sets of voters.
pub fn has_majority(membership: &Membership, answering: &BTreeSet<NodeId>) -> bool {
    !membership.voters.is_empty()
        && membership.voters.iter().all(|voters| {
            let nodes = voters.iter().filter_map(|voter| membership.nodes.get(voter));
            nodes.filter(|node| answering.contains(node)).count() * 2 > voters.len()
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::KeyRange;
    use quorate_base::types::shard::Epoch;

    /// One letter for each shard from s1 on: served, unserved, filling, failed (`x`). After a space:
    /// placement.
    fn availabilities(letters: &str) -> BTreeMap<GroupId, Availability> {
        let (shards, placement) = letters.split_once(' ').unwrap_or((letters, ""));
        let availability = |letter| match letter {
            's' => Availability::Served,
            'u' => Availability::Unserved,
            'f' => Availability::Filling,
            'x' => Availability::Failed,
            other => panic!("{other}"),
        };
        let shards =
            shards.chars().zip(1..).map(|(letter, id)| (GroupId::Shard(ShardId(id)), availability(letter)));
        let placement = placement.chars().map(|letter| (GroupId::Placement, availability(letter)));
        shards.chain(placement).collect()
    }

    fn ready_after(tracker: &mut AvailabilityTracker, ms: u64, letters: &str, majority: bool) -> bool {
        let availabilities = availabilities(letters);
        let unserved = tracker.update(Duration::from_millis(ms), &availabilities);
        let report = tracker.evaluate(
            &availabilities,
            &unserved,
            |_| if majority { Fault::NoLeader } else { Fault::NoMajority },
            Abilities { reads_elsewhere: false, knows_users: true },
        );
        report.is_ready()
    }

    #[test]
    fn a_node_is_ready_when_it_reads_every_shard_that_has_a_majority() {
        for (letters, with_majority, without) in [
            ("s s", true, true),
            ("s u", true, true),
            ("u s", false, false),
            ("su s", false, true),
            ("sf s", true, true),
            ("sx s", false, false),
            ("s x", false, false),
            ("f s", false, false),
            ("", false, false),
        ] {
            let ready = |majority| ready_after(&mut AvailabilityTracker::default(), 0, letters, majority);
            assert_eq!(ready(true), with_majority, "{letters}, with a majority");
            assert_eq!(ready(false), without, "{letters}, without a majority");
        }
    }

    #[test]
    fn a_node_stays_ready_during_an_election_but_not_longer() {
        let mut tracker = AvailabilityTracker::default();
        assert!(!ready_after(&mut tracker, 0, "u", true), "the node has just started");
        assert!(ready_after(&mut tracker, 100, "s", true));
        assert!(ready_after(&mut tracker, 1_500, "u", true), "an election");
        assert!(ready_after(&mut tracker, 1_599, "us", true), "a split");
        assert!(!ready_after(&mut tracker, 1_600, "us", true));
        assert!(ready_after(&mut tracker, 1_700, "ss", true));
        assert!(ready_after(&mut tracker, 3_199, "uu", false));
        assert!(!ready_after(&mut tracker, 3_200, "uu", false));
        assert!(!ready_after(&mut tracker, 3_300, "uux", false));
    }

    #[test]
    fn a_new_shard_has_time_for_an_election() {
        let mut tracker = AvailabilityTracker::default();
        assert!(ready_after(&mut tracker, 0, "s", true));
        assert!(ready_after(&mut tracker, 1_000, "su", true));
        assert!(!ready_after(&mut tracker, 2_500, "su", true));
    }

    #[test]
    fn a_shard_without_a_leader_since_the_start_is_not_new() {
        let mut tracker = AvailabilityTracker::default();
        assert!(ready_after(&mut tracker, 0, "su", false));
        assert_eq!(tracker.update(Duration::from_millis(200), &availabilities("su")).len(), 1);
    }

    #[test]
    fn the_time_without_a_leader_counts_for_each_group_from_its_last_leader() {
        let mut tracker = AvailabilityTracker::default();
        let mut at = |seconds, letters| {
            let (now, availabilities) = (Duration::from_secs(seconds), availabilities(letters));
            let unserved = tracker.update(now, &availabilities);
            let report = tracker.evaluate(
                &availabilities,
                &unserved,
                |_| Fault::NoLeader,
                Abilities { reads_elsewhere: false, knows_users: true },
            );
            let (count, longest) = tracker.without_leader(now, &report);
            (count, longest.as_secs())
        };
        assert_eq!(at(1, "us"), (1, 0));
        assert_eq!(at(4, "us"), (1, 3));
        assert_eq!(at(6, "su"), (1, 2));
        assert_eq!(at(7, "ss"), (0, 0));
    }

    /// The keys from `a` to `c` whose shard is lost at this time. The shards are `a` to before `b` and `b` to before `c`.
    fn lost_at(tracker: &mut AvailabilityTracker, ms: u64, without_majority: &[u64]) -> String {
        let shards = without_majority.iter().map(|id| {
            let bound = |letter: u64| Key::from(vec![b'a' + letter as u8]);
            let range = KeyRange { start: bound(id - 1), end: Some(bound(*id)) };
            let epoch = Epoch { conf: 1, bounds: 1 };
            ShardDescriptor { id: ShardId(*id), range, epoch, replicas: Vec::new() }
        });
        let lost = tracker.lost(Duration::from_millis(ms), shards.collect());
        ["a", "az", "b", "c"].into_iter().filter(|key| lost_shard(&lost, key.as_bytes()).is_some()).collect()
    }

    #[test]
    fn a_shard_is_lost_when_it_has_had_no_majority_for_longer_than_an_election() {
        let mut tracker = AvailabilityTracker::default();
        assert_eq!(lost_at(&mut tracker, 0, &[1]), "");
        assert_eq!(lost_at(&mut tracker, 1_499, &[1, 2]), "");
        assert_eq!(lost_at(&mut tracker, 1_500, &[1, 2]), "aaz");
        assert_eq!(lost_at(&mut tracker, 3_000, &[2]), "b");
        assert_eq!(lost_at(&mut tracker, 3_100, &[1, 2]), "b", "the first one had a majority again");
        // A local replica shows since when its shard has not been served.
        let mut tracker = AvailabilityTracker::default();
        tracker.update(Duration::from_millis(500), &availabilities("s"));
        assert_eq!(lost_at(&mut tracker, 2_000, &[1]), "aaz");
    }
}
