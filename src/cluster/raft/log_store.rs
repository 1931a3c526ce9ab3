//! openraft's log storage, backed by one replica's part of the write-ahead log.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use futures::{Stream, StreamExt, stream};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend};

use quorate_base::env::tasks::{maybe_preempt, offload};
use quorate_base::injected::is_injected;
use quorate_base::types::Position;
use quorate_base::types::log::LogEntry;
use quorate_storage::wal::ReplicaLog;

use crate::raft::backlog::Backlog;
use crate::raft::config::{Entry, LogId, RaftVote, TypeConfig};
use crate::raft::convert;
use crate::raft::lists::Sleep;

/// Limit of bytes for one read of the log: one message to a follower, or the next entries to apply.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// Cloned for each of openraft's tasks that read the log.
#[derive(Clone)]
pub(super) struct LogStore {
    log: ReplicaLog,
    committed: Option<Position>,
    backlog: Arc<Backlog>,
    /// Limit of bytes for one read.
    read_bytes: usize,
    /// Ends with each append.
    pub(super) sleep: Arc<Sleep>,
}

impl LogStore {
    /// `committed`: an entry of this log that is known to be committed.
    pub(super) fn new(log: ReplicaLog, committed: Option<Position>, backlog: Arc<Backlog>) -> LogStore {
        LogStore { log, committed, backlog, read_bytes: READ_BYTES_MAX, sleep: Arc::default() }
    }

    /// Lowers the size of the messages to followers.
    pub(super) fn reading_at_most(self, bytes: usize) -> LogStore {
        LogStore { read_bytes: self.read_bytes.min(bytes), ..self }
    }

    pub(super) fn log(&self) -> &ReplicaLog {
        &self.log
    }

    /// The first entries of the range; at least one unless the range is empty.
    async fn read_some(&self, range: Range<u64>) -> io::Result<Vec<Entry>> {
        let entries = read_up_to(&self.log, range, self.read_bytes).await?;
        entries.into_iter().map(|entry| convert::to_entry(entry).map_err(io::Error::other)).collect()
    }

    fn bounds(&self, range: &impl RangeBounds<u64>) -> Range<u64> {
        let start = match range.start_bound() {
            Bound::Included(start) => *start,
            Bound::Excluded(start) => start + 1,
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(end) => end + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => u64::MAX,
        };
        let state = self.log.state();
        let first = state.purged.map_or(0, |purged| purged.index + 1);
        let past = state.last.map_or(0, |last| last.index + 1);
        start.max(first)..end.min(past)
    }
}

/// A membership stays, because openraft answers its change with it.
fn without_command(mut entry: Entry) -> Entry {
    if matches!(entry.payload, EntryPayload::Normal(_)) {
        entry.payload = EntryPayload::Blank;
    }
    entry
}

/// The first entries of the range that the log contains.
pub(super) async fn read_some(log: &ReplicaLog, range: Range<u64>) -> io::Result<Vec<LogEntry>> {
    read_up_to(log, range, READ_BYTES_MAX).await
}

async fn read_up_to(log: &ReplicaLog, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
    if range.is_empty() {
        return Ok(Vec::new());
    }
    if log.is_cached(&range) {
        return log.read(range, bytes_max);
    }
    let log = log.clone();
    offload(move || log.read(range, bytes_max)).await
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let mut range = self.bounds(&range);
        let mut entries = Vec::new();
        while !range.is_empty() {
            let some = self.read_some(range.clone()).await?;
            let Some(last) = some.last() else { break };
            range.start = last.log_id.index() + 1;
            entries.extend(some);
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, io::Error> {
        self.read_some(start..end).await
    }

    async fn read_vote(&mut self) -> Result<Option<RaftVote>, io::Error> {
        Ok(self.log.state().vote.map(convert::to_raft_vote))
    }

    /// openraft calls this only for the entries to apply, and keeps all of them in memory, however many bytes they have. So
    /// it gets them without their commands, which `state_machine.rs` reads when it needs them.
    async fn entries_stream<RB>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let range = self.bounds(&range);
        let store = self.clone();
        stream::unfold((store, range), |(store, mut range)| async move {
            let some = match store.read_some(range.clone()).await {
                Ok(some) => some,
                Err(error) => return Some((vec![Err(error)], (store, 0..0))),
            };
            range.start = some.last()?.log_id.index() + 1;
            Some((some.into_iter().map(|entry| Ok(without_command(entry))).collect(), (store, range)))
        })
        .flat_map(stream::iter)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        let state = self.log.state();
        Ok(LogState {
            last_purged_log_id: state.purged.map(convert::to_log_id),
            last_log_id: state.last.map(convert::to_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &RaftVote) -> Result<(), io::Error> {
        if is_injected("vote-not-stored") {
            return Ok(());
        }
        let vote = convert::to_vote(vote);
        debug_assert!(
            self.log.state().vote.is_none_or(|stored| stored.term <= vote.term),
            "the term falls to {vote:?}"
        );
        self.log.save_vote(vote).await
    }

    /// The committed position is not stored. A value is given only when the creation of another replica has
    /// proven an entry of this log to be committed. openraft then applies that entry on opening, before a
    /// snapshot could skip it.
    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(self.committed.map(convert::to_log_id))
    }

    /// openraft calls it after it has sent a commit, and before it publishes its metrics.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        self.backlog.record_commit(committed.map_or(0, |committed| committed.index()));
        maybe_preempt().await;
        Ok(())
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().map(convert::to_log_entry).collect();
        self.log.append(entries, Box::new(move |result| callback.io_completed(result))).await?;
        self.sleep.wake();
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> Result<(), io::Error> {
        self.log.truncate_after(last.as_ref().map(convert::to_position)).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        self.log.purge(convert::to_position(&upto)).await
    }
}
