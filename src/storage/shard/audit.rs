//! Checks everything that an engine stores. Pure.
//!
//! Every key must be valid and every value decodable. Related records must agree: a long value with its
//! chunks, a version with the row of its replica, and the key ranges of different replicas. Nothing is
//! changed.

use quorate_base::codec::layout;
use quorate_base::codec::layout::{Family, KeyParts};
use quorate_base::types::{Key, ReplicaId, Timestamp};

use crate::engine::Engine;
use crate::machine::MachineError;
use crate::mvcc::intent::RecordAddress;
use crate::mvcc::version::{Content, Version};
use crate::shard::apply_write::decode_outcome;
use crate::shard::row::{Row, SlotRange};
use crate::shard::{destroyed, replicas};

/// The number of problems listed for one engine.
const PROBLEMS_MAX: usize = 20;

/// The content of the engine and its problems.
#[derive(Debug, Default)]
pub struct Audit {
    /// The shard replicas and their rows, by id.
    pub rows: Vec<(ReplicaId, Row)>,
    /// Ended replicas that the log may not have recorded as ended yet.
    pub destroyed: Vec<ReplicaId>,
    /// The number of versions, value chunks and stored outcomes.
    pub records: u64,
    /// Records that belong to no replica and are not on the clear list. They waste disk space.
    pub stray: u64,
    /// The first problems found. Empty if there are none.
    pub problems: Vec<String>,
}

/// Checks the engine. `progress` receives the number of bytes read since the last call. Fails if the engine
/// cannot be read.
pub fn audit(
    engine: &dyn Engine,
    clear_list: &[SlotRange],
    progress: &mut dyn FnMut(u64),
) -> Result<Audit, MachineError> {
    let mut audit = Audit { destroyed: destroyed(engine)?, ..Audit::default() };
    for replica in replicas(engine)? {
        let row = engine.get(&layout::row(replica))?.unwrap_or_default();
        match Row::decode(&row) {
            Ok(row) => audit.take_row(replica, row),
            Err(error) => audit.add(format!("the row of {replica}: {error}")),
        }
    }
    let (start, end) = layout::slots();
    for pair in engine.scan(&start, &end, false) {
        let (engine_key, record) = pair?;
        audit.records += 1;
        progress((engine_key.len() + record.len()) as u64);
        let checked = audit.check(engine, clear_list, &engine_key, record);
        if let Err(error) = checked {
            audit.add(format!("at {}: {error}", engine_key.escape_ascii()));
        }
    }
    Ok(audit)
}

impl Audit {
    fn add(&mut self, problem: String) {
        if self.problems.len() < PROBLEMS_MAX {
            self.problems.push(problem);
        }
    }

    fn take_row(&mut self, replica: ReplicaId, row: Row) {
        if let Err(problem) = check_slot_ranges(&row) {
            self.add(format!("the row of {replica}: {problem}"));
        }
        let other = self.rows.iter().find(|(_, other)| {
            let shares = other.shares_slot_with(&row.slot_ranges);
            shares || other.descriptor.range.overlaps(&row.descriptor.range)
        });
        if let Some((other, _)) = other {
            self.add(format!("the key ranges of {replica} and {other} overlap"));
        }
        self.rows.push((replica, row));
    }

    fn check(
        &mut self,
        engine: &dyn Engine,
        clear_list: &[SlotRange],
        encoded: &[u8],
        record: Vec<u8>,
    ) -> Result<(), MachineError> {
        let parts = KeyParts::of(encoded)?;
        let slot = layout::slot_of(encoded)?;
        let has_it =
            |slot_range: &SlotRange| slot_range.slot == slot && slot_range.range.contains(&parts.key);
        let mut rows = self.rows.iter();
        let Some((_, row)) = rows.find(|(_, row)| row.slot_ranges.iter().any(has_it)) else {
            self.stray += u64::from(!clear_list.iter().any(has_it));
            return Ok(());
        };
        let last = row.last_timestamp;
        match parts.family {
            Family::Newest => check_version(engine, slot, &parts.key, record, None, last),
            Family::History | Family::Ended => {
                let timestamp = Some(parts.timestamp()?);
                check_version(engine, slot, &parts.key, record, timestamp, last)
            }
            Family::Outcome => check_timestamp(decode_outcome(&record)?.0, last),
            Family::Chunk => check_timestamp(parts.timestamp()?, last),
            // A record in several parts is checked with its first one.
            Family::Intent | Family::RangeIntent | Family::Commit if parts.attempt()?.1 > 0 => Ok(()),
            Family::Intent => {
                let intent =
                    RecordAddress::of_intent(slot, &parts.key, parts.attempt()?.0).read_intent(engine)?;
                check_timestamp(intent.timestamp, last)
            }
            Family::RangeIntent => {
                let address = RecordAddress::of_range(slot, &parts.key, parts.attempt()?.0);
                check_timestamp(address.read_range(engine)?.timestamp, last)
            }
            Family::Commit => {
                let address = RecordAddress::of_commit(slot, &parts.key, parts.attempt()?.0);
                check_timestamp(address.read_commit(engine)?.timestamp, last)
            }
            Family::Expiring => Ok(()),
        }
    }
}

fn check_version(
    engine: &dyn Engine,
    slot: layout::Slot,
    key: &[u8],
    record: Vec<u8>,
    stored_at: Option<Timestamp>,
    last: Timestamp,
) -> Result<(), MachineError> {
    let version = Version::decode(record.into())?;
    let timestamp = version.author.timestamp;
    check_timestamp(timestamp, last)?;
    if stored_at.is_some_and(|at| at != timestamp) {
        return Err(MachineError::Failed(format!(
            "the version of {timestamp} is stored under another timestamp"
        )));
    }
    let Content::Chunked { chunks, bytes } = version.content else {
        return Ok(());
    };
    let start = layout::chunk(slot, key, timestamp, 0);
    let end = layout::chunk(slot, key, timestamp, chunks);
    let (mut found, mut length) = (0, 0);
    for pair in engine.scan(&start, &end, false) {
        found += 1;
        length += pair?.1.len();
    }
    match found == chunks && length == bytes as usize {
        true => Ok(()),
        false => Err(MachineError::Failed(format!(
            "found {found} of {chunks} chunks and {length} of {bytes} bytes"
        ))),
    }
}

fn check_timestamp(timestamp: Timestamp, last: Timestamp) -> Result<(), MachineError> {
    match timestamp <= last {
        true => Ok(()),
        false => Err(MachineError::Failed(format!(
            "the timestamp {timestamp} is above the last applied one, {last}"
        ))),
    }
}

/// The slot ranges must cover the shard's range in order, without gaps or overlaps.
fn check_slot_ranges(row: &Row) -> Result<(), String> {
    let range = &row.descriptor.range;
    let mut next: Option<Key> = Some(range.start.clone());
    for SlotRange { range: covered, .. } in &row.slot_ranges {
        if next.as_ref() != Some(&covered.start) || covered.is_empty() {
            return Err(format!("gap, overlap or empty slot range at {}", covered.start.escape_ascii()));
        }
        next = covered.end.clone();
    }
    match row.slot_ranges.is_empty() || next != range.end {
        true => Err(format!("the slot ranges do not cover {range}")),
        false => Ok(()),
    }
}
