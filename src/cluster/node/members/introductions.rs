//! Announces this node's identity, address and start to the other nodes, and receives theirs: at each start
//! before the node votes, and then every few seconds. This needs no leader, so a cluster whose nodes have all
//! moved finds its members again. `starts.rs` decides which introductions to accept.
//!
//! The answers at a start also say what the node has acknowledged, so that it notices a restored disk (`raft/lost_entries.rs`).
//!
//! A node that was down during an upgrade may return with a release that is too old. Its introduction shows that.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};

use quorate_api::wire::identity::IdentityCell;
use quorate_api::wire::request::{
    Call, Channel, FormRequest, FormResponse, InitialNode, InternalRequest, Introduction, Objection, Service,
    Welcome,
};
use quorate_base::env::rng::Randomness;
use quorate_base::env::tasks::TaskResult;
use quorate_base::types::log::Acknowledgement;
use quorate_base::types::node::{Member, StartId};
use quorate_base::types::report::FEATURE_LEVEL_MIN;
use quorate_base::types::{ClusterId, NodeId};

use crate::node::members::identity::{DataDirectory, IdentityError};
use crate::node::members::member_list::{Members, hash_addresses};
use crate::node::members::starts::{Claim, Introduced, Start, check_claim};
use crate::node::members::{releases, starts};
use crate::placement::state::removal_notice;
use crate::raft::Fail;

/// How often the node introduces itself again: another node may have been away, or may have taken this one
/// for dead.
const INTERVAL: Duration = Duration::from_secs(3);
/// How long a process may take to report its identity. A new connection may take one second of it.
const IDENTIFY_MAX: Duration = Duration::from_millis(1_500);
/// How long a node may take to answer an introduction. It may have to call the old address first.
const INTRODUCTION_MAX: Duration = Duration::from_secs(4);
/// After this time, every running node that knows an address has introduced itself there, even if it waits for silent nodes.
pub(in crate::node) const ALL_INTRODUCED: Duration = Duration::from_secs(5);

/// Why this process must not run as the node: its data directory is a copy, or the node was removed. Nothing was changed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CopiedDirectory {
    /// The original is running.
    #[error(
        "this data directory is a copy: node {name} is running with the original at {address}. Nothing was \
         changed. To add a node to the cluster, start it with an empty data directory and --join {address}. \
         To create a new cluster with the same data, export it (quorate export copy.jsonl --endpoints \
         {client}), start a node with an empty data directory, and import the file there"
    )]
    Runs {
        name: String,
        /// The address for other nodes.
        address: String,
        /// The address for clients.
        client: String,
    },
    /// The node has run with a later version of the directory.
    #[error(
        "this data directory is an old copy: node {name} has run with a later version since, last at \
         {address}. This copy lacks votes and writes. Nothing was changed. Start the node with the latest \
         version of the directory, or join as a new node with an empty data directory and --join"
    )]
    Outdated {
        name: String,
        /// The node's last address for other nodes.
        address: String,
    },
    /// The node was removed from the cluster, for example as a lost node.
    #[error("{}", removal_notice(*.0))]
    Removed(NodeId),
}

impl From<Objection> for CopiedDirectory {
    fn from(objection: Objection) -> CopiedDirectory {
        match objection {
            Objection::Runs(member) => CopiedDirectory::Runs {
                name: member.name,
                address: member.node_address,
                client: member.client_address,
            },
            Objection::Outdated(member) if member.is_removed() => CopiedDirectory::Removed(member.id),
            Objection::Outdated(member) => {
                CopiedDirectory::Outdated { name: member.name, address: member.node_address }
            }
        }
    }
}

/// Returns what the replicas of a node have acknowledged to those of this one.
pub type AcknowledgedBy = Box<dyn Fn(NodeId) -> Vec<Acknowledgement> + Send + Sync>;

/// Sends and answers introductions. Cheap to clone.
#[derive(Clone)]
pub struct Introductions {
    shared: Arc<Shared>,
}

struct Shared {
    own: Introduction,
    /// The token with which the cluster was formed.
    token: String,
    /// Further addresses at which members may be reached.
    hints: Vec<String>,
    members: Arc<Members>,
    identity: IdentityCell,
    channel: Arc<dyn Channel>,
    /// Set when the replicas are open.
    acknowledged_by: OnceLock<AcknowledgedBy>,
}

impl std::fmt::Debug for Introductions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Introductions({:?})", self.shared.own)
    }
}

