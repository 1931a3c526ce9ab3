"""Requests that wait in the client."""

import pytest

import quorate
from quorate import ops
from quorate._rules import locks
from quorate._rules.effects import BATCH_GET, WRITE, Call, Wait
from quorate._rules.sender import Lane
from quorate._rules.turns import BYTES_MAX, Turns
from quorate.v1.kv_pb2 import BatchGetResponse

from .script import After, Script, done, refusal


def occupy(script, lane=Lane.SMALL):
    turns = script.keys.sender.turns[lane]
    turn = turns.join(BYTES_MAX, due=0)
    return lambda: turns.end(turn)


def put(script, request_id=None):
    return script.keys.put(ops.put("k", "v"), [], request_id)


@pytest.mark.parametrize(("size", "granted"), [(10, 256), (2**20, 4), (2 * BYTES_MAX, 1)])
def test_turns_are_limited_in_number_and_in_bytes(size, granted):
    turns = Turns()
    assert sum(turns.join(size, due=0).is_granted for _ in range(300)) == granted


def test_turn_that_is_due_first_is_next_unless_it_has_ended():
    turns = Turns()
    first, late, early, ended = (turns.join(BYTES_MAX, due) for due in (5, 9, 7, 6))
    turns.end(ended)
    turns.end(first)
    assert (late.is_granted, early.is_granted, ended.is_granted) == (False, True, False)


def test_write_without_a_turn_has_certainly_failed_unless_its_id_was_given():
    script = Script()
    occupy(script)
    with pytest.raises(quorate.Unavailable, match="this client has too many requests"):
        script.run(put(script))
    assert (script.time, script.calls) == (8, [])
    with pytest.raises(quorate.UnknownOutcome):
        script.run(put(script, script.keys.sender.ids.new()))


def test_attempt_after_a_wait_has_all_its_time_at_the_current_node():
    script = Script(done(7))
    end, steps = occupy(script), put(script)
    assert isinstance(next(steps), Wait)
    script.time = 7.5
    script.keys.sender.routes.leave("a")
    end()
    assert script.run(steps) == 7
    assert [(call.address, call.timeout) for call in script.calls] == [("b", 2)]


def begin(script, keys, value_bytes):
    """Runs a write up to its first attempt or wait. Returns its steps and that effect."""
    steps = script.keys.write([ops.put(f"{key:03}", bytes(value_bytes)) for key in range(keys)])
    effect = next(steps)
    while isinstance(effect, Call) and effect.method is not WRITE:
        effect = steps.send(script.perform(effect))
    return steps, effect


@pytest.mark.parametrize(("keys", "value_bytes", "sent"), [(1, 60_000, 69), (100, 10, 151)])
def test_large_writes_are_limited_by_their_cost_and_delay_no_small_one(keys, value_bytes, sent):
    script = Script(done(7))
    writes = [begin(script, keys, value_bytes) for _ in range(300)]
    calls = [effect for _, effect in writes if isinstance(effect, Call)]
    assert [call.is_large for call in calls] == [False] * 2 + [True] * (sent - 2)
    assert (script.run(put(script)), script.time, script.calls[0].is_large) == (7, 0, False)


@pytest.mark.parametrize("size", [100, 60_000])
def test_write_behind_slow_ones_has_a_long_attempt(size):
    script = Script(After(1, refusal("overloaded", 0)), After(0.5, done(7)))
    other, _ = begin(script, 1, size)
    script.run(script.keys.put(ops.put("k", bytes(size)), [], None))
    later, call = begin(script, 1, size)
    assert call.timeout == 4.5

    other.close()
    later.close()
    assert begin(script, 1, size)[1].timeout == 2


def test_read_of_several_keys_has_a_long_attempt_only_behind_slow_ones():
    script = Script(After(1.5, BatchGetResponse(items=[{}, {}])))
    script.run(script.keys.sender.maybe_learn("a", 10))
    other = script.keys.get_many(["a", "b"])
    first = next(other)
    assert (first.method, first.timeout) == (BATCH_GET, 2)
    script.run(script.keys.get_many(["a", "b"]))
    assert next(script.keys.get_many(["a", "b"])).timeout == 4.5
    assert next(script.keys.get("a")).timeout == 2


def test_small_write_has_no_long_attempt_at_a_node_that_may_be_silent():
    script = Script(After(1.5, done(7)))
    _other, _ = begin(script, 1, 100)
    script.run(put(script))
    script.time += 1
    assert begin(script, 1, 100)[1].timeout == 2


def test_retry_of_a_large_write_without_a_deadline_keeps_its_place():
    script = Script()
    script.keys = script.keys.with_timeout(None)
    first, _ = begin(script, 3, 10**6)
    script.time = 1
    (second, _), (_third, third_wait) = begin(script, 3, 10**6), begin(script, 3, 10**6)
    script.perform(first.send(refusal("overloaded", 0)))
    first_wait = next(first)
    second.close()
    assert (first_wait.turn.is_granted, third_wait.turn.is_granted) == (True, False)


@pytest.mark.parametrize("value_bytes", [100, 60_000])
def test_write_is_not_repeated_at_an_overloaded_node_in_its_last_two_seconds(value_bytes):
    script = Script(otherwise=After(1.7, refusal("overloaded", 0)))
    with pytest.raises(quorate.Unavailable):
        script.run(script.keys.put(ops.put("k", bytes(value_bytes)), [], None))
    assert script.addresses == "aaaaa"


def test_locks_do_not_wait_for_other_requests():
    script = Script(otherwise=done())
    for lane in set(Lane) - {Lane.LOCKS}:
        occupy(script, lane)
    lease = script.run(locks.acquire(script.keys, locks.lock_request("lock", 9, None)))
    script.run(lease.renew())
    assert (script.run(lease.release()), len(script.calls), script.time) == (True, 3, 0)
