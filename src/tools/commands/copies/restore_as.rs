//! `quorate restore --as`: restores a keyspace under another name, beside the original.
//!
//! The bucket of a key does not depend on the prefix, so both layouts need only the prefix replaced.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use quorate_api::wire::request::OverviewQuery;
use quorate_base::types::key::KEY_BYTES_MAX;
use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName};
use quorate_base::types::overview::{Arrangement, Overview};
use quorate_base::types::request::{Condition, Operation};
use quorate_base::types::rule::{Rule, bounds_inside, rule_of};
use quorate_base::types::shard::Replica;
use quorate_base::types::{Key, KeyRange, Timestamp};
use quorate_client::kv::WriteOptions;
use quorate_client::{Admin, Kv};

use crate::backup::chain::Files;
use crate::backup::definitions::read_replicas_of;
use crate::backup::etcd::has_keys;
use crate::backup::unfinished::UnfinishedRestore;
use crate::commands::admin::rule;
use crate::commands::admin::rule_file::GivenRule;
use crate::commands::common::context::Context;
use crate::commands::common::failure::Failure;
use crate::commands::common::render::counted;
use crate::commands::common::waiting::{POLL_INTERVAL, with_progress};

/// Time limit for moving the empty shards of the new keyspace to the nodes that its rules allow.
const PLACEMENT_WAIT: Duration = Duration::from_secs(60);

/// A keyspace of a backup, and the new one for its keys.
pub(super) struct Renaming {
    original: Keyspace,
    pub(super) copy: Keyspace,
}

impl Renaming {
    pub(super) fn new(original: Keyspace, name: KeyspaceName) -> Result<Renaming, Failure> {
        if original.stays_whole() {
            return Err(refused(format!(
                "keyspace {} belongs to etcd clients, whose revisions and leases cannot get another name; restore it into another cluster",
                original.name
            )));
        }
        if name == original.name {
            return Err(refused("--as needs another name than --keyspace".to_owned()));
        }
        Ok(Renaming { copy: Keyspace::new(name, None, original.layout).map_err(refused)?, original })
    }

    /// The stored key in the copy, for one in the original.
    pub(super) fn key(&self, original: &Key) -> Result<Key, Failure> {
        let key = self.copy.with_prefix(&original[self.original.prefix.len()..]);
        match key.len().checked_sub(KEY_BYTES_MAX).filter(|surplus| *surplus > 0) {
            None => Ok(key),
            Some(surplus) => Err(refused(format!(
                "a key would be too long in keyspace {}; choose a name that is at least {} shorter",
                self.copy.name,
                counted(surplus, "character")
            ))),
        }
    }

    /// Whether only reading the files can show that all keys fit.
    pub(super) fn may_have_long_keys(&self, files: &Files<'_>) -> bool {
        let longest = files.all().iter().map(|file| file.entry.longest_key).max().unwrap_or_default();
        longest + self.copy.prefix.len() > KEY_BYTES_MAX + self.original.prefix.len()
    }

    /// Checks that the keys of two moments cannot mix. Only an `unfinished` restore may have created the copy. Changes nothing.
    pub(super) async fn check(
        &self,
        unfinished: &[UnfinishedRestore],
        kv: &Kv,
        admin: &Admin,
    ) -> Result<(), Failure> {
        let is_begun =
            unfinished.iter().any(|run| run.state.copy_of.is_some() && run.keys == [self.copy.range()]);
        let Keyspace { name, prefix, .. } = &self.copy;
        let (known, has_keys) = (admin.keyspaces(None).await?, has_keys(kv, self.copy.range()).await?);
        // The condition never holds. So this only fails without the right to write, or in a standby.
        let never = Condition::Version { key: prefix.clone(), version: Timestamp::MAX };
        kv.write(vec![never], vec![Operation::Delete { key: prefix.clone() }], WriteOptions::default())
            .await?;
        match known.iter().find(|known| known.keyspace.name == *name) {
            Some(Definition { retired: true, .. }) => Err(refused(format!(
                "keyspace {name} was deleted, and its name is not used again; choose another one"
            ))),
            Some(Definition { keyspace, .. }) if is_begun && *keyspace == self.copy => Ok(()),
            Some(_) => Err(refused(format!("keyspace {name} exists; choose another name"))),
            None if has_keys => Err(refused(format!(
                "keys with the prefix {} exist; choose another name",
                prefix.escape_ascii()
            ))),
            None => match known.iter().find(|known| known.keyspace.overlaps(&self.copy)) {
                Some(other) => Err(refused(format!(
                    "the prefix {} overlaps that of keyspace {}; choose another name",
                    prefix.escape_ascii(),
                    other.keyspace.name
                ))),
                None => Ok(()),
            },
        }
    }

