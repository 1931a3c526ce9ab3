//! The writer of the log: collects the queued writes of all groups, writes and syncs them together, and
//! completes them in order.
//!
//! Each iteration writes one *batch*. A batch stays in one segment and begins with a write start. A record
//! that does not fit waits for the next segment. Between batches the whole log is synced, so the header of a
//! new segment can name the end of the previous one.

mod batch;
mod copying;

use std::collections::VecDeque;
use std::mem;
use std::sync::Arc;

use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinHandle};
use tokio::time::{Instant, sleep};

use quorate_base::env::rng;
use quorate_base::env::sync::Locked;
use quorate_base::env::tasks::{offload, spawn};
use quorate_base::env::turn::block_until;
use quorate_base::injected::is_injected;
use quorate_base::telemetry::metrics;
use quorate_base::telemetry::metrics::Queue;

use crate::wal::index::Live;
use crate::wal::record::{Record, WRITE_START_BYTES, entry_bytes};
use crate::wal::replica::Replica;
use crate::wal::segment::{END_BYTES, HEADER_BYTES, Header, Spares, segment_path};
use crate::wal::writer::batch::{ActiveSegment, WriteBatch, add_entries};
use crate::wal::writer::copying::CopyProgress;
use crate::wal::{
    Completion, LONG_LOG_SEGMENTS, Queued, SLACK_SEGMENTS, Shared, Wal, WalError, Work, closed_error, failed,
};

/// Purges normally wait to share the sync of another write. More than this many get a sync of their own.
const DELAYED_PURGES_MAX: usize = 256;

/// Writes the log. There is exactly one for each log. It does nothing until it is started.
pub struct Writer {
    shared: Arc<Shared>,
    arrivals: mpsc::Receiver<Queued>,
    spares: Spares,
    live: Live,
    segment: ActiveSegment,
    /// The buffer of the last batch.
    buffer: Vec<u8>,
    waiting: VecDeque<Queued>,
    /// Number of entries of the first waiting append that have been written.
    entries_written: usize,
    copying: Option<CopyProgress>,
    /// Bytes that can be copied forward. Every write adds to them. This limits the work if copying releases
    /// nothing.
    copy_credit: u64,
    releases: Vec<Release>,
    /// Completed appends whose entries are in the cache, oldest first, with their payload bytes.
    cached: VecDeque<(Arc<Replica>, u64, usize)>,
    cached_bytes: usize,
    ended: bool,
}

/// A pending request to release the oldest segment.
struct Release {
    /// The oldest segment at the time of the request.
    segment: u64,
    completion: Completion,
}

impl Writer {
    pub(super) fn new(
        shared: Arc<Shared>,
        arrivals: mpsc::Receiver<Queued>,
        spares: Spares,
        live: Live,
    ) -> Writer {
        let (sequence, file) = shared.last_segment().expect("an open log has a segment");
        let copy_credit = 2 * SLACK_SEGMENTS * shared.options.segment_bytes;

        Writer {
            shared,
            arrivals,
            spares,
            live,
            segment: ActiveSegment { sequence, file, end: HEADER_BYTES },
            buffer: Vec::new(),
            waiting: VecDeque::new(),
            entries_written: 0,
            copying: None,
            copy_credit,
            releases: Vec::new(),
            cached: VecDeque::new(),
            cached_bytes: 0,
            ended: false,
        }
    }

    /// Starts the writer on a thread of its own, or as a task in a simulation. It ends when the handle stops
    /// it, when the log fails, or when the last handle of the log is dropped.
    pub fn spawn(mut self, wal: &Wal) -> Result<WriterHandle, WalError> {
        let wal = wal.clone();
        if rng::is_seeded() {
            let runner = Runner::Task(spawn(self.run()));
            return Ok(WriterHandle { wal, runner });
        }

        let spawned = self.spares.make_ahead().and_then(|()| {
            let name = "wal-writer".to_string();
            let work = move || self.run_blocking();
            std::thread::Builder::new().name(name).spawn(work)
        });
        let thread = spawned.map_err(|error| WalError::Failed(error.to_string()))?;
        Ok(WriterHandle { wal, runner: Runner::Thread(thread) })
    }

