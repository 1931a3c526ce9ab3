//! Requests that a node forwards as frames of one stream.

use std::collections::HashSet;

use futures::future::{join_all, poll_immediate};

use super::*;

const CLUSTER: Option<ClusterId> = Some(ClusterId([1; 16]));

/// Writes of this size fill the window of a stream soon, and are still sent as frames.
const VALUE_BYTES: usize = 60_000;

fn forwarded(request: Request) -> Call {
    Call { forwarded: true, cluster: CLUSTER, ..call(request) }
}

/// Whether the last request arrived as a frame. Only a call names the cluster of its request.
fn came_as_frame(node: &RecordingNode) -> bool {
    let arrived = node.last_call();
    assert!(arrived.forwarded);
    arrived.cluster.is_none()
}

fn write(id: RequestId, value: usize) -> Request {
    let operation = Mutation::Put { key: "k".into(), value: vec![7; value].into() };
    let kind = WriteKind::Keys { conditions: vec![], operations: vec![operation] };
    Request::Keys(KeyRequest::Write(Write { id, kind }))
}

#[tokio::test]
async fn frequent_requests_are_frames_and_arrive_unchanged_with_their_answers() {
    let (node, remote) = pair().await;
    for request in one_of_each_request() {
        let is_frame = match &request {
            Request::Keys(KeyRequest::Get(_)) | Request::Internal(InternalRequest::ReadPosition(..)) => true,
            Request::Keys(KeyRequest::Write(write)) => matches!(write.kind, WriteKind::Keys { .. }),
            Request::Keys(_) => false,
            _ => continue,
        };
        let response = remote.call(forwarded(request.clone())).await.unwrap();
        let arrived = node.fake.last_call();
        assert_eq!(format!("{:?}", arrived.request), format!("{request:?}"));
        assert!(arrived.deadline > Duration::from_secs(4) && arrived.deadline <= Duration::from_secs(5));
        assert_eq!(response, node.fake.answer(request).unwrap());
        assert_eq!(came_as_frame(&node.fake), is_frame, "{:?}", arrived.request);
    }
    remote.call(forwarded(write(given_id(), 100_000))).await.unwrap();
    assert!(!came_as_frame(&node.fake), "a large write would delay others");

    let full = remote.call(forwarded(put("no space", ""))).await;
    assert_eq!(full, Err(Error::NoSpace { free_bytes: 12 }));
    let ahead = remote.call(forwarded(put("ahead", ""))).await;
    assert_eq!(ahead, Err(Error::ClockAhead { wait: Duration::from_millis(70) }));
    let invalid = remote.call(forwarded(get(""))).await;
    assert!(matches!(invalid, Err(Error::Invalid { .. })), "{invalid:?}");
}

#[tokio::test]
async fn frames_and_calls_name_the_client_for_which_they_are_forwarded() {
    let (node, remote) = pair().await;
    for origin in [Origin(u64::MAX), Origin::NODE] {
        for request in [get("k"), write(given_id(), 1), write(given_id(), 100_000)] {
            origin.around(remote.call(forwarded(request))).await.unwrap();
            assert_eq!(*node.fake.last_origin.lock().unwrap(), origin);
        }
    }
}

#[tokio::test]
async fn frames_and_calls_say_for_how_long_an_answer_the_sender_has_memory() {
    let (node, remote) = pair().await;
    for allowance in [Allowance(65_536), Allowance::UNLIMITED] {
        for request in [get("k"), write(given_id(), 100_000)] {
            allowance.around(remote.call(forwarded(request))).await.unwrap();
            assert_eq!(*node.fake.last_allowance.lock().unwrap(), Some(allowance));
        }
    }
}

