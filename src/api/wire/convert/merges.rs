//! Converts the messages for merges in `transport.proto`. Pure.

use quorate_base::types::shard::{Epoch, MergeAttempt, MergeResult};
use quorate_base::types::{ShardId, Timestamp};

use crate::error::{Error, Result};
use crate::wire::convert::transport::{position_of, position_out};
use crate::wire::convert::{cluster, required};
use crate::wire::merge::{FrozenShard, MergeReadiness, MergeReply, MergeRequest};
use crate::wire::proto::v1;
use crate::wire::proto::v1::{merge_request as request, merge_response as response};

pub fn request_out(request: MergeRequest) -> v1::MergeRequest {
    let step = match request {
        MergeRequest::CheckReplicas { left, right } => {
            request::Step::Look(request::Look { left: left.0, right: right.0 })
        }
        MergeRequest::Freeze { shard, attempt, epoch } => request::Step::Freeze(request::Freeze {
            shard: shard.0,
            attempt: Some(encode_attempt(attempt)),
            conf_epoch: epoch.conf,
            bounds_epoch: epoch.bounds,
        }),
        MergeRequest::Unfreeze { shard, attempt, settled } => request::Step::Unfreeze(request::Unfreeze {
            shard: shard.0,
            attempt: Some(encode_attempt(attempt)),
            settled: Some(position_out(settled)),
        }),
        MergeRequest::MergeResult { right, attempt } => {
            request::Step::Fate(request::Fate { right: right.0, attempt: Some(encode_attempt(attempt)) })
        }
        MergeRequest::RemainingReplicas(shards) => {
            request::Step::Remains(request::Remains { shards: numbers(shards) })
        }
    };
    v1::MergeRequest { step: Some(step) }
}

pub fn request_of(request: v1::MergeRequest) -> Result<MergeRequest> {
    Ok(match required("step", request.step)? {
        request::Step::Look(look) => {
            MergeRequest::CheckReplicas { left: ShardId(look.left), right: ShardId(look.right) }
        }
        request::Step::Freeze(freeze) => MergeRequest::Freeze {
            shard: ShardId(freeze.shard),
            attempt: decode_attempt("freeze.attempt", freeze.attempt)?,
            epoch: Epoch { conf: freeze.conf_epoch, bounds: freeze.bounds_epoch },
        },
        request::Step::Unfreeze(unfreeze) => MergeRequest::Unfreeze {
            shard: ShardId(unfreeze.shard),
            attempt: decode_attempt("unfreeze.attempt", unfreeze.attempt)?,
            settled: position_of(required("unfreeze.settled", unfreeze.settled)?),
        },
        request::Step::Fate(fate) => MergeRequest::MergeResult {
            right: ShardId(fate.right),
            attempt: decode_attempt("fate.attempt", fate.attempt)?,
        },
        request::Step::Remains(remains) => MergeRequest::RemainingReplicas(shards(remains.shards)),
    })
}

pub fn reply_out(reply: MergeReply) -> v1::MergeResponse {
    let reply = match reply {
        MergeReply::CheckReplicas(readiness) => response::Reply::Look(response::Look {
            unfit: match readiness {
                MergeReadiness::Ready => String::new(),
                MergeReadiness::NotReady(reason) => reason,
            },
        }),
        MergeReply::Freeze(still) => response::Reply::Freeze(response::Freeze {
            right: Some(cluster::shard_out(still.right)),
            position: Some(position_out(still.position)),
            above: still.above.0,
        }),
        MergeReply::Unfreeze => response::Reply::Unfreeze(response::Unfreeze {}),
        MergeReply::MergeResult(result, position) => response::Reply::Fate(response::Fate {
            fate: encode_merge_result(result).into(),
            position: Some(position_out(position)),
        }),
        MergeReply::RemainingReplicas(shards) => {
            response::Reply::Remains(response::Remains { shards: numbers(shards) })
        }
    };
    v1::MergeResponse { reply: Some(reply) }
}

pub fn reply_of(response: v1::MergeResponse) -> Result<MergeReply> {
    Ok(match required("reply", response.reply)? {
        response::Reply::Look(look) if look.unfit.is_empty() => {
            MergeReply::CheckReplicas(MergeReadiness::Ready)
        }
        response::Reply::Look(look) => MergeReply::CheckReplicas(MergeReadiness::NotReady(look.unfit)),
        response::Reply::Freeze(freeze) => MergeReply::Freeze(FrozenShard {
            right: cluster::shard_of(required("freeze.right", freeze.right)?)?,
            position: position_of(required("freeze.position", freeze.position)?),
            above: Timestamp(freeze.above),
        }),
        response::Reply::Unfreeze(_) => MergeReply::Unfreeze,
        response::Reply::Fate(fate) => MergeReply::MergeResult(
            decode_merge_result(fate.fate)?,
            position_of(required("fate.position", fate.position)?),
        ),
        response::Reply::Remains(remains) => MergeReply::RemainingReplicas(shards(remains.shards)),
    })
}

fn encode_attempt(attempt: MergeAttempt) -> v1::MergeAttempt {
    v1::MergeAttempt {
        bounds: attempt.bounds,
        prepared: Some(position_out(attempt.prepared)),
        left: attempt.left.0,
    }
}

fn decode_attempt(field: &str, attempt: Option<v1::MergeAttempt>) -> Result<MergeAttempt> {
    let attempt = required(field, attempt)?;
    Ok(MergeAttempt {
        bounds: attempt.bounds,
        prepared: position_of(required("attempt.prepared", attempt.prepared)?),
        left: ShardId(attempt.left),
    })
}

fn encode_merge_result(fate: MergeResult) -> v1::MergeFate {
    match fate {
        MergeResult::Open => v1::MergeFate::Open,
        MergeResult::Absorbed => v1::MergeFate::Absorbed,
        MergeResult::Cancelled => v1::MergeFate::Cancelled,
        MergeResult::Unknown => v1::MergeFate::Unknown,
    }
}

fn decode_merge_result(number: i32) -> Result<MergeResult> {
    match v1::MergeFate::try_from(number) {
        Ok(v1::MergeFate::Open) => Ok(MergeResult::Open),
        Ok(v1::MergeFate::Absorbed) => Ok(MergeResult::Absorbed),
        Ok(v1::MergeFate::Cancelled) => Ok(MergeResult::Cancelled),
        Ok(v1::MergeFate::Unknown) => Ok(MergeResult::Unknown),
        Ok(v1::MergeFate::Unspecified) | Err(_) => {
            let reason = format!("{number} is not a known MergeFate");
            Err(Error::invalid("fate.fate", reason))
        }
    }
}

fn numbers(shards: Vec<ShardId>) -> Vec<u64> {
    shards.into_iter().map(|shard| shard.0).collect()
}

fn shards(numbers: Vec<u64>) -> Vec<ShardId> {
    numbers.into_iter().map(ShardId).collect()
}
