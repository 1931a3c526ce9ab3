//! Every decoder for bytes from disk, network or users, tried with damaged input.
//!
//! Samples are taken from the data directory of a running node. The test changes each byte, truncates the
//! sample at each length and splices it with others. No decoder may panic or allocate much more memory than
//! its input has bytes. What a decoder accepts is encoded again and must decode to the same value
//! (`cli::decoders` asserts that).
//!
//! `QUORATE_CORPUS=fuzz/corpus cargo test --test processes decoders` also stores the samples as the fuzzer's
//! initial corpus, in one folder for each decoder.

// For the allocator that counts memory.
#![allow(unsafe_code)]
#![allow(clippy::unwrap_used)]

use crate::support;

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::{fs, panic};

use bytes::Bytes;
use prost::Message;
use quorate::backup::decode_any::SAMPLE_KEY;
use quorate::cli::decoders;
use quorate::cli::decoders::Decoder;
use quorate::codec::frame::{FrameKind, FrameReader, FrameWriter};
use quorate::codec::{record, value};
use quorate::engine::disk::Options;
use quorate::engine::{BufferedEngine, Engine, buffer};
use quorate::error::Error;
use quorate::machine::{Membership, StateMachine};
use quorate::placement::{PlacementCommand, PlacementMachine};
use quorate::shard::command::{Answer, Body};
use quorate::shard::merge_command::{Absorb, MergeOutcome, MergeStep, Prepare, Unfreeze};
use quorate::shard::{Command, ShardMachine, Slots};
use quorate::types::keyspace::{Buckets, Definition, Keyspace, Layout as KeyLayout};
use quorate::types::node::Member;
use quorate::types::request::WriteOutcome;
use quorate::types::shard::{Epoch, MergeAttempt, Replica, ShardDescriptor};
use quorate::types::{
    ClusterId, GroupId, Incarnation, Key, KeyRange, NodeId, Position, ReplicaId, RequestId, ShardId,
    Timestamp,
};
use quorate::wire::batch::RequestBatch;
use quorate::wire::proto::v1;
use quorate::wire::status::to_detail;
use quorate::{placement, shard};
use support::Rig;

/// Counts the memory that the current thread has allocated and not released.
struct Counting;

thread_local! {
    static LIVE: Cell<isize> = const { Cell::new(0) };
    static PEAK: Cell<isize> = const { Cell::new(0) };
}

fn count(bytes: isize) {
    LIVE.with(|live| {
        live.set(live.get() + bytes);
        PEAK.with(|peak| peak.set(peak.get().max(live.get())));
    });
}

