//! Reads of pages for a caller that has little memory for the answer. Pure.
//!
//! They fail with [`ReadError::TooMuch`] if that memory is not enough.

use quorate_base::types::job::TaggedPage;
use quorate_base::types::read::{ReadChanges, Scan};
use quorate_base::types::request::KeyVersion;

use crate::mvcc::read::ScanPage;
use crate::shard::read::{ReadAt, ReadError, ShardReader};

impl ShardReader {
    /// Like [`ShardReader::scan`]. Never returns a shorter page, because callers take that for their own limit. Can also fail for a
    /// short page that has passed many deleted keys.
    pub fn scan_within(&self, scan: &Scan, bytes_max: usize) -> Result<ReadAt<ScanPage>, ReadError> {
        let lower = u32::try_from(bytes_max).unwrap_or(u32::MAX).min(scan.bytes_max);
        let read = self.scan(&Scan { bytes_max: lower, ..scan.clone() })?;

        let ScanPage { items, rest, .. } = &read.value;
        let is_cut = lower < scan.bytes_max && rest.is_some() && items.len() < scan.keys_max as usize;
        // The first key is returned at any length.
        let first_bytes = items.first().map_or(0, |first| first.key.len() + first.versioned.value.len());
        if is_cut || first_bytes > bytes_max { Err(ReadError::TooMuch { bytes_max }) } else { Ok(read) }
    }

    /// Like [`ShardReader::changes`], with a shorter page if necessary.
    pub fn changes_within(&self, wanted: &ReadChanges, bytes_max: usize) -> Result<TaggedPage, ReadError> {
        let tagged = self.changes_up_to(wanted, bytes_max)?;
        let bytes: usize = tagged.page.versions.iter().map(KeyVersion::bytes).sum();
        if bytes > bytes_max { Err(ReadError::TooMuch { bytes_max }) } else { Ok(tagged) }
    }
}
