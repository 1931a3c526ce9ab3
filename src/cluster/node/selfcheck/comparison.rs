//! Decides which replica of a shard has diverged, and when it may be removed. Pure: `driver.rs` asks the
//! replicas.
//!
//! If more than half of all voters agree, they are right, and a replica with another value at the same
//! position has diverged. Without such a majority it is unknown which replica is wrong, and none is
//! quarantined. An administrator is alerted, and the next comparison may decide it with the answer of another
//! replica. The leader continues to serve: it is no more suspect than the others, and a stopped shard repairs
//! nothing. Read replicas are compared with the voters, but decide nothing.
//!
//! A replica that cannot read its stored data is quarantined without a majority. But one other replica must
//! have read the same data or be healthy, since the last serving replica still has everything that it can
//! read. (If a replica cannot apply a write that the others apply, its state machine marks it at once, unless
//! it is the only voter.)

use std::collections::BTreeMap;

use quorate_base::types::ReplicaId;
use quorate_base::types::shard::HashAtPosition;

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ComparisonResult<T> {
    /// All answers are equal, or there are fewer than two.
    Equal,
    /// Some replicas differ from the majority.
    Diverged {
        /// The value of the majority.
        expected: T,
        /// The diverged replicas and their values.
        diverged: Vec<(ReplicaId, T)>,
    },
    /// The replicas differ, and there is no majority.
    Undecided(Vec<(ReplicaId, T)>),
}

/// Compares the values of some replicas of a shard with this number of voters.
pub fn compare<T: Copy + Ord>(values: &[(ReplicaId, T)], voters: usize) -> ComparisonResult<T> {
    let mut counts: BTreeMap<T, usize> = BTreeMap::new();
    for (id, what) in values {
        *counts.entry(*what).or_default() += usize::from(!id.is_read_replica());
    }
    if counts.len() < 2 {
        return ComparisonResult::Equal;
    }
    let majority = counts.iter().find(|(_, count)| **count * 2 > voters);
    let Some((expected, _)) = majority else {
        return ComparisonResult::Undecided(values.to_vec());
    };
    let diverged = values.iter().filter(|(_, what)| what != expected);
    ComparisonResult::Diverged { expected: *expected, diverged: diverged.copied().collect() }
}

/// What the replicas have read of the same data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadResults<T> {
    /// The values of the replicas that could read.
    pub values: Vec<(ReplicaId, T)>,
    /// The replicas that could not read, if a voter could.
    pub diverged: Vec<ReplicaId>,
    /// Whether no answering voter could read.
    pub is_lost: bool,
}

/// Separates the replicas that could read from those that could not (`None`).
pub fn read<T: Copy>(found: &[(ReplicaId, Option<T>)]) -> ReadResults<T> {
    let values: Vec<(ReplicaId, T)> =
        found.iter().filter_map(|(id, what)| what.map(|what| (*id, what))).collect();
    let unreadable = found.iter().filter(|(_, what)| what.is_none());
    let mut diverged: Vec<ReplicaId> = unreadable.map(|(id, _)| *id).collect();
    let has_reference = values.iter().any(|(id, _)| !id.is_read_replica());
    let is_lost = !has_reference && !diverged.is_empty();
    if is_lost {
        diverged.clear();
    }
    ReadResults { values, diverged, is_lost }
}

/// The replicas' hashes at the last position that most voters have. The term is compared too: replicas with
/// different entries at one index have diverged.
pub fn at_common_position(reports: &[(ReplicaId, Vec<HashAtPosition>)]) -> Vec<(ReplicaId, ComparedHash)> {
    let mut known: BTreeMap<u64, (usize, usize)> = BTreeMap::new();
    for (id, links) in reports {
        for link in links {
            let (voters, replicas) = known.entry(link.position.index).or_default();
            *voters += usize::from(!id.is_read_replica());
            *replicas += 1;
        }
    }
    let Some((index, _)) = known.into_iter().max_by_key(|(index, count)| (*count, *index)) else {
        return Vec::new();
    };
    let at_index = |links: &[HashAtPosition]| {
        let mut links = links.iter();
        links.find(|link| link.position.index == index).copied()
    };
    let values = reports.iter();
    values.filter_map(|(replica, links)| Some((*replica, ComparedHash::of(at_index(links)?)))).collect()
}

