//! The engines on disk that a node can have below its buffer, and which of them a directory has.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

use serde::{Deserialize, Serialize};

use crate::engine::fjall::FjallEngine;
use crate::engine::hang::Calls;
use crate::engine::sled::RewritableSled;
use crate::engine::{Engine, EngineError};

/// The name of sled's log, which is a file, and of fjall's tree, which is a directory. With one name for both, a
/// directory never has two engines, and a release without fjall refuses its tree.
pub(super) const DATABASE: &str = "db";

/// What an administrator has to do when a read finds damage.
pub(super) const REMEDY: &str = "the engine's files are damaged: move the node's data directory away and start it with \
                      --join as a new node; its replicas are rebuilt from the others";

/// A storage engine on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    #[default]
    Sled,
    Fjall,
}

impl EngineKind {
    /// The engine that a directory has; `None` if it has none yet.
    pub fn of(directory: &Path) -> Result<Option<EngineKind>, OpenError> {
        match fs::metadata(directory.join(DATABASE)) {
            Ok(found) if found.is_dir() => Ok(Some(EngineKind::Fjall)),
            Ok(_) => Ok(Some(EngineKind::Sled)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error(directory, error)),
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            EngineKind::Sled => "sled",
            EngineKind::Fjall => "fjall",
        }
    }

    /// Opens or creates an engine of this kind. Also returns its calls in progress, to detect one that does not end.
    pub(super) fn open(
        self,
        directory: &Path,
        options: &Options,
    ) -> Result<(Arc<dyn DiskEngine>, Arc<Calls>), OpenError> {
        let (calls, engine): (_, Arc<dyn DiskEngine>) = match self {
            EngineKind::Sled => {
                let engine = RewritableSled::open(directory, options)?;
                (engine.calls(), Arc::new(engine))
            }
            EngineKind::Fjall => {
                let engine = FjallEngine::open(directory, options)?;
                (engine.calls(), Arc::new(engine))
            }
        };
        Ok((engine, calls))
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An engine that can return the disk space of removed pairs while it serves. Only one task may use these calls. They block.
pub trait DiskEngine: Engine {
    /// The disk space of its files, without reserved space.
    fn file_bytes(&self) -> u64;

    /// Counts some more of its keys and values. Returns their bytes when all are counted. It may stop above `bytes_max`.
    fn count_some(&self, bytes_max: u64) -> Result<Option<u64>, EngineError>;

    /// Begins or continues to replace its files by a copy without unused space. Returns true at the end. The copy should
    /// leave `free_bytes_min` of the disk. After an error, the copy is removed.
    fn rewrite_some(&self, free_bytes_min: u64) -> Result<bool, RewriteError>;

    /// Removes an unfinished copy.
    fn cancel_rewrite(&self) {}

    /// Whether a rewrite has an unfinished copy.
    fn has_copy(&self) -> bool {
        false
    }

    /// Tries to free the space of [`Engine::set_aside`], if a lower request does not do that. Reads may wait meanwhile.
    fn release_reserve(&self) -> Result<(), EngineError> {
        Ok(())
    }
}

/// Why a rewrite has ended early. No data was lost.
#[derive(Debug, thiserror::Error)]
pub enum RewriteError {
    #[error("the disk has no space for a copy of the engine")]
    NoSpace,
    #[error("write a copy of the engine: {0}")]
    Copy(String),
    /// The engine itself has failed, so the node must end.
    #[error(transparent)]
    Engine(#[from] EngineError),
}

/// Limits of the engine.
#[derive(Debug, Clone)]
pub struct Options {
    /// Size of the engine's cache in bytes. Under load, sled uses about 2.6 times as much memory.
    pub cache_bytes: u64,
}

impl Default for Options {
    fn default() -> Options {
        Options { cache_bytes: 64 * 1024 * 1024 }
    }
}

/// Why the engine cannot be opened. No data was changed, except for the repairs that every start makes.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The files are damaged, or older than the last flush.
    #[error(
        "the engine in {} is damaged: {reason}; move the node's data directory away and start it with --join \
         as a new node; its replicas are rebuilt from the others", directory.display()
    )]
    Damaged {
        /// The engine's directory.
        directory: PathBuf,
        /// The damage found.
        reason: String,
    },
    /// The files cannot be read or written, or another process has locked them.
    #[error("open the engine in {}: {source}", directory.display())]
    Io {
        /// The engine's directory.
        directory: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// A copy of the engine found too little disk space.
    #[error(
        "the disk has no space for a copy of the engine in {}; nothing was changed. Free disk space, or start the node \
         without --engine and --rewrite-engine", directory.display()
    )]
    NoSpaceForCopy {
        /// The engine's directory.
        directory: PathBuf,
    },
    /// A flush did not call `fdatasync`, so a power cut would lose acknowledged writes.
    #[error(
        "the engine in {} was flushed without a disk barrier: this binary was linked incorrectly and must \
         not store data; install another build", directory.display()
    )]
    NoBarrier {
        /// The engine's directory.
        directory: PathBuf,
    },
}

pub(super) fn damaged(directory: &Path, reason: String) -> OpenError {
    OpenError::Damaged { directory: directory.to_owned(), reason }
}

pub(super) fn io_error(directory: &Path, source: io::Error) -> OpenError {
    OpenError::Io { directory: directory.to_owned(), source }
}

/// A directory next to that of the engine.
pub(super) fn sibling(directory: &Path, suffix: &str) -> PathBuf {
    let mut name = directory.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}
