//! Lets quiet groups sleep: after one quiet heartbeat, only the number of its list is sent.
//!
//! Each message with quiet heartbeats names a **list**. A replica that accepts its heartbeat joins that list, and counts
//! each later message with the same number as a heartbeat. A leader whose voters have all joined is **asleep**: the
//! node does not look at it until its log changes.
//!
//! No replica leaves a list. Instead, the node begins new lists, and so looks at all its groups, after [`LIST_AGE_MAX`], when
//! another node has not answered, and when a leader on a list has ended. A mistake can delay an election by that time. It
//! cannot cause a stale read, since reads do not rely on heartbeats.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::Instant;

use quorate_base::env::rng::Randomness;
use quorate_base::env::sync::Locked;
use quorate_base::types::{NodeId, ReplicaId};

const LIST_AGE_MAX: Duration = Duration::from_secs(2);

/// Whether the heartbeats skip a leader.
#[derive(Debug, Default)]
pub(super) struct Sleep(AtomicU8);

impl Sleep {
    const AWAKE: u8 = 0;
    const OBSERVED: u8 = 1;
    const ASLEEP: u8 = 2;

    /// Lets the leader sleep if `may_sleep` agrees and nothing has woken the leader meanwhile.
    pub(super) fn decide(&self, may_sleep: impl FnOnce() -> bool) {
        self.0.store(Sleep::OBSERVED, Ordering::SeqCst);
        let next = if may_sleep() { Sleep::ASLEEP } else { Sleep::AWAKE };
        let _ = self.0.compare_exchange(Sleep::OBSERVED, next, Ordering::SeqCst, Ordering::SeqCst);
    }

    /// Called after a change of the leader's state.
    pub(super) fn wake(&self) {
        self.0.store(Sleep::AWAKE, Ordering::SeqCst);
    }

    pub(super) fn is_asleep(&self) -> bool {
        self.0.load(Ordering::SeqCst) == Sleep::ASLEEP
    }
}

/// A list as its sender knows it.
#[derive(Debug)]
pub(super) struct SentList {
    /// Random, so that the receiver need not know the sender.
    pub(super) number: u64,
    /// When the last message that the receiver has answered was sent.
    answered: Mutex<Option<Instant>>,
    is_void: AtomicBool,
    /// Whether a voter has joined. Late answers of read replicas endanger no leader.
    has_voter: AtomicBool,
}

impl SentList {
    pub(super) fn record_answer(&self, sent: Instant) {
        let mut answered = self.answered.locked();
        *answered = answered.max(Some(sent));
    }

    /// The receiver may have lost the list in a restart. A node that has never answered must not end the other lists.
    pub(super) fn record_failure(&self) {
        if self.answered().is_some() {
            self.void();
        }
    }

    /// Makes the node begin new lists with its next heartbeats.
    fn void(&self) {
        self.is_void.store(true, Ordering::SeqCst);
    }

    fn is_void(&self) -> bool {
        self.is_void.load(Ordering::SeqCst)
    }

    fn answered(&self) -> Option<Instant> {
        *self.answered.locked()
    }
}

/// The current lists of a node, one for each receiver.
pub(super) struct SentLists {
    began: Instant,
    lists: BTreeMap<NodeId, Arc<SentList>>,
}

impl SentLists {
    pub(super) fn new() -> SentLists {
        SentLists { began: Instant::now(), lists: BTreeMap::new() }
    }

    /// Ends all lists if one of them must end. Returns whether it did.
    pub(super) fn maybe_end(&mut self, silence_max: Duration) -> bool {
        let is_silent = |list: &SentList| list.answered().is_some_and(|sent| sent.elapsed() >= silence_max);
        let must_end = |list: &Arc<SentList>| {
            list.is_void() || (list.has_voter.load(Ordering::SeqCst) && is_silent(list))
        };
        let ends = self.began.elapsed() >= LIST_AGE_MAX || self.lists.values().any(must_end);
        if ends {
            std::mem::replace(self, SentLists::new()).lists.values().for_each(|list| list.void());
        }
        ends
    }

    /// The list for a node.
    pub(super) fn of(&mut self, node: NodeId) -> Arc<SentList> {
        let new = || SentList {
            number: Randomness.number().max(1),
            answered: Mutex::default(),
            is_void: AtomicBool::new(false),
            has_voter: AtomicBool::new(false),
        };
        Arc::clone(self.lists.entry(node).or_insert_with(|| Arc::new(new())))
    }

