//! Tests that messages survive a round trip, and that decoding never panics. Pure.

use bytes::Bytes;
use proptest::collection::vec;
use proptest::option;
use proptest::prelude::*;
use prost::Message;

use quorate_base::types::keyspace::{Buckets, Definition, Keyspace, Layout};
use quorate_base::types::log::{LogEntry, Payload, Vote};
use quorate_base::types::node::DiskSpace;
use quorate_base::types::placement::PlacementCommand;
use quorate_base::types::request::{
    Answered, KeyCondition, KeyValue, Mutation, RANGES_MAX, ReadKind, Requirement, Versioned, Write,
    WriteAnswer, WriteKind,
};
use quorate_base::types::shard::{Epoch, Replica, ShardDescriptor};
use quorate_base::types::{
    ClusterId, GroupId, Key, KeyRange, NodeId, Position, ReplicaId, RequestId, ShardId, Timestamp,
};

use crate::error::Error;
use crate::wire::convert::{KEYS_MAX, admin, cluster, kv, placement, transport};
use crate::wire::decode_any;
use crate::wire::request::{
    AppendRequest, AppendResponse, BatchGet, ConsistentSnapshot, Get, Page, Route, Scan, ScanMoment,
    SplitShard, Unordered,
};

/// Encodes and decodes a message.
fn sent<M: Message + Default>(message: &M) -> M {
    M::decode(message.encode_to_vec().as_slice()).unwrap()
}

fn key() -> impl Strategy<Value = Key> {
    vec(any::<u8>(), 1..40).prop_map(Bytes::from)
}

fn value() -> impl Strategy<Value = Bytes> {
    vec(any::<u8>(), 0..60).prop_map(Bytes::from)
}

fn id() -> impl Strategy<Value = RequestId> {
    (0..1_u64 << 48, any::<[u8; 10]>()).prop_map(|(wall, random)| RequestId::new(wall, random))
}

fn cluster_id() -> impl Strategy<Value = Option<ClusterId>> {
    option::of(any::<[u8; 16]>().prop_map(ClusterId))
}

fn timestamp() -> impl Strategy<Value = Timestamp> {
    any::<u64>().prop_map(Timestamp)
}

fn read() -> impl Strategy<Value = ReadKind> {
    prop_oneof![
        Just(ReadKind::Linearizable),
        Just(ReadKind::Follower),
        any::<u32>().prop_map(|ms| ReadKind::MaxStaleness(std::time::Duration::from_millis(ms.into()))),
        any::<u64>().prop_map(|at| ReadKind::After(Timestamp(at))),
        any::<u64>().prop_map(|at| ReadKind::At(Timestamp(at)))
    ]
}

fn range() -> impl Strategy<Value = KeyRange> {
    let bound = || vec(any::<u8>(), 0..20).prop_map(Bytes::from);
    let ordered = |(one, other): (Bytes, Option<Bytes>)| match other {
        Some(other) if other < one && !other.is_empty() => (other, Some(one)),
        Some(other) if other.is_empty() => (one, None),
        other => (one, other),
    };
    let bounds = (bound(), option::of(bound())).prop_map(ordered);
    bounds.prop_map(|(start, end)| KeyRange { start, end })
}

fn condition() -> impl Strategy<Value = KeyCondition> {
    prop_oneof![
        (key(), timestamp()).prop_map(|(key, version)| KeyCondition::Version { key, version }),
        (key(), value()).prop_map(|(key, value)| KeyCondition::Value { key, value }),
        key().prop_map(|key| KeyCondition::Exists { key }),
        (key(), any::<i64>()).prop_map(|(key, bound)| KeyCondition::AtLeast { key, bound }),
        (key(), any::<i64>()).prop_map(|(key, bound)| KeyCondition::AtMost { key, bound }),
    ]
}

fn operation() -> impl Strategy<Value = Mutation> {
    prop_oneof![
        (key(), value()).prop_map(|(key, value)| Mutation::Put { key, value }),
        key().prop_map(|key| Mutation::Delete { key }),
        (key(), value(), 1..u32::MAX).prop_map(|(key, value, ttl)| Mutation::put(
            key,
            value,
            quorate_base::types::Ttl::from_seconds(ttl)
        )),
        (key(), any::<i64>()).prop_map(|(key, amount)| Mutation::Add { key, amount }),
        (key(), any::<i64>(), 1..u32::MAX).prop_map(|(key, amount, ttl)| {
            Mutation::AddWithTtl { key, amount, ttl: quorate_base::types::Ttl::from_seconds(ttl).unwrap() }
        }),
    ]
}

