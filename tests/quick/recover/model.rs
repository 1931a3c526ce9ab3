//! Nodes that answer the questions before a recovery.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use quorate::error::{Error, Result};
use quorate::node::recovery::{Census, Surveyor};
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::types::{ClusterId, Incarnation, NodeId};
use quorate::wire::request::{
    AdminRequest, AdminResponse, AppendRequest, AppendResponse, Call, Channel, Fence, NodeStatus, NodeSurvey,
    Recover, RecoveryRun, Request, Response, Route, Service, SnapshotHeader,
};

const OWN: ClusterId = ClusterId([1; 16]);
const FOREIGN: ClusterId = ClusterId([2; 16]);

/// An address at which the command reaches a node, and that no node knows.
pub fn tunnel_to(node: NodeId) -> String {
    format!("tunnel:{}", node.0)
}

#[derive(Debug, Clone)]
pub struct Node {
    /// As other nodes know it.
    pub member: Member,
    /// Where it really listens.
    pub address: String,
    pub is_running: bool,
    /// Whether the command needs a tunnel.
    pub is_hidden: bool,
    /// Whether it does not know the command's token.
    pub refuses_command: bool,
    /// The other members that it does not know.
    pub unknown: BTreeSet<NodeId>,
}

impl Node {
    pub fn new(id: u64) -> Node {
        // Some names are ids too.
        let name = if id.is_multiple_of(2) { format!("n{id}") } else { format!("host-{id}") };
        let member = Member { name, ..Member::removed(NodeId(id), Incarnation([id as u8; 16])) };
        let node = Node {
            member,
            address: String::new(),
            is_running: true,
            is_hidden: false,
            refuses_command: false,
            unknown: BTreeSet::new(),
        };
        node.at(&format!("host-{id}:7400"))
    }

    pub fn at(self, address: &str) -> Node {
        let member =
            Member { client_address: address.to_owned(), node_address: address.to_owned(), ..self.member };
        Node { member, address: address.to_owned(), ..self }
    }
}

#[derive(Debug, Clone, Default)]
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// The first node of a pair cannot call the second.
    pub cut: BTreeSet<(NodeId, NodeId)>,
    /// These links fail when the coordinator receives the request.
    pub cut_later: BTreeSet<(NodeId, NodeId)>,
    /// Another cluster answers there, unless a node of this one does.
    pub foreign_addresses: Vec<String>,
    pub fence: Option<Fence>,
}

impl Cluster {
    pub fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().filter(|node| node.is_running)
    }

    /// The nodes that answer the command at an endpoint, or that answer it or a survivor at a lost address that they know.
    pub fn answering(&self, endpoints: &[String], survivors: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let lost_of = |node| self.members_of(node).filter(|member| !survivors.contains(&member.id));
        let at_endpoints = endpoints.iter().filter_map(|address| self.for_command_at(address));
        let known_to_command = at_endpoints.clone().filter(|node| !node.refuses_command).flat_map(lost_of);
        let mut answering: Vec<&Node> = at_endpoints.collect();
        answering.extend(known_to_command.filter_map(|member| self.for_command_at(&member.client_address)));

        for survivor in self.running().filter(|node| survivors.contains(&node.member.id)) {
            let from = survivor.member.id;
            let called = lost_of(survivor).filter_map(|member| self.called(from, member.id));
            answering.extend(called.filter(|node| !self.cut_later.contains(&(from, node.member.id))));
        }
        answering.into_iter().map(|node| node.member.id).collect()
    }

    fn node(&self, id: NodeId) -> &Node {
        &self.nodes[id.0 as usize - 1]
    }

    fn members_of<'a>(&'a self, node: &'a Node) -> impl Iterator<Item = &'a Member> {
        let known = self
            .nodes
            .iter()
            .map(|other| &other.member)
            .filter(|other| **other == node.member || !node.unknown.contains(&other.id));
        known.filter(|member| self.fence.as_ref().is_none_or(|fence| !fence.lost.contains(member)))
    }

    fn at(&self, address: &str) -> Option<&Node> {
        self.running().find(|node| node.address == address)
    }

    fn for_command_at(&self, address: &str) -> Option<&Node> {
        let tunneled = self.running().find(|node| tunnel_to(node.member.id) == address);
        tunneled.or(self.at(address).filter(|node| !node.is_hidden))
    }

    /// The node that answers a call to the address of a member.
    fn called(&self, from: NodeId, to: NodeId) -> Option<&Node> {
        if from == to {
            return Some(self.node(to));
        }
        let member = self.members_of(self.node(from)).find(|member| member.id == to)?;
        self.at(&member.node_address).filter(|node| !self.cut.contains(&(from, node.member.id)))
    }

    fn call(&self, from: NodeId, to: NodeId) -> Result<&Node> {
        self.called(from, to)
            .filter(|node| node.member.id == to)
            .ok_or_else(|| Error::unavailable(to, "no answer"))
    }

    fn status(&self, node: &Node, cluster: ClusterId) -> AdminResponse {
        AdminResponse::Status(Box::new(NodeStatus {
            cluster,
            member: node.member.clone(),
            version: String::new(),
            uptime_s: 0,
            ready: false,
            free_bytes: 0,
            disk_full_in_s: None,
            lineage: Default::default(),
            groups: Vec::new(),
            members: self.members_of(node).cloned().collect(),
        }))
    }
}