    /// The nodes that keep their list. They need a message in each interval.
    pub(super) fn receivers(&self) -> impl Iterator<Item = NodeId> {
        self.lists.iter().filter(|(_, list)| list.answered().is_some()).map(|(node, _)| *node)
    }
}

/// The lists that the followers of one leader have joined.
#[derive(Default)]
pub(super) struct Listed {
    /// Also those of followers that need a new heartbeat: they still hear their list.
    lists: BTreeMap<ReplicaId, Arc<SentList>>,
    /// Whether the leader has changed nothing since they joined.
    is_unchanged: bool,
}

impl Listed {
    pub(super) fn join(&mut self, follower: ReplicaId, list: &Arc<SentList>) {
        if !std::mem::replace(&mut self.is_unchanged, true) {
            self.lists.clear();
        }
        list.has_voter.fetch_or(!follower.is_read_replica(), Ordering::SeqCst);
        self.lists.insert(follower, Arc::clone(list));
    }

    /// Each follower must compare its state again before the leader sleeps.
    pub(super) fn record_change(&mut self) {
        self.is_unchanged = false;
    }

    /// Whether a follower has accepted the present state, and hears a current list.
    pub(super) fn has(&self, follower: ReplicaId) -> bool {
        self.is_unchanged && self.lists.get(&follower).is_some_and(|list| !list.is_void())
    }

    /// When the last message was sent that counts as a heartbeat for each follower.
    pub(super) fn answers(&self) -> impl Iterator<Item = (ReplicaId, Instant)> {
        let lists = self.lists.iter().filter(|_| self.is_unchanged);
        lists.filter_map(|(follower, list)| Some((*follower, list.answered()?)))
    }

    /// Ends the lists, so that the followers no longer hear this leader.
    pub(super) fn leave(&mut self) {
        std::mem::take(&mut self.lists).values().for_each(|list| list.void());
    }
}

/// When the last message with the number of a list has arrived.
#[derive(Debug)]
pub(super) struct HeardList(Mutex<Instant>);

impl HeardList {
    pub(super) fn last(&self) -> Instant {
        *self.0.locked()
    }
}

/// The lists that replicas on this node have joined, by number.
#[derive(Default)]
pub struct HeardLists(Mutex<BTreeMap<u64, Weak<HeardList>>>);

impl HeardLists {
    /// Records a message with this number.
    pub(super) fn record(&self, number: u64) -> Arc<HeardList> {
        let mut lists = self.0.locked();
        if let Some(list) = lists.get(&number).and_then(Weak::upgrade) {
            *list.0.locked() = Instant::now();
            return list;
        }
        lists.retain(|_, list| list.strong_count() > 0);
        let list = Arc::new(HeardList(Mutex::new(Instant::now())));
        lists.insert(number, Arc::downgrade(&list));
        list
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SILENCE_MAX: Duration = Duration::from_millis(225);
    const FOLLOWER: ReplicaId = ReplicaId(2);

    fn joined(lists: &mut SentLists) -> Listed {
        let (mut listed, list) = (Listed::default(), lists.of(NodeId(2)));
        list.record_answer(Instant::now());
        listed.join(FOLLOWER, &list);
        assert!(listed.has(FOLLOWER) && !lists.maybe_end(SILENCE_MAX));
        listed
    }

    #[tokio::test(start_paused = true)]
    async fn lists_end_with_silence_with_age_and_with_one_of_their_leaders() {
        let mut lists = SentLists::new();
        let listed = joined(&mut lists);
        advance(SILENCE_MAX).await;
        assert!(lists.maybe_end(SILENCE_MAX) && !listed.has(FOLLOWER));
        let listed = joined(&mut lists);
        advance(LIST_AGE_MAX).await;
        assert!(lists.maybe_end(Duration::MAX) && !listed.has(FOLLOWER));
        let (other, mut ending) = (joined(&mut lists), joined(&mut lists));
        ending.record_change();
        assert!(!ending.has(FOLLOWER) && !lists.maybe_end(SILENCE_MAX));
        ending.leave();
        assert!(lists.maybe_end(SILENCE_MAX) && !other.has(FOLLOWER));
    }
}
