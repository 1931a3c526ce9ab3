//! Each record of a node belongs to one of its replicas, or waits to be cleared. Any other one would use disk space for ever.

use std::sync::Arc;

use crate::invariants::Violation;
use quorate::codec::layout::{self, KeyParts};
use quorate::engine::Engine;
use quorate::node::replicas::registry::Registry;
use quorate::shard::{self, Row, Slots};

/// Checks a node on which no replica is being opened or destroyed.
pub fn have_owners(engine: &Arc<dyn Engine>, registry: &Registry) -> Result<(), Violation> {
    let rows: Vec<_> = registry.shards().iter().map(|replica| replica.reader().row()).collect();
    belong_to(engine, rows.iter().map(|row| &**row))
}

/// Checks a node before it starts. Later, its buffer may hide records that have returned.
pub fn have_stored_owners(engine: &Arc<dyn Engine>) -> Result<(), Violation> {
    let rows = shard::rows(&**engine).map_err(|error| error.to_string())?;
    belong_to(engine, rows.iter().map(|(_, row)| row))
}

fn belong_to<'a>(engine: &Arc<dyn Engine>, rows: impl Iterator<Item = &'a Row>) -> Result<(), Violation> {
    let to_clear = Slots::open(Arc::clone(engine)).and_then(|slots| slots.clear_list());
    let mut owners = to_clear.map_err(|error| error.to_string())?;
    owners.extend(rows.flat_map(|row| row.slot_ranges.clone()));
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
