//! The known nodes of the cluster and their addresses, which the gRPC channel uses.
//!
//! They are saved next to the log, so that a node that starts without a placement leader also reaches nodes
//! that joined later. A node's own introduction takes precedence over the member list from placement, which
//! may still have the node's old address.
//!
//! **An introduction makes its sender a known member.** All nodes that this one knew may have been replaced while it was
//! down. And a recovery must ask every node that runs, or it would revive a group that has a majority elsewhere.
//!
//! **What all nodes support** is saved too ([`Members::all_support`]). A node of an earlier release stops a replica that
//! meets a command which it does not know. So a leader proposes a new kind of command only if every node has reported the
//! feature level of the command. Afterwards, nodes with a lower level cannot join. The level never falls, because a command
//! that was proposed may need others that finish its work.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock, RwLock, RwLockReadGuard};

use sha2::{Digest as _, Sha256};
use tracing::info;

use quorate_api::wire::request::Channel;
use quorate_base::env::files::Files;
use quorate_base::injected::is_injected;
use quorate_base::types::NodeId;
use quorate_base::types::node::{Member, StartId};

use crate::node::members::identity::REMOVED;
use crate::node::members::read_only_nodes::ReadOnlyNodes;
use crate::node::members::roster::Roster;
use crate::node::members::saved_list;
use crate::node::members::saved_list::SavedList;
use crate::node::members::starts::Introduced;

const FILE: &str = "members";
const INTRODUCED: &str = "introduced";
const FEATURE_LEVEL: &str = "feature-level";

/// Returns the ids of all known nodes.
pub type Nodes = Arc<dyn Fn() -> Vec<NodeId> + Send + Sync>;

/// All known nodes.
pub struct Members {
    /// This node. Only its own process changes its entry.
    own: NodeId,
    known: RwLock<Known>,
    channel: Arc<dyn Channel>,
    saved_list: SavedList,
    introductions: SavedList,
    /// The lowest feature level of all nodes, as saved; 0 if it is not known.
    feature_level: AtomicU32,
    saved_feature_level: SavedList,
    /// Whether this node had learned of its own removal before it started.
    was_removed: AtomicBool,
    saved_removal: SavedList,
    roster: Roster,
    read_only: ReadOnlyNodes,
}

#[derive(Default)]
struct Known {
    members: BTreeMap<NodeId, Member>,
    /// The last introduction of each node, if there was one.
    introduced: BTreeMap<NodeId, Introduced>,
    /// Cleared when a member changes.
    addresses_hash: OnceLock<u64>,
}

impl Members {
    /// Opens the member list from `directory`. `initial` are the members with which the cluster began; saved
    /// entries take precedence over them, and `own` over all others. Passes all members to the channel.
    /// Blocks on the disk.
    pub fn open(
        files: Arc<dyn Files>,
        directory: &Path,
        channel: Arc<dyn Channel>,
        own: Member,
        initial: Vec<Member>,
    ) -> io::Result<Members> {
        let saved_list = SavedList::new(Arc::clone(&files), directory, FILE);
        let introductions = SavedList::new(Arc::clone(&files), directory, INTRODUCED);
        let saved_removal = SavedList::new(Arc::clone(&files), directory, REMOVED);
        let roster = Roster::open(Arc::clone(&files), directory)?;
        let read_only = ReadOnlyNodes::open(Arc::clone(&files), directory)?;
        let saved_feature_level = SavedList::new(files, directory, FEATURE_LEVEL);
        let feature_level = saved_feature_level.read()?.pop().unwrap_or(0);
        let earlier = saved_list.read()?;
        let introduced = introductions.read::<Introduced>()?.into_iter();
        channel.learn(own.clone());
        let known = Known {
            introduced: introduced.map(|it| (it.member.id, it)).collect(),
            members: BTreeMap::from([(own.id, own.clone())]),
            addresses_hash: OnceLock::new(),
        };
        let members = Members {
            own: own.id,
            known: RwLock::new(known),
            channel,
            saved_list,
            introductions,
            feature_level: AtomicU32::new(feature_level),
            saved_feature_level,
            was_removed: saved_removal.read::<NodeId>()?.contains(&own.id).into(),
            saved_removal,
            roster,
            read_only,
        };
        members.update_all(initial);
        members.update_all(earlier);
        members.update_all(members.introduced().into_iter().map(|known| known.member).collect());
        Ok(members)
    }

