//! Selects the node for a request. Pure: time is given in milliseconds since the start of the client.
//!
//! Every node accepts requests for every key; sending them to the leader saves a hop. Routes are hints that
//! can be outdated, and responses correct them.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use quorate_api::wire::request::{NodeStatus, ShardRoute};
use quorate_base::types::key::Anchor;
use quorate_base::types::request::Answered;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{ClusterId, GroupId, KeyRange, NodeId};

use crate::shards::Shards;
use crate::succession::KnownCluster;

const AVOID_MS_FIRST: u64 = 1_000;
/// A node may report an address that the client can never reach. It is tried once a minute.
const AVOID_MS_MAX: u64 = 60_000;
/// How often a client that has left its first address checks the given ones. They may be much nearer than the other nodes.
const RETURN_CHECK_MS: u64 = 5_000;

/// How far a client has chosen its cluster, see `choice.rs`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Certainty {
    Open,
    Provisional,
    Final,
}

/// The routes of a client.
#[derive(Debug, Clone)]
pub struct Routes {
    /// The addresses given by the caller; at least one.
    endpoints: Vec<String>,
    /// Index of the one that is used whenever it is ready. The following ones are the next choices.
    first: usize,
    /// Index of the current entry node in the given and the reported addresses.
    current: usize,
    /// When the given addresses are checked next; `None` while the first one is the entry node.
    return_check_ms: Option<u64>,
    certainty: Certainty,
    /// The cluster to which the following fields belong.
    own: Option<KnownCluster>,
    learned: BTreeMap<NodeId, String>,
    shards: Shards,
    leaders: HashMap<GroupId, KnownLeader>,
    avoided: HashMap<String, Avoided>,
}

/// The leader of a group in the newest known term.
#[derive(Debug, Clone, Default)]
struct KnownLeader {
    term: u64,
    leader: Option<NodeId>,
}

#[derive(Debug, Clone, Copy)]
struct Avoided {
    failures: u32,
    until_ms: u64,
}

impl Routes {
    /// Starts with the given addresses, at least one. `first` is the index of the first to use, modulo their
    /// number, so that clients can be spread over the nodes.
    pub fn new(endpoints: Vec<String>, first: usize) -> Routes {
        assert!(!endpoints.is_empty(), "a client needs at least one address");
        let current = first % endpoints.len();
        let has_choice = endpoints.iter().any(|endpoint| *endpoint != endpoints[0]);
        Routes {
            certainty: if has_choice { Certainty::Open } else { Certainty::Final },
            endpoints,
            first: current,
            current,
            return_check_ms: None,
            own: None,
            learned: BTreeMap::new(),
            shards: Shards::default(),
            leaders: HashMap::new(),
            avoided: HashMap::new(),
        }
    }

    /// The node to use if the leader is unknown.
    pub fn entry(&self) -> String {
        let candidates = self.candidates();
        candidates[self.current % candidates.len()].clone()
    }

    /// Selects the next entry node if `failed` is the current one, and returns the current one. If several
    /// requests fail at the same node, only the first one changes it.
    pub fn next_entry(&mut self, failed: &str) -> String {
        let candidates = self.candidates();
        let current = self.current % candidates.len();
        if candidates[current] == failed {
            self.current = (current + 1) % candidates.len();
        }
        self.entry()
    }

    /// Makes a known address the entry node.
    pub(super) fn enter_at(&mut self, address: &str) {
        self.current = self.candidates().iter().position(|known| known == address).unwrap_or(self.current);
        self.reached(address);
    }

    /// The given addresses that are preferred to the entry node, if it is time to check them.
    pub(super) fn take_endpoints_to_check(&mut self, now_ms: u64) -> Option<Vec<String>> {
        if self.current == self.first {
            self.return_check_ms = None;
            return None;
        }
        let due_ms = self.return_check_ms.get_or_insert(now_ms + RETURN_CHECK_MS);
        if now_ms < *due_ms {
            return None;
        }
        *due_ms = now_ms + RETURN_CHECK_MS;
        Some(self.preferred_endpoints())
    }

