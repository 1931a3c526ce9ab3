//! Converts the messages for writes to several shards in `transport.proto`. Steps and outcomes are encoded as in log
//! entries and their results. Pure.

use std::num::NonZeroU64;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;

use quorate_base::codec::value;
use quorate_base::types::transaction::{Attempt, AttemptState};
use quorate_base::types::{RequestId, ShardId, Timestamp};

use crate::error::{Error, Result};
use crate::wire::proto::v1;
use crate::wire::request::{AttemptQuestion, HoldAction, HoldKeys, StepAnswer, StepRequest};

const FORMAT: u8 = 1;

pub fn step_out(request: StepRequest) -> v1::ApplyStepRequest {
    v1::ApplyStepRequest { step: encoded(&request.step), may_wait: request.may_wait }
}

pub fn step_of(request: v1::ApplyStepRequest) -> Result<StepRequest> {
    Ok(StepRequest { step: decoded("step", &request.step)?, may_wait: request.may_wait })
}

pub fn outcome_out(StepAnswer { outcome, sums }: StepAnswer) -> v1::ApplyStepResponse {
    v1::ApplyStepResponse { outcome: encoded(&outcome), sums }
}

pub fn outcome_of(response: v1::ApplyStepResponse) -> Result<StepAnswer> {
    Ok(StepAnswer { outcome: decoded("outcome", &response.outcome)?, sums: response.sums })
}

pub fn question_out(question: AttemptQuestion) -> v1::AttemptStateRequest {
    let AttemptQuestion { attempt: Attempt { shard, term, number }, first_key } = question;
    v1::AttemptStateRequest { first_key, shard: shard.0, term, number }
}

pub fn question_of(request: v1::AttemptStateRequest) -> Result<AttemptQuestion> {
    let v1::AttemptStateRequest { first_key, shard, term, number } = request;
    Ok(AttemptQuestion { attempt: Attempt { shard: ShardId(shard), term, number }, first_key })
}

pub fn state_out(state: AttemptState) -> v1::AttemptStateResponse {
    match state {
        AttemptState::Running => v1::AttemptStateResponse { running: true, committed: 0 },
        AttemptState::Finishing(at) => v1::AttemptStateResponse { running: true, committed: at.0 },
        AttemptState::Committed(at) => v1::AttemptStateResponse { running: false, committed: at.0 },
        AttemptState::Ended => v1::AttemptStateResponse { running: false, committed: 0 },
    }
}

pub fn state_of(response: v1::AttemptStateResponse) -> AttemptState {
    let committed = (response.committed != 0).then_some(Timestamp(response.committed));
    AttemptState::of(response.running, committed)
}

pub fn hold_out(HoldKeys { read, keys, action }: HoldKeys) -> v1::HoldKeysRequest {
    let delay_id = match action {
        HoldAction::Hold | HoldAction::Release => None,
        HoldAction::DelayWrites(id) => id,
        HoldAction::EndDelay(id) => Some(id),
    };
    v1::HoldKeysRequest {
        read: Bytes::copy_from_slice(&read.0),
        keys,
        release: matches!(action, HoldAction::Release | HoldAction::EndDelay(_)),
        delay_writes: matches!(action, HoldAction::DelayWrites(_)),
        delay_id: delay_id.map_or(0, NonZeroU64::get),
    }
}

pub fn hold_of(request: v1::HoldKeysRequest) -> Result<HoldKeys> {
    let read = request.read[..].try_into().map_err(|_| Error::invalid("read", "must have 16 bytes"))?;
    let delay_id = NonZeroU64::new(request.delay_id);
    let action = match (request.release, request.delay_writes) {
        (true, _) => delay_id.map_or(HoldAction::Release, HoldAction::EndDelay),
        (false, true) => HoldAction::DelayWrites(delay_id),
        (false, false) => HoldAction::Hold,
    };
    Ok(HoldKeys { read: RequestId(read), keys: request.keys, action })
}

fn encoded(value: &impl Serialize) -> Bytes {
    value::encode(FORMAT, value).into()
}

fn decoded<T: DeserializeOwned>(field: &'static str, bytes: &[u8]) -> Result<T> {
    value::decode(field, FORMAT, bytes).map_err(|error| Error::invalid(field, error.to_string()))
}
