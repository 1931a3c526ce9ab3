//! Decides whether the answers of the endpoints allow a recovery. Pure.
//!
//! The survivors check all members that they know, but they do not know a node that joined while they were down. A recovery
//! that misses such a node can give the keys of its shards to a second group. So every endpoint must be accounted for: it
//! answers and all others know it, or it is the address of a lost node. Silence alone proves nothing.

use std::collections::{BTreeMap, BTreeSet};

use quorate_api::error::Error;
use quorate_api::wire::request::NodeStatus;
use quorate_base::types::node::Member;
use quorate_base::types::recovery::RecoveryRequest;
use quorate_base::types::{ClusterId, NodeId};

/// The answers of all endpoints. At least one node is running.
pub(super) struct EndpointAnswers {
    /// The first endpoint that has answered.
    pub(super) coordinator: String,
    pub(super) running: Vec<NodeStatus>,
    pub(super) silent: Vec<(String, Error)>,
    /// Nodes that have answered at any address. One with the name of a lost node is its successor.
    pub(super) found_elsewhere: Vec<NodeId>,
}

impl EndpointAnswers {
    /// Fails with the first error if no endpoint has answered.
    pub(super) fn new(
        answers: impl Iterator<Item = (String, Result<NodeStatus, Error>)>,
    ) -> Result<EndpointAnswers, Error> {
        let mut coordinator = None;
        let mut running = Vec::new();
        let mut silent = Vec::new();
        for (address, answer) in answers {
            match answer {
                Ok(status) => {
                    coordinator.get_or_insert(address);
                    running.push(status);
                }
                Err(error) => silent.push((address, error)),
            }
        }

        match coordinator {
            Some(coordinator) => {
                Ok(EndpointAnswers { coordinator, running, silent, found_elsewhere: Vec::new() })
            }
            None => Err(silent.into_iter().next().expect("a client has at least one endpoint").1),
        }
    }

    /// Describes a silent endpoint that is not the address of a lost node.
    pub(super) fn unexplained_silence(&self, request: &RecoveryRequest) -> Option<String> {
        if self.is_repetition(request) {
            return None;
        }

        let lost = self.lost(request);
        let is_of_lost = |address: &str| lost.iter().any(|member| member.client_address == address);
        let (address, error) = self.silent.iter().find(|(address, _)| !is_of_lost(address))?;

        let cause = error.to_string();
        let cause = cause.split_once("; ").map_or(&*cause, |(cause, _advice)| cause);
        Some(match self.members().find(|member| member.client_address == *address) {
            Some(member) => format!(
                "no answer from {} ({cause}); start it and wait until it answers, or add it to --lost",
                member.name
            ),
            None => format!(
                "no answer from {address} ({cause}), and no node in --lost is known to have that address. A node that is \
                 starting, paused or cut off there could serve the same keys after a recovery. Wait until it answers. Only \
                 if it will never run again, leave it out of --endpoints"
            ),
        })
    }

    /// Describes a running node that another one does not know.
    pub(super) fn stranger(&self) -> Option<String> {
        let running = &self.running;
        let mut pairs = running.iter().flat_map(|node| running.iter().map(move |other| (node, other)));
        pairs.find_map(|(node, other)| {
        let (name, other_name) = (&node.member.name, &other.member.name);
        if node.cluster != other.cluster {
            return Some(format!(
                "{name} at {} and {other_name} at {} belong to different clusters; name only nodes of one in --endpoints",
                node.member.client_address, other.member.client_address
            ));
        }
        node.members.iter().all(|known| known.id != other.member.id).then(|| {
            format!(
                "{other_name} is running, but {name} does not know it, so both could serve the same keys after a \
                     recovery. Restart {name} with --join {}, and request the plan again. If {other_name} was removed from \
                     the cluster, stop it instead",
                other.member.node_address
            )
        })
    })
    }

    /// The members that `--lost` names. A running node can have the name of its lost predecessor. A member occurs once for
    /// each address that is known of it.
    fn named(&self, request: &RecoveryRequest) -> Vec<&Member> {
        let named = request.lost.iter().flat_map(|name| {
            let is_name = self.members().any(|member| member.name == *name);
            self.members()
                .filter(move |member| member.name == *name || !is_name && member.id.to_string() == *name)
        });
        let distinct: BTreeMap<_, _> =
            named.map(|member| ((member.id, &member.client_address), member)).collect();
        distinct.into_values().collect()
    }

    /// The warnings for words in `--lost` that are the name of one node and the id of another.
    pub(super) fn ambiguities(&self, request: &RecoveryRequest) -> Vec<String> {
        let members: Vec<&Member> = self.members().collect();
        request.lost.iter().filter_map(|word| ambiguity(word, &members)).collect()
    }

    fn has_answered(&self, member: &Member) -> bool {
        self.found_elsewhere.contains(&member.id)
            || self.running.iter().any(|node| node.member.id == member.id)
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.running[0].cluster
    }

    /// What the administrator must ensure, because no program can check it.
    pub(super) fn requirement(&self, request: &RecoveryRequest) -> String {
        let lost = self.lost(request);
        let survivors = self.members().filter(|member| lost.iter().all(|lost| lost.id != member.id));
        let names: BTreeSet<&str> = survivors.map(|member| member.name.as_str()).collect();

        format!(
            "The cluster continues with only these nodes: {}. They may not know nodes that joined while they were down.\n\
             No other node of this cluster may be running, starting, paused or cut off, or ever start again: it could accept \
             writes for the same keys.\n\
             To keep such a node, start it, add it to --endpoints, and request the plan again.",
            Vec::from_iter(names).join(", ")
        )
    }

    /// Whether the recovery has begun, so that the survivors have forgotten the lost nodes and their addresses. The coordinator
    /// refuses all other names of unknown or running nodes.
    fn is_repetition(&self, request: &RecoveryRequest) -> bool {
        request.plan.is_some() && self.lost(request).is_empty()
    }

    /// The members that `--lost` names and that have not answered.
    fn lost(&self, request: &RecoveryRequest) -> Vec<&Member> {
        self.named(request).into_iter().filter(|member| !self.has_answered(member)).collect()
    }

    /// The members that any running node knows, with duplicates.
    fn members(&self) -> impl Iterator<Item = &Member> {
        self.running.iter().flat_map(|node| &node.members)
    }
}

fn ambiguity(word: &str, members: &[&Member]) -> Option<String> {
    let named = members.iter().find(|member| member.name == word)?;
    let with_id = members.iter().find(|member| member.id.to_string() == word && member.name != word)?;
    Some(format!(
        "warning: {word} is ambiguous; --lost takes it as the name of the node with the ID {}; for the node with the ID \
         {word}, write its name {}",
        named.id, with_id.name
    ))
}
