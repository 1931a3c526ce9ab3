"""`put_many`: batches, order, limits and failures."""

import pickle
from collections import Counter
from itertools import count, islice

import pytest

import quorate
from quorate._rules import layouts, many, shards
from quorate._rules.effects import LIST_KEYSPACES, LOCATE, WRITE, Call
from quorate.v1.admin_pb2 import ListKeyspacesResponse
from quorate.v1.placement_pb2 import LocateResponse

from .script import BROKEN, Script, done, refusal


class Store(Script):
    """Shards that begin at `starts`. `refuse` gets the keys of a write, and may return its failure."""

    def __init__(self, starts=(b"h", b"p"), refuse=lambda keys: None, **options):
        super().__init__(**options)
        self.starts, self.refuse = [b"", *starts], refuse
        self.applied, self.located = [], []

    def put_many(self, pairs, ttl=None, keyspace=None):
        keys = self.keys.within(keyspace) if keyspace else self.keys
        return self.run(many.PutMany(keys, pairs, ttl).run())

    def incomplete(self, pairs):
        with pytest.raises(quorate.Incomplete) as raised:
            self.put_many(pairs)
        return raised.value

    def perform(self, effect):
        if not isinstance(effect, Call) or effect.address in self.down:
            return super().perform(effect)
        if effect.method is LOCATE:
            self.located.append(effect.request.key)
            start = max(start for start in self.starts if start <= effect.request.key)
            end = min((later for later in self.starts if later > start), default=b"")
            return LocateResponse(route={"shard": {"range": {"start": start, "end": end}}})
        if effect.method is LIST_KEYSPACES:
            return ListKeyspacesResponse(keyspaces=[{"name": "h", "prefix": b"h/", "hash": {"buckets": 4}}])
        if effect.method is WRITE:
            puts = [getattr(each, each.WhichOneof("kind")) for each in effect.request.operations]
            failure = self.refuse([put.key for put in puts])
            self.applied += [] if failure else [[(put.key, put.value) for put in puts]]
            self.answers.append(failure or done())
        return super().perform(effect)

    def stored(self):
        return [pair for write in self.applied for pair in write]


def numbered(amount, firsts="a"):
    return [(f"{firsts[number % len(firsts)]}{number:05}".encode(), b"v") for number in range(amount)]


def test_keys_of_one_shard_share_a_write():
    store, pairs = Store(), numbered(600, "aiq")
    assert store.put_many(dict(pairs), ttl=1.5) == 600
    assert sorted(store.stored()) == sorted(pairs)
    assert sorted(map(len, store.applied)) == [72] * 3 + [128] * 3
    assert all(len({key[0] for key, _ in write}) == 1 for write in store.applied)
    assert len(store.located) == 3
    assert {each.put_with_ttl.ttl_s for request in store.requests for each in request.operations} == {2}


def test_no_pairs_need_no_node():
    assert Store(down="abc").put_many([], keyspace="h") == 0


def test_shards_are_located_again_after_a_while():
    def pairs():
        yield from numbered(10_000)
        store.time += shards.RANGES_AGE_MAX
        yield from numbered(1_000)

    store = Store()
    store.put_many(pairs())
    assert len(store.located) == 2


def test_keys_of_a_hash_keyspace_are_batched_by_their_buckets():
    published = {0: 0x726FDB47DD0E0E31, 7: 0xAB0200F58B01D137, 8: 0x93F5F5799A932462, 63: 0x958A324CEB064572}
    assert {length: layouts.siphash(bytes(range(length))) for length in published} == published
    store = Store(starts=[b"h/\0\2"])
    store.put_many(numbered(100), keyspace="h")
    halves = [{layouts.siphash(key) >> 63 for key, _ in write} for write in store.applied]
    assert halves in ([{0}, {1}], [{1}, {0}])


def test_only_a_large_pair_makes_a_large_request():
    store = Store()
    store.put_many([*((key, bytes(470)) for key, _ in numbered(300)), ("b", bytes(10**6)), ("c", "v")])
    assert [len(call.request.operations) for call in store.calls if call.is_large] == [1]


def test_pairs_with_the_same_key_are_stored_in_their_order():
    store, pairs = Store(), [(b"k%d" % (number % 300), b"%d" % number) for number in range(6_000)]
    store.put_many(pairs)
    assert sorted(store.stored(), key=lambda pair: pair[0]) == sorted(pairs, key=lambda pair: pair[0])
    assert all(len(dict(write)) == len(write) for write in store.applied)


@pytest.mark.parametrize(("size", "held_max"), [(1, many.HELD_PAIRS_MAX), (2**20, 16)])
def test_pairs_in_memory_and_writes_in_progress_are_limited(size, held_max):
    def pairs():
        for read, (key, _) in enumerate(numbered(3 * held_max, "abcdefgh")):
            assert read - sum(map(len, store.applied)) < held_max
            yield key, bytes(size)

    store = Store(starts=[bytes([first]) for first in b"bcdefgh"])
    store.put_many(pairs())
    assert store.jobs_max == (many.WRITES_MAX if size == 1 else 2)


