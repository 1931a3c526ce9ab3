//! The keyspace definitions known to this node.
//!
//! A definition never changes and is retired at most once, so a cached definition may be late but never
//! wrong. Missing definitions are requested from placement. The definitions are saved next to the log, so
//! that a node that starts without a placement leader can serve keyspaces. Writes must not rely on a late
//! definition, so a deletion first closes the keyspace (`closed_keyspaces.rs`).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::{Arc, RwLock};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};
use tracing::{info, warn};

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::KeyspaceClosure;
use quorate_base::env::files::Files;
use quorate_base::types::keyspace::{Definition, Keyspace, KeyspaceName, Layout};
use quorate_base::types::{GroupId, Key, KeyRange};

use crate::node::members::saved_list;
use crate::node::members::saved_list::SavedList;
use crate::node::placement::client::PlacementClient;
use crate::node::routing::closed_keyspaces::{ClosedKeyspaces, KeyspaceWrite};

const FILE: &str = "keyspaces";
/// Concurrent requests to placement. Full: further requests wait, and usually find the definitions that
/// earlier ones have returned.
const ASKING_MAX: usize = 4;
/// How long a request waits for the definition of its keyspace.
const FIND_MAX: Duration = Duration::from_secs(1);

/// All known keyspaces.
pub struct Keyspaces {
    known: RwLock<BTreeMap<KeyspaceName, Definition>>,
    /// The hash keyspaces in use by their prefix, which every native write is compared with.
    hashed: RwLock<BTreeMap<Key, Keyspace>>,
    /// The names of the keyspaces with a size limit, as of the last report. Not saved.
    limited: RwLock<BTreeSet<String>>,
    closed: ClosedKeyspaces,
    saved_list: SavedList,
    asking: Semaphore,
}

impl Keyspaces {
    /// Opens the definitions saved in `directory`. Blocks on the disk.
    pub fn open(files: Arc<dyn Files>, directory: &Path) -> io::Result<Keyspaces> {
        let closed = ClosedKeyspaces::open(Arc::clone(&files), directory)?;
        let saved_list = SavedList::new(files, directory, FILE);
        let earlier = saved_list.read()?;
        let keyspaces = Keyspaces {
            known: RwLock::default(),
            hashed: RwLock::default(),
            limited: RwLock::default(),
            closed,
            saved_list,
            asking: Semaphore::new(ASKING_MAX),
        };
        keyspaces.update_all(earlier);
        Ok(keyspaces)
    }

    /// Adds or retires definitions. Changes are in the file when this returns. After an error they are not,
    /// which matters only if the node restarts before placement sends them again. Cancel-safe: the
    /// definitions are updated, but may not be saved.
    pub async fn learn(&self, definitions: Vec<Definition>) -> io::Result<()> {
        if !self.update_all(definitions) {
            return Ok(());
        }
        self.saved_list.write(|| self.list()).await
    }

    /// The keyspace with this name. Asks placement if it is not known. Cancel-safe.
    ///
    /// # Errors
    /// [`Error::NoKeyspace`] if it does not exist or was deleted.
    pub async fn find(
        &self,
        name: &KeyspaceName,
        placement: &PlacementClient,
        until: Instant,
    ) -> Result<Keyspace> {
        if self.get(name).is_none() {
            // Limited: waiting requests delay those whose keyspaces are known.
            let until = until.min(Instant::now() + FIND_MAX);
            let asking = timeout_at(until, self.asking.acquire()).await;
            if self.get(name).is_none() {
                let asked = match asking {
                    // Boxed, because it is rare, and larger than all other state of a request.
                    Ok(_) => Box::pin(self.refresh(placement, until)).await.map(drop),
                    Err(_) => {
                        Err(Error::unavailable(GroupId::Placement, "too many requests are waiting for it"))
                    }
                };
                asked.map_err(|error| not_available(name, &error))?;
            }
        }
        match self.get(name) {
            Some(known) if !known.retired => Ok(known.keyspace),
            Some(_) | None => Err(Error::NoKeyspace { name: name.to_string() }),
        }
    }

    /// Admits a client's write to a keyspace that was found. The caller keeps the result until the write has ended. Cancel-safe.
    pub async fn admit_write(
        &self,
        name: &KeyspaceName,
        placement: &PlacementClient,
        until: Instant,
    ) -> Result<KeyspaceWrite> {
        let mut admitted = self.closed.admit(name);
        if admitted.is_none() {
            let overdue = self.closed.overdue(name);
            if !overdue.is_empty() {
                let until = until.min(Instant::now() + FIND_MAX);
                // After an error, the keyspace stays closed until the next write.
                let _ = Box::pin(self.end_closures(name, &overdue, placement, until)).await;
                admitted = self.closed.admit(name);
            }
        }

        // Only now: a closure ends after the deletion is known.
        if self.is_deleted(name) {
            return Err(Error::NoKeyspace { name: name.to_string() });
        }
        let reason = "a command is trying to delete it; nothing was changed, retry";
        admitted.ok_or_else(|| Error::unavailable(format!("keyspace {name}"), reason))
    }

