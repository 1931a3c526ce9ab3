//! All decoders of data from disks, the network and users, as functions of arbitrary bytes.
//!
//! A decoder must not panic, and must not use much more memory than the size of its input. These functions
//! also check that decoded values can be encoded and decoded again without a difference.
//! `tests/processes/decoders.rs` runs them on damaged samples from a real data directory, and `fuzz/` on
//! generated input. If the format has a checksum, some functions correct it first, so that the decoder behind
//! it is tested too.

use std::fmt::Debug;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use bytes::Bytes;

use quorate_api::wire;
use quorate_base::codec::frame::{FrameKind, FrameReader, FrameWriter};
use quorate_base::codec::layout::{Family, KeyParts};
use quorate_base::codec::{layout, ordered, record};
use quorate_base::types::ReplicaId;
use quorate_base::types::keyspace::KeyspaceName;
use quorate_base::types::rule::Label;
use quorate_base::types::shard::Epoch;
use quorate_base::types::size::Bytes as Size;
use quorate_client::endpoints::Endpoints;
use quorate_cluster::node::members::member_list;
use quorate_cluster::node::members::{access, identity_file};
use quorate_cluster::node::replicas::origin::Origin;
use quorate_cluster::node::routing::keyspaces;
use quorate_cluster::placement::{PlacementAnswer, PlacementCommand, machine};
use quorate_cluster::raft;
use quorate_server::ports::http_api;
use quorate_server::start::config;
use quorate_server::start::options::{Addresses, InitialCluster};
use quorate_storage::engine::format::Segment;
use quorate_storage::engine::{Engine, MemoryEngine, format};
use quorate_storage::machine::{Membership, SnapshotReceiver as _, SnapshotSink};
use quorate_storage::mvcc::Version;
use quorate_storage::mvcc::version::Header;
use quorate_storage::shard::command::Answer;
use quorate_storage::shard::{Command, Row, Slots, apply_write, snapshot};
use quorate_storage::wal;
use quorate_tools::backup;
use quorate_tools::commands::admin::rule_file;
use quorate_tools::commands::common::global::{parse_cluster, parse_time};
use quorate_tools::commands::common::records::{Line, Record};
use quorate_tools::commands::common::{records, text};
use quorate_tools::commands::data::txn;

/// A decoder with its name, which is also used for directories.
#[derive(Debug, Clone, Copy)]
pub struct Decoder {
    /// The name of the format.
    pub name: &'static str,
    /// Decodes the bytes and returns whether they were valid. Panics if the decoder has an error.
    pub read: fn(&[u8]) -> bool,
}

const fn decoder(name: &'static str, read: fn(&[u8]) -> bool) -> Decoder {
    Decoder { name, read }
}

/// All decoders.
pub const DECODERS: &[Decoder] = &[
    decoder("ordered", read_ordered),
    decoder("layout", read_layout),
    decoder("frame", read_frame),
    decoder("record", read_record),
    decoder("wal header", wal::decode_any::header),
    decoder("wal record", wal::decode_any::record),
    decoder("wal segment", wal::decode_any::segment),
    decoder("wal records", wal::decode_any::records),
    decoder("command", read_command),
    decoder("answer", read_answer),
    decoder("row", read_row),
    decoder("version", read_version),
    decoder("outcome", read_outcome),
    decoder("shard snapshot", read_shard_snapshot),
    decoder("placement command", read_placement_command),
    decoder("placement state", read_placement_state),
    decoder("membership", read_membership),
    decoder("origin", read_origin),
    decoder("engine header", read_engine_header),
    decoder("engine segment", read_engine_segment),
    decoder("engine summary", read_engine_summary),
    decoder("identity", read_identity),
    decoder("members", read_members),
    decoder("keyspaces", read_keyspaces),
    decoder("access", read_access),
    decoder("kv message", wire::decode_any::kv),
    decoder("stream message", wire::decode_any::stream),
    decoder("cluster message", wire::decode_any::cluster),
    decoder("admin message", wire::decode_any::admin),
    decoder("placement message", wire::decode_any::placement),
    decoder("transport message", wire::decode_any::transport),
    decoder("error message", wire::decode_any::error),
    decoder("etcd json message", wire::decode_any::etcd_json),
    decoder("http query", http_api::decode_any::query),
    decoder("http write", http_api::decode_any::write),
    decoder("backup manifest", backup::decode_any::manifest),
    decoder("backup key file", backup::decode_any::key_file),
    decoder("config", read_config),
    Decoder { name: "import line", read: read_line },
    Decoder { name: "argument", read: read_argument },
    Decoder { name: "rule file", read: read_rule_file },
    Decoder { name: "transaction file", read: read_transaction_file },
];

