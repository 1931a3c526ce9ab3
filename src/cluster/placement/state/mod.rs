//! The state that placement's group replicates. Pure.
//!
//! Members, shards and keyspaces carry the number of their last change, so that nodes can fetch what is new
//! (`changes.rs`). The fields are stored in the order in which they stand here; see `placement/machine.rs`.

mod access;
mod changes;
mod keyspaces;
mod members;
mod operators;
mod recovery;
mod shards;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use quorate_base::injected::is_injected;
use quorate_base::types::Key;
use quorate_base::types::access::StoredAccess;
use quorate_base::types::keyspace::Definition;
use quorate_base::types::node::{Member, NodeRecord};
use quorate_base::types::operator::Operator;
use quorate_base::types::placement::{PlacementAnswer, PlacementCommand};
use quorate_base::types::read_replicas::{self, ReadReplicas};
use quorate_base::types::rule::Rule;
use quorate_base::types::shard::ShardDescriptor;
use quorate_base::types::standby::{
    CLOSURE_CHANGES_SETTING, CLOSURE_SETTING, ClosureChange, closure_changes,
};

use crate::placement::state::changes::Recorded;

pub use members::removal_notice;

/// The replicated state of placement.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PlacementState {
    /// The nodes by id, including removed ones.
    members: Vec<Recorded<Member>>,
    shards: Vec<Recorded<ShardDescriptor>>,
    /// Labels, role and other records of nodes, by id. A node without any record is missing.
    nodes: Vec<NodeRecord>,
    /// The placement rules by prefix.
    rules: Vec<Rule>,
    /// The settings of the policy that administrators have changed, by name.
    settings: BTreeMap<String, String>,
    /// Whether planning is paused.
    paused: bool,
    /// The operators in progress, by shard.
    operators: Vec<Recorded<Operator>>,
    /// The next id for a node, a shard or a replica.
    next_id: u64,
    /// The number of the last change of a record. The same on every replica.
    changes: u64,
    /// The keyspaces by name. Deleted ones stay, so that their names and prefixes are not reused.
    keyspaces: Vec<Recorded<Definition>>,
    /// The users and roles. Encoded separately (`placement/machine.rs`): the creation record of a replica contains a
    /// state as earlier versions wrote it, and never has any.
    #[serde(skip)]
    access: StoredAccess,
}

impl PlacementState {
    /// The state of a new cluster. Ids are allocated from `next_id` on, but never one that is in use.
    pub fn formed(members: Vec<Member>, shards: Vec<ShardDescriptor>, next_id: u64) -> PlacementState {
        let nodes = members.iter().map(|member| member.id.0);
        let replicas = shards.iter().flat_map(|shard| &shard.replicas);
        let used =
            nodes.chain(replicas.map(|replica| replica.id.0)).chain(shards.iter().map(|shard| shard.id.0));
        let mut state =
            PlacementState { next_id: next_id.max(used.max().unwrap_or(0) + 1), ..PlacementState::default() };
        for member in members {
            state.record_member(member);
        }
        for shard in shards {
            state.record_shard(shard);
        }
        state
    }

    /// The placement rules by prefix.
    pub fn rules(&self) -> &[Rule] {
        &self.rules
    }

    /// The settings of the policy that administrators have changed, by name.
    pub fn settings(&self) -> &BTreeMap<String, String> {
        &self.settings
    }

    /// The read replicas of the rules that have any, by prefix.
    pub fn read_replicas(&self) -> BTreeMap<Key, Vec<ReadReplicas>> {
        let wanted = self.rules.iter().filter_map(|rule| {
            let value = self.settings.get(&read_replicas::setting(&rule.prefix))?;
            Some((rule.prefix.clone(), read_replicas::decode(value).ok()?))
        });
        wanted.collect()
    }

    /// Whether planning is paused.
    pub fn is_paused(&self) -> bool {
        self.paused
    }

    /// Applies one command.
    pub fn apply(&mut self, command: PlacementCommand) -> PlacementAnswer {
        match command {
            PlacementCommand::RecordMember(member) => self.record_member(member),
            PlacementCommand::RecordShard(shard) => self.record_shard(shard),
            PlacementCommand::AllocateIds { count } => PlacementAnswer::FirstId(self.allocate_ids(count)),
            PlacementCommand::AddMember(joining_node) => self.add_member(joining_node),
            PlacementCommand::DescribeNode { node, labels, role } => self.change_node(node, |record| {
                record.labels = labels;
                record.role = role;
            }),
            PlacementCommand::SetDuty { node, duty } => self.change_node(node, |record| record.duty = duty),
            PlacementCommand::SetSilentSince { node, since } => {
                self.change_node(node, |record| record.silent_since = since)
            }
            PlacementCommand::SetRule(rule) => self.set_rule(rule),
            PlacementCommand::DeleteRule { prefix } => self.delete_rule(&prefix),
            PlacementCommand::SetSetting { name, value } => self.set_setting(name, value),
            PlacementCommand::SetPaused(paused) => {
                self.paused = paused;
                PlacementAnswer::Recorded
            }
            PlacementCommand::RecordOperators(operators) => self.record_operators(operators),
            PlacementCommand::EndOperator { shard, change } => self.end_operator(shard, change),
            PlacementCommand::CreateKeyspace(keyspace) => self.create_keyspace(keyspace),
            PlacementCommand::RetireKeyspace { name } => self.retire_keyspace(name),
            PlacementCommand::SetAccess { expected, table } => self.set_access(expected, table),
            PlacementCommand::ChangeClosure(change) => self.change_closure(change),
        }
    }

