//! The log of one replica, as used by its group.
//!
//! It has two states. `now` is the state after all requested changes: entries can be read as soon as they are
//! appended. `logged` is the state of the log on disk. Only the writer changes it, after a sync. The
//! difference is in the cache until it is written, so readers never wait for a sync. Data that is copied
//! forward comes from `logged`, so it is never newer than the log.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;

use quorate_base::codec::record;
use quorate_base::codec::record::FrameLocation;
use quorate_base::env::sync::Locked;
use quorate_base::types::log::{LogEntry, Vote};
use quorate_base::types::{Position, ReplicaId};

use crate::wal::index::{Index, Location};
use crate::wal::record::Record;
use crate::wal::segment::segment_path;
use crate::wal::{
    Completion, Done, LONG_LOG_SEGMENTS, LoggedReplica, QueuePermit, Shared, Work, WriterQueue, closed_error,
};

/// State of a replica's log after all requested changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogState {
    /// Position of the last purged entry.
    pub purged: Option<Position>,
    /// Position of the last entry, or the purge position if there is none.
    pub last: Option<Position>,
    pub vote: Option<Vote>,
}

/// An amount of log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LogSize {
    pub entries: u64,
    pub bytes: u64,
}

pub(super) struct Replica {
    id: ReplicaId,
    state: Mutex<State>,
    /// Number of the last completed write. Changes after `state.logged`.
    completed: watch::Sender<u64>,
}

pub(super) struct State {
    pub(super) now: LogState,
    /// Index of the first entry, if there is one.
    first: u64,
    /// Whether the log was removed.
    ended: bool,
    logged: Index,
    cache: Cache,
    /// Appends that are not complete.
    pending: VecDeque<Pending>,
    /// Number of the last requested write.
    queued: u64,
}

#[derive(Clone, Copy)]
struct Pending {
    number: u64,
    first: u64,
    last: u64,
    began: Instant,
}

impl State {
    fn of(logged: Index) -> State {
        let begins = logged.purged().map_or(0, |purged| purged.index + 1);
        State {
            first: logged.first().unwrap_or(begins),
            now: LogState { purged: logged.purged(), last: logged.last(), vote: logged.vote() },
            ended: logged.is_removed(),
            logged,
            cache: Cache::default(),
            pending: VecDeque::new(),
            queued: 0,
        }
    }

    /// Removes all entries and rejects further changes.
    pub(super) fn end(&mut self) {
        self.ended = true;
        self.now = LogState::default();
        self.cache.truncate_from(0);
    }

    fn is_empty(&self) -> bool {
        self.now.last == self.now.purged
    }

    fn next_index(&self) -> Option<u64> {
        self.now.last.map(|last| last.index + 1)
    }

    fn append(&mut self, entries: &[LogEntry]) -> io::Result<()> {
        let (Some(first), Some(last)) = (entries.first(), entries.last()) else {
            return Ok(());
        };
        let start = first.position.index;
        let purged = self.now.purged.map(|purged| purged.index);
        let follows_purged = purged.is_none_or(|purged| start > purged);
        let follows_last = self.next_index().is_none_or(|next| start <= next);
        if !follows_purged || !follows_last {
            return Err(invalid_input(format!(
                "entries from {start} do not follow the log, which is purged up to {purged:?} and \
                 ends at {:?}",
                self.now.last
            )));
        }
        let indexes = start..;
        if let Some((entry, _)) =
            entries.iter().zip(indexes).find(|(entry, index)| entry.position.index != *index)
        {
            return Err(invalid_input(format!("there is a gap before entry {}", entry.position)));
        }
        if self.is_empty() || start < self.first {
            self.first = start;
        }
        self.now.last = Some(last.position);
        let number = self.queued + 1;
        self.cache.append(number, entries);
        self.pending.push_back(Pending {
            number,
            first: start,
            last: last.position.index,
            began: Instant::now(),
        });
        Ok(())
    }

    fn truncate_after(&mut self, last: Option<Position>) -> io::Result<()> {
        let ends = self.now.last.map(|last| last.index);
        let begins = self.now.purged.map(|purged| purged.index);
        let stays = last.map(|last| last.index);
        if stays > ends {
            return Ok(());
        }
        if stays < begins {
            return Err(invalid_input(format!(
                "the log from {begins:?} to {ends:?} cannot be truncated after {stays:?}"
            )));
        }
        let some_stay = stays.is_some_and(|stays| stays >= self.first);
        self.now.last = last.filter(|_| some_stay).or(self.now.purged);
        self.cache.truncate_from(stays.map_or(0, |stays| stays + 1));
        Ok(())
    }