    /// Creates the keyspace with the placement rules of the original: its current ones, or those in `definitions` if the cluster
    /// does not have it. Then waits until its shards are where they may be.
    pub(super) async fn define(
        &self,
        definitions: &[Arrangement],
        admin: &Admin,
        context: &Context,
    ) -> Result<(), Failure> {
        let known = admin.keyspaces(None).await?;
        let has =
            |keyspace: &Keyspace| known.iter().any(|known| known.keyspace == *keyspace && !known.retired);
        if !has(&self.copy) {
            admin.arrange(Arrangement::CreateKeyspace(self.copy.clone()), None).await?;
            context.environment.notify(format!("created keyspace {}", self.copy.name));
        }
        let overview = admin.overview(OverviewQuery::default(), None).await?;
        let with = |rule: &Rule, read_replicas| GivenRule { rule: rule.clone(), read_replicas };
        let current: Vec<_> =
            overview.rules.iter().map(|rule| with(rule, overview.read_replicas(&rule.prefix))).collect();
        let of_backup = definitions.iter().filter_map(|definition| match definition {
            Arrangement::SetRule(rule) => Some(with(rule, read_replicas_of(&rule.prefix, definitions))),
            _ => None,
        });
        let original = if has(&self.original) { current.clone() } else { of_backup.collect() };
        for missing in self.missing_rules(&original, &current) {
            if overview.rules.iter().any(|known| known.prefix == missing.rule.prefix) {
                let prefix = missing.rule.prefix.escape_ascii();
                context.environment.notify(format!(
                    "warning: {prefix} keeps its placement rule, which differs from that of the original"
                ));
                continue;
            }
            rule::restore(&missing, admin, context).await?;
        }
        let line = || format!("waiting until the shards of {} are on the nodes of its rules", self.copy.name);
        with_progress(self.wait_for_placement(admin, context), line, context).await
    }

    /// The rules that the copy needs besides the `current` ones.
    fn missing_rules(&self, original: &[GivenRule], current: &[GivenRule]) -> Vec<GivenRule> {
        let moved = |mut given: GivenRule, prefix: Key| {
            given.rule.prefix = prefix;
            given
        };
        let for_all = |rules: &[GivenRule], keyspace: &Keyspace| {
            let covering = rules.iter().filter(|given| keyspace.prefix.starts_with(&given.rule.prefix));
            let longest = covering.max_by_key(|given| given.rule.prefix.len());
            moved(longest.cloned().unwrap_or_default(), self.copy.prefix.clone())
        };
        let outer =
            Some(for_all(original, &self.original)).filter(|given| *given != for_all(current, &self.copy));
        let inner = original.iter().filter_map(|given| {
            let rest = self.original.strip_prefix(&given.rule.prefix).filter(|rest| !rest.is_empty())?;
            Some(moved(given.clone(), self.copy.with_prefix(&rest)))
        });
        outer.into_iter().chain(inner).filter(|given| !current.contains(given)).collect()
    }

