//! Requests between nodes for writes to several shards.

use std::time::Duration;

use quorate::types::transaction::{Attempt, AttemptState, Finish, Protect, Step, StepOutcome};
use quorate::types::{KeyRange, RequestId, ShardId, Timestamp};
use quorate::wire::request::{
    AttemptQuestion, HoldAction, HoldKeys, InternalRequest, InternalResponse, KeyspaceClosure, Request,
    StepAnswer, StepRequest,
};

const ATTEMPT: Attempt = Attempt { shard: ShardId(5), term: 3, number: 7 };

pub(super) fn requests() -> Vec<Request> {
    let finish = Finish { attempt: ATTEMPT, range: KeyRange::of_prefix(b"k"), committed: Some(Timestamp(9)) };
    let protect = Protect {
        attempt: ATTEMPT,
        first_key: "a".into(),
        request: RequestId([3; 16]),
        range: KeyRange::of_prefix(b"k"),
    };
    let question = |key: &'static str| AttemptQuestion { attempt: ATTEMPT, first_key: key.into() };
    let closure = |lasts| KeyspaceClosure { keyspace: "orders".parse().unwrap(), attempt: 7, lasts };
    let requests = [
        InternalRequest::ApplyStep(Box::new(StepRequest { step: Step::Finish(finish), may_wait: true })),
        InternalRequest::ApplyStep(Box::new(StepRequest { step: Step::Protect(protect), may_wait: true })),
        InternalRequest::AttemptState(question("running")),
        InternalRequest::AttemptState(question("finishing")),
        InternalRequest::AttemptState(question("committed")),
        InternalRequest::AttemptState(question("ended")),
        InternalRequest::HasChanged(vec!["k".into(), "l".into()], Timestamp(8)),
        InternalRequest::HasChanged(vec!["k".into()], Timestamp(9)),
        InternalRequest::HoldKeys(HoldKeys {
            read: RequestId([3; 16]),
            keys: vec!["k".into()],
            action: HoldAction::DelayWrites(7.try_into().ok()),
        }),
        InternalRequest::CloseKeyspace(closure(Some(Duration::from_secs(3)))),
        InternalRequest::CloseKeyspace(closure(None)),
        InternalRequest::Clock,
        InternalRequest::LeaseTimes("etcd".parse().unwrap(), Timestamp(8)),
        InternalRequest::LeaseTimes("etcd".parse().unwrap(), Timestamp(9)),
    ];
    requests.into_iter().map(Request::Internal).collect()
}

pub(super) fn outcome(request: &StepRequest) -> InternalResponse {
    let rest = request.may_wait.then(|| "k5".into());
    if matches!(request.step, Step::Protect(_)) {
        return InternalResponse::ApplyStep(StepOutcome::Protected { timestamp: Timestamp(7), rest }.into());
    }
    InternalResponse::ApplyStep(StepAnswer {
        outcome: StepOutcome::Finished { rest },
        sums: vec![i64::MIN, 0, 7],
    })
}

pub(super) fn state(question: &AttemptQuestion) -> InternalResponse {
    InternalResponse::AttemptState(match &question.first_key[..] {
        b"running" => AttemptState::Running,
        b"finishing" => AttemptState::Finishing(Timestamp(3)),
        b"committed" => AttemptState::Committed(Timestamp(4)),
        _ => AttemptState::Ended,
    })
}