// SAFETY: all calls are passed to the system's allocator unchanged.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(layout.size() as isize);
        // SAFETY: the caller fulfils the conditions of the same function.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-(layout.size() as isize));
        // SAFETY: as above.
        unsafe { System.dealloc(pointer, layout) }
    }

    unsafe fn realloc(&self, pointer: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        // The old and the new allocation may exist at the same time.
        count(size as isize);
        count(-(layout.size() as isize));
        // SAFETY: as above.
        unsafe { System.realloc(pointer, layout, size) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Bytes that a decoder may allocate for each byte of input, in addition to `BASE_BYTES`.
const BYTES_PER_INPUT_BYTE: usize = 64;
/// The same for messages. An empty field takes two bytes of input, and more than 300 bytes of memory while
/// the list that holds it grows. `wire/codec.rs` limits the number of fields.
const BYTES_PER_MESSAGE_BYTE: usize = 192;
const BASE_BYTES: usize = 1024 * 1024;

/// Samples tried for each decoder. More samples find no further faults.
const SAMPLES_MAX: usize = 12;
/// Positions of a sample that are changed, and lengths to which it is truncated.
const POSITIONS_MAX: usize = 300;
/// Longer samples are truncated to this length.
const SAMPLE_BYTES_MAX: usize = 8 * 1024;

type Samples = BTreeMap<&'static str, BTreeSet<Vec<u8>>>;

/// Decodes the bytes and returns whether they were valid. A panic message contains the bytes, so that they
/// can be tried again.
fn read(decoder: &Decoder, bytes: &[u8]) -> bool {
    let before = LIVE.get();
    PEAK.set(before);
    let read = panic::catch_unwind(|| (decoder.read)(bytes));
    let held = usize::try_from(PEAK.get() - before).unwrap_or_default();
    let shown = || {
        let shown = bytes.iter().take(4_096);
        shown.map(|byte| format!("{byte:02x}")).collect::<String>()
    };
    let for_each = match decoder.name.ends_with(" message") {
        true => BYTES_PER_MESSAGE_BYTE,
        false => BYTES_PER_INPUT_BYTE,
    };
    let bound = for_each * bytes.len() + BASE_BYTES;
    assert!(held <= bound, "{}: {held} bytes held for {} bytes: {}", decoder.name, bytes.len(), shown());
    read.unwrap_or_else(|_| panic!("{} panics with {}", decoder.name, shown()))
}

/// Random numbers that are the same in each run.
struct Randomness(u64);

impl Randomness {
    fn below(&mut self, end: usize) -> usize {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 % end.max(1) as u64) as usize
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_input_causes_no_panic_and_no_large_allocation() {
    let samples = collect_samples().await;
    if let Ok(corpus) = std::env::var("QUORATE_CORPUS") {
        store_samples(&samples, Path::new(&corpus));
    }
    let tried = tokio::task::spawn_blocking(move || {
        let mut idle = Vec::new();
        for decoder in decoders::DECODERS {
            let nothing = BTreeSet::from([Vec::new()]);
            let samples = samples.get(decoder.name).unwrap_or(&nothing);
            let whole = samples.iter().filter(|sample| read(decoder, sample));
            let understood = whole.count();
            if understood == 0 {
                idle.push(decoder.name);
            }
            let tried = damage(decoder, samples);
            println!(
                "{}: {} samples, {understood} understood; damaged {} times, {} understood",
                decoder.name,
                samples.len(),
                tried.0,
                tried.1
            );
        }
        assert!(idle.is_empty(), "no sample is understood: {idle:?}");
    });
    tried.await.unwrap();
}

/// Small inputs that need much memory: each pair of bytes repeated, like a repeated empty field of a message.
#[test]
fn repeated_bytes_allocate_limited_memory() {
    for decoder in decoders::DECODERS {
        for second in [0, 0xff] {
            for first in 0..=255u8 {
                read(decoder, &[first, second].repeat(8 * 1024));
            }
        }
    }
}

#[test]
fn damaged_lengths_of_a_list_and_of_a_list_in_it_allocate_limited_memory() {
    let header = [&[1, shard::command::kind::WRITE][..], &[0; 32]].concat();
    let (writes, request_id, kind, conditions) = ([250], [7; 16], [0], [0xfd; 9]);
    let command = [&header[..], &writes, &request_id, &kind, &conditions].concat();
    assert!(!read(decoders::DECODERS.iter().find(|it| it.name == "command").unwrap(), &command));
}

/// Returns the number of damaged samples that were tried, and how many of them were valid.
fn damage(decoder: &Decoder, samples: &BTreeSet<Vec<u8>>) -> (usize, usize) {
    let mut randomness = Randomness(0x9e37_79b9_7f4a_7c15);
    let step = samples.len().div_ceil(SAMPLES_MAX);
    let chosen: Vec<&[u8]> = samples.iter().step_by(step).map(|it| &it[..]).collect();
    let (mut tried, mut understood) = (0, 0);
    let mut attempt = |bytes: &[u8]| {
        tried += 1;
        understood += usize::from(read(decoder, bytes));
    };
    for sample in &chosen {
        let sample = &sample[..sample.len().min(SAMPLE_BYTES_MAX)];
        let step = sample.len().div_ceil(POSITIONS_MAX).max(1);
        for at in (0..sample.len()).step_by(step) {
            attempt(&sample[..at]);
            let mut changed = sample.to_vec();
            for byte in [sample[at] ^ 1, sample[at] ^ 0x80, 0, 0xff] {
                changed[at] = byte;
                attempt(&changed);
            }
        }
        for _ in 0..200 {
            let other = chosen[randomness.below(chosen.len())];
            let other = &other[..other.len().min(SAMPLE_BYTES_MAX)];
            let (head, tail) = (randomness.below(sample.len()), randomness.below(other.len()));
            let mut spliced = [&sample[..head], &other[tail..]].concat();
            for _ in 0..randomness.below(4) {
                let at = randomness.below(spliced.len());
                if let Some(byte) = spliced.get_mut(at) {
                    *byte = randomness.below(256) as u8;
                }
            }
            attempt(&spliced);
        }
    }
    (tried, understood)
}

fn store_samples(samples: &Samples, corpus: &Path) {
    for (name, samples) in samples {
        let folder = corpus.join(name.replace(' ', "_"));
        fs::create_dir_all(&folder).unwrap();
        let few = samples.iter().step_by(samples.len().div_ceil(100));
        for sample in few.map(|it| &it[..it.len().min(64 * 1024)]) {
            let name = format!("{:08x}-{}", crc32c::crc32c(sample), sample.len());
            fs::write(folder.join(name), sample).unwrap();
        }
    }
}

/// Runs a node for a while, and collects samples for each decoder from its data.
async fn collect_samples() -> Samples {
    let mut rig = Rig::start_nodes(1, support::SMALL_LOG).await;
    let writers = support::write(&rig.nodes, "decoders/", 5);
    support::wait_acknowledged(&writers, 300, "before the samples are taken").await;
    support::stop_and_verify(writers, &rig.nodes).await;
    let stopped = rig.processes.terminate(0, support::READY).await.unwrap();
    assert!(stopped.success(), "{stopped}");
    let data = rig.processes.data(0).to_owned();
    let mut samples = Samples::new();
    let mut add = |name: &'static str, bytes: Vec<u8>| {
        samples.entry(name).or_default().insert(bytes);
    };
    for segment in engine_segments(&data) {
        add("engine header", segment[1..21].to_vec());
        let decoder = *decoders::DECODERS.iter().find(|it| it.name == "engine segment").unwrap();
        // Find the end of the first message: others follow it.
        let mut ends = (21..2_048.min(segment.len())).rev();
        if let Some(end) = ends.find(|end| (decoder.read)(&segment[..*end])) {
            add("engine segment", segment[..end].to_vec());
        }
        add("engine segment", segment);
    }
    if !data.join("members").exists() {
        fs::write(data.join("members"), members()).unwrap();
    }
    if !data.join("keyspaces").exists() {
        fs::write(data.join("keyspaces"), keyspaces()).unwrap();
    }
    let engine =
        BufferedEngine::on_disk(&data.join("engine"), &Options::default(), &buffer::Options::default())
            .unwrap();
    for (name, bytes) in decoders::samples(&data, &engine).unwrap() {
        add(name, bytes);
    }
    let engine: Arc<dyn Engine> = Arc::new(engine);
    for (name, bytes) in snapshots(&engine) {
        add(name, bytes);
    }
    for (name, bytes) in messages() {
        add(name, bytes);
    }
    for (name, text) in TEXTS {
        add(name, text.as_bytes().to_vec());
    }
    samples
}

/// The file that a node writes when it learns of another node. A single node has no such file.
fn members() -> Vec<u8> {
    let member = Member {
        id: NodeId(2),
        incarnation: Incarnation([7; 16]),
        name: "n2".to_owned(),
        node_address: "127.0.0.1:7411".to_owned(),
        client_address: "127.0.0.1:7410".to_owned(),
    };
    checked(value::encode(1, &vec![member]))
}

fn keyspaces() -> Vec<u8> {
    let layout = KeyLayout::Hash(Buckets::of(None, None));
    let definition = Definition {
        keyspace: Keyspace::new("orders".parse().unwrap(), None, layout).unwrap(),
        retired: false,
    };
    checked(value::encode(1, &vec![definition]))
}

fn checked(mut bytes: Vec<u8>) -> Vec<u8> {
    let checksum = crc32c::crc32c(&bytes);
    bytes.extend(checksum.to_be_bytes());
    bytes
}

const TEXTS: &[(&str, &str)] = &[
    ("config", "name = \"n1\"\ndata_dir = \"/tmp/n1\"\nlog = \"info\"\n"),
    ("config", ""),
    ("backup key file", SAMPLE_KEY),
    ("backup manifest", include_str!("../../src/tools/backup/manifest_1_changes.json")),
    ("backup manifest", include_str!("../../src/tools/backup/manifest_1_encrypted.json")),
    ("http query", "prefix=a+b%2B%FF&keyspace=orders&max_staleness_ms=5"),
    ("http query", "start=a&end=b&follower"),
    (
        "http write",
        r#"{"conditions":[{"key":"a","value":"1"}],"operations":[{"add":{"key":"b","amount":1}}]}"#,
    ),
    (
        "http write",
        r#"{"conditions":[{"no_other_keys":{"prefix":"a"}}],"operations":[{"put":{"key":"a","value":""}}]}"#,
    ),
    ("import line", "{\"key\":\"a\",\"value\":\"b\"}"),
    ("etcd json message", "{\"create_request\":{\"key\":\"YQ==\",\"start_revision\":\"5\",\"filters\":[1]}}"),
    (
        "etcd json message",
        "{\"compare\":[{\"key\":\"YQ==\",\"version\":3}],\"success\":[{\"request_put\":{\"key\":\"YQ==\"}}]}",
    ),
    ("import line", "{\"key_base64\":\"/w==\",\"value\":\"\\u0000\"}"),
    ("argument", "00112233445566778899aabbccddeeff"),
    ("argument", "n1=127.0.0.1:7401,n2=127.0.0.1:7411,n3=127.0.0.1:7421"),
    ("argument", "127.0.0.1:7401,127.0.0.1:7411"),
    ("argument", "64MiB"),
    ("argument", "1h 30m"),
    ("argument", "zone=a"),
    ("transaction file", "expect a 1\nput b 'c d' # e\ndelete f\n"),
    (
        "rule file",
        "[[rule]]\nprefix = \"user/\"\nreplicas = 5\nrequire = [\"region=eu\"]\nspread = \"rack\"\n",
    ),
];

/// The first bytes of the engine's segments, each after its segment number.
fn engine_segments(data: &Path) -> Vec<Vec<u8>> {
    const SEGMENT_BYTES: usize = 8 * 1024 * 1024;
    let file = fs::read(data.join("engine/db")).unwrap();
    let segments = file.chunks(SEGMENT_BYTES).map(|segment| {
        let stored = segment[4..12].try_into().unwrap();
        let number = (i64::from_le_bytes(stored) ^ i64::MAX) / SEGMENT_BYTES as i64;
        [&[number as u8], &segment[..segment.len().min(32 * 1024)]].concat()
    });
    segments.collect()
}

/// Snapshots that a shard and placement send to a new replica: the chunks, and their parts in the form that
/// the decoders expect.
fn snapshots(engine: &Arc<dyn Engine>) -> Vec<(&'static str, Vec<u8>)> {
    let slots = Slots::open(engine.clone()).unwrap();
    let replica = shard::replicas(&**engine).unwrap()[0];
    let shard = ShardMachine::open(engine.clone(), slots, replica, Arc::new(|_| false)).unwrap().unwrap();
    let replica = placement::replicas(&**engine).unwrap()[0];
    let placement = PlacementMachine::open(engine.clone(), replica).unwrap().unwrap();
    let mut samples = Vec::new();
    for (name, machine) in [("shard snapshot", &shard as &dyn StateMachine), ("placement state", &placement)]
    {
        let mut source = machine.snapshot().unwrap();
        let mut reader = FrameReader::default();
        let mut flat = Vec::new();
        while let Some(chunk) = source.next().unwrap() {
            samples.push(("frame", chunk[..chunk.len().min(2_048)].to_vec()));
            let (kind, payload) = reader.open(chunk).unwrap();
            let number = match kind {
                FrameKind::Head => 0,
                FrameKind::Pairs => 1,
                FrameKind::End => 2,
            };
            let pieces = match (kind, name) {
                (FrameKind::Pairs, "shard snapshot") => pairs_of(&payload),
                _whole => vec![&payload[..]],
            };
            for piece in pieces {
                flat.push(number);
                flat.extend(u16::try_from(piece.len()).unwrap().to_be_bytes());
                flat.extend(piece);
            }
        }
        samples.push((name, flat));
    }
    let mut whole = Vec::new();
    let location = record::FrameLocation { file: 1, offset: 512 };
    record::encode(&mut whole, location, 1, 2, 3, |body| body.extend_from_slice(b"a body"));
    samples.push(("record", whole));
    // Replica created, vote, replica removed: owner, kind, length and body of each.
    let vote = [&[1, 3, 17][..], &[0; 17]].concat();
    let records = [&[1, 6, 1, b'x'][..], &vote, &[1, 7, 0]].concat();
    samples.push(("wal records", records));
    let mut writer = FrameWriter::default();
    samples.push(("frame", writer.frame(FrameKind::Head, b"a head").to_vec()));
    samples
}

/// The pairs of a chunk, which may be chunks themselves: the lengths of key and record, then both.
fn pairs_of(mut payload: &[u8]) -> Vec<&[u8]> {
    let mut pairs = Vec::new();
    while let [a, b, c, d, e, f, ..] = *payload {
        let key_bytes = usize::from(u16::from_be_bytes([a, b]));
        let record = u32::from_be_bytes([c, d, e, f]) as usize;
        let (pair, rest) = payload.split_at(6 + key_bytes + record);
        pairs.push(pair);
        payload = rest;
    }
    pairs
}

fn messages() -> Vec<(&'static str, Vec<u8>)> {
    let key = Bytes::from_static(b"a key");
    let id = Bytes::from_static(&[1, 2, 3, 4, 5, 6, 0x77, 8, 0x89, 10, 11, 12, 13, 14, 15, 16]);
    let cluster_id = Bytes::from_static(&[9; 16]);
    let put = v1::PutRequest {
        key: key.clone(),
        value: Bytes::from_static(b"a value"),
        request_id: id.clone(),
        cluster_id,
        keyspace: "orders".to_owned(),
    };
    let operation = |key: &'static [u8]| v1::Operation {
        kind: Some(v1::operation::Kind::Put(v1::operation::Put {
            key: Bytes::from_static(key),
            value: Bytes::from_static(b"b value"),
        })),
    };
    let write = v1::WriteRequest {
        operations: vec![operation(b"k1"), operation(b"k2")],
        conditions: vec![v1::Condition { key: key.clone(), must: Some(v1::condition::Must::Version(7)) }],
        request_id: id,
        ..Default::default()
    };
    let mut with_range = write.clone();
    let range = v1::KeyRange { start: "k".into(), end: "l".into() };
    with_range
        .conditions
        .push(v1::Condition { key: Bytes::new(), must: Some(v1::condition::Must::NoOtherKeys(range)) });
    let kinds =
        [v1::numbered_request::Kind::Put(put.clone()), v1::numbered_request::Kind::Write(with_range.clone())];
    let batch = RequestBatch::of(kinds.map(|kind| v1::NumberedRequest {
        number: 1,
        kind: Some(kind),
        ..Default::default()
    }));
    let scan = v1::ScanRequest {
        range: Some(v1::KeyRange { start: key.clone(), end: Bytes::from_static(b"b") }),
        limit: 10,
        ..Default::default()
    };
    let keys =
        v1::BatchGetRequest { keys: vec![key.clone(), Bytes::from_static(b"another")], ..Default::default() };
    let entries =
        v1::Entries { vote: Some(v1::BallotVote { term: 3, ..Default::default() }), ..Default::default() };
    let frames = v1::AppendRequest {
        frames: vec![
            v1::AppendFrame {
                stream: 1,
                body: Some(v1::append_frame::Body::Open(v1::Route { from: 1, to: 2, ..Default::default() })),
            },
            v1::AppendFrame { stream: 1, body: Some(v1::append_frame::Body::Request(entries.clone())) },
        ],
    };
    let split = v1::SplitShardRequest { shard: 1, at: key.clone(), ..Default::default() };
    let rule = v1::Rule {
        prefix: key.clone(),
        replicas: 3,
        required: vec![v1::Label { name: "zone".to_owned(), value: "a".to_owned() }],
        ..Default::default()
    };
    let arrange = v1::ArrangeRequest {
        arrangement: Some(v1::arrange_request::Arrangement::SetRule(rule)),
        ..Default::default()
    };
    let locate = v1::LocateRequest { key: key.clone(), ..Default::default() };
    let shard = ShardDescriptor {
        id: ShardId(1),
        range: KeyRange::ALL,
        epoch: Epoch::default(),
        replicas: Vec::new(),
    };
    let errors = [
        Error::StaleEpoch { group: GroupId::Shard(ShardId(1)), current: vec![shard] },
        Error::Unknown { request: RequestId([7; 16]), reason: "a reason".to_owned() },
        Error::WrongCluster { expected: ClusterId([1; 16]), actual: ClusterId([2; 16]) },
        Error::invalid("field", "a reason"),
    ];
    let mut samples = vec![
        ("kv message", put.encode_to_vec()),
        ("kv message", write.encode_to_vec()),
        ("kv message", with_range.encode_to_vec()),
        ("stream message", batch.encode_to_vec()),
        ("kv message", scan.encode_to_vec()),
        ("kv message", keys.encode_to_vec()),
        ("transport message", entries.encode_to_vec()),
        ("transport message", frames.encode_to_vec()),
        ("cluster message", split.encode_to_vec()),
        ("admin message", arrange.encode_to_vec()),
        ("placement message", locate.encode_to_vec()),
    ];
    let errors = errors.iter().map(|error| to_detail(error, None));
    samples.extend(errors.map(|detail| ("error message", detail.encode_to_vec())));
    let answer = Answer::Writes(vec![
        WriteOutcome::StaleEpoch,
        WriteOutcome::Done { version: Timestamp(9), deleted: 2, resume: Some(Key::from_static(b"x")) },
    ]);
    let take = PlacementCommand::AllocateIds { count: 7 };
    samples.push(("placement command", take.encode().to_vec()));
    let membership = Membership::of(&[Replica { id: ReplicaId(5), node: NodeId(6) }]);
    samples.push(("membership", membership.encode().to_vec()));
    samples.push(("answer", answer.encode().to_vec()));
    samples.extend(merge_messages());
    let outcome = WriteOutcome::ConditionFailed { condition: 1, actual: Timestamp(8) };
    samples.push(("outcome", value::encode(1, &(Timestamp(9), outcome))));
    samples
}

/// Messages of a merge: the node of this test does not merge shards.
fn merge_messages() -> Vec<(&'static str, Vec<u8>)> {
    let attempt = MergeAttempt { bounds: 4, prepared: Position { term: 5, index: 6 }, left: ShardId(1) };
    let right = ShardDescriptor {
        id: ShardId(2),
        range: KeyRange::ALL,
        epoch: Epoch::default(),
        replicas: vec![Replica { id: ReplicaId(21), node: NodeId(9) }],
    };
    let (frozen, above) = (Position { term: 3, index: 10 }, Timestamp(11));
    let prepare = Prepare { right: right.clone(), removable: vec![ShardId(44)] };
    let absorb = Absorb { attempt, right: right.clone(), frozen, above };
    let unfreeze = Unfreeze { attempt, settled: frozen };
    let steps = [
        MergeStep::Prepare(prepare),
        MergeStep::Freeze(attempt),
        MergeStep::Absorb(absorb),
        MergeStep::Cancel(attempt),
        MergeStep::Unfreeze(unfreeze),
    ];
    let commands = steps.map(|step| Command { body: Body::Merge(step), ..Command::default() });
    let answers =
        [MergeOutcome::Prepared { attempt }, MergeOutcome::Frozen { right, position: frozen, above }];
    let commands = commands.iter().map(|it| ("command", it.encode().to_vec()));
    let answers = answers.map(|it| ("answer", Answer::Merge(it).encode().to_vec()));
    commands.chain(answers).collect()
}
