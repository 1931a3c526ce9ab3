//! Routes: which shard has a key, and which node leads the shard, as far as this node has received. Pure:
//! `router.rs` sends the requests.
//!
//! Routes come from placement, other nodes and rejected requests, late and in any order. They are hints: a
//! node that is asked in vain reports a better route, or the route is dropped. If two shards overlap, the one
//! with the higher `bounds` is newer, since a change of bounds raises it in every resulting shard. The older
//! shard keeps the rest of its range. Keys without a route are looked up again, so gaps are harmless.
//!
//! A slow leader is not lost: while it completes requests of a shard, the failure of another one does not change the route.
//! Only answers that need a majority of that shard count, because a leader can be cut off or stalled and still answer others.
//! Times are durations since any fixed moment.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use quorate_api::error::Error;
use quorate_api::wire::request::ShardRoute;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{GroupId, Key, KeyRange, NodeId, ShardId};

/// Timeouts do not change a route for this long after its leader has completed a request. A busy leader answers in bursts. With
/// the default deadlines, an attempt at a silent one takes longer.
const LEADER_KEPT: Duration = Duration::from_millis(750);
/// The same for `Unavailable`, which a node that has ended causes at once. An election takes longer.
const REFUSING_LEADER_KEPT: Duration = Duration::from_millis(250);

/// The known routes of a node.
#[derive(Debug)]
pub struct Routes {
    /// The known key ranges by their start. They do not overlap.
    parts: BTreeMap<Key, KeyPart>,
    /// All shards that have a part, and no others.
    shards: BTreeMap<ShardId, KnownShard>,
    /// Shards whose routes were dropped because none of their replicas answered.
    unanswered: BTreeMap<ShardId, ShardDescriptor>,
    /// The number of the last change. Begins at 1: a client uses 0 to request everything.
    changes: u64,
}

impl Default for Routes {
    fn default() -> Routes {
        Routes { parts: BTreeMap::new(), shards: BTreeMap::new(), unanswered: BTreeMap::new(), changes: 1 }
    }
}

#[derive(Debug)]
struct KeyPart {
    end: Option<Key>,
    shard: ShardId,
}

#[derive(Debug)]
struct KnownShard {
    shard: ShardDescriptor,
    leader: Option<NodeId>,
    /// The last node that has completed a request as the leader, and when.
    completed: Option<(NodeId, Duration)>,
    /// The number of its parts. They are within its range.
    parts: usize,
    /// Failed requests since the last answer.
    failures: usize,
    /// While reads search for the leader: the nodes that have answered as followers, or failed. Each is tried once, since the leader
    /// may be out of reach.
    ruled_out: BTreeSet<NodeId>,
    /// Whether a replica has named the leader since the last answer. The nearest one does that for reads while it lags.
    is_redirected: bool,
    /// The number of the shard's last change.
    change: u64,
}

/// Where to send a request for a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Target {
    /// The shard that probably has the key.
    pub shard: ShardId,
    /// The leader's node if it is known, otherwise one with a replica.
    pub node: NodeId,
}

impl Routes {
    /// Updates a shard, and its leader if that is known. An older descriptor changes nothing.
    pub fn learn(&mut self, shard: &ShardDescriptor, leader: Option<NodeId>) {
        match self.shards.get(&shard.id) {
            Some(known) if shard.epoch.is_before(known.shard.epoch) => {}
            Some(known) if known.shard == *shard => {}
            Some(_) | None => self.insert_shard(shard.clone()),
        }
        self.set_leader(shard.id, leader);
    }

    /// The target for a key when node `me` sends the request; `None` without a route.
    pub fn target(&self, key: &[u8], me: NodeId) -> Option<Target> {
        self.target_of(self.shard_of(key)?, me)
    }

    /// The target for a shard when node `me` sends the request.
    pub fn target_of(&self, shard: ShardId, me: NodeId) -> Option<Target> {
        let known = self.shards.get(&shard)?;
        let replicas = known.shard.replicas.iter().map(|replica| replica.node);
        let others: Vec<NodeId> = replicas.filter(|node| *node != me).collect();
        let leader = known.leader.filter(|leader| *leader != me);
        let next_other = || others.get(known.failures % others.len().max(1)).copied();
        let is_searching = !known.ruled_out.is_empty();
        let untried = || others.iter().copied().find(|node| is_searching && !known.ruled_out.contains(node));
        let node = leader.or_else(untried).or_else(next_other)?;
        Some(Target { shard, node })
    }

