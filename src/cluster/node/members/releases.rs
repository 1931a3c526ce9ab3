//! Refuses to start beside a running node from before [`RELEASE_MIN`]. This happens before the data directory gets the
//! present format, so the node can still return to its former program.
//!
//! Nodes that do not answer are not found. That is deliberate: a cluster of any release is upgraded by stopping all its nodes.
//! If such a node returns, the others exchange no messages with it until it is upgraded (`introductions.rs`).

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use quorate_api::error::Error;
use quorate_api::wire::request::{Call, Channel, FormResponse, InternalRequest, Service};
use quorate_base::env::files::Files;
use quorate_base::env::tasks::offload;
use quorate_base::types::report::{FEATURE_LEVEL_MIN, RELEASE_MIN};
use quorate_base::types::{ClusterId, Incarnation};

use crate::node::members::formation_driver::Setup;
use crate::node::members::identity;
use crate::node::members::member_list;

/// How long a node may take to answer. A new connection may take one second of it.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// A node of this cluster runs a release that is too old.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "the node at {address} runs a release from before {RELEASE_MIN}, which cannot be in one cluster with quorate {}. \
     Nothing was changed. Upgrade all nodes to 0.10.0 first, or stop all nodes and then start this version on each",
    env!("CARGO_PKG_VERSION")
)]
pub struct OutdatedNode {
    /// Its address for other nodes.
    pub address: String,
}

/// What a data directory says about the other nodes.
#[derive(Default)]
struct Saved {
    cluster: Option<ClusterId>,
    has_present_format: bool,
    feature_level: u32,
    addresses: Vec<String>,
}

/// What runs at an address.
enum Answer {
    NoMember,
    Outdated,
    /// With the addresses of the members that it knows.
    Recent {
        members: Vec<String>,
    },
}

/// Asks the nodes that the options or the data directory name, unless the directory proves that all are recent enough,
/// or no former program could open it any more.
pub async fn check(
    setup: &Setup,
    files: Arc<dyn Files>,
    directory: PathBuf,
    channel: &dyn Channel,
) -> Result<(), OutdatedNode> {
    // A directory that cannot be read is reported when it is opened.
    let saved = offload(move || read(files, &directory)).await.unwrap_or_default();
    if saved.has_present_format || saved.feature_level >= FEATURE_LEVEL_MIN {
        return Ok(());
    }
    let addresses = saved.addresses.into_iter().chain(setup.hints()).collect();
    match find_outdated(addresses, setup, saved.cluster, channel).await {
        Some(address) => Err(OutdatedNode { address }),
        None => Ok(()),
    }
}

/// Whether the program at an address is from before [`RELEASE_MIN`]; `None` without an answer. Cancel-safe.
pub(super) async fn is_outdated(address: &Arc<dyn Service>) -> Option<bool> {
    // Nodes tell their feature level only to placement, but `FindLedShards` came with `FEATURE_LEVEL_MIN`. A member that has
    // the call rejects it as invalid, because it does not name its receiver.
    match address.ask(call(InternalRequest::led_shards(Vec::new()))).await {
        Err(Error::Internal(_)) => Some(true),
        Err(Error::Invalid { .. }) => Some(false),
        _ => None,
    }
}

/// Asks at these addresses, and then the members that the answers name.
async fn find_outdated(
    mut due: BTreeSet<String>,
    setup: &Setup,
    cluster: Option<ClusterId>,
    channel: &dyn Channel,
) -> Option<String> {
    let mut asked = BTreeSet::from([setup.node_address.clone()]);
    loop {
        let round: Vec<String> = due.difference(&asked).cloned().collect();
        if round.is_empty() {
            return None;
        }
        let answers =
            join_all(round.iter().map(|address| ask(channel.address(address), setup, cluster))).await;
        for (address, answer) in round.into_iter().zip(answers) {
            match answer {
                Answer::Outdated => return Some(address),
                Answer::Recent { members } => due.extend(members),
                Answer::NoMember => {}
            }
            asked.insert(address);
        }
    }
}

/// `None` for a directory without a cluster. Blocks on the disk.
fn read(files: Arc<dyn Files>, directory: &Path) -> Option<Saved> {
    let formed = identity::saved_cluster(files.as_ref(), directory).ok()??;
    let has_present_format = identity::has_present_format(files.as_ref(), directory);
    let feature_level = member_list::saved_feature_level(Arc::clone(&files), directory).ok()?;
    let mut addresses = member_list::saved_addresses(files, directory).ok()?;
    addresses.extend(formed.initial_nodes.into_iter().map(|node| node.node_address));
    Some(Saved { cluster: Some(formed.cluster), has_present_format, feature_level, addresses })
}