    /// Runs the writer as a task, for simulations: it writes on the calling thread when the simulated disk is
    /// ready. Ends like [`Writer::spawn`].
    pub async fn run(mut self) -> Result<(), WalError> {
        while !self.ended {
            if !self.has_work() {
                match self.arrivals.recv().await {
                    Some(arrived) => self.enqueue(arrived),
                    None => return self.finish(),
                }
            }

            let busy = self.spares.disk_busy();
            if !busy.is_zero() {
                // The wait is part of the sync, as on a real disk.
                self.shared.syncs.locked().began = Some(Instant::now());
                sleep(busy).await;
            }

            self.write_batch()?;
            self.shared.syncs.locked().began = None;
        }
        Ok(())
    }

    fn run_blocking(mut self) -> Result<(), WalError> {
        while !self.ended {
            if !self.has_work() {
                // The appends of many groups then share the first sync.
                match block_until(|context| self.arrivals.poll_recv(context)) {
                    Some(arrived) => self.enqueue(arrived),
                    None => return self.finish(),
                }
            }
            self.write_batch()?;
        }
        Ok(())
    }

    /// Writes one batch without waiting for writes. False if there was nothing to do. After an error the log
    /// has ended, and all waiting writes have failed.
    pub fn write_batch(&mut self) -> Result<bool, WalError> {
        if self.ended {
            return Ok(false);
        }

        let result = self.try_write_batch();
        if let Err(error) = &result {
            tracing::error!(%error, "write-ahead log failed");
            self.end(&error.to_string());
        }
        result
    }

    fn try_write_batch(&mut self) -> Result<bool, WalError> {
        metrics::queue_depth(Queue::LogAppends, self.arrivals.len());
        while let Ok(arrived) = self.arrivals.try_recv() {
            self.enqueue(arrived);
        }

        self.maybe_start_copying();
        if !self.has_work() {
            return Ok(false);
        }

        let mut batch = self.fill_batch()?;
        if batch.is_full && batch.records.is_empty() && batch.completed_writes == 0 {
            self.next_segment()?;
            batch = self.fill_batch()?;
        }
        assert!(
            !(batch.is_full && batch.records.is_empty()) || batch.completed_writes > 0,
            "a record is longer than a segment"
        );

        self.write_and_sync(&mut batch)?;
        self.complete_batch(batch)?;
        Ok(true)
    }

    fn enqueue(&mut self, mut queued: Queued) {
        if can_be_delayed(&queued) {
            // A purge can wait for a long time, and must not keep other writes out of the queue.
            queued.permit = None;
        }
        self.waiting.push_back(queued);
    }

    /// Whether a batch is due: for a write that cannot be delayed, for copying, or for a release.
    fn has_work(&self) -> bool {
        let urgent = self.waiting.len() > DELAYED_PURGES_MAX || !self.waiting.iter().all(can_be_delayed);
        urgent || self.copying.is_some() || !self.releases.is_empty()
    }

    fn new_batch(&mut self) -> WriteBatch {
        WriteBatch::new(&self.segment, self.shared.options.segment_bytes, mem::take(&mut self.buffer))
    }

    fn fill_batch(&mut self) -> Result<WriteBatch, WalError> {
        let mut batch = self.new_batch();
        // Copies come first. The waiting writes are not in the index yet, so their records must follow the
        // copies.
        self.add_copies(&mut batch)?;
        self.add_waiting(&mut batch);
        Ok(batch)
    }

    /// Adds waiting writes in order, until the batch is long enough or one does not fit.
    fn add_waiting(&mut self, batch: &mut WriteBatch) {
        for queued in &self.waiting {
            if batch.is_long_enough() {
                return;
            }

            let fits = match (&queued.work, &queued.replica) {
                (Work::Append(entries), Some(replica)) => {
                    add_entries(batch, replica, entries, &mut self.entries_written)
                }
                (Work::Record(record), Some(replica)) => batch.push(replica, record.clone()),
                (Work::Append(_) | Work::Record(_), None) => {
                    unreachable!("only a replica has records")
                }
                (Work::Fence | Work::Release, _) => true,
                (Work::Stop, _) => {
                    batch.completed_writes += 1;
                    return;
                }
            };
            if !fits {
                return;
            }

            self.entries_written = 0;
            batch.completed_writes += 1;
        }
    }