    /// The nodes with a replica of a shard; none if the last request for it has failed.
    pub fn replica_nodes(&self, shard: ShardId) -> Vec<NodeId> {
        let known = self.shards.get(&shard).filter(|known| known.failures == 0 && !known.is_redirected);
        known.iter().flat_map(|known| &known.shard.replicas).map(|replica| replica.node).collect()
    }

    /// Whether another node than the target is known to lead its shard. A failure alone never shows that.
    pub fn has_other_leader(&self, target: Target, me: NodeId) -> bool {
        let leader = self.shards.get(&target.shard).and_then(|known| known.leader);
        leader.is_some_and(|leader| leader != target.node && leader != me)
    }

    /// Whether the leader of a shard is unknown although no request has failed, as after a start or a split.
    pub fn is_new(&self, shard: ShardId) -> bool {
        self.shards.get(&shard).is_some_and(|known| known.leader.is_none() && known.failures == 0)
    }

    /// The time since the target has last completed a request as the leader of its shard.
    pub fn time_since_completion(&self, target: Target, now: Duration) -> Option<Duration> {
        let (node, at) = self.shards.get(&target.shard)?.completed?;
        (node == target.node).then(|| now.saturating_sub(at))
    }

    /// Whether the target has just completed a request as the leader of its shard.
    pub fn is_working(&self, target: Target, now: Duration) -> bool {
        self.time_since_completion(target, now).is_some_and(|time| time < LEADER_KEPT)
    }

    /// The target has answered a request that any replica can answer.
    pub fn reached(&mut self, target: Target) {
        if let Some(known) = self.shards.get_mut(&target.shard) {
            known.failures = 0;
            known.is_redirected = false;
        }
    }

    /// The target has completed a request as the leader, with a majority.
    pub fn reached_leader(&mut self, target: Target, now: Duration) {
        self.reached(target);
        self.set_leader(target.shard, Some(target.node));
        if let Some(known) = self.shards.get_mut(&target.shard) {
            known.completed = Some((target.node, now));
        }
    }

    /// The target has answered a linearizable read as a follower, for which it had to ask the leader. Changes to another replica.
    pub fn reached_follower(&mut self, target: Target) {
        self.reached(target);
        if let Some(known) = self.shards.get_mut(&target.shard) {
            known.leader.take_if(|leader| *leader == target.node);
            if known.leader.is_none() {
                known.ruled_out.insert(target.node);
            }
        }
    }

    /// The target has failed. Changes to the leader that it reports, or to another replica. Drops a shard
    /// that was not where the route points, or all of whose replicas have failed.
    pub fn refused(&mut self, target: Target, error: &Error) {
        // The target's replica is of another shard after a split or a merge.
        if let Error::NotLeader { group: GroupId::Shard(shard), leader } = error
            && *shard != target.shard
        {
            self.set_leader(*shard, *leader);
        }
        let Some(known) = self.shards.get_mut(&target.shard) else {
            return;
        };
        let group = GroupId::Shard(target.shard);
        match error {
            Error::NotLeader { group: of, leader: Some(leader) }
                if *of == group && *leader != target.node =>
            {
                known.is_redirected = true;
                self.set_leader(target.shard, Some(*leader));
            }
            Error::StaleEpoch { current, .. } => {
                self.drop_shard(target.shard);
                for shard in current {
                    self.learn(shard, None);
                }
            }
            Error::NotFound { .. } | Error::WrongNode { .. } => self.drop_shard(target.shard),
            Error::NotLeader { .. }
            | Error::Unavailable { .. }
            | Error::Timeout { .. }
            | Error::Unknown { .. } => {
                known.leader = known.leader.filter(|leader| *leader != target.node);
                known.failures += 1;
                if !known.ruled_out.is_empty() {
                    known.ruled_out.insert(target.node);
                }
                if known.failures > known.shard.replicas.len() {
                    self.unanswered.insert(target.shard, known.shard.clone());
                    self.drop_shard(target.shard);
                }
            }
            Error::Invalid { .. }
            | Error::Overloaded { .. }
            | Error::NoSpace { .. }
            | Error::KeyspaceFull { .. }
            | Error::ClockAhead { .. }
            | Error::ClockBehind { .. }
            | Error::TooLateToKnow { .. }
            | Error::Spanning { .. }
            | Error::NoSum { .. }
            | Error::WrongCluster { .. }
            | Error::NoKeyspace { .. }
            | Error::Unauthenticated { .. }
            | Error::PermissionDenied { .. }
            | Error::Internal(_) => {}
        }
    }

