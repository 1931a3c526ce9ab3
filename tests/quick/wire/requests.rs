//! The node's side of the stream `Kv.Requests`, as a plain gRPC client sees it.

use quorate::server::ports::grpc::request_stream::REQUESTS_MAX;
use quorate::server::ports::request_budget::CALLS_OPEN_MAX;
use quorate::wire::batch::{Encoded, EncodedRequest, RequestBatch};
use quorate::wire::proto::v1::numbered_answer::Kind as Answer;
use quorate::wire::proto::v1::numbered_request::{Cancel, Kind};
use tokio::time::advance;

use super::*;
use crate::support::requests::{PlainClient, PlainStream, each_kind, numbered, outcome};

/// A node without limits that matter here, and its client. The window of the client holds only a few answers.
async fn connected() -> (Node, PlainClient) {
    let node = start_with(IdentityCell::of(identity(2)), 4 * REQUESTS_MAX, Duration::from_secs(3_600)).await;
    let endpoint = tonic::transport::Endpoint::new(format!("http://{}", node.clients)).unwrap();
    let channel = endpoint.initial_stream_window_size(64 * 1024).connect().await.unwrap();
    (node, PlainClient { channel, token: None })
}

fn get_request(number: u64, key: &str) -> v1::NumberedRequest {
    let [get, ..] = each_kind(key);
    numbered(number, get)
}

fn put_request(number: u64, key: &str) -> v1::NumberedRequest {
    let [_, _, put, ..] = each_kind(key);
    numbered(number, put)
}

fn follow_request(number: u64, key: &str) -> v1::NumberedRequest {
    let [.., follow] = each_kind(key);
    numbered(number, follow)
}

fn code(answer: &Answer) -> Code {
    outcome(answer).0
}

/// The requests that have arrived since the last time, with their time limits.
fn take_arrived(node: &Node) -> Vec<String> {
    let calls = std::mem::take(&mut *node.fake.calls.lock().unwrap());
    calls.iter().map(|call| format!("{:?}", (&call.request, call.deadline, call.forwarded))).collect()
}

#[tokio::test]
async fn each_kind_of_request_arrives_and_is_answered_as_its_call() {
    let _clock = stop_clock();
    let (node, client) = connected().await;
    let mut stream = client.open().await;
    let too_long = "k".repeat(3_000);
    for (key, timeout_ms, failures) in [("k", 0, 0), ("k", 700, 0), ("no space", 0, 3), (&too_long[..], 0, 6)]
    {
        let mut failed = 0;
        for kind in each_kind(key) {
            let request = v1::NumberedRequest { timeout_ms, ..numbered(7, kind) };
            let as_call = (client.call(request.clone()).await, take_arrived(&node));
            let in_stream = (stream.ask(request).await, take_arrived(&node));
            assert_eq!(in_stream, as_call);
            failed += usize::from(code(&in_stream.0) != Code::Ok);
        }
        assert_eq!(failed, failures, "{key}");
    }
}

#[tokio::test]
async fn a_wrong_request_gets_its_own_error_and_only_a_wrong_batch_ends_the_stream() {
    let _clock = stop_clock();
    let (node, client) = connected().await;
    let mut stream = client.open().await;
    let torn = Bytes::from_static(&[0x12, 9]);
    let undecodable =
        EncodedRequest { number: 1, kind: Some(Encoded::Put(torn.clone())), ..Default::default() };
    stream
        .send_batch(RequestBatch { requests: vec![prost::Message::encode_to_vec(&undecodable).into()] })
        .await;
    let (number, answer) = stream.answer().await;
    assert_eq!((number, code(&answer)), (1, Code::Internal), "{answer:?}");

    stream.send([get_request(2, "hang")]).await;
    let without_kind = v1::NumberedRequest { number: 3, ..Default::default() };
    for (request, field) in [(without_kind, "kind"), (put_request(2, "k"), "number")] {
        let Answer::Failure(failure) = stream.ask(request).await else { panic!("{field} was not refused") };
        let error = status::from_status(&status::of_failure(failure));
        assert!(matches!(&error, Some(Error::Invalid { field: named, .. }) if named == field), "{error:?}");
    }
    node.fake.released.cancel();
    assert!(matches!(stream.answer().await, (2, Answer::Get(_))));
    assert_eq!(take_arrived(&node).len(), 1, "only the get has arrived");

    stream.send_batch(RequestBatch { requests: vec![torn] }).await;
    assert_eq!(stream.message().await.unwrap_err().code(), Code::InvalidArgument);
}

