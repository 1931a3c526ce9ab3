"""Scans, histories, sessions and reads of one moment."""

from dataclasses import astuple

import pytest

import quorate
from quorate import ops
from quorate._rules.history import read_history
from quorate._rules.keys import LINEARIZABLE, read_mode
from quorate._rules.scans import Scan
from quorate.v1.kv_pb2 import (
    READ_KIND_FOLLOWER,
    BatchGetResponse,
    FollowResponse,
    GetResponse,
    KeyHistoryResponse,
    KeyRange,
    ScanMoment,
    ScanResponse,
)

from .script import BROKEN, Script, done, found, refusal


def page(*keys, **fields):
    return [ScanResponse(items=[{"key": key} for key in keys], **fields)]


def scan_keys(script, limit=None, mode=LINEARIZABLE, per_shard=False):
    scan, keys = Scan(script.keys, KeyRange(end=b"z"), mode, limit, False, False, per_shard), []
    while not scan.is_complete:
        keys += [entry.key for entry in script.run(scan.next_page())]
    return keys


def test_time_left_is_no_part_of_the_identity_of_an_entry():
    def item(**times):
        return {"found": {"value": b"v", "version": 4, **times}}

    items = [item(ttl_s=60), item()]
    script = Script(GetResponse(**item(ttl_s=60, ttl_left_ms=1500)), BatchGetResponse(items=items))
    early = script.run(script.keys.get("k"))
    overdue, lasting = script.run(script.keys.get_many(["k", "other"]))
    built = quorate.Entry(b"k", b"v", 4, 60)
    assert [entry.ttl_left for entry in (early, overdue, lasting, built)] == [1.5, 0, None, None]
    assert {early, overdue} == {built}
    assert astuple(early) == (b"k", b"v", 4, 60)


def test_scan_continues_with_all_resume_fields_and_the_rest_of_its_limit():
    rest = KeyRange(start=b"c", end=b"z")
    first = page(b"a", b"b", resume=rest, resume_as_of=5, resume_border=b"m", resume_key=b"r")
    script = Script(first, BROKEN, page(resume=rest), page(b"c", resume=rest))
    assert scan_keys(script, limit=3) == [b"a", b"b", b"c"]
    sent = [(each.range, each.as_of, each.border, each.resume_key, each.limit) for each in script.requests]
    assert sent[1:] == [(rest, 5, b"m", b"r", 1), (rest, 5, b"m", b"r", 1), (rest, 0, b"", b"", 1)]


@pytest.mark.parametrize(
    ("limit", "per_shard", "moment"),
    [(None, False, "ONE"), (1001, False, "ONE"), (1000, False, "ONE_UP_TO_LIMIT"), (5, True, "PER_SHARD")],
)
def test_scan_asks_for_one_moment_and_says_when_its_limit_ends_it(limit, per_shard, moment):
    script = Script(page(b"a"))
    scan_keys(script, limit, per_shard=per_shard)
    assert ScanMoment.Name(script.requests[0].moment) == f"SCAN_MOMENT_{moment}"


def test_scan_with_the_limit_zero_reads_nothing():
    assert scan_keys(Script(), limit=0) == []


def history_page(*versions, **fields):
    return KeyHistoryResponse(versions=[{"key": b"k", "version": version} for version in versions], **fields)


@pytest.mark.parametrize(
    ("limit", "sent", "since"),
    [(None, [(0, 0), (8, 0), (8, 0), (7, 0), (5, 0)], 2), (3, [(0, 3), (8, 1), (8, 1), (7, 1)], 5)],
)
def test_history_follows_the_pages_to_their_end_or_its_limit(limit, sent, since):
    script = Script(
        history_page(9, 8, since=8, resume_below=8),
        BROKEN,
        history_page(since=7, resume_below=7),
        history_page(5, since=5, resume_below=5),
        history_page(since=2),
    )
    keys = script.keys.with_session()
    history = script.run(read_history(keys, "k", limit))
    assert ([each.version for each in history.versions], history.since) == ([9, 8, 5], since)
    assert [(request.below, request.limit) for request in script.requests] == sent
    assert keys.session.as_of == 9


def test_history_refuses_the_limit_zero_which_nodes_read_as_no_limit():
    script = Script()
    with pytest.raises(quorate.Invalid, match="invalid limit"):
        script.run(read_history(script.keys, "k", 0))


def test_session_sends_the_highest_time_that_it_has_seen():
    script = Script(done(as_of=7), found(as_of=9), found(as_of=8), found(), found())
    session, follower = script.keys.with_session(), read_mode(follower=True)
    script.run(session.write([ops.put("k", "v")]))
    for keys in (session, session, session.within("other"), script.keys):
        script.run(keys.get("k", follower))
    assert [request.freshness.after for request in script.requests[1:4]] == [7, 9, 9]
    assert (script.requests[4].read, script.requests[4].HasField("freshness")) == (READ_KIND_FOLLOWER, False)


def test_read_of_a_removed_moment_raises_history_lost():
    script = Script(refusal("invalid", field="as_of"))
    with pytest.raises(quorate.HistoryLost):
        script.run(script.keys.get("k", read_mode(at=5)))


@pytest.mark.parametrize("times", [(9, 1, 2), (1, 9, 2), (1, 2, 9)])
def test_now_is_the_highest_time_of_a_clock_and_all_shards(times):
    clock, left, right = times
    shards = [FollowResponse(up_to=left, end=b"m"), FollowResponse(up_to=right)]
    script = Script(page(answered={"timestamp": clock}), *shards)
    assert script.run(script.keys.now(KeyRange())) == 9
    assert [request.part.start for request in script.requests[1:]] == [b"", b"m"]