    fn write_and_sync(&mut self, batch: &mut WriteBatch) -> Result<(), WalError> {
        if batch.bytes.is_empty() {
            return Ok(());
        }

        let record_bytes = batch.bytes.len();
        batch.bytes.extend_from_slice(&[0; END_BYTES]);
        assert!(batch.start >= self.segment.end, "a batch would overwrite synced records");
        assert!(
            batch.start + record_bytes as u64 <= self.shared.options.segment_bytes,
            "a batch would pass the end of its segment"
        );

        self.shared.syncs.locked().began.get_or_insert_with(Instant::now);
        let file = &self.segment.file;
        let path = || segment_path(&self.shared.dir, self.segment.sequence);
        let written = file.write_at(&batch.bytes, batch.start);
        written.map_err(|error| WalError::io("write", &path(), error))?;
        if !is_injected("log-not-synced") {
            file.sync_data().map_err(|error| WalError::io("sync", &path(), error))?;
        }

        // The end marker does not count as written: the next batch overwrites it.
        batch.bytes.truncate(record_bytes);
        self.segment.end = batch.start + record_bytes as u64;

        let mut syncs = self.shared.syncs.locked();
        syncs.count += 1;
        let began = syncs.began.take();
        syncs.last = began.map_or(syncs.last, |began| began.elapsed());
        syncs.ended = Some(Instant::now());
        metrics::log_synced(syncs.last, batch.records.len(), record_bytes);
        Ok(())
    }

    /// After the sync: updates the index and completes the writes.
    fn complete_batch(&mut self, batch: WriteBatch) -> Result<(), WalError> {
        for (replica, record, location) in &batch.records {
            replica.take(|index| index.apply(record, *location, &mut self.live));
        }

        // New writes earn credit for copying, and copies spend it.
        let written = (batch.bytes.len() - batch.copied_bytes) as u64;
        let credit_max = 4 * SLACK_SEGMENTS * self.shared.options.segment_bytes;
        self.copy_credit = (self.copy_credit + 3 * written).min(credit_max);
        self.copy_credit = self.copy_credit.saturating_sub(batch.copied_bytes as u64);

        let completed: Vec<Queued> = self.waiting.drain(..batch.completed_writes).collect();
        self.buffer = batch.into_buffer();
        for queued in completed {
            self.complete(queued)?;
        }

        self.evict();
        self.maybe_stop_copying();
        self.maybe_release()?;
        // No further write may follow the purge of a long log.
        self.maybe_start_copying();
        Ok(())
    }

    fn complete(&mut self, queued: Queued) -> Result<(), WalError> {
        let Queued { replica, number, work, completion, permit } = queued;
        // Further writes can be queued now.
        drop(permit);

        if let (Work::Append(entries), Some(replica)) = (&work, &replica) {
            let bytes = entries.iter().map(entry_bytes).sum();
            self.cached.push_back((replica.clone(), number, bytes));
            self.cached_bytes += bytes;
        }
        if let Some(replica) = replica {
            replica.complete(number);
        }

        match work {
            Work::Append(_) | Work::Record(_) | Work::Fence => completion.complete(Ok(())),
            Work::Release => {
                let segment = self.shared.first_segment();
                self.releases.push(Release { segment, completion });
            }
            Work::Stop => {
                self.close()?;
                completion.complete(Ok(()));
            }
        }
        Ok(())
    }

    /// Evicts the oldest appends until the cache is within its limit.
    fn evict(&mut self) {
        while self.cached_bytes > self.shared.options.cache_bytes {
            let Some((replica, number, bytes)) = self.cached.pop_front() else {
                return;
            };
            self.cached_bytes -= bytes;
            replica.evict(number);
        }
    }

    /// Begins the next segment and releases the segments that its header declares obsolete.
    fn next_segment(&mut self) -> Result<(), WalError> {
        let sequence = self.segment.sequence + 1;
        let oldest = self.live.oldest().unwrap_or(sequence);
        let header = Header { sequence, oldest, previous_end: self.segment.end };
        let file = self.spares.start_segment(&header)?;

        self.shared.segments_mut().insert(sequence, file.clone());
        self.segment = ActiveSegment { sequence, file, end: HEADER_BYTES };

        // Only now, because the previous header still requires these segments.
        for obsolete in self.shared.take_segments_below(oldest) {
            self.spares.recycle(obsolete)?;
        }
        Ok(())
    }

