//! Each record of a node belongs to one of its replicas, or waits to be cleared. Any other one would use disk space for ever.

use std::sync::Arc;

use crate::simulation::invariants::Violation;
use quorate::codec::layout::{self, KeyParts};
use quorate::engine::Engine;
use quorate::node::replicas::registry::Registry;
use quorate::shard::Slots;

/// Checks a node on which no replica is being opened or destroyed.
pub fn have_owners(engine: &Arc<dyn Engine>, registry: &Registry) -> Result<(), Violation> {
    let to_clear = Slots::open(Arc::clone(engine)).and_then(|slots| slots.clear_list());
    let mut owners = to_clear.map_err(|error| error.to_string())?;
    owners.extend(registry.shards().iter().flat_map(|replica| replica.reader().row().slot_ranges.clone()));
    let (start, end) = layout::slots();
    for pair in engine.scan(&start, &end, false) {
        let (engine_key, _) = pair.map_err(|error| error.to_string())?;
        let (slot, parts) = (layout::slot_of(&engine_key).unwrap(), KeyParts::of(&engine_key).unwrap());
        if !owners.iter().any(|owner| owner.slot == slot && owner.range.contains(&parts.key)) {
            return Err(format!("{slot:?} has a record {:?} of {}", parts.family, parts.key.escape_ascii()));
        }
    }
    Ok(())
}
