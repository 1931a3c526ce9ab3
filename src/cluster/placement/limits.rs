//! Compares the limits of keyspaces with the sizes that leaders report. Pure.

use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::limits::{FullKeyspace, KeyspaceUsage, Limited, Limits};
use quorate_base::types::shard::ShardDescriptor;

use crate::placement::observed::ObservedState;
use crate::placement::state::PlacementState;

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
        false => own_bytes(keyspace, shard, observed),
    });
    let limit = state.settings().get(&Limited::Keyspace(keyspace.name.clone()).setting());
    KeyspaceUsage::new(keyspace.name.to_string(), sizes.sum(), limit.and_then(|limit| limit.parse().ok()))
}

/// The size of a shard, unless it can include keys outside of the keyspace. They must not fill a new keyspace before its
/// shard is split.
fn own_bytes(keyspace: &Keyspace, shard: &ShardDescriptor, observed: &ObservedState) -> Option<u64> {
    let report = observed.last_report(shard.id)?;
    let is_own = keyspace.range().covers(&shard.range) && report.epoch.bounds >= shard.epoch.bounds;
    is_own.then_some(report.size.bytes)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use quorate_base::types::keyspace::Layout;
    use quorate_base::types::report::{Load, Report, ShardReport};
    use quorate_base::types::shard::{Epoch, Size};
    use quorate_base::types::{KeyRange, ReplicaId, ShardId};

    #[test]
    fn other_keys_in_the_shard_of_a_new_keyspace_do_not_count() {
        let keyspace = Keyspace::new("orders".parse().unwrap(), None, Layout::Ordered).unwrap();
        let (id, epoch) = (ShardId(9), |bounds| Epoch { conf: 0, bounds });
        let mut observed = ObservedState::new(Duration::ZERO);
        let led = ShardReport {
            shard: id,
            epoch: epoch(1),
            leader: ReplicaId(1),
            term: 1,
            led_for: Duration::ZERO,
            learners: Vec::new(),
            lags: Vec::new(),
            size: Size { keys: 1, bytes: 700 },
            load: Load::default(),
            sample: Vec::new(),
        };
        observed.record_report(&Report { led: vec![led], ..Report::default() }, Duration::ZERO);
        let bytes = |range, bounds| {
            let shard = ShardDescriptor { id, range, epoch: epoch(bounds), replicas: Vec::new() };
            usage_of(&keyspace, &PlacementState::formed(Vec::new(), vec![shard], 100), &observed).bytes
        };
        assert_eq!(bytes(keyspace.range(), 1), 700);
        assert_eq!(bytes(KeyRange::ALL, 1), 0, "the shard is not split yet");
        assert_eq!(bytes(keyspace.range(), 2), 0, "the report is older than the split");
    }
}