    fn set_setting(&mut self, name: String, value: Option<String>) -> PlacementAnswer {
        match value {
            Some(value) => self.settings.insert(name, value),
            None => self.settings.remove(&name),
        };
        PlacementAnswer::Recorded
    }

    fn change_closure(&mut self, change: ClosureChange) -> PlacementAnswer {
        let changes = closure_changes(&self.settings);
        if changes != change.expected_changes && !is_injected("closure-overwritten") {
            return PlacementAnswer::Outdated;
        }

        self.settings.insert(CLOSURE_CHANGES_SETTING.to_owned(), changes.wrapping_add(1).to_string());
        self.set_setting(CLOSURE_SETTING.to_owned(), change.closure)
    }

    fn set_rule(&mut self, rule: Rule) -> PlacementAnswer {
        let index = self.rules.binary_search_by(|known| known.prefix.cmp(&rule.prefix));
        match index {
            Ok(index) => self.rules[index] = rule,
            Err(index) => self.rules.insert(index, rule),
        }
        PlacementAnswer::Recorded
    }

    fn delete_rule(&mut self, prefix: &Key) -> PlacementAnswer {
        let before = self.rules.len();
        self.settings.remove(&read_replicas::setting(prefix));
        self.rules.retain(|rule| rule.prefix != *prefix);
        match self.rules.len() < before {
            true => PlacementAnswer::Recorded,
            false => PlacementAnswer::Missing,
        }
    }

    fn allocate_ids(&mut self, count: u64) -> u64 {
        let first = self.next_id;
        self.next_id = first.saturating_add(count);
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::shard::{Epoch, Replica};
    use quorate_base::types::{KeyRange, NodeId, ReplicaId, ShardId};

    /// A shard with all keys and one replica, r41 on n2.
    pub(super) fn shard(id: u64, conf: u64, bounds: u64) -> ShardDescriptor {
        ShardDescriptor {
            id: ShardId(id),
            range: KeyRange::ALL,
            epoch: Epoch { conf, bounds },
            replicas: vec![Replica { id: ReplicaId(41), node: NodeId(2) }],
        }
    }

    /// A shard with the keys from `start` to `end`; an empty `end` is the end of the key space.
    pub(super) fn part(id: u64, bounds: u64, start: &'static str, end: &'static str) -> ShardDescriptor {
        ShardDescriptor {
            range: KeyRange { start: start.into(), end: (!end.is_empty()).then(|| end.into()) },
            ..shard(id, 1, bounds)
        }
    }

    #[test]
    fn ids_in_use_are_not_allocated() {
        let mut state = PlacementState::formed(Vec::new(), vec![shard(1, 1, 1)], 7);
        let first = state.apply(PlacementCommand::AllocateIds { count: 3 });
        assert_eq!(first, PlacementAnswer::FirstId(42));
        let next = state.apply(PlacementCommand::AllocateIds { count: 1 });
        assert_eq!(next, PlacementAnswer::FirstId(45));
        let mut state = PlacementState::formed(Vec::new(), Vec::new(), 7);
        let first = state.apply(PlacementCommand::AllocateIds { count: 1 });
        assert_eq!(first, PlacementAnswer::FirstId(7));
    }

    #[test]
    fn a_rule_replaces_the_rule_with_the_same_prefix() {
        let mut state = PlacementState::default();
        let rule =
            |prefix: &'static str, replicas| Rule { prefix: prefix.into(), replicas, ..Rule::default() };
        for rule in [rule("b", 3), rule("a", 3), rule("b", 5)] {
            state.apply(PlacementCommand::SetRule(rule));
        }
        assert_eq!(state.rules(), [rule("a", 3), rule("b", 5)]);
        let delete = |prefix: &'static str| PlacementCommand::DeleteRule { prefix: prefix.into() };
        assert_eq!(state.apply(delete("a")), PlacementAnswer::Recorded);
        assert_eq!(state.apply(delete("a")), PlacementAnswer::Missing);
    }
}
