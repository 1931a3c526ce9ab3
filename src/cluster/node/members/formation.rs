//! How the nodes of `--initial-cluster` form one cluster, exactly once. Pure: `formation_driver.rs` sends the
//! requests, answers them and writes the records.
//!
//! There is no bootstrap leader. Every node calls every listed address and receives that node's name,
//! incarnation and token. From the first complete set of answers a node builds **one** list, syncs it, and
//! from then on reports that it has *confirmed* the list with this hash. When all nodes in the list have
//! confirmed it, the cluster is formed. The hash is the cluster id.
//!
//! Invariants:
//! - **An incarnation confirms at most one list for each token, permanently** ([`FormationRecord::confirmed`]
//!   only grows). A list forms a cluster only when all its incarnations have confirmed it. So two lists under
//!   one token that share an incarnation can never both form.
//! - **A node reports only what it has synced.** [`Formation::request`] and [`Formation::answer`] use the
//!   record passed to [`Formation::synced`]. After a crash a node still has everything that it has reported.
//! - **A formed list is final.** A formed node answers with it and confirms no other list. A node that finds
//!   its own incarnation in the list, and has confirmed the list, adopts it: the node crashed before it could
//!   finish. A node that finds its name with another incarnation has lost its disk. It stops and never gets
//!   its old id back.
//! - **The listed node is the process that answers at the listed address.** An incoming request can only add
//!   a confirmation by an incarnation that is already known, so a second process with the same name cannot
//!   get into a list.
//!
//! While the cluster cannot form, the node waits and reports the reason, or stops if waiting cannot help.

use std::collections::BTreeMap;

use quorate_api::wire::request::{FormRequest, FormResponse, InitialNode};
use quorate_base::types::ClusterId;
use quorate_base::types::command::command_with;

use crate::node::members::formation_refusal::{FormationRefusal, WaitReason};
use crate::node::members::initial_nodes::{
    FormationRecord, Formed, INITIAL_NODES_MAX, InitialNodeList, ListedNode, hash_of_listed, listed_of,
    text_of,
};

/// What the driver does next.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NextAction {
    /// Write and sync this record, then pass it to [`Formation::synced`].
    Sync(FormationRecord),
    /// Continue to call the other nodes.
    Wait(Vec<WaitReason>),
    /// The cluster is formed, and the record of it is synced.
    Formed(Formed),
    /// Stop: this node cannot form the cluster.
    Refused(FormationRefusal),
}

/// What this node has received from a listed address.
#[derive(Debug, Clone, PartialEq, Eq)]
enum PeerState {
    /// No answer yet.
    NotReached,
    /// Answers that do not count, for this reason.
    Unusable(String),
    /// The listed node.
    Node {
        initial_node: InitialNode,
        confirmed: Option<ClusterId>,
        /// It has answered a request that contained our confirmation, and had not formed the cluster.
        knows_ours: bool,
    },
}

#[derive(Debug)]
struct Peer {
    listed: ListedNode,
    seen: PeerState,
    /// The node's incarnation in our confirmed list has confirmed that list too.
    confirmed_ours: bool,
}

/// One node's state of forming a cluster. After a restart it is created from the synced record, and receives
/// the rest again.
#[derive(Debug)]
pub struct Formation {
    own: InitialNode,
    /// The command line of this node without the options that select its cluster. Errors suggest it.
    command: String,
    token: String,
    listed_hash: ClusterId,
    record: FormationRecord,
    /// The other listed nodes by name.
    peers: BTreeMap<String, Peer>,
    /// A formed list that contains this node and is not synced yet.
    adopting: Option<InitialNodeList>,
    refusal: Option<FormationRefusal>,
}

impl Formation {
    /// Starts to form a cluster, or continues from `record`, the stored state. `own` describes this node as
    /// set by its flags.
    pub fn new(
        own: InitialNode,
        token: String,
        listed: &[ListedNode],
        record: FormationRecord,
    ) -> Result<Formation, Box<FormationRefusal>> {
        check_listed(listed, &own)?;
        let confirmed = record.confirmed_under(&token);
        if let Some(confirmed) = confirmed {
            check_unchanged(confirmed, listed)?;
        }
        // The other nodes have received the confirmed addresses, so changed flags no longer apply.
        let own = confirmed.and_then(|list| list.initial_node(&own.name)).cloned().unwrap_or(own);
        let others = listed.iter().filter(|entry| entry.name != own.name);
        let peers = others.map(|entry| (entry.name.clone(), Peer::new(entry.clone())));
        Ok(Formation {
            command: command_with("quorate serve", &[("name", own.name.clone())]),
            listed_hash: hash_of_listed(listed),
            peers: peers.collect(),
            own,
            token,
            record,
            adopting: None,
            refusal: None,
        })
    }

