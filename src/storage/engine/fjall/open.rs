//! Opens the tree, after a check of its list of tables.
//!
//! The file `current` has the number and the checksum of the file with that list. The library ignores the checksum, and
//! it begins an empty tree if `current` is missing.

use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use lsm_tree::config::{CompressionPolicy, PartitioningPolicy, PinningPolicy};
use lsm_tree::{
    AbstractTree as _, AnyTree, Cache, CompressionType, Config, DescriptorTable, SequenceNumberCounter,
};
use xxhash_rust::xxh3::xxh3_128;

use quorate_base::env::files::{DiskFiles, Files as _};
use quorate_base::env::open_files;

use crate::engine::disk::{DATABASE, OpenError, Options, damaged, io_error};
use crate::engine::fjall::hooks::MergeHooks;

pub(super) const CURRENT: &str = "current";
pub(super) const TABLES: &str = "tables";

/// Which new tables are compressed. A table keeps its compression when the library moves it to another level unchanged,
/// as it does with ascending keys.
#[derive(Debug, Clone, Copy)]
pub(super) enum Compressed {
    /// Not those of the first two levels, which are usually soon rewritten.
    LowerLevels,
    /// For a copy, whose tables all reach the last level unchanged.
    AllLevels,
}

/// Returns the tree, and the counter that numbers its changes.
pub(super) fn open(
    directory: &Path,
    options: &Options,
    compressed: Compressed,
    hooks: &MergeHooks,
) -> Result<(AnyTree, SequenceNumberCounter), OpenError> {
    let path = directory.join(DATABASE);
    let io = |error| io_error(directory, error);
    DiskFiles.create_dir_all(&path).map_err(io)?;
    // A killed process may have replaced `current` without this sync, and the library now removes what only the former
    // list names.
    DiskFiles.sync_dir(&path).map_err(io)?;
    if let Some(damage) = damage_in_list(&path).map_err(io)? {
        return Err(damaged(directory, damage));
    }
    let numbers = SequenceNumberCounter::default();
    let config = Config::new(&path, numbers.clone(), SequenceNumberCounter::default());
    let config = config.with_compaction_filter_factory(Some(Arc::new(hooks.clone())));
    let opened = configure(config, options, compressed).open();
    let tree = opened.map_err(|error| system_error(error).map_or_else(|why| damaged(directory, why), io))?;
    numbers.set(tree.get_highest_seqno().map_or(0, |highest| highest + 1));
    if let AnyTree::Standard(tree) = &tree {
        hooks.set_table_ids(&tree.table_id_counter);
    }
    Ok((tree, numbers))
}

/// Indexes and filters are read in parts through the cache, on all levels, since any table can reach the last one. Only
/// the last key of each part stays in memory. Each table records its own format, so these settings can change.
///
/// The library ignores its setting for the size of the parts. Larger data blocks would save memory with long keys, but
/// each get that misses the cache would read and decompress more.
fn configure(config: Config, options: &Options, compressed: Compressed) -> Config {
    use CompressionType::{Lz4, None};
    let compression = match compressed {
        Compressed::LowerLevels => CompressionPolicy::new([None, None, Lz4]),
        Compressed::AllLevels => CompressionPolicy::all(Lz4),
    };
    config
        .use_cache(Arc::new(Cache::with_capacity_bytes(options.cache_bytes)))
        .use_descriptor_table(Some(Arc::new(DescriptorTable::new(open_files::shares().tables))))
        .index_block_partitioning_policy(PartitioningPolicy::all(true))
        .filter_block_partitioning_policy(PartitioningPolicy::all(true))
        .index_block_pinning_policy(PinningPolicy::all(false))
        // Affects only tables of earlier releases, whose filter is one block.
        .filter_block_pinning_policy(PinningPolicy::new([true, false]))
        .data_block_compression_policy(compression)
}

/// The error of the operating system, or else a description of the damage.
pub(super) fn system_error(error: lsm_tree::Error) -> Result<io::Error, String> {
    match error {
        lsm_tree::Error::Io(error) if error.raw_os_error().is_some() && !is_caused_by_content(&error) => {
            Ok(error)
        }
        lsm_tree::Error::Unrecoverable => Err("a table is missing or unreadable".to_owned()),
        lsm_tree::Error::ChecksumMismatch { .. } => Err("a checksum in a table is wrong".to_owned()),
        other => Err(format!("a table is unreadable: {other}")),
    }
}

/// A damaged offset is an invalid argument for the operating system.
fn is_caused_by_content(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::InvalidInput)
}

/// The number of the list of tables that is in force on the disk; `None` if `current` is missing or too short.
pub(super) fn current_list(path: &Path) -> io::Result<Option<(u64, u128)>> {
    let current = DiskFiles.read(&path.join(CURRENT))?.unwrap_or_default();
    let parts = current.split_first_chunk().and_then(|(number, rest)| Some((number, rest.first_chunk()?)));
    Ok(parts.map(|(number, checksum)| (u64::from_le_bytes(*number), u128::from_le_bytes(*checksum))))
}

fn damage_in_list(path: &Path) -> io::Result<Option<String>> {
    let Some((number, checksum)) = current_list(path)? else {
        let has_tables = fs::read_dir(path.join(TABLES)).is_ok_and(|mut tables| tables.next().is_some());
        return Ok(has_tables.then(|| format!("the file {CURRENT} is missing or too short")));
    };
    Ok(match DiskFiles.read(&path.join(format!("v{number}")))? {
        Some(list) if xxh3_128(&list) == checksum => None,
        Some(_) => Some(format!("the checksum of the list of tables v{number} is wrong")),
        None => Some(format!("the list of tables v{number} is missing")),
    })
}
