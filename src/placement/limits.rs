//! Compares the limits of keyspaces with the sizes that leaders report. Pure.

use crate::placement::observed::ObservedState;
use crate::placement::state::PlacementState;
use crate::types::limits::{FullKeyspace, Limited, Limits};

/// The limits that nodes must enforce. Shards are split at the bounds of keyspaces, so their sizes can be added.
pub fn limits(state: &PlacementState, observed: &ObservedState) -> Limits {
    let mut limits = Limits::default();
    for (name, value) in state.settings() {
        match (Limited::of_setting(name), value.parse()) {
            (Some(Limited::User(name)), Ok(rate)) => drop(limits.rates.insert(name.to_string(), rate)),
            (Some(Limited::Keyspace(name)), Ok(limit_bytes)) => {
                let Some(known) = state.keyspaces().find(|known| known.keyspace.name == name) else {
                    continue;
                };
                let shards = state.shards().filter(|shard| known.keyspace.reaches_into(&shard.range));
                let sizes =
                    shards.filter_map(|shard| observed.last_report(shard.id)).map(|report| report.size.bytes);
                if sizes.sum::<u64>() >= limit_bytes && !known.retired {
                    let prefix = known.keyspace.prefix.clone();
                    limits.full.push(FullKeyspace { name: name.to_string(), prefix, limit_bytes });
                }
            }
            (None, _) | (_, Err(_)) => {}
        }
    }
    limits
}
