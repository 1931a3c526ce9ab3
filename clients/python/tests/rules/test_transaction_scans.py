"""Scans in transactions: what they read, return and require."""

import random

import pytest

import quorate
from quorate import ops
from quorate._rules import failures
from quorate._rules.arguments import key_range
from quorate._rules.transactions import transact
from quorate.v1.kv_pb2 import BatchGetResponse, CheckRangesResponse, KeyRange, ScanResponse

from .script import Script, condition_failed, done, refusal


def page(keys="", version=1, **fields):
    """Each letter is a key, and has itself as its value."""
    items = [{"key": key.encode(), "value": key.encode(), "version": version} for key in keys]
    return [ScanResponse(items=items, **fields)]


def batch(version, as_of=0):
    item = {"found": {"value": b"v", "version": version}} if version else {}
    return BatchGetResponse(items=[item], answered=[{"as_of": as_of}])


def checked(changed=None):
    return CheckRangesResponse(changed=changed is not None, index=changed)


def parts(request):
    return [(part.range.start.decode(), part.range.end.decode(), part.as_of) for part in request.ranges]


class Txn:
    def __init__(self, script, run):
        self.script, self.run = script, run

    def get(self, key):
        return self.script.run(self.run.get_many([key]))[0]

    def scan(self, start=None, end=None, limit=None, reverse=False):
        return self.script.run(self.run.scan(key_range(None, start, end), limit, reverse))

    def keys(self, *args, **kwargs):
        return "".join(key.decode() for key, _ in self.scan(*args, **kwargs))


def run(script, function):
    return script.run(transact(script.keys, lambda run: function(Txn(script, run)), None))


def run_and_write(script, function):
    return run(script, lambda txn: (function(txn), txn.run.put("zz", "v", None))[0])


def conditions(keys, *ranges):
    named = [ops.has_version(key, 1) for key in keys]
    return named + [ops.no_other_keys(start=start, end=end) for start, end in ranges]


def test_scanned_keys_are_named_even_if_the_transaction_changes_them():
    def function(txn):
        txn.run.delete("b")
        txn.run.put("c", "new", None)
        txn.run.add("d", 4)
        txn.run.put("x", "outside", None)
        return txn.scan("a", "f")

    script = Script(page("bce"), done())
    assert run(script, function) == [(b"c", b"new"), (b"d", b"4"), (b"e", b"e")]
    assert list(script.requests[-1].conditions) == conditions("bce", ("a", "f"))


def test_covered_keys_are_not_read_again_and_touching_ranges_are_joined():
    script = Script(page("d"), page("b"), page("g"), done())
    found = run_and_write(script, lambda txn: (txn.keys("c", "f"), txn.get("e"), txn.keys("a")))
    assert found == ("d", None, "bdg")
    gaps = [KeyRange(start=b"a", end=b"c"), KeyRange(start=b"f")]
    assert [request.range for request in script.requests[1:3]] == gaps
    assert list(script.requests[-1].conditions) == conditions("bdg", ("a", None))


def test_key_that_was_read_before_a_scan_keeps_its_first_result():
    script = Script(batch(0), page("bc"), done())
    assert run_and_write(script, lambda txn: (txn.get("b"), txn.keys("a", "f"))) == (None, "c")
    assert list(script.requests[-1].conditions) == [ops.absent("b"), *conditions("c", ("a", "f"))]


def test_get_that_a_scan_overtakes_does_not_name_a_new_key():
    def function(txn):
        slow = txn.run.get_many(["b"])
        assert next(slow).request.keys == [b"b"]
        txn.scan("a", "f")
        with pytest.raises(StopIteration) as end:
            slow.send(batch(7))
        return end.value.value

    script = Script(batch(0), page(), done())
    script.run(script.keys.get_many(["the client learns the nodes"]))
    assert run_and_write(script, function) == [None]
    assert list(script.requests[-1].conditions) == conditions("", ("a", "f"))


@pytest.mark.parametrize(
    ("keys", "reverse", "covered"),
    [("bc", False, ("a", "c\0")), ("dc", True, ("c", "f")), ("b", False, ("a", "f"))],
)
def test_limit_covers_the_range_up_to_the_last_key_if_it_is_reached(keys, reverse, covered):
    script = Script(page(keys), done())
    assert run_and_write(script, lambda txn: txn.keys("a", "f", 2, reverse)) == keys
    assert list(script.requests[-1].conditions) == conditions(sorted(keys), covered)


def test_empty_range_and_limit_zero_read_nothing():
    assert run(Script(), lambda txn: txn.scan("a", "a") + txn.scan(limit=0)) == []


@pytest.mark.parametrize("arguments", [("b", "a"), ("a", ""), ("a", "b", -1)])
def test_wrong_range_or_limit_is_invalid(arguments):
    with pytest.raises(quorate.Invalid):
        run(Script(), lambda txn: txn.scan(*arguments))


class Store(Script):
    """Answers reads from keys that never change."""

    def __init__(self, stored):
        super().__init__()
        self.stored = stored

    def answer(self, timeout):
        request = self.requests[-1]
        if hasattr(request, "operations"):
            return done()
        if hasattr(request, "keys"):
            return batch(int(request.keys[0] in self.stored))
        keys = select(self.stored, request.range.start, request.range.end, request.limit, request.reverse)
        return [ScanResponse(items=[{"key": key, "value": b"v", "version": 1} for key in keys])]


def select(keys, start, end, limit, reverse):
    return sorted((key for key in keys if start <= key and (not end or key < end)), reverse=reverse)[:limit]