/// Only members of `cluster` count or, without one, those of a cluster that this node would join.
async fn ask(node: Arc<dyn Service>, setup: &Setup, cluster: Option<ClusterId>) -> Answer {
    let Some(lacks_call) = is_outdated(&node).await else { return Answer::NoMember };
    let question = InternalRequest::form(setup.question(Incarnation([0; 16])));
    let Ok(FormResponse::Formed { token, cluster: theirs, welcome, .. }) = node.ask(call(question)).await
    else {
        return Answer::NoMember;
    };
    if cluster.map_or(token != setup.token, |own| own != theirs) {
        return Answer::NoMember;
    }
    if lacks_call {
        return Answer::Outdated;
    }
    let members = welcome.into_iter().flat_map(|welcome| welcome.members);
    Answer::Recent { members: members.map(|member| member.node_address).collect() }
}

fn call<Q>(request: Q) -> Call<Q> {
    Call { request, deadline: ANSWER_MAX, forwarded: false, cluster: None }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::FutureExt;
    use futures::future::BoxFuture;
    use futures::stream::BoxStream;

    use super::*;
    use quorate_api::error::Result;
    use quorate_api::wire::request::{
        AppendRequest, AppendResponse, InternalResponse, Request, Response, Route, SnapshotHeader,
    };
    use quorate_base::env::files::DiskFiles;
    use quorate_base::types::NodeId;
    use quorate_base::types::log::Vote;
    use quorate_base::types::node::Member;

    /// A node of a cluster with this token, which answers `FindLedShards` with this error.
    #[derive(Clone)]
    struct Peer(&'static str, Error);

    impl Channel for Peer {
        fn node(&self, _: NodeId) -> Arc<dyn Service> {
            panic!("the ids of nodes are not known yet")
        }

        fn address(&self, _: &str) -> Arc<dyn Service> {
            Arc::new(self.clone())
        }

        fn learn(&self, _: Member) {}
    }

    impl Service for Peer {
        fn call(&self, call: Call) -> BoxFuture<'static, Result<Response>> {
            let answer = match call.request {
                Request::Internal(InternalRequest::Form(_)) => {
                    Ok(Response::Internal(InternalResponse::Form(FormResponse::Formed {
                        token: self.0.to_owned(),
                        cluster: ClusterId([1; 16]),
                        initial_nodes: Vec::new(),
                        welcome: None,
                    })))
                }
                _ => Err(self.1.clone()),
            };
            futures::future::ready(answer).boxed()
        }

        fn append(
            &self,
            _: Route,
            _: BoxStream<'static, AppendRequest>,
        ) -> BoxStream<'static, Result<AppendResponse>> {
            panic!("the check sends no entries")
        }

        fn snapshot(
            &self,
            _: SnapshotHeader,
            _: BoxStream<'static, Result<Bytes>>,
        ) -> BoxFuture<'static, Result<Vote>> {
            panic!("the check sends no snapshot")
        }
    }

    async fn join(peer: Peer) -> Result<(), OutdatedNode> {
        let setup = Setup {
            name: "n4".to_owned(),
            initial_cluster: Vec::new(),
            token: "ours".to_owned(),
            join: vec!["n1:7401".to_owned()],
            auto_join: false,
            node_address: "n4:7401".to_owned(),
            client_address: "n4:7400".to_owned(),
            command: String::new(),
        };
        let directory = tempfile::tempdir().unwrap();
        check(&setup, Arc::new(DiskFiles), directory.path().to_owned(), &peer).await
    }

    #[tokio::test]
    async fn only_a_running_member_without_the_call_prevents_the_start() {
        let unknown_call = Error::Internal("not implemented".to_owned());
        let refusal = join(Peer("ours", unknown_call.clone())).await.unwrap_err().to_string();
        assert!(refusal.contains("n1:7401") && refusal.contains("Upgrade all nodes to 0.10.0"), "{refusal}");
        assert_eq!(join(Peer("another cluster", unknown_call)).await, Ok(()));
        assert_eq!(join(Peer("ours", Error::invalid("address", "no receiver"))).await, Ok(()));
        assert_eq!(join(Peer("ours", Error::unavailable("n1", "no connection"))).await, Ok(()));
    }
}