fn operations() -> impl Strategy<Value = Vec<Mutation>> {
    vec(operation(), 1..8).prop_map(|mut operations| {
        operations.sort_by(|one, other| one.key().cmp(other.key()));
        operations.dedup_by(|one, other| one.key() == other.key());
        operations
    })
}

fn write() -> impl Strategy<Value = Write> {
    let requirement = prop_oneof![3 => condition().prop_map(Requirement::Key), 1 => range().prop_map(Requirement::NoOtherKeys)];
    let keys = (vec(requirement, 0..4), operations())
        .prop_map(|(requirements, operations)| WriteKind::of(requirements, operations));
    let ranged = (range(), 1_u32..=10_000);
    let ranged = ranged.prop_map(|(range, limit)| WriteKind::Range { range, limit });
    (id(), prop_oneof![keys, ranged]).prop_map(|(id, kind)| Write { id, kind })
}

fn scan() -> impl Strategy<Value = Scan> {
    let limits = (1..=u32::MAX, 1..=u32::MAX);
    let flags = (any::<bool>(), any::<bool>());
    let snapshot = option::of(snapshot());
    (range(), limits, flags, read(), snapshot).prop_map(|(range, limits, flags, read, snapshot)| Scan {
        range,
        keys_max: limits.0,
        bytes_max: limits.1,
        reverse: flags.0,
        keys_only: flags.1,
        read,
        snapshot,
        moment: ScanMoment::PerShard,
        skips_etcd: false,
    })
}

fn snapshot() -> impl Strategy<Value = ConsistentSnapshot> {
    let as_of = (1..=u64::MAX).prop_map(Timestamp);
    (as_of, option::of(key())).prop_map(|(as_of, border)| ConsistentSnapshot { as_of, border })
}

fn answered() -> impl Strategy<Value = Answered> {
    let parts = (any::<u64>(), any::<u64>(), any::<bool>(), timestamp(), timestamp());
    parts.prop_map(|(shard, replica, leader, timestamp, as_of)| Answered {
        shard: ShardId(shard),
        replica: ReplicaId(replica),
        leader,
        timestamp,
        as_of,
    })
}

fn versioned() -> impl Strategy<Value = Versioned> {
    (value(), timestamp()).prop_map(|(value, version)| Versioned { value, version })
}

fn descriptor() -> impl Strategy<Value = ShardDescriptor> {
    let replicas = vec((any::<u64>(), any::<u64>()), 0..4);
    let parts = (any::<u64>(), range(), any::<u64>(), any::<u64>(), replicas);
    parts.prop_map(|(id, range, conf, bounds, replicas)| ShardDescriptor {
        id: ShardId(id),
        range,
        epoch: Epoch { conf, bounds },
        replicas: replicas
            .into_iter()
            .map(|(id, node)| Replica { id: ReplicaId(id), node: NodeId(node) })
            .collect(),
    })
}

fn position() -> impl Strategy<Value = Position> {
    (any::<u64>(), any::<u64>()).prop_map(|(term, index)| Position { term, index })
}

fn vote() -> impl Strategy<Value = Vote> {
    let parts = (any::<u64>(), any::<u64>(), any::<bool>());
    parts.prop_map(|(term, replica, committed)| Vote { term, replica: ReplicaId(replica), committed })
}

fn payload() -> impl Strategy<Value = Payload> {
    prop_oneof![
        Just(Payload::Blank),
        value().prop_map(Payload::Command),
        value().prop_map(Payload::Membership),
    ]
}

fn append() -> impl Strategy<Value = AppendRequest> {
    let entries = vec((any::<u64>(), payload()), 0..6);
    let first = 1..u64::MAX / 2;
    let parts = (vote(), any::<bool>(), first, entries, option::of(position()));
    parts.prop_map(|(vote, from_start, first, entries, committed)| AppendRequest {
        vote,
        previous: (!from_start).then_some(Position { term: 1, index: first - 1 }),
        entries: (first..)
            .zip(entries)
            .map(|(index, (term, payload))| LogEntry { position: Position { term, index }, payload })
            .collect(),
        committed,
        purged_index: first / 2,
    })
}

fn append_response() -> impl Strategy<Value = AppendResponse> {
    prop_oneof![
        option::of(position()).prop_map(AppendResponse::Matched),
        position().prop_map(AppendResponse::Conflict),
        vote().prop_map(AppendResponse::HigherVote),
    ]
}

