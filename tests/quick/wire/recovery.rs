//! The requests of a recovery.

use quorate::types::recovery::{RecoveredShard, RecoveryReport, RecoveryRequest, UsersChoice};
use quorate::types::{KeyRange, NodeId, Position, ReplicaId, ShardId, Timestamp};
use quorate::wire::request::{
    AdminRequest, InternalRequest, NodeSurvey, Recover, RecoveryRun, RecoveryStep, ReplicaChange, Request,
};

pub(super) fn requests() -> Vec<Request> {
    [of_administrators(), of_nodes()].concat()
}

fn of_administrators() -> Vec<Request> {
    let request = |plan, users| RecoveryRequest {
        lost: vec!["n2".into(), "n3".into()],
        plan,
        accept_loss: true,
        users,
    };
    [(None, None), (None, Some(UsersChoice::Keep)), (Some("17".into()), Some(UsersChoice::Suspend))]
        .map(|(plan, users)| {
            Request::Admin(AdminRequest::Recover(Recover {
                request: request(plan, users),
                running: vec![NodeId(1)],
            }))
        })
        .into()
}

fn of_nodes() -> Vec<Request> {
    let step = RecoveryStep::Change(
        RecoveryRun { number: 1, random: 2 },
        ReplicaChange::Shards(Vec::new(), Vec::new(), Timestamp(3)),
    );
    let requests =
        [InternalRequest::SurveyNode(vec![NodeId(2)]), InternalRequest::RecoverNode(Box::new(step))];
    requests.map(Request::Internal).into()
}

pub(super) fn report(Recover { request, .. }: Recover) -> Box<RecoveryReport> {
    let shard = |last_contact| RecoveredShard {
        shard: ShardId(7),
        range: KeyRange::of_prefix(b"a"),
        node: "n1".into(),
        complete_up_to: Timestamp(8),
        last_contact,
    };
    Box::new(RecoveryReport {
        plan: "17".into(),
        placement: request.plan,
        shards: vec![shard(None), shard(Some(Timestamp(9)))],
        lost_ranges: vec![KeyRange::ALL],
        undecided_keys: vec!["k".into()],
        is_standby: true,
        users: vec!["ann".into(), "bob".into()],
        suspended_users: vec!["bob".into()],
    })
}

pub(super) fn survey(answering: Vec<NodeId>) -> Box<NodeSurvey> {
    Box::new(NodeSurvey {
        answering,
        removed: vec![ReplicaId(4)],
        with_lost_entries: [(ReplicaId(7), Position { term: 2, index: 9 })].into(),
        highest_bounds: 5,
        highest_timestamp: Timestamp(6),
        ..NodeSurvey::default()
    })
}
