//! Regression tests for known bugs of openraft.
//!
//! Each test reproduces the conditions of a published openraft issue, whether or not the issue is fixed. It
//! uses real replicas with our log, state machine and transport, connected by a simulated network, and stubs
//! that answer as the test determines. Most tests run in virtual time with a fixed seed and are repeatable.
//! The assertions are about Quorate, so they must hold with every version of openraft and with other
//! settings.

#![allow(clippy::unwrap_used)]
#![allow(unreachable_pub)]

mod elections;
mod stubs;
mod test_group;
use crate::support;
mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use network::Network;
use quorate::env::files::{DiskFiles, Files};
use quorate::env::rng::Seeded;
use quorate::error::{Error, Result};
use quorate::raft::{Leadership, LogShare, Options};
use quorate::testkit::disk::CrashDisk;
use quorate::types::log::{RaftRole, Vote};
use quorate::types::node::Identity;
use quorate::types::request::{ReadKind, Write};
use quorate::types::{KeyRange, NodeId, ReplicaId, Timestamp};
use quorate::wire::channel::GrpcChannel;
use quorate::wire::identity::IdentityCell;
use quorate::wire::request::{Channel, Confirmation, Route, VoteRequest};
use stubs::{StubReplica, VoteAnswer};
use test_group::{
    EVENT_MAX, FIRST_POSITION, Storage, TestGroup, TestReplica, empty_snapshot, eventually, from_the_future,
    in_virtual_time, of_node, panics_here, panics_of, version_in, versions_in,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep, timeout};

/// Longer than it takes to elect a new leader and to acknowledge a write.
const ELECTION_MAX: Duration = Duration::from_secs(2);
/// Enough time for all messages to arrive, but shorter than a heartbeat interval.
const SETTLED: Duration = Duration::from_millis(20);

/// A real leader with stubs as its followers, whose acknowledgements the test controls.
struct LeaderWithStubs {
    leader: TestReplica,
    stubs: Vec<StubReplica>,
    timestamps: test_group::Timestamps,
    waiting: Vec<BoxFuture<'static, Result<Bytes>>>,
    last: u64,
}

impl LeaderWithStubs {
    /// A group with `voters` voters. All of them have the first entry.
    async fn of(voters: u64, network: &Arc<Network>) -> LeaderWithStubs {
        let nodes: Vec<u64> = (1..=voters).collect();
        let put = |node: &u64| StubReplica::put(network, *node, VoteAnswer::Grants);
        let stubs: Vec<StubReplica> = nodes[1..].iter().map(put).collect();
        let leader = TestReplica::open(1, &nodes, &Storage::memory(), network).await;
        let first = FIRST_POSITION.index + 1;
        stubs.iter().for_each(|stub| stub.take(first));
        eventually("a leader", async || leads(&leader)).await;
        let mut leader_with_stubs = LeaderWithStubs {
            leader,
            stubs,
            timestamps: test_group::Timestamps::default(),
            waiting: Vec::new(),
            last: first,
        };
        leader_with_stubs.settle().await;
        leader_with_stubs
    }

    /// Proposes `count` writes, each in its own entry.
    async fn propose(&mut self, count: u64) {
        for _ in 0..count {
            let term = self.leader.leads().unwrap();
            let write = self.timestamps.write("key", self.last, 0);
            let entry = self.timestamps.entry(&[write], Default::default());
            let answer = self.leader.group.propose(term, entry).await.unwrap();
            self.waiting.push(answer);
            self.last += 1;
            self.sent().await;
        }
    }

    /// Waits until every stub was sent all entries, so that later entries are sent separately.
    async fn sent(&self) {
        let last = self.last;
        eventually("entries sent to all", async || {
            let sent: Vec<u64> = self.stubs.iter().map(StubReplica::sent).collect();
            let all = sent.iter().all(|sent| *sent == last);
            all.then_some(()).ok_or(format!("{sent:?} of {last}"))
        })
        .await;
    }

    /// The last entry that a majority has. The leader has all entries.
    fn held_by_majority(&self) -> u64 {
        let mut held: Vec<u64> = self.stubs.iter().map(StubReplica::has).collect();
        held.push(self.last);
        held.sort_unstable();
        held[(held.len() - 1) / 2]
    }

    /// Waits until all messages have arrived. Then checks that exactly the entries of a majority are applied,
    /// and that no stub received a higher commit index.
    async fn settle(&mut self) {
        sleep(SETTLED).await;
        let held = self.held_by_majority();
        let of: Vec<u64> = self.stubs.iter().map(StubReplica::has).collect();
        assert_eq!(self.leader.applied(), held, "of {} and {of:?}", self.last);
        for stub in &self.stubs {
            assert!(stub.committed() <= held, "{} of {of:?}", stub.committed());
        }
    }
}

fn leads(test_replica: &TestReplica) -> std::result::Result<u64, String> {
    let view = || format!("{:?}", test_replica.group.view());
    test_replica.leads().ok_or_else(view)
}

