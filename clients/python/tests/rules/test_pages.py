"""Pages, their cursors, counts and renewals."""

from base64 import urlsafe_b64encode

import pytest

import quorate
from quorate import ops
from quorate._rules.arguments import key_range
from quorate._rules.keys import LINEARIZABLE
from quorate._rules.pages import count_keys, read_page
from quorate._rules.transactions import renew
from quorate.v1.kv_pb2 import BatchGetResponse, KeyRange, ScanResponse

from .script import Script, condition_failed, done
from .test_transaction_scans import page
from .test_transactions import batch

SPAN = key_range(None, "b", "m")


def read(script, cursor=None, limit=3):
    return script.run(read_page(script.keys, SPAN, LINEARIZABLE, limit, cursor, False, False, False))


def cursor_of(part=b"\0", **fields):
    return urlsafe_b64encode(part + ScanResponse(**fields).SerializeToString()).rstrip(b"=").decode()


def rest(start, end=b"m"):
    return KeyRange(start=start, end=end)


def test_page_is_full_and_its_cursor_has_no_snapshot():
    last = page("ef", resume=rest(b"g"), resume_as_of=7, resume_border=b"x", unordered=True, resume_key=b"k")
    script = Script(page("b", resume=rest(b"c")), page(resume=rest(b"e")), last, page("g"))
    first = read(script)
    assert [entry.text for entry in first.entries] == ["b", "e", "f"]
    assert first.cursor == cursor_of(resume=rest(b"g"), unordered=True, resume_key=b"k")
    assert read(script, first.cursor).cursor is None
    assert (script.requests[-1].range, script.requests[-1].resume_key) == (rest(b"g"), b"k")


def test_snapshot_in_a_cursor_is_ignored():
    script = Script(page())
    read(script, cursor_of(resume=rest(b"g"), resume_as_of=7, resume_border=b"x"))
    assert (script.requests[0].as_of, script.requests[0].border) == (0, b"")


WRONG_CURSORS = {
    "empty": "",
    "other character": cursor_of(resume=rest(b"g")) + "!",
    "wrong length": "A",
    "no message": "AP__",
    "other part": cursor_of(b"\1", resume=rest(b"g")),
    "no range": cursor_of(resume_key=b"k"),
    "earlier start": cursor_of(resume=rest(b"a")),
    "later start": cursor_of(resume=rest(b"n")),
    "later end": cursor_of(resume=rest(b"g", b"n")),
    "no end": cursor_of(resume=rest(b"g", b"")),
}


@pytest.mark.parametrize("name", WRONG_CURSORS)
def test_wrong_cursor_is_invalid(name):
    with pytest.raises(quorate.Invalid, match="invalid cursor"):
        read(Script(), WRONG_CURSORS[name])


def test_count_reads_all_pages_without_values():
    script = Script(page("bc", resume=rest(b"d")), page(resume=rest(b"e")), page("e"))
    assert script.run(count_keys(script.keys, SPAN, LINEARIZABLE, per_shard=False)) == 3
    assert all(request.keys_only for request in script.requests)


def session(version):
    return BatchGetResponse(items=[{"found": {"value": b"", "version": version, "ttl_s": 60}}])


@pytest.mark.parametrize(("given", "sent"), [(None, 60), (5, 5)])
def test_renewal_requires_the_version_whose_value_it_keeps(given, sent):
    script = Script(session(4), done())
    assert script.run(renew(script.keys, "a", given)) is True
    write = script.requests[-1]
    assert [*write.conditions, *write.operations] == [ops.has_version("a", 4), ops.put("a", "", ttl=sent)]


def test_renewal_does_not_revive_a_key():
    script = Script(session(4), condition_failed(), batch(0))
    assert script.run(renew(script.keys, "a", 60)) is False


def test_renewal_leaves_a_key_without_a_time_to_live():
    script = Script(batch(4))
    assert script.run(renew(script.keys, "a", None)) is True


def test_renewal_with_a_value_leaves_the_key_of_the_next_owner():
    script = Script(batch(4), done(), batch(4), condition_failed(), batch(5), batch(5), batch(0))
    renewed = [script.run(renew(script.keys, "a", 60, if_value=value)) for value in ("4", b"4", "", "")]
    assert renewed == [True, False, False, False]