def test_random_scans_gets_and_changes_agree_with_a_dictionary():
    keys = [b"a", b"a\0", b"b", b"c", b"d", b"e", b"f", b"g"]

    def function(txn):
        for _ in range(8):
            key, changed = choose.sample(keys, 2)
            if choose.random() < 0.5:
                txn.run.delete(changed)
                model.pop(changed, None)
            elif choose.random() < 0.5:
                txn.run.put(changed, b"new", None)
                model[changed] = b"new"
            end = choose.choice([None, *keys[keys.index(key) :]])
            scan = key, end, choose.choice([None, 1, 2, 3]), choose.random() < 0.5
            assert txn.scan(*scan) == [(key, model[key]) for key in select(model, *scan)], seed
            key = choose.choice(keys)
            assert txn.get(key) == model.get(key), seed

    for seed in range(200):
        choose = random.Random(seed)
        model = dict.fromkeys(choose.sample(keys, 5), b"v")
        store = Store(set(model))
        run_and_write(store, function)
        sent = store.requests[-1].conditions
        for span in (condition.no_other_keys for condition in sent if not condition.key):
            inside = select(store.stored, span.start, span.end, None, False)
            assert set(inside) <= {condition.key for condition in sent}, seed


def test_conflict_names_the_range():
    script = Script(*[page("b"), condition_failed(1)] * 4000)
    with pytest.raises(quorate.Conflict, match="the range from b'a' to b'f'"):
        run_and_write(script, lambda txn: txn.scan("a", "f"))


def test_one_page_is_not_read_again():
    assert run(Script(page("bc")), lambda txn: txn.keys()) == "bc"


def test_keys_are_read_again_and_then_each_page_is_checked_at_its_own_timestamp():
    shards = page("b", as_of=9, resume=KeyRange(start=b"m", end=b"x")), page("n", as_of=5)
    script = Script(*shards, batch(1), batch(1), checked())
    assert run(script, lambda txn: (txn.keys("a", "x", 2), txn.get("y"))) == ("bn", b"v")
    assert script.requests[3].keys == [b"y"]
    assert parts(script.requests[4]) == [("a", "m", 9), ("m", "n\0", 5)]


@pytest.mark.parametrize(
    ("version", "expected"),
    [(1, [("m", "x", 9)]), (0, [("m", "x", 9), ("a", "m", 5)])],
    ids=["found", "absent"],
)
def test_last_page_needs_no_check_unless_a_key_was_absent(version, expected):
    shards = page("n", as_of=9, resume=KeyRange(start=b"a", end=b"m")), page("b", as_of=5)
    script = Script(batch(version), *shards, batch(version), checked())
    run(script, lambda txn: (txn.get("y"), txn.keys("a", "x", reverse=True)))
    assert parts(script.requests[-1]) == expected


def test_key_that_changes_between_its_get_and_a_scan_of_it_runs_a_reader_again():
    script = Script(batch(1), page("bc", 2), batch(2), batch(2), page("bd", 2), batch(2))
    assert run(script, lambda txn: (txn.get("b"), txn.keys())[1]) == "bd"


def two_shards():
    return page("b", as_of=5, resume=KeyRange(start=b"m")), page(as_of=9)


def test_third_run_of_a_reader_delays_its_ranges_until_it_ends_or_commits():
    lost = *two_shards(), checked(0)
    script = Script(*lost, *lost, checked(), page("e"), checked(), done())

    def function(txn):
        if txn.keys("a", limit=5) == "e":
            txn.run.put("f", "v", None)

    run(script, function)
    begin, _, end, _ = script.requests[6:]
    assert parts(begin) == parts(end) == [("a", "", 0)]
    assert begin.begin_delay == end.end_delay != 0
    assert script.delays == []


def test_reader_without_the_right_to_delay_fails_after_five_runs():
    lost = *two_shards(), checked(0)
    script = Script(*lost, *lost, *(refusal("permission_denied"), *lost) * 3)
    with pytest.raises(quorate.Conflict, match=r"5 runs.*read at one timestamp"):
        run(script, lambda txn: txn.keys())


@pytest.mark.parametrize(
    "unsupported", [failures.of_status("a", "UNIMPLEMENTED", b""), refusal("invalid", field="check_ranges")]
)
@pytest.mark.parametrize(
    "again",
    [page("bc", as_of=9), page(as_of=9), page("b", 2, as_of=9), refusal("invalid", field="as_of")],
    ids=["added", "deleted", "changed", "history lost"],
)
def test_old_nodes_are_read_again_at_the_highest_timestamp(unsupported, again):
    script = Script(*two_shards(), unsupported, again, page("e"))
    assert run(script, lambda txn: txn.keys()) == "e"
    scan = script.requests[3]
    assert (scan.freshness.at, scan.limit, scan.keys_only) == (9, 2, True)


def test_scan_reads_only_one_key_more_than_a_write_can_check():
    keys = [f"k{number:04}" for number in range(1000)]
    script = Script(batch(1), page(keys, resume=KeyRange(start=b"l")))
    with pytest.raises(quorate.Invalid, match="at most 1000 keys; give the scan a limit"):
        run(script, lambda txn: (txn.get("a"), txn.scan("k")))
    assert len(script.requests) == 2


def test_seventeenth_range_is_refused_and_not_added():
    def function(txn):
        for number in range(16):
            txn.scan(f"{number:02}a", f"{number:02}b")
        with pytest.raises(quorate.Invalid, match="at most 16 separate ranges"):
            txn.scan("x", "y")

    script = Script(*[page()] * 17, done())
    run_and_write(script, function)
    assert len(script.requests[-1].conditions) == 16
