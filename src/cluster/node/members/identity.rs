//! The data directory: the identity of this node, and the lock that keeps other processes out.
//!
//! ```text
//! lock        held by the running process
//! identity    name, incarnation and cluster of the node, see `identity_file.rs`
//! wal/        the log
//! engine/     the applied state
//! engine.buffer/  changes that are not in the engine yet
//! removed-n4/  all of this as it was when the node n4 was removed, with `--auto-join`
//! ```
//!
//! `identity` is replaced atomically. It exists, with a new incarnation, before the node sends its first
//! packet.

use std::any::Any;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, fs, io};

use quorate_base::env::files::Files;
use quorate_base::types::{Incarnation, NodeId};

use crate::node::members::identity_file::{DecodeError, FORMAT, FORMAT_READ_MIN, Identity, format_of};
use crate::node::members::initial_nodes::{FormationRecord, Formed};
use crate::node::members::starts::{STARTS_MAX, Start};

const LOCK: &str = "lock";
const IDENTITY: &str = "identity";
/// Says that the node was removed; see `member_list.rs`.
pub(super) const REMOVED: &str = "removed";
/// How the folder with the data of a removed node begins.
const SET_ASIDE: &str = "removed-";
pub const WAL: &str = "wal";
pub const ENGINE: &str = "engine";

/// Why a data directory cannot be used. Nothing in the directory was changed.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// Another process uses the directory.
    #[error(
        "data directory {} is used by another process. Stop that process, or give this node its own \
         --data-dir",
        path.display()
    )]
    InUse {
        /// The directory.
        path: PathBuf,
    },
    /// An earlier build with an older format wrote the directory.
    #[error(
        "{} has format {found}, written by an older build of quorate {writer}. This build reads formats \
         {FORMAT_READ_MIN} to {FORMAT}. Nothing was changed. Start the node with the older build, or move the \
         directory away and join as a new node (--join): the other nodes have the data. To migrate a whole \
         cluster, export its data with the older build and import it into a new cluster",
        path.display()
    )]
    Older {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u32,
        /// The version that wrote it.
        writer: String,
    },
    /// A later version wrote the directory.
    #[error(
        "{} has format {found}, written by quorate {writer}. This is quorate {}, which reads formats \
         {FORMAT_READ_MIN} to {FORMAT}. Nothing was changed: use quorate {writer} or later",
        path.display(),
        env!("CARGO_PKG_VERSION")
    )]
    Format {
        /// The file.
        path: PathBuf,
        /// Its format.
        found: u32,
        /// The version that wrote it.
        writer: String,
    },
    /// The file is damaged.
    #[error(
        "{} is damaged ({reason}). Restore that file from a copy, or move the whole directory away and join \
         as a new node (--join): the other nodes have the data. Do not start with an empty directory and the \
         old flags",
        path.display()
    )]
    Corrupt {
        /// The file.
        path: PathBuf,
        /// The damage found.
        reason: String,
    },
    /// The directory has data but no identity file.
    #[error(
        "data directory {} has {found} but no identity file. Restore that file, or move the whole directory \
         away and join as a new node (--join)",
        path.display()
    )]
    Missing {
        /// The directory.
        path: PathBuf,
        /// The data found.
        found: String,
    },
    /// The directory belongs to another node.
    #[error(
        "data directory {} belongs to node {theirs}, not to {name}. Give this node its own --data-dir, or \
         start it with --name {theirs}",
        path.display()
    )]
    OtherName {
        /// The directory.
        path: PathBuf,
        /// The name in the identity file.
        theirs: String,
        /// The name that this node was started with.
        name: String,
    },
    /// A file operation failed.
    #[error("{what} {}: {source}", path.display())]
    Io {
        /// The operation.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// Why it failed.
        source: io::Error,
    },
}

/// A data directory locked by this process, until the value is dropped.
pub struct DataDirectory {
    files: Arc<dyn Files>,
    path: PathBuf,
    identity: Identity,
    _lock: Box<dyn Any + Send + Sync>,
}

impl fmt::Debug for DataDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "DataDirectory({}, {})", self.path.display(), self.identity.name)
    }
}