/// openraft #1802: when a voter that was already ahead of the commit index advanced further, openraft counted
/// acknowledgements in the wrong order and committed an entry that no majority had.
#[test]
fn an_entry_is_committed_exactly_when_a_majority_has_it() {
    in_virtual_time(1802, async {
        let network = Arc::default();
        let mut leader_with_stubs = LeaderWithStubs::of(7, &network).await;
        leader_with_stubs.propose(12).await;
        // The order from the issue, with one more voter, the leader.
        for (stub, has) in [(0, 5), (1, 3), (2, 4), (2, 10), (3, 6)] {
            leader_with_stubs.stubs[stub].take(2 + has);
            leader_with_stubs.settle().await;
        }
        let mut randomness = Seeded::new(1802);
        for _ in 0..150 {
            if randomness.below(3) == 0 {
                leader_with_stubs.propose(1 + randomness.below(2)).await;
            }
            let stub = randomness.below(leader_with_stubs.stubs.len() as u64) as usize;
            let stub = &leader_with_stubs.stubs[stub];
            stub.take((stub.has() + 1 + randomness.below(6)).min(leader_with_stubs.last));
            leader_with_stubs.settle().await;
        }
        assert!(leader_with_stubs.leader.applied() > 50, "too little was committed");
        leader_with_stubs.leader.check();
        network.clear();
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// openraft #1220: a voter with a longer log rejected a candidate, but returned the candidate's vote as the
/// newest it had seen. The candidate counted this as a granted vote.
#[test]
fn a_candidate_needs_granted_votes_to_become_leader() {
    in_virtual_time(1220, async {
        let network = Arc::default();
        let stubs = [2, 3].map(|node| StubReplica::put(&network, node, VoteAnswer::Rejects));
        let test_replica = TestReplica::open(1, &[1, 2, 3], &Storage::memory(), &network).await;
        let until = Instant::now() + Duration::from_secs(10);
        while Instant::now() < until {
            assert_eq!(test_replica.leads(), None, "became leader without granted votes");
            sleep(Duration::from_millis(1)).await;
        }
        let asked = stubs.each_ref().map(StubReplica::votes_asked);
        assert!(asked.iter().all(|asked| *asked > 3), "{asked:?} asked");
        // With granted votes, the candidate does become leader.
        for stub in &stubs {
            stub.set_vote_answer(VoteAnswer::Grants);
            stub.take(u64::MAX);
        }
        eventually("a leader", async || leads(&test_replica)).await;
        network.clear();
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// The reverse of openraft #1220: a voter must reject every candidate whose log lacks acknowledged entries,
/// however often it receives the request, and also if the candidate's vote is the newest it has seen.
#[test]
fn voters_reject_candidates_without_all_acknowledged_entries() {
    in_virtual_time(12_200, async {
        let mut test_group = TestGroup::of(3).await;
        test_group.make_lead(1).await;
        test_group.put(&[1], "early", 1, 0).await;
        test_group.agree(&[1, 2, 3]).await;
        test_group.network.disconnect(&[3], &[1, 2]);
        let stale = test_group.test_replica(3).group.machine_applied().position;
        for number in 2..22 {
            test_group.put(&[1], "late", number, 0).await;
        }
        let voter = &test_group.test_replica(2).group;
        let term = voter.view().term;
        for (further, repeats) in [(1, 3), (5, 2)] {
            for repeat in 0..repeats {
                for leadership_transfer in [false, true] {
                    let request = VoteRequest {
                        vote: Vote { term: term + further, replica: ReplicaId(3), committed: false },
                        last: stale,
                        leadership_transfer,
                        pre_vote: false,
                    };
                    let answer = voter.vote(request).await.unwrap();
                    assert!(!answer.granted, "{request:?}, repeat {repeat}: {answer:?}");
                }
            }
        }
        // Node 3, which lacks the entries, starts elections repeatedly. Only node 2 can win.
        test_group.network.heal();
        test_group.network.disconnect(&[1], &[2, 3]);
        for _ in 0..20 {
            test_group.test_replica(3).group.elect().await.unwrap();
            sleep(Duration::from_millis(37)).await;
            assert_eq!(test_group.test_replica(3).leads(), None, "it leads without what was answered");
        }
        test_group.put(&[2, 3], "later", 22, 0).await;
        test_group.network.heal();
        test_group.agree(&[1, 2, 3]).await;
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// openraft #2080: among five voters, three can reach each other. The leader reaches only one of these three,
/// and its heartbeats to that node prevented the election of a new leader. The three must elect a leader, and
/// the old one must acknowledge nothing meanwhile.
#[test]
fn a_leader_without_a_majority_does_not_prevent_an_election() {
    in_virtual_time(2080, async {
        let mut test_group = TestGroup::of(5).await;
        test_group.make_lead(1).await;
        test_group.put(&[1], "before", 1, 0).await;
        test_group.agree(&[1, 2, 3, 4, 5]).await;
        let (bridge, a, b) = (2, 3, 4);
        let links = [(1, bridge), (bridge, a), (bridge, b), (a, b)];
        test_group.network.connect_only(&[1, 2, 3, 4, 5], &links);
        let cut = Instant::now();
        let write = test_group.timestamps.write("lost or not", 2, 0);
        let pending = test_group.propose(1, &write).await.unwrap();
        test_group.put(&[bridge, a, b], "meanwhile", 3, 0).await;
        println!("a majority goes on {:?} after the cut", cut.elapsed());
        test_group.network.heal();
        let answer = timeout(EVENT_MAX, pending).await;
        let answer = answer.expect("what was proposed is answered after healing");
        assert!(
            answer.is_ok() || matches!(answer, Err(Error::Unknown { .. })),
            "it may have happened: {answer:?}"
        );
        test_group.agree(&[1, 2, 3, 4, 5]).await;
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// openraft #1808: a leader was disconnected with an uncommitted membership change in its log. A snapshot
/// later replaced its log, but it kept the uncommitted members, among which it could be a majority alone.
/// After the snapshot, and after a restart, the members must be those of the snapshot.
#[test]
fn a_snapshot_replaces_uncommitted_members() {
    in_virtual_time(1808, async {
        let mut test_group = TestGroup::with_voters(&[1, 2, 3], 4).await;
        test_group.make_lead(1).await;
        test_group.put(&[1], "before", 1, 0).await;
        test_group.agree(&[1, 2, 3]).await;
        test_group.network.disconnect(&[1], &[2, 3, 4]);
        // Write some entries first, so that the change has a higher index than the change made by the other
        // nodes.
        for number in 0..8 {
            let write = test_group.timestamps.write("never", number, 0);
            drop(test_group.propose(1, &write).await.unwrap());
        }
        let lone = test_group.test_replica(1).group.clone();
        let seen = lone.observed_membership().unwrap();
        let alone = BTreeSet::from([ReplicaId(1)]);
        let changed = tokio::spawn({
            let lone = lone.clone();
            async move { lone.set_voters(&seen, alone).await }
        });
        eventually("the change in its log", async || {
            lone.is_joint().then_some(()).ok_or("not joint".to_owned())
        })
        .await;
        let stale = lone.view().last_index;

        let leader = test_group.leader_of(&[2, 3]).await;
        eventually("a further member", async || {
            let leader = &test_group.test_replica(leader).group;
            let seen = leader.observed_membership().map_err(|error| error.to_string())?;
            let added = leader.add_learner(&seen, of_node(4)).await;
            added.map_err(|error| error.to_string())
        })
        .await;
        while test_group.test_replica(leader).group.view().last_index < stale + 10 {
            test_group.put(&[2, 3], "after", stale, 0).await;
        }
        test_group.agree(&[2, 3, 4]).await;
        test_group.purge(&[2, 3]).await;
        test_group.network.heal();
        test_group.agree(&[1, 2, 3, 4]).await;
        assert_eq!(test_group.test_replica(1).installed(), 1, "it was to get a snapshot");
        let outcome = timeout(EVENT_MAX, changed).await.expect("the change ends");
        assert!(outcome.unwrap().is_err(), "a change that no majority has made");

        let members = test_group.test_replica(2).group.membership();
        assert_eq!(members.voters, [BTreeSet::from([1, 2, 3].map(ReplicaId))]);
        assert_eq!(test_group.test_replica(1).group.membership(), members);
        test_group.reopen(1).await;
        eventually("the members after a restart", async || {
            let found = test_group.test_replica(1).group.membership();
            (found == members).then_some(()).ok_or(format!("{found:?}"))
        })
        .await;
        // Alone, the node must not be a majority.
        test_group.network.disconnect(&[1], &[2, 3, 4]);
        for _ in 0..20 {
            test_group.test_replica(1).group.elect().await.unwrap();
            sleep(Duration::from_millis(100)).await;
            assert_eq!(test_group.test_replica(1).leads(), None, "it leads alone");
        }
        test_group.network.heal();
        test_group.make_lead(1).await;
        test_group.put(&[1], "as leader", 3, 0).await;
        test_group.agree(&[1, 2, 3, 4]).await;
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// openraft #1747: a leader received a request to transfer leadership to a replica that never took over. It
/// rejected all writes for hours, while its answers to reads kept the other nodes from electing a new leader.
/// With its lease it could even return stale data. Writes must continue soon, although clients read through
/// this leader all the time, and no read may miss an acknowledged write.
#[test]
fn a_failed_leadership_transfer_ends_and_causes_no_stale_reads() {
    for (seed, ways) in [(17_470, 2), (17_471, 1)] {
        in_virtual_time(seed, async {
            let mut test_group = TestGroup::of(3).await;
            test_group.make_lead(1).await;
            test_group.put(&[1], "key", 1, 0).await;
            test_group.agree(&[1, 2, 3]).await;
            // First node 2 does not receive the request to take over. Then it does, but its messages are
            // lost.
            test_group.network.interrupt_after_transfer_was_accepted(&[2], &[1, 3]);
            if ways == 2 {
                test_group.network.interrupt_after_transfer_was_accepted(&[1, 3], &[2]);
            }
            let answered = Arc::new(AtomicU64::new(1));
            let reads = Arc::new(AtomicU64::new(0));
            let readers: Vec<_> = [1, 3]
                .map(|node| {
                    let (test_replica, answered, reads) =
                        (test_group.test_replica(node).reach(), Arc::clone(&answered), Arc::clone(&reads));
                    tokio::spawn(async move {
                        loop {
                            let known = answered.load(Ordering::SeqCst);
                            let read = timeout(Duration::from_secs(1), test_replica.read("key")).await;
                            if let Ok(Ok(found)) = read {
                                let found = found.expect("the key is never deleted");
                                assert!(found >= known, "{found} was read, {known} was answered");
                                reads.fetch_add(1, Ordering::SeqCst);
                            }
                            sleep(Duration::from_millis(10)).await;
                        }
                    })
                })
                .into();
            let asked = test_group.test_replica(1).group.transfer_leader(Some(NodeId(2))).await;
            asked.unwrap();
            let began = Instant::now();
            for number in 2..50 {
                test_group.put(&[1, 3], "key", number, 0).await;
                answered.store(number, Ordering::SeqCst);
                if number == 2 {
                    println!("writes go on {:?} after the handover", began.elapsed());
                }
            }
            test_group.network.heal();
            test_group.agree(&[1, 2, 3]).await;
            for reader in readers {
                assert!(!reader.is_finished(), "{:?}", reader.await);
                reader.abort();
            }
            let reads = reads.load(Ordering::SeqCst);
            assert!(reads > 50, "{reads} reads are too few to mean something");
        });
    }
    assert_eq!(panics_here(), [""; 0]);
}

/// openraft assigns an acknowledgement to the last request whose entries it covers. So an answer that was
/// sent before a read began could be taken for the answer to an empty append sent after it. A read must be
/// confirmed by answers to its own messages.
#[test]
fn an_answer_sent_before_a_read_does_not_confirm_it() {
    in_virtual_time(4_500, async {
        let mut test_group = TestGroup::of(3).await;
        test_group.make_lead(1).await;
        test_group.put(&[1], "key", 1, 0).await;
        test_group.agree(&[1, 2, 3]).await;
        // Answers reach the leader with a long delay.
        test_group.network.add_latency(&[2, 3], &[1], 2 * ELECTION_MAX);
        // When the first entry is committed, the leader sends the new commit index to all, with the position
        // of the last entry.
        for number in 0..20 {
            let write = test_group.timestamps.write("under way", number, 0);
            drop(test_group.propose(1, &write).await.unwrap());
            sleep(Duration::from_millis(2)).await;
        }
        // From now on no message of the leader arrives.
        test_group.network.add_latency(&[1], &[2, 3], STOPPED_AFTER);
        let cut = Instant::now();
        test_group.put(&[2, 3], "key", 2, 0).await;
        println!("the others go on {:?} after the cut", cut.elapsed());
        let mut reads = Vec::new();
        while cut.elapsed() < 3 * ELECTION_MAX {
            let former = test_group.test_replica(1).reach();
            assert!(former.group.view().role == RaftRole::Leader || cut.elapsed() > 2 * ELECTION_MAX);
            reads.push(tokio::spawn(async move { former.read("key").await }));
            sleep(Duration::from_millis(5)).await;
        }
        for read in reads {
            let read = read.await.unwrap();
            let is_stale = matches!(read, Ok(found) if found != Some(2));
            assert!(!is_stale, "{read:?} was read");
        }
        // Drop the messages that are still delayed.
        test_group.network.disconnect(&[1], &[2, 3]);
        sleep(SETTLED).await;
        test_group.network.heal();
        test_group.agree(&[1, 2, 3]).await;
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// Acknowledgements of appends, which arrive all the time, must not confirm a read. Only answers of a
/// majority to the read's own messages do.
#[test]
fn a_read_is_confirmed_only_by_answers_to_its_own_messages() {
    in_virtual_time(6_400, async {
        let network = Arc::default();
        let leader_with_stubs = LeaderWithStubs::of(5, &network).await;
        let term = leader_with_stubs.leader.leads().unwrap();
        let check = async |said: [Option<u64>; 4], expected: &str| {
            let stubs = leader_with_stubs.stubs.iter().zip(said);
            stubs.for_each(|(stub, term)| stub.set_term(term));
            let found = match leader_with_stubs.leader.group.read_position().await {
                Ok(position) => format!("from {}", position.index),
                Err(Error::NotLeader { .. }) => "does not lead".to_owned(),
                Err(error) => error.to_string(),
            };
            assert!(found.contains(expected), "{said:?}: {found}");
        };
        let (same, earlier, later) = (Some(term), Some(term - 1), Some(term + 1));
        let whole = format!("from {}", leader_with_stubs.last);
        check([None, None, None, None], "cannot reach a majority").await;
        check([same, None, None, None], "cannot reach a majority").await;
        check([same, None, same, None], &whole).await;
        check([None, earlier, Some(0), None], &whole).await;
        check([None, None, None, later], "does not lead").await;
        check([same, later, same, same], "does not lead").await;
        // The question of a follower counts as its answer.
        let ask = async |replica, term| {
            let follower = Confirmation { replica: ReplicaId(replica), term };
            leader_with_stubs.leader.group.read_position_for(Some(follower)).await
        };
        let stubs = &leader_with_stubs.stubs;
        stubs.iter().for_each(|stub| stub.set_term(None));
        let unreachable = ask(2, term).await.unwrap_err().to_string();
        assert!(unreachable.contains("cannot reach a majority"), "{unreachable}");
        stubs[3].set_term(Some(term));
        assert_eq!(ask(2, term).await.unwrap().index, leader_with_stubs.last);
        assert!(ask(99, term).await.is_err(), "it is not a voter");
        assert!(matches!(ask(2, term + 1).await, Err(Error::NotLeader { .. })));
        network.clear();
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// Followers may commit, apply and return an entry that the leader has not synced yet because its disk is
/// slow. After a client has read the entry from a follower, it must also see it through the leader.
#[test]
fn data_read_from_a_follower_is_also_visible_through_the_leader() {
    in_virtual_time(9_239, async {
        let (network, nodes) = (Arc::default(), [1, 2, 3]);
        let disk = Arc::new(CrashDisk::new());
        let slow = Storage { files: Arc::clone(&disk) as Arc<dyn Files>, ..Storage::memory() };
        let leader = TestReplica::open(1, &nodes, &slow, &network).await;
        let follower = TestReplica::open(2, &nodes, &Storage::memory(), &network).await;
        let _third = TestReplica::open(3, &nodes, &Storage::memory(), &network).await;
        let term = eventually("a leader", async || {
            leader.group.elect().await.map_err(|error| error.to_string())?;
            sleep(SETTLED).await;
            leads(&leader)
        })
        .await;
        let first = eventually("a first position", async || {
            let position = leader.group.read_position().await;
            position.map_err(|error| error.to_string())
        })
        .await;
        for test_replica in [&leader, &follower] {
            test_replica.group.wait_applied(first).await.unwrap();
        }
        disk.set_busy_ms(5_000);
        let timestamps = test_group::Timestamps::default();
        let entry = timestamps.entry(&[timestamps.write("key", 1, 0)], Default::default());
        let answer = leader.group.propose(term, entry).await.unwrap();
        let shown = eventually("the entry at a follower", async || {
            let applied = follower.applied();
            let is_new = applied > first.index;
            is_new.then_some(applied).ok_or("not yet".to_owned())
        })
        .await;
        assert!(leader.applied() < shown, "its disk is too quick");
        let position = leader.group.read_position().await.unwrap();
        assert!(position.index >= shown, "{position} is read, {shown} was shown");
        answer.await.unwrap();
        network.clear();
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// A leader that was removed from its group leads until its successor takes over. It must change no members meanwhile.
#[test]
fn a_removed_leader_changes_no_members() {
    in_virtual_time(4_000, async {
        let mut test_group = TestGroup::with_voters(&[1, 2, 3], 4).await;
        test_group.make_lead(1).await;
        test_group.put(&[1], "key", 1, 0).await;
        let leader = test_group.test_replica(1).group.clone();
        let seen = leader.observed_membership().unwrap();
        let others = BTreeSet::from([2, 3].map(ReplicaId));
        leader.set_voters(&seen, others).await.unwrap();
        assert_eq!(leader.view().role, RaftRole::Leader, "the removed leader no longer leads");
        assert!(matches!(leader.observed_membership(), Err(Error::NotLeader { .. })));
        let late = leader.add_learner(&seen, of_node(4)).await;
        assert!(late.is_err(), "a removed leader accepted a membership change");
        test_group.put(&[2, 3], "key", 2, 0).await;
        test_group.agree(&[2, 3]).await;
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// openraft #1706: while a follower received a snapshot, the leader removed the log entries after it. The
/// follower then needed another snapshot, and never caught up under constant writes. One snapshot must be
/// enough.
#[test]
fn a_slow_follower_needs_only_one_snapshot() {
    in_virtual_time(1706, async {
        let mut test_group = TestGroup::of(3).await;
        test_group.make_lead(1).await;
        test_group.put(&[1], "before", 1, 0).await;
        test_group.agree(&[1, 2, 3]).await;
        test_group.network.disconnect(&[3], &[1, 2]);
        for number in 0..40 {
            let key = format!("long/{number:02}");
            test_group.put(&[1, 2], &key, number, 60_000).await;
        }
        test_group.purge(&[1, 2]).await;
        test_group.network.slow_snapshots(Duration::from_millis(400));
        test_group.network.heal();
        let (mut number, began) = (0, Instant::now());
        let mut longest = 0;
        while test_group.test_replica(3).installed() == 0 || began.elapsed() < Duration::from_secs(10) {
            assert!(began.elapsed() < EVENT_MAX, "no snapshot was installed");
            test_group.put(&[1, 2], "meanwhile", number, 0).await;
            sleep(SETTLED).await;
            number += 1;
            for node in [1, 2] {
                test_group.test_replica(node).reach().checkpoint().await;
            }
            let view = test_group.test_replica(1).group.view();
            longest = longest.max(view.last_index - view.purged_index);
        }
        test_group.agree(&[1, 2, 3]).await;
        println!("{number} writes beside the snapshot, up to {longest} entries kept for it");
        assert!(number > 100, "{number} writes are too few to mean something");
        assert_eq!(test_group.network.snapshots_to(NodeId(3)), 1);
        assert_eq!(test_group.test_replica(3).installed(), 1);
    });
    assert_eq!(panics_here(), [""; 0]);
}

#[test]
fn a_slow_snapshot_is_cancelled_when_its_log_endangers_the_disk() {
    in_virtual_time(1706, async {
        let mut test_group = TestGroup::of(3).await;
        test_group.make_lead(1).await;
        test_group.network.disconnect(&[3], &[1, 2]);
        for number in 0..20 {
            test_group.put(&[1, 2], &format!("long/{number:02}"), number, 60_000).await;
        }
        test_group.purge(&[1, 2]).await;
        test_group.network.slow_snapshots(Duration::from_secs(5));
        test_group.network.heal();
        let network = Arc::clone(&test_group.network);
        let begun = || network.snapshots_to(NodeId(3));
        eventually("a snapshot", async || (begun() > 0).then_some(()).ok_or_else(String::new)).await;
        let leader = test_group.test_replica(1).reach();
        let share = LogShare { spare_disk_bytes: Some(100_000), ..LogShare::default() };
        // The second entry exceeds the spare space.
        for (number, snapshots) in [(1, 1), (2, 2)] {
            test_group.put(&[1, 2], "meanwhile", number, 60_000).await;
            leader.checkpoint_with(share).await;
            sleep(Duration::from_secs(5)).await;
            assert_eq!(begun(), snapshots);
        }
        test_group.purge(&[1]).await;
        network.slow_snapshots(Duration::ZERO);
        test_group.agree(&[1, 2, 3]).await;
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// openraft #1761, for one group: a leader with an unanswered write was disconnected and replaced, and then
/// received a snapshot that covered the position of this write. The replica panicked at the next entry and
/// stopped permanently. The write must be answered as unknown, and the replica must continue.
/// `tests/faults/partitions.rs` tests many groups with network delay.
#[test]
fn a_former_leader_with_unanswered_writes_continues_after_a_snapshot() {
    in_virtual_time(1761, async {
        let mut test_group = TestGroup::of(3).await;
        test_group.make_lead(1).await;
        test_group.put(&[1], "before", 1, 0).await;
        test_group.agree(&[1, 2, 3]).await;
        test_group.network.disconnect(&[1], &[2, 3]);
        let mut pending = Vec::new();
        for number in 0..5 {
            let write = test_group.timestamps.write("uncommitted", number, 0);
            pending.push(test_group.propose(1, &write).await.unwrap());
        }
        let stale = test_group.test_replica(1).group.view().last_index;
        while test_group.test_replica(2).applied() < stale + 10 {
            test_group.put(&[2, 3], "meanwhile", 2, 0).await;
        }
        test_group.purge(&[2, 3]).await;
        test_group.network.heal();
        test_group.agree(&[1, 2, 3]).await;
        assert_eq!(test_group.test_replica(1).installed(), 1, "it was to get a snapshot");
        for number in 0..5 {
            test_group.put(&[1, 2, 3], "behind", number, 0).await;
        }
        test_group.agree(&[1, 2, 3]).await;
        for pending in pending {
            let answer = timeout(EVENT_MAX, pending).await;
            let answer = answer.expect("a write that was proposed is answered");
            assert!(matches!(answer, Err(Error::Unknown { .. })), "{answer:?}");
        }
        assert_eq!(test_group.test_replica(1).read("uncommitted"), None);
    });
    assert_eq!(panics_here(), [""; 0]);
}

/// Without an answer for this time, a replica counts as stopped.
const STOPPED_AFTER: Duration = Duration::from_secs(120);
/// Entries that are proposed at the same time.
const WINDOW: usize = 512;
/// Writes in one entry, as on a busy shard.
const WRITES_PER_ENTRY: usize = 8;

/// Writes as fast as they are accepted.
#[derive(Default)]
struct WriteLoad {
    /// The versions of each entry's writes. The keys contain the number of the entry.
    answered: Vec<Option<Vec<Timestamp>>>,
    repeats: u64,
}

type Asked<'a> = BoxFuture<'a, (usize, Vec<Write>, Result<Bytes>)>;

impl WriteLoad {
    fn key(index: usize, of_entry: usize) -> String {
        format!("flood/{index:06}/{of_entry}")
    }

    /// Writes `count` further entries. Each is repeated with the same request ids until it is acknowledged.
    async fn run(&mut self, test_group: &TestGroup, count: usize) {
        let first = self.answered.len();
        self.answered.resize(first + count, None);
        let mut again: Vec<(usize, Vec<Write>)> = Vec::new();
        let mut fresh = first..first + count;
        let mut asked: FuturesUnordered<Asked<'_>> = FuturesUnordered::new();
        let mut leader = test_group.leader_of(&test_group.nodes()).await;
        loop {
            while asked.len() < WINDOW {
                let next = again.pop().or_else(|| {
                    let index = fresh.next()?;
                    let write = |of_entry| {
                        let key = WriteLoad::key(index, of_entry);
                        test_group.timestamps.write(&key, index as u64, 0)
                    };
                    Some((index, (0..WRITES_PER_ENTRY).map(write).collect()))
                });
                let Some((index, writes)) = next else { break };
                match test_group.propose_all(leader, &writes).await {
                    Ok(answer) => {
                        asked.push(Box::pin(async move { (index, writes, answer.await) }));
                    }
                    Err(_) => {
                        again.push((index, writes));
                        break;
                    }
                }
            }
            match timeout(STOPPED_AFTER, asked.next()).await {
                Ok(Some((index, _, Ok(answer)))) => self.answer(index, versions_in(&answer)),
                Ok(Some((index, writes, Err(_)))) => again.push((index, writes)),
                Ok(None) if again.is_empty() && fresh.is_empty() => return,
                Ok(None) => {}
                Err(_) => panic!("{} entries have no answer: {:?}", asked.len(), test_group.views()),
            }
            if !again.is_empty() {
                self.repeats += 1;
                sleep(Duration::from_millis(1)).await;
                leader = test_group.leader_of(&test_group.nodes()).await;
            }
        }
    }

    fn answer(&mut self, index: usize, versions: Vec<Timestamp>) {
        let known = self.answered[index].replace(versions);
        assert_eq!(known, None, "entry {index} is answered once");
    }

    /// Checks that each write has its acknowledged version, and that all versions differ.
    fn check(&self, test_replica: &TestReplica) {
        test_replica.check();
        let mut all = BTreeSet::new();
        for (index, versions) in self.answered.iter().enumerate() {
            let versions = versions.as_ref().expect("every write is answered");
            for (of_entry, version) in versions.iter().enumerate() {
                let key = WriteLoad::key(index, of_entry);
                assert_eq!(test_replica.version(&key), Some(*version), "{key} on {}", test_replica.node);
                assert!(all.insert(*version), "{key} has another one's version");
            }
        }
        assert_eq!(all.len(), self.answered.len() * WRITES_PER_ENTRY);
    }
}

/// openraft #2116: with 16,000 writes per second, log compaction overtook entries that were not applied yet,
/// and the replica panicked on two of three nodes within minutes. The processes continued, but the group was
/// lost.
///
/// This test writes as fast as the machine allows and prints the rate. Meanwhile it compacts each log up to
/// the applied position all the time, and one follower falls behind the compacted log. The group must
/// continue. After any failure of openraft's task, the group must be opened again with its data: no
/// acknowledged write may be lost, and none may be applied twice.
#[test]
fn log_compaction_and_failures_under_load_lose_no_write() {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .thread_name("purged")
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(run_compaction_and_failures());
}

/// Number of entries in each part.
const STEADY: usize = 1_500;
const LAGGING: usize = 500;
const BETWEEN_FAILURES: usize = 300;

async fn run_compaction_and_failures() {
    // Real files in memory, so that other programs' disk access does not matter.
    let directory = tempfile::TempDir::new_in("/dev/shm").unwrap();
    let mut ground = Storage::memory();
    ground.files = Arc::new(DiskFiles);
    ground.directory = directory.path().to_owned();
    ground.segment_bytes = 1 << 20;
    let mut test_group = TestGroup::on(&[1, 2, 3], 3, ground).await;
    let purging: Vec<_> =
        test_group.test_replicas.iter().map(|test_replica| purge(test_replica.reach())).collect();
    let purging: Vec<_> = purging.into_iter().map(tokio::spawn).collect();
    let mut write_load = WriteLoad::default();
    compact_under_load(&test_group, &mut write_load).await;
    let_follower_fall_behind(&test_group, &mut write_load).await;
    test_group.test_replicas.iter().for_each(|test_replica| write_load.check(test_replica));
    assert_eq!(panics_of("purged"), [""; 0]);
    fail_under_load(&test_group, &mut write_load).await;
    // The other replicas continue without the failed one.
    test_group.put(&[2, 3], "after all", 1, 0).await;
    test_group.agree(&[2, 3]).await;
    for node in [2, 3] {
        write_load.check(test_group.test_replica(node));
    }
    purging.iter().for_each(tokio::task::JoinHandle::abort);
}

async fn compact_under_load(test_group: &TestGroup, write_load: &mut WriteLoad) {
    let began = Instant::now();
    write_load.run(test_group, STEADY).await;
    let seconds = began.elapsed().as_secs_f64();
    let purged = test_group.views().into_iter().map(|(_, view)| view.purged_index);
    let purged: Vec<u64> = purged.collect();
    println!(
        "{:.0} writes/s in {:.0} entries/s of three replicas, purged to {purged:?}",
        (STEADY * WRITES_PER_ENTRY) as f64 / seconds,
        STEADY as f64 / seconds,
    );
    let half = STEADY as u64 / 2;
    // A leader that has sent a snapshot keeps the entries after it for a while.
    assert!(purged.iter().any(|purged| *purged > half), "{purged:?}");
}

async fn let_follower_fall_behind(test_group: &TestGroup, write_load: &mut WriteLoad) {
    let leader = test_group.leader_of(&[1, 2, 3]).await;
    let follower = 1 + leader % 3;
    let others = [1, 2, 3].map(|node| (node != follower).then_some(node));
    let others: Vec<u64> = others.into_iter().flatten().collect();
    test_group.network.disconnect(&[follower], &others);
    write_load.run(test_group, LAGGING).await;
    test_group.network.heal();
    write_load.run(test_group, LAGGING).await;
    test_group.agree(&[1, 2, 3]).await;
    // No snapshot is needed if a leader has kept the missing entries after an earlier snapshot.
    let installed: u64 = test_group.test_replicas.iter().map(TestReplica::installed).sum();
    println!("{installed} snapshots were installed");
}

/// Makes openraft's task on one replica fail during writes, until the replica is no longer reopened.
async fn fail_under_load(test_group: &TestGroup, write_load: &mut WriteLoad) {
    let chunks = empty_snapshot();
    let mut reopened = 0;
    loop {
        test_group.make_lead(1).await;
        let failing = async {
            sleep(Duration::from_millis(30)).await;
            test_group.test_replica(1).fail_core(&chunks).await
        };
        let (goes_on, ()) = tokio::join!(failing, write_load.run(test_group, BETWEEN_FAILURES));
        if !goes_on {
            break;
        }
        reopened += 1;
        // The replica's state must equal the others', which are compared with all acknowledged writes at the
        // end.
        test_group.agree(&[1, 2, 3]).await;
    }
    test_group.test_replica(1).check();
    println!(
        "reopened {reopened} times under writes and then left alone; {} times entries were sent again",
        write_load.repeats
    );
    assert_eq!(reopened, 3);
    assert_eq!(test_group.test_replica(1).group.view().role, RaftRole::Failed);
}

async fn purge(replica: test_group::ReplicaHandle) {
    loop {
        replica.checkpoint().await;
        sleep(Duration::from_millis(1)).await;
    }
}

/// A group is reopened at most three times within ten minutes. Earlier failures do not count.
#[test]
fn a_group_is_not_reopened_after_the_fourth_failure_within_ten_minutes() {
    in_virtual_time(4, async {
        let network = Arc::default();
        let test_replica = TestReplica::open(1, &[1], &Storage::memory(), &network).await;
        let (timestamps, chunks) = (test_group::Timestamps::default(), empty_snapshot());
        let mut answered = BTreeMap::new();
        for round in 0..2 {
            for failure in 0..3 {
                let term = eventually("a leader", async || leads(&test_replica)).await;
                let key = format!("{round}/{failure}");
                let write = timestamps.write(&key, failure, 0);
                let entry = timestamps.entry(&[write], Default::default());
                let answer = test_replica.group.propose(term, entry).await.unwrap();
                answered.insert(key, version_in(&answer.await.unwrap()));
                assert!(test_replica.fail_core(&chunks).await, "failure {failure}");
                // Each new leader has a new term.
                assert!(eventually("a leader", async || leads(&test_replica)).await > term);
            }
            if round == 0 {
                sleep(Duration::from_secs(601)).await;
            }
        }
        for (key, version) in answered {
            assert_eq!(test_replica.version(&key), Some(version), "{key}");
        }
        assert!(!test_replica.fail_core(&chunks).await, "it was opened once more");
        assert_eq!(*test_replica.group.leadership().borrow(), Leadership::Failed);
        test_replica.group.read_position().await.unwrap_err();
        test_replica.check();
        network.clear();
    });
}

/// The same with real nodes: a message makes openraft's task fail four times on one node. The replica
/// continues three times. Then `/readyz` fails and names the group, and the cluster continues without this
/// replica.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_with_a_failed_group_is_not_ready_and_the_cluster_continues() {
    let mut rig = support::Rig::start(support::SMALL_LOG).await;
    let load = support::write(&rig.nodes, "failing/", 1);
    support::wait_acknowledged(&load, 50, "before the failures").await;
    let chunks = empty_snapshot();
    let leader = rig.leader().await;
    let address = rig.processes.http_address(leader);
    for failure in 0..4 {
        // A message with the term of an earlier leader is refused.
        while !fail_group(&mut rig, leader, &chunks).await {}
        support::wait_acknowledged(&load, 50, &format!("after failure {}", failure + 1)).await;
    }
    let group = support::shard(&rig.ready(&[(leader + 1) % 3]).await[0]).group;
    let failed = eventually("a node that is not ready", async || match ask(&address, "/readyz").await {
        (503, said) => Ok(said),
        other => Err(format!("{other:?}")),
    })
    .await;
    assert!(failed.contains(&format!("{group} failed: failed")), "{failed}");
    assert_eq!(ask(&address, "/livez").await.0, 200);
    // The node forwards requests that it cannot answer itself.
    let through = vec![Arc::clone(&rig.nodes[leader])];
    support::scan(&through, KeyRange::ALL, ReadKind::Linearizable).await;
    support::stop_and_verify(load, &rig.nodes).await;
    // After a restart of the node, the replica is available again.
    rig.processes.kill(leader).unwrap();
    rig.processes.start(leader).unwrap();
    rig.ready(&[0, 1, 2]).await;
}

/// Waits until all nodes are ready, and sends node `number` a message that makes openraft's task fail. Returns
/// false if the node refuses it.
async fn fail_group(rig: &mut support::Rig, number: usize, chunks: &[Bytes]) -> bool {
    let statuses = rig.ready(&[0, 1, 2]).await;
    let address = rig.processes.http_address(number);
    eventually("a node that is ready", async || {
        let answer = ask(&address, "/readyz").await;
        (answer.0 == 200).then_some(()).ok_or(format!("{answer:?}"))
    })
    .await;
    let (victim, other) = (&statuses[number], &statuses[(number + 1) % 3]);
    assert_eq!(support::number(victim), number);
    let channel = GrpcChannel::of_node(IdentityCell::of(Identity {
        cluster: other.cluster,
        node: other.member.id,
        incarnation: other.member.incarnation,
    }));
    channel.learn(victim.member.clone());
    let replica = support::shard(victim);
    let route = Route { group: replica.group, from: support::shard(other).replica, to: replica.replica };
    let header = from_the_future(route, replica.term, replica.last_index);
    let chunks: Vec<_> = chunks.iter().cloned().map(Ok).collect();
    let sent = channel.node(victim.member.id).snapshot(header, futures::stream::iter(chunks).boxed()).await;
    sent.is_err()
}

async fn ask(address: &str, path: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap();
    let status = head.split_whitespace().nth(1).unwrap();
    (status.parse().unwrap(), body.to_owned())
}

/// openraft expects the answer to a heartbeat before the next one is sent. If the round trip to a majority
/// takes longer, idle groups lose their leaders all the time, unless the timeouts are longer too. The node
/// logs suitable timeouts.
#[test]
fn an_idle_group_keeps_its_leader_with_timeouts_that_suit_the_latency() {
    let terms_in_a_minute = |options: Options, round_trip: Duration| {
        in_virtual_time(75, async {
            let ground = Storage { options, ..Storage::memory() };
            let nodes = [1, 2, 3];
            let test_group = TestGroup::on(&nodes, 3, ground).await;
            test_group.network.add_latency(&nodes, &nodes, round_trip / 2);
            let term = || test_group.views().iter().map(|(_, view)| view.term).max();
            sleep(Duration::from_secs(10)).await;
            let before = term();
            sleep(Duration::from_secs(60)).await;
            test_group.leader_of(&nodes).await;
            term().unwrap() - before.unwrap()
        })
    };
    for round_trip in [40, 90, 150, 300].map(Duration::from_millis) {
        let options = Options::for_round_trip(round_trip);
        assert_eq!(terms_in_a_minute(options, round_trip), 0, "{round_trip:?}");
    }
    let far = Duration::from_millis(150);
    let lost = terms_in_a_minute(Options::default(), far);
    assert!(lost > 5, "only {lost} terms: is the advice still needed?");
}