    /// Sets the command that errors suggest, with the options to join added.
    pub fn set_command(&mut self, command: String) {
        self.command = command;
    }

    pub fn name(&self) -> &str {
        &self.own.name
    }

    /// The nodes to call repeatedly until the cluster is formed. Any of them may have the result.
    pub fn targets(&self) -> Vec<ListedNode> {
        self.peers.values().map(|peer| peer.listed.clone()).collect()
    }

    /// This node's request to the others. It contains only synced facts.
    pub fn request(&self) -> FormRequest {
        FormRequest {
            token: self.token.clone(),
            list: self.listed_hash,
            from: self.own.clone(),
            confirmed: self.confirmed().map(InitialNodeList::id),
            introduction: None,
        }
    }

    /// Answers another node. The only thing it takes from the request is that a known incarnation has
    /// confirmed our list.
    pub fn answer(&mut self, request: &FormRequest) -> FormResponse {
        if let Some(formed) = &self.record.formed {
            return Formed::from(formed.clone()).response();
        }
        if request.token == self.token && request.list == self.listed_hash {
            self.note_confirmation(&request.from, request.confirmed);
        }
        FormResponse::Forming(self.request())
    }

    /// Handles the answer from the listed address of `name` to the request `asked`.
    pub fn receive(&mut self, name: &str, asked: &FormRequest, response: FormResponse) {
        match response {
            FormResponse::Forming(theirs) => self.receive_forming(name, asked, theirs),
            FormResponse::Formed { token, cluster, initial_nodes, welcome: _ } => {
                self.receive_formed(name, cluster, InitialNodeList { token, initial_nodes })
            }
        }
    }

    /// What the driver does next. Changes nothing.
    pub fn decide(&self) -> NextAction {
        if let Some(formed) = &self.record.formed {
            return NextAction::Formed(formed.clone().into());
        }
        if let Some(list) = &self.adopting {
            return NextAction::Sync(self.record.with_formed(list.clone()));
        }
        if let Some(refusal) = &self.refusal {
            return NextAction::Refused(refusal.clone());
        }
        match self.confirmed() {
            None => self.next_unconfirmed(),
            Some(list) => self.next_confirmed(list),
        }
    }

    /// The record of [`NextAction::Sync`] is synced.
    pub fn synced(&mut self, record: FormationRecord) {
        assert!(
            self.record.formed.is_none() && record.confirmed.starts_with(&self.record.confirmed),
            "a formation record only grows"
        );
        self.record = record;
    }

    fn confirmed(&self) -> Option<&InitialNodeList> {
        self.record.confirmed_under(&self.token)
    }

    fn receive_forming(&mut self, name: &str, asked: &FormRequest, theirs: FormRequest) {
        let unusable = self.why_unusable(name, &theirs);
        let Some(peer) = self.peers.get_mut(name) else {
            return;
        };
        if let Some(reason) = unusable {
            peer.seen = PeerState::Unusable(reason);
            return;
        }
        peer.seen = PeerState::Node {
            initial_node: theirs.from.clone(),
            confirmed: theirs.confirmed,
            knows_ours: asked.confirmed.is_some(),
        };
        self.note_confirmation(&theirs.from, theirs.confirmed);
    }

    /// Why the answer from the address of `name` does not count.
    fn why_unusable(&self, name: &str, theirs: &FormRequest) -> Option<String> {
        if theirs.token != self.token {
            return Some(format!(
                "it was started with token {:?}, but this node with {:?}",
                theirs.token, self.token
            ));
        }
        if theirs.list != self.listed_hash {
            return Some(format!(
                "its --initial-cluster (hash {}) differs from this node's (hash {}: {})",
                theirs.list,
                self.listed_hash,
                self.listed_text()
            ));
        }
        if theirs.from.name != name {
            return Some(format!("another node, {}, answers at its address", theirs.from.name));
        }
        let listed = &self.peers.get(name)?.listed;
        (theirs.from.node_address != listed.address)
            .then(|| format!("it advertises another address, {}", theirs.from.node_address))
    }

    fn listed_text(&self) -> String {
        let own = ListedNode { name: self.own.name.clone(), address: self.own.node_address.clone() };
        let mut all = self.targets();
        all.push(own);
        text_of(&all)
    }

