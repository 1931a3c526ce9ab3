//! Decides which cluster a new client uses, from the answers of all its endpoints. Pure.
//!
//! The first answer proves little: it can come from a drill, or from a node that has lost its disk and founded another cluster.
//! `clients/choices.txt` has the cases, for all libraries.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_api::error::{Error, Result};
use quorate_api::standby_record::is_write_of_run;
use quorate_api::wire::request::{KeyspaceRequest, NodeStatus, Request};
use quorate_base::types::ClusterId;
use quorate_base::types::request::ReadKind;
use quorate_base::types::standby::{OWN_STATE, is_internal_key};

use crate::patience::write_of;
use crate::succession::KnownCluster;

/// How long the other endpoints may take after the first answer.
pub(crate) const WAIT: Duration = Duration::from_secs(1);
/// The same if the cluster is certain, and only the member that the client prefers is missing.
const WAIT_FOR_PREFERRED: Duration = Duration::from_millis(500);

/// What one endpoint has said.
#[derive(Debug, Clone)]
enum Reply {
    Pending,
    Failed(Error),
    Node { cluster: KnownCluster, is_ready: bool, members: Vec<String> },
}

/// The replies of all endpoints to one question for their status.
#[derive(Debug, Clone)]
pub(crate) struct Poll(Vec<(String, Reply)>);

/// What a poll means for a client.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Choice {
    /// The client stays in this cluster, until another one replaces it.
    Final(KnownCluster),
    /// A standby whose source may be at an endpoint that has not answered. It gets only the requests that a standby answers,
    /// since a drill would make it accept the others.
    Provisional(KnownCluster),
    /// The cluster at this address had a drill, and its source may be at an endpoint that has not answered.
    OnlyDrill(String),
    /// No cluster beats all others.
    Tie(Error),
    NoStatus,
}

impl Poll {
    /// The preferred endpoints come first. An address that is given twice counts once.
    pub(crate) fn new(endpoints: &[String]) -> Poll {
        let mut poll = Poll(Vec::new());
        for endpoint in endpoints {
            if poll.reply(endpoint).is_none() {
                poll.0.push((endpoint.clone(), Reply::Pending));
            }
        }
        poll
    }

    pub(crate) fn addresses(&self) -> Vec<String> {
        self.0.iter().map(|(address, _)| address.clone()).collect()
    }

    pub(crate) fn record(&mut self, index: usize, answer: Result<NodeStatus>) {
        self.0[index].1 = match answer {
            Ok(status) => Reply::Node {
                cluster: KnownCluster::of(&status),
                is_ready: status.ready,
                members: status.members.into_iter().map(|member| member.client_address).collect(),
            },
            Err(error) => Reply::Failed(error),
        };
    }

    /// How long after the first answer the pending endpoints are still awaited. `None` before that answer.
    pub(crate) fn patience(&self, required: Option<ClusterId>) -> Option<Duration> {
        self.nodes().next()?;
        let (Choice::Final(chosen) | Choice::Provisional(chosen)) = self.choose(required) else {
            return Some(WAIT);
        };

        // A node that is not ready may be left over from a cluster whose addresses another one has taken.
        let is_ready = self.0.iter().any(
            |(_, reply)| matches!(reply, Reply::Node { cluster, is_ready: true, .. } if cluster.id == chosen.id),
        );
        let mut pending = self.0.iter().filter(|(_, reply)| matches!(reply, Reply::Pending));
        let is_certain = match required {
            Some(required) => self.votes(required) > 0,
            None => is_ready && pending.all(|(address, _)| self.leads_to(address, chosen.id)),
        };

        Some(if is_certain && matches!(self.first_of(chosen.id), Some(Reply::Pending)) {
            WAIT_FOR_PREFERRED
        } else if is_certain {
            Duration::ZERO
        } else {
            WAIT
        })
    }

