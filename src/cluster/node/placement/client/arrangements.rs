//! Checks the changes of administrators on placement's leader, and turns them into commands.

use quorate_api::error::{Error, Result};
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::limits::Limited;
use quorate_base::types::overview::Arrangement;
use quorate_base::types::policy::Policy;
use quorate_base::types::samples::LAST_BACKUP_SETTING;
use quorate_base::types::{read_replicas, standby};

use crate::node::placement::client::PlacementClient;
use crate::placement::{PlacementAnswer, PlacementCommand, PlacementState, manual_operators, node_removal};

impl PlacementClient {
    /// Records an administrator's request, if this node leads the placement group.
    pub(super) async fn arrange_here(&self, arrangement: Arrangement) -> Result<()> {
        let (term, state) = self.led().await?;
        let conflict = match matches!(arrangement, Arrangement::ChangeAccess(_)) {
            true => "they were changed at the same time; retry",
            false => "another operator is running on it; see `quorate operator list`",
        };
        let (command, what) = self.command_for(arrangement, term, &state).await?;
        let answer = self.propose_here(command).await?;
        self.shared.observed.plan_soon();
        match answer {
            PlacementAnswer::Recorded | PlacementAnswer::FirstId(_) | PlacementAnswer::Member(_) => Ok(()),
            PlacementAnswer::Missing => Err(Error::NotFound { what }),
            PlacementAnswer::Outdated => Err(Error::unavailable(what, conflict)),
        }
    }

    /// The command for an administrator's request, and the name of what it changes.
    async fn command_for(
        &self,
        arrangement: Arrangement,
        term: u64,
        state: &PlacementState,
    ) -> Result<(PlacementCommand, String)> {
        Ok(match arrangement {
            Arrangement::SetDuty { node, duty } => {
                let command = PlacementCommand::SetDuty { node, duty };
                (command, node.to_string())
            }
            Arrangement::SetRule(rule) => {
                let what = rule_name(&rule.prefix);
                (PlacementCommand::SetRule(rule), what)
            }
            Arrangement::DeleteRule { prefix } => {
                let what = rule_name(&prefix);
                (PlacementCommand::DeleteRule { prefix }, what)
            }
            Arrangement::SetSetting { name, value } if Limited::of_setting(&name).is_some() => {
                if value.as_ref().is_some_and(|value| value.parse::<std::num::NonZeroU64>().is_err()) {
                    return Err(Error::invalid("setting", format!("{name} must be a whole number above 0")));
                }
                (PlacementCommand::SetSetting { name: name.clone(), value }, name)
            }
            Arrangement::SetSetting { name, value } if read_replicas::is_setting(&name) => {
                if let Some(value) = &value {
                    read_replicas::decode(value).map_err(|reason| Error::invalid("read_replicas", reason))?;
                }
                (PlacementCommand::SetSetting { name: name.clone(), value }, name)
            }
            Arrangement::SetSetting { name, value }
                if standby::is_internal_setting(&name) || name == LAST_BACKUP_SETTING =>
            {
                (PlacementCommand::SetSetting { name: name.clone(), value }, name)
            }
            Arrangement::SetSetting { name, value } => {
                let mut policy = Policy::default();
                let shown = policy.settings().into_iter();
                let default = shown.into_iter().find(|(known, _)| *known == name);
                let text = value
                    .as_deref()
                    .unwrap_or_else(|| default.as_ref().map_or("", |(_, text)| text.as_str()));
                let set = policy.set(&name, text);
                set.map_err(|error| Error::invalid("setting", error.to_string()))?;
                let what = name.clone();
                (PlacementCommand::SetSetting { name, value }, what)
            }
            Arrangement::SetPaused(paused) => (PlacementCommand::SetPaused(paused), "placement".to_owned()),
            Arrangement::RemoveNode { node } => {
                let removal = self.shared.observed.show(term, state, |shown, _| {
                    node_removal::removal(state, shown.view, shown.policy, node)
                });
                (removal?, node.to_string())
            }
            Arrangement::CancelOperator { shard, number } => {
                let command = PlacementCommand::EndOperator { shard, change: number };
                (command, format!("operator {number} of {shard}"))
            }
            Arrangement::MoveReplica { shard, from, to } => {
                let ordered = self.shared.observed.show(term, state, |shown, _| {
                    let what = (shard, from, to);
                    manual_operators::move_replica(shown.view, shown.policy, shown.now, what)
                });
                let operator = ordered.map_err(|error| Error::invalid("move_replica", error))?;
                let command = PlacementCommand::RecordOperators(vec![operator]);
                (command, shard.to_string())
            }
            Arrangement::MergeShard { shard } => {
                let ordered = self.shared.observed.show(term, state, |shown, _| {
                    manual_operators::merge(shown.view, shown.policy, shown.now, shard)
                });
                let operator = ordered.map_err(|error| Error::invalid("merge_shard", error))?;
                let command = PlacementCommand::RecordOperators(vec![operator]);
                (command, shard.to_string())
            }
            Arrangement::CreateKeyspace(keyspace) => {
                if let Some(refusal) = state.keyspace_conflict(&keyspace) {
                    return Err(Error::invalid("create_keyspace", refusal));
                }
                let what = keyspace_name(&keyspace.name);
                (PlacementCommand::CreateKeyspace(keyspace), what)
            }
            Arrangement::DeleteKeyspace { name } => {
                let what = keyspace_name(&name);
                (PlacementCommand::RetireKeyspace { name }, what)
            }
            Arrangement::ChangeAccess(change) => {
                let command = self.access_command(vec![change], term, state).await?;
                (command, "the list of users and roles".to_owned())
            }
        })
    }
}

fn keyspace_name(name: &KeyspaceName) -> String {
    format!("keyspace {name}")
}

fn rule_name(prefix: &[u8]) -> String {
    format!("a rule for {:?}", prefix.escape_ascii().to_string())
}
