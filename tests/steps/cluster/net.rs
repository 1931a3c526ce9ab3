//! The network of the test cluster. Calls go directly to the handler of the target node, on its threads. A
//! stopped node neither sends nor receives. Log entries for a replica can be delayed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt, stream};
use quorate::error::{Error, Result};
use quorate::server::host_cell::HostCell;
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::types::{GroupId, NodeId};
use quorate::wire::request::{
    APPENDS_IN_FLIGHT_MAX, AppendRequest, AppendResponse, Call, Channel, KeyRequest, Request, Response,
    Route, Service, SnapshotHeader,
};
use tokio::runtime::Handle;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

/// A node on the network.
#[derive(Clone)]
pub struct Reached {
    pub handler: HostCell,
    pub runtime: Handle,
    pub ended: CancellationToken,
}

/// All nodes on the network, and the delayed entries.
#[derive(Default)]
pub struct Net {
    nodes: Mutex<BTreeMap<NodeId, Reached>>,
    held: watch::Sender<BTreeSet<(NodeId, GroupId)>>,
}

impl Net {
    /// Connects a node to the network.
    pub fn put(&self, node: NodeId, reached: Reached) {
        self.nodes().insert(node, reached);
    }

    /// Disconnects all nodes.
    pub fn clear(&self) {
        self.nodes().clear();
    }

    /// Delays log entries of a group to a node until [`Net::unblock_entries`]. Heartbeats and votes still
    /// arrive.
    pub fn block_entries(&self, node: NodeId, group: GroupId) {
        self.held.send_modify(|held| {
            held.insert((node, group));
        });
    }

    /// Delivers all delayed entries.
    pub fn unblock_entries(&self) {
        self.held.send_modify(BTreeSet::clear);
    }

    /// The channel of a node until its end, or of a client.
    pub fn channel(self: &Arc<Net>, of: CancellationToken) -> Arc<dyn Channel> {
        let net = Arc::clone(self);
        Arc::new(Port { net, of })
    }

    fn find(&self, node: NodeId) -> Result<Reached> {
        let found = self.nodes().get(&node).cloned();
        found.filter(|reached| !reached.ended.is_cancelled()).ok_or_else(|| connection_lost(node))
    }

    fn nodes(&self) -> std::sync::MutexGuard<'_, BTreeMap<NodeId, Reached>> {
        self.nodes.lock().expect("nothing panics under this lock")
    }
}

fn connection_lost(node: NodeId) -> Error {
    Error::unavailable(node, "connection lost")
}

struct Port {
    net: Arc<Net>,
    of: CancellationToken,
}

impl Channel for Port {
    fn node(&self, id: NodeId) -> Arc<dyn Service> {
        Arc::new(Connection { net: Arc::clone(&self.net), from: self.of.clone(), to: id })
    }

    fn address(&self, _address: &str) -> Arc<dyn Service> {
        unreachable!("all nodes have ids from the start")
    }

    fn learn(&self, _member: Member) {}
}

struct Connection {
    net: Arc<Net>,
    from: CancellationToken,
    to: NodeId,
}

impl Connection {
    fn ends(&self, reached: &Reached) -> Ends {
        Ends { from: self.from.clone(), to: reached.ended.clone(), node: self.to }
    }
}

/// The two nodes of a connection.
#[derive(Clone)]
struct Ends {
    from: CancellationToken,
    to: CancellationToken,
    node: NodeId,
}

impl Ends {
    /// Returns when one of the nodes has ended.
    async fn either_ended(self) {
        tokio::select! {
            () = self.from.cancelled() => {}
            () = self.to.cancelled() => {}
        }
    }

    /// Runs until one of the nodes has ended. Then the result is lost.
    async fn carry<T>(self, answer: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.either_ended() => None,
            answer = answer => Some(answer),
        }
    }

    /// Relays the stream until one of the nodes has ended, and then returns an error.
    fn carry_stream<T: Send + 'static>(
        self,
        items: BoxStream<'static, Result<T>>,
    ) -> BoxStream<'static, Result<T>> {
        let carried = stream::unfold(Some(items), move |items| {
            let ends = self.clone();
            async move {
                let mut items = items?;
                let node = ends.node;
                match ends.carry(items.next()).await {
                    Some(item) => item.map(|item| (item, Some(items))),
                    None => Some((Err(connection_lost(node)), None)),
                }
            }
        });
        carried.boxed()
    }
}

/// The error for a lost call or answer.
fn lost(node: NodeId, request: &Request) -> Error {
    match request {
        Request::Keys(KeyRequest::Write(write)) => {
            Error::Unknown { request: write.id, reason: "the connection was lost".to_owned() }
        }
        _ => connection_lost(node),
    }
}

impl Service for Connection {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
        let reached = match self.net.find(self.to) {
            Ok(reached) => reached,
            Err(error) => return std::future::ready(Err(error)).boxed(),
        };
        let (ends, lost) = (self.ends(&reached), lost(self.to, &call.request));
        async move {
            let answer = reached.runtime.spawn(reached.handler.call(call));
            match ends.carry(answer).await {
                Some(Ok(answer)) => answer,
                Some(Err(_)) | None => Err(lost),
            }
        }
        .boxed()
    }

    fn append(
        &self,
        route: Route,
        requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse>> {
        let reached = match self.net.find(self.to) {
            Ok(reached) => reached,
            Err(error) => return stream::iter([Err(error)]).boxed(),
        };
        let ends = self.ends(&reached);
        let (destination, held) = ((self.to, route.group), self.net.held.clone());
        let requests = requests.then(move |request| {
            let mut held = held.subscribe();
            async move {
                let _ = held.wait_for(|held| !held.contains(&destination)).await;
                request
            }
        });
        let requests = requests.take_until(ends.clone().either_ended()).boxed();
        let (answered, mut answers) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        let taken = reached.runtime.spawn(async move {
            let mut answers = reached.handler.append(route, requests);
            while let Some(answer) = answers.next().await {
                if answered.send(answer).await.is_err() {
                    return;
                }
            }
        });
        let taken = AbortOnDropHandle::new(taken);
        let answers = stream::poll_fn(move |context| {
            let _taken = &taken;
            answers.poll_recv(context)
        });
        ends.carry_stream(answers.boxed())
    }

    fn snapshot(
        &self,
        header: SnapshotHeader,
        chunks: BoxStream<'static, Result<Bytes>>,
    ) -> BoxFuture<'static, Result<Vote>> {
        let reached = match self.net.find(self.to) {
            Ok(reached) => reached,
            Err(error) => return std::future::ready(Err(error)).boxed(),
        };
        let (ends, lost) = (self.ends(&reached), connection_lost(self.to));
        async move {
            let chunks = ends.clone().carry_stream(chunks);
            let handler = reached.handler.clone();
            let installed = reached.runtime.spawn(async move { handler.snapshot(header, chunks).await });
            match ends.carry(installed).await {
                Some(Ok(answer)) => answer,
                Some(Err(_)) | None => Err(lost),
            }
        }
        .boxed()
    }
}