#[tokio::test]
async fn a_request_without_an_answer_delays_no_other_and_ends_with_its_caller() {
    let node = start_with(IdentityCell::of(identity(2)), 2, Duration::ZERO).await;
    let channel = GrpcChannel::of_node(IdentityCell::of(identity(1)));
    channel.learn(node.member());
    let remote = channel.node(NodeId(2));
    let hang = async |request| {
        let hanging = tokio::spawn(remote.call(forwarded(request))).abort_handle();
        node.fake.hanging.notified().await;
        hanging
    };
    let first = hang(put("hang", "v")).await;
    for _ in 0..100 {
        remote.call(forwarded(put("k", "v"))).await.unwrap();
    }
    let appended = remote.append(route(GroupId::Placement), stream::iter([append(1)]).boxed());
    assert_eq!(appended.count().await, 1);

    let second = hang(get("hang")).await;
    let refused = remote.call(forwarded(put("k", "v"))).await;
    assert!(matches!(refused, Err(Error::Overloaded { .. })), "{refused:?}");
    for hanging in [first, second] {
        hanging.abort();
        while remote.call(forwarded(put("k", "v"))).await.is_err() {}
        let _again = hang(put("hang", "v")).await;
    }
}

#[tokio::test]
async fn a_forwarded_write_is_unknown_only_if_it_may_have_arrived() {
    let (node, relay, remote) = pair_over_relay().await;
    // Connects, which may take longer than the deadline below.
    remote.call(forwarded(put("k", "v"))).await.unwrap();
    let in_time = |request| Call { deadline: Duration::from_millis(80), ..forwarded(request) };
    let late = remote.call(in_time(put("hang", "v"))).await;
    assert!(matches!(late, Err(Error::Unknown { request, .. }) if request == given_id()), "{late:?}");
    let late = remote.call(in_time(get("hang"))).await;
    assert!(matches!(late, Err(Error::Timeout { .. })), "{late:?}");

    // From now on nothing arrives, and the connection accepts only some of the writes before it breaks.
    node.fake.calls.lock().unwrap().clear();
    let hanging = tokio::spawn(remote.call(forwarded(put("hang", "v"))));
    while node.fake.calls.lock().unwrap().is_empty() {
        tokio::task::yield_now().await;
    }
    relay.held.notify_waiters();
    let ids: Vec<RequestId> = (1..=210).map(|byte| RequestId::new(1, [byte; 10])).collect();
    let mut writes = join_all(ids.iter().map(|id| remote.call(forwarded(write(*id, VALUE_BYTES)))));
    assert!(poll_immediate(&mut writes).await.is_none());
    let read = poll_immediate(remote.call(forwarded(get("k")))).await;
    assert!(read.is_none());
    for _ in 0..1_000 {
        tokio::task::yield_now().await;
    }
    relay.broken.notify_one();
    let hanging = hanging.await.unwrap();
    assert!(matches!(hanging, Err(Error::Unknown { .. })), "{hanging:?}");
    let mut without_effect = HashSet::new();
    for (id, outcome) in ids.iter().zip(writes.await) {
        match outcome {
            Err(Error::Unknown { request, .. }) => assert_eq!(request, *id),
            Err(Error::Unavailable { .. }) => assert!(without_effect.insert(*id)),
            other => panic!("{other:?}"),
        }
    }
    assert!(!without_effect.is_empty() && without_effect.len() < ids.len(), "{}", without_effect.len());
    let arrived = node.fake.calls.lock().unwrap().clone();
    let arrived = arrived.iter().filter_map(|call| call.request.write_id());
    assert_eq!(arrived.filter(|id| without_effect.contains(id)).count(), 0);

    while remote.call(forwarded(put("k", "v"))).await.is_err() {}
    assert!(came_as_frame(&node.fake));
}

#[tokio::test]
async fn nothing_is_forwarded_from_or_to_an_outdated_node_until_it_is_upgraded() {
    let [sender, receiver] = [1, 2].map(|node| IdentityCell::of(identity(node)));
    let node = start(receiver.clone()).await;
    for (upgraded, outdated) in [(&sender, NodeId(2)), (&receiver, NodeId(1))] {
        let channel = GrpcChannel::of_node(sender.clone());
        channel.learn(member(&identity(2), &node.nodes.to_string(), ""));
        upgraded.set_outdated(outdated, true);
        let refusal = channel.node(NodeId(2)).call(forwarded(get("k"))).await.unwrap_err();
        assert!(refusal.to_string().contains("before 0.9.0; stop it"), "{refusal}");
        upgraded.set_outdated(outdated, false);
        channel.node(NodeId(2)).call(forwarded(get("k"))).await.unwrap();
    }
}