    /// Adds or updates members. Changes are in the file when this returns. After an error they are not, which
    /// matters only if the node restarts before placement sends them again. Cancel-safe: the members are
    /// updated, but may not be saved.
    pub async fn learn(&self, members: Vec<Member>) -> io::Result<()> {
        if !self.update_all(members) {
            return Ok(());
        }
        self.saved_list.write(|| self.with_removed()).await
    }

    /// Records removed members. Unlike [`Members::learn`], always saves the list, so that a repeated call makes up for an
    /// earlier one that has failed.
    pub async fn remove(&self, removed: Vec<Member>) -> io::Result<()> {
        self.update_all(removed);
        self.saved_list.write(|| self.with_removed()).await
    }

    /// Records that this node was removed, so that it does not start again while no other node can tell it.
    pub async fn save_own_removal(&self) -> io::Result<()> {
        self.saved_removal.write(|| vec![self.own]).await?;
        self.was_removed.store(true, Ordering::Release);
        Ok(())
    }

    /// Whether this or an earlier start has completed [`Members::save_own_removal`].
    pub fn was_removed(&self) -> bool {
        self.was_removed.load(Ordering::Acquire)
    }

    /// The record of a node that was removed from the cluster.
    pub fn removed(&self, node: NodeId) -> Option<Member> {
        self.read().members.get(&node).filter(|member| member.is_removed()).cloned()
    }

    pub fn roster(&self) -> &Roster {
        &self.roster
    }

    pub fn read_only(&self) -> &ReadOnlyNodes {
        &self.read_only
    }

    /// The members whose clocks determine the time of the cluster. After a recovery, only nodes for read replicas may be left.
    pub fn timekeepers(&self) -> Vec<NodeId> {
        let (read_only, others): (Vec<_>, Vec<_>) =
            self.list().iter().map(|member| member.id).partition(|node| self.read_only.contains(*node));
        if others.is_empty() { read_only } else { others }
    }

    /// Whether every node supports this feature level. Ask before proposing a command that needs it. Commands that finish
    /// the work of an earlier one need not ask: that it was proposed proves the level, which this node may not know yet.
    pub fn all_support(&self, level: u32) -> bool {
        self.feature_level() >= level
    }

    /// The lowest feature level that a node may have; 0 if it is not known.
    pub fn feature_level(&self) -> u32 {
        self.feature_level.load(Ordering::Relaxed)
    }

    /// Records the lowest feature level of all nodes, which placement has computed from their reports. It is used once it
    /// is saved. Cancel-safe.
    pub async fn learn_feature_level(&self, level: u32) -> io::Result<()> {
        if level <= self.feature_level() {
            return Ok(());
        }
        self.saved_feature_level.write(|| vec![level]).await?;
        self.feature_level.fetch_max(level, Ordering::Relaxed);
        info!(feature_level = level, "all nodes support a higher feature level");
        Ok(())
    }

    /// All members except removed ones, ordered by id.
    pub fn list(&self) -> Vec<Member> {
        let mut members = self.with_removed();
        members.retain(|member| !member.is_removed());
        members
    }

    /// A member, unless it was removed.
    pub fn get(&self, node: NodeId) -> Option<Member> {
        self.read().members.get(&node).filter(|member| !member.is_removed()).cloned()
    }

    /// The first other member with this address for nodes.
    pub fn other_at(&self, address: &str) -> Option<Member> {
        let is_it = |member: &&Member| {
            member.node_address == address && member.id != self.own && !member.is_removed()
        };
        self.read().members.values().find(is_it).cloned()
    }

    /// A hash of the node addresses in [`Members::list`].
    pub fn addresses_hash(&self) -> u64 {
        let known = self.read();
        *known
            .addresses_hash
            .get_or_init(|| hash_addresses(known.members.values().filter(|it| !it.is_removed())))
    }

    /// Includes removed members. Without them, a restart would restore removed initial nodes.
    pub fn with_removed(&self) -> Vec<Member> {
        self.read().members.values().cloned().collect()
    }

    /// The last introduction of each node, if there was one.
    pub fn introduced(&self) -> Vec<Introduced> {
        self.read().introduced.values().cloned().collect()
    }

    /// The last introduction of a node, if there was one.
    pub fn introduction_of(&self, node: NodeId) -> Option<Introduced> {
        self.read().introduced.get(&node).cloned()
    }

