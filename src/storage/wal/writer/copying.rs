//! Copies live data out of the oldest segment, so that the segment can be released.

use std::io;

use quorate_base::types::ReplicaId;
use quorate_base::types::log::LogEntry;

use crate::wal::index::{Location, Slot};
use crate::wal::record::{ENTRIES_BYTES, Record};
use crate::wal::replica::Replica;
use crate::wal::segment::segment_path;
use crate::wal::writer::Writer;
use crate::wal::writer::batch::{RECORD_BYTES, WriteBatch};
use crate::wal::{SLACK_SEGMENTS, WalError};

/// Most bytes that one batch copies forward, to limit the delay of other writes.
const COPY_BYTES: usize = 1024 * 1024;

/// Progress of copying live data out of a segment.
pub(super) struct CopyProgress {
    pub(super) segment: u64,
    pub(super) replica: ReplicaId,
    pub(super) is_state_copied: bool,
    /// Index from which to search for entries.
    pub(super) index: u64,
}

impl CopyProgress {
    pub(super) fn new(segment: u64, replica: ReplicaId) -> CopyProgress {
        CopyProgress { segment, replica, is_state_copied: false, index: 0 }
    }
}

impl Writer {
    /// Starts to copy live data out of the oldest segment, if that was requested or releases enough space.
    pub(super) fn maybe_start_copying(&mut self) {
        let oldest = self.live.oldest();
        let Some(oldest) = oldest.filter(|oldest| *oldest < self.segment.sequence) else {
            return;
        };
        if self.copying.is_some() {
            return;
        }

        let is_requested = self.releases.iter().any(|release| oldest <= release.segment);
        let segment_bytes = self.shared.options.segment_bytes;
        let used = (self.segment.sequence - oldest + 1) * segment_bytes;
        let frees_enough = used > 2 * self.live.bytes() + SLACK_SEGMENTS * segment_bytes;
        if is_requested || (frees_enough && self.copy_credit > segment_bytes) {
            self.copying = Some(CopyProgress::new(oldest, ReplicaId(0)));
        }
    }

    /// Ends the copying once it has passed the last replica.
    pub(super) fn maybe_stop_copying(&mut self) {
        let Some(copying) = &self.copying else {
            return;
        };
        if self.shared.replica_from(copying.replica).is_some() {
            return;
        }

        assert!(
            self.live.oldest() > Some(copying.segment),
            "segment {} was copied forward but still contains live data",
            copying.segment
        );
        self.copying = None;
    }

    /// Continues the copying, replica by replica: first the state, then the entries.
    pub(super) fn add_copies(&mut self, batch: &mut WriteBatch) -> Result<(), WalError> {
        let quarter_segment = usize::try_from(self.shared.options.segment_bytes / 4).unwrap_or(COPY_BYTES);
        let budget = COPY_BYTES.min(quarter_segment);
        let Some(mut copying) = self.copying.take() else {
            return Ok(());
        };

        while let Some(replica) = self.shared.replica_from(copying.replica) {
            if copying.replica != replica.id() {
                copying = CopyProgress::new(copying.segment, replica.id());
            }

            if !copying.is_state_copied {
                let state = replica.with_logged(|index| index.state_in(copying.segment));
                if !state.into_iter().all(|record| batch.push(&replica, record)) {
                    break;
                }
                copying.is_state_copied = true;
            }

            let bytes_left = batch.bytes_left().min(RECORD_BYTES);
            let entries = self.entries_to_copy(&replica, &copying, bytes_left)?;
            match entries.last().map(|last| last.position.index + 1) {
                Some(next) => {
                    if !batch.push(&replica, Record::CopiedEntries(entries)) {
                        break;
                    }
                    copying.index = next;
                }
                None => copying = CopyProgress::new(copying.segment, ReplicaId(replica.id().0 + 1)),
            }

            if batch.bytes.len() >= budget {
                break;
            }
        }

        batch.copied_bytes = batch.bytes.len();
        self.copying = Some(copying);
        Ok(())
    }

    /// Consecutive entries in the segment that is being copied: as many as fit, but at least one if there is
    /// one.
    fn entries_to_copy(
        &self,
        replica: &Replica,
        copying: &CopyProgress,
        bytes_left: usize,
    ) -> Result<Vec<LogEntry>, WalError> {
        let mut left = bytes_left.saturating_sub(ENTRIES_BYTES);
        let run: Vec<(u64, Slot)> = replica.with_logged(|index| {
            let Some(first) = index.entry_in(copying.segment, copying.index) else {
                return Vec::new();
            };
            let slots = (first..).map_while(|at| Some((at, index.slot(at)?)));
            let slots = slots.enumerate().take_while(|(nth, (_, slot))| {
                let bytes = slot.bytes as usize;
                let fits = *nth == 0 || bytes <= left;
                left = left.saturating_sub(bytes);
                fits && slot.location.segment == copying.segment
            });
            slots.map(|(_, found)| found).collect()
        });

        // Consecutive entries often share a record, so keep the last one that was read.
        let mut last_record: Option<(Location, Vec<LogEntry>)> = None;
        let mut entries = Vec::with_capacity(run.len());
        for (at, slot) in run {
            if let Some(entry) = replica.cached_entry(at) {
                entries.push(entry);
                continue;
            }

            let same_record = last_record.take().filter(|(location, _)| *location == slot.location);
            let (location, found) = match same_record {
                Some(same_record) => same_record,
                None => (slot.location, self.read_entries(replica, slot.location)?),
            };

            let entry =
                found.iter().find(|entry| entry.position.index == at && entry.position.term == slot.term);
            let entry = entry.expect("the index refers to the record that contains the entry");
            entries.push(entry.clone());
            last_record = Some((location, found));
        }
        Ok(entries)
    }

    fn read_entries(&self, replica: &Replica, at: Location) -> Result<Vec<LogEntry>, WalError> {
        let path = segment_path(&self.shared.dir, at.segment);
        let read = self.shared.read_entries(at, replica.id());
        read.map_err(|error| match error.kind() {
            io::ErrorKind::InvalidData => WalError::damaged(&path, u64::from(at.offset), &error.to_string()),
            _ => WalError::io("read", &path, error),
        })
    }
}