/// The channel of the command. Clones share the cluster.
#[derive(Clone)]
pub struct Network {
    cluster: Arc<Mutex<Cluster>>,
    survivors: Arc<Mutex<BTreeSet<NodeId>>>,
}

impl Network {
    pub fn of(cluster: Cluster) -> Network {
        Network { cluster: Arc::new(Mutex::new(cluster)), survivors: Arc::default() }
    }

    /// Those of the last census.
    pub fn survivors(&self) -> BTreeSet<NodeId> {
        self.survivors.lock().unwrap().clone()
    }

    async fn answer(self, address: String, call: Call) -> Result<AdminResponse> {
        let cluster = self.cluster.lock().unwrap().clone();
        let node = match cluster.for_command_at(&address) {
            Some(node) if node.refuses_command => {
                return Err(Error::Unauthenticated { reason: "unknown token".to_owned() });
            }
            Some(node) => node,
            None if !cluster.foreign_addresses.contains(&address) => {
                return Err(Error::unavailable(address, "no answer"));
            }
            None if call.cluster == Some(OWN) => {
                return Err(Error::WrongCluster { expected: OWN, actual: FOREIGN });
            }
            None => return Ok(cluster.status(cluster.nodes.last().unwrap(), FOREIGN)),
        };

        match call.request {
            Request::Admin(AdminRequest::Status(_)) => Ok(cluster.status(node, OWN)),
            Request::Admin(AdminRequest::Overview(_)) => Ok(AdminResponse::Overview(Box::default())),
            Request::Admin(AdminRequest::Inspect(query)) => cluster
                .call(node.member.id, query.node.unwrap())
                .map(|_| AdminResponse::Inspect(Box::default())),
            Request::Admin(AdminRequest::Recover(recover)) => {
                self.cluster.lock().unwrap().cut.extend(&cluster.cut_later);
                self.recover(node.member.id, recover).await
            }
            other => panic!("unexpected {other:?}"),
        }
    }

    async fn recover(&self, here: NodeId, recover: Recover) -> Result<AdminResponse> {
        let Census { survivors, lost } =
            Census::take(here, &Coordinator { here, cluster: &self.cluster }, &recover).await?;
        *self.survivors.lock().unwrap() = survivors.into_iter().collect();
        if let Some(plan) = recover.request.plan {
            self.cluster.lock().unwrap().fence = Some(Fence { run: RecoveryRun::default(), plan, lost });
        }
        Ok(AdminResponse::Recover(Box::default()))
    }
}

struct Coordinator<'a> {
    here: NodeId,
    cluster: &'a Mutex<Cluster>,
}

impl Surveyor for Coordinator<'_> {
    fn learn(&self, member: &Member) {
        self.cluster.lock().unwrap().nodes[self.here.0 as usize - 1].unknown.remove(&member.id);
    }

    async fn survey_node(&self, node: NodeId, probed: &[NodeId], _deadline: Duration) -> Result<NodeSurvey> {
        let cluster = self.cluster.lock().unwrap();
        Ok(NodeSurvey {
            members: cluster.members_of(cluster.call(self.here, node)?).cloned().collect(),
            answering: probed
                .iter()
                .filter_map(|lost| Some(cluster.called(node, *lost)?.member.id))
                .collect(),
            fence: cluster.fence.clone(),
            ..NodeSurvey::default()
        })
    }
}

impl Channel for Network {
    fn node(&self, _id: NodeId) -> Arc<dyn Service> {
        unreachable!("a command knows only addresses")
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        Arc::new(Connection { network: self.clone(), address: address.to_owned() })
    }

    fn learn(&self, _member: Member) {}
}

struct Connection {
    network: Network,
    address: String,
}

impl Service for Connection {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        self.network
            .clone()
            .answer(self.address.clone(), call)
            .map(|answer| answer.map(Response::Admin))
            .boxed()
    }

    fn append(
        &self,
        _: Route,
        _: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        unreachable!("a command sends no entries")
    }

    fn snapshot(
        &self,
        _: SnapshotHeader,
        _: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        unreachable!("a command sends no snapshot")
    }
}