    /// Stores a node's introduction if `before` is still its last accepted start; returns `false` otherwise.
    /// Saved and cancel-safe as in [`Members::learn`].
    pub async fn introduce(&self, before: Option<StartId>, now: Introduced) -> io::Result<bool> {
        let has_changed = {
            let mut known = self.known.write().expect("nothing panics under this lock");
            let (id, member) = (now.member.id, now.member.clone());
            if known.introduced.get(&id).map(|it| it.start) != before {
                return Ok(false);
            }
            known.introduced.insert(id, now);
            !is_injected("introduced-node-unknown") && self.update(&mut known, member)
        };
        if has_changed {
            self.saved_list.write(|| self.with_removed()).await?;
        }
        self.introductions.write(|| self.introduced()).await?;
        Ok(true)
    }

    fn read(&self) -> RwLockReadGuard<'_, Known> {
        self.known.read().expect("nothing panics under this lock")
    }

    /// Returns whether anything has changed.
    fn update_all(&self, members: Vec<Member>) -> bool {
        let mut known = self.known.write().expect("nothing panics under this lock");
        let mut changed = false;
        for member in members {
            let introduced = known.introduced.get(&member.id);
            let introduced =
                introduced.filter(|it| !member.is_removed() && it.member.incarnation == member.incarnation);
            let member = introduced.map_or(member, |it| it.member.clone());
            changed |= self.update(&mut known, member);
        }
        changed
    }

    /// Returns whether the member has changed. A removal is final: during a recovery, placement learns of it last.
    fn update(&self, known: &mut Known, member: Member) -> bool {
        let stays = known.members.get(&member.id).is_some_and(|known| *known == member || known.is_removed());
        if member.id == self.own || stays {
            return false;
        }
        match member.is_removed() {
            true => info!(node = %member.id, "member removed"),
            false => {
                info!(node = %member.id, name = member.name, address = member.node_address, "member added or changed");
            }
        }
        self.channel.learn(member.clone());
        known.members.insert(member.id, member);
        known.addresses_hash.take();
        true
    }
}

/// A hash of the addresses for nodes. Never 0.
pub(super) fn hash_addresses<'a>(members: impl Iterator<Item = &'a Member>) -> u64 {
    let hash = members
        .fold(Sha256::new(), |hash, member| hash.chain_update(&member.node_address).chain_update("\n"));
    u64::from_be_bytes(*hash.finalize().first_chunk().expect("the hash has 32 bytes")).max(1)
}

/// The lowest feature level of all nodes that is saved in a directory; 0 if there is none. Blocks on the disk.
pub fn saved_feature_level(files: Arc<dyn Files>, directory: &Path) -> io::Result<u32> {
    Ok(SavedList::new(files, directory, FEATURE_LEVEL).read()?.pop().unwrap_or(0))
}

/// The addresses for nodes that are saved in a directory. Some may be outdated. Blocks on the disk.
pub(super) fn saved_addresses(files: Arc<dyn Files>, directory: &Path) -> io::Result<Vec<String>> {
    let listed = SavedList::new(Arc::clone(&files), directory, FILE).read::<Member>()?;
    let introduced = SavedList::new(files, directory, INTRODUCED).read::<Introduced>()?;
    let members = listed.into_iter().chain(introduced.into_iter().map(|known| known.member));
    Ok(members.filter(|member| !member.is_removed()).map(|member| member.node_address).collect())
}

/// The number of members saved in a directory; `None` without a file. An error describes a damaged file,
/// which is harmless: placement sends the members again.
pub fn inspect(files: &dyn Files, directory: &Path) -> Result<Option<usize>, String> {
    saved_list::inspect::<Introduced>(files, directory, INTRODUCED)
        .map_err(|reason| format!("{INTRODUCED}: {reason}"))?;
    saved_list::inspect::<u32>(files, directory, FEATURE_LEVEL)
        .map_err(|reason| format!("{FEATURE_LEVEL}: {reason}"))?;
    saved_list::inspect::<Member>(files, directory, FILE)
}