impl Introductions {
    /// Records a new start of this node, and prepares its introduction. From now on the calls of other nodes
    /// are checked against their last introductions. `hints` are addresses at which other nodes may be
    /// reached. Blocks on the disk.
    pub fn begin(
        directory: &mut DataDirectory,
        own: &Member,
        mut hints: Vec<String>,
        members: Arc<Members>,
        (identity, channel): (IdentityCell, Arc<dyn Channel>),
    ) -> Result<Introductions, IdentityError> {
        let formed = directory.formed();
        let formed = formed.expect("the server calls this after the cluster has formed");
        directory.record_start(Start {
            id: StartId(Randomness.number()),
            node_address: own.node_address.clone(),
        })?;
        let starts = directory.starts();
        identity.prove_with(&starts::recent_starts(starts));
        for known in members.introduced() {
            identity.introduce(known.member.id, known.start);
        }
        if members.list().len() > 1 {
            // If this directory is a copy, the original may run at the earlier address. A single-node cluster
            // has no other node to check with.
            hints.extend(starts::earlier_address(starts).map(str::to_owned));
        }
        let own = Introduction {
            cluster: formed.cluster,
            member: own.clone(),
            starts: starts.iter().map(|start| start.id).collect(),
            dry_run: false,
            addresses_hash: 0,
        };
        Ok(Introductions::new(own, formed.token, hints, members, (identity, channel)))
    }

    /// For a start that is recorded already. `token` is the one with which the cluster was formed.
    pub fn new(
        own: Introduction,
        token: String,
        hints: Vec<String>,
        members: Arc<Members>,
        (identity, channel): (IdentityCell, Arc<dyn Channel>),
    ) -> Introductions {
        let shared =
            Shared { own, token, hints, members, identity, channel, acknowledged_by: OnceLock::new() };
        Introductions { shared: Arc::new(shared) }
    }

    /// From now on tells starting nodes what they have acknowledged.
    pub fn report_acknowledgements(&self, acknowledged_by: AcknowledgedBy) {
        assert!(self.shared.acknowledged_by.set(acknowledged_by).is_ok(), "the replicas are opened once");
    }

    /// Answers another node's introduction. May first have to call the node's old address. Cancel-safe: the
    /// node repeats its introduction.
    pub async fn welcome(&self, request: &FormRequest) -> Welcome {
        let objection = match &request.introduction {
            Some(introduction) => self.shared.receive(introduction).await,
            None => None,
        };

        let Shared { own, members, .. } = &*self.shared;
        let knows_all =
            request.introduction.as_ref().is_some_and(|it| it.addresses_hash == members.addresses_hash());
        let members = if knows_all { Vec::new() } else { members.list() };

        let starting = request.introduction.as_ref().filter(|it| it.dry_run && it.cluster == own.cluster);
        let acknowledged = match (starting, self.shared.acknowledged_by.get()) {
            (Some(starting), Some(acknowledged_by)) => acknowledged_by(starting.member.id),
            _ => Vec::new(),
        };
        Welcome { from: own.clone(), objection, members, acknowledged }
    }

    /// Checks with all reachable nodes whether this process may run as the node. Changes nothing, except that it
    /// records a removal. Returns what this node has acknowledged to them.
    pub async fn ask(&self) -> Result<Vec<Acknowledgement>, CopiedDirectory> {
        match self.shared.members.was_removed() {
            true => Err(CopiedDirectory::Removed(self.shared.own.member.id)),
            false => self.shared.round(true).await,
        }
    }

    /// Introduces this node now and every few seconds. Ends the process when another process has taken over
    /// its identity.
    pub async fn run(self, fail: Fail, stop: CancellationToken) -> TaskResult {
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        while stop.run_until_cancelled(ticks.tick()).await.is_some() {
            let round = self.shared.round(false);
            if let Some(Err(copied)) = stop.run_until_cancelled(round).await {
                fail(copied.to_string());
            }
        }
        Ok(())
    }
}

impl Shared {
    /// Introduces this node to all known members, and then to the members that those report.
    async fn round(&self, dry_run: bool) -> Result<Vec<Acknowledgement>, CopiedDirectory> {
        let known = self.members.list();
        let own = Introduction { dry_run, addresses_hash: hash_addresses(known.iter()), ..self.own.clone() };
        let mut due: BTreeSet<String> = known.into_iter().map(|member| member.node_address).collect();
        due.extend(self.hints.iter().cloned());
        let mut contacted = BTreeSet::from([self.own.member.node_address.clone()]);
        let mut acknowledged = Vec::new();
        loop {
            due.retain(|address| !contacted.contains(address));
            if due.is_empty() {
                return Ok(acknowledged);
            }
            let another_process_answers = due.iter().map(|address| self.introduce_at(address, own.clone()));
            let another_process_answers = join_all(another_process_answers).await;
            contacted.append(&mut due);
            for welcome in another_process_answers.into_iter().flatten() {
                if let Some(objection) = welcome.objection {
                    return Err(self.obey(objection.into()).await);
                }
                acknowledged.extend(welcome.acknowledged);
                let others = welcome.members.into_iter();
                let others = others.filter(|member| member.id != self.own.member.id);
                due.extend(others.map(|member| member.node_address));
            }
        }
    }

    async fn obey(&self, reason: CopiedDirectory) -> CopiedDirectory {
        if let CopiedDirectory::Removed(_) = reason
            && let Err(error) = self.members.save_own_removal().await
        {
            warn!(%error, "removal not saved; delete the data directory");
        }
        reason
    }

