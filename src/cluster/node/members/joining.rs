//! Joins an existing cluster: requests membership from its nodes and stores the response.
//!
//! The node id belongs to the incarnation, which was synced before the first packet. So a node that repeats
//! the request after a lost response or a crash gets the same id, and a wiped disk gets a new one. The node
//! has joined when its identity file contains the id.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use quorate_api::error::Error;
use quorate_api::wire::request::{Call, Channel, InternalRequest, JoinRequest, JoinResponse};
use quorate_base::env::tasks::offload;
use quorate_base::types::NodeId;
use quorate_base::types::node::{JoiningNode, Member};
use quorate_base::types::report::FEATURE_LEVEL;

use crate::node::members::formation_driver::Setup;
use crate::node::members::identity::{DataDirectory, IdentityError};
use crate::node::members::initial_nodes::InitialNodeList;

/// How long the node tries to join: the cluster's nodes may be starting too.
const JOIN_MAX: Duration = Duration::from_secs(60);
/// How long one node may take to answer. It may have to wait for an election in the placement group.
const ATTEMPT_MAX: Duration = Duration::from_secs(6);
/// The pause after all addresses have failed.
const ROUND_PAUSE: Duration = Duration::from_millis(500);

/// Why a node could not join. It can try again with the same data directory.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No node has accepted the request.
    #[error(
        "--join {addresses}: no node accepted this one within {} s. Last error: {last}. Check that these are \
         node addresses (port 7401 by default) and that most of the cluster's initial nodes are running; \
         then start this node again. If a majority of the nodes is permanently lost, see `quorate recover --help`",
        after.as_secs()
    )]
    NoAnswer {
        addresses: String,
        /// How long the node has tried.
        after: Duration,
        last: Error,
    },
    /// The cluster refuses this node.
    #[error("the node at {address} refused to let this node join: {reason}")]
    Refused {
        /// The address of the node that refused.
        address: String,
        /// Why.
        reason: String,
    },
    /// The data directory may already belong to a cluster.
    #[error(
        "--join: this data directory has confirmed the list of --initial-cluster, and that cluster may exist \
         by now. Start the node with its old flags, or with an empty data directory"
    )]
    Forming,
    /// The data directory failed.
    #[error(transparent)]
    Identity(#[from] IdentityError),
}

/// Joins the cluster that `setup.join` names. Returns the data directory and all members of the cluster.
/// Dropping the call is safe, like a crash: the next start repeats the request and gets the same id.
pub async fn join(
    setup: &Setup,
    directory: DataDirectory,
    channel: &Arc<dyn Channel>,
) -> Result<(DataDirectory, Vec<Member>), JoinError> {
    if !directory.record().confirmed.is_empty() {
        return Err(JoinError::Forming);
    }
    join_through(&setup.join, setup, directory, channel).await
}

/// Like [`join`], through other addresses, and also with a data directory that has confirmed a list.
pub(super) async fn join_through(
    addresses: &[String],
    setup: &Setup,
    directory: DataDirectory,
    channel: &Arc<dyn Channel>,
) -> Result<(DataDirectory, Vec<Member>), JoinError> {
    let request = JoinRequest {
        token: setup.token.clone(),
        joining_node: JoiningNode {
            incarnation: directory.incarnation(),
            name: setup.name.clone(),
            node_address: setup.node_address.clone(),
            client_address: setup.client_address.clone(),
        },
        feature_level: FEATURE_LEVEL,
    };
    let (address, joined) = request_to_join(addresses, &request, channel).await?;
    let list = check(&joined, &setup.token)
        .map_err(|reason| JoinError::Refused { address: address.clone(), reason })?;
    info!(cluster = %joined.cluster, node = %joined.node, by = address, "joined");
    let directory = record_membership(directory, list, joined.node).await?;
    Ok((directory, joined.members))
}