    /// The given addresses that are preferred to the entry node.
    pub(super) fn preferred_endpoints(&self) -> Vec<String> {
        self.preferred().map(|index| self.endpoints[index].clone()).collect()
    }

    /// Makes a given address the entry node again, if it is preferred to that.
    pub(super) fn return_to(&mut self, endpoint: &str) {
        let index = self.preferred().find(|index| self.endpoints[*index] == endpoint);
        self.current = index.unwrap_or(self.current);
    }

    /// The indexes of the given addresses that are preferred to the entry node.
    fn preferred(&self) -> impl Iterator<Item = usize> {
        (self.first..self.endpoints.len()).chain(0..self.first).take_while(|index| *index != self.current)
    }

    /// Takes over the members that another client has learned, and its entry node if both were given the same addresses.
    pub(super) fn adopt_members(&mut self, other: &Routes) {
        self.own = other.own;
        self.learned.clone_from(&other.learned);
        if self.endpoints == other.endpoints {
            self.current = other.current;
            self.certainty = other.certainty;
        }
    }

    pub(super) fn certainty(&self) -> Certainty {
        self.certainty
    }

    /// Begins in a cluster, at the most preferred endpoint that `is_entry`. Changes nothing after a final choice.
    ///
    /// It learns no leaders: a client with one request should need no address but those that it was given.
    pub(super) fn choose(
        &mut self,
        cluster: KnownCluster,
        certainty: Certainty,
        is_entry: impl Fn(&str) -> bool,
    ) {
        if self.certainty == Certainty::Final {
            return;
        }
        if self.cluster() != Some(cluster.id) {
            *self = Routes::new(self.endpoints.clone(), self.first);
        }

        self.own = Some(cluster);
        self.certainty = certainty;
        let mut indexes = (self.first..self.endpoints.len()).chain(0..self.first);
        self.current = indexes.find(|index| is_entry(&self.endpoints[*index])).unwrap_or(self.current);
    }

    /// Ends the choice of a client whose request was answered although no endpoint reports its status.
    pub(super) fn end_open_choice(&mut self) {
        if self.certainty == Certainty::Open {
            self.certainty = Certainty::Final;
        }
    }

    /// The cluster of the first status, or the one that the client has followed since.
    pub(super) fn own(&self) -> Option<KnownCluster> {
        self.own
    }

    pub(super) fn cluster(&self) -> Option<ClusterId> {
        self.own.map(|own| own.id)
    }

    /// Moves to the cluster at a given address, unless the client has left the cluster `from` meanwhile.
    pub(super) fn follow(
        &mut self,
        address: &str,
        from: Option<ClusterId>,
        to: ClusterId,
        status: Option<&NodeStatus>,
    ) {
        if self.cluster() != from {
            return;
        }

        *self = Routes {
            certainty: self.certainty,
            own: Some(KnownCluster::with_id(to)),
            ..Routes::new(self.endpoints.clone(), self.first)
        };
        self.enter_at(address);
        if let Some(status) = status {
            self.observe(status);
        }
    }

    pub(super) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    pub(super) fn is_given(&self, address: &str) -> bool {
        self.endpoints.iter().any(|given| given == address)
    }

    /// The other given addresses, each one once.
    pub(super) fn endpoints_except(&self, address: &str) -> Vec<String> {
        let others: BTreeSet<&String> = self.endpoints.iter().filter(|given| *given != address).collect();
        others.into_iter().cloned().collect()
    }

    /// The given addresses that are not known to lead to the own cluster.
    pub(super) fn strangers(&self) -> Vec<String> {
        let mut strangers = self.endpoints_except(&self.entry());
        strangers.retain(|given| self.learned.values().all(|advertised| advertised != given));
        strangers
    }