/// Decodes the bytes with `read`. If they are valid, checks that encoding with `write` and decoding again
/// returns the same value.
fn both_ways<T: PartialEq + Debug, E: Debug + PartialEq>(
    bytes: &[u8],
    read: impl Fn(&[u8]) -> Result<T, E>,
    write: impl Fn(&T) -> Vec<u8>,
) -> bool {
    let Ok(value) = read(bytes) else {
        return false;
    };
    assert_eq!(read(&write(&value)).as_ref(), Ok(&value));
    true
}

fn read_ordered(bytes: &[u8]) -> bool {
    let _ = ordered::take_u64(bytes);
    let _ = ordered::take_timestamp_newest_first(bytes);
    let Ok((string, rest)) = ordered::take_bytes(bytes) else {
        return false;
    };
    let mut again = Vec::new();
    ordered::put_bytes(&mut again, &string);
    assert_eq!(again, bytes[..bytes.len() - rest.len()]);
    true
}

fn read_layout(bytes: &[u8]) -> bool {
    let understood = [
        layout::destroyed_replica_of(bytes).is_ok(),
        layout::quarantined_replica_of(bytes).is_ok(),
        layout::row_replica(bytes).is_ok(),
        layout::slot_of(bytes).is_ok(),
    ];
    if let Ok((slot, range)) = layout::cleared(bytes) {
        assert_eq!(layout::cleared(&layout::clear(slot, &range)), Ok((slot, range)));
        return true;
    }
    if let Ok(parts) = KeyParts::of(bytes) {
        let _ = parts.timestamp();
        let moved = layout::slot_of(bytes).map(|slot| {
            let rest = layout::without_slot(bytes);
            layout::in_other_slot(slot, rest)
        });
        assert_eq!(moved.as_deref(), Ok(bytes));
    }
    understood.contains(&true)
}

/// Decodes the bytes as a chunk.
fn read_frame(bytes: &[u8]) -> bool {
    let read = FrameReader::default().open(Bytes::copy_from_slice(bytes));
    if let Ok((kind, payload)) = &read {
        assert_eq!(FrameWriter::default().frame(*kind, payload), bytes);
    }
    read.is_ok()
}

fn read_record(bytes: &[u8]) -> bool {
    let location = record::FrameLocation { file: 1, offset: 512 };
    let read = record::decode(&Bytes::copy_from_slice(bytes), location);
    let Ok(Some(frame)) = read else {
        return false;
    };
    let mut again = Vec::new();
    record::encode(&mut again, location, frame.version, frame.kind, frame.owner, |body| {
        body.extend_from_slice(&frame.body);
    });
    assert_eq!(again, bytes[..frame.bytes()]);
    true
}

fn text_of<E: ToString>(error: E) -> String {
    error.to_string()
}

fn read_command(bytes: &[u8]) -> bool {
    both_ways(bytes, |bytes| Command::decode(bytes).map_err(text_of), |it| it.encode().to_vec())
}

fn read_answer(bytes: &[u8]) -> bool {
    both_ways(bytes, Answer::decode, |it| it.encode().to_vec())
}

fn read_row(bytes: &[u8]) -> bool {
    both_ways(bytes, |bytes| Row::decode(bytes).map_err(text_of), Row::encode)
}

fn read_version(bytes: &[u8]) -> bool {
    let header = Header::of(bytes);
    if let Ok(header) = header {
        let _ = header.chunks(bytes);
    }
    both_ways(bytes, |bytes| Version::decode(Bytes::copy_from_slice(bytes)).map_err(text_of), Version::encode)
}

fn read_outcome(bytes: &[u8]) -> bool {
    apply_write::decode_outcome(bytes).is_ok()
}

/// Creates valid chunks from the bytes, which contain a kind and a length for each chunk.
fn chunks_of(bytes: &[u8]) -> Vec<Bytes> {
    let mut writer = FrameWriter::default();
    let mut chunks = Vec::new();
    let mut rest = bytes;
    while let [kind, high, low, after @ ..] = rest {
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(after.len());
        let (payload, after) = after.split_at(length);
        rest = after;
        let kind = match kind {
            0 => FrameKind::Head,
            1 => FrameKind::Pairs,
            _other => FrameKind::End,
        };
        chunks.push(writer.frame(kind, payload));
    }
    chunks
}