    fn maybe_release(&mut self) -> Result<(), WalError> {
        // Only the header of a new segment can declare a segment obsolete.
        let oldest = self.live.oldest().unwrap_or(self.segment.sequence);
        let is_due = |release: &Release| release.segment < oldest;
        // Without a spare file, the new segment might not fit on the disk.
        let frees_much = oldest >= self.shared.first_segment() + LONG_LOG_SEGMENTS
            && !self.shared.spares.is_zero()
            && !self.ended;
        if frees_much || self.releases.iter().any(is_due) {
            self.next_segment()?;
        }

        // A request is done when its segment is gone, or is the active one and cannot be released.
        let first = self.shared.first_segment();
        let last = self.segment.sequence;
        let is_done = |release: &mut Release| release.segment < first || release.segment >= last;
        let done: Vec<Release> = self.releases.extract_if(.., is_done).collect();
        for release in done {
            release.completion.complete(Ok(()));
        }
        Ok(())
    }

    /// Writes everything that is waiting, and a final write start.
    fn finish(mut self) -> Result<(), WalError> {
        let finished = self.try_finish();
        let reason = finished.as_ref().err().map(ToString::to_string);
        self.end(reason.as_deref().unwrap_or("closed"));
        finished
    }

    fn try_finish(&mut self) -> Result<(), WalError> {
        // Delayed purges may be waiting.
        while !self.waiting.is_empty() {
            let mut batch = self.fill_batch()?;
            if batch.is_full && batch.records.is_empty() {
                self.next_segment()?;
                batch = self.fill_batch()?;
            }
            self.write_and_sync(&mut batch)?;
            self.complete_batch(batch)?;
        }

        self.close()
    }

    /// Writes a final write start. It proves to the next start that the last batch was synced.
    fn close(&mut self) -> Result<(), WalError> {
        if self.ended {
            return Ok(());
        }

        let mut batch = self.new_batch();
        if batch.limit >= WRITE_START_BYTES {
            batch.begin_write();
            self.write_and_sync(&mut batch)?;
        }

        self.end("closed");
        Ok(())
    }

    /// Rejects further writes, fails all waiting ones, and then reports the end of the log.
    fn end(&mut self, reason: &str) {
        if mem::replace(&mut self.ended, true) {
            return;
        }

        // Close the queue before draining it, so that it does not fill again.
        self.arrivals.close();
        self.shared.payload_permits.close();
        metrics::queue_depth(Queue::LogAppends, self.arrivals.len());
        while let Ok(arrived) = self.arrivals.try_recv() {
            self.enqueue(arrived);
        }

        for release in self.releases.drain(..) {
            release.completion.complete(Err(closed_error(reason)));
        }
        for queued in self.waiting.drain(..) {
            queued.completion.complete(Err(closed_error(reason)));
        }

        self.shared.end.send_replace(Some(reason.into()));
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.end("the writer has stopped");
    }
}

/// Whether the write needs no sync of its own.
fn can_be_delayed(queued: &Queued) -> bool {
    matches!(queued.work, Work::Record(Record::Purge(_)))
}

/// A running writer.
pub struct WriterHandle {
    wal: Wal,
    runner: Runner,
}

enum Runner {
    Thread(std::thread::JoinHandle<Result<(), WalError>>),
    Task(JoinHandle<Result<(), WalError>>),
}

impl WriterHandle {
    /// Writes everything that is queued, and stops the writer. Later writes are rejected. Fails if the log
    /// has failed. A panic of the writer is propagated.
    pub async fn stop(self) -> Result<(), WalError> {
        let stopped = self.request_stop().await;
        let ended = match self.runner {
            Runner::Thread(thread) => offload(move || thread.join()).await,
            Runner::Task(task) => task.await.map_err(JoinError::into_panic),
        };

        match ended {
            Ok(ended) => ended.and(stopped),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }

    async fn request_stop(&self) -> Result<(), WalError> {
        let permit = self.wal.queue.reserve(0).await.map_err(failed)?;
        let (completion, done) = Completion::awaited();
        permit.send(None, 0, Work::Stop, completion);
        done.await.map_err(failed)
    }
}
