//! Committed entries are equal on all replicas, and each position of a log has one entry (Ongaro's thesis,
//! figure 3.2: log matching and state machine safety). Pure.

use std::collections::BTreeMap;

use crate::invariants::Violation;
use quorate::types::log::LogEntry;
use quorate::types::{GroupId, Position};

/// The checksums of all observed entries.
#[derive(Debug, Default)]
pub struct Entries {
    proposed: BTreeMap<(GroupId, Position), u32>,
    committed: BTreeMap<(GroupId, u64), (u64, u32)>,
}

impl Entries {
    /// Records an entry that is in a log or was sent to a replica.
    pub fn proposed(&mut self, group: GroupId, entry: &LogEntry) -> Result<(), Violation> {
        let sum = checksum(entry);
        let key = (group, entry.position);
        let known = *self.proposed.entry(key).or_insert(sum);
        match known == sum {
            true => Ok(()),
            false => Err(format!("two entries at {} of {group}: {known:08x} and {sum:08x}", entry.position)),
        }
    }

    /// Records an entry that a replica considers committed.
    pub fn committed(&mut self, group: GroupId, entry: &LogEntry) -> Result<(), Violation> {
        self.proposed(group, entry)?;
        let Position { term, index } = entry.position;
        let found = (term, checksum(entry));
        let known = *self.committed.entry((group, index)).or_insert(found);
        match known == found {
            true => Ok(()),
            false => Err(format!(
                "two committed entries at index {index} of {group}: {:08x} of term {} and {:08x} of term {term}",
                known.1, known.0, found.1
            )),
        }
    }

    /// The number of committed entries.
    pub fn count(&self) -> usize {
        self.committed.len()
    }
}

fn checksum(entry: &LogEntry) -> u32 {
    let kind = match entry.payload {
        quorate::types::log::Payload::Blank => 0,
        quorate::types::log::Payload::Command(_) => 1,
        quorate::types::log::Payload::Membership(_) => 2,
    };
    crc32c::crc32c_append(kind, entry.payload.bytes())
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use quorate::types::log::Payload;

    fn entry(term: u64, index: u64, what: &'static str) -> LogEntry {
        LogEntry { position: Position { term, index }, payload: Payload::Command(Bytes::from(what)) }
    }

    #[test]
    fn a_position_has_only_one_entry() {
        let mut entries = Entries::default();
        let group = GroupId::Placement;
        assert_eq!(entries.proposed(group, &entry(1, 1, "a")), Ok(()));
        assert_eq!(entries.proposed(group, &entry(2, 1, "b")), Ok(()));
        assert!(entries.proposed(group, &entry(1, 1, "b")).is_err());
    }

    #[test]
    fn an_index_has_only_one_committed_entry() {
        let mut entries = Entries::default();
        let group = GroupId::Placement;
        assert_eq!(entries.committed(group, &entry(1, 1, "a")), Ok(()));
        assert_eq!(entries.committed(group, &entry(1, 1, "a")), Ok(()));
        assert!(entries.committed(group, &entry(2, 1, "a")).is_err());
    }
}
