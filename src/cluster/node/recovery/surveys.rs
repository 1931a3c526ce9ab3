//! The surveys of all nodes that have answered, and which nodes are lost. Pure.

use std::collections::BTreeMap;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Fence, NodeSurvey, PlacementTakeover, SurveyedReplica};
use quorate_base::injected::is_injected;
use quorate_base::types::access::StoredAccess;
use quorate_base::types::keyspace::{Definition, Keyspace};
use quorate_base::types::node::Member;
use quorate_base::types::shard::{Replica, ShardDescriptor};
use quorate_base::types::{NodeId, Position, Timestamp};

/// The surveys by node. They were not made at one moment.
#[derive(Debug, Clone, Default)]
pub(super) struct Surveys(pub(super) BTreeMap<NodeId, NodeSurvey>);

impl Surveys {
    pub(super) fn nodes(&self) -> Vec<NodeId> {
        self.0.keys().copied().collect()
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = &SurveyedReplica> {
        self.0.values().flat_map(|survey| &survey.replicas)
    }

    /// If a replica lacks entries that it has acknowledged, the position that a candidate needs for its vote.
    pub(super) fn lost_up_to(&self, replica: Replica) -> Option<Position> {
        self.0.get(&replica.node)?.with_lost_entries.get(&replica.id).copied()
    }

    pub(super) fn fences(&self) -> impl Iterator<Item = &Fence> {
        self.0.values().filter_map(|survey| survey.fence.as_ref())
    }

    /// All members that any survivor knows. One that is removed anywhere is removed.
    pub(super) fn members(&self) -> BTreeMap<NodeId, Member> {
        let fenced = self.fences().flat_map(|fence| &fence.lost);
        let fenced = fenced.map(|lost| Member::removed(lost.id, lost.incarnation));
        let mut members: Vec<Member> =
            self.0.values().flat_map(|it| it.members.clone()).chain(fenced).collect();
        members.sort_by_key(Member::is_removed);
        members.into_iter().map(|member| (member.id, member)).collect()
    }

    /// The name of a survivor.
    pub(super) fn name_of(&self, node: NodeId) -> String {
        let own = self.0.get(&node).and_then(|survey| survey.members.iter().find(|it| it.id == node));
        own.map_or_else(|| node.to_string(), |member| member.name.clone())
    }

    /// The members that the administrator has named as lost, by id.
    ///
    /// # Errors
    /// `Invalid` unless these are exactly the members that do not answer. Those of an earlier recovery may be named too.
    pub(super) fn lost(&self, named: &[String]) -> Result<Vec<Member>> {
        let mut members = self.members();
        members.retain(|_, member| !member.is_removed());
        let mut known = members.clone();
        known.extend(self.fences().flat_map(|fence| &fence.lost).map(|lost| (lost.id, lost.clone())));
        let mut lost = BTreeMap::new();
        for name in named {
            lost.extend(self.silent_with_name(&known, name)?.into_iter().map(|it| (it.id, it.clone())));
        }
        if let Some(removed) = self.0.keys().find(|node| !members.contains_key(node)) {
            return Err(refusal(format!("{} was removed but answers; stop it", self.name_of(*removed))));
        }
        members.retain(|id, _| !self.0.contains_key(id) && !lost.contains_key(id));
        match members.is_empty() {
            true => Ok(lost.into_values().collect()),
            false => Err(refusal(format!(
                "no answer from {}; start every node that is not lost, and list all others",
                names(members.values())
            ))),
        }
    }

    /// A node that has lost its disk can have a successor with the same name.
    fn silent_with_name<'a>(
        &self,
        known: &'a BTreeMap<NodeId, Member>,
        name: &str,
    ) -> Result<Vec<&'a Member>> {
        let mut found: Vec<&Member> = known.values().filter(|member| member.name == name).collect();
        if found.is_empty() {
            found.extend(known.values().find(|member| member.id.to_string() == name));
        }
        if found.is_empty() {
            return Err(refusal(format!(
                "no node is called {name:?}; the cluster has {}",
                names(known.values())
            )));
        }
        found.retain(|member| !self.0.contains_key(&member.id));
        match found.is_empty() {
            true => Err(refusal(format!("{name} answers, so it is not lost"))),
            false => Ok(found),
        }
    }

    /// Fails if a survivor has reached a node that is none.
    pub(super) fn check_silent(&self) -> Result<()> {
        self.0
            .iter()
            .try_for_each(|(node, survey)| self.check_running(&survey.answering, &self.name_of(*node)))
    }

    /// Fails unless the nodes that have answered `caller` are survivors.
    pub(super) fn check_running(&self, running: &[NodeId], caller: &str) -> Result<()> {
        let Some(left_out) = running.iter().find(|node| !self.0.contains_key(node)) else {
            return Ok(());
        };

        let member = self.members().remove(left_out).filter(|member| !member.is_removed());
        let name = member.map_or_else(|| format!("the node with the ID {left_out}"), |member| member.name);
        Err(refusal(format!(
            "{name} answers {caller}, so it is not lost. Repair the network between the nodes, or stop it permanently"
        )))
    }

    /// All keyspaces that any survivor knows. One that is deleted anywhere is deleted.
    fn keyspaces(&self) -> Vec<Definition> {
        let mut all: Vec<&Definition> = self.0.values().flat_map(|survey| &survey.keyspaces).collect();
        all.sort_by_key(|known| known.retired);
        let by_name: BTreeMap<_, _> = all.into_iter().map(|it| (&it.keyspace.name, it.clone())).collect();
        by_name.into_values().collect()
    }

    /// The keyspaces for clients of etcd that exist.
    pub(super) fn etcd_keyspaces(&self) -> Vec<Keyspace> {
        let existing = self.keyspaces().into_iter().filter(|known| !known.retired);
        existing.map(|known| known.keyspace).filter(Keyspace::is_for_etcd).collect()
    }

    /// The newest users and roles.
    pub(super) fn access(&self) -> StoredAccess {
        let access = self.0.values().map(|survey| &survey.access).max_by_key(|access| access.number);
        access.cloned().unwrap_or_default()
    }

    /// What this replica of placement needs to continue. `shards` are those with a majority.
    pub(super) fn for_placement(&self, source: Replica, shards: Vec<ShardDescriptor>) -> PlacementTakeover {
        PlacementTakeover {
            source,
            members: self.members().into_values().collect(),
            shards,
            keyspaces: self.keyspaces(),
            access: self.access(),
            highest_id: self.highest_id(),
        }
    }

    /// The highest bounds epoch that any survivor has seen.
    pub(super) fn highest_bounds(&self) -> u64 {
        let of_replicas = self.replicas().map(|found| found.shard.epoch.bounds);
        let surveys = self.0.values().filter(|_| !is_injected("epoch-of-replicas-only"));
        of_replicas.chain(surveys.map(|survey| survey.highest_bounds)).max().unwrap_or(0)
    }

    /// The highest timestamp that any survivor has.
    pub(super) fn highest_timestamp(&self) -> Timestamp {
        let of_replicas = self.replicas().map(|found| found.complete_up_to);
        of_replicas.chain(self.0.values().map(|survey| survey.highest_timestamp)).max().unwrap_or_default()
    }

    fn highest_id(&self) -> u64 {
        let of_groups = self.replicas().flat_map(|found| {
            let replicas = found.shard.replicas.iter().chain(found.voters.iter().flatten());
            replicas
                .flat_map(|it| [it.id.number(), it.node.0])
                .chain([found.replica.id.number(), found.shard.id.0])
        });
        let removed = self.0.values().flat_map(|survey| &survey.removed).map(|replica| replica.number());
        let members = self.members().into_keys().map(|node| node.0);
        of_groups.chain(removed).chain(members).max().unwrap_or(0)
    }
}

fn names<'a>(members: impl Iterator<Item = &'a Member>) -> String {
    members.map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn refusal(reason: String) -> Error {
    Error::invalid("lost", reason)
}
