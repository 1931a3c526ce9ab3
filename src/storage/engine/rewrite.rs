//! Replaces the engine by a copy at the start of a node: to change its kind, or to return the disk space of deleted keys.
//!
//! The copy is written next to the engine and flushed. Then one atomic call exchanges the two directories. So after a
//! crash the engine is either the old or the new one, and whatever has the name of the copy can be removed. The buffer
//! is not touched: the copy has the same pairs, including those that say how far the buffer was emptied.

use std::io;
use std::path::{Path, PathBuf};

use tracing::info;

use quorate_base::env::files::{DiskFiles, Files as _};

use crate::engine::cursor::KEYS_END;
use crate::engine::disk::{EngineKind, OpenError, Options, io_error};
use crate::engine::exchange::{checked_copy_path, exchange, remove_copies, sync_parent};
use crate::engine::fjall::FjallEngine;
use crate::engine::{Batch, Engine, EngineError, Pair, SledEngine};

const BATCH_BYTES: usize = 256 * 1024;
/// A copy is given up when less disk space is free. An engine writes less than this at once.
const FREE_BYTES_MIN: u64 = 64 * 1024 * 1024;
/// The progress is logged after this many batches.
const BATCHES_PER_REPORT: u64 = 1_024;

/// What the administrator has asked for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Wanted {
    /// `None` keeps the engine that the directory has.
    pub kind: Option<EngineKind>,
    /// Whether the engine is copied even if it has that kind.
    pub is_rewritten: bool,
}

/// Creates, converts or rewrites the engine in a directory as wanted, and returns its kind. Blocks on the disk.
pub fn prepare(directory: &Path, wanted: Wanted, options: &Options) -> Result<EngineKind, OpenError> {
    remove_copies(directory)?;
    let Some(found) = EngineKind::of(directory)? else {
        let kind = wanted.kind.unwrap_or_default();
        return kind.open(directory, options).map(|_| kind);
    };
    let kind = wanted.kind.unwrap_or(found);
    if kind != found || wanted.is_rewritten {
        let (old, _) = found.open(directory, options)?;
        let copy = EngineCopy::write(directory, (kind, options), old.scan(&[], KEYS_END, false))?;
        drop(old);
        copy.replace_original()?;
    }
    Ok(kind)
}

/// A complete and durable copy of the engine in a directory.
pub(super) struct EngineCopy {
    original: PathBuf,
}

impl EngineCopy {
    /// Writes the pairs into a new engine next to `original`. Leaves nothing if it fails.
    pub(super) fn write(
        original: &Path,
        (kind, options): (EngineKind, &Options),
        pairs: impl Iterator<Item = Result<Pair, EngineError>>,
    ) -> Result<EngineCopy, OpenError> {
        info!(directory = %original.display(), to = %kind, "copying the engine");
        remove_copies(original)?;
        check_space(original)?;
        let path = checked_copy_path(original).map_err(|error| io_error(original, error))?;
        let filled = match kind {
            EngineKind::Sled => {
                SledEngine::open(&path, options).and_then(|copy| fill(&copy, original, pairs))
            }
            EngineKind::Fjall => {
                FjallEngine::open_for_copy(&path, options).and_then(|copy| fill(&copy, original, pairs))
            }
        };
        if filled.is_err() {
            remove_copies(original)?;
        }
        filled.map(|()| EngineCopy { original: original.to_owned() })
    }

    /// The original must be closed.
    pub(super) fn replace_original(self) -> Result<(), OpenError> {
        let exchanged = exchange(&self.original).and_then(|()| sync_parent(&self.original));
        exchanged.map_err(|error| io_error(&self.original, error))?;
        info!(directory = %self.original.display(), "engine replaced by its copy");
        remove_copies(&self.original)
    }
}

fn check_space(original: &Path) -> Result<(), OpenError> {
    if DiskFiles.free_bytes(original).map_err(|error| io_error(original, error))? < FREE_BYTES_MIN {
        return Err(OpenError::NoSpaceForCopy { directory: original.to_owned() });
    }
    Ok(())
}

fn fill(
    copy: &dyn Engine,
    original: &Path,
    mut pairs: impl Iterator<Item = Result<Pair, EngineError>>,
) -> Result<(), OpenError> {
    let failed = |error: EngineError| io_error(original, io::Error::other(error));
    for batches in 1.. {
        check_space(original)?;
        let batch = next_batch(&mut pairs).map_err(failed)?;
        if batch.changes.is_empty() {
            break;
        }
        copy.write_each(batch).map_err(failed)?;
        if batches % BATCHES_PER_REPORT == 0 {
            info!(copied_bytes = batches * BATCH_BYTES as u64, "still copying the engine");
        }
    }
    copy.flush().map_err(failed)
}

