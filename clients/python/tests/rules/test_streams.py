"""The state of a stream of requests."""

import pytest

from quorate._rules import streams
from quorate._rules.effects import GET, SCAN, WRITE, Call
from quorate._rules.streams import Phase, RequestStream
from quorate.v1.kv_pb2 import AnswerBatch, GetRequest, RequestBatch, ScanRequest, WriteRequest

from .script import done, found, status_of

READ = Call("a", GET, GetRequest(key=b"k"), 2)
CHANGE = Call("a", WRITE, WriteRequest(), 2)


@pytest.fixture
def stream():
    stream = RequestStream("a", 0)
    stream.receive(b"", 0)
    return stream


def written(stream):
    return [
        (each.number, each.WhichOneof("kind"))
        for each in RequestBatch.FromString(stream.take_batch()).requests
    ]


def sent(stream, *calls, now=0):
    requests = [stream.submit(call, None, now) for call in calls]
    stream.take_batch()
    return requests


def answer(stream, *answers, now=0, closing=False):
    stream.receive(AnswerBatch(answers=answers, closing=closing).SerializeToString(), now)


def test_only_concurrent_small_gets_and_writes_fit():
    calls = [READ, CHANGE, Call("a", SCAN, ScanRequest(), 2), Call("a", WRITE, WriteRequest(), 2, True)]
    assert [streams.fits_stream(call, streams.CONCURRENT_MIN) for call in calls] == [True, True, False, False]
    assert not streams.fits_stream(READ, 1)


def test_stream_takes_no_request_before_its_first_answer_and_gives_up_for_a_minute():
    stream = RequestStream("a", 0)
    assert stream.submit(READ, None, 0) is None
    stream.check_times(2)
    assert (stream.phase, stream.next_opening_at) == (Phase.ENDED, 62)


def test_requests_share_a_message_and_get_their_own_answers_in_any_order(stream):
    read, write, refused = (stream.submit(call, None, 0) for call in (READ, CHANGE, CHANGE))
    assert written(stream) == [(1, "get"), (2, "write"), (3, "write")]
    answer(stream, {"number": 3, "failure": {"details": status_of("no_space")}}, {"number": 9, "get": {}})
    answer(stream, {"number": 2, "write": done(7)}, {"number": 1, "get": found(b"v")}, {"number": 1})
    assert stream.take_ended() == [refused, write, read]
    assert (read.outcome, write.outcome) == (found(b"v"), done(7))
    assert (refused.outcome.reason, refused.outcome.may_be_applied) == ("NO_SPACE", False)


def test_message_has_a_limited_size_and_no_request_gets_the_default_time(stream):
    for _ in range(7):
        stream.submit(Call("a", WRITE, WriteRequest(keyspace="k" * 60_000), 0), None, 0)
    batches = [RequestBatch.FromString(stream.take_batch()).requests for _ in range(2)]
    assert [[request.timeout_ms for request in batch] for batch in batches] == [[1] * 5, [1] * 2]


def test_broken_stream_makes_only_written_requests_uncertain(stream):
    [write], unsent = sent(stream, CHANGE), stream.submit(CHANGE, None, 0)
    stream.end(0.5, "connection reset", streams.PAUSE_SHORT)
    assert (write.outcome.may_be_applied, write.outcome.is_from_node) == (True, False)
    assert (unsent.outcome, unsent.as_call(0.5).timeout) == (None, 1.5)
    assert stream.take_ended() == [unsent, write]


def test_closing_stream_sends_nothing_more_and_still_delivers(stream):
    [write], unsent = sent(stream, CHANGE), stream.submit(CHANGE, None, 0)
    answer(stream, closing=True)
    assert (stream.take_ended(), stream.submit(READ, None, 0), written(stream)) == ([unsent], None, [])
    stream.check_times(1.5)
    answer(stream, {"number": 1, "write": done()}, now=1.5)
    stream.end(1.5, "the stream has ended", streams.PAUSE_LONG)
    assert (write.outcome, stream.next_opening_at) == (done(), 1)


def test_abandoned_read_is_cancelled_if_it_was_sent(stream):
    for request in [*sent(stream, READ, CHANGE), stream.submit(READ, None, 0)]:
        stream.abandon(request)
    assert written(stream) == [(1, "cancel")]
    answer(stream, {"number": 1, "failure": {"code": 1}}, {"number": 2, "write": done()})
    assert stream.take_ended() == []


@pytest.mark.parametrize(("is_silent", "phase"), [(True, Phase.RETIRED), (False, Phase.OPEN)])
def test_timeout_retires_only_a_silent_stream(stream, is_silent, phase):
    requests = [*sent(stream, CHANGE, READ), stream.submit(CHANGE, None, 0)]
    if not is_silent:
        answer(stream, now=1)
    stream.check_times(1.9)
    assert stream.take_ended() == []
    stream.check_times(2)
    assert (stream.phase, len(stream.take_ended())) == (phase, 3)
    assert [request.outcome.may_be_applied for request in requests] == [True, True, False]
    assert written(stream) == ([] if is_silent else [(2, "cancel")])


def test_reads_are_calls_for_a_second_after_a_large_answer(stream):
    sent(stream, READ)
    answer(stream, {"number": 1, "get": found(bytes(70_000))})
    taken = [stream.submit(call, None, now) for call, now in [(READ, 0.9), (CHANGE, 0.9), (READ, 1)]]
    assert [request is not None for request in taken] == [False, True, True]


def test_refused_credentials_retire_the_stream_so_that_certificates_are_read_again(stream):
    sent(stream, READ)
    answer(stream, {"number": 1, "failure": {"details": status_of("unauthenticated")}})
    assert (stream.phase, stream.cause.reason) == (Phase.RETIRED, "UNAUTHENTICATED")


def test_idle_stream_ends_even_if_the_node_does_not_end_it(stream):
    phases = []
    for now in (0.9, 1, 1.9, 2):
        stream.check_times(now)
        phases.append(stream.phase)
    assert phases == [Phase.OPEN, Phase.RETIRED, Phase.RETIRED, Phase.ENDED]
    assert stream.next_opening_at == 1


def test_long_attempt_lasts_only_while_the_node_answers_others(stream):
    slow, quick = sent(stream, Call("a", WRITE, WriteRequest(), 9), CHANGE)
    answer(stream, {"number": 2, "write": done(7)}, now=1.5)
    stream.check_times(3)
    assert (stream.take_ended(), stream.next_expiry()) == ([quick], 3.5)

    stream.check_times(3.5)
    assert (stream.take_ended(), slow.outcome.may_be_applied, stream.phase) == ([slow], True, Phase.RETIRED)
