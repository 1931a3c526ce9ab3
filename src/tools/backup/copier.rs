//! Copies all shards at one timestamp into files, while clients write.
//!
//! Every part of the key range is in a file, or listed as missing. A shard that cannot be read at the timestamp of
//! the backup is copied as of its own last timestamp, or as of before its oldest undecided write, and listed with the
//! reason.
//!
//! An incremental copy reads only the changes since an earlier timestamp. Where a shard no longer keeps the history of
//! that time, it reads all keys. Neighboring ranges without changes share one empty file.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Duration;

use futures::future::join;
use futures::stream;
use futures::stream::{BoxStream, StreamExt};
use tokio::sync::mpsc;

use quorate_api::error::{Error, Result};
use quorate_api::wire::request::{Page, ReadChanges};
use quorate_base::env::tasks::{in_parallel, offload};
use quorate_base::env::throttle::SnapshotThrottle;
use quorate_base::types::job::TaggedVersion;
use quorate_base::types::keyspace::in_etcd_keyspace;
use quorate_base::types::request::ReadKind;
use quorate_base::types::{Key, KeyRange, Timestamp, standby};
use quorate_client::kv::{ReadOptions, ScanOptions};
use quorate_client::snapshot::{Survey, range_at, reason_ahead};
use quorate_client::{Admin, Kv, Snapshots};

use crate::backup::catalog;
use crate::backup::dividing::{Assignment, DivisionSizes, read_ranges};
use crate::backup::file::FileWriter;
use crate::backup::hold::Hold;
use crate::backup::manifest::{FileEntry, Missing, Outside};
use crate::backup::read_ahead::{Pages, read_ahead};
use crate::backup::store::Store;

/// Time limit for one page, for all attempts. Longer than any failover.
const PAGE_WAIT: Duration = Duration::from_secs(60);
/// Time limit for raising the timestamp of a shard. A leader waits up to 10 s for its clock.
const RAISE_WAIT: Duration = Duration::from_secs(20);
/// Time limit for asking one node for its replica.
const REPLICA_WAIT: Duration = Duration::from_secs(2);
/// The most ranges with which a copy begins. Each begins a file. Long ones are divided later.
const GROUPS_MAX: usize = 64;
/// Ranges that are copied at the same time from each node.
const GROUPS_OF_A_NODE: usize = 2;
/// Pages that were read, but not reported yet. Full: the ranges wait.
const UNREPORTED_PAGES_MAX: usize = 64;

/// Connections that begin at one node.
pub struct Node {
    /// `host:port` for clients.
    pub address: String,
    /// Reads keys.
    pub kv: Kv,
    /// Administers the cluster.
    pub admin: Admin,
}

/// A running copy.
pub struct Copier {
    /// The nodes that answer; at least one.
    pub nodes: Vec<Node>,
    /// The timestamp and the shards.
    pub survey: Survey,
    /// Copies only the changes since this timestamp; `ZERO`: all keys.
    pub after: Timestamp,
    /// The storage. Its newest key encrypts the files.
    pub store: Store,
    /// The id of the cluster and the name of the backup.
    pub folder: (String, String),
    /// Limits the rate of all reads together.
    pub throttle: SnapshotThrottle,
    /// The most ranges that are copied at the same time, each by a task of its own.
    pub ranges_max: usize,
    pub division: DivisionSizes,
    pub last_file: AtomicU32,
}

/// The size of a page that was read.
#[derive(Debug, Clone, Copy)]
pub struct PageRead {
    pub records: u64,
    pub bytes: u64,
}

/// What was copied.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Copied {
    /// The files in the order of their keys.
    pub files: Vec<FileEntry>,
    /// Ranges without a readable replica.
    pub missing: Vec<Missing>,
    /// Ranges at another timestamp.
    pub outside: Vec<Outside>,
    /// Ranges that an incremental copy had to copy in full, with the reason.
    pub in_full: Vec<(KeyRange, String)>,
    /// The names of the keyspaces of etcd clients that have keys.
    pub etcd_keyspaces: BTreeSet<String>,
    /// Whether some records have a time to live.
    pub has_ttls: bool,
    pub has_ttl_origins: bool,
    /// Whether some changes have the tag of their write.
    pub has_tags: bool,
    /// Ranges without changes that have no file yet, in the order of their keys.
    unchanged: Vec<KeyRange>,
}