    fn purge(&mut self, upto: Position) {
        if self.now.purged.is_some_and(|purged| purged.index >= upto.index) {
            return;
        }
        self.now.purged = Some(upto);
        self.first = self.first.max(upto.index + 1);
        if self.now.last.is_none_or(|last| last.index <= upto.index) {
            self.now.last = Some(upto);
        }
        self.cache.purge(upto.index);
    }

    /// Number of the write that makes entry `index` durable; `None` if there is no such entry.
    fn write_of(&self, index: u64) -> Option<u64> {
        if self.now.purged.is_some_and(|purged| index <= purged.index) {
            return Some(0);
        }
        self.next_index().filter(|next| (self.first..*next).contains(&index))?;
        let pending = self.pending.iter().rev();
        let mut writes = pending.filter(|write| (write.first..=write.last).contains(&index));
        Some(writes.next().map_or(0, |write| write.number))
    }
}

fn invalid_input(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidInput, reason)
}

impl Replica {
    pub(super) fn recovered(id: ReplicaId, logged: Index) -> Replica {
        Replica { id, state: Mutex::new(State::of(logged)), completed: watch::Sender::new(0) }
    }

    pub(super) fn new(id: ReplicaId) -> Replica {
        Replica::recovered(id, Index::default())
    }

    pub(super) fn id(&self) -> ReplicaId {
        self.id
    }

    pub(super) fn is_alive(&self) -> bool {
        let state = self.state();
        state.logged.about().is_some() && !state.ended
    }

    pub(super) fn is_removed(&self) -> bool {
        let state = self.state();
        state.ended || state.logged.is_removed()
    }

    /// The replica as recorded in the log; `None` if its creation is not durable yet.
    pub(super) fn logged(&self) -> Option<LoggedReplica> {
        let state = self.state();
        let removed = state.ended || state.logged.is_removed();
        let about = state.logged.about().cloned();
        (removed || about.is_some()).then(|| LoggedReplica {
            id: self.id,
            description: about.filter(|_| !removed).unwrap_or_default(),
            removed,
        })
    }

    /// Changes the state and queues the write in one step, so that writes are queued in the order of the
    /// changes.
    fn submit(
        self: &Arc<Self>,
        permit: QueuePermit,
        completion: Completion,
        change: impl FnOnce(&mut State) -> io::Result<Work>,
    ) -> io::Result<()> {
        let mut state = self.state();
        let work = match change(&mut state) {
            Ok(work) => work,
            Err(error) => {
                drop(state);
                completion.forget();
                return Err(error);
            }
        };
        state.queued += 1;
        permit.send(Some(self.clone()), state.queued, work, completion);
        Ok(())
    }

    pub(super) async fn submit_and_wait(
        self: &Arc<Self>,
        permit: QueuePermit,
        change: impl FnOnce(&mut State) -> io::Result<Work>,
    ) -> io::Result<()> {
        let (completion, done) = Completion::awaited();
        self.submit(permit, completion, change)?;
        done.await
    }

    /// Changes the logged state after a sync. For the writer.
    pub(super) fn take(&self, change: impl FnOnce(&mut Index)) {
        change(&mut self.state().logged);
    }

    /// Reads the logged state. For the writer.
    pub(super) fn with_logged<T>(&self, read: impl FnOnce(&Index) -> T) -> T {
        read(&self.state().logged)
    }

    /// Completes all writes up to this one. For the writer.
    pub(super) fn complete(&self, number: u64) {
        let mut state = self.state();
        while state.pending.front().is_some_and(|write| write.number <= number) {
            state.pending.pop_front();
        }
        drop(state);
        let before = self.completed.send_replace(number);
        assert!(before < number, "write {number} of {} completes after write {before}", self.id);
    }

    /// Removes the entries of all writes up to this one from the cache. For the writer.
    pub(super) fn evict(&self, number: u64) {
        self.state().cache.evict(number);
    }

    /// A logged entry, if it is still in memory. For the writer.
    pub(super) fn cached_entry(&self, index: u64) -> Option<LogEntry> {
        let completed = *self.completed.borrow();
        let state = self.state();
        // A later write may have replaced the entry in the cache, but not in the log yet.
        let cached = state.cache.get(index);
        let logged = cached.filter(|(number, _)| *number <= completed);
        logged.map(|(_, entry)| entry.clone())
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.locked()
    }
}

