//! Finds the node for a key without a replica on this node. `routes.rs` decides; this file sends the
//! requests.
//!
//! Routes usually come from placement. If there is none for a key, placement may be down, so all other nodes
//! are asked. A placed key is found as long as one of its replicas is up.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep, timeout_at};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Call, Channel, RoutingRequest, ShardRoute};
use quorate_base::env::sync::Locked;
use quorate_base::types::node::Identity;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::{Key, NodeId, ShardId};

use crate::node::members::member_list::Members;
use crate::node::replicas::registry::Registry;
use crate::node::replicas::replica::Replica;
use crate::node::replicas::sweep::Sweep;
use crate::node::routing::round_trips::RoundTrips;
use crate::node::routing::routes::{Routes, Target};

/// How long the other nodes may take to answer.
const LOCATE_MAX: Duration = Duration::from_millis(500);
/// How long to wait for a newer route after the first one, since all nodes were asked at the same time.
const NEWER_ROUTE_MAX: Duration = Duration::from_millis(20);
/// Concurrent lookups at other nodes. Full: further requests wait, and usually find the routes that earlier
/// lookups have returned.
const ASKING_MAX: usize = 8;

/// The routes of this node, for all components that forward requests.
pub struct Router {
    me: Identity,
    registry: Arc<Registry>,
    members: Arc<Members>,
    channel: Arc<dyn Channel>,
    /// Never held during an await.
    routes: Mutex<Routes>,
    /// The number of the routes' last change.
    changed: watch::Sender<u64>,
    asking: Semaphore,
    /// The routes count time from here.
    began: Instant,
}

impl Router {
    /// Creates the router of node `me` without routes.
    pub fn new(
        me: Identity,
        registry: Arc<Registry>,
        members: Arc<Members>,
        channel: Arc<dyn Channel>,
    ) -> Router {
        Router {
            me,
            registry,
            members,
            channel,
            routes: Mutex::default(),
            changed: watch::Sender::new(0),
            asking: Semaphore::new(ASKING_MAX),
            began: Instant::now(),
        }
    }

    /// Updates a shard, and its leader if that is known.
    pub fn learn(&self, shard: &ShardDescriptor, leader: Option<NodeId>) {
        self.with_routes(|routes| routes.learn(shard, leader));
    }

    /// Updates the routes of this node's own shards, for clients that request all routes.
    pub fn learn_own(&self, sweep: &mut Sweep) {
        for replica in sweep.next(&self.registry) {
            self.learn(&replica.reader().row().descriptor, self.leader_of(&replica));
        }
    }

    /// The target for a key, which is never this node. An empty key is in the first shard. Without a route,
    /// asks the other nodes for up to 500 ms. Cancel-safe.
    pub async fn target(&self, key: &[u8], until: Instant) -> Result<Target> {
        if let Some(target) = self.known_target(key) {
            return Ok(target);
        }
        let until = until.min(Instant::now() + LOCATE_MAX);
        let asking = timeout_at(until, self.asking.acquire()).await;
        if asking.is_ok() && self.known_target(key).is_none() {
            self.ask_all(key, until).await;
        }
        self.known_target(key).ok_or_else(|| no_known_node(key))
    }

    /// The nearest replica of the target's shard, if it is known.
    pub fn nearest(&self, target: Target, round_trips: &RoundTrips) -> Option<Target> {
        let nodes = self.with_routes(|routes| routes.replica_nodes(target.shard));
        Some(Target { node: round_trips.nearest(nodes.into_iter())?, ..target })
    }

    /// The target for a shard, which is never this node.
    pub fn target_of(&self, shard: ShardId) -> Result<Target> {
        let known = self.with_routes(|routes| routes.target_of(shard, self.me.node));
        known.ok_or_else(|| Error::NotFound { what: format!("a route to {shard}") })
    }

    /// Returns when another node than the target is known to lead its shard. Cancel-safe.
    pub async fn leader_replaced(&self, target: Target) {
        let mut changed = self.changed.subscribe();
        let is_replaced = || self.with_routes(|routes| routes.has_other_leader(target, self.me.node));
        // The sender exists as long as `self`, so only a change ends the wait.
        while !is_replaced() && changed.changed().await.is_ok() {}
    }

    /// See [`Routes::is_new`].
    pub fn is_new(&self, shard: ShardId) -> bool {
        self.with_routes(|routes| routes.is_new(shard))
    }

    /// See [`Routes::is_working`].
    pub fn is_working(&self, target: Target) -> bool {
        self.with_routes(|routes| routes.is_working(target, self.began.elapsed()))
    }

    /// Returns when the target has completed no request as the leader of its shard for this long, from now on. Cancel-safe.
    pub async fn silence(&self, target: Target, time: Duration) {
        let mut silent_for = Duration::ZERO;
        while silent_for < time {
            sleep(time - silent_for).await;
            let since = self.with_routes(|routes| routes.time_since_completion(target, self.began.elapsed()));
            silent_for = since.unwrap_or(time);
        }
    }