    /// A confirmation counts only if it comes from the incarnation in the list.
    fn note_confirmation(&mut self, from: &InitialNode, confirmed: Option<ClusterId>) {
        let Some(list) = self.record.confirmed_under(&self.token) else {
            return;
        };
        let ours = confirmed == Some(list.id()) && list.initial_node(&from.name) == Some(from);
        if let Some(peer) = self.peers.get_mut(&from.name) {
            peer.confirmed_ours |= ours;
        }
    }

    fn receive_formed(&mut self, name: &str, cluster: ClusterId, list: InitialNodeList) {
        let Some(peer) = self.peers.get_mut(name) else {
            return;
        };
        if list.id() != cluster || !list.is_well_formed() {
            peer.seen = PeerState::Unusable("it sent a formed list that does not match its id".into());
            return;
        }
        if self.record.confirmed.contains(&list) {
            self.adopting = Some(list);
            return;
        }
        let listed = peer.listed.clone();
        self.refusal = Some(self.refusal_of(listed, cluster, &list));
    }

    /// Why this node cannot be part of a cluster that has formed.
    fn refusal_of(&self, listed: ListedNode, cluster: ClusterId, list: &InitialNodeList) -> FormationRefusal {
        let own = self.own.incarnation;
        let name = self.own.name.clone();
        let others = list.initial_nodes.iter().filter(|other| other.name != name);
        let mut addresses: Vec<&str> = others.map(|other| other.node_address.as_str()).collect();
        // The initial nodes may have moved since. The node at this address has just answered.
        if !addresses.contains(&listed.address.as_str()) {
            addresses.insert(0, &listed.address);
        }
        let join = [("join", addresses.join(",")), ("initial-cluster-token", list.token.clone())];
        let command = command_with(&self.command, &join);
        if list.of_incarnation(own).is_some() {
            return FormationRefusal::NeverConfirmed { name, cluster, own, command };
        }
        match list.initial_node(&name) {
            Some(initial_node) if list.token == self.token => {
                FormationRefusal::Wiped { name, cluster, founding: initial_node.incarnation, own, command }
            }
            _ => FormationRefusal::OtherCluster {
                name,
                listed,
                cluster,
                token: list.token.clone(),
                own_token: self.token.clone(),
                initial_nodes: text_of(&listed_of(list)),
                command,
            },
        }
    }

    fn next_unconfirmed(&self) -> NextAction {
        let list = match self.complete_list() {
            Ok(list) => list,
            Err(waiting) => return NextAction::Wait(waiting),
        };
        // A list that another node will never confirm would only use up the token.
        let id = list.id();
        let disagree = self.others_confirmed(id);
        if disagree.is_empty() {
            return NextAction::Sync(self.record.with_confirmed(list));
        }
        let waiting = disagree.into_iter().map(|(listed, theirs)| WaitReason {
            listed,
            reason: format!(
                "it has confirmed list {theirs}, but the data directories that answer now form list {id}; \
                 if this does not change, change --initial-cluster-token on all listed nodes"
            ),
        });
        NextAction::Wait(waiting.collect())
    }

    /// The list of all nodes if all have answered, otherwise what is missing.
    fn complete_list(&self) -> Result<InitialNodeList, Vec<WaitReason>> {
        let mut initial_nodes = vec![self.own.clone()];
        let mut waiting = Vec::new();
        for peer in self.peers.values() {
            match peer.usable() {
                Ok((initial_node, ..)) => match same_incarnation(&initial_nodes, initial_node) {
                    None => initial_nodes.push(initial_node.clone()),
                    Some(same_incarnation) => waiting.push(peer.wait(format!(
                        "it has the same data directory as {same_incarnation}: one is a copy. Empty the copy"
                    ))),
                },
                Err(reason) => waiting.push(peer.wait(reason)),
            }
        }
        if waiting.is_empty() {
            Ok(InitialNodeList::new(self.token.clone(), initial_nodes))
        } else {
            Err(waiting)
        }
    }

    /// The nodes that have confirmed another list than `id`.
    fn others_confirmed(&self, id: ClusterId) -> Vec<(ListedNode, ClusterId)> {
        let peers = self.peers.values();
        let theirs = peers.filter_map(|peer| match &peer.seen {
            PeerState::Node { confirmed: Some(theirs), .. } if *theirs != id => {
                Some((peer.listed.clone(), *theirs))
            }
            PeerState::NotReached | PeerState::Unusable(_) | PeerState::Node { .. } => None,
        });
        theirs.collect()
    }