impl DataDirectory {
    /// Locks the directory and reads the node's identity. A directory without an identity becomes the
    /// directory of `name` with the incarnation `fresh`, synced before this returns. Blocks on the disk.
    pub fn open(
        files: Arc<dyn Files>,
        path: &Path,
        name: &str,
        fresh: Incarnation,
    ) -> Result<DataDirectory, IdentityError> {
        files.create_dir_all(path).map_err(io_error("create data directory", path))?;
        let lock = lock(files.as_ref(), path)?;
        let identity = match read(files.as_ref(), path)? {
            Some(identity) if identity.name != name => {
                let (path, name) = (path.to_owned(), name.to_owned());
                return Err(IdentityError::OtherName { path, theirs: identity.name, name });
            }
            Some(identity) => {
                // An earlier version would ignore new kinds of files, so record the present format before
                // any is created.
                write(files.as_ref(), path, &identity)?;
                identity
            }
            None => {
                let (name, record) = (name.to_owned(), FormationRecord::default());
                let identity = Identity { name, incarnation: fresh, record, starts: Vec::new() };
                write(files.as_ref(), path, &identity)?;
                identity
            }
        };
        Ok(DataDirectory { files, path: path.to_owned(), identity, _lock: lock })
    }

    /// The random id of this data directory.
    pub fn incarnation(&self) -> Incarnation {
        self.identity.incarnation
    }

    /// The stored state of forming the cluster.
    pub fn record(&self) -> &FormationRecord {
        &self.identity.record
    }

    /// The cluster, if the node belongs to one.
    pub fn formed(&self) -> Option<Formed> {
        self.identity.formed()
    }

    /// The node's id, if it belongs to a cluster.
    pub fn node(&self) -> Option<NodeId> {
        self.identity.node()
    }

    /// The directory of the log.
    pub fn wal(&self) -> PathBuf {
        self.path.join(WAL)
    }

    /// The directory of the engine.
    pub fn engine(&self) -> PathBuf {
        self.path.join(ENGINE)
    }

    /// The directory itself.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Replaces the formation record; synced when this returns. After an error the file has either the old or
    /// the new record, and the node must stop.
    pub fn save(&mut self, record: FormationRecord) -> Result<(), IdentityError> {
        self.replace(Identity { record, ..self.identity.clone() })
    }

    /// The node's starts since its cluster formed, the present one last; at most [`STARTS_MAX`].
    pub fn starts(&self) -> &[Start] {
        &self.identity.starts
    }

    /// Records a start; synced when this returns. The node must call this before it sends anything under its
    /// id. Blocks on the disk.
    pub fn record_start(&mut self, start: Start) -> Result<(), IdentityError> {
        let mut identity = self.identity.clone();
        identity.starts.push(start);
        identity.starts.drain(..identity.starts.len().saturating_sub(STARTS_MAX));
        self.replace(identity)
    }

    /// Removes the present start, which no other node has received. So a copied directory that is refused
    /// repeatedly keeps the start ids that prove it to be a copy. Blocks on the disk.
    pub fn remove_last_start(&mut self) -> Result<(), IdentityError> {
        let mut identity = self.identity.clone();
        identity.starts.pop();
        self.replace(identity)
    }

    /// Moves the content into a folder of its own, so that the next start finds no identity. Returns that folder. The
    /// identity and the record of the removal move last, so that a start after a crash continues here. Blocks on the disk.
    pub fn set_aside(self, removed: NodeId) -> Result<PathBuf, IdentityError> {
        let folder = self.path.join(format!("{SET_ASIDE}{removed}"));
        self.files.create_dir_all(&folder).map_err(io_error("create", &folder))?;
        let mut data = Vec::new();
        // `Files` does not list folders.
        for entry in fs::read_dir(&self.path).map_err(io_error("list", &self.path))? {
            let name = entry.map_err(io_error("list", &self.path))?.file_name();
            data.extend(name.into_string().ok());
        }
        data.retain(|name| {
            ![LOCK, IDENTITY, REMOVED, "lost+found"].contains(&name.as_str()) && !name.starts_with(SET_ASIDE)
        });
        self.move_into(&folder, &data)?;
        self.move_into(&folder, &[IDENTITY.to_owned(), REMOVED.to_owned()])?;
        Ok(folder)
    }