#[tokio::test]
async fn a_slow_request_delays_no_other_and_has_its_own_time_limit() {
    let _clock = stop_clock();
    let (_node, client) = connected().await;
    let mut stream = client.open().await;
    let slow = v1::NumberedRequest { timeout_ms: 1_000, ..put_request(1, "hang") };
    stream.send([slow, get_request(2, "hang"), put_request(3, "k")]).await;
    assert!(matches!(stream.answer().await, (3, Answer::Put(_))));

    advance(Duration::from_secs(1)).await;
    let (1, Answer::Failure(late)) = stream.answer().await else { panic!("the put has not failed") };
    let error = status::from_status(&status::of_failure(late));
    assert!(matches!(error, Some(Error::Unknown { request, .. }) if request == made_id()), "{error:?}");
    assert_eq!(code(&stream.ask(get_request(4, "k")).await), Code::Ok);
}

#[tokio::test]
async fn a_stream_has_a_limit_of_requests_in_progress_that_does_not_count_watches() {
    let _clock = stop_clock();
    let (node, client) = connected().await;
    let mut stream = client.open().await;
    let last = REQUESTS_MAX as u64;
    stream.send([follow_request(0, "hang")]).await;
    stream.send((1..=last).map(|number| get_request(number, "hang"))).await;
    let refused = stream.ask(put_request(last + 1, "k")).await;
    assert!(matches!(&refused, Answer::Failure(failure) if failure.stream_full), "{refused:?}");
    assert_eq!(code(&refused), Code::ResourceExhausted);
    assert_eq!(code(&stream.ask(follow_request(last + 1, "k")).await), Code::Ok);
    assert!(node.fake.keys.lock().unwrap().is_empty(), "the refused put was applied");

    node.fake.released.cancel();
    for _ in 0..=last {
        assert_eq!(code(&stream.answer().await.1), Code::Ok);
    }
    assert_eq!(code(&stream.ask(put_request(last + 1, "k")).await), Code::Ok);
}

#[tokio::test]
async fn a_cancellation_ends_a_read_and_a_watch_but_not_a_write() {
    let _clock = stop_clock();
    let (node, client) = connected().await;
    let mut stream = client.open().await;
    stream.send([get_request(1, "hang"), follow_request(2, "hang"), put_request(3, "hang")]).await;
    stream.ask(get_request(4, "k")).await;
    for number in [1, 2] {
        assert_eq!(code(&stream.ask(numbered(number, Kind::Cancel(Cancel {}))).await), Code::Cancelled);
    }
    // Neither the write nor an unknown number gets an answer before the next request.
    stream.send([3, 99].map(|number| numbered(number, Kind::Cancel(Cancel {})))).await;
    stream.ask(get_request(4, "k")).await;
    node.fake.released.cancel();
    assert!(matches!(stream.answer().await, (3, Answer::Put(_))));
}

#[tokio::test]
async fn a_client_that_has_closed_its_side_gets_all_answers() {
    let _clock = stop_clock();
    let (node, client) = connected().await;
    let mut stream = client.open().await;
    stream.send([put_request(1, "hang"), get_request(2, "k")]).await;
    stream.close();
    assert!(matches!(stream.answer().await, (2, Answer::Get(_))));
    let_node_work(&client).await;
    node.fake.released.cancel();
    assert!(matches!(stream.answer().await, (1, Answer::Put(_))));
    assert_eq!(stream.message().await.unwrap(), None);
}

/// Makes calls on the same connection. The node shares the thread of the test, so afterwards it has done all that it can.
async fn let_node_work(client: &PlainClient) {
    for _ in 0..50 {
        assert_eq!(code(&client.call(put_request(0, "k")).await), Code::Ok);
    }
}

#[tokio::test]
async fn a_client_that_reads_nothing_is_not_read_and_loses_its_stream() {
    let _clock = stop_clock();
    let (node, client) = connected().await;
    fill(&node, 1, 1 << 20);
    let mut stream = client.open().await;
    stream.send((0..16 * REQUESTS_MAX as u64).map(|number| get_request(number, "000000"))).await;
    wait_for_get(&node, &client).await;
    let_node_work(&client).await;
    assert!(gets(&node) <= 4 * REQUESTS_MAX, "{} values were read", gets(&node));

    advance(Duration::from_secs(31)).await;
    let_node_work(&client).await;
    let mut values = 0;
    let status = loop {
        let answers = match stream.message().await {
            Ok(batch) => batch.expect("the stream has ended without an error").answers,
            Err(status) => break status,
        };
        values += answers.iter().filter(|answer| matches!(answer.kind, Some(Answer::Get(_)))).count();
        assert!(values <= 4, "the node has kept its answers");
    };
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
}