    /// See [`Routes::reached`].
    pub fn reached(&self, target: Target) {
        self.with_routes(|routes| routes.reached(target));
    }

    /// See [`Routes::reached_leader`].
    pub fn reached_leader(&self, target: Target) {
        self.with_routes(|routes| routes.reached_leader(target, self.began.elapsed()));
    }

    /// See [`Routes::reached_follower`].
    pub fn reached_follower(&self, target: Target) {
        self.with_routes(|routes| routes.reached_follower(target));
    }

    /// The target has failed with this error.
    pub fn refused(&self, target: Target, error: &Error) {
        self.with_routes(|routes| {
            if routes.is_news(target, error, self.me.node, self.began.elapsed()) {
                routes.refused(target, error);
            }
        });
    }

    /// The shard with a key, from this node's replicas or else from its routes. The routes also know of splits that a replica
    /// here has not applied yet.
    pub fn locate(&self, key: &[u8]) -> Result<ShardRoute> {
        let own = self.registry.shard_of(key).ok().map(|replica| self.own_route(&replica));
        let known = self.with_routes(|routes| match own {
            Some(own) => routes.split_from(&own.shard, key).or(Some(own)),
            None => routes.locate(key),
        });
        known.ok_or_else(|| Error::NotFound { what: format!("the shard with key {:?}", shown(key)) })
    }

    /// All routes that have changed since the change numbered `since`, and the number for the next call. 0
    /// returns all routes at once. Otherwise waits for a change, until `until` at most. Cancel-safe.
    pub async fn changes_since(&self, since: u64, until: Instant) -> (u64, Vec<ShardRoute>) {
        if since == 0 {
            self.learn_own(&mut Sweep::default());
        } else {
            let mut changed = self.changed.subscribe();
            let change = changed.wait_for(|last| *last > since);
            let _ = timeout_at(until, change).await;
        }
        self.with_routes(|routes| (routes.changes(), routes.changes_since(since)))
    }

    pub fn known(&self) -> Vec<ShardDescriptor> {
        let routes = self.with_routes(|routes| routes.changes_since(0));
        routes.into_iter().map(|route| route.shard).collect()
    }

    /// Like [`Router::known`], without copies. `visit` must not use the router.
    pub fn for_each_shard(&self, visit: impl FnMut(&ShardDescriptor)) {
        self.with_routes(|routes| routes.shards().for_each(visit));
    }

    /// The shards whose target is none of these nodes.
    pub fn shards_not_routed_to(&self, nodes: &BTreeSet<NodeId>) -> Vec<ShardDescriptor> {
        self.with_routes(|routes| {
            let target = |shard: &ShardDescriptor| routes.target_of(shard.id, self.me.node);
            let elsewhere =
                routes.shards().filter(|shard| target(shard).is_some_and(|it| !nodes.contains(&it.node)));
            elsewhere.cloned().collect()
        })
    }

    /// See [`Routes::take_unanswered`].
    pub fn take_unanswered(&self) -> Vec<ShardDescriptor> {
        self.with_routes(Routes::take_unanswered)
    }

    fn own_route(&self, replica: &Replica) -> ShardRoute {
        ShardRoute { shard: replica.reader().descriptor(), leader: self.leader_of(replica) }
    }

    fn leader_of(&self, replica: &Replica) -> Option<NodeId> {
        replica.group().leader(self.me.node)
    }

    fn known_target(&self, key: &[u8]) -> Option<Target> {
        self.with_routes(|routes| routes.target(key, self.me.node))
    }

    /// Asks all members at once and stores their routes, until all have answered or shortly after the first
    /// useful answer.
    async fn ask_all(&self, key: &[u8], until: Instant) {
        let others = self.members.list().into_iter();
        let others = others.filter(|member| member.id != self.me.node);
        let mut answers: FuturesUnordered<_> = others
            .map(|member| {
                let call = Call {
                    request: RoutingRequest::locate(Key::copy_from_slice(key)),
                    deadline: until.saturating_duration_since(Instant::now()),
                    forwarded: true,
                    cluster: Some(self.me.cluster),
                };
                self.channel.node(member.id).ask(call)
            })
            .collect();
        let mut until = until;
        while let Ok(Some(answer)) = timeout_at(until, answers.next()).await {
            let Ok(route) = answer else { continue };
            self.learn(&route.shard, route.leader);
            if self.known_target(key).is_some() {
                until = until.min(Instant::now() + NEWER_ROUTE_MAX);
            }
        }
    }

    fn with_routes<T>(&self, action: impl FnOnce(&mut Routes) -> T) -> T {
        let mut routes = self.routes.locked();
        let done = action(&mut routes);
        let changes = routes.changes();
        drop(routes);
        self.changed.send_if_modified(|last| {
            let is_new = *last < changes;
            *last = changes.max(*last);
            is_new
        });
        done
    }
}

fn no_known_node(key: &[u8]) -> Error {
    Error::unavailable(
        format!("the shard with key {:?}", shown(key)),
        "no node that answers has a route to it",
    )
}

fn shown(key: &[u8]) -> String {
    key.escape_ascii().to_string()
}
