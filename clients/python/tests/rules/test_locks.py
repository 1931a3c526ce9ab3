"""Taking, renewing, losing and releasing locks."""

import asyncio

import pytest

import quorate
from quorate import ops
from quorate._rules import lock_waiters, locks
from quorate._rules.transactions import transact

from .script import SILENCE, UNKNOWN, After, Script, changes, condition_failed, done, found, refusal

TAKEN = condition_failed()


def acquire(script, wait=None):
    return script.run(locks.acquire(script.keys, locks.lock_request("lock", 9, wait)))


def value_of(request):
    return request.operations[0].put_with_ttl.value


def is_release_of(release, take):
    expected = [ops.has_value("lock", value_of(take))], [ops.delete("lock")]
    return (list(release.conditions), list(release.operations)) == expected


def test_lock_has_a_random_text_that_renewal_and_release_require():
    script = Script(done(7), done(8), done(9), done(10))
    lease = acquire(script)
    script.run(lease.renew())
    assert script.run(lease.release())
    acquire(script)
    take, renewal, release, other = script.requests
    value = value_of(take).decode("ascii")
    assert list(take.conditions) == [ops.has_version("lock", 0)]
    assert list(take.operations) == list(renewal.operations) == [ops.put("lock", value, ttl=9)]
    assert list(renewal.conditions) == [ops.has_value("lock", value)]
    assert is_release_of(release, take)
    assert value_of(other) != value_of(take)
    assert (lease.fence, lease.is_held) == (7, False)


def test_more_than_ten_minutes_are_refused():
    assert locks.lock_request("lock", 600, None).ttl_s == 600
    with pytest.raises(quorate.Invalid, match="600"):
        locks.lock_request("lock", 600.5, None)


def test_time_counts_from_the_first_attempt_and_renewal_is_due_after_a_third():
    script = Script(SILENCE, done(), SILENCE, done())
    lease = acquire(script)
    assert (script.time, lease.time_to_renewal()) == (2, 1)
    script.time = 3
    script.run(lease.renew())
    assert (script.time, lease.time_to_renewal()) == (5, 1)
    script.time = 11.9
    assert lease.is_held
    script.time = 12
    assert not lease.is_held


def test_failing_renewal_returns_at_the_end_of_the_lock():
    script = Script(done(), otherwise=SILENCE)
    lease = acquire(script)
    script.time = 3
    script.run(lease.renew())
    assert (script.time, lease.is_held) == (pytest.approx(9), False)


@pytest.mark.parametrize("answer", [condition_failed(), After(7, done())])
def test_lock_ends_if_its_value_is_gone_or_the_renewal_is_answered_late(answer):
    script = Script(done(), answer, done())
    lease = acquire(script)
    script.time = 3
    script.run(lease.renew())
    assert not lease.is_held
    assert not script.run(lease.release())


@pytest.mark.parametrize(("answer", "was_held"), [(TAKEN, False), (After(9, TAKEN), True), (UNKNOWN, True)])
def test_release_reports_a_loss_only_if_the_key_was_gone_early(answer, was_held):
    script = Script(done(), otherwise=answer)
    assert script.run(acquire(script).release()) == was_held


def test_lock_that_is_answered_after_its_end_is_released_instead_of_returned():
    script = Script(After(9, done()), done())
    with pytest.raises(quorate.LockTimeout):
        acquire(script, wait=0)
    assert is_release_of(script.requests[1], script.requests[0])


def test_waiter_tries_again_when_its_watch_is_open():
    script = Script(TAKEN, changes(resolved=5), done(7))
    assert acquire(script).fence == 7
    assert script.streams[0].is_closed


def test_waiter_tries_again_after_a_deletion_but_not_after_a_renewal():
    renewed, deleted = changes((b"lock", b"x", 6)), changes((b"lock", None, 7))
    script = Script(TAKEN, changes(resolved=5), TAKEN, renewed, deleted, done(8))
    assert acquire(script).fence == 8


def test_waiter_skips_a_deletion_if_a_put_has_arrived_with_it():
    passed_on = changes((b"lock", None, 6), (b"lock", b"x", 7))
    script = Script(TAKEN, changes(resolved=5), TAKEN, passed_on, changes((b"lock", None, 8)), done(9))
    assert acquire(script).fence == 9


def test_waiter_skips_a_deletion_if_a_put_arrives_in_its_pause(monkeypatch):
    monkeypatch.setattr(lock_waiters, "pause", lambda missed, *_: 1 + missed)
    events = changes((b"lock", None, 6)), changes((b"lock", b"x", 7)), changes((b"lock", None, 8))
    script = Script(TAKEN, changes(resolved=5), TAKEN, *events, SILENCE, done(9))
    assert (acquire(script).fence, script.time) == (9, 2)