/// Whether these bytes are a saved list of members or of introductions. Checks that encoding them again gives
/// the same. For the decoder tests.
pub fn is_members(bytes: &[u8]) -> bool {
    saved_list::is_list::<Member>(FILE, bytes) || saved_list::is_list::<Introduced>(INTRODUCED, bytes)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use super::*;
    use quorate_api::wire::channel::GrpcChannel;
    use quorate_api::wire::request::Service;
    use quorate_base::env::files::DiskFiles;
    use quorate_base::types::Incarnation;

    /// Records the addresses of the members that it receives.
    #[derive(Default)]
    struct Learned(Mutex<Vec<String>>);

    impl Channel for Learned {
        fn node(&self, id: NodeId) -> Arc<dyn Service> {
            GrpcChannel::of_client().node(id)
        }

        fn address(&self, address: &str) -> Arc<dyn Service> {
            GrpcChannel::of_client().address(address)
        }

        fn learn(&self, member: Member) {
            self.0.lock().unwrap().push(member.node_address);
        }
    }

    fn member(id: u64, address: &str) -> Member {
        Member {
            id: NodeId(id),
            incarnation: Incarnation([id as u8; 16]),
            name: format!("n{id}"),
            node_address: address.into(),
            client_address: String::new(),
        }
    }

    fn open(directory: &Path, initial: Vec<Member>) -> (Members, Arc<Learned>) {
        let learned = Arc::new(Learned::default());
        let files = Arc::new(DiskFiles);
        let own = member(9, "own:1");
        let members = Members::open(files, directory, learned.clone(), own, initial).unwrap();
        assert_eq!(learned.0.lock().unwrap().remove(0), "own:1");
        (members, learned)
    }

    #[tokio::test]
    async fn saved_members_survive_a_restart_and_replace_the_initial_ones() {
        let dir = tempfile::tempdir().unwrap();
        let initial_node = member(1, "old:1");
        let (members, learned) = open(dir.path(), vec![initial_node.clone()]);
        let changed = vec![member(1, "new:1"), member(4, "four:1")];
        let hearsay = vec![member(9, "elsewhere:1")];
        members.learn(hearsay).await.unwrap();
        members.learn(changed.clone()).await.unwrap();
        assert_eq!(*learned.0.lock().unwrap(), ["old:1", "new:1", "four:1"]);
        members.learn(changed.clone()).await.unwrap();
        assert_eq!(learned.0.lock().unwrap().len(), 3, "nothing new");
        let (again, _) = open(dir.path(), vec![initial_node]);
        assert_eq!(again.list(), [&changed[..], &[member(9, "own:1")]].concat());
    }

    #[tokio::test]
    async fn a_removed_member_stays_removed_after_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let initial_node = member(1, "one:1");
        let (members, _) = open(dir.path(), vec![initial_node.clone()]);
        let removed = Member::removed(initial_node.id, initial_node.incarnation);
        members.learn(vec![removed]).await.unwrap();
        members.learn(vec![initial_node.clone()]).await.unwrap();
        assert_eq!(members.list(), [member(9, "own:1")]);
        let (again, _) = open(dir.path(), vec![initial_node]);
        assert_eq!(again.list(), [member(9, "own:1")]);
    }

    #[tokio::test]
    async fn a_nodes_introduction_takes_precedence_over_placement() {
        let dir = tempfile::tempdir().unwrap();
        let (members, learned) = open(dir.path(), vec![member(1, "old:1")]);
        let introduced = |address, start| Introduced { member: member(1, address), start: StartId(start) };
        assert!(members.introduce(None, introduced("new:1", 5)).await.unwrap());
        let late = members.introduce(None, introduced("copy:1", 6)).await;
        assert!(!late.unwrap(), "another start was accepted in the meantime");
        members.learn(vec![member(1, "old:1")]).await.unwrap();
        assert_eq!(*learned.0.lock().unwrap(), ["old:1", "new:1"]);
        let (again, _) = open(dir.path(), vec![member(1, "old:1")]);
        assert_eq!(again.list()[0], member(1, "new:1"));
        assert_eq!(again.introduction_of(NodeId(1)), Some(introduced("new:1", 5)));
    }

    #[tokio::test]
    async fn an_introduction_adds_an_unknown_node_but_not_a_removed_one() {
        let dir = tempfile::tempdir().unwrap();
        let (members, _) = open(dir.path(), vec![Member::removed(NodeId(1), Incarnation([1; 16]))]);
        for id in [1, 4] {
            let introduced = Introduced { member: member(id, "there:1"), start: StartId(5) };
            assert!(members.introduce(None, introduced).await.unwrap());
        }
        assert_eq!(
            members.list(),
            [member(4, "there:1"), member(9, "own:1")],
            "the introduced node is no member"
        );
        assert_eq!(open(dir.path(), Vec::new()).0.list(), members.list());
    }

    #[test]
    fn an_example_of_format_one_is_read() {
        let bytes = [&[1, 1, 4][..], &[4; 16], b"\x02n4\x06four:1\x00"].concat();
        let checksum = crc32c::crc32c(&bytes).to_be_bytes();
        let bytes = [&bytes[..], &checksum].concat();
        assert_eq!(saved_list::decode(FILE, &bytes), Ok(vec![member(4, "four:1")]));
    }
}