    /// Number of known addresses.
    pub fn count(&self) -> usize {
        self.candidates().len()
    }

    /// All known addresses, starting with the given ones.
    pub fn candidates(&self) -> Vec<String> {
        let learned = self.learned.values();
        let new = learned.filter(|address| !self.endpoints.contains(address));
        self.endpoints.iter().chain(new).cloned().collect()
    }

    /// The cluster that is expected at an address; `None` for addresses given by the caller.
    pub fn cluster_at(&self, address: &str) -> Option<ClusterId> {
        self.cluster().filter(|_| !self.is_given(address))
    }

    /// The client address of a node, if known.
    pub fn address(&self, node: NodeId) -> Option<String> {
        self.learned.get(&node).cloned()
    }

    /// The shard for an anchor, if known.
    pub fn shard_at(&self, anchor: Anchor<'_>) -> Option<&ShardDescriptor> {
        self.shards.at(anchor)
    }

    /// The range of the shard that contains `key`, if known.
    pub fn range_with(&self, key: &[u8]) -> Option<KeyRange> {
        let shard = self.shard_at(Anchor::At(key))?;
        Some(shard.range.clone())
    }

    /// The address of the leader of the shard for an anchor, if it is known and not avoided.
    pub fn leader_at(&self, anchor: Anchor<'_>, now_ms: u64) -> Option<String> {
        let shard = self.shard_at(anchor)?;
        self.leader_of(GroupId::Shard(shard.id), now_ms)
    }

    /// The address of a group's leader, if it is known and not avoided.
    pub fn leader_of(&self, group: GroupId, now_ms: u64) -> Option<String> {
        self.usable(self.leaders.get(&group)?.leader?, now_ms)
    }

    fn usable(&self, node: NodeId, now_ms: u64) -> Option<String> {
        self.address(node).filter(|address| !self.is_avoided(address, now_ms))
    }

    /// Whether a request to this address has failed recently.
    pub(super) fn is_avoided(&self, address: &str, now_ms: u64) -> bool {
        self.avoided.get(address).is_some_and(|avoided| now_ms < avoided.until_ms)
    }

    /// Learns members, shards and leaders from the status of a node. Ignores that of another cluster.
    pub fn observe(&mut self, status: &NodeStatus) {
        let own = self.own.get_or_insert(KnownCluster::of(status));
        if own.id != status.cluster {
            return;
        }
        // A node that has just started does not know the source yet.
        own.lineage.source = status.lineage.source.or(own.lineage.source);
        own.lineage.is_standby = status.lineage.is_standby;
        own.lineage.is_drill |= status.lineage.is_drill;

        // Ids rise, so a member with a higher one may only be unknown to this node. Others have been removed.
        let highest = status.members.iter().map(|member| member.id).max();
        self.learned.retain(|node, _| Some(*node) > highest);
        for member in &status.members {
            self.learned.insert(member.id, member.client_address.clone());
        }
        let own = &status.member;
        self.learned.insert(own.id, own.client_address.clone());
        for seen in &status.groups {
            if let Some(shard) = &seen.shard {
                self.learn(shard.clone());
            }
            let known = self.leaders.entry(seen.group).or_default();
            if seen.term >= known.term {
                known.term = seen.term;
                known.leader = seen.leader.or(known.leader);
            }
        }
    }

    /// Learns the description of a shard, unless a newer one is known.
    pub fn learn(&mut self, shard: ShardDescriptor) {
        self.shards.learn(shard);
    }

    /// Learns a shard from a node without a replica of it, and its leader if that is unknown.
    pub fn learn_route(&mut self, route: ShardRoute) {
        let lead = self.leaders.entry(route.shard.id.group()).or_default();
        lead.leader = lead.leader.or(route.leader);
        self.learn(route.shard);
    }