/// Where and when a part of the range is read.
struct Source {
    range: KeyRange,
    at: Option<Timestamp>,
    /// Why it is not the timestamp of the backup, and whether acknowledged writes can be missing.
    problem: Option<(String, bool)>,
}

impl Copier {
    pub async fn copy(self, range: &KeyRange, mut report: impl FnMut(PageRead)) -> Result<Copied> {
        let snapshots = Snapshots::new(self.nodes[0].kv.clone(), self.nodes[0].admin.clone());
        let from = if self.after == Timestamp::ZERO { self.survey.at } else { self.after };
        let hold = Hold::new(snapshots, &self.survey, range.clone(), from);

        let (pages, mut unreported) = mpsc::channel(UNREPORTED_PAGES_MAX);
        let reporting = async {
            while let Some(page) = unreported.recv().await {
                report(page);
            }
        };
        join(hold.during(Arc::new(self).copy_groups(range, pages)), reporting).await.0
    }

    async fn copy_groups(self: Arc<Self>, range: &KeyRange, pages: mpsc::Sender<PageRead>) -> Result<Copied> {
        let starts = self.survey.shards.iter().map(|shard| &shard.shard.range.start);
        let starts = starts.chain(self.survey.silent.iter().map(|(silent, _)| &silent.start));
        let groups = groups(range, starts.cloned().collect());

        let readers: Arc<[AtomicUsize]> = self.nodes.iter().map(|_| AtomicUsize::new(0)).collect();
        let mut next_node = 0;
        let copy = |assignment: Assignment| {
            let number = least_busy(&readers, next_node);
            next_node = number + 1;
            readers[number].fetch_add(1, Ordering::Relaxed);

            let readers = Arc::clone(&readers);
            let copier = Arc::clone(&self);
            let pages = pages.clone();
            in_parallel(async move {
                let node = &copier.nodes[number];
                let group = Group {
                    copier: &copier,
                    node,
                    assignment,
                    pages,
                    copied: Copied::default(),
                    draft: None,
                };
                let copied = group.copy().await;
                readers[number].fetch_sub(1, Ordering::Relaxed);
                copied
            })
        };
        let copies =
            read_ranges(groups, self.ranges_at_once(), self.division.pages_per_division, copy).await?;

        let mut all = Copied::default();
        for group in copies {
            all.files.extend(group.files);
            all.missing.extend(group.missing);
            all.outside.extend(group.outside);
            all.in_full.extend(group.in_full);
            all.etcd_keyspaces.extend(group.etcd_keyspaces);
            all.has_ttls |= group.has_ttls;
            all.has_ttl_origins |= group.has_ttl_origins;
            all.has_tags |= group.has_tags;
            all.unchanged.extend(group.unchanged);
        }
        for KeyRange { start, end } in joined(std::mem::take(&mut all.unchanged)) {
            all.files.push(self.write(Draft::new(start, self.after, self.survey.at), end).await?);
        }
        all.files.sort_by(|one, other| one.start.cmp(&other.start));
        Ok(all)
    }

    /// Nodes without a replica only pass requests on, so they do not count.
    fn ranges_at_once(&self) -> usize {
        let replicas = self.survey.shards.iter().flat_map(|shard| &shard.shard.replicas);
        let holders: BTreeSet<_> = replicas.map(|replica| replica.node).collect();
        (GROUPS_OF_A_NODE * holders.len().clamp(1, self.nodes.len())).min(self.ranges_max)
    }

