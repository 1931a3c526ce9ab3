"""Deadlines, retries, lines and addresses."""

import pytest

import quorate
from quorate import ops
from quorate._rules import failures, retries
from quorate._rules.effects import Call, Sleep
from quorate._rules.keys import LINEARIZABLE
from quorate._rules.routes import Routes
from quorate._rules.scans import Scan
from quorate.v1.cluster_pb2 import StatusResponse
from quorate.v1.kv_pb2 import KeyRange, ScanResponse

from .script import BROKEN, CLUSTER, NO_LEADER, OTHER_CLUSTER, RESTORED, SILENCE, Script, done, found, refusal


def get(script):
    return script.run(script.keys.get("k"))


def test_time_of_an_attempt_doubles_after_each_timeout_within_one_deadline():
    script = Script(BROKEN, otherwise=SILENCE)
    with pytest.raises(quorate.Unavailable, match="tried a, b"):
        script.run(script.keys.with_timeout(20).get("k"))
    assert [call.timeout for call in script.calls[:4]] == [2, 2, 4, 8]
    assert script.time == pytest.approx(20)


def test_large_request_has_time_for_its_size():
    script = Script(done())
    script.run(script.keys.put(ops.put("k", bytes(10**6)), [], None))
    assert (script.calls[0].timeout, script.calls[0].is_large) == (pytest.approx(6, abs=0.01), True)


def test_paused_nodes_delay_a_request_by_two_seconds_together():
    script = Script(found(), found())
    get(script)
    script.paused, script.keys.sender.routes.take_turn_to_learn = "ab", lambda *_: False
    get(script)
    assert (script.time, script.calls[-1].address) == (2, "c")


@pytest.mark.parametrize("failure", [BROKEN, refusal("not_leader", 0), failures.of_status("a", "", b"\xff")])
def test_failure_with_a_retry_time_or_without_details_is_retried(failure):
    assert get(Script(failure, found(b"v"))).value == b"v"


@pytest.mark.parametrize(
    ("kind", "error"),
    [
        ("invalid", quorate.Invalid),
        ("no_keyspace", quorate.Invalid),
        ("wrong_cluster", quorate.Invalid),
        ("unauthenticated", quorate.Denied),
        ("permission_denied", quorate.Denied),
        ("no_space", quorate.Full),
        ("keyspace_full", quorate.Full),
        ("internal", quorate.QuorateError),
    ],
)
def test_failure_without_a_retry_time_is_raised_at_once(kind, error):
    with pytest.raises(error, match=f"^the node says {kind}$") as raised:
        get(Script(refusal(kind)))
    assert (type(raised.value), raised.value.reason) == (error, kind.upper())


def test_all_nodes_are_tried_before_each_wait():
    script = Script(*[NO_LEADER] * 7, found())
    get(script)
    assert script.addresses == "abcabcab"
    first, second = script.sleeps
    assert 0.07 <= first <= 0.09
    assert 0.175 <= second <= 0.3


def test_next_request_begins_at_the_node_that_answered():
    script = Script(BROKEN, found(), found())
    script.not_ready = "a"
    get(script), get(script)
    assert script.addresses == "abb"


@pytest.mark.parametrize("kind", ["overloaded", "clock_ahead"])
def test_request_waits_for_the_same_node_if_another_does_not_help(kind):
    script = Script(refusal(kind, 300), found())
    get(script)
    assert script.addresses == "aa"
    assert 0.305 <= script.time <= 0.31


def test_backoff_doubles_up_to_a_limit_and_jitter_takes_up_to_half():
    failure = refusal("unavailable", 0)
    waits = [retries.wait_before_retry(failure, attempts, False, 0) for attempts in (1, 2, 5, 6, 5000)]
    assert waits == [0.01, 0.02, 0.16, 0.25, 0.25]
    assert retries.wait_before_retry(failure, 6, False, 1) == 0.125


@pytest.mark.parametrize(
    ("retry_ms", "timeout", "raised_at"), [(5_000, 3, 3), (1_000, 1.05, 1), (900, 0.5, 0)]
)
def test_overloaded_is_raised_only_after_a_long_requested_wait(retry_ms, timeout, raised_at):
    script = Script(refusal("overloaded", retry_ms))
    with pytest.raises(quorate.Unavailable) as raised:
        script.run(script.keys.with_timeout(timeout).get("k"))
    assert (raised.value.reason, script.time) == ("OVERLOADED", raised_at)


def test_explanation_of_a_node_is_reported_instead_of_a_later_timeout():
    with pytest.raises(quorate.Unavailable, match="the node says unavailable"):
        get(Script(NO_LEADER, otherwise=SILENCE))


class Concurrent:
    """A request that advances from one wait to the next."""

    def __init__(self, script):
        self.script, self.steps, self.entry = script, script.keys.get("k"), None

    def advance(self):
        """Returns the number of attempts until the next wait."""
        before, result = len(self.script.calls), None
        try:
            while not isinstance(effect := self.steps.send(result), Sleep):
                assert isinstance(effect, Call)
                result = self.script.perform(effect)
        except StopIteration as end:
            self.entry = end.value
        return len(self.script.calls) - before


