//! Sends a replica's state to another replica. Pure.
//!
//! The first chunk contains the row and the last one a checksum. The chunks between them contain records
//! without their slot. Intents and commit records come first, because they are read at once. The receiver stores each chunk in a new slot of its own (`runs.rs`), and then switches its row in
//! one small batch.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use quorate_base::codec::frame::{FRAME_BYTES, FrameError, FrameKind, FrameReader, FrameWriter};
use quorate_base::codec::layout::{Family, KeyParts};
use quorate_base::codec::{layout, value};
use quorate_base::types::shard::{Epoch, Size};

use crate::engine::{Batch, Engine, Pair};
use crate::machine::{
    Applied, MachineError, Received, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReceiver, SnapshotShare, SnapshotSink,
    SnapshotSource,
};
use crate::mvcc::version::Header;
use crate::mvcc::write::older_location;
use crate::shard::old_versions::stored_bytes;
use crate::shard::read::ShardReader;
use crate::shard::row::Row;
use crate::shard::runs::Runs;
use crate::shard::slots::{Fresh, Slots};
use crate::shard::walk::Walk;

const COUNT_FORMAT: u8 = 1;

/// The content of the last chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
struct Count {
    pairs: u64,
    bytes: u64,
    checksum: u32,
}

impl Count {
    fn add(&mut self, (engine_key, record): &Pair) {
        self.pairs += 1;
        self.bytes += (engine_key.len() + record.len()) as u64;
        self.checksum = crc32c::crc32c_append(self.checksum, engine_key);
        self.checksum = crc32c::crc32c_append(self.checksum, record);
    }
}

/// Sends a snapshot.
pub(crate) struct Source {
    reader: ShardReader,
    walk: Walk,
    writer: FrameWriter,
    ready: VecDeque<Pair>,
    count: Count,
    /// Sums [`counted_bytes`] for the chunks so far.
    share: SnapshotShare,
    stage: Stage,
}

enum Stage {
    Head,
    Pairs,
    Done,
}

impl Source {
    /// Begins at the replica's position. No entry may be applied during this call.
    pub(crate) fn new(reader: &ShardReader) -> Result<Source, MachineError> {
        let walk = Walk::for_snapshot(reader);
        let total_bytes = walk.row().size.bytes + reader.old_version_bytes();
        Ok(Source {
            reader: reader.clone(),
            writer: FrameWriter::default(),
            ready: walk.undecided()?.into(),
            walk,
            count: Count::default(),
            share: SnapshotShare { read_bytes: Arc::default(), total_bytes },
            stage: Stage::Head,
        })
    }

    fn pairs(&mut self) -> Result<Option<Bytes>, MachineError> {
        let mut payload = Vec::with_capacity(SNAPSHOT_CHUNK_BYTES_MAX);
        loop {
            let Some(pair) = self.ready.front() else {
                match self.walk.next_batch()? {
                    Some(pairs) => self.ready.extend(pairs),
                    None => break,
                }
                continue;
            };
            let more = 6 + pair.0.len() + pair.1.len();
            if payload.len() + more > SNAPSHOT_CHUNK_BYTES_MAX - FRAME_BYTES && !payload.is_empty() {
                break;
            }
            self.count.add(pair);
            self.share.read_bytes.fetch_add(counted_bytes(pair), Ordering::Relaxed);
            put_pair(&mut payload, pair);
            self.ready.pop_front();
        }
        let chunk = || self.writer.frame(FrameKind::Pairs, &payload);
        Ok((!payload.is_empty()).then(chunk))
    }
}

impl SnapshotSource for Source {
    fn applied(&self) -> Applied {
        self.walk.row().applied.clone()
    }

    fn share(&self) -> SnapshotShare {
        self.share.clone()
    }

