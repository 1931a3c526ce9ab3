"""Request ids, unknown outcomes and range deletions."""

import os
import pickle
import re
from copy import deepcopy
from pathlib import Path
from uuid import UUID

import pytest

import quorate
from quorate import ops
from quorate._rules.arguments import key_range
from quorate._rules.effects import Environment
from quorate._rules.ids import RequestIds, wall_ms_of
from quorate.v1.error_pb2 import EFFECT_NONE, EFFECT_UNKNOWN
from quorate.v1.kv_pb2 import ROLE_FOLLOWER, ROLE_LEADER, DeleteRangeResponse

from .script import BROKEN, NO_LEADER, SILENCE, UNKNOWN, WALL_MS, Script, condition_failed, done, refusal

HOUR_MS = 3_600_000
AHEAD = refusal("clock_ahead", HOUR_MS)
BEHIND = refusal("too_late_to_know", effect=EFFECT_UNKNOWN, behind_ms=HOUR_MS)
FULL = refusal("keyspace_full")


def put(script, request_id=None):
    return script.run(script.keys.put(ops.put("k", "v"), [], request_id))


def ids(script):
    return [UUID(bytes=request.request_id) for request in script.requests]


def test_attempts_of_a_write_are_equal_and_the_next_write_has_a_new_id():
    script = Script(BROKEN, UNKNOWN, done(7), done(8))
    assert (put(script), put(script)) == (7, 8)
    first, second, third, other = script.requests
    assert first == second == third
    assert other.request_id != first.request_id
    assert (ids(script)[0].version, wall_ms_of(ids(script)[0])) == (7, WALL_MS)


@pytest.mark.parametrize(("role", "offset_ms"), [(ROLE_LEADER, HOUR_MS), (ROLE_FOLLOWER, 0)])
def test_ids_follow_the_clock_of_leaders_only(role, offset_ms):
    script = Script(done(role=role, timestamp=(WALL_MS + HOUR_MS) << 16), done())
    put(script), put(script)
    assert wall_ms_of(ids(script)[1]) == WALL_MS + offset_ms


PAUSE_MS, PAUSE_MAX_MS = 400, 700
ANSWERS = {"done": done(), "broken": BROKEN, "silence": SILENCE}
PAUSES_MS = {
    **dict.fromkeys(("unavailable", "overloaded", "full_port"), PAUSE_MS),
    **{"not_leader": 0, "timeout": 50, "unknown": 50, "clock_ahead": HOUR_MS},
}
DETAILS = {
    "clock_behind": ("too_late_to_know", {"behind_ms": HOUR_MS}),
    "reused_id": ("invalid", {"field": "request_id"}),
    "full_port": ("overloaded", {"queue": "the node's limit of 8 client connections"}),
}


def named(attempt):
    """The answer with a name of outcomes.txt."""
    name, _, retry = attempt.partition(":")
    kind, fields = DETAILS.get(name, (name, {}))
    effect = EFFECT_UNKNOWN if kind in ("unknown", "internal", "too_late_to_know") else EFFECT_NONE
    pause_ms = PAUSES_MS.get(name)
    if retry:
        pause_ms = None if retry == "never" else max(pause_ms or 0, PAUSE_MS)
    retry = f"RETRY_{(retry or 'unspecified').upper()}"
    return ANSWERS.get(name) or refusal(kind, pause_ms, effect, retry, **fields)


class TimedScript(Script):
    """Records when each attempt begins and ends."""

    def __init__(self, *answers):
        super().__init__(*answers)
        self.times = []

    def answer(self, timeout):
        began = self.time
        answer = super().answer(timeout)
        self.times.append((began, self.time))
        return answer

    def retries(self):
        for index in range(1, len(self.times)):
            target = "same" if self.addresses[index] == self.addresses[index - 1] else "other"
            gap_ms = 1000 * (self.times[index][0] - self.times[index - 1][1])
            pause = "pause" if gap_ms <= PAUSE_MAX_MS else f"{gap_ms} ms"
            yield target if gap_ms < PAUSE_MS else f"{pause} {target}"


def test_writes_have_the_outcomes_of_all_libraries():
    cases = re.findall(r"(?m)^(\w.*?) +-> (.*)", (Path(__file__).parents[3] / "outcomes.txt").read_text())
    assert cases
    for attempts, expected in cases:
        script = TimedScript(*map(named, attempts.split(", ")))
        try:
            result = put(script) and "done"
        except quorate.UnknownOutcome as error:
            assert error.request_id == ids(script)[-1]
            result = "unknown"
        except quorate.QuorateError as error:
            result = error.reason.lower()
        count = {1: "one id", 2: "two ids"}[len(set(ids(script)))]
        actual = f"{result}, {count}; {', '.join(script.retries())}".removesuffix("; ")
        assert (actual, len(script.answers)) == (expected, 0), attempts


def test_node_that_was_never_reached_does_not_make_a_write_uncertain():
    script = Script(down="abc")
    with pytest.raises(quorate.Unavailable):
        put(script)
    assert script.calls == []