    /// Whether the leader for this key is unknown, or the replica that has responded for it. After a move, the former node
    /// still forwards the requests, but does not report the shard any more.
    pub(super) fn lacks_route(&self, key: &[u8], answered: Option<&Answered>) -> bool {
        let Some(shard) = self.shard_at(Anchor::At(key)) else {
            return true;
        };
        let is_unknown =
            |answered: &Answered| shard.replicas.iter().all(|replica| replica.id != answered.replica);
        answered.is_some_and(is_unknown)
            || self.leaders.get(&shard.id.group()).is_none_or(|known| known.leader.is_none())
    }

    /// Whether the members of the cluster are known.
    pub fn knows_members(&self) -> bool {
        !self.learned.is_empty()
    }

    /// Learns the leader from a response. False if the replica is unknown, or if it is a follower and the
    /// address of the leader is unknown. Then the routes should be updated.
    pub fn answered(&mut self, answered: &Answered) -> bool {
        let replica = self.shards.get(answered.shard).and_then(|shard| {
            let mut replicas = shard.replicas.iter();
            replicas.find(|replica| replica.id == answered.replica)
        });
        let Some(node) = replica.map(|replica| replica.node) else {
            return false;
        };
        let group = GroupId::Shard(answered.shard);
        let leader = &mut self.leaders.entry(group).or_default().leader;
        // A follower also responds, but forwards the request. It must not be kept as the leader.
        *leader = match answered.leader {
            true => Some(node),
            false => leader.filter(|known| *known != node),
        };
        answered.leader || leader.is_some_and(|leader| self.learned.contains_key(&leader))
    }

    /// Whether the response comes from the known shard for this anchor. It does not if that shard was merged
    /// into another one. Then the routes should be updated.
    pub fn is_from_known_shard(&self, anchor: Anchor<'_>, answers: &[Answered]) -> bool {
        match (self.shard_at(anchor), answers) {
            (Some(shard), [answer]) => shard.id == answer.shard,
            (Some(_), _) | (None, _) => true,
        }
    }

    /// Learns the leader from a redirect.
    pub fn redirected(&mut self, group: GroupId, leader: Option<NodeId>) {
        self.leaders.entry(group).or_default().leader = leader;
    }

    /// Records that `address` did not respond or returned an unusable response. Failures while it is avoided do not
    /// count, because one broken connection ends many requests.
    pub fn failed(&mut self, address: &str, now_ms: u64) {
        let known = self.avoided.get(address);
        if known.is_some_and(|known| now_ms < known.until_ms) {
            return;
        }
        let failures = known.map_or(0, |known| known.failures);
        let wait = AVOID_MS_FIRST << failures.min(10);
        self.avoided.insert(
            address.to_string(),
            Avoided { failures: failures + 1, until_ms: now_ms + wait.min(AVOID_MS_MAX) },
        );
    }

    /// Forgets the leaders at a silent node. Each request to it would cost a timeout, and its groups elect other leaders.
    pub(super) fn record_silence(&mut self, address: &str) {
        for known in self.leaders.values_mut() {
            known.leader.take_if(|leader| self.learned.get(leader).is_some_and(|known| known == address));
        }
    }

