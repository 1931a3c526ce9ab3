//! Adds a node to the cluster.

use tokio::time::Instant;
use tracing::warn;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{JoinRequest, JoinResponse};
use quorate_base::types::node::JoiningNode;
use quorate_base::types::report::{FEATURE_LEVEL_MIN, RELEASE_MIN};
use quorate_cluster::placement::{PlacementAnswer, PlacementCommand};

use crate::host::Host;

impl Host {
    /// Adds a node to the cluster. A repeated request returns the same id.
    pub async fn join(&self, join: JoinRequest, until: Instant) -> Result<JoinResponse> {
        self.check_joining_node(&join)?;
        self.check_name(&join.joining_node).await?;
        let joining_node = join.joining_node.clone();
        let command = PlacementCommand::AddMember(join.joining_node);
        let node = match self.cluster.placement.propose_until(command, until).await? {
            PlacementAnswer::Member(node) => node,
            other => return Err(Error::Internal(format!("placement has added no member: {other:?}"))),
        };
        if let Err(error) = self.cluster.members.learn(vec![joining_node.into_member(node)]).await {
            warn!(%error, "cannot store the list of members; it will be fetched again after a restart");
        }
        Ok(JoinResponse {
            node,
            cluster: self.cluster.formed.cluster,
            initial_nodes: self.cluster.formed.initial_nodes.clone(),
            members: self.cluster.members.list(),
        })
    }

    fn check_joining_node(&self, join: &JoinRequest) -> Result<()> {
        let JoinRequest { token, joining_node, feature_level } = join;
        if *token != self.cluster.formed.token {
            let reason = format!(
                "cluster {} was formed with another --initial-cluster-token than {token:?}; check the addresses in \
                 --join, or set the token of that cluster",
                self.cluster.formed.cluster
            );
            return Err(Error::invalid("token", reason));
        }
        if *feature_level < FEATURE_LEVEL_MIN {
            let reason = format!(
                "this program is from before release {RELEASE_MIN}, and cannot run in one cluster with quorate {}; use the \
                 version of the other nodes",
                env!("CARGO_PKG_VERSION")
            );
            return Err(Error::invalid("feature_level", reason));
        }
        if *feature_level < self.cluster.members.feature_level() {
            let reason = "all nodes of the cluster have a later version of quorate; use their version";
            return Err(Error::invalid("feature_level", reason));
        }
        if joining_node.name.is_empty() {
            return Err(Error::invalid("name", "must not be empty; set --name"));
        }
        if joining_node.node_address.is_empty() || joining_node.client_address.is_empty() {
            let reason = "a joining node must send its client and node addresses";
            return Err(Error::invalid("node_address", reason));
        }
        match self.cluster.formed.node_of(joining_node.incarnation) {
            Some(initial_node) => Err(Error::invalid(
                "incarnation",
                format!(
                    "the data directory is an old copy of the one of {initial_node}, an initial node of the cluster; start this node with an empty data directory"
                ),
            )),
            None => Ok(()),
        }
    }

    /// Rejects a name that a running node has. A node that has lost its disk may join under its former name: its former
    /// identity no longer answers. This is not asked if the address is the same.
    async fn check_name(&self, joining_node: &JoiningNode) -> Result<()> {
        let JoiningNode { name, incarnation, node_address, .. } = joining_node;
        let others = self.cluster.members.list().into_iter().filter(|member| {
            member.name == *name && member.incarnation != *incarnation && member.node_address != *node_address
        });
        for other in others {
            if self.answers(other.id).await {
                let address = &other.node_address;
                let reason =
                    format!("the running node at {address} is called {name} too; choose another --name");
                return Err(Error::invalid("name", reason));
            }
        }
        Ok(())
    }
}
