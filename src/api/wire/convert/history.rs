//! Converts the history that nodes exchange for the console. Pure.

use quorate_base::types::latencies::Latencies;
use quorate_base::types::report::Load;
use quorate_base::types::samples::{Answers, HistoryPart, HistoryQuery, NodeFacts, Sample, Traffic};
use quorate_base::types::{Key, NodeId, ShardId};

use crate::error::{Error, Result};
use crate::wire::convert::inspection::{decode_disk, encode_disk};
use crate::wire::convert::required;
use crate::wire::proto::v1;
use crate::wire::proto::v1::history_sample::ShardLoad;
use crate::wire::proto::v1::read_history_request::Known;
use crate::wire::proto::v1::read_history_response::ShardStart;

pub fn query_out(query: HistoryQuery) -> v1::ReadHistoryRequest {
    let known = query.known.into_iter();
    let known = known.map(|(node, (first_ms, last_ms))| Known { node: node.0, first_ms, last_ms });
    v1::ReadHistoryRequest { known: known.collect(), with_copies: query.with_copies }
}

pub fn query_of(message: v1::ReadHistoryRequest) -> Result<HistoryQuery> {
    let known = message.known.iter().map(|known| (NodeId(known.node), (known.first_ms, known.last_ms)));
    Ok(HistoryQuery { known: known.collect(), with_copies: message.with_copies })
}

pub fn part_out(part: HistoryPart) -> v1::ReadHistoryResponse {
    let NodeFacts { version, engine, memory_bytes, watches, last_backup_ms, disk } = part.facts;
    let starts = part.shard_starts.into_iter().map(|(shard, key)| ShardStart { shard: shard.0, key });
    v1::ReadHistoryResponse {
        samples: part.samples.iter().map(encode_sample).collect(),
        shard_starts: starts.collect(),
        version,
        engine,
        memory_bytes,
        watches,
        last_backup_ms,
        disk: disk.map(encode_disk),
    }
}

pub fn part_of(message: v1::ReadHistoryResponse) -> Result<HistoryPart> {
    let v1::ReadHistoryResponse {
        samples,
        shard_starts,
        version,
        engine,
        memory_bytes,
        watches,
        last_backup_ms,
        disk,
    } = message;
    // A slice would keep the whole message in memory.
    let starts = shard_starts.iter().map(|start| (ShardId(start.shard), Key::copy_from_slice(&start.key)));
    Ok(HistoryPart {
        facts: NodeFacts {
            version,
            engine,
            memory_bytes,
            watches,
            last_backup_ms,
            disk: disk.map(decode_disk),
        },
        samples: samples.into_iter().map(decode_sample).collect::<Result<_>>()?,
        shard_starts: starts.collect(),
    })
}

fn encode_sample(sample: &Sample) -> v1::HistorySample {
    let load_out = |(shard, load): &(ShardId, Load)| ShardLoad {
        shard: shard.0,
        operations: load.operations,
        bytes: load.bytes,
    };
    v1::HistorySample {
        node: sample.node.0,
        end_ms: sample.end_ms,
        reads: Some(encode_answers(&sample.traffic.reads)),
        writes: Some(encode_answers(&sample.traffic.writes)),
        large_writes: Some(Box::new(encode_answers(&sample.traffic.large_writes))),
        large_write_waits: Some(Box::new(encode_answers(&Answers {
            latencies: sample.traffic.large_write_waits.clone(),
            failed: 0,
        }))),
        rejected: sample.traffic.rejected,
        failed_conditions: sample.traffic.failed_conditions,
        crossing_writes: sample.traffic.crossing_writes,
        loads: sample.loads.iter().map(load_out).collect(),
        newest_shard: sample.newest_shard.0,
    }
}

fn decode_sample(message: v1::HistorySample) -> Result<Sample> {
    let load_of = |ShardLoad { shard, operations, bytes }| (ShardId(shard), Load { operations, bytes });
    let reads = decode_answers(required("reads", message.reads)?)?;
    let writes = decode_answers(required("writes", message.writes)?)?;
    Ok(Sample {
        node: NodeId(message.node),
        end_ms: message.end_ms,
        traffic: Traffic {
            reads,
            writes,
            large_writes: decode_answers(*message.large_writes.unwrap_or_default())?,
            large_write_waits: decode_answers(*message.large_write_waits.unwrap_or_default())?.latencies,
            rejected: message.rejected,
            failed_conditions: message.failed_conditions,
            crossing_writes: message.crossing_writes,
        },
        loads: message.loads.into_iter().map(load_of).collect(),
        newest_shard: ShardId(message.newest_shard),
    })
}

fn encode_answers(answers: &Answers) -> v1::history_sample::Answers {
    let (buckets, counts) = answers.latencies.buckets().map(|(bucket, count)| (bucket as u32, count)).unzip();
    v1::history_sample::Answers { buckets, counts, failed: answers.failed }
}

fn decode_answers(message: v1::history_sample::Answers) -> Result<Answers> {
    if message.buckets.len() != message.counts.len() {
        return Err(Error::invalid("counts", "must have one number for each bucket"));
    }
    let buckets = message.buckets.into_iter().map(|bucket| bucket as usize);
    Ok(Answers { latencies: Latencies::of(buckets.zip(message.counts)), failed: message.failed })
}