    /// Stores a file that ends before the key `end`.
    async fn write(&self, draft: Draft, end: Option<Key>) -> Result<FileEntry> {
        let key = self.store.keys().newest().cloned();
        let file = offload(move || draft.writer.finish(key.as_ref())).await;
        let number = self.last_file.fetch_add(1, Ordering::Relaxed) + 1;
        let name = format!("{number:05}.data");
        let (cluster, backup) = &self.folder;
        let path = catalog::path(cluster, backup, &name);
        let hashed = file.clone();
        let (written, sha256) =
            join(self.store.write(&path, file.bytes.clone()), offload(move || hashed.sha256())).await;
        written.map_err(|error| error.of_copy(&format!("write {path}")))?;
        Ok(FileEntry {
            name,
            start: draft.start,
            end,
            from: draft.from,
            to: draft.at,
            records: file.records,
            bytes: file.bytes.len() as u64,
            longest_key: file.longest_key,
            sha256,
        })
    }
}

/// Divides a range at some of the shards' bounds.
fn groups(range: &KeyRange, mut starts: Vec<Key>) -> Vec<KeyRange> {
    starts.retain(|start| range.has_inside(start));
    starts.sort();
    starts.dedup();
    let size = starts.len() / GROUPS_MAX + 1;
    let starts = starts.into_iter().skip(size - 1).step_by(size);
    let mut groups = Vec::new();
    let mut rest = range.clone();
    for start in starts {
        let (left, right) = rest.split_at(start).expect("the bounds rise and are in the range");
        groups.push(left);
        rest = right;
    }
    groups.push(rest);
    groups
}

/// The number of the node with the fewest readers. Among equal ones, the first from `next` on.
fn least_busy(readers: &[AtomicUsize], next: usize) -> usize {
    let numbers = (next..next + readers.len()).map(|number| number % readers.len());
    numbers.min_by_key(|number| readers[*number].load(Ordering::Relaxed)).expect("a copy has a node")
}

/// The pages of a part at a timestamp. With an assignment, it ends early where that is divided.
fn scan(
    kv: Kv,
    part: KeyRange,
    at: Timestamp,
    page_keys: u32,
    assignment: Option<Assignment>,
) -> BoxStream<'static, Result<Page>> {
    let pages = stream::unfold(Some(part), move |unread: Option<KeyRange>| {
        let kv = kv.clone();
        let assignment = assignment.clone();
        async move {
            let mut options = ScanOptions { page_keys, ..ScanOptions::of(unread?) };
            // Any replica returns the same at this timestamp.
            options.options = ReadOptions { read: ReadKind::Follower, deadline: Some(PAGE_WAIT) };
            let page = kv.scan_at(options, at).next().await?;

            let mut unread =
                page.as_ref().ok().and_then(|page| page.rest.clone()).filter(|rest| !rest.is_empty());
            if let Some(assignment) = &assignment
                && let Some(rest) = &mut unread
            {
                assignment.maybe_divide(&kv, rest).await;
            }
            Some((page, unread))
        }
    });
    pages.boxed()
}

/// Joins each range with the next one, if that begins at its end.
fn joined(ranges: Vec<KeyRange>) -> Vec<KeyRange> {
    let mut joined: Vec<KeyRange> = Vec::new();
    for range in ranges {
        match joined.last_mut() {
            Some(last) if last.end.as_ref() == Some(&range.start) => last.end = range.end,
            Some(_) | None => joined.push(range),
        }
    }
    joined
}

/// Copies consecutive shards, or a part of one.
struct Group<'a> {
    copier: &'a Copier,
    node: &'a Node,
    assignment: Assignment,
    pages: mpsc::Sender<PageRead>,
    copied: Copied,
    draft: Option<Draft>,
}

/// A file that is being filled.
struct Draft {
    writer: FileWriter,
    start: Key,
    from: Timestamp,
    at: Timestamp,
    last_key: Option<Key>,
}

impl Draft {
    fn new(start: Key, from: Timestamp, at: Timestamp) -> Draft {
        Draft {
            writer: FileWriter::new(start.clone(), at, from != Timestamp::ZERO),
            start,
            from,
            at,
            last_key: None,
        }
    }
}

