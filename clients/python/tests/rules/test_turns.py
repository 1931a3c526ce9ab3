"""Requests that wait in the client."""

import pytest

import quorate
from quorate import ops
from quorate._rules import locks
from quorate._rules.effects import Wait
from quorate._rules.sender import Lane
from quorate._rules.turns import BYTES_MAX, Turns

from .script import Script, done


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


def test_locks_do_not_wait_for_other_requests():
    script = Script(otherwise=done())
    for lane in set(Lane) - {Lane.LOCKS}:
        occupy(script, lane)
    lease = script.run(locks.acquire(script.keys, locks.lock_request("lock", 9, None)))
    script.run(lease.renew())
    assert (script.run(lease.release()), len(script.calls), script.time) == (True, 3, 0)