def test_write_with_the_id_of_the_caller_is_uncertain_and_keeps_its_id():
    script = Script(BEHIND)
    request_id = script.keys.sender.ids.new()
    with pytest.raises(quorate.UnknownOutcome) as raised:
        put(script, str(request_id))
    assert (raised.value.reason, ids(script)) == ("TOO_LATE_TO_KNOW", [request_id])


@pytest.mark.parametrize(("failure", "offset_ms"), [(AHEAD, -HOUR_MS), (BEHIND, HOUR_MS)])
def test_id_with_a_wrong_time_is_replaced_without_a_wait(failure, offset_ms):
    script = Script(failure, FULL, done())
    with pytest.raises(quorate.Full):
        put(script)
    put(script)
    assert [wall_ms_of(sent) - WALL_MS for sent in ids(script)] == [0, offset_ms, offset_ms]


def test_id_is_replaced_in_eight_attempts_at_most():
    script = Script(otherwise=AHEAD)
    with pytest.raises(quorate.Unavailable):
        put(script)
    assert len(set(ids(script))) == len(script.calls) == 8


@pytest.mark.parametrize("answers", [[UNKNOWN] * 500, [*[NO_LEADER] * 500, BEHIND]])
def test_write_without_a_timeout_outlasts_a_long_outage(answers):
    script = Script(*answers, done(7))
    assert script.run(script.keys.with_timeout(None).put(ops.put("k", "v"), [], None)) == 7
    assert script.time > 30


def test_resolve_sends_the_same_request_and_returns_the_result():
    script = Script(otherwise=UNKNOWN)
    with pytest.raises(quorate.UnknownOutcome) as first:
        put(script)
    script.otherwise = NO_LEADER
    with pytest.raises(quorate.UnknownOutcome) as second:
        first.value.resolve()
    script.otherwise = done(7)
    assert second.value.resolve() == 7
    assert all(request == script.requests[0] for request in script.requests)


def test_failed_condition_names_its_key():
    script = Script(condition_failed(1))
    with pytest.raises(quorate.ConditionFailed) as raised:
        script.run(script.keys.write([ops.delete("k")], [ops.absent("a"), ops.absent("b")]))
    assert (raised.value.key, raised.value.version, raised.value.index) == (b"b", 9, 1)


@pytest.mark.parametrize("answer", [UNKNOWN, FULL, condition_failed()])
def test_errors_can_be_pickled(answer):
    script = Script(otherwise=answer)
    with pytest.raises(quorate.QuorateError) as raised:
        script.run(script.keys.delete("k", [ops.present("k")], None))
    error, copy = raised.value, pickle.loads(pickle.dumps(raised.value))
    assert (type(copy), str(copy), copy.reason) == (type(error), str(error), error.reason)


def delete_prefix(script):
    return script.run(script.keys.delete_range(key_range("p", None, None), False))


def test_each_step_of_a_range_deletion_has_a_new_id():
    script = Script(DeleteRangeResponse(deleted=2, resume_key=b"p5"), DeleteRangeResponse(deleted=3))
    assert delete_prefix(script) == 5
    assert [request.resume_key for request in script.requests] == [b"", b"p5"]
    assert len(set(ids(script))) == 2
    assert [request.limit for request in script.requests] == [1_000, 1_000]


@pytest.mark.parametrize("failure", [UNKNOWN, NO_LEADER])
def test_interrupted_range_deletion_is_an_unknown_outcome_that_resolve_completes(failure):
    script = Script(DeleteRangeResponse(deleted=2, resume_key=b"p5"), otherwise=failure)
    with pytest.raises(quorate.UnknownOutcome) as raised:
        delete_prefix(script)
    script.answers += [DeleteRangeResponse(deleted=3, resume_key=b"p7"), DeleteRangeResponse(deleted=1)]
    assert raised.value.resolve() == 6
    assert [request.resume_key for request in script.requests[-2:]] == [b"p5", b"p7"]
    assert ids(script)[-2] == raised.value.request_id != ids(script)[-1]


@pytest.mark.parametrize(
    ("prefix", "start", "end", "is_all"),
    [("", None, None, False), (None, None, None, False), (None, "a", "", False), ("p", None, None, True)],
)
def test_deletion_of_more_keys_than_named_is_refused(prefix, start, end, is_all):
    with pytest.raises(quorate.Invalid):
        Script().keys.delete_range(key_range(prefix, start, end), is_all)


def test_child_of_a_fork_does_not_repeat_the_ids_of_its_parent():
    process_id = 1
    parent = RequestIds(Environment(lambda: 0, lambda: WALL_MS, os.urandom, lambda: process_id))
    first = parent.new()
    child = deepcopy(parent)
    of_parent = {first, *(parent.new() for _ in range(200))}
    process_id = 2
    assert len(of_parent | {child.new() for _ in range(200)}) == 401