#[tokio::test]
async fn streams_that_are_not_read_leave_room_for_other_clients() {
    let _clock = stop_clock();
    let (node, client) = connected().await;
    fill(&node, 1, 3_900);
    let mut unread = Vec::new();
    // Together they have more answers than the port has permits.
    for _ in 0..20 {
        let mut stream = client.open().await;
        stream.send((0..2 * REQUESTS_MAX as u64).map(|number| get_request(number, "000000"))).await;
        let_node_work(&client).await;
        unread.push(stream);
    }
    assert!(gets(&node) > CALLS_OPEN_MAX, "{} values were read", gets(&node));
    let mut other = client.open().await;
    assert_eq!(code(&other.ask(get_request(1, "000000")).await), Code::Ok);
}

#[tokio::test]
async fn a_stream_with_many_refusals_is_read_more_slowly() {
    let _clock = stop_clock();
    let (node, client) = connected().await;
    let mut stream = client.open().await;
    for count in [1_000, 1_000, 10] {
        stream.send((0..count).map(|number| put_request(number, "no space"))).await;
        for _ in 0..count {
            assert_eq!(code(&stream.answer().await.1), Code::ResourceExhausted);
        }
    }
    stream.send([get_request(1, "k")]).await;
    let_node_work(&client).await;
    assert_eq!(gets(&node), 0);
    advance(Duration::from_millis(10)).await;
    assert_eq!(code(&stream.answer().await.1), Code::Ok);
}

/// Waits until the first get has arrived.
async fn wait_for_get(node: &Node, client: &PlainClient) {
    for _ in 0..100 {
        if gets(node) > 0 {
            return;
        }
        let_node_work(client).await;
    }
    panic!("no get has arrived");
}

fn gets(node: &Node) -> usize {
    let calls = node.fake.calls.lock().unwrap();
    calls.iter().filter(|call| matches!(call.request, Request::Keys(KeyRequest::Get(_)))).count()
}

#[tokio::test]
async fn a_stopping_node_says_so_refuses_further_requests_and_answers_the_others() {
    let _clock = stop_clock();
    let (node, client) = connected().await;
    let mut stream = client.open().await;
    stream.send([put_request(1, "hang")]).await;
    node.fake.hanging.notified().await;
    node.stop.cancel();
    assert!(stream.message().await.unwrap().unwrap().closing);
    let Answer::Failure(refused) = stream.ask(put_request(2, "k")).await else { panic!("it was applied") };
    let error = status::from_status(&status::of_failure(refused));
    assert!(matches!(error, Some(Error::Unavailable { .. })), "{error:?}");

    // The client does not close its side.
    advance(Duration::from_secs(1)).await;
    node.fake.released.cancel();
    assert!(matches!(stream.answer().await, (1, Answer::Put(_))));
    assert_eq!(stream.message().await.unwrap(), None);
    assert_eq!(take_arrived(&node).len(), 1);
}

#[tokio::test]
async fn idle_streams_keep_the_buffers_of_large_messages_only_within_the_budget() {
    let _clock = stop_clock();
    let (_node, client) = connected().await;
    let large = v1::NumberedRequest { traceparent: "-".repeat(8_000_000), ..get_request(1, "k") };
    let mut streams = Vec::new();
    for expected in [Code::Ok; 33].into_iter().chain([Code::Unavailable]) {
        let mut stream = client.open().await;
        stream.send([large.clone()]).await;
        assert_eq!(code(&next_answer(&mut stream).await), Code::Ok);
        stream.send([get_request(2, "k")]).await;
        assert_eq!(code(&next_answer(&mut stream).await), expected);
        streams.push(stream);
    }
}

/// Skips messages without answers.
async fn next_answer(stream: &mut PlainStream) -> Answer {
    loop {
        if let Some(answer) = stream.message().await.unwrap().unwrap().answers.pop() {
            return answer.kind.unwrap();
        }
    }
}