    /// Records that `address` has responded.
    pub fn reached(&mut self, address: &str) {
        if !self.avoided.is_empty() {
            self.avoided.remove(address);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_api::wire::request::GroupStatus;
    use quorate_base::types::node::Member;
    use quorate_base::types::shard::{Epoch, Replica};
    use quorate_base::types::{ClusterId, Incarnation, KeyRange, ReplicaId, ShardId, Timestamp};

    const SHARD: GroupId = GroupId::Shard(ShardId(1));

    fn member(id: u64) -> Member {
        Member {
            id: NodeId(id),
            incarnation: Incarnation([id as u8; 16]),
            name: format!("n{id}"),
            node_address: format!("n{id}:7401"),
            client_address: format!("n{id}:7400"),
        }
    }

    /// The status of node 1 in a cluster of three nodes, whose only shard has the replicas 11, 12 and 13.
    fn status(term: u64, leader: Option<u64>) -> NodeStatus {
        let replica = |node| Replica { id: ReplicaId(10 + node), node: NodeId(node) };
        NodeStatus {
            cluster: ClusterId([1; 16]),
            member: member(1),
            version: "0".into(),
            uptime_s: 1,
            ready: true,
            free_bytes: 1,
            disk_full_in_s: None,
            lineage: Default::default(),
            groups: vec![GroupStatus {
                group: SHARD,
                replica: ReplicaId(11),
                role: "follower".into(),
                leader: leader.map(NodeId),
                term,
                last_index: 1,
                applied_index: 1,
                purged_index: 0,
                shard: Some(ShardDescriptor {
                    id: ShardId(1),
                    range: KeyRange::ALL,
                    epoch: Epoch::default(),
                    replicas: vec![replica(1), replica(2), replica(3)],
                }),
                state_hash: None,
            }],
            members: vec![member(1), member(2), member(3)],
        }
    }

    fn answered(replica: u64, leader: bool) -> Answered {
        Answered {
            shard: ShardId(1),
            replica: ReplicaId(replica),
            leader,
            timestamp: Timestamp::ZERO,
            as_of: Timestamp::ZERO,
        }
    }

    fn routes() -> Routes {
        Routes::new(vec!["a:1".into(), "n2:7400".into()], 0)
    }

    #[test]
    fn the_answer_of_an_unknown_replica_shows_that_the_shard_has_moved() {
        let mut routes = routes();
        routes.observe(&status(1, Some(1)));
        assert!(!routes.lacks_route(b"a", Some(&answered(12, true))));
        assert!(routes.lacks_route(b"a", Some(&answered(14, true))));
    }

    #[test]
    fn several_failures_at_one_node_change_the_entry_once() {
        let mut routes = routes();
        assert_eq!(routes.entry(), "a:1");
        assert_eq!(routes.next_entry("a:1"), "n2:7400");
        assert_eq!(routes.next_entry("a:1"), "n2:7400");
        assert_eq!(routes.next_entry("n2:7400"), "a:1");
    }

    #[test]
    fn reported_members_become_entries() {
        let mut routes = routes();
        routes.observe(&status(1, None));
        assert_eq!(routes.candidates(), ["a:1", "n2:7400", "n1:7400", "n3:7400"]);
    }

    #[test]
    fn a_response_of_another_shard_shows_outdated_routes() {
        let mut routes = routes();
        let anchor = Anchor::At(b"k");
        assert!(routes.is_from_known_shard(anchor, &[answered(11, true)]), "nothing known yet");
        routes.observe(&status(1, Some(2)));
        assert!(routes.is_from_known_shard(anchor, &[answered(11, true)]));
        let absorber = Answered { shard: ShardId(9), ..answered(11, true) };
        assert!(!routes.is_from_known_shard(anchor, &[absorber]));
    }

    #[test]
    fn the_leader_is_learned_from_status_responses_and_redirects() {
        let mut routes = routes();
        assert!(!routes.answered(&answered(13, true)), "nothing known yet");
        routes.observe(&status(1, Some(2)));
        assert_eq!(routes.leader_at(Anchor::At(b"k"), 0).unwrap(), "n2:7400");
        assert!(routes.answered(&answered(11, false)));
        assert_eq!(routes.leader_of(SHARD, 0).unwrap(), "n2:7400");
        assert!(routes.answered(&answered(13, true)));
        assert_eq!(routes.leader_of(SHARD, 0).unwrap(), "n3:7400");
        routes.redirected(SHARD, Some(NodeId(1)));
        assert_eq!(routes.leader_of(SHARD, 0).unwrap(), "n1:7400");
        assert!(!routes.answered(&answered(99, true)), "a new replica");
    }

    #[test]
    fn routes_are_outdated_while_the_address_of_the_leader_is_unknown() {
        let mut routes = routes();
        let status = status(1, None);
        let shard = status.groups[0].shard.clone().unwrap();
        routes.learn_route(ShardRoute { shard, leader: Some(NodeId(3)) });
        assert!(!routes.answered(&answered(11, false)));
        routes.observe(&status);
        assert!(routes.answered(&answered(11, false)));
    }

    #[test]
    fn a_former_leader_is_removed_from_the_routes() {
        let mut routes = routes();
        routes.observe(&status(1, None));
        assert!(!routes.answered(&answered(11, false)), "no leader is known");
        routes.observe(&status(1, Some(2)));
        assert!(routes.answered(&answered(11, false)));
        assert!(!routes.answered(&answered(12, false)));
        assert_eq!(routes.leader_of(SHARD, 0), None);
        routes.observe(&status(2, Some(3)));
        assert_eq!(routes.leader_of(SHARD, 0).unwrap(), "n3:7400");
    }

    #[test]
    fn both_parts_of_a_split_shard_are_learned() {
        let mut routes = routes();
        let before = status(3, Some(1));
        routes.observe(&before);
        let whole = before.groups[0].shard.clone().unwrap();
        let (left, right) = whole.range.split_at("m".into()).unwrap();
        let half = |id, range| ShardDescriptor {
            id: ShardId(id),
            range,
            epoch: Epoch { conf: 0, bounds: 1 },
            replicas: whole.replicas.clone(),
        };
        let mut after = status(3, Some(1));
        after.groups[0].shard = Some(half(1, left));
        after.groups.push(GroupStatus {
            group: GroupId::Shard(ShardId(2)),
            leader: Some(NodeId(3)),
            shard: Some(half(2, right.clone())),
            ..after.groups[0].clone()
        });
        routes.observe(&after);
        let leader = |routes: &Routes, anchor| routes.leader_at(anchor, 0).unwrap();
        // An outdated status with the shard before the split.
        routes.observe(&before);
        assert_eq!(leader(&routes, Anchor::At(b"a")), "n1:7400");
        assert_eq!(leader(&routes, Anchor::At(b"m")), "n3:7400");
        assert_eq!(leader(&routes, Anchor::Before(Some(b"m"))), "n1:7400");
        assert_eq!(leader(&routes, Anchor::Before(None)), "n3:7400");
        assert_eq!(routes.range_with(b"x"), Some(right));
    }

    #[test]
    fn an_older_status_does_not_replace_a_newer_one() {
        let mut routes = routes();
        routes.observe(&status(5, Some(3)));
        routes.observe(&status(4, Some(2)));
        assert_eq!(routes.leader_of(SHARD, 0).unwrap(), "n3:7400");
    }

    #[test]
    fn a_leader_that_cannot_be_reached_is_avoided_for_longer_each_time() {
        let mut routes = routes();
        routes.observe(&status(1, Some(3)));
        routes.failed("n3:7400", 0);
        // Another request on the same connection.
        routes.failed("n3:7400", 1);
        assert_eq!(routes.leader_of(SHARD, 999), None);
        assert!(routes.leader_of(SHARD, 1_000).is_some());
        routes.failed("n3:7400", 1_000);
        assert_eq!(routes.leader_of(SHARD, 2_999), None);
        routes.reached("n3:7400");
        assert!(routes.leader_of(SHARD, 2_000).is_some());
    }

    #[test]
    fn a_client_returns_to_its_first_endpoint_and_never_to_a_later_one() {
        let mut routes = Routes::new(["a", "b", "c"].map(String::from).into(), 1);
        routes.next_entry("b");
        assert_eq!(routes.next_entry("c"), "a");
        assert_eq!(routes.take_endpoints_to_check(0), None);
        assert_eq!(routes.take_endpoints_to_check(RETURN_CHECK_MS).unwrap(), ["b", "c"]);

        routes.return_to("b");
        routes.return_to("c");
        assert_eq!(routes.entry(), "b");
    }
}
