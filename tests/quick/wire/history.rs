//! The request between nodes for the history of the console.

use quorate::types::latencies::Latencies;
use quorate::types::report::Load;
use quorate::types::samples::{Answers, HistoryPart, HistoryQuery, NodeFacts, Sample, Traffic};
use quorate::types::{NodeId, ShardId};
use quorate::wire::request::{InternalRequest, InternalResponse, Request};

pub(super) fn request() -> Request {
    let query = HistoryQuery { known: [(NodeId(2), (10_000, 30_000))].into(), with_copies: true };
    Request::Internal(InternalRequest::History(query))
}

pub(super) fn response() -> InternalResponse {
    let answers = |bucket, failed| Answers { latencies: Latencies::of([(bucket, 7), (90, 1)]), failed };
    let sample = Sample {
        node: NodeId(2),
        end_ms: 40_000,
        traffic: Traffic {
            reads: answers(20, 1),
            writes: answers(30, 2),
            large_writes: answers(40, 6),
            large_write_waits: answers(50, 0).latencies,
            rejected: 3,
            failed_conditions: 4,
            crossing_writes: 5,
        },
        loads: vec![(ShardId(5), Load { operations: 4, bytes: 50 })],
        newest_shard: ShardId(9),
    };
    let facts = NodeFacts {
        disk: super::inspection::inspection().disk,
        version: "1.2.3".into(),
        engine: Some("sled".into()),
        memory_bytes: Some(6),
        watches: Some(0),
        last_backup_ms: Some(8),
    };
    let shard_starts = [(ShardId(5), "k".into())].into();
    InternalResponse::History(Box::new(HistoryPart { facts, samples: vec![sample], shard_starts }))
}
