//! The state machine of placement's group. Pure.
//!
//! The state is small. Each change writes it completely, in chunks of limited size, in the same batch as the
//! row that holds the applied position.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, RwLock};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use quorate_base::codec::frame::{FRAME_BYTES, FrameKind, FrameReader, FrameWriter};
use quorate_base::codec::{layout, value};
use quorate_base::types::access::StoredAccess;
use quorate_base::types::log::{LogEntry, Payload};
use quorate_base::types::placement::PlacementCommand;
use quorate_base::types::shard::{HashAtPosition, RollingHash};
use quorate_base::types::{Position, ReplicaId, ShardId};
use quorate_storage::engine::{Batch, Engine};
use quorate_storage::machine::{
    Applied, MachineError, Prerequisite, Received, SNAPSHOT_CHUNK_BYTES_MAX, SnapshotReceiver, SnapshotSink,
    SnapshotSource, StateMachine,
};
use quorate_storage::shard::{Quarantined, quarantine};

use crate::placement::state::PlacementState;

const ROW_FORMAT: u8 = 1;
const STATE_FORMAT: u8 = 4;
/// As format 4 without the users and roles, which follow the other fields.
const STATE_FORMAT_BEFORE_ACCESS: u8 = 3;
/// As format 3 without the keyspaces, which are its last field.
const STATE_FORMAT_BEFORE_KEYSPACES: u8 = 2;
/// An empty list of keyspaces in the encoding.
const NO_KEYSPACES: [u8; 1] = [0];

/// Bytes of the state in one stored value.
const CHUNK_BYTES: usize = 4 * 1024;

#[derive(Serialize, Deserialize)]
struct Row {
    position: Option<Position>,
    membership_position: Option<Position>,
    membership: Bytes,
    chunk_count: u32,
}

/// The state at one position.
#[derive(Debug, Clone, Default)]
struct Current {
    applied: Applied,
    state: Arc<PlacementState>,
    /// Number of stored chunks.
    chunk_count: u32,
}

/// Writes the initial state of a replica; false when the replica already has a state. The caller flushes the
/// engine.
pub fn seed(
    engine: &dyn Engine,
    replica: ReplicaId,
    state: PlacementState,
    applied: Applied,
) -> Result<bool, MachineError> {
    if engine.get(&layout::placement_row(replica))?.is_some() {
        return Ok(false);
    }
    let mut current = Current { applied, state: Arc::new(state), chunk_count: 0 };
    engine.write(current.batch(replica))?;
    Ok(true)
}

/// Writes an empty state for a replica unless it has one. The caller flushes the engine.
pub fn empty(engine: &dyn Engine, replica: ReplicaId) -> Result<(), MachineError> {
    let nothing = PlacementState::default();
    seed(engine, replica, nothing, Applied::default()).map(drop)
}

/// Deletes a replica's data from the engine; may be repeated. The caller must have stopped the replica's
/// state machine, which would write the row again, and flushes the engine. As for shards, a mark stays in the
/// engine until the log has recorded the removal.
pub fn destroy(engine: &dyn Engine, replica: ReplicaId) -> Result<(), MachineError> {
    match Current::read(engine, replica)? {
        Some(current) => Ok(engine.write(removal(replica, &current))?),
        None => Ok(()),
    }
}

/// Destroys a replica as [`destroy`] does, and writes the state of a new one in the same batch.
pub fn replace(
    engine: &dyn Engine,
    old: ReplicaId,
    new: ReplicaId,
    state: PlacementState,
    applied: Applied,
) -> Result<(), MachineError> {
    let mut batch = Current { applied, state: Arc::new(state), chunk_count: 0 }.batch(new);
    batch.changes.extend(removal(old, &Current::read(engine, old)?.unwrap_or_default()).changes);
    Ok(engine.write(batch)?)
}

fn removal(replica: ReplicaId, current: &Current) -> Batch {
    let mut batch = Batch::default();
    batch.delete(layout::placement_row(replica));
    for chunk in 0..current.chunk_count {
        batch.delete(layout::placement_state(replica, chunk));
    }
    batch.put(layout::destroyed_replica(replica), Vec::new());
    batch
}

/// The replicas of placement in the engine: one or none.
pub fn replicas(engine: &dyn Engine) -> Result<Vec<ReplicaId>, MachineError> {
    let (start, end) = layout::placement_rows();
    let rows = engine.scan(&start, &end, false);
    rows.map(|pair| Ok(layout::row_replica(&pair?.0)?)).collect()
}