impl Group<'_> {
    async fn copy(mut self) -> Result<Copied> {
        // That shard has reached the timestamp of the backup, so the rest of it needs no majority.
        let at = Some(self.copier.survey.at);
        let mut inherited = self.assignment.inherited().map(|range| Source { range, at, problem: None });

        let mut rest = Some(self.assignment.range());
        while let Some(next) = rest {
            let source = match inherited.take() {
                Some(source) => source,
                None => self.source(&next.start).await,
            };
            let part = KeyRange { start: next.start.clone(), end: source.range.intersect(&next).end };
            self.list_problem(&part, &source);
            match source.at {
                None => self.upload(Some(part.start.clone())).await?,
                // Not divided, since another reader could choose another timestamp.
                Some(at) if source.problem.is_some() => self.read(part.clone(), at, None).await?,
                Some(at) if self.copier.after == Timestamp::ZERO => {
                    self.read(part.clone(), at, Some(self.assignment.clone())).await?;
                }
                Some(at) => self.read_changes(part.clone(), at).await?,
            }
            rest = self.assignment.behind(&part);
        }

        let end = self.assignment.range().end;
        self.upload(end).await?;
        Ok(self.copied)
    }

    fn list_problem(&mut self, part: &KeyRange, source: &Source) {
        let Some((reason, may_miss_writes)) = source.problem.clone() else {
            return;
        };
        let KeyRange { start, end } = part.clone();
        match source.at {
            Some(to) => self.copied.outside.push(Outside { start, end, to, reason, may_miss_writes }),
            None => self.copied.missing.push(Missing { start, end, reason }),
        }
    }

    /// Where the shard with a key is read.
    async fn source(&self, key: &Key) -> Source {
        let survey = &self.copier.survey;
        if let Some((range, error)) = survey.silent.iter().find(|(range, _)| range.contains(key)) {
            return self.newest_replica(range.clone(), error).await;
        }
        if let Some(shard) = survey.ahead.iter().find(|shard| shard.shard.range.contains(key)) {
            let problem = Some((reason_ahead(shard, survey.at), false));
            return Source { range: shard.shard.range.clone(), at: Some(shard.last), problem };
        }
        let admin = &self.node.admin;
        let error = match admin.raise_timestamp(key.clone(), survey.at, Some(RAISE_WAIT)).await {
            Ok(shard) => return Source { range: shard.shard.range, at: Some(survey.at), problem: None },
            Err(error) => error,
        };
        // A full disk, or a clock that is far behind. The shard is complete as of its last timestamp.
        match admin.raise_timestamp(key.clone(), Timestamp::ZERO, None).await {
            Ok(shard) => {
                let problem = (shard.last < survey.at).then(|| (error.to_string(), false));
                Source { range: shard.shard.range, at: Some(shard.last.min(survey.at)), problem }
            }
            Err(error) => {
                let known: Vec<KeyRange> =
                    survey.shards.iter().map(|known| known.shard.range.clone()).collect();
                self.newest_replica(range_at(key.clone(), &known), &error).await
            }
        }
    }

    /// A shard without a quorum, or with a write that stays undecided: the replica that can be read at the latest time.
    async fn newest_replica(&self, range: KeyRange, error: &Error) -> Source {
        let mut at = None;
        for node in &self.copier.nodes {
            at = at.max(node.kv.decided_at(&node.address, range.clone(), REPLICA_WAIT).await.ok());
        }
        Source { range, at, problem: Some((error.to_string(), true)) }
    }

    async fn read(&mut self, part: KeyRange, at: Timestamp, dividing: Option<Assignment>) -> Result<()> {
        self.begin(&part.start, Timestamp::ZERO, at).await?;
        let scan = scan(self.node.kv.for_one_cluster(), part, at, self.copier.division.page_keys, dividing);
        let consume = |mut pages: Pages| async move {
            while let Some(versions) = pages.next().await {
                self.add(versions.into_iter().map(TaggedVersion::from).collect()).await?;
            }
            Ok(())
        };
        read_ahead(scan, consume).await
    }

    /// Reads the changes of a part. From where the history is too short, reads all keys.
    async fn read_changes(&mut self, part: KeyRange, at: Timestamp) -> Result<()> {
        let after = self.copier.after;
        self.begin(&part.start, after, at).await?;
        let mut next = Some(ReadChanges { range: part, after, up_to: at, below: None });
        while let Some(wanted) = next {
            let mut rest = wanted.range.clone();
            let mut tagged = match self.node.admin.read_tagged_changes(wanted, Some(PAGE_WAIT)).await {
                Ok(tagged) => tagged,
                Err(Error::Invalid { reason, .. }) => {
                    // The newest version of this key has been read.
                    if self.has_last(&rest.start) {
                        rest.start = after_key(&rest.start);
                    }
                    if !rest.is_empty() {
                        self.read(rest.clone(), at, Some(self.assignment.clone())).await?;
                        self.copied.in_full.push((rest.intersect(&self.assignment.range()), reason));
                    }
                    return Ok(());
                }
                Err(error) => return Err(error),
            };
            self.add(tagged.take_versions()).await?;
            if let Some(rest) = &mut tagged.page.rest {
                self.assignment.maybe_divide(&self.node.kv, rest).await;
            }
            let below = tagged.page.rest_below;
            next = tagged.page.rest.map(|range| ReadChanges { range, after, up_to: at, below });
        }
        Ok(())
    }

    /// Continues the current file, or begins another one: a file has the records of one span of time.
    async fn begin(&mut self, start: &Key, from: Timestamp, at: Timestamp) -> Result<()> {
        if self.draft.as_ref().is_none_or(|draft| (draft.from, draft.at) != (from, at)) {
            // A file that begins here too is empty.
            self.draft.take_if(|draft| draft.start == *start);
            self.upload(Some(start.clone())).await?;
            self.draft = Some(Draft::new(start.clone(), from, at));
        }
        Ok(())
    }

    /// Whether the current file ends with a version of this key.
    fn has_last(&self, key: &Key) -> bool {
        self.draft.as_ref().is_some_and(|draft| draft.last_key.as_ref() == Some(key))
    }

    /// Adds a page to the current file, and begins another one when it is full.
    async fn add(&mut self, mut items: Vec<TaggedVersion>) -> Result<()> {
        items.retain(|item| !standby::is_internal_key(&item.version.key));
        let bytes: usize = items.iter().map(|item| item.version.bytes()).sum();
        self.copier.throttle.wait_for(bytes).await;
        // The receiver is gone only if the backup was cancelled.
        let _ = self.pages.send(PageRead { records: items.len() as u64, bytes: bytes as u64 }).await;

        self.copied.has_ttl_origins |=
            items.iter().any(|item| item.version.ttl.is_some_and(|ttl| ttl.origin().is_some()));
        self.copied.has_ttls |= items.iter().any(|item| item.version.ttl.is_some());
        self.copied.has_tags |= items.iter().any(|item| item.tag.is_some());
        let mut of_etcd: Vec<&[u8]> =
            items.iter().filter_map(|item| Some(in_etcd_keyspace(&item.version.key)?.0)).collect();
        of_etcd.dedup();
        let names = of_etcd.into_iter().map(|name| String::from_utf8_lossy(name).into_owned());
        self.copied.etcd_keyspaces.extend(names);
        for item in items {
            let key = &item.version.key;
            let full = self.draft.as_ref().filter(|draft| draft.writer.is_full());
            if let Some((from, at)) = full.map(|full| (full.from, full.at)) {
                // Both files can have versions of the same key.
                let end = if self.has_last(key) { after_key(key) } else { key.clone() };
                self.upload(Some(end)).await?;
                self.draft = Some(Draft::new(key.clone(), from, at));
            }
            let draft = self.draft.as_mut().expect("a file was begun");
            draft.last_key = Some(key.clone());
            draft.writer.add(item);
        }
        Ok(())
    }

    /// Ends the current file, if there is one, before the key `end`.
    async fn upload(&mut self, end: Option<Key>) -> Result<()> {
        let Some(draft) = self.draft.take() else {
            return Ok(());
        };
        // Changes are only read up to the timestamp of the backup, so all of these files have the same span of time.
        if draft.from != Timestamp::ZERO && draft.last_key.is_none() {
            self.copied.unchanged.push(KeyRange { start: draft.start, end });
        } else {
            self.copied.files.push(self.copier.write(draft, end).await?);
        }
        Ok(())
    }
}

/// The next possible key.
fn after_key(key: &Key) -> Key {
    Key::from([key, &[0][..]].concat())
}