/// The log of a replica. Clones refer to the same log. Calls take effect in order. If a call is dropped, it
/// has taken effect completely or not at all.
#[derive(Clone)]
pub struct ReplicaLog {
    replica: Arc<Replica>,
    queue: Arc<WriterQueue>,
}

impl ReplicaLog {
    pub(super) fn new(replica: Arc<Replica>, queue: Arc<WriterQueue>) -> ReplicaLog {
        ReplicaLog { replica, queue }
    }

    pub fn id(&self) -> ReplicaId {
        self.replica.id
    }

    /// The range of the log, and the vote.
    pub fn state(&self) -> LogState {
        self.replica.state().now
    }

    /// Appends entries and replaces all entries from the first index on. They can be read on return. `done`
    /// is called when they are durable, in the order of the calls. Waits while the queue of the writer is
    /// full. On an error nothing was changed and `done` is not called.
    pub async fn append(&self, entries: Vec<LogEntry>, done: Done) -> io::Result<()> {
        let most = self.queue.shared.payload_bytes_max();
        let payloads = entries.iter().map(|entry| entry.payload.bytes().len());
        if let Some(longest) = payloads.clone().max().filter(|bytes| *bytes as u64 > most) {
            return Err(invalid_input(format!(
                "an entry has {longest} bytes, but the log accepts at most {most}"
            )));
        }
        let permit = self.queue.reserve(payloads.sum()).await?;
        let completion = Completion(Some(done));
        self.submit(permit, completion, |state| {
            state.append(&entries)?;
            Ok(Work::Append(entries))
        })
    }

    /// Replaces the vote. Durable on return.
    pub async fn save_vote(&self, vote: Vote) -> io::Result<()> {
        self.write(|state| {
            state.now.vote = Some(vote);
            Ok(Record::Vote(vote))
        })
        .await
    }

    /// Records that the replica has lost acknowledged entries. The mark ends when `needed` or a higher position is durable.
    /// Durable on return.
    pub async fn mark_lost(&self, needed: Position) -> io::Result<()> {
        if self.lost() >= Some(needed) {
            return Ok(());
        }
        self.write(|_| Ok(Record::Lost(needed))).await
    }

    /// The position that the log must reach again after [`ReplicaLog::mark_lost`].
    pub fn lost(&self) -> Option<Position> {
        let state = self.replica.state();
        // A purge may be written late, but the engine is flushed up to its position.
        state.logged.lost().filter(|needed| state.now.purged < Some(*needed))
    }

    /// Removes all entries after `last`, which must not be before the purge position. Durable on return.
    pub async fn truncate_after(&self, last: Option<Position>) -> io::Result<()> {
        self.write(|state| {
            state.truncate_after(last)?;
            Ok(Record::Truncate(state.now.last))
        })
        .await
    }

    /// Removes all entries up to `upto` (log compaction). If `upto` is after the last entry, the log is empty
    /// and continues there. Unless the log is long, the purge is written with the next write; a power cut before that
    /// restores the entries. Purging again has no effect.
    pub async fn purge(&self, upto: Position) -> io::Result<()> {
        let permit = self.queue.reserve(0).await?;
        if self.state().purged.is_some_and(|purged| purged.index >= upto.index) {
            return Ok(());
        }
        let is_long = self.size().bytes >= LONG_LOG_SEGMENTS * self.queue.shared.options.segment_bytes;
        self.submit(permit, Completion::ignored(), |state| {
            state.purge(upto);
            let upto = state.now.purged.unwrap_or(upto);
            Ok(Work::Record(Record::Purge(upto)))
        })?;

        if is_long {
            let permit = self.queue.reserve(0).await?;
            self.replica.submit(permit, Completion::ignored(), |_| Ok(Work::Fence))?;
        }
        Ok(())
    }

    /// The synced entries.
    pub fn size(&self) -> LogSize {
        self.replica.with_logged(Index::size)
    }

    /// The last entry that can be purged if the newest entries are kept, up to these limits; 0 if there is
    /// none. Considers synced entries only.
    pub fn purgeable(&self, entries_kept: u64, bytes_kept: u64) -> u64 {
        self.replica.with_logged(|index| index.purgeable(entries_kept, bytes_kept))
    }