/// Tries one address after the other until a node accepts or refuses.
async fn request_to_join(
    addresses: &[String],
    request: &JoinRequest,
    channel: &Arc<dyn Channel>,
) -> Result<(String, JoinResponse), JoinError> {
    let until = Instant::now() + JOIN_MAX;
    loop {
        let mut last = Error::unavailable("the cluster", "--join has no address");
        for address in addresses {
            let join = InternalRequest::join(request.clone());
            let call = Call { request: join, deadline: ATTEMPT_MAX, forwarded: false, cluster: None };
            last = match channel.address(address).ask(call).await {
                Ok(joined) => return Ok((address.clone(), joined)),
                Err(Error::Invalid { reason, .. }) => {
                    let address = address.clone();
                    return Err(JoinError::Refused { address, reason });
                }
                Err(error) => error,
            };
            warn!(address, error = %last, "join request failed");
        }
        if Instant::now() >= until {
            return Err(JoinError::NoAnswer { addresses: addresses.join(","), after: JOIN_MAX, last });
        }
        sleep(ROUND_PAUSE).await;
    }
}

/// Checks the response for contradictions and returns the list of initial nodes.
fn check(joined: &JoinResponse, token: &str) -> Result<InitialNodeList, String> {
    let list = InitialNodeList::new(token.to_owned(), joined.initial_nodes.clone());
    if list.id() != joined.cluster {
        return Err(format!("its initial nodes hash to cluster {}, not to {}", list.id(), joined.cluster));
    }
    if joined.node.0 <= joined.initial_nodes.len() as u64 {
        return Err(format!("it assigned {}, the id of an initial node", joined.node));
    }
    Ok(list)
}