impl Current {
    fn read(engine: &dyn Engine, replica: ReplicaId) -> Result<Option<Current>, MachineError> {
        let Some(row) = engine.get(&layout::placement_row(replica))? else {
            return Ok(None);
        };
        let row: Row = value::decode("the row of placement", ROW_FORMAT, &row)?;
        let mut encoded = Vec::new();
        for number in 0..row.chunk_count {
            let chunk = engine.get(&layout::placement_state(replica, number))?;
            encoded.extend(chunk.ok_or_else(|| {
                MachineError::Failed(format!("chunk {number} of placement's state is missing"))
            })?);
        }
        Ok(Some(Current {
            applied: Applied {
                position: row.position,
                membership_position: row.membership_position,
                membership: row.membership,
            },
            state: Arc::new(decode_state(&encoded)?),
            chunk_count: row.chunk_count,
        }))
    }

    /// Writes the whole state in one batch.
    fn batch(&mut self, replica: ReplicaId) -> Batch {
        let encoded = encode_state(&self.state);
        let mut batch = Batch::default();
        let mut chunk_count = 0;
        for chunk in encoded.chunks(CHUNK_BYTES) {
            batch.put(layout::placement_state(replica, chunk_count), chunk.to_vec());
            chunk_count += 1;
        }
        for surplus in chunk_count..self.chunk_count {
            batch.delete(layout::placement_state(replica, surplus));
        }
        self.chunk_count = chunk_count;
        let row = Row {
            position: self.applied.position,
            membership_position: self.applied.membership_position,
            membership: self.applied.membership.clone(),
            chunk_count,
        };
        batch.put(layout::placement_row(replica), value::encode(ROW_FORMAT, &row));
        batch
    }

    fn entry(&mut self, entry: &LogEntry) -> Result<Bytes, MachineError> {
        let last = self.applied.position.replace(entry.position);
        if let Some(last) = last
            && entry.position.index != last.index + 1
        {
            return Err(MachineError::Failed(format!(
                "entry {} does not follow the applied entry {last}",
                entry.position
            )));
        }
        match &entry.payload {
            Payload::Blank => Ok(Bytes::new()),
            Payload::Membership(membership) => {
                self.applied.membership = membership.clone();
                self.applied.membership_position = Some(entry.position);
                Ok(Bytes::new())
            }
            Payload::Command(bytes) => {
                let command = PlacementCommand::decode(bytes)?;
                Ok(Arc::make_mut(&mut self.state).apply(command).encode())
            }
        }
    }
}

pub fn encode_state(state: &PlacementState) -> Vec<u8> {
    value::encode(STATE_FORMAT, &(state, state.access()))
}

pub fn decode_state(bytes: &[u8]) -> Result<PlacementState, MachineError> {
    const WHAT: &str = "placement's state";
    match bytes {
        [STATE_FORMAT_BEFORE_KEYSPACES, fields @ ..] => {
            Ok(value::decode_fields(WHAT, &[fields, &NO_KEYSPACES].concat())?)
        }
        [STATE_FORMAT_BEFORE_ACCESS, fields @ ..] => Ok(value::decode_fields(WHAT, fields)?),
        _ => {
            let (state, access): (PlacementState, StoredAccess) = value::decode(WHAT, STATE_FORMAT, bytes)?;
            Ok(state.with_access(access))
        }
    }
}

/// Whether another replica has computed its [`PlacementReader::hash`] in the format of this release.
pub fn is_comparable(hash: &HashAtPosition) -> bool {
    hash.rolling_hash.0 >> 32 == u64::from(STATE_FORMAT)
}

/// One replica of placement's state.
pub struct PlacementMachine {
    engine: Arc<dyn Engine>,
    replica: ReplicaId,
    reader: PlacementReader,
}

/// Reads placement's state while the state machine continues to apply entries.
#[derive(Clone)]
pub struct PlacementReader {
    current: Arc<RwLock<Current>>,
    is_quarantined: Arc<AtomicBool>,
}

impl PlacementReader {
    /// The state after the last applied entries.
    pub fn state(&self) -> Arc<PlacementState> {
        self.get().state
    }

    /// The applied position.
    pub fn applied(&self) -> Applied {
        self.get().applied
    }

    /// Whether the state differs from that of the other replicas. The replica must not lead, and is rebuilt.
    pub fn is_quarantined(&self) -> bool {
        self.is_quarantined.load(Ordering::SeqCst)
    }

    /// A hash of the state, unless the replica is empty. It costs as much as applying an entry.
    pub fn hash(&self) -> Option<HashAtPosition> {
        let Current { applied, state, .. } = self.get();
        let hash = (u64::from(STATE_FORMAT) << 32) | u64::from(crc32c::crc32c(&encode_state(&state)));
        Some(HashAtPosition { position: applied.position?, rolling_hash: RollingHash(hash) })
    }