    /// Whether a failure says anything about the route. A missing answer does not if the target completes other requests, or if
    /// an earlier failure has already moved the route away. Otherwise concurrent requests to one silent node would count as
    /// failures of all replicas, and drop the route.
    pub fn is_news(&self, target: Target, error: &Error, me: NodeId, now: Duration) -> bool {
        if !matches!(error, Error::Unavailable { .. } | Error::Timeout { .. } | Error::Unknown { .. }) {
            return true;
        }

        let has_failed = self.shards.get(&target.shard).is_some_and(|known| known.failures > 0);
        let is_left = has_failed && self.target_of(target.shard, me) != Some(target);
        let kept =
            if matches!(error, Error::Unavailable { .. }) { REFUSING_LEADER_KEPT } else { LEADER_KEPT };
        !is_left && self.time_since_completion(target, now).is_none_or(|time| time >= kept)
    }

    /// The shards whose routes were dropped since the last call, because none of their replicas answered.
    pub fn take_unanswered(&mut self) -> Vec<ShardDescriptor> {
        std::mem::take(&mut self.unanswered).into_values().collect()
    }

    /// The shard that has a key and its leader, as far as known.
    pub fn locate(&self, key: &[u8]) -> Option<ShardRoute> {
        let known = self.shards.get(&self.shard_of(key)?)?;
        Some(known.route())
    }

    /// The route of a key, if its shard is a newer part of `whole`.
    pub fn split_from(&self, whole: &ShardDescriptor, key: &[u8]) -> Option<ShardRoute> {
        let known = self.shards.get(&self.shard_of(key)?)?;
        let is_part = known.shard.epoch.bounds > whole.epoch.bounds && whole.range.covers(&known.shard.range);
        is_part.then(|| known.route())
    }

    /// All shards with a route.
    pub fn shards(&self) -> impl Iterator<Item = &ShardDescriptor> {
        self.shards.values().map(|known| &known.shard)
    }

    /// The number of the last change, at least 1.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// All routes that have changed since the change numbered `since`, ordered by key; 0 returns all routes.
    pub fn changes_since(&self, since: u64) -> Vec<ShardRoute> {
        let changed = self.shards.values().filter(|known| known.change > since);
        let mut routes: Vec<ShardRoute> = changed.map(KnownShard::route).collect();
        routes.sort_by(|one, other| one.shard.range.start.cmp(&other.shard.range.start));
        routes
    }

    fn shard_of(&self, key: &[u8]) -> Option<ShardId> {
        let (_, part) = self.parts.range::<[u8], _>((Bound::Unbounded, Bound::Included(key))).next_back()?;
        let inside = part.end.as_ref().is_none_or(|end| *key < **end);
        inside.then_some(part.shard)
    }

    fn set_leader(&mut self, shard: ShardId, leader: Option<NodeId>) {
        let Some(known) = self.shards.get_mut(&shard) else {
            return;
        };
        if leader.is_some() && known.leader != leader {
            self.changes += 1;
            known.leader = leader;
            known.ruled_out.clear();
            known.change = self.changes;
        }
    }

    fn drop_shard(&mut self, shard: ShardId) {
        let Some(known) = self.shards.remove(&shard) else {
            return;
        };
        for (part, _) in self.overlapping(&known.shard.range).into_iter().filter(|(_, of)| *of == shard) {
            self.parts.remove(&part.start);
        }
    }