fn take_all(mut sink: Box<dyn SnapshotSink>, bytes: &[u8]) -> bool {
    let mut chunks = chunks_of(bytes).into_iter();
    chunks.all(|chunk| sink.chunk(chunk).is_ok()) && sink.finish().is_ok()
}

fn read_shard_snapshot(bytes: &[u8]) -> bool {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::new());
    let slots = Slots::open(engine.clone()).expect("opening an empty engine succeeds");
    let epoch = Arc::new(Epoch::default);
    let receiver = snapshot::Receiver { engine, slots, epoch };
    let sink = receiver.begin();
    take_all(sink.expect("an empty engine accepts a new slot"), bytes)
}

fn read_placement_command(bytes: &[u8]) -> bool {
    let command = both_ways(bytes, PlacementCommand::decode, |it| it.encode().to_vec());
    let answer = both_ways(bytes, PlacementAnswer::decode, |it| it.encode().to_vec());
    command || answer
}

/// Decodes the bytes as the state of placement, and as the chunks of a snapshot.
fn read_placement_state(bytes: &[u8]) -> bool {
    let as_chunks = take_all(machine::empty_sink(), bytes);
    let as_state =
        both_ways(bytes, |bytes| machine::decode_state(bytes).map_err(text_of), machine::encode_state);
    as_chunks || as_state
}

fn read_membership(bytes: &[u8]) -> bool {
    let understood = raft::is_membership(bytes);
    both_ways(bytes, |bytes| Membership::decode(bytes).map_err(text_of), |it| it.encode().to_vec());
    understood
}

fn read_origin(bytes: &[u8]) -> bool {
    let Ok(origin) = Origin::decode(ReplicaId(1), bytes) else {
        return false;
    };
    let written = origin.encode();
    let again = Origin::decode(ReplicaId(1), &written).expect("it was just written");
    assert_eq!(again.encode(), written);
    true
}

fn read_engine_header(bytes: &[u8]) -> bool {
    let header = bytes.first_chunk().map(Segment::of);
    matches!(header, Some(Segment::Unused | Segment::Used { .. }))
}

fn read_engine_segment(bytes: &[u8]) -> bool {
    let Some((number, segment)) = bytes.split_first() else {
        return false;
    };
    let damage = format::damage_in(segment, u64::from(*number));
    assert!(damage.is_none_or(|offset| offset < segment.len()));
    damage.is_none()
}

fn read_engine_summary(bytes: &[u8]) -> bool {
    let mut sealed = bytes.to_vec();
    if let Some(body) = sealed.len().checked_sub(12) {
        let checksum = crc32fast::hash(&sealed[..body]);
        sealed[body + 8..].copy_from_slice(&checksum.to_le_bytes());
    }
    let _ = format::summarized(&sealed);
    format::summarized(bytes).is_ok()
}

/// Decodes the bytes unchanged, and with a correct checksum line.
fn read_identity(bytes: &[u8]) -> bool {
    let lines = bytes.split_inclusive(|byte| *byte == b'\n');
    let mut sealed = lines.take(2).flatten().copied().collect::<Vec<u8>>();
    let last = format!("crc32c {:08x}\n", crc32c::crc32c(&sealed));
    sealed.extend(last.as_bytes());
    identity_file::is_identity(&sealed);
    identity_file::is_identity(bytes)
}

fn read_members(bytes: &[u8]) -> bool {
    let body = &bytes[..bytes.len().saturating_sub(4)];
    let checksum = crc32c::crc32c(body).to_be_bytes();
    member_list::is_members(&[body, &checksum].concat());
    member_list::is_members(bytes)
}

fn read_keyspaces(bytes: &[u8]) -> bool {
    let body = &bytes[..bytes.len().saturating_sub(4)];
    let checksum = crc32c::crc32c(body).to_be_bytes();
    keyspaces::is_keyspaces(&[body, &checksum].concat());
    keyspaces::is_keyspaces(bytes)
}

fn read_access(bytes: &[u8]) -> bool {
    let body = &bytes[..bytes.len().saturating_sub(4)];
    let checksum = crc32c::crc32c(body).to_be_bytes();
    access::is_access(&[body, &checksum].concat());
    access::is_access(bytes)
}

fn read_config(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok_and(|text| config::of_text(text).is_ok())
}