    fn get(&self) -> Current {
        self.current.read().expect("no holder of the lock panics").clone()
    }
}

impl PlacementMachine {
    /// Opens the replica from its row in the engine; `None` when there is no row.
    pub fn open(
        engine: Arc<dyn Engine>,
        replica: ReplicaId,
    ) -> Result<Option<PlacementMachine>, MachineError> {
        let Some(current) = Current::read(&*engine, replica)? else {
            return Ok(None);
        };
        let is_quarantined = Arc::new(AtomicBool::new(quarantine::is_marked(&*engine, replica)?));
        let reader = PlacementReader { current: Arc::new(RwLock::new(current)), is_quarantined };
        Ok(Some(PlacementMachine { engine, replica, reader }))
    }

    /// A handle for readers. It stays valid while entries are applied.
    pub fn reader(&self) -> PlacementReader {
        self.reader.clone()
    }

    fn write(&mut self, mut next: Current) -> Result<(), MachineError> {
        self.engine.write(next.batch(self.replica))?;
        *self.reader.current.write().expect("no holder of the lock panics") = next;
        Ok(())
    }
}

impl StateMachine for PlacementMachine {
    fn applied(&self) -> Applied {
        self.reader().applied()
    }

    fn apply(&mut self, entries: &[LogEntry]) -> Result<Vec<Bytes>, MachineError> {
        let mut next = self.reader().get();
        let answers = entries.iter().map(|entry| next.entry(entry)).collect::<Result<_, _>>()?;
        if !entries.is_empty() {
            self.write(next)?;
        }
        Ok(answers)
    }

    /// Placement's entries never need other replicas.
    fn take_prerequisite(&mut self) -> Option<Prerequisite> {
        None
    }

    /// Placement's group is never split.
    fn take_created(&mut self) -> Vec<ReplicaId> {
        Vec::new()
    }

    /// Placement's group is never merged.
    fn take_removed(&mut self) -> Vec<ReplicaId> {
        Vec::new()
    }

    fn replicas_replaced_by(&self, _received: &Received) -> Result<Vec<ReplicaId>, MachineError> {
        Ok(Vec::new())
    }

    fn snapshot(&self) -> Result<Box<dyn SnapshotSource>, MachineError> {
        let current = self.reader().get();
        let encoded = encode_state(&current.state);
        let mut writer = FrameWriter::default();
        let payloads = encoded.chunks(SNAPSHOT_CHUNK_BYTES_MAX - FRAME_BYTES);
        let mut chunks: VecDeque<Bytes> =
            payloads.map(|payload| writer.frame(FrameKind::Pairs, payload)).collect();
        // The receiver refuses a snapshot without an end.
        if !self.reader.is_quarantined() {
            chunks.push_back(writer.frame(FrameKind::End, &[]));
        }
        Ok(Box::new(Source { applied: current.applied, chunks }))
    }

    fn collect(&mut self) -> Result<bool, MachineError> {
        Ok(false)
    }

    fn quarantine_diverged(&mut self) -> Result<(), MachineError> {
        self.reader.is_quarantined.store(true, Ordering::SeqCst);
        quarantine::mark(&*self.engine, Quarantined { replica: self.replica, shard: ShardId::PLACEMENT })
    }

    fn receiver(&self) -> Box<dyn SnapshotReceiver> {
        Box::new(Receiver)
    }

    fn install(&mut self, applied: Applied, received: Received) -> Result<(), MachineError> {
        let before = self.reader().get();
        if applied.position < before.applied.position {
            let position = |applied: &Applied| applied.position.unwrap_or_default();
            return Err(MachineError::Failed(format!(
                "snapshot at {} is older than the applied position {}; not installed",
                position(&applied),
                position(&before.applied)
            )));
        }
        self.write(Current {
            applied,
            state: Arc::new(decode_state(&received.state)?),
            chunk_count: before.chunk_count,
        })
    }
}

struct Source {
    applied: Applied,
    chunks: VecDeque<Bytes>,
}

impl SnapshotSource for Source {
    fn applied(&self) -> Applied {
        self.applied.clone()
    }

    fn next(&mut self) -> Result<Option<Bytes>, MachineError> {
        Ok(self.chunks.pop_front())
    }
}

/// A sink for an incoming snapshot.
pub fn empty_sink() -> Box<dyn SnapshotSink> {
    Box::new(Sink::default())
}

struct Receiver;

impl SnapshotReceiver for Receiver {
    fn begin(&self) -> Result<Box<dyn SnapshotSink>, MachineError> {
        Ok(empty_sink())
    }
}

