"""Conditions, repeated runs and results of transactions."""

import contextvars
from concurrent.futures import ThreadPoolExecutor

import pytest

import quorate
from quorate import ops
from quorate._rules.bounds import Bounds
from quorate._rules.effects import Call, Wait
from quorate._rules.transactions import pause_after, transact
from quorate.v1.kv_pb2 import BatchGetResponse

from .script import UNKNOWN, After, Script, condition_failed, done, refusal


def batch(*versions):
    """Each key has its version as its value. 0 is an absent key."""
    items = [
        {"found": {"value": b"%d" % version, "version": version}} if version else {} for version in versions
    ]
    return BatchGetResponse(items=items)


def run(script, function):
    return script.run(transact(script.keys, lambda txn: function(txn, reader(script, txn)), None))


def reader(script, txn):
    return lambda *keys: script.run(txn.get_many(keys))


def copy(txn, read):
    [value] = read("a")
    txn.put("b", value, None)
    return value


def test_reads_become_conditions_and_each_key_has_one_operation():
    def function(txn, read):
        read("z", "y")
        txn.put("c", "old", None)
        txn.put("c", "5", 60)
        txn.add("c", 1)
        txn.add("b", 2)
        txn.add("b", 3)
        txn.delete("a")

    script = Script(batch(4, 0), done())
    run(script, function)
    write = script.requests[-1]
    assert list(write.conditions) == [ops.absent("y"), ops.has_version("z", 4)]
    assert list(write.operations) == [ops.add("b", 5), ops.delete("a"), ops.put("c", "6", ttl=60)]


def test_first_change_of_a_key_decides_the_time_to_live_of_its_additions():
    def function(txn, _):
        txn.put("a", "1", None)
        txn.put("b", "1", 5)
        txn.delete("c")
        txn.add("z", 1, Bounds(at_most=9), ttl=60)
        txn.add("y", 1)
        with pytest.raises(KeyError), txn.joined():
            txn.add("x", 1, ttl=5)
            raise KeyError
        for key in "abcxyz":
            txn.add(key, 2, ttl=30)
        txn.add("z", 4)

    script = Script(done())
    run(script, function)
    [write] = script.requests
    assert list(write.conditions) == [ops.Condition(key=b"z", at_most=8)]
    assert list(write.operations) == [
        ops.add("z", 7, ttl=60),
        ops.put("a", "3"),
        ops.put("b", "3", ttl=5),
        ops.put("c", "2", ttl=30),
        ops.add("x", 2, ttl=30),
        ops.add("y", 3),
    ]


def test_reads_see_own_changes_and_read_each_key_once():
    def function(txn, read):
        txn.put("a", "new", None)
        txn.delete("b")
        txn.add("c", 10)
        return read("a", "b", "c", "c") + read("c")

    script = Script(batch(4), done())
    assert run(script, function) == [b"new", None, b"14", b"14", b"14"]
    assert script.requests[0].keys == [b"c"]


@pytest.mark.parametrize("value", ["", " 1", "1_0", "1.0", "1\n", str(2**63 - 1), "9" * 5000])
def test_addition_refuses_what_a_node_refuses(value):
    with pytest.raises(quorate.Invalid) as raised:
        run(Script(), lambda txn, _: (txn.put("a", value, None), txn.add("a", 1)))
    assert raised.value.reason == "NO_SUM"


def test_function_runs_again_with_a_new_id_after_a_failed_condition():
    script = Script(batch(1), condition_failed(), batch(2), done())
    assert run(script, copy) == b"2"
    assert script.requests[1].request_id != script.requests[3].request_id


def test_pauses_double_and_conflict_is_raised_at_the_deadline():
    script = Script(*[batch(1), condition_failed()] * 1000)
    with pytest.raises(quorate.Conflict, match="key b'a'"):
        run(script, copy)
    for pause, longest in zip(script.sleeps, [0.005, 0.01, 0.02, 0.04, 0.05, 0.05], strict=False):
        assert longest / 2 <= pause <= longest
    assert 9.95 <= script.time < 10


def test_pauses_grow_with_the_duration_of_a_run_and_shrink_toward_the_deadline():
    script = Script(*[After(0.1, batch(1)), condition_failed()] * 1000)
    with pytest.raises(quorate.Conflict):
        run(script, copy)
    for pause, longest in zip(script.sleeps, [0.1, 0.2, 0.3, 0.4], strict=False):
        assert longest / 2 <= pause <= longest
    assert max(script.sleeps[-5:]) <= 0.05
    after_scans = [pause_after(runs, 0.01, True, 10, 0) for runs in (1, 2, 3, 4, 1000)]
    assert after_scans == pytest.approx([0.01, 0.08, 0.64, 2, 2])
    assert pause_after(8, 0.01, True, 2.9, 0) == 0.001


def test_last_write_has_a_second():
    script = Script(After(9.99, batch(1)), done())
    run(script, copy)
    assert script.calls[-1].timeout == pytest.approx(1)