    /// Closes a keyspace for an attempt to delete it, or ends that closure. A dropped call may have done so.
    pub async fn change_closure(
        &self,
        KeyspaceClosure { keyspace, attempt, lasts }: KeyspaceClosure,
        placement: &PlacementClient,
        until: Instant,
    ) -> Result<()> {
        match lasts {
            Some(lasts) => self.closed.close(&keyspace, attempt, lasts).await.map_err(not_saved),
            None => self.end_closures(&keyspace, &[attempt], placement, until).await,
        }
    }

    /// Learns whether these attempts have deleted the keyspace, and only then ends their closures.
    async fn end_closures(
        &self,
        name: &KeyspaceName,
        attempts: &[u64],
        placement: &PlacementClient,
        until: Instant,
    ) -> Result<()> {
        self.update_all(placement.keyspaces(until).await?);
        // Another task may have updated the definitions, and not saved them yet.
        self.saved_list.write(|| self.list()).await.map_err(not_saved)?;
        self.closed.end(name, attempts).await.map_err(not_saved)
    }

    /// Fetches all definitions from placement's leader, stores and returns them. Cancel-safe.
    pub async fn refresh(&self, placement: &PlacementClient, until: Instant) -> Result<Vec<Definition>> {
        let definitions = placement.keyspaces(until).await?;
        self.record(definitions.clone()).await;
        Ok(definitions)
    }

    /// Like [`Keyspaces::learn`], but only logs an error.
    pub async fn record(&self, definitions: Vec<Definition>) {
        if let Err(error) = self.learn(definitions).await {
            warn!(%error, "keyspaces not saved; they are received again after a restart");
        }
    }

    /// The definition with this name, if it is known.
    pub fn get(&self, name: &KeyspaceName) -> Option<Definition> {
        let known = self.known.read().expect("nothing panics under this lock");
        known.get(name).cloned()
    }

    /// This keyspace, if it is known to exist with exactly this definition.
    pub fn usable(&self, keyspace: &Keyspace) -> Option<Keyspace> {
        let known = self.get(&keyspace.name)?;
        (!known.retired && known.keyspace == *keyspace).then_some(known.keyspace)
    }

    /// Whether the keyspace with this name is known to be deleted.
    pub fn is_deleted(&self, name: &KeyspaceName) -> bool {
        let known = self.known.read().expect("nothing panics under this lock");
        known.get(name).is_some_and(|known| known.retired)
    }

    /// The keyspaces for clients of etcd, ordered by name.
    pub fn for_etcd(&self) -> Vec<Definition> {
        let known = self.known.read().expect("nothing panics under this lock");
        known.values().filter(|known| known.keyspace.is_for_etcd()).cloned().collect()
    }

    /// Replaces the names of the keyspaces with a size limit.
    pub fn set_limited(&self, names: BTreeSet<String>) {
        *self.limited.write().expect("nothing panics under this lock") = names;
    }

    /// Whether an estimate for the halves of this range could make a keyspace seem full. At the border of a keyspace, it would
    /// include other keys. Within a keyspace, the sum would be wrong while only one half is corrected.
    pub fn needs_exact_split(&self, range: &KeyRange, at: &Key) -> bool {
        let limited = self.limited.read().expect("nothing panics under this lock");
        let known = self.known.read().expect("nothing panics under this lock");
        let existing = known.values().filter(|known| !known.retired).map(|known| &known.keyspace);
        let mut inside = existing.filter(|keyspace| keyspace.reaches_into(range));
        inside.any(|keyspace| limited.contains(&keyspace.name.to_string()) || keyspace.bounds().contains(at))
    }

    /// The hash keyspace whose prefix a stored key has without being in its bucket. No read in the keyspace finds it.
    pub fn misplacing(&self, stored: &Key) -> Option<Keyspace> {
        self.hashing(stored).filter(|keyspace| keyspace.user_key(stored).is_none())
    }

    /// The hash keyspace whose prefix a stored key has.
    pub fn hashing(&self, stored: &Key) -> Option<Keyspace> {
        let hashed = self.hashed.read().expect("nothing panics under this lock");
        // No prefix begins with another one, so only the last one up to the key is possible.
        let (prefix, keyspace) = hashed.range(..=stored.clone()).next_back()?;
        stored.starts_with(prefix).then(|| keyspace.clone())
    }

    /// All definitions, ordered by name.
    pub fn list(&self) -> Vec<Definition> {
        let known = self.known.read().expect("nothing panics under this lock");
        known.values().cloned().collect()
    }