    fn next(&mut self) -> Result<Option<Bytes>, MachineError> {
        // A quarantined replica may still be leader for a moment. It must not send its state.
        if self.reader.is_quarantined() {
            return Err(MachineError::Failed("the replica is quarantined".to_owned()));
        }
        match self.stage {
            Stage::Head => {
                self.stage = Stage::Pairs;
                let row = self.walk.row().encode();
                Ok(Some(self.writer.frame(FrameKind::Head, &row)))
            }
            Stage::Pairs => {
                if let Some(chunk) = self.pairs()? {
                    return Ok(Some(chunk));
                }
                self.stage = Stage::Done;
                let count = value::encode(COUNT_FORMAT, &self.count);
                Ok(Some(self.writer.frame(FrameKind::End, &count)))
            }
            Stage::Done => Ok(None),
        }
    }
}

/// Receives snapshots.
pub struct Receiver {
    pub engine: Arc<dyn Engine>,
    pub slots: Arc<Slots>,
    /// The shard's epoch in the local row.
    pub epoch: Arc<dyn Fn() -> Epoch + Send + Sync>,
}

impl SnapshotReceiver for Receiver {
    fn begin(&self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(Box::new(Sink {
            engine: self.engine.clone(),
            slots: Arc::clone(&self.slots),
            slot: self.slots.fresh()?,
            epoch: Arc::clone(&self.epoch),
            reader: FrameReader::default(),
            head: None,
            count: Count::default(),
            is_complete: false,
            last_version: None,
        }))
    }
}

/// Receives one snapshot.
struct Sink {
    engine: Arc<dyn Engine>,
    slots: Arc<Slots>,
    slot: Fresh,
    epoch: Arc<dyn Fn() -> Epoch + Send + Sync>,
    reader: FrameReader,
    /// The row, and the runs of the records after it.
    head: Option<(Bytes, Runs)>,
    count: Count,
    is_complete: bool,
    /// The key and the header of the last version received. The versions of a key arrive from the newest to the oldest.
    last_version: Option<(Vec<u8>, Header)>,
}

impl Sink {
    fn store(&mut self, payload: &Bytes) -> Result<(), MachineError> {
        let mut batch = Batch::default();
        let mut records = Vec::new();
        let mut rest = &payload[..];
        while !rest.is_empty() {
            let (pair, after) = take_pair(rest)?;
            rest = after;
            // Rejects keys that this version does not support.
            let KeyParts { family, key, .. } = KeyParts::without_slot(&pair.0)?;
            // The list of expiring keys is not sent: it has no history, so it cannot be read as of one position.
            if family == Family::Newest && Header::of(&pair.1)?.ttl.is_some() {
                batch.put(layout::expiring(self.slot.slot(), &key), Vec::new());
            }
            self.count.add(&pair);
            records.push((family, (self.locate(family, key, &pair)?, pair.1)));
        }

        let (_, runs) = self.head.as_mut().ok_or_else(|| wrong("its chunks are out of order"))?;
        records.into_iter().try_for_each(|(family, pair)| runs.add(family, pair, &mut batch))?;
        if !batch.changes.is_empty() {
            self.engine.write(batch)?;
        }
        runs.write_due()
    }

    /// The engine key of the next record. A snapshot has all older versions in one family, but ended ones cost the engine
    /// far less in their own.
    fn locate(
        &mut self,
        family: Family,
        key: Vec<u8>,
        (sent_key, record): &Pair,
    ) -> Result<Vec<u8>, MachineError> {
        let slot = self.slot.slot();
        if !matches!(family, Family::Newest | Family::History) {
            return Ok(layout::in_other_slot(slot, sent_key));
        }

        let header = Header::of(record)?;
        let location = match &self.last_version {
            Some((last_key, newer)) if family == Family::History && *last_key == key => {
                let put_at = if newer.is_tombstone() { None } else { Some(newer.author.timestamp) };
                older_location(slot, &key, header, record.len(), put_at)
            }
            Some(_) | None => layout::in_other_slot(slot, sent_key),
        };
        self.last_version = Some((key, header));
        Ok(location)
    }
}