    /// Assigns the shard its range, except what newer shards have.
    fn insert_shard(&mut self, shard: ShardDescriptor) {
        let before = self.shards.get(&shard.id).and_then(|known| known.leader);
        self.drop_shard(shard.id);
        let mut free = vec![shard.range.clone()];
        for (part, other) in self.overlapping(&shard.range) {
            let bounds = self.shards[&other].shard.epoch.bounds;
            if bounds < shard.epoch.bounds {
                self.remove_range(&part, &shard.range, other);
            } else if let Some(rest) = free.pop() {
                free.extend(rest.without(&part));
            }
        }
        if free.is_empty() {
            return;
        }
        let parts = free.len();
        for range in free {
            self.insert(range, shard.id);
        }
        self.changes += 1;
        let known = KnownShard {
            // The leader stays, unless it is no longer a replica.
            leader: before.filter(|leader| shard.replica_on(*leader).is_some()),
            completed: None,
            shard,
            parts,
            failures: 0,
            ruled_out: BTreeSet::new(),
            is_redirected: false,
            change: self.changes,
        };
        self.shards.insert(known.shard.id, known);
    }

    /// The parts that overlap a range, in the order of their keys.
    fn overlapping(&self, range: &KeyRange) -> Vec<(KeyRange, ShardId)> {
        let before = self.parts.range::<Key, _>(..&range.start).next_back();
        let inside =
            self.parts.range::<Key, _>(&range.start..).take_while(|(start, _)| range.contains(start));
        let parts = before.into_iter().chain(inside).map(|(start, part)| {
            let range = KeyRange { start: start.clone(), end: part.end.clone() };
            (range, part.shard)
        });
        parts.filter(|(part, _)| part.overlaps(range)).collect()
    }

    fn remove_range(&mut self, part: &KeyRange, range: &KeyRange, shard: ShardId) {
        self.parts.remove(&part.start);
        let rests = part.without(range);
        let known = self.shards.get_mut(&shard).expect("the shard of a part is known");
        known.parts = known.parts + rests.len() - 1;
        if known.parts == 0 {
            self.shards.remove(&shard);
        }
        for rest in rests {
            self.insert(rest, shard);
        }
    }

    fn insert(&mut self, range: KeyRange, shard: ShardId) {
        let end = range.end;
        self.parts.insert(range.start, KeyPart { end, shard });
    }
}