    /// Introduces this node to the node at an address, and handles that node's own introduction. Returns
    /// `None` if no node answers there, or one of an earlier version.
    async fn introduce_at(&self, address: &str, introduction: Introduction) -> Option<Welcome> {
        let answer = self.dial(address, Some(introduction), INTRODUCTION_MAX);
        let Some(FormResponse::Formed { welcome, cluster, .. }) = answer.await else {
            return None;
        };
        // The first release has no introductions.
        let member = self.members.other_at(address);
        if let Some(member) = member.filter(|_| welcome.is_none() && cluster == self.own.cluster) {
            self.check_release(&member).await;
        }
        let welcome = welcome.filter(|welcome| welcome.from.cluster == self.own.cluster)?;
        if let Some(objection) = self.receive(&welcome.from).await {
            debug!(address, ?objection, "introduction rejected");
        }
        Some(*welcome)
    }

    /// Accepts a node's introduction, or returns why that process must not run.
    async fn receive(&self, process: &Introduction) -> Option<Objection> {
        let (own, id) = (&self.own.member, process.member.id);
        let start = *process.starts.last()?;
        if process.cluster != self.own.cluster {
            return None;
        }
        if id == own.id {
            let is_me = self.own.starts.last() == Some(&start);
            return (!is_me).then(|| Objection::Runs(own.clone()));
        }
        // Sent as an outdated copy, so that nodes of earlier releases stop too.
        if self.members.removed(id).is_some() || self.members.roster().excludes(id) {
            return Some(Objection::Outdated(Member::removed(id, process.member.incarnation)));
        }
        self.check_release(&process.member).await;
        loop {
            let introduced = self.members.introduction_of(id);
            let member = self.members.get(id);
            match check_claim(introduced.as_ref(), member.as_ref(), process) {
                Claim::Accepted => return None,
                Claim::Outdated(now) => return Some(Objection::Outdated(now.clone())),
                Claim::Moved(before) if self.another_process_answers(before, start).await => {
                    return Some(Objection::Runs(before.clone()));
                }
                Claim::Moved(_) | Claim::Restarted => {}
            }
            if process.dry_run {
                return None;
            }
            let now = Introduced { member: process.member.clone(), start };
            let before = introduced.map(|known| known.start);
            match self.members.introduce(before, now).await {
                // Another start was accepted in the meantime.
                Ok(false) => continue,
                Ok(true) => {}
                Err(error) => {
                    warn!(%error, "introduction not saved; it is received again after a restart");
                }
            }
            self.identity.introduce(id, start);
            return None;
        }
    }

    /// Refuses a member while its release is too old. There is no such member once all have reported their feature level.
    async fn check_release(&self, member: &Member) {
        let is_outdated = if self.members.all_support(FEATURE_LEVEL_MIN) {
            Some(false)
        } else {
            releases::is_outdated(&self.channel.address(&member.node_address)).await
        };
        if is_outdated.is_some_and(|is_outdated| self.identity.set_outdated(member.id, is_outdated))
            && let Err(error) = self.identity.check_release(member.id)
        {
            error!(name = member.name, address = member.node_address, %error, "node refused");
        }
    }

    /// Whether a process with another start than `start` answers as this node.
    async fn another_process_answers(&self, node: &Member, start: StartId) -> bool {
        match self.dial(&node.node_address, None, IDENTIFY_MAX).await {
            Some(FormResponse::Formed { welcome: Some(welcome), .. }) => {
                let there = &welcome.from;
                let is_node = there.cluster == self.own.cluster && there.member.id == node.id;
                is_node && there.starts.last() != Some(&start)
            }
            Some(FormResponse::Formed { welcome: None, .. } | FormResponse::Forming(_)) | None => false,
        }
    }

    async fn dial(
        &self,
        address: &str,
        introduction: Option<Introduction>,
        limit: Duration,
    ) -> Option<FormResponse> {
        let request = FormRequest {
            introduction: introduction.map(Box::new),
            ..identification(&self.own.member, self.own.cluster, self.token.clone())
        };
        let call = call(InternalRequest::form(request), limit);
        match timeout(limit, self.service(address).ask(call)).await {
            Ok(Ok(response)) => Some(response),
            Ok(Err(error)) => {
                debug!(address, %error, "no answer");
                None
            }
            Err(_) => None,
        }
    }

    /// Members are called over existing connections.
    fn service(&self, address: &str) -> Arc<dyn Service> {
        match self.members.other_at(address) {
            Some(member) => self.channel.node(member.id),
            None => self.channel.address(address),
        }
    }
}

/// The request that a node answers with its identity, also while it opens its stores.
pub fn identification(own: &Member, cluster: ClusterId, token: String) -> FormRequest {
    FormRequest {
        token,
        list: cluster,
        from: InitialNode {
            name: own.name.clone(),
            incarnation: own.incarnation,
            node_address: own.node_address.clone(),
            client_address: own.client_address.clone(),
        },
        confirmed: Some(cluster),
        introduction: None,
    }
}

fn call<Q>(request: Q, deadline: Duration) -> Call<Q> {
    Call { request, deadline, forwarded: false, cluster: None }
}