async fn record_membership(
    mut directory: DataDirectory,
    list: InitialNodeList,
    node: NodeId,
) -> Result<DataDirectory, IdentityError> {
    offload(move || {
        let record = directory.record().with_joined(list, node);
        directory.save(record)?;
        Ok(directory)
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;
    use std::path::Path;
    use std::sync::Mutex;

    use bytes::Bytes;
    use futures::FutureExt;
    use futures::future::BoxFuture;
    use futures::stream::BoxStream;

    use super::*;
    use quorate_api::error::Result;
    use quorate_api::wire::channel::GrpcChannel;
    use quorate_api::wire::request::{
        AppendRequest, AppendResponse, InitialNode, InternalResponse, Request, Response, Route, Service,
        SnapshotHeader,
    };
    use quorate_base::env::files::DiskFiles;
    use quorate_base::types::Incarnation;
    use quorate_base::types::log::Vote;

    /// Returns the prepared answers in order, whatever the address, and then connection errors. Records the
    /// requests.
    #[derive(Clone, Default)]
    struct Cluster {
        answers: Arc<Mutex<VecDeque<Result<Response>>>>,
        asked: Arc<Mutex<Vec<Request>>>,
    }

    impl Channel for Cluster {
        fn node(&self, id: NodeId) -> Arc<dyn Service> {
            GrpcChannel::of_client().node(id)
        }

        fn address(&self, _: &str) -> Arc<dyn Service> {
            Arc::new(self.clone())
        }

        fn learn(&self, _: Member) {}
    }

    impl Service for Cluster {
        fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
            self.asked.lock().unwrap().push(call.request);
            let answer = self.answers.lock().unwrap().pop_front();
            let unreachable = || Err(Error::unavailable("a", "no connection"));
            futures::future::ready(answer.unwrap_or_else(unreachable)).boxed()
        }

        fn append(
            &self,
            _: Route,
            _: BoxStream<'static, AppendRequest>,
        ) -> BoxStream<'static, Result<AppendResponse>> {
            panic!("a joining node sends no entries")
        }

        fn snapshot(
            &self,
            _: SnapshotHeader,
            _: BoxStream<'static, Result<Bytes>>,
        ) -> BoxFuture<'static, Result<Vote>> {
            panic!("a joining node sends no snapshot")
        }
    }

    fn directory(path: &Path) -> DataDirectory {
        DataDirectory::open(Arc::new(DiskFiles), path, "n4", Incarnation([4; 16])).unwrap()
    }

    fn initial_node() -> InitialNode {
        InitialNode {
            name: "n1".into(),
            incarnation: Incarnation([1; 16]),
            node_address: "n1:7401".into(),
            client_address: "n1:7400".into(),
        }
    }

    fn joined(node: u64) -> JoinResponse {
        JoinResponse {
            node: NodeId(node),
            cluster: InitialNodeList::new("t".into(), vec![initial_node()]).id(),
            initial_nodes: vec![initial_node()],
            members: Vec::new(),
        }
    }

    async fn joins(
        directory: DataDirectory,
        answers: Vec<Result<Response>>,
    ) -> (Result<DataDirectory, JoinError>, Vec<Request>) {
        let cluster = Cluster::default();
        cluster.answers.lock().unwrap().extend(answers);
        let setup = Setup {
            name: "n4".into(),
            initial_cluster: Vec::new(),
            token: "t".into(),
            join: vec!["a:7401".into(), "b:7401".into()],
            auto_join: false,
            node_address: "n4:7401".into(),
            client_address: "n4:7400".into(),
            command: String::new(),
        };
        let channel: Arc<dyn Channel> = Arc::new(cluster.clone());
        let ended = join(&setup, directory, &channel).await;
        let asked = std::mem::take(&mut *cluster.asked.lock().unwrap());
        (ended.map(|(directory, _)| directory), asked)
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_retries_until_it_is_accepted_and_stores_its_id() {
        let dir = tempfile::tempdir().unwrap();
        let starting = || Err(Error::unavailable("the node", "it is starting"));
        let answers = vec![
            starting(),
            starting(),
            starting(),
            Ok(Response::Internal(InternalResponse::Join(joined(9)))),
        ];
        let (ended, asked) = joins(directory(dir.path()), answers).await;
        let directory = ended.unwrap();
        assert_eq!(directory.node(), Some(NodeId(9)));
        assert_eq!(directory.formed().unwrap().cluster, joined(9).cluster);
        assert_eq!(asked.len(), 4);
        for request in asked {
            let Request::Internal(InternalRequest::Join(request)) = request else {
                panic!("asked {request:?}");
            };
            assert_eq!(request.joining_node.incarnation, Incarnation([4; 16]));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_is_final_and_names_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let no = Err(Error::invalid("token", "another one"));
        let (ended, asked) = joins(directory(dir.path()), vec![no]).await;
        let error = ended.unwrap_err().to_string();
        assert!(error.contains("a:7401") && error.contains("another one"), "{error}");
        assert_eq!(asked.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn an_inconsistent_response_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let forged = JoinResponse { cluster: quorate_base::types::ClusterId([7; 16]), ..joined(9) };
        for answer in [forged, joined(1), joined(0)] {
            let answers = vec![Ok(Response::Internal(InternalResponse::Join(answer)))];
            let (ended, _) = joins(opened_again(dir.path()).await, answers).await;
            assert!(matches!(ended, Err(JoinError::Refused { .. })));
        }
        assert_eq!(opened_again(dir.path()).await.node(), None);
    }

    /// A released lock may be held a little longer by a child process that another test is starting.
    async fn opened_again(path: &Path) -> DataDirectory {
        loop {
            let opened = DataDirectory::open(Arc::new(DiskFiles), path, "n4", Incarnation([4; 16]));
            match opened {
                Err(IdentityError::InUse { .. }) => tokio::task::yield_now().await,
                other => return other.unwrap(),
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn without_an_answer_joining_fails_after_a_minute_with_the_addresses() {
        let dir = tempfile::tempdir().unwrap();
        let began = Instant::now();
        let (ended, asked) = joins(directory(dir.path()), Vec::new()).await;
        let error = ended.unwrap_err().to_string();
        assert!(error.contains("a:7401,b:7401") && error.contains("no connection"), "{error}");
        assert!(began.elapsed() >= JOIN_MAX && asked.len() > 100);
    }

    #[tokio::test(start_paused = true)]
    async fn a_directory_that_has_confirmed_a_list_cannot_join() {
        let dir = tempfile::tempdir().unwrap();
        let mut directory = directory(dir.path());
        let own = InitialNode { incarnation: Incarnation([4; 16]), ..initial_node() };
        let mut record = directory.record().clone();
        record.confirmed.push(InitialNodeList::new("t".into(), vec![own]));
        directory.save(record).unwrap();
        let (ended, asked) =
            joins(directory, vec![Ok(Response::Internal(InternalResponse::Join(joined(9))))]).await;
        assert!(matches!(ended, Err(JoinError::Forming)));
        assert!(asked.is_empty());
    }
}