def unknown_outcome(script):
    with pytest.raises(quorate.UnknownOutcome) as raised:
        run(script, copy)
    return raised.value


def test_function_does_not_run_again_if_its_unknown_commit_was_applied():
    script = Script(batch(1), otherwise=UNKNOWN)
    error = unknown_outcome(script)
    script.answers.append(done())
    assert [error.resolve(), error.resolve()] == [b"1", b"1"]
    assert all(request == script.requests[1] for request in script.requests[1:])


@pytest.mark.parametrize("interruption", [UNKNOWN, KeyboardInterrupt()])
def test_resolve_runs_the_function_again_and_then_resolves_that_run(interruption):
    script = Script(batch(1), otherwise=UNKNOWN)
    error = unknown_outcome(script)
    script.answers += [condition_failed(), batch(2), interruption]
    with pytest.raises((quorate.UnknownOutcome, KeyboardInterrupt)):
        error.resolve()
    second = script.requests[-1]
    script.answers.append(done())
    assert [error.resolve(), error.resolve()] == [b"2", b"2"]
    assert script.requests[-1] == second
    assert second.request_id != script.requests[1].request_id


def test_concurrent_resolve_waits_for_the_first():
    script = Script(batch(1), otherwise=UNKNOWN)
    object.__setattr__(script.keys, "run", lambda steps: steps)
    error = unknown_outcome(script)
    first, second = error.resolve(), error.resolve()
    assert (type(next(first)), type(next(second))) == (Call, Wait)


def test_time_to_live_is_that_of_the_stored_key_or_of_the_own_change():
    def function(txn, _):
        txn.put("b", "new", 5)
        return [script.run(txn.ttl(key)) for key in "abc"]

    stored = BatchGetResponse(items=[{"found": {"version": 4, "ttl_s": 60}}])
    script = Script(stored, batch(0), done())
    assert run(script, function) == [60, 5, None]


def require_equal(_, read):
    values = read("a") + read("b")
    if values[0] != values[1]:
        raise ValueError("the keys differ")
    return values


def test_exception_from_outdated_reads_runs_the_function_again():
    script = Script(batch(1), batch(2), batch(2, 2), batch(2), batch(2), batch(2, 2))
    assert run(script, require_equal) == [b"2", b"2"]


def test_exception_from_current_reads_is_raised():
    with pytest.raises(ValueError, match="differ"):
        run(Script(batch(1), batch(2), batch(1, 2)), require_equal)


def test_result_of_outdated_reads_is_not_returned():
    script = Script(batch(1), batch(1), batch(1, 3), batch(3), batch(3), batch(3, 3))
    assert run(script, require_equal) == [b"3", b"3"]


def test_one_snapshot_is_not_read_again():
    assert run(Script(batch(1, 2)), lambda _, read: read("a", "b")) == [b"1", b"2"]


def test_failed_read_is_raised_without_a_check():
    script = Script(batch(1), batch(1), refusal("permission_denied"))
    with pytest.raises(quorate.Denied):
        run(script, lambda _, read: read("a") + read("b") + read("c"))


def test_unknown_outcome_inside_the_function_is_raised_without_a_check():
    script = Script(batch(1), batch(1), UNKNOWN, refusal("keyspace_full"))
    with pytest.raises(quorate.UnknownOutcome):
        run(script, lambda _, read: (read("a"), read("b"), script.run(script.keys.delete("c", [], None))))


def test_transaction_cannot_be_used_after_its_function():
    txn = run(Script(), lambda txn, _: txn)
    with pytest.raises(quorate.Invalid, match="already returned"):
        txn.put("a", "lost", None)


@pytest.mark.parametrize("worker", ["pool", "late task"])
def test_change_that_a_failed_function_has_made_elsewhere_is_not_committed(worker):
    def function(txn, _):
        with pytest.raises(LookupError), txn.joined(), ThreadPoolExecutor() as pool:
            context = contextvars.copy_context()
            if worker == "pool":
                pool.submit(txn.put, "k", "v", None).result()
            raise LookupError
        if worker == "late task":
            context.run(txn.put, "k", "v", None)

    with pytest.raises(quorate.Invalid, match="cannot be undone"):
        run(Script(), function)


def test_counter_whose_time_has_ended_is_deleted_and_the_function_runs_again():
    def count(txn, read):
        txn.add("hits", 1, ttl=60)
        return read("hits")

    ended = BatchGetResponse(items=[{"found": {"value": b"5", "version": 7, "ttl_s": 1}}])
    script = Script(ended, condition_failed(1), done(), batch(0), done())
    assert run(script, count) == [b"1"]
    _, commit, deletion, *_ = script.requests
    assert commit.conditions[1].at_least == 5
    assert (*deletion.conditions, *deletion.operations) == (ops.has_version("hits", 7), ops.delete("hits"))
