//! The cases of `clients/outcomes.txt`, which all libraries share.

use std::collections::VecDeque;
use std::sync::Mutex;

use futures::FutureExt;
use futures::future::{BoxFuture, pending, ready};
use futures::stream::BoxStream;
use quorate::types::log::Vote;
use quorate::types::node::Member;
use quorate::types::number::NoSum;
use quorate::wire::request::{
    AppendRequest, AppendResponse, Call, Channel, Response, Route, Service, SnapshotHeader,
};
use quorate::wire::retry_hint::{CallFailure, RetryHint};
use quorate::wire::status::reason;

use super::*;

const PAUSE: Duration = Duration::from_millis(400);
const PAUSE_MAX: Duration = Duration::from_millis(700);

/// An attempt that a node has received.
struct Received {
    address: String,
    id: RequestId,
    began: Instant,
    ended: Instant,
}

struct Script {
    answers: VecDeque<&'static str>,
    received: Vec<Received>,
}

/// Nodes that answer writes from a script, and other requests as the cluster does.
#[derive(Clone)]
struct ScriptedNode {
    cluster: Cluster,
    script: Arc<Mutex<Script>>,
    address: String,
}

impl Channel for ScriptedNode {
    fn node(&self, _id: NodeId) -> Arc<dyn Service> {
        unreachable!("a client calls addresses")
    }

    fn address(&self, address: &str) -> Arc<dyn Service> {
        Arc::new(ScriptedNode { address: address.to_owned(), ..self.clone() })
    }

    fn learn(&self, _member: Member) {}
}

impl Service for ScriptedNode {
    fn call(&self, call: Call) -> BoxFuture<'static, Result<Response, Error>> {
        self.cluster.address(&self.address).call(call)
    }

    fn call_with_hint(&self, call: Call) -> BoxFuture<'static, Result<Response, CallFailure>> {
        let node = self.cluster.address(&self.address);
        let Some(id) = call.request.write_id() else {
            return node.call_with_hint(call);
        };

        let mut script = self.script.lock().unwrap();
        let answer = script.answers.pop_front().expect("the case has a further attempt");
        let began = Instant::now();
        let ended = if answer == "silence" { began + call.deadline } else { began };
        script.received.push(Received { address: self.address.clone(), id, began, ended });

        match answer {
            "done" => node.call_with_hint(call),
            "silence" => pending().boxed(),
            _ => ready(Err(failure(answer, id))).boxed(),
        }
    }

    fn append(
        &self,
        _route: Route,
        _requests: BoxStream<'static, AppendRequest>,
    ) -> BoxStream<'static, Result<AppendResponse, Error>> {
        unreachable!("a client appends nothing")
    }

    fn snapshot(
        &self,
        _snapshot: SnapshotHeader,
        _chunks: BoxStream<'static, Result<Bytes, Error>>,
    ) -> BoxFuture<'static, Result<Vote, Error>> {
        unreachable!("a client sends no snapshot")
    }
}

fn failure(answer: &str, request: RequestId) -> CallFailure {
    let (name, hint) = answer.split_once(':').unwrap_or((answer, ""));
    let pause = if name == "clock_ahead" { Duration::from_millis(HOUR_MS) } else { PAUSE };
    let hint = match hint {
        "" => None,
        "here" => Some(RetryHint::Here(pause)),
        "elsewhere" => Some(RetryHint::Elsewhere(pause)),
        "never" => Some(RetryHint::Never),
        other => panic!("{other} is no hint"),
    };
    CallFailure { error: error_named(name, request), hint }
}

fn error_named(name: &str, request: RequestId) -> Error {
    let overloaded = |queue: &str| Error::Overloaded { queue: queue.into(), retry_after: PAUSE };
    match name {
        "broken" => Error::Unknown { request, reason: "connection reset".into() },
        "unavailable" => {
            Error::Unavailable { what: "s1".into(), reason: "no leader".into(), retry_after: PAUSE }
        }
        "not_leader" => not_leader(None),
        "overloaded" => overloaded("writes"),
        "full_port" => overloaded("the node's limit of 8 client connections"),
        "unknown" => Error::Unknown { request, reason: "no majority".into() },
        "timeout" => Error::Timeout { what: "write".into(), after: Duration::ZERO },
        "internal" => Error::Internal("a fault".into()),
        "invalid" => Error::invalid("key", "too long"),
        "reused_id" => Error::reused_request_id(),
        "no_space" => no_space(),
        "keyspace_full" => Error::KeyspaceFull { name: "orders".into(), limit_bytes: 1 },
        "permission_denied" => Error::PermissionDenied { user: "ann".into(), reason: "no role".into() },
        "no_sum" => Error::NoSum { key: "a".into(), reason: NoSum::OutOfRange },
        "spanning" => Error::Spanning { request, key: "b".into() },
        "too_late_to_know" => Error::TooLateToKnow { request, retry_window: Duration::ZERO },
        "clock_ahead" => clock_ahead(HOUR_MS),
        "clock_behind" => clock_behind(HOUR_MS),
        other => panic!("{other} is no attempt"),
    }
}

/// Where and when an attempt has followed the one before.
fn retry_between(earlier: &Received, later: &Received) -> String {
    let target = if later.address == earlier.address { "same" } else { "other" };
    match later.began.saturating_duration_since(earlier.ended) {
        gap if gap < PAUSE => target.to_owned(),
        gap if gap <= PAUSE_MAX => format!("pause {target}"),
        gap => format!("{gap:?} {target}"),
    }
}

#[tokio::test(start_paused = true)]
async fn writes_have_the_outcomes_of_all_libraries() {
    let lines = include_str!("../../../clients/outcomes.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (attempts, expected) = line.split_once(" -> ").unwrap();
        let answers = attempts.split(',').map(str::trim).collect();
        let script = Arc::new(Mutex::new(Script { answers, received: Vec::new() }));
        let nodes =
            ScriptedNode { cluster: Cluster::new(), script: Arc::clone(&script), address: String::new() };
        let endpoints = (1..=3).map(|node| format!("n{node}:7400")).collect();
        let sender = Sender::new(Arc::new(nodes), endpoints, ids(START_MS), Options::default()).unwrap();

        let result = match put(&Kv::new(Arc::new(sender)), "a").await {
            Ok(_) => "done".to_owned(),
            Err(error) if error.effect() == Effect::Unknown => "unknown".to_owned(),
            Err(error) => reason(&error).to_lowercase(),
        };

        let script = script.lock().unwrap();
        assert!(script.answers.is_empty(), "{line}");
        let mut ids: Vec<RequestId> = script.received.iter().map(|attempt| attempt.id).collect();
        ids.dedup();
        let retries: Vec<String> =
            script.received.windows(2).map(|pair| retry_between(&pair[0], &pair[1])).collect();
        let actual = format!("{result}, {}; {}", ["one id", "two ids"][ids.len() - 1], retries.join(", "));
        assert_eq!(actual.trim_end_matches("; "), expected, "{line}");
    }
}