fn next_batch(pairs: &mut impl Iterator<Item = Result<Pair, EngineError>>) -> Result<Batch, EngineError> {
    let (mut batch, mut bytes) = (Batch::default(), 0);
    while bytes < BATCH_BYTES {
        let Some((key, value)) = pairs.next().transpose()? else { break };
        bytes += key.len() + value.len();
        batch.put(key, value);
    }
    Ok(batch)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::engine::disk::EngineKind::{Fjall, Sled};
    use crate::engine::exchange::copy_path;
    use quorate_base::codec::layout;

    fn pairs(count: u32) -> impl Iterator<Item = Pair> {
        (0..count).map(|number| ([&[0x10], &number.to_be_bytes()[..]].concat(), vec![number as u8; 300]))
    }

    fn filled(directory: &Path, kind: EngineKind) {
        let (engine, _) = kind.open(directory, &Options::default()).unwrap();
        let changes = pairs(3_000).map(|(key, value)| (key, Some(value))).collect();
        engine.write_each(Batch { changes }).unwrap();
        engine.flush().unwrap();
    }

    /// Starts as a node does, and checks that all pairs and only one engine are there.
    fn start(directory: &Path, kind: Option<EngineKind>) -> EngineKind {
        let kind = prepare(directory, Wanted { kind, is_rewritten: false }, &Options::default()).unwrap();
        let (engine, _) = kind.open(directory, &Options::default()).unwrap();
        let found = engine.scan(&[], KEYS_END, false).map(Result::unwrap);
        assert!(found.filter(|(key, _)| *key != layout::flush_count()).eq(pairs(3_000)));
        assert_eq!(fs::read_dir(directory.join("..")).unwrap().count(), 1);
        kind
    }

    #[test]
    fn a_crash_at_each_step_of_a_conversion_leaves_one_whole_engine() {
        for (from, to) in [(Sled, Fjall), (Fjall, Sled)] {
            let home = tempfile::tempdir().unwrap();
            let directory = home.path().join("engine");
            let write =
                |count| EngineCopy::write(&directory, (to, &Options::default()), pairs(count).map(Ok));
            filled(&directory, from);
            // During the copy, and just before the exchange.
            for count in [1_000, 3_000] {
                write(count).unwrap();
                assert_eq!(start(&directory, None), from);
            }
            // Before the old engine is removed.
            write(3_000).unwrap().replace_original().unwrap();
            filled(&copy_path(&directory).unwrap(), from);
            assert_eq!(start(&directory, None), to);
            assert_eq!(start(&directory, Some(from)), from);
        }
    }

    #[test]
    fn a_copy_that_fails_is_removed() {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join("engine");
        filled(&directory, Sled);
        let broken = pairs(2_000).map(Ok).chain([Err(EngineError::Failed("damaged".to_owned()))]);
        let error = EngineCopy::write(&directory, (Fjall, &Options::default()), broken).err().unwrap();
        assert!(error.to_string().ends_with("damaged"), "{error}");
        assert!(!copy_path(&directory).unwrap().exists());
    }

    #[test]
    fn a_linked_engine_stays_at_its_place_and_other_files_there_are_safe() {
        let [home, disk] = [(); 2].map(|()| tempfile::tempdir().unwrap());
        let directory = home.path().join("engine");
        let target = disk.path().join("moved");
        filled(&target, Sled);
        symlink(&target, &directory).unwrap();

        // A crash has left a copy.
        EngineCopy::write(&directory, (Fjall, &Options::default()), pairs(10).map(Ok)).unwrap();
        assert_eq!(start(&directory, None), Sled);
        for kind in [Fjall, Sled] {
            start(&directory, Some(kind));
            assert_eq!(EngineKind::of(&target).unwrap(), Some(kind));
        }

        let (engine, _) = Sled.open(&directory, &Options::default()).unwrap();
        while !engine.rewrite_some(0).unwrap() {}
        assert!(directory.is_symlink());

        fs::write(target.join("notes"), "").unwrap();
        let error = engine.rewrite_some(0).unwrap_err().to_string();
        assert!(error.contains("notes is not a file of the engine"), "{error}");
        drop(engine);
        start(&directory, None);
    }
}
