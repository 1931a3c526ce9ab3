//! Keeps the revisions of etcd clients from going back when a new shard takes over their keyspace. Pure.
//!
//! As after a restore, the keyspace continues above all revisions that the lost replicas can have reached, and all earlier
//! ones are compacted. Clients then read all keys again.

use std::time::Duration;

use quorate_api::etcd::{command, names};

use quorate_base::types::keyspace::Keyspace;
use quorate_base::types::{Key, Timestamp, Value};
use quorate_storage::engine::Engine;
use quorate_storage::machine::MachineError;
use quorate_storage::shard::{Row, takeover};

/// The values that continue a keyspace with the keys of a replica. None if it has no revision of the keyspace: the
/// writer then chooses a high first one.
pub(super) fn after_takeover(
    engine: &dyn Engine,
    source: &Row,
    keyspace: &Keyspace,
    now: Timestamp,
) -> Result<Vec<(Key, Value)>, MachineError> {
    let last = takeover::last_key(engine, source, &keyspace.stored_range(&names::revisions_from(0)))?;
    let Some(newest) = last.and_then(|key| names::revision_of(&keyspace.strip_prefix(&key)?)) else {
        return Ok(Vec::new());
    };
    let age = Duration::from_millis(now.wall_ms().saturating_sub(source.last_timestamp.wall_ms()));
    let revision = names::revision_after_loss(newest, age);
    let (list, no_changes) = command::list(revision, &[]);
    Ok(vec![
        (keyspace.with_prefix(&list), no_changes.unwrap_or_default()),
        (keyspace.with_prefix(&names::compacted()), names::encode(&revision)),
        // Ends the session of an earlier writer.
        (keyspace.with_prefix(&names::token()), names::encode(&0_u64)),
    ])
}

/// The mark of a restore, for a keyspace whose keys are lost. Without it, the revisions would begin at 1 again.
pub(super) fn after_loss(keyspace: &Keyspace) -> (Key, Value) {
    (keyspace.with_prefix(&names::compacted()), names::encode(&0_i64))
}