/// Samples for the decoders from the data directory of a stopped node, with the decoder's name.
pub fn samples(data: &Path, engine: &dyn Engine) -> io::Result<Vec<(&'static str, Vec<u8>)>> {
    let mut samples = vec![
        ("identity", fs::read(data.join("identity"))?),
        ("members", fs::read(data.join("members"))?),
        ("keyspaces", fs::read(data.join("keyspaces"))?),
        ("access", fs::read(data.join("access"))?),
    ];
    for file in files_in(&data.join("wal"), "log-")? {
        samples.extend(wal::decode_any::samples(&file));
    }
    for summary in files_in(&data.join("engine"), "snap.")? {
        samples.push(("engine summary", summary));
    }
    samples.extend(engine_samples(engine)?);
    let commands: Vec<_> = samples
        .iter()
        .filter(|(name, _)| *name == "command")
        .map(|(_, bytes)| ("placement command", bytes.clone()))
        .collect();
    samples.extend(commands);
    Ok(samples)
}

fn files_in(directory: &Path, prefix: &str) -> io::Result<Vec<Vec<u8>>> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(directory)? {
        paths.push(entry?.path());
    }
    paths.sort();
    let begins = |path: &Path| {
        let name = path.file_name().map(|name| name.to_string_lossy());
        name.is_some_and(|name| name.starts_with(prefix))
    };
    let paths = paths.into_iter().filter(|path| begins(path));
    paths.map(fs::read).collect()
}

/// Returns each key and value with the names of their decoders.
fn engine_samples(engine: &dyn Engine) -> io::Result<Vec<(&'static str, Vec<u8>)>> {
    let mut samples = Vec::new();
    for pair in engine.scan(&[], &[0xff; 16], false) {
        let (key, value) = pair.map_err(io::Error::other)?;
        samples.push(("layout", key.clone()));
        if let Ok(parts) = KeyParts::of(&key) {
            let mut string = Vec::new();
            ordered::put_bytes(&mut string, &parts.key);
            samples.push(("ordered", string));
            match parts.family {
                Family::Newest | Family::History | Family::Ended => samples.push(("version", value)),
                Family::Outcome => samples.push(("outcome", value)),
                Family::Intent | Family::RangeIntent | Family::Commit | Family::Chunk | Family::Expiring => {}
            }
        } else if key.first() == Some(&2) {
            samples.push(("row", value));
        }
    }
    Ok(samples)
}

fn read_line(bytes: &[u8]) -> bool {
    let Ok(line) = records::parse(bytes) else {
        return false;
    };
    let again = match &line {
        Line::Record(record) => {
            let Record { key, value, ttl, hash_keyspace } = record;
            records::format(key, value, *ttl, hash_keyspace.as_ref())
        }
        Line::Keyspace(keyspace) => records::format_keyspace(keyspace),
    };
    assert_eq!(records::parse(again.as_bytes()), Ok(line));
    true
}

fn read_rule_file(bytes: &[u8]) -> bool {
    let text = std::str::from_utf8(bytes);
    let decode = |prefix: &str| text::Encoding::Text.decode(prefix);
    text.is_ok_and(|text| rule_file::parse(text, decode).is_ok())
}

fn read_transaction_file(bytes: &[u8]) -> bool {
    let text = std::str::from_utf8(bytes);
    let decode = |argument: &str| text::Encoding::Text.decode(argument);
    text.is_ok_and(|text| txn::Script::parse(text, decode).is_ok())
}

fn read_argument(bytes: &[u8]) -> bool {
    let Ok(word) = std::str::from_utf8(bytes) else {
        return false;
    };
    let understood = [
        text::decode_hex(word).is_ok(),
        text::decode_id(word).is_ok(),
        text::decode_request_id(word).is_ok(),
        text::decode_group(word).is_ok(),
        text::decode_shard(word).is_ok(),
        text::decode_node(word).is_ok(),
        text::Encoding::Base64.decode(word).is_ok(),
        word.parse::<Endpoints>().is_ok(),
        parse_time(word).is_ok(),
        parse_cluster(word).is_ok(),
        word.parse::<InitialCluster>().is_ok(),
        word.parse::<Label>().is_ok(),
        word.parse::<KeyspaceName>().is_ok(),
        rule_file::parse_replicas(word).is_ok(),
        word.parse::<Addresses>().is_ok(),
        word.parse::<Size>().is_ok(),
    ];
    understood.contains(&true)
}