def test_bad_pairs_fail_alone():
    store = Store(refuse=lambda keys: refusal("permission_denied") if b"a00077" in keys else None)
    error = store.incomplete([("", "v"), ("n", 5), "kv", *numbered(200), ("l", bytes(2**20 + 1))])
    assert [(key, type(cause)) for key, cause in error.failed] == [
        (b"", quorate.Invalid),
        (b"n", TypeError),
        ("kv", TypeError),
        (b"a00077", quorate.Denied),
        (b"l", quorate.Invalid),
    ]
    assert (error.stored, len(store.stored()), error.unknown, list(error.rest)) == (199, 199, [], [])
    assert error.stopped_by is None


@pytest.mark.parametrize("row", [{"key": "k", "value": "v"}, {"k", "v"}])
def test_mapping_or_set_is_no_pair(row):
    store = Store()
    error = store.incomplete([row, ["a", "1"]])
    assert [(key, type(cause)) for key, cause in error.failed] == [(row, TypeError)]
    assert store.stored() == [(b"a", b"1")]


def test_message_names_the_first_failed_key_of_the_input():
    store = Store(refuse=lambda keys: refusal("invalid", field="operations.key") if b"b" in keys else None)
    error = store.incomplete([("a", "v"), ("b", "v"), ("c", 5)])
    assert "1 stored, 2 failed, 0 unknown; first failed key b'b'" in str(error)


@pytest.mark.parametrize(("failure", "is_unknown"), [(BROKEN, True), (refusal("no_space"), False)])
def test_message_advises_to_resolve_only_if_a_write_is_unknown(failure, is_unknown):
    error = Store(refuse=lambda keys: failure).incomplete([("a", "v")])
    assert ("resolve the unknown ones" in str(error)) == is_unknown
    assert "continue with `rest`" in str(error)


@pytest.mark.parametrize("failure", [refusal("invalid", field="standby"), refusal("keyspace_full")])
def test_refusal_that_concerns_no_pair_stops_the_call_and_fails_none(failure):
    store, pairs = Store(refuse=lambda keys: failure), numbered(5_000)
    error = store.incomplete(pairs)
    assert (len(error.failed), error.stopped_by.reason) == (0, failure.reason)
    assert list(error.rest) == pairs
    assert len(store.requests) == many.WRITES_OF_SHARD_MAX


def test_overloaded_write_is_sent_again_only_while_other_writes_succeed():
    def refuse(keys):
        return refusal("overloaded", 500) if b"a00000" in keys and store.time < overloaded_until else None

    pairs = [*numbered(300), (b"a00000", b"later")]
    store, overloaded_until = Store(refuse=refuse), 15
    assert store.put_many(pairs) == 301
    assert [value for key, value in store.stored() if key == b"a00000"] == [b"v", b"later"]

    store, overloaded_until = Store(refuse=refuse), 25
    error = store.incomplete(pairs)
    assert (error.stopped_by.reason, list(error.rest)) == ("OVERLOADED", [*pairs[:128], pairs[-1]])


def test_endless_refused_pairs_end_at_a_limit():
    store = Store(refuse=lambda keys: refusal("permission_denied"))
    error = store.incomplete((str(number), "v") for number in count())
    assert many.FAILED_MAX <= len(error.failed) < many.FAILED_MAX + many.WRITES_MAX
    assert isinstance(error.stopped_by, quorate.Denied)


@pytest.mark.parametrize("is_located", [False, True])
def test_unavailable_cluster_ends_the_call_and_leaves_the_rest(is_located):
    store = Store(refuse=lambda keys: refusal("unavailable", 50), down="" if is_located else "abc")
    error = store.incomplete((b"a%d" % number, b"v") for number in count())
    assert (error.stored, error.failed, error.unknown) == (0, [], [])
    assert isinstance(error.stopped_by, quorate.Unavailable)
    # The script runs the concurrent writes one after the other.
    assert store.time <= 10 * many.WRITES_OF_SHARD_MAX
    assert list(islice(error.rest, 5_000)) == [(b"a%d" % number, b"v") for number in range(5_000)]


def test_unknown_write_is_completed_with_its_id_before_a_later_pair_of_its_key():
    store = Store(refuse=lambda keys: BROKEN if b"q" in keys else None)
    error = store.incomplete([("q", "1"), ("r", "1"), ("q", "2"), ("a", "1")])
    [(pairs, unknown)] = error.unknown
    assert (error.stored, error.failed, pairs) == (1, [], [(b"q", b"1"), (b"r", b"1")])
    assert pickle.loads(pickle.dumps(error)).unknown[0][1].request_id == unknown.request_id
    store.refuse = lambda keys: None
    unknown.resolve()
    assert store.requests[-1].request_id == unknown.request_id.bytes
    assert len(Counter(request.request_id for request in store.requests)) == 2
    store.put_many(error.rest)
    assert store.stored() == [(b"a", b"1"), (b"q", b"1"), (b"r", b"1"), (b"q", b"2")]


def test_error_of_the_input_is_raised_after_the_pairs_before_it_are_stored():
    def pairs():
        yield from numbered(5_000)
        raise OSError("the file has ended")

    store = Store()
    with pytest.raises(OSError, match="the file has ended"):
        store.put_many(pairs())
    assert len(store.stored()) == 5_000


def test_interrupt_cancels_the_writes_in_progress():
    def pairs():
        yield from numbered(many.HELD_PAIRS_MAX)
        raise KeyboardInterrupt

    store = Store()
    with pytest.raises(KeyboardInterrupt):
        store.put_many(pairs())
    assert store.cancelled_jobs == many.WRITES_OF_SHARD_MAX - 1