impl SnapshotSink for Sink {
    fn chunk(&mut self, chunk: Bytes) -> Result<(), MachineError> {
        if self.is_complete {
            return Err(wrong("there is a chunk after the last one"));
        }
        let (kind, payload) = self.reader.open(chunk)?;
        match (kind, &self.head) {
            (FrameKind::Head, None) => {
                let row = Row::decode(&payload)?;
                // The shard has merged since. A replica created after the merge cannot apply the absorb that
                // follows such a snapshot. The sender will retry with a later one.
                let is_older = row.descriptor.epoch.is_before((self.epoch)());
                if is_older {
                    return Err(wrong("it is older than this replica's descriptor"));
                }
                let runs =
                    Runs::new(self.engine.clone(), self.slots.clone(), self.slot.slot(), row.last_timestamp);
                self.head = Some((payload, runs));
                Ok(())
            }
            (FrameKind::Pairs, Some(_)) => self.store(&payload),
            (FrameKind::End, Some(_)) => {
                let sent: Count = value::decode("the count of a snapshot", COUNT_FORMAT, &payload)?;
                if sent != self.count {
                    let arrived = self.count;
                    return Err(wrong(&format!("expected {sent:?}, received {arrived:?}")));
                }
                self.is_complete = true;
                Ok(())
            }
            (FrameKind::Head, Some(_)) | (FrameKind::Pairs | FrameKind::End, None) => {
                Err(wrong("its chunks are out of order"))
            }
        }
    }

    fn finish(mut self: Box<Self>) -> Result<Received, MachineError> {
        let Some((state, mut runs)) = self.head.take().filter(|_| self.is_complete) else {
            return Err(wrong("its last chunk is missing"));
        };
        runs.write_all()?;
        Ok(Received { slot: Some(self.slot.slot().0), state, hold: Some(Box::new(self.slot)) })
    }
}

impl From<FrameError> for MachineError {
    fn from(error: FrameError) -> MachineError {
        MachineError::Failed(error.to_string())
    }
}

fn wrong(reason: &str) -> MachineError {
    MachineError::Failed(format!("a received snapshot is invalid: {reason}"))
}

/// About what a record adds to the size of the shard, or to the estimate of its old versions.
fn counted_bytes((sent_key, record): &Pair) -> u64 {
    /// The family, and the end of the key.
    const BESIDE_KEY: usize = 3;
    /// An older version also has its timestamp there.
    const BESIDE_OLD_KEY: usize = BESIDE_KEY + 8;

    let size = |beside_key: usize| {
        let header = Header::of(record).ok().filter(|header| !header.is_tombstone())?;
        let key_bytes = sent_key.len().saturating_sub(beside_key) as u64;
        Some(Size { keys: 1, bytes: key_bytes + header.value_bytes(record).ok()? })
    };

    let is_in = |family: Family| sent_key.first() == Some(&(family as u8));
    if is_in(Family::Newest) {
        size(BESIDE_KEY).map_or(0, |size| size.bytes)
    } else if is_in(Family::History) {
        size(BESIDE_OLD_KEY).map_or(0, stored_bytes)
    } else {
        0
    }
}

fn put_pair(out: &mut Vec<u8>, (engine_key, record): &Pair) {
    out.extend_from_slice(&(engine_key.len() as u16).to_be_bytes());
    out.extend_from_slice(&(record.len() as u32).to_be_bytes());
    out.extend_from_slice(engine_key);
    out.extend_from_slice(record);
}

fn take_pair(bytes: &[u8]) -> Result<(Pair, &[u8]), MachineError> {
    let short = || wrong("a record is truncated");
    let (key_bytes, rest) = bytes.split_first_chunk::<2>().ok_or_else(short)?;
    let (record_bytes, rest) = rest.split_first_chunk::<4>().ok_or_else(short)?;
    let key_bytes = u16::from_be_bytes(*key_bytes) as usize;
    let record_bytes = u32::from_be_bytes(*record_bytes) as usize;
    let (engine_key, rest) = rest.split_at_checked(key_bytes).ok_or_else(short)?;
    let (record, rest) = rest.split_at_checked(record_bytes).ok_or_else(short)?;
    Ok(((engine_key.to_vec(), record.to_vec()), rest))
}
