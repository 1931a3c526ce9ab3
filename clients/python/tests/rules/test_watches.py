"""Watches that continue across streams."""

import pickle

import pytest

import quorate
from quorate import Delete, Put, Reset, Resolved
from quorate._rules.watches import Position, Watcher, watched_range
from quorate.v1.kv_pb2 import KeyRange

from .script import (
    BROKEN,
    CLUSTER,
    NO_LEADER,
    OTHER_CLUSTER,
    RESTORED,
    SILENCE,
    After,
    Script,
    changes,
    refusal,
)

GONE = refusal("invalid", field="after")


def watcher_of(script, current=False, after=None):
    return Watcher(script.keys, KeyRange(), Position(current, after))


def events(script, **start):
    """All events until the script has no further answer."""
    watcher, script.otherwise = watcher_of(script, **start), SILENCE
    return list(iter(lambda: script.run(watcher.next_event(until=1000)), None))


def starts(script):
    return ["current" if opened.request.current else opened.request.after for opened in script.opens]


def test_watch_continues_after_the_highest_resolved_at_the_next_node():
    before = [changes(resolved=5), changes((b"a", b"1", 9)), changes(resolved=4)]
    script = Script(*before, BROKEN, changes((b"b", None, 7)))
    script.not_ready = "a"
    assert events(script) == [Resolved(5), Put(b"a", b"1", 9), Delete(b"b", 7)]
    assert starts(script) == [0, 5]
    assert [(opened.address, opened.request.progress_ms) for opened in script.opens] == [
        ("a", 5000),
        ("b", 5000),
    ]


def test_repeated_changes_are_dropped_but_not_other_keys_of_the_same_write():
    first = changes((b"a", b"1", 6), (b"a", b"2", 8), resolved=7)
    again = changes((b"a", b"2", 8), (b"b", b"", 8), (b"a", b"3", 9))
    delivered = [Put(b"a", b"1", 6), Put(b"a", b"2", 8), Resolved(7), Put(b"b", b"", 8), Put(b"a", b"3", 9)]
    assert events(Script(first, BROKEN, again), after=5) == delivered


def test_resolved_versions_are_forgotten():
    position = Position(current=False, after=1)
    position.accept(changes((b"a", b"", 2), (b"b", b"", 4), resolved=3))
    assert position._newest == {b"b": 4}


def test_watch_from_now_is_open_at_its_first_resolved():
    script = Script(changes((b"a", b"1", 3)), BROKEN, changes((b"b", b"1", 6)), changes(resolved=5))
    watcher = watcher_of(script)
    script.run(watcher.open())
    assert not script.answers
    assert [script.run(watcher.next_event()) for _ in range(2)] == [Put(b"b", b"1", 6), Resolved(5)]


def test_current_keys_begin_again_after_a_reset_if_the_stream_ends_before_resolved():
    script = Script(BROKEN, changes((b"a", b"1", 3)), BROKEN, changes((b"a", b"1", 3), resolved=5))
    assert events(script, current=True) == [Put(b"a", b"1", 3), Reset(), Put(b"a", b"1", 3), Resolved(5)]
    assert starts(script) == ["current"] * 3


def test_watch_with_current_keys_begins_again_if_the_history_is_gone():
    script = Script(changes(resolved=5), BROKEN, GONE, changes((b"a", b"1", 3), resolved=9))
    assert events(script, current=True) == [Resolved(5), Reset(), Put(b"a", b"1", 3), Resolved(9)]
    assert starts(script) == ["current", 5, "current"]


def test_saved_cursor_with_current_keys_begins_again_if_the_history_is_gone():
    script = Script(GONE, changes(resolved=9), GONE, changes(resolved=12))
    assert events(script, current=True, after=5) == [Reset(), Resolved(9), Reset(), Resolved(12)]


@pytest.mark.parametrize(("answers", "after"), [([GONE], 5), ([changes(resolved=5), GONE], None)])
def test_other_watch_raises_history_lost(answers, after):
    with pytest.raises(quorate.HistoryLost):
        events(Script(*answers), after=after)


def test_watch_with_current_keys_begins_again_in_another_cluster():
    script = Script(changes(resolved=5), BROKEN, RESTORED, changes(resolved=9))
    watcher = Watcher(script.keys, KeyRange(), Position(True, None))
    assert script.run(watcher.next_event()).cursor.cluster == CLUSTER.hex()

    script.clusters = dict.fromkeys("abc", OTHER_CLUSTER)
    assert script.run(watcher.next_event()) == Reset()
    assert script.run(watcher.next_event()).cursor.cluster == OTHER_CLUSTER.hex()
    assert [opened.request.cluster_id for opened in script.opens] == [CLUSTER, CLUSTER, OTHER_CLUSTER]


def test_saved_cursor_names_its_cluster():
    cursor = pickle.loads(pickle.dumps(quorate.Cursor(5, OTHER_CLUSTER.hex())))
    for position in (Position(False, cursor), Position(False, int(cursor), cursor.cluster)):
        script = Script(refusal("wrong_cluster", actual=CLUSTER))
        with pytest.raises(quorate.HistoryLost):
            script.run(Watcher(script.keys, KeyRange(), position).open())
        assert script.opens[0].request.cluster_id == OTHER_CLUSTER