#[derive(Default)]
struct Sink {
    reader: FrameReader,
    state: Vec<u8>,
    is_complete: bool,
}

impl SnapshotSink for Sink {
    fn chunk(&mut self, chunk: Bytes) -> Result<(), MachineError> {
        let opened = self.reader.open(chunk);
        let (kind, payload) = opened.map_err(|error| MachineError::Failed(error.to_string()))?;
        match kind {
            FrameKind::Pairs if !self.is_complete => self.state.extend_from_slice(&payload),
            FrameKind::End if !self.is_complete => self.is_complete = true,
            FrameKind::Head | FrameKind::Pairs | FrameKind::End => {
                return Err(MachineError::Failed(
                    "the chunks of placement's snapshot are out of order".to_owned(),
                ));
            }
        }
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<Received, MachineError> {
        if !self.is_complete {
            return Err(MachineError::Failed("the last chunk of placement's snapshot is missing".to_owned()));
        }
        decode_state(&self.state)?;
        Ok(Received { slot: None, state: self.state.into(), hold: None })
    }
}

#[cfg(test)]
mod tests {
    use quorate_base::types::node::Member;
    use quorate_base::types::placement::PlacementAnswer;
    use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
    use quorate_base::types::{Incarnation, KeyRange, NodeId, ShardId};
    use quorate_storage::engine::MemoryEngine;

    use super::*;
    use quorate_base::types::Timestamp;
    use quorate_base::types::keyspace::{Buckets, Keyspace, Layout};
    use quorate_base::types::node::Duty;
    use quorate_base::types::operator::{Action, Goal, Operator};
    use quorate_base::types::rule::Rule;

    fn member(id: u64) -> Member {
        Member {
            id: NodeId(id),
            incarnation: Incarnation([id as u8; 16]),
            name: format!("n{id}"),
            node_address: "a".repeat(200),
            client_address: String::new(),
        }
    }

    fn entry(index: u64, payload: Payload) -> LogEntry {
        LogEntry { position: Position { term: 1, index }, payload }
    }

    fn command(index: u64, command: PlacementCommand) -> LogEntry {
        entry(index, Payload::Command(command.encode()))
    }

    fn machine(engine: &Arc<MemoryEngine>) -> PlacementMachine {
        let engine: Arc<dyn Engine> = engine.clone();
        PlacementMachine::open(engine, ReplicaId(1)).unwrap().unwrap()
    }

    fn seeded() -> Arc<MemoryEngine> {
        let engine = Arc::new(MemoryEngine::new());
        let applied = Applied { position: Some(Position { term: 1, index: 1 }), ..Applied::default() };
        let state = PlacementState::formed(vec![member(1)], Vec::new(), 2);
        assert!(seed(&*engine, ReplicaId(1), state.clone(), applied.clone()).unwrap());
        assert!(!seed(&*engine, ReplicaId(1), state, applied).unwrap());
        engine
    }

    #[test]
    fn applied_entries_survive_a_restart_as_far_as_flushed() {
        let engine = seeded();
        engine.flush().unwrap();
        let mut first = machine(&engine);
        let entries: Vec<LogEntry> =
            (2..40).map(|id| command(id, PlacementCommand::RecordMember(member(id)))).collect();
        first.apply(&entries).unwrap();
        let again = machine(&engine);
        assert_eq!(again.reader().state(), first.reader().state());
        assert_eq!(again.applied(), first.applied());
        assert!(first.reader().get().chunk_count > 1);

        engine.crash(0);
        let mut behind = machine(&engine);
        assert_eq!(behind.applied().position.unwrap().index, 1);
        behind.apply(&entries).unwrap();
        assert_eq!(behind.reader().state(), first.reader().state());
    }

    #[test]
    fn a_quarantine_survives_a_restart() {
        let engine = seeded();
        machine(&engine).quarantine_diverged().unwrap();
        assert!(machine(&engine).reader().is_quarantined());
    }

    #[test]
    fn a_snapshot_contains_the_whole_state() {
        let mut sender = machine(&seeded());
        let entries: Vec<LogEntry> =
            (2..3000).map(|id| command(id, PlacementCommand::RecordMember(member(id)))).collect();
        sender.apply(&entries).unwrap();
        let mut source = sender.snapshot().unwrap();
        let mut target = machine(&seeded());
        let mut sink = target.receiver().begin().unwrap();
        sender.apply(&[entry(3000, Payload::Blank)]).unwrap();
        let mut chunks = 0;
        while let Some(chunk) = source.next().unwrap() {
            assert!(chunk.len() <= SNAPSHOT_CHUNK_BYTES_MAX);
            sink.chunk(chunk).unwrap();
            chunks += 1;
        }
        assert!(chunks > 2);
        let received = sink.finish().unwrap();
        target.install(source.applied(), received).unwrap();
        assert_eq!(target.reader().state(), sender.reader().state());
        assert_eq!(target.applied().position.unwrap().index, 2999);
    }