#[test]
fn disk_space_survives_a_round_trip() {
    for disk_space in [None, Some(DiskSpace::Enough), Some(DiskSpace::Low), Some(DiskSpace::Full)] {
        assert_eq!(transport::disk_space_of(transport::disk_space_out(disk_space).into()), disk_space);
    }
    assert_eq!(transport::disk_space_of(77), None);
}

proptest! {
    #[test]
    fn writes_survive_a_round_trip(write in write(), cluster in cluster_id()) {
        let expected = (write.clone(), cluster);
        let id = write.id;
        let came = match kv::encode_write(write, cluster) {
            kv::WriteOut::Keys(request) => kv::decode_write(sent(&request), id),
            kv::WriteOut::Range(request) => kv::decode_delete_range(sent(&request), id),
        };
        prop_assert_eq!(came, Ok(expected));
    }

    #[test]
    fn reads_survive_a_round_trip(
        keys in vec(key(), 1..9), read in read(), scan in scan(), cluster in cluster_id(),
    ) {
        let get = Get { key: keys[0].clone(), read };
        prop_assert_eq!(kv::decode_get(sent(&kv::encode_get(get.clone(), cluster))), Ok((get, cluster)));
        let batch = BatchGet { delays_writes: keys.len() % 2 == 0, delay_id: (keys.len() as u64 % 3).try_into().ok(), keys, read };
        let came = kv::decode_batch_get(sent(&kv::encode_batch_get(batch.clone(), cluster)));
        prop_assert_eq!(came, Ok((batch, cluster)));
        let whole = kv::WholeScan {
            keys_max: scan.keys_max.into(),
            bytes_max: scan.bytes_max.into(),
            one_snapshot: true,
            scan: scan.clone(),
        };
        prop_assert_eq!(kv::decode_scan(sent(&kv::encode_scan(scan, cluster))), Ok((whole, cluster)));
    }

    #[test]
    fn keyspaces_survive_a_round_trip(
        name in "[a-z0-9._-]{1,64}", prefix in option::of(vec(any::<u8>(), 1..9)),
        hash in option::of((1u32..=16, 1u32..=256)), retired: bool,
    ) {
        let layout = hash.map_or(Layout::Ordered, |(bits, parts)| {
            Layout::Hash(Buckets { count: 1 << bits, parts: parts.min(1 << bits) })
        });
        let keyspace = Keyspace::new(name.parse().unwrap(), prefix.map(Key::from), layout).unwrap();
        let known = vec![Definition { keyspace: keyspace.clone(), retired }];
        let came = admin::keyspaces_of(sent(&admin::keyspaces_out(known.clone())));
        prop_assert_eq!(came, Ok(known));
        let create = PlacementCommand::CreateKeyspace(keyspace);
        prop_assert_eq!(placement::command_of(sent(&placement::command_out(create.clone()))), Ok(create));
    }

    #[test]
    fn responses_survive_a_round_trip(
        found in vec(option::of(versioned()), 1..9), items in vec((key(), versioned()), 0..9),
        rest in option::of(range()), as_of in timestamp(), answered in answered(), id in id(),
        rest_snapshot in option::of(snapshot()), second in answered(),
        version in timestamp(), number in any::<u32>(), resume in option::of(key()),
        bucketed in any::<bool>(),
    ) {
        let unordered = bucketed.then(|| Unordered { resume: resume.clone() });
        let with_ttl = |found| quorate_base::types::request::StoredValue::new(found, quorate_base::types::Ttl::from_seconds(number));
        let found: Vec<_> = found.into_iter().map(|found| found.map(with_ttl)).collect();
        let one = found[0].clone();
        let came = kv::decode_get_response(sent(&kv::encode_get_response((one.clone(), answered))));
        prop_assert_eq!(came, Ok((one, answered)));
        let all = vec![answered, second];
        let batch = kv::encode_batch_get_response((found.clone(), all.clone())).unwrap();
        prop_assert_eq!(kv::decode_batch_get_response(sent(&batch), found.len()), Ok((found, all)));
        let items = items.into_iter().map(|(key, versioned)| KeyValue { key, versioned });
        let page = Page { ttls: Default::default(), items: items.collect(), rest, as_of, rest_snapshot, answered, unordered };
        prop_assert_eq!(kv::decode_scan_page(sent(&kv::encode_scan_page(page.clone()))), Ok(page));
        let done = WriteAnswer::done(version, number, resume);
        let range_done = kv::decode_delete_range_response(sent(&kv::encode_delete_range_response(done.clone(), answered, id).unwrap()));
        prop_assert_eq!(range_done, Ok((done, answered)));
        let failed = WriteAnswer::ConditionFailed { condition: number, actual: version };
        let numbers = vec![i64::MIN, i64::from(number)];
        let waited = Default::default();
        for outcome in [WriteAnswer::Done { version, deleted: number, resume: None, numbers, waited }, failed] {
            let came = kv::decode_write_response(sent(&kv::encode_write_response(outcome.clone(), answered, id)));
            prop_assert_eq!(came, Ok((outcome, answered)));
        }
    }

    #[test]
    fn splits_survive_a_round_trip(
        shard in 1..=u64::MAX, at in key(), cluster in cluster_id(),
        left in descriptor(), right in descriptor(),
    ) {
        let split = SplitShard { shard: ShardId(shard), at };
        let came = cluster::split_of(sent(&cluster::split_out(split.clone(), cluster)));
        prop_assert_eq!(came, Ok((split, cluster)));
        let done = (left.clone(), right.clone());
        let came = cluster::split_done_of(sent(&cluster::split_done_out(left, right)));
        prop_assert_eq!(came, Ok(done));
    }

    #[test]
    fn appends_survive_a_round_trip(append in append(), response in append_response()) {
        let came = transport::append_of(sent(&transport::append_out(append.clone())));
        prop_assert_eq!(came, Ok(append));
        let came = transport::appended_of(sent(&transport::appended_out(response)));
        prop_assert_eq!(came, Ok(response));
    }

    #[test]
    fn entries_with_a_gap_are_rejected(append in append(), at in any::<prop::sample::Index>()) {
        let mut append = append;
        prop_assume!(append.entries.len() + usize::from(append.previous.is_some()) > 1);
        let from = usize::from(append.previous.is_none());
        let at = from + at.index(append.entries.len() - from);
        append.entries[at].position.index += 1;
        prop_assert!(transport::append_of(transport::append_out(append)).is_err());
    }

    #[test]
    fn groups_of_shards_and_placement_survive_a_round_trip(shard in option::of(1..=u64::MAX), from in any::<u64>()) {
        let group = shard.map_or(GroupId::Placement, |shard| GroupId::Shard(ShardId(shard)));
        let route = Route { group, from: ReplicaId(from), to: ReplicaId(2) };
        prop_assert_eq!(transport::route_of(Some(sent(&transport::route_out(route)))), Ok(route));
    }

    #[test]
    fn decoding_arbitrary_bytes_never_panics(
        write in write(), scan in scan(), append in append(), noise in vec(any::<u8>(), 0..80),
        indexes in vec((any::<prop::sample::Index>(), any::<u8>()), 0..4),
    ) {
        let write = match kv::encode_write(write, None) {
            kv::WriteOut::Keys(request) => request.encode_to_vec(),
            kv::WriteOut::Range(request) => request.encode_to_vec(),
        };
        let scan = kv::encode_scan(scan, None).encode_to_vec();
        let append = transport::append_out(append).encode_to_vec();
        for mut bytes in [write, scan, append, noise] {
            for (index, byte) in &indexes {
                if !bytes.is_empty() {
                    let index = index.index(bytes.len());
                    bytes[index] = *byte;
                }
            }
            decode_any::everything(&bytes);
        }
    }
}