@pytest.mark.parametrize("failure", [refusal("unavailable", 1_000, what="s1"), refusal("overloaded", 5_000)])
def test_one_request_retries_after_a_long_refusal_and_the_others_wait_for_it(failure):
    script = Script(otherwise=failure, nodes="a")
    requests = [Concurrent(script) for _ in range(3)]
    assert [request.advance() for request in requests] == [1, 1, 1]
    assert [request.advance() for request in requests] == [1, 0, 0]
    requests.pop(0).steps.close()
    assert [request.advance() for request in requests] == [1, 0]
    script.otherwise = found(b"v")
    assert [(request.advance(), request.entry.value) for request in requests] == [(1, b"v"), (1, b"v")]


@pytest.mark.parametrize(
    "refusals",
    [
        [refusal("overloaded", 2_000)] * 2,
        [refusal("unavailable", 1_000, what="s1"), refusal("unavailable", 1_000, what="s2")],
    ],
)
def test_requests_with_a_turn_or_for_other_shards_do_not_wait_for_each_other(refusals):
    script = Script(*refusals, *refusals, nodes="a")
    requests = [Concurrent(script) for _ in range(2)]
    assert [request.advance() for request in requests * 2] == [1, 1, 1, 1]


def test_success_of_the_retrying_request_releases_all_others():
    script = Script(otherwise=refusal("unavailable", 1_000, what="s1"), nodes="a")
    first, *others = [Concurrent(script) for _ in range(3)]
    assert [request.advance() for request in (first, *others)] == [1, 1, 1]
    script.answers.append(found())
    script.otherwise = NO_LEADER
    assert [request.advance() for request in (first, *others)] == [1, 1, 1]


def test_requests_get_the_cluster_id_and_another_cluster_is_skipped():
    script = Script(BROKEN, RESTORED, found(), nodes="a", members="abc")
    get(script)
    assert script.addresses == "abc"
    assert [request.cluster_id for request in script.requests] == [CLUSTER] * 3


def test_required_cluster_id_is_sent_to_given_addresses():
    script = Script(found(), cluster=CLUSTER)
    get(script)
    assert script.requests[0].cluster_id == CLUSTER


def test_addresses_are_learned_again_after_ten_seconds():
    script = Script(otherwise=found(), nodes="a", members="ab")
    get(script)
    script.members, script.time = "ac", 9
    get(script)
    assert script.keys.sender.routes.addresses == ("a", "b")
    script.time = 11
    get(script)
    assert script.keys.sender.routes.addresses == ("a", "c")


def addresses_in(script, seconds):
    """The nodes that serve one request per second."""
    script.calls.clear()
    for _ in range(seconds):
        script.time += 1
        get(script)
    return script.addresses


def test_client_returns_to_a_given_endpoint_that_is_ready_and_then_to_the_first():
    script = Script(otherwise=found(), nodes="ab", members="abc")
    get(script)
    script.down = "ab"
    assert addresses_in(script, 60) == "c" * 60
    script.down, script.not_ready = "a", "b"
    assert addresses_in(script, 60) == "c" * 60
    script.not_ready = ""
    assert addresses_in(script, 10).endswith("b")
    script.down = ""
    assert addresses_in(script, 60).endswith("a" * 50)


def test_client_does_not_return_from_a_promoted_standby_to_its_source():
    script = Script(BROKEN, otherwise=found(), nodes="ab")
    script.clusters, script.promoted = {"b": OTHER_CLUSTER}, "b"
    assert addresses_in(script, 60) == "a" + "b" * 60


def test_scan_does_not_continue_in_another_cluster():
    script = Script([ScanResponse(resume={"start": b"m"})])
    scan = Scan(script.keys, KeyRange(), LINEARIZABLE, None, reverse=False, keys_only=False, per_shard=False)
    script.run(scan.next_page())
    script.clusters = dict.fromkeys("abc", OTHER_CLUSTER)
    with pytest.raises(quorate.HistoryLost):
        script.run(scan.next_page())


@pytest.mark.parametrize(("timeout", "delay"), [(10, 0.25), (0.2, 0.02)])
def test_silent_given_endpoint_delays_few_requests_and_only_briefly(timeout, delay):
    script = Script(found(), BROKEN, otherwise=found(), nodes="a", members="ab")
    get(script), get(script)
    script.paused, delays = "a", {}
    for second in range(30):
        script.time = second
        script.run(script.keys.with_timeout(timeout).get("k"))
        if script.time > second:
            delays[second] = script.time - second
    assert delays == pytest.approx(dict.fromkeys([0, 1, 3, 7, 15, 23], delay))


def test_other_requests_do_not_wait_while_one_checks_a_given_endpoint():
    script = Script(BROKEN, otherwise=found(), nodes="a", members="ab")
    get(script)
    checking = script.keys.get("k")
    assert next(checking).address == "a"
    script.paused = "a"
    get(script)
    assert (script.time, script.addresses) == (0, "abb")


@pytest.mark.parametrize(("groups", "interval"), [(1, 10), (300, 30), (5000, 60)])
def test_status_with_many_groups_is_requested_less_often(groups, interval):
    routes = Routes(["a"], b"")
    routes.learn("a", StatusResponse(members=[{"client_address": "a"}], groups=[{}] * groups), 0)
    assert not routes.take_turn_to_learn("a", interval - 0.1)
    assert routes.take_turn_to_learn("a", interval)