def test_other_watch_keeps_its_cluster_when_the_client_has_learned_another():
    script = Script(changes(resolved=5), otherwise=RESTORED, nodes="a")
    watcher = watcher_of(script)
    script.run(watcher.next_event())
    script.clusters, script.time = {"a": OTHER_CLUSTER}, 100
    for _ in range(2):
        with pytest.raises(quorate.HistoryLost, match="another cluster"):
            script.run(watcher.next_event())
    assert [opened.request.cluster_id for opened in script.opens] == [CLUSTER] * 3


def test_watch_outlasts_the_end_of_its_token_unless_the_reread_one_is_refused_too():
    denied = refusal("unauthenticated")
    script = Script(changes(resolved=5), denied, denied, changes(resolved=6), otherwise=denied)
    script.has_token_file = True
    watcher = watcher_of(script)
    assert [script.run(watcher.next_event()) for _ in range(2)] == [Resolved(5), Resolved(6)]
    with pytest.raises(quorate.Denied):
        script.run(watcher.next_event())


def test_opening_has_a_deadline_and_more_time_with_each_attempt():
    script = Script(otherwise=SILENCE)
    with pytest.raises(quorate.Unavailable):
        script.run(watcher_of(script).open())
    assert (script.time, [stream.is_closed for stream in script.streams]) == (10, [True] * 3)


def test_open_watch_outlasts_a_long_outage():
    script = Script(changes(resolved=5), *[NO_LEADER] * 1000, changes(resolved=6))
    assert events(script) == [Resolved(5), Resolved(6)]
    assert sum(script.sleeps) > 60


def test_client_that_only_watches_learns_other_nodes():
    script = Script(changes(resolved=5), BROKEN, changes(resolved=6), nodes="a", members="ab")
    script.not_ready = "a"
    events(script)
    assert [(opened.address, opened.request.cluster_id) for opened in script.opens] == [
        ("a", CLUSTER),
        ("b", CLUSTER),
    ]


def test_open_watch_learns_nodes_that_join_later():
    script = Script(changes(resolved=5), After(61, changes(resolved=6)), changes(resolved=7), nodes="a")
    watcher = watcher_of(script)
    script.run(watcher.open())
    script.members = "ab"
    assert [script.run(watcher.next_event()).cursor for _ in range(3)] == [5, 6, 7]
    assert script.keys.sender.routes.addresses == ("a", "b")


@pytest.mark.parametrize(
    ("key", "prefix", "start", "end"),
    [
        (b"k", None, b"k", b"k\0"),
        (b"k" * 2048, None, b"k" * 2048, b"k" * 2047 + b"l"),
        (None, b"a\xff", b"a\xff", b"b"),
        (None, b"\xff", b"\xff", b""),
    ],
    ids=["key", "longest key", "prefix", "last prefix"],
)
def test_key_or_prefix_becomes_a_range(key, prefix, start, end):
    assert watched_range(key, prefix, None, None) == KeyRange(start=start, end=end)


@pytest.mark.parametrize(("cluster", "addresses"), [(CLUSTER, "ab"), (OTHER_CLUSTER, "aba")])
def test_silent_watch_returns_to_its_endpoint_only_for_another_cluster(cluster, addresses):
    script = Script(BROKEN, changes(resolved=5), otherwise=SILENCE, nodes="a", members="b")
    watcher = watcher_of(script)
    script.run(watcher.next_event())
    script.clusters = {"a": cluster}
    script.run(watcher.next_event(until=1))
    assert "".join(opened.address for opened in script.opens) == addresses


def test_watch_without_a_node_warns_once_a_minute():
    script = Script(changes(resolved=5), BROKEN, nodes="a")
    watcher = Watcher(script.keys.with_timeout(None), KeyRange(), Position(False, None))
    script.run(watcher.next_event())
    script.down = "a"
    script.run(watcher.next_event(until=100))
    cause = "reason=UNAVAILABLE message=a: connection refused"
    assert script.warnings == [f"no node serves a watch, still trying: nodes=a {cause}"] * 2


def test_short_outages_do_not_add_up_while_the_current_keys_arrive():
    outage = [BROKEN, After(4, NO_LEADER)]
    pages = [After(1, changes((b"a", b"1", 3))), After(12, changes((b"b", b"1", 3)))]
    script = Script(*pages, *outage, *pages, *outage, *pages, changes(resolved=5))
    assert (events(script, current=True)[-1], script.warnings) == (Resolved(5), [])


def test_resolved_is_delivered_before_the_next_response_is_read():
    script = Script(changes((b"a", b"1", 6), resolved=6), changes((b"b", b"1", 8), resolved=7))
    watcher = watcher_of(script, after=5)
    assert [script.run(watcher.next_event()) for _ in range(2)] == [Put(b"a", b"1", 6), Resolved(6)]
    assert len(script.answers) == 1
