//! The nodes and their state, as the etcd API reports them.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::time::{Instant, timeout};

use quorate_api::error::Result;
use quorate_api::etcd::names;
use quorate_api::wire::proto::etcd::{Member, ResponseHeader, StatusResponse};
use quorate_base::types::limits::FullKeyspace;
use quorate_base::types::node::DiskSpace;
use quorate_base::types::request::{Mutation, WriteKind};
use quorate_base::types::{NodeId, Value};

use crate::etcd::EtcdApi;
use crate::etcd::keys::scan;

/// How long a health check waits for a leader.
const HEALTH_MAX: Duration = Duration::from_secs(2);
const PUBLISH_MAX: Duration = Duration::from_secs(5);
/// More nodes than a cluster has.
const MEMBERS_MAX: u32 = 1_000;

/// What monitoring wants to know of a keyspace.
pub(crate) struct Numbers {
    /// Whether this node reaches its leader.
    pub(crate) has_leader: bool,
    /// The term of its Raft group, which rises with each change of the leader; 0 without a replica here.
    pub(crate) leader_changes: u64,
    /// The size with its history.
    pub(crate) bytes: i64,
    /// The newest known revision.
    pub(crate) revision: Option<i64>,
}

impl EtcdApi {
    /// Publishes the address of this API in the keyspace, for the list of members.
    pub(super) async fn publish(&self) -> Result<()> {
        let until = Instant::now() + PUBLISH_MAX;
        let (node, address) = (self.host()?.identity.node, self.0.url.clone());
        if self.addresses(until).await?.get(&node) == Some(&address) {
            return Ok(());
        }
        let put = Mutation::Put { key: names::member(node), value: Value::from(address) };
        let kind = WriteKind::Keys { conditions: Vec::new(), operations: vec![put] };
        self.0.keys.send(self.0.keys.stored_write(kind)?, until).await.map(drop)
    }

    async fn addresses(&self, until: Instant) -> Result<BTreeMap<NodeId, String>> {
        let page = self.page(scan(names::members(), MEMBERS_MAX, u32::MAX, None), until).await?;
        let known = page.items.into_iter().filter_map(|item| {
            let address = String::from_utf8(item.versioned.value.to_vec()).ok()?;
            Some((names::member_of(&item.key)?, address))
        });
        Ok(known.collect())
    }

    /// The nodes of the cluster.
    pub(crate) async fn members(&self, until: Instant) -> Result<Vec<Member>> {
        self.ensure_keyspace(until).await?;
        let mut addresses = self.addresses(until).await?;
        addresses.insert(self.host()?.identity.node, self.0.url.clone());
        // All ports of a node use TLS, or none.
        let scheme = self.0.url.split("://").next().unwrap_or("http");
        let members = self.host()?.cluster.members.list().into_iter().map(|member| Member {
            id: member.id.0,
            name: member.name,
            peer_ur_ls: vec![format!("{scheme}://{}", member.node_address)],
            client_ur_ls: addresses.get(&member.id).cloned().into_iter().collect(),
            is_learner: false,
        });
        Ok(members.collect())
    }

    /// Adds to a header what is the same in all answers of this node.
    pub(crate) fn header(&self, header: Option<ResponseHeader>) -> Option<ResponseHeader> {
        let host = self.host().ok()?;
        let revision = header.unwrap_or_default().revision;
        self.record_served_revision(revision);
        let [first @ .., _, _, _, _, _, _, _, _] = host.identity.cluster.0;
        Some(ResponseHeader {
            cluster_id: u64::from_be_bytes(first),
            member_id: host.identity.node.0,
            revision,
            // Left out: a keyspace can come into another Raft group, whose terms are lower. Patroni refuses every node
            // whose term is lower than the last one that it has seen.
            raft_term: 0,
        })
    }

    /// Whether this node has too little disk space for puts.
    pub(crate) fn is_short_of_space(&self) -> bool {
        self.host().is_ok_and(|host| host.disk.space.disk_space() < DiskSpace::Enough)
    }

    /// Whether the keyspace has reached its limit.
    pub(crate) fn is_full(&self) -> bool {
        let is_own = |full: &FullKeyspace| full.prefix == self.0.keys.keyspace().prefix;
        self.host().is_ok_and(|host| host.admission.fair_use.full_keyspaces().iter().any(is_own))
    }

    /// The release of etcd that the node reports. Clients choose features by it.
    pub(crate) fn version(&self) -> &str {
        &self.0.version
    }

    /// Whether this node is ready.
    pub(crate) fn is_ready(&self) -> bool {
        self.host().is_ok_and(|host| host.readiness.is_ready())
    }

    /// Whether this node can read keys now, with `may_be_old` without asking the leader.
    pub(crate) async fn can_read(&self, may_be_old: bool) -> bool {
        matches!(timeout(HEALTH_MAX, self.head(may_be_old)).await, Ok(Ok(_)))
    }

    /// The numbers for monitoring. Does not create the keyspace.
    pub(crate) async fn numbers(&self) -> Numbers {
        let newest = async |may_be_old| match timeout(HEALTH_MAX, self.head(may_be_old)).await {
            Ok(Ok(head)) => Some(head.revision),
            Ok(Err(_)) | Err(_) => None,
        };
        let current = newest(false).await;
        Numbers {
            has_leader: current.is_some(),
            leader_changes: self.local_group().map_or(0, |group| group.view().term),
            bytes: self.stored_bytes(),
            revision: match current {
                Some(revision) => Some(revision),
                None => newest(true).await,
            },
        }
    }

    /// The size of the keyspace on this node.
    fn stored_bytes(&self) -> i64 {
        // Clients take 0 for a node without data.
        self.0.keys.replica().map_or(1, |replica| replica.reader().row().size.bytes.max(1)) as i64
    }

    /// The state of this node.
    pub(crate) async fn status(&self, until: Instant) -> Result<StatusResponse> {
        self.ensure_keyspace(until).await?;
        let head = self.head(true).await?;
        let bytes = self.stored_bytes();
        let (leader, term, last, applied) = match self.local_group().map(|group| group.view()) {
            Some(view) => (view.leader, view.term, view.last_index, view.applied_index),
            None => (None, 0, 0, 0),
        };
        let header = ResponseHeader { revision: head.revision, ..Default::default() };
        Ok(StatusResponse {
            header: self.header(Some(header)),
            version: self.version().to_owned(),
            db_size: bytes,
            leader: leader.map_or(0, |leader| leader.node.0),
            raft_index: last,
            raft_term: term,
            raft_applied_index: applied,
            errors: Vec::new(),
            db_size_in_use: bytes,
            is_learner: false,
        })
    }
}
