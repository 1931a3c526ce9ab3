//! Compares the limits of keyspaces with the sizes that leaders report. Pure.

use crate::placement::observed::ObservedState;
use crate::placement::state::PlacementState;
use crate::types::keyspace::Keyspace;
use crate::types::limits::{FullKeyspace, KeyspaceUsage, Limited, Limits};

/// The limits that nodes must enforce.
pub fn limits(state: &PlacementState, observed: &ObservedState) -> Limits {
    let mut limits = Limits::default();
    for (name, value) in state.settings() {
        match (Limited::of_setting(name), value.parse()) {
            (Some(Limited::User(name)), Ok(rate)) => drop(limits.rates.insert(name.to_string(), rate)),
            (Some(Limited::Keyspace(name)), Ok(limit_bytes)) => {
                let Some(keyspace) = existing(state).find(|keyspace| keyspace.name == name) else {
                    continue;
                };
                let usage = usage_of(keyspace, state, observed);
                if usage.bytes >= limit_bytes {
                    let prefix = keyspace.prefix.clone();
                    limits.full.push(FullKeyspace { name: name.to_string(), prefix, limit_bytes });
                }
                limits.usage.push(usage);
            }
            (None, _) | (_, Err(_)) => {}
        }
    }
    limits
}

/// The sizes and limits of all keyspaces that exist, by name.
pub fn usage(state: &PlacementState, observed: &ObservedState) -> Vec<KeyspaceUsage> {
    existing(state).map(|keyspace| usage_of(keyspace, state, observed)).collect()
}

fn existing(state: &PlacementState) -> impl Iterator<Item = &Keyspace> {
    state.keyspaces().filter(|known| !known.retired).map(|known| &known.keyspace)
}

/// Shards are split at the bounds of keyspaces, so their sizes can be added.
fn usage_of(keyspace: &Keyspace, state: &PlacementState, observed: &ObservedState) -> KeyspaceUsage {
    let shards = state.shards().filter(|shard| keyspace.reaches_into(&shard.range));
    let sizes = shards.filter_map(|shard| match keyspace.is_for_etcd() {
        true => observed.counted_bytes(shard.id),
        false => observed.last_report(shard.id).map(|report| report.size.bytes),
    });
    let limit = state.settings().get(&Limited::Keyspace(keyspace.name.clone()).setting());
    KeyspaceUsage::new(keyspace.name.to_string(), sizes.sum(), limit.and_then(|limit| limit.parse().ok()))
}
