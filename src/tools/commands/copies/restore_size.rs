//! Estimates the size of the keys and values in a backup, whose manifest has only the compressed size.

use quorate_base::types::engine_advice;

use crate::backup::chain::Files;
use crate::backup::reader::ReadError;
use crate::backup::store::Store;

/// LZ4 cannot compress better.
const COMPRESSION_MAX: u64 = 255;
/// The files that are read to learn how well the records were compressed.
const SAMPLED_FILES_MAX: usize = 4;

/// The bytes of the keys and values in the full files; later changes are not counted. Files that cannot outgrow sled are not
/// read, and count with their length.
pub(super) async fn estimate(store: &Store, files: &Files<'_>) -> Result<u64, ReadError> {
    let full_bytes = files.full_bytes();
    if full_bytes < engine_advice::LIMIT.0 / COMPRESSION_MAX {
        return Ok(full_bytes);
    }

    let mut compressed_bytes: u64 = 0;
    let mut plain_bytes: u64 = 0;
    for part in files.parts.iter().step_by(files.parts.len().div_ceil(SAMPLED_FILES_MAX)) {
        let mut file = part.full.open(store).await?;
        compressed_bytes += part.full.entry.bytes;
        while let Some(records) = file.next_tagged().await? {
            let selected = records.iter().filter(|record| part.range.contains(&record.version.key));
            plain_bytes += selected.map(|record| record.version.bytes() as u64).sum::<u64>();
        }
    }
    Ok((full_bytes as f64 * plain_bytes as f64 / compressed_bytes as f64) as u64)
}