def test_longest_pause_is_zero_at_first_and_after_a_long_wait():
    longest = [lock_waiters.pause(missed, 0.005, 0.999) for missed in (0, 1, 2, 16, 64, 256, 513, 2**30)]
    assert longest == pytest.approx([0, 0, 0.01, 0.15, 0.15, 0.03, 0, 0])


def test_waiter_behind_the_front_sends_nothing_unless_it_only_tries_once():
    script = Script(done(7))
    lines, name = script.keys.sender.lock_lines, ("", b"lock")
    with lines.join(name), lines.join(name):
        with pytest.raises(quorate.LockTimeout):
            acquire(script, wait=60)
        assert (script.time, script.calls, script.opens) == (60, [], [])
        assert acquire(script, wait=0).fence == 7


def test_waiters_reach_the_front_in_the_order_of_their_arrival():
    lines, name = lock_waiters.LockLines(), ("", b"lock")
    places = [lines.join(name) for _ in range(4)]
    turns = [place.__enter__() for place in places]
    places[1].__exit__(None, None, None)
    assert [turn.is_granted for turn in turns] == [True, True, True, False]


def test_waiter_gives_up_after_its_time():
    script = Script(TAKEN, changes(resolved=5), TAKEN, otherwise=SILENCE)
    with pytest.raises(quorate.LockTimeout):
        acquire(script, wait=60)
    assert (script.time, script.streams[0].is_closed) == (60, True)


@pytest.mark.parametrize(
    ("answers", "error"),
    [
        ([UNKNOWN, refusal("no_space")], quorate.Unavailable),
        ([asyncio.CancelledError()], asyncio.CancelledError),
    ],
)
def test_lock_is_released_after_an_unknown_outcome_or_a_cancellation(answers, error):
    script = Script(*answers, done())
    with pytest.raises(error):
        acquire(script)
    assert is_release_of(script.requests[-1], script.requests[0])


def test_transaction_requires_the_value_of_the_lock():
    script = Script(done(), condition_failed(0))
    lease = acquire(script)
    with pytest.raises(quorate.LockLost):
        script.run(transact(script.keys, lambda txn: txn.delete("job"), lease))
    assert list(script.requests[1].conditions) == [ops.has_value("lock", value_of(script.requests[0]))]
    assert not lease.is_held


def test_transaction_without_changes_checks_the_lock_too():
    script = Script(done(), found(b"another holder"))
    with pytest.raises(quorate.LockLost):
        script.run(transact(script.keys, lambda _: None, acquire(script)))


def test_transaction_refuses_an_ended_lock_and_one_of_another_keyspace():
    script = Script(done())
    lease = acquire(script)
    with pytest.raises(quorate.Invalid, match="keyspace"):
        script.run(transact(script.keys.within("other"), pytest.fail, lease))
    script.time = 9
    with pytest.raises(quorate.LockLost):
        script.run(transact(script.keys, pytest.fail, lease))


def test_write_tells_a_lost_lock_from_its_own_condition():
    script = Script(done(), condition_failed(1), condition_failed(0))
    lease = acquire(script)

    def write():
        return script.run(script.keys.write([ops.delete("job")], [ops.present("job")], None, lease))

    with pytest.raises(quorate.ConditionFailed) as raised:
        write()
    assert (raised.value.key, raised.value.index, lease.is_held) == (b"job", 0, True)
    for _ in range(2):
        with pytest.raises(quorate.LockLost):
            write()


def test_write_is_resolved_after_its_lock_has_ended():
    script = Script(done(), otherwise=UNKNOWN)
    lease = acquire(script)
    with pytest.raises(quorate.UnknownOutcome) as raised:
        script.run(script.keys.put(ops.put("k", "v"), [], None, lease))
    script.otherwise = done(7)
    assert (lease.is_held, raised.value.resolve()) == (False, 7)


def test_wait_for_a_lock_has_its_limit_in_a_client_without_a_timeout():
    script = Script(down="abc")
    with pytest.raises(quorate.Unavailable):
        script.run(locks.acquire(script.keys.with_timeout(None), locks.lock_request("lock", 9, 30)))
    assert 29 < script.time <= 30


def test_client_that_only_holds_a_long_lock_learns_new_members():
    script = Script(done(), nodes="a")
    lease = script.run(locks.acquire(script.keys, locks.lock_request("lock", 600, None)))
    script.members = "ab"
    script.time += lease.time_to_maintenance()
    script.run(lease.maintain())
    assert (script.time, script.keys.sender.routes.addresses) == (10, ("a", "b"))