    /// The existing entries in `range`, up to `bytes_max` payload bytes, but at least one. May block on a
    /// read from the disk, but never on a sync.
    pub fn read(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        let mut next = range.start;
        while next < range.end {
            let found = self.read_run(next..range.end, bytes_max - bytes.min(bytes_max))?;
            let Some(last) = found.last() else {
                return Ok(entries);
            };
            next = last.position.index + 1;
            for entry in found {
                bytes += entry.payload.bytes().len();
                if bytes > bytes_max && !entries.is_empty() {
                    return Ok(entries);
                }
                entries.push(entry);
            }
        }
        Ok(entries)
    }

    /// Whether [`ReplicaLog::read`] needs no disk access for this range.
    pub fn is_cached(&self, range: &Range<u64>) -> bool {
        let state = self.replica.state();
        let wanted = state.present(range);
        wanted.is_empty() || state.cache.get(wanted.start).is_some()
    }

    /// Waits until entry `index` exists and is durable. Returns immediately if it was purged. Fails if the
    /// log fails. Cancel-safe.
    pub async fn synced(&self, index: u64) -> io::Result<()> {
        self.completed(|state| state.write_of(index)).await
    }

    /// Waits until the appends that are older than `age` are durable. Fails if the log fails. Cancel-safe.
    pub async fn older_appends_synced(&self, age: Duration) -> io::Result<()> {
        let is_older = |write: &&Pending| write.began.elapsed() > age;
        let Some(last) =
            self.replica.state().pending.iter().take_while(is_older).last().map(|write| write.number)
        else {
            return Ok(());
        };
        self.completed(|_| Some(last)).await
    }

    /// The last durable entry, if the last sync or a waiting append has taken longer than `limit`.
    pub fn last_synced_if_slower(&self, limit: Duration) -> Option<Position> {
        let was_slow = self.queue.shared.syncs.locked().last > limit;
        let state = self.replica.state();
        let is_slow = was_slow || state.pending.front().is_some_and(|write| write.began.elapsed() > limit);
        if is_slow { state.logged.last() } else { None }
    }

    /// Waits until `write_in` returns the number of a write that is complete.
    async fn completed(&self, write_in: impl Fn(&State) -> Option<u64>) -> io::Result<()> {
        let mut completed = self.replica.completed.subscribe();
        let mut end = self.queue.shared.end.subscribe();
        loop {
            let done = *completed.borrow_and_update();
            let write = {
                let state = self.replica.state();
                if state.ended {
                    return Err(closed_error("the replica was removed"));
                }
                write_in(&state)
            };
            if write.is_some_and(|write| write <= done) {
                return Ok(());
            }
            tokio::select! {
                biased;
                changed = completed.changed() => changed.map_err(|_| self.queue.shared.ended())?,
                _ = end.wait_for(Option::is_some) => return Err(self.queue.shared.ended()),
            }
        }
    }

    /// Waits until all queued writes of this replica have completed or failed.
    pub async fn drained(&self) {
        let Ok(permit) = self.queue.reserve(0).await else {
            self.queue.shared.wait_for_end().await;
            return;
        };
        let fence = self.replica.submit_and_wait(permit, |_| Ok(Work::Fence));
        // Both results mean that the writes are over.
        let _ = fence.await;
    }

    async fn write(&self, change: impl FnOnce(&mut State) -> io::Result<Record>) -> io::Result<()> {
        let permit = self.queue.reserve(0).await?;
        let (completion, done) = Completion::awaited();
        self.submit(permit, completion, |state| change(state).map(Work::Record))?;
        done.await
    }

    fn submit(
        &self,
        permit: QueuePermit,
        completion: Completion,
        change: impl FnOnce(&mut State) -> io::Result<Work>,
    ) -> io::Result<()> {
        self.replica.submit(permit, completion, |state| {
            if state.ended {
                return Err(closed_error("the replica was removed"));
            }
            change(state)
        })
    }

    /// The first entries in `range`; empty only if there are none.
    fn read_run(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let mut failed = None;
        loop {
            let run = {
                let state = self.replica.state();
                let wanted = state.present(&range);
                let cached = state.cache.run(&wanted, bytes_max);
                if wanted.is_empty() || !cached.is_empty() {
                    return Ok(cached);
                }
                state.logged_run(&wanted)
            };
            let Some((location, wanted)) = run else {
                return Err(damaged(format!(
                    "entry {} of replica {} is missing in the log",
                    range.start, self.replica.id
                )));
            };
            // The segment may have been released during the read. Then the entry has a new location.
            if let Some((at, error)) = failed.take()
                && at == location
            {
                return Err(error);
            }
            match self.queue.shared.read_entries(location, self.replica.id) {
                Ok(entries) => {
                    let inside = |entry: &LogEntry| wanted.contains(&entry.position.index);
                    return Ok(entries.into_iter().filter(inside).collect());
                }
                Err(error) => failed = Some((location, error)),
            }
        }
    }
}

