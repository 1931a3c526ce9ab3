//! How frozen layers and the merged layer are emptied. Pure.

use quorate_base::codec::ordered::OrderedError;
use quorate_base::codec::{layout, ordered};

use crate::engine::buffer::file::Written;
use crate::engine::buffer::layer::{Changes, Layer, memory_of};
use crate::engine::{Batch, Change};

/// Limits of the files that are kept for the merged layer. A start reads all of them, and the manifest has
/// space for 270 files.
const MERGED_FILES_MAX: usize = 128;
const MERGED_FILE_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// How many changes are inserted at once. Other calls may have to wait that long.
pub(super) const INSERTED_AT_ONCE: usize = 256;
/// The same for their memory.
pub(super) const INSERTED_BYTES_AT_ONCE: usize = 512 * 1024;
/// How many changes one step examines. Those that are not inserted take much less time.
const EMPTIED_AT_ONCE: usize = 4_096;
/// Files are kept only if ended versions make up at least `1 / ENDED_PART` of their bytes. Otherwise an import
/// would need its disk space twice.
const ENDED_PART: u64 = 4;

/// How far the files were emptied. The engine below stores this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct EmptyingProgress {
    /// The engine below has all changes of the files up to this one, except those that later files replace.
    pub(super) completely: u64,
    /// Of the files up to this one, only the values of changing keys can be missing.
    pub(super) up_to: u64,
}

impl EmptyingProgress {
    pub(super) fn encode(self) -> Vec<u8> {
        [self.completely.to_be_bytes(), self.up_to.to_be_bytes()].concat()
    }

    /// Earlier releases store only one number, because they have no merged layer.
    pub(super) fn decode(bytes: &[u8]) -> Result<EmptyingProgress, OrderedError> {
        let (completely, rest) = ordered::take_u64(bytes)?;
        let up_to = if rest.is_empty() { completely } else { ordered::take_u64(rest)?.0 };
        Ok(EmptyingProgress { completely, up_to })
    }
}

/// Moves changes towards the engine below, in several steps.
pub(super) enum Insertion {
    /// Empties the frozen layers `first` to `last`. If `keeps_ended`, their files stay for the ended versions, and
    /// `changes` does not have these. If `is_load`, the merged layer is empty and stays so.
    Frozen { changes: Changes, first: u64, last: u64, keeps_ended: bool, is_load: bool },
    /// Inserts the changes of the merged layer that are in files up to `last`. `after` is the last inserted key.
    Merged { after: Option<Vec<u8>>, last: u64 },
}

/// The changes of one step of an insertion.
#[derive(Default)]
pub(super) struct Portion {
    pub(super) merged: Vec<Change>,
    pub(super) inserted: Batch,
    pub(super) is_last: bool,
}

impl Insertion {
    pub(super) fn next(&mut self, merged: &Layer) -> Portion {
        match self {
            Insertion::Frozen { changes, is_load, .. } => next_portion(changes, *is_load),
            Insertion::Merged { after, last } => {
                let changes = merged.changes_after(after.as_deref(), *last, INSERTED_AT_ONCE);
                *after = changes.last().map(|(key, _)| key.clone());
                let is_last = changes.len() < INSERTED_AT_ONCE;
                Portion { inserted: Batch { changes }, is_last, ..Portion::default() }
            }
        }
    }
}

fn next_portion(changes: &mut Changes, is_load: bool) -> Portion {
    let mut portion = Portion::default();
    let mut inserted_bytes = 0;
    for _ in 0..EMPTIED_AT_ONCE {
        if portion.inserted.changes.len() == INSERTED_AT_ONCE || inserted_bytes >= INSERTED_BYTES_AT_ONCE {
            return portion;
        }

        match changes.next() {
            Some(change) if !is_load && layout::is_changing(&change.0) => portion.merged.push(change),
            Some(change) => {
                inserted_bytes += memory_of(&change);
                portion.inserted.changes.push(change);
            }
            None => {
                portion.is_last = true;
                return portion;
            }
        }
    }
    portion
}

/// Whether these files have enough ended versions to keep them.
pub(super) fn has_many_ended<'a>(files: impl Iterator<Item = &'a Written>) -> bool {
    let mut ended_bytes = 0;
    let mut total_bytes = 0;
    for file in files {
        ended_bytes += file.ended_bytes;
        total_bytes += file.bytes;
    }

    ended_bytes > 0 && ended_bytes >= total_bytes / ENDED_PART
}

/// If the merged layer exceeds its limits of memory or files, the changes in the older half of its files must
/// leave it. Returns the number of the last file in that half.
pub(super) fn excess(files: &[Written], emptied: EmptyingProgress, exceeds_memory: bool) -> Option<u64> {
    let is_needed = |file: &&Written| file.number > emptied.completely && file.number <= emptied.up_to;
    let files: Vec<&Written> = files.iter().filter(is_needed).collect();
    let bytes: u64 = files.iter().map(|file| file.bytes).sum();
    let exceeds_limits = exceeds_memory || files.len() > MERGED_FILES_MAX || bytes > MERGED_FILE_BYTES_MAX;

    let middle = files.len().checked_sub(1)? / 2;
    if exceeds_limits { Some(files[middle].number) } else { None }
}