#[test]
fn ranges_have_their_own_limit_and_no_key() {
    let id = RequestId::new(1, [1; 10]);
    let message = |keys: usize, ranges: usize| {
        let mut requirements = vec![Requirement::Key(KeyCondition::Exists { key: "k".into() }); keys];
        requirements.extend(vec![Requirement::NoOtherKeys(KeyRange::of_prefix(b"k")); ranges]);
        let kind = WriteKind::of(requirements, vec![Mutation::Delete { key: "k".into() }]);
        let kv::WriteOut::Keys(request) = kv::encode_write(Write { id, kind }, None) else {
            panic!("it deletes no range")
        };
        request
    };
    let (most, _) = kv::decode_write(message(KEYS_MAX, RANGES_MAX), id).unwrap();
    assert_eq!((most.conditions().count(), most.ranges().count()), (KEYS_MAX, RANGES_MAX));

    let mut with_key = message(0, 1);
    with_key.conditions[0].key = "k".into();
    for (request, field, reason) in [
        (message(0, RANGES_MAX + 1), "conditions", "17 ranges exceed the limit of 16"),
        (message(KEYS_MAX + 1, 1), "conditions", "1001 conditions exceed the limit of 1000"),
        (with_key, "conditions.key", "must be empty with no_other_keys, which has its own range"),
    ] {
        assert_eq!(kv::decode_write(request, id), Err(Error::invalid(field, reason)));
    }
}