    /// The choice if no further endpoint answers.
    pub(crate) fn choose(&self, required: Option<ClusterId>) -> Choice {
        if let Some(required) = required {
            return Choice::Final(KnownCluster::with_id(required));
        }

        let clusters = self.clusters();
        if let [only] = clusters[..]
            && self.0.iter().all(|(address, _)| self.leads_to(address, only.id))
        {
            return Choice::Final(only);
        }

        let mut candidates = clusters.clone();
        candidates.retain(|it| !it.lineage.is_drill && !clusters.iter().any(|other| outranks(other, it)));
        candidates.sort_by_key(|cluster| std::cmp::Reverse((cluster.is_promoted(), self.votes(cluster.id))));
        if let Some((first, others)) = candidates.split_first()
            && let Some(rival) = others.iter().find(|other| !self.beats(first, other))
        {
            return Choice::Tie(two_clusters([first.id, rival.id].map(|id| (self.address_of(id), id))));
        }

        match candidates[..] {
            [best, ..] if best.lineage.is_standby => Choice::Provisional(best),
            [best, ..] => Choice::Final(best),
            [] => match clusters.first() {
                Some(drill) => Choice::OnlyDrill(self.address_of(drill.id).to_owned()),
                None => Choice::NoStatus,
            },
        }
    }

    /// Whether requests to a cluster can begin at an endpoint. A member counts unless it has failed, or was awaited in vain.
    pub(crate) fn is_entry(&self, address: &str, cluster: ClusterId) -> bool {
        let has_answered =
            |reply: &Reply| matches!(reply, Reply::Node { cluster: it, .. } if it.id == cluster);
        let mut later = self.0.iter().skip_while(|(_, reply)| !has_answered(reply));
        later.any(|(known, reply)| known == address && !matches!(reply, Reply::Failed(_)))
            && self.leads_to(address, cluster)
    }

    /// Why a request must not be sent to an address after a poll without any status. `None` if an endpoint refuses only this
    /// client, or only this call: the request then gets its own answer.
    pub(crate) fn failure_at(&self, address: &str) -> Option<Error> {
        let is_refusal = |reply: &Reply| matches!(reply, Reply::Failed(error) if !matches!(error, Error::Unavailable { .. } | Error::Timeout { .. }));
        if self.0.iter().any(|(_, reply)| is_refusal(reply)) {
            return None;
        }

        Some(match self.reply(address) {
            Some(Reply::Failed(error @ Error::Unavailable { .. })) => error.clone(),
            Some(Reply::Failed(_) | Reply::Pending | Reply::Node { .. }) | None => no_response(address),
        })
    }

    /// Whether no endpoint has even refused its connection, as over a very slow link.
    pub(crate) fn is_silent(&self) -> bool {
        self.0.iter().all(|(_, reply)| matches!(reply, Reply::Pending | Reply::Failed(Error::Timeout { .. })))
    }

    /// The clusters that have answered. A node learns of a promotion later than others may, so the latest knowledge counts.
    fn clusters(&self) -> Vec<KnownCluster> {
        let knowledge = |it: &KnownCluster| {
            (it.lineage.is_drill || it.is_promoted(), it.lineage.source.is_some(), it.lineage.is_standby)
        };

        let mut clusters: Vec<KnownCluster> = Vec::new();
        for (_, cluster) in self.nodes() {
            match clusters.iter_mut().find(|known| known.id == cluster.id) {
                Some(known) => *known = std::cmp::max_by_key(*known, cluster, knowledge),
                None => clusters.push(cluster),
            }
        }
        clusters
    }

    /// Decides between unrelated clusters. The former source of a promoted one gets a new id when it starts empty, and may have
    /// most endpoints. But a few of the promoted cluster's addresses prove nothing: they may be stale entries of the list.
    fn beats(&self, cluster: &KnownCluster, other: &KnownCluster) -> bool {
        if cluster.is_promoted() && !other.is_promoted() {
            self.votes(cluster.id) >= self.votes(other.id) || self.lists_majority_of(cluster.id)
        } else {
            self.votes(cluster.id) > self.votes(other.id)
        }
    }

