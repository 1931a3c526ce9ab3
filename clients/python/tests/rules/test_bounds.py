"""Additions with bounds, in writes and in transactions."""

import pickle

import pytest

import quorate
from quorate import ops
from quorate._rules.bounds import Bounds
from quorate.v1.kv_pb2 import READ_KIND_UNSPECIFIED

from . import test_transaction_scans as scans
from .script import UNKNOWN, Script, condition_failed, done
from .test_transactions import batch, run

LOWEST, HIGHEST = -(2**63), 2**63 - 1


def at_least(key, number):
    return ops.Condition(key=key, at_least=number)


def at_most(key, number):
    return ops.Condition(key=key, at_most=number)


def test_bounds_limit_the_sum_and_follow_the_conditions_of_the_caller():
    script = Script(condition_failed(2))
    operations = [ops.put("z", "v"), ops.add("a", -3, ttl=5, at_least=0, at_most=10)]
    with pytest.raises(quorate.ConditionFailed, match=r"sum for key b'a'.*nothing was changed") as raised:
        script.run(script.keys.write(operations, [ops.absent("z")]))
    [write] = script.requests
    assert list(write.operations) == [ops.put("z", "v"), ops.add("a", -3, ttl=5)]
    assert list(write.conditions) == [ops.absent("z"), at_least(b"a", 3), at_most(b"a", 13)]
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (type(copy), copy.key, copy.index) == (quorate.OutOfBounds, b"a", 2)


def test_other_condition_of_a_bounded_addition_is_not_out_of_bounds():
    script = Script(condition_failed(0))
    with pytest.raises(quorate.ConditionFailed) as raised:
        script.run(script.keys.add(ops.add("a", 1, at_most=1), [ops.present("a")], None))
    assert type(raised.value) is quorate.ConditionFailed


def test_bound_that_every_number_keeps_is_clamped():
    assert ops.add("a", 5, at_least=LOWEST).conditions == (at_least(b"a", LOWEST),)
    assert ops.add("a", LOWEST, at_most=0).conditions == (at_most(b"a", HIGHEST),)


@pytest.mark.parametrize(
    ("amount", "bounds"),
    [
        (LOWEST, {"at_least": 0}),
        (1, {"at_most": LOWEST}),
        (0, {"at_least": 2, "at_most": 1}),
        (9, {"at_least": 2**63}),
    ],
)
def test_bound_that_no_number_keeps_is_invalid(amount, bounds):
    with pytest.raises(quorate.Invalid, match="invalid at_"):
        ops.add("a", amount, **bounds)


def test_transaction_counts_its_earlier_additions_and_keeps_the_tightest_bounds():
    def function(txn, read):
        txn.add("a", -5, Bounds(at_least=0))
        txn.add("a", 5, Bounds(at_least=1, at_most=20))
        txn.add("b", 4)
        txn.add("b", 3, Bounds(at_most=10))
        txn.add("b", -7, Bounds(at_most=10))
        txn.delete("b")
        read("z")

    script = Script(batch(0), done())
    run(script, function)
    write = script.requests[-1]
    assert list(write.conditions) == [ops.absent("z"), at_least(b"a", 5), at_most(b"a", 20), at_most(b"b", 3)]
    assert list(write.operations) == [ops.add("a", 0), ops.delete("b")]


@pytest.mark.parametrize("value", [None, "0", "text"])
def test_bound_after_an_own_change_is_checked_at_once(value):
    def function(txn, _):
        txn.delete("a") if value is None else txn.put("a", value, None)
        with pytest.raises(quorate.OutOfBounds, match="key b'a'"):
            txn.add("a", -1, Bounds(at_least=0))
        txn.put("a", "1", None)
        txn.add("a", -1, Bounds(at_least=0, at_most=0))

    script = Script(done())
    run(script, function)
    [write] = script.requests
    assert (list(write.operations), list(write.conditions)) == ([ops.put("a", "0")], [])


def test_first_addition_without_a_read_is_the_first_operation():
    def function(txn, read):
        for key in "bcyx":
            txn.add(key, 1)
        txn.put("a", "v", None)
        txn.delete("b")
        read("c")

    script = Script(batch(0), done())
    run(script, function)
    operations = [getattr(each, each.WhichOneof("kind")) for each in script.requests[-1].operations]
    assert b"".join(each.key for each in operations) == b"yabcx"


def pay(txn, read):
    [price] = read("price")
    txn.add("balance", -int(price), Bounds(at_least=0))
    return price


def test_failed_bound_is_a_conflict_if_even_a_single_snapshot_has_changed():
    assert run(Script(batch(9), condition_failed(1), batch(2), batch(2), done()), pay) == b"2"


def test_failed_bound_is_final_if_nothing_was_read():
    with pytest.raises(quorate.OutOfBounds):
        run(Script(condition_failed()), lambda txn, _: txn.add("a", -1, Bounds(at_least=0)))


def test_failed_bound_is_final_after_linearizable_reads_of_all_keys_and_ranges():
    def function(txn):
        txn.get("x")
        txn.scan("a", "f")
        txn.run.add("stock", -1, Bounds(at_least=0))

    reads = scans.batch(1, as_of=5), scans.page("b", as_of=7)
    script = Script(*reads, condition_failed(3), *reads)
    with pytest.raises(quorate.OutOfBounds, match="key b'stock'"):
        scans.run(script, function)
    modes = [(request.read, request.HasField("freshness")) for request in script.requests[3:]]
    assert modes == [(READ_KIND_UNSPECIFIED, False)] * 2


def unknown_payment():
    script = Script(batch(9), otherwise=UNKNOWN)
    with pytest.raises(quorate.UnknownOutcome) as raised:
        run(script, pay)
    return script, raised.value


def test_resolve_runs_the_function_again_if_a_bound_has_failed_after_outdated_reads():
    script, error = unknown_payment()
    script.answers += [condition_failed(1), batch(2), batch(2), done()]
    assert error.resolve() == b"2"


def test_resolve_does_not_apply_a_transaction_that_it_has_refused():
    script, error = unknown_payment()
    script.answers += [condition_failed(1), batch(9), batch(9), done()]
    for _ in range(2):
        with pytest.raises(quorate.OutOfBounds):
            error.resolve()