    /// Returns whether anything has changed. A late message does not restore a retired keyspace.
    fn update_all(&self, definitions: Vec<Definition>) -> bool {
        let mut known = self.known.write().expect("nothing panics under this lock");
        let mut hashed = self.hashed.write().expect("nothing panics under this lock");
        let mut changed = false;
        for definition in definitions {
            let name = definition.keyspace.name.clone();
            let is_old = known.get(&name).is_some_and(|known| known.retired || !definition.retired);
            if is_old {
                continue;
            }
            info!(%name, retired = definition.retired, "keyspace added or retired");
            let keyspace = &definition.keyspace;
            match keyspace.layout {
                Layout::Hash(_) if definition.retired => drop(hashed.remove(&keyspace.prefix)),
                Layout::Hash(_) => drop(hashed.insert(keyspace.prefix.clone(), keyspace.clone())),
                Layout::Ordered => {}
            }
            known.insert(name, definition);
            changed = true;
        }
        changed
    }
}

fn not_saved(error: io::Error) -> Error {
    Error::unavailable("the node", format!("save the keyspaces: {error}"))
}

fn not_available(name: &KeyspaceName, error: &Error) -> Error {
    Error::unavailable(
        format!("keyspace {name}"),
        format!("its definition is not known here, and placement does not answer: {error}"),
    )
}

/// The number of keyspaces saved in a directory; `None` without a file. An error describes a damaged file,
/// which is harmless: placement sends the definitions again.
pub fn inspect(files: &dyn Files, directory: &Path) -> Result<Option<usize>, String> {
    saved_list::inspect::<Definition>(files, directory, FILE)
}

/// Whether these bytes are a saved list of keyspaces. Checks that encoding it again gives the same. For the
/// decoder tests.
pub fn is_keyspaces(bytes: &[u8]) -> bool {
    saved_list::is_list::<Definition>(FILE, bytes)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_base::env::files::DiskFiles;
    use quorate_base::types::keyspace::{Buckets, Layout};

    fn definition(name: &str, retired: bool) -> Definition {
        let layout = Layout::Hash(Buckets { count: 4, parts: 2 });
        Definition { keyspace: Keyspace::new(name.parse().unwrap(), None, layout).unwrap(), retired }
    }

    fn open(directory: &Path) -> Keyspaces {
        Keyspaces::open(Arc::new(DiskFiles), directory).unwrap()
    }

    #[tokio::test]
    async fn definitions_survive_a_restart_and_stay_retired() {
        let dir = tempfile::tempdir().unwrap();
        let keyspaces = open(dir.path());
        let (a, b) = (definition("a", false), definition("b", false));
        keyspaces.learn(vec![b.clone(), a.clone()]).await.unwrap();
        assert_eq!(open(dir.path()).list(), [a.clone(), b.clone()]);
        let deleted = definition("a", true);
        keyspaces.learn(vec![deleted.clone()]).await.unwrap();
        keyspaces.learn(vec![a]).await.unwrap();
        assert_eq!(keyspaces.list(), [deleted.clone(), b.clone()], "late message");
        assert_eq!(open(dir.path()).list(), [deleted, b]);
    }

    #[tokio::test]
    async fn a_key_outside_of_its_bucket_is_recognized_until_the_keyspace_is_deleted() {
        let dir = tempfile::tempdir().unwrap();
        let keyspaces = open(dir.path());
        let definition = |retired| definition("orders", retired);
        keyspaces.learn(vec![definition(false)]).await.unwrap();
        let misplacing = |key: &Key| keyspaces.misplacing(key).map(|keyspace| keyspace.name.to_string());
        let raw = Key::from("orders/1001");
        assert_eq!(misplacing(&raw), Some("orders".to_owned()));
        assert_eq!(misplacing(&definition(false).keyspace.stored_key(b"1001")), None);
        for other in ["orders", "orders0", "a", "z"] {
            assert_eq!(misplacing(&Key::from(other)), None, "{other}");
        }
        keyspaces.learn(vec![definition(true)]).await.unwrap();
        assert_eq!(misplacing(&raw), None);
    }

    #[test]
    fn an_example_of_format_one_is_read() {
        let bytes = b"\x01\x01\x02ks\x03ks/\x01\x04\x02\x01";
        let checksum = crc32c::crc32c(bytes).to_be_bytes();
        let bytes = [&bytes[..], &checksum].concat();
        assert_eq!(saved_list::decode(FILE, &bytes), Ok(vec![definition("ks", true)]));
    }

    #[test]
    fn only_a_border_or_a_limit_of_a_keyspace_needs_an_exact_split() {
        let directory = tempfile::tempdir().unwrap();
        let keyspaces = open(directory.path());
        let keyspace = Keyspace::new("orders".parse().unwrap(), None, Layout::Ordered).unwrap();
        keyspaces.update_all(vec![Definition { keyspace, retired: false }]);
        let needs_exact = |at: &'static str| keyspaces.needs_exact_split(&KeyRange::ALL, &at.into());
        assert_eq!(["orders/", "orders/5", "orders0"].map(needs_exact), [true, false, true]);

        keyspaces.set_limited(["orders".to_owned()].into());
        assert!(needs_exact("orders/5"));
        assert!(!keyspaces.needs_exact_split(&KeyRange::of_prefix(b"z"), &"z5".into()));
    }
}