    /// Whether the endpoints lead to more than half of the members of a cluster.
    fn lists_majority_of(&self, id: ClusterId) -> bool {
        let mut addresses: BTreeSet<&String> = BTreeSet::new();
        for (_, reply) in &self.0 {
            if let Reply::Node { cluster, members, .. } = reply
                && cluster.id == id
            {
                addresses.extend(members.iter().filter(|address| !address.is_empty()));
            }
        }
        self.0.iter().filter(|(address, _)| self.leads_to(address, id)).count() > addresses.len() / 2
    }

    /// Whether an endpoint has answered for a cluster, or has not answered and is one of its members.
    fn leads_to(&self, address: &str, id: ClusterId) -> bool {
        if let Some(Reply::Node { cluster, .. }) = self.reply(address) {
            return cluster.id == id;
        }
        self.0.iter().any(|(_, reply)| {
            matches!(reply, Reply::Node { cluster, members, .. } if cluster.id == id && members.iter().any(|it| it == address))
        })
    }

    /// The reply of the most preferred endpoint of a cluster that has not failed.
    fn first_of(&self, id: ClusterId) -> Option<&Reply> {
        let mut usable = self.0.iter().filter(|(_, reply)| !matches!(reply, Reply::Failed(_)));
        usable.find(|(address, _)| self.leads_to(address, id)).map(|(_, reply)| reply)
    }

    fn votes(&self, id: ClusterId) -> usize {
        self.nodes().filter(|(_, cluster)| cluster.id == id).count()
    }

    fn address_of(&self, id: ClusterId) -> &str {
        self.nodes().find(|(_, cluster)| cluster.id == id).expect("the cluster has answered").0
    }

    fn nodes(&self) -> impl Iterator<Item = (&str, KnownCluster)> {
        self.0.iter().filter_map(|(address, reply)| match reply {
            Reply::Node { cluster, .. } => Some((address.as_str(), *cluster)),
            Reply::Pending | Reply::Failed(_) => None,
        })
    }

    fn reply(&self, address: &str) -> Option<&Reply> {
        self.0.iter().find(|(known, _)| known == address).map(|(_, reply)| reply)
    }
}

/// Whether one answer of a cluster beats any number of answers of the other one.
fn outranks(cluster: &KnownCluster, other: &KnownCluster) -> bool {
    if cluster.id == other.id || cluster.lineage.is_drill {
        return false;
    }
    if !other.lineage.is_standby {
        return cluster.succeeds(other.id);
    }
    match other.lineage.source {
        Some(source) => cluster.id == source || cluster.succeeds(source),
        // The node has just started.
        None => !cluster.lineage.is_standby,
    }
}

/// Whether a standby refuses this request until its promotion or a drill.
pub(crate) fn needs_source(request: &Request) -> bool {
    let (Request::Keys(keys) | Request::Keyspace(KeyspaceRequest { request: keys, .. })) = request else {
        return false;
    };
    if request.anchor().is_some_and(|anchor| is_internal_key(&anchor.key())) {
        return false;
    }

    match write_of(request) {
        Some(write) => !is_write_of_run(&write.kind),
        None => !matches!(keys.read_kind(), None | Some(ReadKind::Follower | OWN_STATE)),
    }
}

pub(crate) fn two_clusters([(first, cluster), (second, other)]: [(&str, ClusterId); 2]) -> Error {
    let reason = format!(
        "{first} belongs to cluster {cluster}, but {second} belongs to cluster {other}; give only nodes of one cluster, or select one with the option --cluster"
    );
    Error::invalid("endpoints", reason)
}

pub(crate) fn only_standby(standby: ClusterId) -> Error {
    let reason = "it is a standby, and no endpoint answers for its source; nothing was changed; ask for a follower read, or run \
                  `quorate standby promote`";
    Error::unavailable(format!("cluster {standby}"), reason)
}

pub(crate) fn only_drill(address: &str) -> Error {
    let reason = "it was promoted in a drill, and no endpoint answers for its source; nothing was changed; to use it, give only its \
                  nodes, or select it with the option --cluster";
    Error::unavailable(format!("the cluster at {address}"), reason)
}

pub(crate) fn no_response(address: &str) -> Error {
    Error::unavailable(address, "no response in time")
}