    fn next_confirmed(&self, list: &InitialNodeList) -> NextAction {
        let waiting: Vec<WaitReason> =
            self.peers.values().filter_map(|peer| peer.why_not_confirmed(list)).collect();
        if waiting.is_empty() {
            return NextAction::Sync(self.record.with_formed(list.clone()));
        }
        match self.why_impossible(list) {
            // Another node may already have formed the cluster. Stop only after all have answered that they
            // have not.
            Some(refusal) if self.peers.values().all(Peer::knows_our_confirmation) => {
                NextAction::Refused(refusal)
            }
            _ => NextAction::Wait(waiting),
        }
    }

    /// Why the confirmed list can no longer form a cluster, as far as this node has received.
    fn why_impossible(&self, list: &InitialNodeList) -> Option<FormationRefusal> {
        self.peers.values().find_map(|peer| {
            let (initial_node, confirmed, _) = peer.usable().ok()?;
            let known = list.initial_node(&initial_node.name)?;
            if known.incarnation != initial_node.incarnation {
                return Some(FormationRefusal::Replaced {
                    listed: peer.listed.clone(),
                    confirmed: known.incarnation,
                    now: initial_node.incarnation,
                });
            }
            let theirs = confirmed.filter(|theirs| *theirs != list.id())?;
            Some(FormationRefusal::Disagree { listed: peer.listed.clone(), theirs, ours: list.id() })
        })
    }
}

impl Peer {
    fn new(listed: ListedNode) -> Peer {
        Peer { listed, seen: PeerState::NotReached, confirmed_ours: false }
    }

    fn wait(&self, reason: String) -> WaitReason {
        WaitReason { listed: self.listed.clone(), reason }
    }

    /// The node's last answer, or why it does not count.
    fn usable(&self) -> Result<(&InitialNode, Option<ClusterId>, bool), String> {
        match &self.seen {
            PeerState::NotReached => Err("it has not answered yet".into()),
            PeerState::Unusable(reason) => Err(reason.clone()),
            PeerState::Node { initial_node, confirmed, knows_ours } => {
                Ok((initial_node, *confirmed, *knows_ours))
            }
        }
    }

    fn knows_our_confirmation(&self) -> bool {
        matches!(self.seen, PeerState::Node { knows_ours: true, .. })
    }

    fn why_not_confirmed(&self, list: &InitialNodeList) -> Option<WaitReason> {
        let initial_node = match self.usable() {
            Ok((initial_node, ..)) => initial_node,
            Err(reason) => return Some(self.wait(reason)),
        };
        if list.initial_node(&initial_node.name) != Some(initial_node) {
            return Some(self.wait(format!(
                "its data directory is {}, which is not the one in the confirmed list",
                initial_node.incarnation
            )));
        }
        (!self.confirmed_ours).then(|| self.wait(format!("it has not confirmed list {} yet", list.id())))
    }
}

fn same_incarnation<'a>(initial_nodes: &'a [InitialNode], initial_node: &InitialNode) -> Option<&'a str> {
    let mut initial_nodes = initial_nodes.iter();
    let same_incarnation = initial_nodes.find(|other| other.incarnation == initial_node.incarnation)?;
    Some(&same_incarnation.name)
}
fn check_listed(listed: &[ListedNode], own: &InitialNode) -> Result<(), Box<FormationRefusal>> {
    let refuse = |reason: String| Err(Box::new(FormationRefusal::List(reason)));
    if listed.len() > INITIAL_NODES_MAX {
        let count = listed.len();
        return refuse(format!("{count} nodes; a cluster is formed of at most {INITIAL_NODES_MAX}"));
    }
    for (index, entry) in listed.iter().enumerate() {
        if let Some(other) =
            listed[..index].iter().find(|other| other.name == entry.name || other.address == entry.address)
        {
            return refuse(format!("{entry} repeats a name or address of {other}"));
        }
    }
    match listed.iter().find(|entry| entry.name == own.name) {
        None => refuse(format!("it does not contain this node's name {} ({})", own.name, text_of(listed))),
        Some(entry) if entry.address != own.node_address => {
            refuse(format!("it lists {entry}, but this node advertises {}", own.node_address))
        }
        Some(_) => Ok(()),
    }
}

fn check_unchanged(confirmed: &InitialNodeList, listed: &[ListedNode]) -> Result<(), Box<FormationRefusal>> {
    let before = listed_of(confirmed);
    if hash_of_listed(&before) == hash_of_listed(listed) {
        return Ok(());
    }
    Err(Box::new(FormationRefusal::ListChanged {
        token: confirmed.token.clone(),
        confirmed: text_of(&before),
        listed: text_of(listed),
    }))
}