impl State {
    /// The part of `range` that the log contains.
    fn present(&self, range: &Range<u64>) -> Range<u64> {
        let end = self.next_index().unwrap_or(0).min(range.end);
        let start = range.start.max(self.first);
        start..end.max(start)
    }

    /// The record with the first wanted entry, and the wanted entries in it.
    fn logged_run(&self, wanted: &Range<u64>) -> Option<(Location, Range<u64>)> {
        let location = self.logged.slot(wanted.start)?.location;
        let limit = wanted.end.min(self.cache.first().max(wanted.start + 1));
        let mut end = wanted.start + 1;
        while end < limit && self.logged.slot(end).is_some_and(|slot| slot.location == location) {
            end += 1;
        }
        Some((location, wanted.start..end))
    }
}

impl Shared {
    /// Reads the entries of one record.
    pub(super) fn read_entries(&self, location: Location, replica: ReplicaId) -> io::Result<Vec<LogEntry>> {
        let path = segment_path(&self.dir, location.segment);
        let path = path.display();
        let Some(file) = self.segment(location.segment) else {
            return Err(damaged(format!("{path} was released")));
        };
        let mut bytes = vec![0; location.bytes as usize];
        file.read_at(&mut bytes, u64::from(location.offset))?;
        let add_entries = FrameLocation { file: location.segment, offset: u64::from(location.offset) };
        let here = |reason: String| damaged(format!("{path} at {}: {reason}", location.offset));
        let frame = record::decode(&bytes.into(), add_entries).map_err(|it| here(it.to_string()))?;
        let frame = frame.filter(|frame| frame.owner == replica.0);
        let frame = frame.ok_or_else(|| here("the record belongs to another replica".to_string()))?;
        match Record::decode(&frame).map_err(|it| here(it.to_string()))? {
            Record::Entries(entries) | Record::CopiedEntries(entries) => Ok(entries),
            other => Err(here(format!("expected entries, found {other:?}"))),
        }
    }
}

fn damaged(reason: String) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// The newest entries of a log, without gaps.
#[derive(Default)]
struct Cache {
    /// Index of the first entry.
    first: u64,
    entries: VecDeque<(u64, LogEntry)>,
}

impl Cache {
    /// Index of the first entry; the highest number if the cache is empty.
    fn first(&self) -> u64 {
        if self.entries.is_empty() { u64::MAX } else { self.first }
    }

    fn get(&self, index: u64) -> Option<&(u64, LogEntry)> {
        let nth = index.checked_sub(self.first)?;
        self.entries.get(usize::try_from(nth).ok()?)
    }

    /// The entries in `range` from its start, until `bytes_max` is exceeded; empty if the first one is not
    /// cached.
    fn run(&self, range: &Range<u64>, bytes_max: usize) -> Vec<LogEntry> {
        let mut bytes = 0;
        let mut run = Vec::new();
        for index in range.clone() {
            let Some((_, entry)) = self.get(index).filter(|_| bytes <= bytes_max) else {
                break;
            };
            bytes += entry.payload.bytes().len();
            run.push(entry.clone());
        }
        run
    }

    fn append(&mut self, number: u64, entries: &[LogEntry]) {
        let Some(first) = entries.first() else {
            return;
        };
        self.truncate_from(first.position.index);
        if self.entries.is_empty() {
            self.first = first.position.index;
        }
        self.entries.extend(entries.iter().map(|entry| (number, entry.clone())));
    }

    fn truncate_from(&mut self, index: u64) {
        let kept = usize::try_from(index.saturating_sub(self.first)).unwrap_or(usize::MAX);
        self.entries.truncate(kept);
    }

    fn purge(&mut self, upto: u64) {
        while !self.entries.is_empty() && self.first <= upto {
            self.pop_front();
        }
    }

    fn evict(&mut self, number: u64) {
        while self.entries.front().is_some_and(|(write, _)| *write <= number) {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        self.entries.pop_front();
        self.first += 1;
    }
}