    async fn wait_for_placement(&self, admin: &Admin, context: &Context) -> Result<(), Failure> {
        let (range, until) = (self.copy.range(), Instant::now() + PLACEMENT_WAIT);
        while is_misplaced(&admin.overview(OverviewQuery { shards: true }, None).await?, &range) {
            if Instant::now() >= until {
                context.environment.notify(format!(
                    "warning: some keys of {} are stored on nodes that its placement rules do not allow; see `quorate shard explain`",
                    self.copy.name
                ));
                break;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Whether a key of the range would be stored on a node that its rule refuses, although other nodes are allowed.
fn is_misplaced(overview: &Overview, range: &KeyRange) -> bool {
    let (Overview { rules, nodes, shards, .. }, default) = (overview, Rule::default());
    let reports = || nodes.iter().filter_map(|node| node.report.as_ref());
    shards.iter().map(|known| &known.shard).filter(|shard| shard.range.overlaps(range)).any(|shard| {
        let part = shard.range.intersect(range);
        bounds_inside(rules, &part).chain([part.start.clone()]).any(|key| {
            let rule = rule_of(rules, &default, &KeyRange::of_key(&key));
            let (allowed, refused): (Vec<_>, Vec<_>) =
                reports().partition(|report| rule.refusal(&report.labels).is_none());
            let is_refused = |voter: Replica| refused.iter().any(|report| report.node == voter.node);
            (!allowed.is_empty() && shard.voting_replicas().any(is_refused))
                || (shard.read_replicas().next().is_some() && overview.read_replicas(&rule.prefix).is_empty())
        })
    })
}

fn refused(reason: String) -> Failure {
    Failure::bad_input(format!("{reason}; nothing was changed"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::types::keyspace::Layout;

    fn renaming() -> Renaming {
        let original =
            Keyspace::new("orders".parse().unwrap(), Some("eu/o/".into()), Layout::Ordered).unwrap();
        Renaming::new(original, "old-1".parse().unwrap()).unwrap()
    }

    #[test]
    fn the_copy_gets_the_rules_that_apply_to_the_original() {
        let rules = |rules: &[(&'static str, usize)]| -> Vec<GivenRule> {
            rules
                .iter()
                .map(|&(prefix, replicas)| Rule { prefix: prefix.into(), replicas, ..Rule::default() })
                .map(|rule| GivenRule { rule, read_replicas: Vec::new() })
                .collect()
        };
        let missing = |current: &[GivenRule]| renaming().missing_rules(current, current);
        assert_eq!(missing(&rules(&[("", 5), ("us/", 1)])), []);
        assert_eq!(
            missing(&rules(&[("eu/", 5), ("eu/o/big", 7)])),
            rules(&[("old-1/", 5), ("old-1/big", 7)])
        );
        assert_eq!(missing(&rules(&[("o", 1)])), rules(&[("old-1/", 3)]));
        assert_eq!(missing(&rules(&[("eu/", 5), ("old-1/", 5)])), []);
        let copied = |prefix| GivenRule {
            read_replicas: vec!["1:a=b".parse().unwrap()],
            ..rules(&[(prefix, 3)]).remove(0)
        };
        assert_eq!(missing(&[copied("eu/")]), [copied("old-1/")]);
        assert_eq!(missing(&[vec![copied("")], rules(&[("eu/", 3)])].concat()), rules(&[("old-1/", 3)]));
    }

    #[test]
    fn a_key_that_becomes_too_long_is_refused() {
        let key = |bytes: usize| Key::from([&b"eu/o/"[..], &vec![b'k'; bytes - 5]].concat());
        assert_eq!(renaming().key(&key(KEY_BYTES_MAX - 1)).unwrap().len(), KEY_BYTES_MAX);
        assert!(
            renaming()
                .key(&key(KEY_BYTES_MAX))
                .unwrap_err()
                .to_string()
                .contains("at least 1 character shorter")
        );
    }
}