/// A replica's rolling hash at one position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct ComparedHash {
    pub index: u64,
    /// The term of the entry there.
    pub term: u64,
    /// The rolling hash up to that entry.
    pub rolling_hash: u64,
}

impl ComparedHash {
    fn of(link: HashAtPosition) -> ComparedHash {
        ComparedHash {
            index: link.position.index,
            term: link.position.term,
            rolling_hash: link.rolling_hash.0,
        }
    }
}

/// The state of a shard's other replicas, without read replicas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct OtherReplicas {
    /// The number of other replicas.
    pub all: usize,
    /// How many of them answer.
    pub answering: usize,
    /// The replicas that answer and serve.
    pub healthy: Vec<ReplicaId>,
    /// The replicas that answer and are quarantined.
    pub quarantined: Vec<ReplicaId>,
}

/// Why a quarantined replica cannot be removed from its group now; `None` if it can.
///
/// - More than half of the remaining replicas must answer, or the group could not make any further change.
///   Quarantined replicas count, since they vote.
/// - One of them must be healthy, to fill the new replica.
/// - The node must have free space for the new replica. Until then the old one votes and keeps its log.
/// - If only one healthy replica remains, quarantined replicas leave one after the other, the oldest first. A
///   replica that `has_waited` long enough leaves all the same, since the others may never be replaced.
pub fn removal_obstacle(
    leaving: ReplicaId,
    others: &OtherReplicas,
    has_waited: bool,
    has_disk_space: bool,
) -> Option<&'static str> {
    if !has_disk_space {
        return Some("its node has too little free disk space for the new replica");
    }
    if others.answering * 2 <= others.all {
        return Some("too few of the other replicas answer");
    }
    if others.healthy.is_empty() {
        return Some("no other replica that answers is healthy");
    }
    let is_preceded = others.quarantined.iter().any(|other| *other < leaving);
    let leaves_one = others.healthy.len() == 1 && (is_preceded || others.all == 1);
    (leaves_one && !has_waited)
        .then_some("only one other replica is healthy, and another quarantined one must be replaced first")
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::Position;
    use quorate_base::types::shard::RollingHash;

    #[test]
    fn read_replicas_are_compared_but_cannot_outvote_a_voter() {
        let reader = |number| ReplicaId::new(number, quorate_base::types::ReplicaKind::ReadReplica);
        let values = [(ReplicaId(1), 'a'), (reader(2), 'b'), (reader(3), 'b')];
        let diverged = values[1..].to_vec();
        assert_eq!(compare(&values, 1), ComparisonResult::Diverged { expected: 'a', diverged });
        assert_eq!(compare(&values, 3), ComparisonResult::Undecided(values.to_vec()));
    }

    /// Replica 1 has the first letter as its value, and so on; `-` does not answer.
    fn compared(text: &str) -> String {
        let values: Vec<(ReplicaId, char)> = (1..)
            .zip(text.chars())
            .filter(|(_, what)| *what != '-')
            .map(|(id, what)| (ReplicaId(id), what))
            .collect();
        match compare(&values, text.len()) {
            ComparisonResult::Equal => "equal".to_owned(),
            ComparisonResult::Undecided(_) => "undecided".to_owned(),
            ComparisonResult::Diverged { expected, diverged } => {
                let diverged: Vec<String> = diverged.iter().map(|(id, _)| id.to_string()).collect();
                format!("{expected}, not {}", diverged.join(" "))
            }
        }
    }

    /// Like `compared`; `!` cannot read.
    fn could_read(text: &str) -> String {
        let found: Vec<(ReplicaId, Option<char>)> = (1..)
            .zip(text.chars())
            .filter(|(_, what)| *what != '-')
            .map(|(id, what)| (ReplicaId(id), Some(what).filter(|what| *what != '!')))
            .collect();
        let ReadResults { values, diverged, is_lost } = read(&found);
        let values: String = values.iter().map(|(_, what)| what).collect();
        let diverged: String = diverged.iter().map(|id| format!(" {id}")).collect();
        let lost = if is_lost { " lost" } else { "" };
        format!("{values}{diverged}{lost}")
    }

    #[test]
    fn an_unreadable_replica_is_diverged_unless_none_can_read() {
        let table = [
            ("aaa", "aaa"),
            ("aa!", "aa r3"),
            ("a!!", "a r2 r3"),
            ("!a-", "a r1"),
            ("!--", " lost"),
            ("!!!", " lost"),
            ("---", ""),
        ];
        for (found, result) in table {
            assert_eq!(could_read(found), result, "{found}");
        }
    }

    #[test]
    fn only_more_than_half_of_all_replicas_are_a_majority() {
        let table = [
            ("aaa", "equal"),
            ("a--", "equal"),
            ("aa-", "equal"),
            ("aab", "a, not r3"),
            ("baa", "a, not r1"),
            ("ab-", "undecided"),
            ("ab", "undecided"),
            ("abc", "undecided"),
            ("aaab-", "a, not r4"),
            ("aabc-", "undecided"),
            ("aaabc", "a, not r4 r5"),
        ];
        for (values, result) in table {
            assert_eq!(compared(values), result, "{values}");
        }
    }

    fn links(indexes: &[u64]) -> Vec<HashAtPosition> {
        let link = |index: &u64| HashAtPosition {
            position: Position { term: 2, index: *index },
            rolling_hash: RollingHash(index * 10),
        };
        indexes.iter().map(link).collect()
    }

    #[test]
    fn the_last_position_that_most_replicas_have_is_compared() {
        let at = |reports: [&[u64]; 3]| {
            let reports: Vec<_> =
                (1..).zip(reports).map(|(id, indexes)| (ReplicaId(id), links(indexes))).collect();
            let values = at_common_position(&reports);
            (values.first().map_or(0, |(_, values)| values.index), values.len())
        };
        assert_eq!(at([&[256, 512, 600], &[256, 512, 590], &[256, 300]]), (256, 3));
        assert_eq!(at([&[256, 512, 600], &[256, 512, 600], &[512, 600]]), (600, 3));
        assert_eq!(at([&[7], &[8], &[]]), (8, 1));
        assert_eq!(at([&[], &[], &[]]), (0, 0));
    }

    /// One replica for each letter, from r1 on: `w` healthy, `q` quarantined, `-` silent, and `!` the one
    /// that is to leave.
    fn may_leave(replicas: &str, has_waited: bool) -> bool {
        let ids = |letter| {
            let ids = (1..).map(ReplicaId).zip(replicas.chars());
            let ids = ids.filter(|(_, found)| *found == letter);
            ids.map(|(id, _)| id).collect::<Vec<_>>()
        };
        let (healthy, quarantined) = (ids('w'), ids('q'));
        let others = OtherReplicas {
            all: replicas.len() - 1,
            answering: healthy.len() + quarantined.len(),
            healthy,
            quarantined,
        };
        removal_obstacle(ids('!')[0], &others, has_waited, true).is_none()
    }

    #[test]
    fn a_replica_is_removed_only_if_the_others_have_a_majority_and_a_healthy_replica() {
        for has_waited in [false, true] {
            let may_leave = |replicas| may_leave(replicas, has_waited);
            assert!(may_leave("!ww") && !may_leave("!w-"));
            assert!(may_leave("ww!w-") && !may_leave("ww!--"));
            assert!(!may_leave("!") && !may_leave("!qq"));
        }
    }

    #[test]
    fn two_quarantined_replicas_are_replaced_one_after_the_other() {
        assert!(may_leave("!qw", false) && !may_leave("q!w", false));
        // The first one has left, and its replacement is not here yet.
        assert!(!may_leave("!w", false) && may_leave("!ww", false));
        assert!(may_leave("q!w", true) && may_leave("!w", true));
        assert!(may_leave("q!www", false), "enough are healthy");
    }

    #[test]
    fn a_replica_stays_while_its_node_has_no_space_for_the_new_one() {
        let others = OtherReplicas {
            all: 2,
            answering: 2,
            healthy: vec![ReplicaId(2), ReplicaId(3)],
            quarantined: Vec::new(),
        };
        let why = |has_disk_space| removal_obstacle(ReplicaId(1), &others, false, has_disk_space);
        assert!(why(false).is_some_and(|why| why.contains("disk space")));
        assert_eq!(why(true), None);
    }
}