    fn move_into(&self, folder: &Path, names: &[String]) -> Result<(), IdentityError> {
        for name in names {
            let path = self.path.join(name);
            match self.files.rename(&path, &folder.join(name)) {
                // It may have been the temporary file of a saved list.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                moved => moved.map_err(io_error("move", &path))?,
            }
        }
        self.files.sync_dir(folder).map_err(io_error("sync", folder))?;
        self.files.sync_dir(&self.path).map_err(io_error("sync", &self.path))
    }

    fn replace(&mut self, identity: Identity) -> Result<(), IdentityError> {
        write(self.files.as_ref(), &self.path, &identity)?;
        self.identity = identity;
        Ok(())
    }
}

/// The identity in a data directory that no node runs on.
pub struct Inspected {
    pub name: String,
    pub incarnation: Incarnation,
    /// The node's id, if it belongs to a cluster.
    pub node: Option<NodeId>,
    /// Keeps nodes from starting on the directory until this is dropped.
    pub lock: Option<Box<dyn Any + Send + Sync>>,
}

/// Reads the identity in a data directory and locks the directory. Changes nothing. Returns `None` for a
/// directory without data and identity. Blocks on the disk.
pub fn inspect(files: Arc<dyn Files>, path: &Path) -> Result<Option<Inspected>, IdentityError> {
    let file = path.join(LOCK);
    // A directory without a lock file was never used. Do not create the file.
    let lock = match files.read(&file).map_err(io_error("read", &file))? {
        Some(_) => Some(lock(files.as_ref(), path)?),
        None => None,
    };
    let identity = read(files.as_ref(), path)?;
    Ok(identity.map(|identity| Inspected {
        node: identity.node(),
        name: identity.name,
        incarnation: identity.incarnation,
        lock,
    }))
}

/// The cluster of a data directory. Does not lock or change the directory. Blocks on the disk.
pub(super) fn saved_cluster(files: &dyn Files, path: &Path) -> Result<Option<Formed>, IdentityError> {
    Ok(read(files, path)?.and_then(|identity| identity.formed()))
}

/// Whether this release has opened the data directory before. Blocks on the disk.
pub(super) fn has_present_format(files: &dyn Files, path: &Path) -> bool {
    matches!(files.read(&path.join(IDENTITY)), Ok(Some(bytes)) if format_of(&bytes) == Some(FORMAT))
}

fn lock(files: &dyn Files, directory: &Path) -> Result<Box<dyn Any + Send + Sync>, IdentityError> {
    let path = directory.join(LOCK);
    files.lock(&path).map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => IdentityError::InUse { path: directory.to_owned() },
        _ => io_error("lock", &path)(error),
    })
}

/// Returns `None` for a directory without data and identity.
fn read(files: &dyn Files, directory: &Path) -> Result<Option<Identity>, IdentityError> {
    let path = directory.join(IDENTITY);
    let Some(bytes) = files.read(&path).map_err(io_error("read", &path))? else {
        return refuse_orphaned_data(files, directory).map(|()| None);
    };
    match Identity::decode(&bytes) {
        Ok(identity) => Ok(Some(identity)),
        Err(DecodeError::Damaged(reason)) => Err(IdentityError::Corrupt { path, reason }),
        Err(DecodeError::OtherFormat { found, writer }) if found < FORMAT => {
            Err(IdentityError::Older { path, found, writer })
        }
        Err(DecodeError::OtherFormat { found, writer }) => Err(IdentityError::Format { path, found, writer }),
    }
}

fn refuse_orphaned_data(files: &dyn Files, directory: &Path) -> Result<(), IdentityError> {
    let has_files = |entry: &&str| files.list(&directory.join(entry)).is_ok_and(|files| !files.is_empty());
    match [WAL, ENGINE].into_iter().find(has_files) {
        None => Ok(()),
        Some(found) => Err(IdentityError::Missing { path: directory.to_owned(), found: format!("{found}/") }),
    }
}

fn write(files: &dyn Files, directory: &Path, identity: &Identity) -> Result<(), IdentityError> {
    let path = directory.join(IDENTITY);
    files.write_atomically(&path, &identity.encode()).map_err(io_error("replace", &path))
}

fn io_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |source| IdentityError::Io { what, path, source }
}

#[cfg(test)]
mod tests;