impl KnownShard {
    fn route(&self) -> ShardRoute {
        ShardRoute { shard: self.shard.clone(), leader: self.leader }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::ReplicaId;
    use quorate_base::types::shard::{Epoch, Replica};

    const ME: NodeId = NodeId(9);

    /// `2@3[m,t)` is shard 2 with bounds 3 from m to t; an empty end means no end. Replicas on nodes 1, 2 and
    /// 3.
    fn shard(text: &str) -> ShardDescriptor {
        let (name, range) = text.split_once('[').unwrap();
        let (id, bounds) = name.split_once('@').unwrap();
        let (start, end) = range.trim_end_matches(')').split_once(',').unwrap();
        let id: u64 = id.parse().unwrap();
        ShardDescriptor {
            id: ShardId(id),
            range: KeyRange {
                start: Key::copy_from_slice(start.as_bytes()),
                end: (!end.is_empty()).then(|| Key::copy_from_slice(end.as_bytes())),
            },
            epoch: Epoch { conf: 1, bounds: bounds.parse().unwrap() },
            replicas: (1..=3)
                .map(|node| Replica { id: ReplicaId(id * 10 + node), node: NodeId(node) })
                .collect(),
        }
    }

    fn routes(learned: &str) -> Routes {
        let mut routes = Routes::default();
        for text in learned.split_whitespace() {
            routes.learn(&shard(text), None);
        }
        routes
    }

    /// The known parts in order, as `m..t:2`.
    fn shown(routes: &Routes) -> String {
        let text = |key: &[u8]| key.escape_ascii().to_string();
        let parts = routes.parts.iter().map(|(start, part)| {
            let end = part.end.as_ref().map_or(String::new(), |end| text(end));
            format!("{}..{end}:{}", text(start), part.shard.0)
        });
        parts.collect::<Vec<_>>().join(" ")
    }

    #[track_caller]
    fn check(learned: &str, expected: &str) {
        let routes = routes(learned);
        assert_eq!(shown(&routes), expected, "after {learned}");
        let with_parts: BTreeSet<ShardId> = routes.parts.values().map(|part| part.shard).collect();
        assert!(routes.shards().map(|shard| shard.id).eq(with_parts), "after {learned}");
    }

    #[test]
    fn newer_shards_replace_older_ones_in_any_order_of_arrival() {
        check("1@1[,)", "..:1");
        check("1@1[,) 2@2[m,)", "..m:1 m..:2");
        check("1@1[,) 2@2[m,) 1@2[,m)", "..m:1 m..:2");
        check("1@1[,) 1@2[,m)", "..m:1");
        check("2@2[m,) 1@1[,)", "..m:1 m..:2");
        check("1@1[,) 3@3[f,k)", "..f:1 f..k:3 k..:1");
        check("3@3[f,k) 1@1[,)", "..f:1 f..k:3 k..:1");
        check("3@3[f,k) 1@2[,m) 2@2[m,)", "..f:1 f..k:3 k..m:1 m..:2");
        check("1@5[,m) 1@4[,)", "..m:1");
        check("2@5[,) 1@4[,m)", "..:2");
        check("1@1[,) 2@2[a,b) 3@2[b,c) 4@3[a,c)", "..a:1 a..c:4 c..:1");
    }

    #[test]
    fn every_order_of_the_same_updates_gives_the_same_routes() {
        let reports = ["1@1[,)", "1@2[,m)", "2@2[m,)", "2@3[m,t)", "3@3[t,)"];
        let mut orders = vec![Vec::new()];
        for report in reports {
            orders = orders
                .into_iter()
                .flat_map(|order: Vec<&str>| {
                    (0..=order.len()).map(move |at| {
                        let mut order = order.clone();
                        order.insert(at, report);
                        order
                    })
                })
                .collect();
        }
        for order in orders {
            check(&order.join(" "), "..m:1 m..t:2 t..:3");
        }
    }

    #[test]
    fn the_target_is_the_leader_if_known_and_never_the_sender() {
        let mut routes = routes("1@2[,m) 2@2[m,)");
        let asked =
            |routes: &Routes, key: &[u8], me| routes.target(key, me).map(|to| (to.shard.0, to.node.0));
        assert_eq!(asked(&routes, b"a", ME), Some((1, 1)));
        assert_eq!(asked(&routes, b"m", ME), Some((2, 1)));
        assert_eq!(asked(&routes, b"m", NodeId(1)), Some((2, 2)));
        routes.learn(&shard("2@2[m,)"), Some(NodeId(3)));
        assert_eq!(asked(&routes, b"m", ME), Some((2, 3)));
        assert_eq!(asked(&routes, b"m", NodeId(3)), Some((2, 1)));
        routes.learn(&shard("2@3[m,t)"), None);
        assert_eq!(asked(&routes, b"m", ME), Some((2, 3)), "the leader stays");
        assert_eq!(asked(&routes, b"t", ME), None);
    }

    fn refuse(routes: &mut Routes, error: &Error) -> Option<u64> {
        let target = routes.target(b"k", ME)?;
        routes.refused(target, error);
        routes.target(b"k", ME).map(|to| to.node.0)
    }

    #[test]
    fn a_failure_changes_the_target_to_the_reported_leader_or_the_next_replica() {
        let mut routes = routes("1@1[,)");
        let group = GroupId::Shard(ShardId(1));
        let named = |leader| Error::NotLeader { group, leader: Some(NodeId(leader)) };
        assert_eq!(refuse(&mut routes, &named(3)), Some(3));
        assert_eq!(routes.replica_nodes(ShardId(1)), [], "a read would go to the nearest replica again");
        let unreachable = Error::unavailable("n3", "no connection");
        assert_eq!(refuse(&mut routes, &unreachable), Some(2));
        assert_eq!(refuse(&mut routes, &unreachable), Some(3));
        routes.reached(routes.target(b"k", ME).unwrap());
        assert_eq!(refuse(&mut routes, &Error::invalid("key", "long")), Some(1));
        assert_eq!(refuse(&mut routes, &unreachable), Some(2));
        assert_eq!(refuse(&mut routes, &unreachable), Some(3));
        assert_eq!(refuse(&mut routes, &unreachable), Some(1));
        assert_eq!(refuse(&mut routes, &unreachable), None, "all replicas have failed");
    }

    #[test]
    fn a_node_that_answered_as_leader_becomes_the_known_leader() {
        let mut routes = routes("1@1[,)");
        let second = routes.target(b"k", NodeId(1)).unwrap();
        assert_eq!(second.node, NodeId(2));
        routes.reached_leader(second, Duration::ZERO);
        assert_eq!(routes.target(b"k", ME), Some(second));
        assert_eq!(routes.locate(b"k").unwrap().leader, Some(NodeId(2)));
    }

    #[test]
    fn a_shard_that_was_not_found_is_dropped() {
        let lost = [
            Error::NotFound { what: "r1".into() },
            Error::StaleEpoch { group: GroupId::Shard(ShardId(1)), current: Vec::new() },
        ];
        for error in lost {
            assert_eq!(refuse(&mut routes("1@1[,)"), &error), None);
        }
    }

    #[test]
    fn further_timeouts_at_a_former_target_say_nothing_new() {
        let mut routes = Routes::default();
        routes.learn(&shard("1@1[,)"), Some(NodeId(1)));
        let slow = routes.target(b"k", ME).unwrap();
        let timeout = Error::unavailable("n1", "it does not answer");
        let now = Duration::ZERO;
        assert!(routes.is_news(slow, &timeout, ME, now));

        routes.refused(slow, &timeout);
        assert!(!routes.is_news(slow, &timeout, ME, now));
        assert!(routes.is_news(routes.target(b"k", ME).unwrap(), &timeout, ME, now));
        assert!(routes.is_news(slow, &Error::NotFound { what: "s1".to_owned() }, ME, now));
    }

    #[test]
    fn a_leader_is_kept_only_while_it_completes_requests_of_the_same_shard() {
        let mut routes = routes("1@2[,m) 2@2[m,)");
        let [leader, other_shard] = [1, 2].map(|shard| Target { shard: ShardId(shard), node: NodeId(1) });
        let timeout = Error::Timeout { what: "get".to_owned(), after: Duration::from_millis(20) };
        let deposed = Error::NotLeader { group: GroupId::Shard(leader.shard), leader: None };
        routes.reached_leader(leader, Duration::ZERO);
        assert!(!routes.is_news(leader, &timeout, ME, LEADER_KEPT / 2));
        assert!(routes.is_news(leader, &deposed, ME, Duration::ZERO));
        assert!(routes.is_news(leader, &Error::unavailable("n1", "no connection"), ME, LEADER_KEPT / 2));

        routes.reached(leader);
        routes.reached_leader(other_shard, LEADER_KEPT);
        assert!(routes.is_news(leader, &timeout, ME, LEADER_KEPT));
    }

    #[test]
    fn only_news_of_another_leader_ends_the_waits_for_a_target() {
        let mut routes = Routes::default();
        routes.learn(&shard("1@1[,)"), Some(NodeId(1)));
        let slow = routes.target(b"k", ME).unwrap();
        routes.refused(slow, &Error::unavailable("n1", "it does not answer"));
        assert_ne!(routes.target(b"k", ME), Some(slow));
        assert!(!routes.has_other_leader(slow, ME));

        routes.learn(&shard("1@1[,)"), Some(NodeId(3)));
        assert!(routes.has_other_leader(slow, ME));
    }

    #[test]
    fn each_change_is_returned_once() {
        let mut routes = routes("2@2[m,) 1@2[,m)");
        let changed_since = |routes: &Routes, since| -> Vec<u64> {
            let changed = routes.changes_since(since);
            changed.iter().map(|route| route.shard.id.0).collect()
        };
        assert_eq!(changed_since(&routes, 0), [1, 2]);
        let since = routes.changes();
        routes.learn(&shard("1@2[,m)"), None);
        assert_eq!((routes.changes(), changed_since(&routes, since)), (since, vec![]));
        routes.learn(&shard("1@2[,m)"), Some(NodeId(2)));
        routes.learn(&shard("1@2[,m)"), Some(NodeId(2)));
        assert_eq!((routes.changes(), changed_since(&routes, since)), (since + 1, vec![1]));
    }

    #[test]
    fn reads_search_once_for_the_new_leader() {
        let mut routes = Routes::default();
        routes.learn(&shard("1@1[,)"), Some(NodeId(2)));
        let target = |routes: &Routes| routes.target(b"k", ME).unwrap();
        for node in [2, 1] {
            assert_eq!(target(&routes).node, NodeId(node));
            routes.reached_follower(target(&routes));
        }
        assert_eq!(routes.locate(b"k").unwrap().leader, None);
        assert_eq!(target(&routes).node, NodeId(3));

        routes.refused(target(&routes), &Error::unavailable("n3", "it is cut off"));
        for _ in 0..3 {
            assert_ne!(target(&routes).node, NodeId(3));
            routes.reached_follower(target(&routes));
        }
    }
}