    #[test]
    fn formats_two_to_four_are_decoded() {
        let shard = ShardDescriptor {
            id: ShardId(1),
            range: KeyRange { start: Bytes::new(), end: Some("m".into()) },
            epoch: Epoch { conf: 1, bounds: 2 },
            replicas: vec![Replica { id: ReplicaId(41), node: NodeId(4) }],
        };
        let node = Member { node_address: "a:1".into(), ..member(4) };
        let mut state = PlacementState::formed(vec![node], vec![shard.clone()], 50);
        let operator = Operator {
            shard: ShardId(1),
            goal: Goal::Repair,
            action: Action::Add { to: NodeId(5) },
            reason: "why".to_owned(),
            epoch: shard.epoch,
            voters: shard.replicas,
            bytes: 9,
            expires: Timestamp(8),
        };
        for command in [
            PlacementCommand::SetDuty { node: NodeId(4), duty: Duty::Drain },
            PlacementCommand::SetSilentSince { node: NodeId(4), since: Some(Timestamp(7)) },
            PlacementCommand::SetRule(Rule { prefix: "p".into(), ..Rule::default() }),
            PlacementCommand::SetSetting { name: "s".to_owned(), value: Some("1".to_owned()) },
            PlacementCommand::SetPaused(true),
            PlacementCommand::RecordOperators(vec![operator]),
        ] {
            assert_eq!(state.apply(command), PlacementAnswer::Recorded);
        }
        let example = [
            // Format 2; one member, recorded by change 1.
            &[2, 1, 4][..],
            &[4; 16],
            b"\x02n4\x03a:1\x00\x01",
            // One shard: id, range, epoch, one replica; recorded by change 2.
            b"\x01\x01\x00\x01\x01m\x01\x02\x01\x29\x04\x02",
            // One node: id, no labels, both roles, drained, not reporting since 7.
            &[1, 4, 0, 0, 1, 1, 7],
            // One rule: prefix, replicas, no labels, spread.
            b"\x01\x01p\x03\x00\x00\x00\x04zone",
            // One setting; paused.
            b"\x01\x01s\x011\x01",
            // One operator: shard, goal, action, reason, epoch, voters, bytes, expiry; recorded by change 3.
            b"\x01\x01\x02\x00\x05\x03why\x01\x02\x01\x29\x04\x09\x08\x03",
            // The next id and the number of the last change.
            &[50, 3],
        ];
        assert_eq!(decode_state(&example.concat()).unwrap(), state);
        let fields = &example.concat()[1..];
        assert_eq!(encode_state(&state), [&[4], fields, &[0], &[0, 0]].concat());
        let layout = Layout::Hash(Buckets { count: 4, parts: 2 });
        let keyspace = Keyspace::new("ks".parse().unwrap(), None, layout).unwrap();
        state.apply(PlacementCommand::CreateKeyspace(keyspace));
        let name = "ks".parse().unwrap();
        state.apply(PlacementCommand::RetireKeyspace { name });
        // One keyspace: name, prefix, buckets and parts, deleted; recorded by change 5, the last.
        let keyspaces = b"\x01\x02ks\x03ks/\x01\x04\x02\x01\x05";
        let before = &fields[..fields.len() - 1];
        let example = [&[3], before, &[5], &keyspaces[..]].concat();
        assert_eq!(decode_state(&example).unwrap(), state);
        state.apply(PlacementCommand::SetAccess { expected: 0, table: "ab".into() });
        let example = [&[4], &example[1..], b"\x01\x02ab"].concat();
        assert_eq!(decode_state(&example).unwrap(), state);
        assert_eq!(encode_state(&state), example);
    }

    #[test]
    fn ids_are_allocated_and_a_gap_in_the_log_is_an_error() {
        let mut machine = machine(&seeded());
        let take = PlacementCommand::AllocateIds { count: 2 };
        let answers = machine.apply(&[command(2, take.clone())]).unwrap();
        let answer = PlacementAnswer::decode(&answers[0]).unwrap();
        assert_eq!(answer, PlacementAnswer::FirstId(2));
        let error = machine.apply(&[command(4, take)]).unwrap_err();
        assert_eq!(error.to_string(), "entry 1.4 does not follow the applied entry 1.2");
    }
}
