"""The search for a node after a silent one, and what idle clients learn."""

import pytest

import quorate
from quorate import ops
from quorate._rules import failures, locks
from quorate._rules.effects import Connect, Sleep
from quorate._rules.watches import Position, Watcher
from quorate.v1.kv_pb2 import KeyRange

from .script import BROKEN, NO_LEADER, OTHER_CLUSTER, After, NewClient, Script, changes, done, found, refusal

FIFTEEN = "abcdefghijklmno"
HUNDRED = [f"n{number}" for number in range(100)]
TIMEOUT = refusal("timeout", 0)


def get(script):
    return script.run(script.keys.get("k"))


def connected(*answers, **options):
    """A client that knows its cluster."""
    script = Script(found(), *answers, **options)
    get(script)
    script.calls.clear()
    script.time = 1
    return script


@pytest.mark.parametrize(
    "silent", [HUNDRED[:33], HUNDRED[::3], HUNDRED[:11] + HUNDRED[34:45] + HUNDRED[68:79]]
)
def test_client_passes_a_third_of_silent_endpoints_within_three_seconds(silent):
    for seed in range(20):
        script = Script(done(), nodes=HUNDRED)
        script.paused = silent
        script.random.seed(seed)
        script.run(script.keys.put(ops.put("k", "v"), [], None))
        assert script.time <= 3
        assert [link.address for link in script.links if link.end != "closed"] == [script.calls[0].address]


def test_three_probes_from_different_thirds_begin_every_quarter_second():
    script = connected(nodes=FIFTEEN)
    script.paused = FIFTEEN
    with pytest.raises(quorate.Unavailable, match="the search has found no other node"):
        script.run(script.keys.with_timeout(4).get("k"))
    assert [link.opened_at for link in script.links] == [3 + number // 3 / 4 for number in range(15)]
    assert [(FIFTEEN.index(link.address) - 1) // 5 for link in script.links[:3]] == [0, 1, 2]
    assert {link.end for link in script.links} == {"closed"}


def test_refused_probe_is_replaced_at_once():
    script = connected(found(), nodes="a", members=FIFTEEN)
    script.paused, script.down = "a", FIFTEEN[1:-1]
    get(script)
    assert (script.time, script.addresses) == (3, "o")


@pytest.mark.parametrize("failure", [BROKEN, NO_LEADER, After(2, TIMEOUT)])
def test_refusal_or_timeout_of_a_node_starts_no_search(failure):
    script = connected(failure, found())
    get(script)
    assert (script.addresses, script.links) == ("ab", [])


@pytest.mark.parametrize("flaw", ["not_ready", "full", "clusters"])
def test_node_that_only_answers_is_used_if_no_other_is_ready(flaw):
    for paused, used in [("a", "h"), ("ah", "g")]:
        script = connected(found(), nodes="abcdefgh")
        script.paused, script.down = paused, "bcdef" if "h" in paused else ""
        setattr(script, flaw, dict.fromkeys("bcdefg", OTHER_CLUSTER))
        script.promoted = "g" if flaw == "clusters" else ""
        get(script)
        assert script.addresses == used
        assert script.time <= 4.25


def test_node_without_a_majority_does_not_keep_the_client_from_a_promoted_standby():
    script = connected(nodes="abcz", members="abc")
    script.clusters, script.paused, script.not_ready = {"z": OTHER_CLUSTER}, "bc", "a"
    script.promoted = "z"
    script.answer = lambda _: found() if script.addresses[-1] == "z" else NO_LEADER
    get(script)


def test_client_does_not_return_to_a_standby_that_its_search_has_passed_over():
    script = connected(otherwise=found(), nodes="az", members="ab")
    script.clusters, script.paused = {"z": OTHER_CLUSTER}, "a"
    for _ in range(10):
        get(script)
        script.time += 10
    assert set(script.addresses) == {"b"}


@pytest.mark.parametrize("client", [Script, NewClient])
def test_error_names_what_the_probes_have_seen(client):
    script = client(nodes=FIFTEEN)
    script.paused, script.down = FIFTEEN[:9], FIFTEEN[10:]
    script.describe = lambda call: failures.no_answer(call.address, "CERTIFICATE_VERIFY_FAILED")
    with pytest.raises(quorate.Unavailable, match="j: CERTIFICATE_VERIFY_FAILED"):
        get(script)


def test_slow_node_is_found_again_soon_if_all_learned_addresses_drop_packets():
    script = connected(After(2, BROKEN), found(), nodes="a", members=HUNDRED)
    script.paused = HUNDRED
    get(script)
    assert (script.time, script.addresses) == (3.25, "aa")


@pytest.mark.parametrize("client", [Script, NewClient])
def test_probes_get_more_time_on_a_slow_link(client):
    script = client(found(), nodes="ab")
    script.latency = 3
    assert script.run(script.keys.with_timeout(30).get("k")).value == b"v"


def test_request_waits_for_the_search_of_another_and_takes_over_if_that_ends():
    def advance_to(steps, kinds):
        effect = next(steps)
        while not isinstance(effect, kinds):
            effect = steps.send(script.perform(effect))
        return effect

    script = connected(nodes=FIFTEEN)
    script.paused = "a"
    first, second = script.keys.get("k"), script.keys.get("k")
    advance_to(first, Connect)
    assert isinstance(advance_to(second, Connect | Sleep), Sleep)
    first.close()
    assert isinstance(next(second), Connect)


def test_refused_request_does_not_return_to_silent_nodes_until_they_answer():
    script = connected(otherwise=NO_LEADER)
    script.paused = "ab"
    with pytest.raises(quorate.Unavailable):
        script.run(script.keys.with_timeout(60).get("k"))
    assert len(script.calls) > 60
    assert set(script.addresses) == {"c"}
    script.paused = ""
    with pytest.raises(quorate.Unavailable):
        get(script)
    assert set(script.addresses) == {"a", "b", "c"}


def test_many_silent_endpoints_delay_no_more_requests_than_one():
    script = connected(otherwise=found(), nodes=HUNDRED)
    script.paused = HUNDRED[:33]
    get(script)
    began = script.time
    for _ in range(100):
        script.time += 0.2
        get(script)
    assert script.time - began <= 20 + 6 * 0.25


@pytest.mark.parametrize("silent", ["abcde", "cdefg", "acegikmo", "bcdefghijk"])
def test_lock_outlasts_silent_nodes_and_timeouts_for_its_silent_leader(silent):
    def answer(timeout):
        if script.time >= recovered_at:
            return done()
        script.time += timeout
        return TIMEOUT

    for seed in range(20):
        script = Script(done(), nodes=FIFTEEN)
        script.random.seed(seed)
        lease = script.run(locks.acquire(script.keys, locks.lock_request("lock", 10, None)))
        script.time += lease.time_to_renewal()
        script.paused, script.answer, recovered_at = silent, answer, script.time + 3
        script.run(lease.renew())
        assert lease.is_held
        assert len({call.request.request_id for call in script.calls[1:]}) == 1


def test_watch_searches_when_its_node_misses_a_ping():
    lost = After(4, failures.no_answer("a", "ping timeout"))
    script = Script(changes(resolved=5), lost, changes(resolved=6), nodes=FIFTEEN)
    watcher = Watcher(script.keys, KeyRange(), Position(False, None))
    script.run(watcher.next_event())
    script.paused = "abcde"
    assert script.run(watcher.next_event()).cursor == 6
    assert script.time <= 4.5


def idle(script, seconds):
    sender, until = script.keys.sender, script.time + seconds
    while script.time < until:
        script.time += 1
        if sender.take_idle_round():
            script.run(sender.learn_while_idle())


@pytest.mark.parametrize("fault", ["down", "paused", "not_ready"])
def test_idle_client_follows_the_replacement_of_all_nodes_twice(fault):
    script = connected(found(), nodes="a", members="ab")
    for members, gone in [("abcd", ""), ("cdef", "ab"), ("ef", "abcd")]:
        script.members = members
        setattr(script, fault, gone)
        idle(script, 15)
    get(script)
    assert script.addresses in ("e", "f")


def test_idle_client_does_not_move_to_another_cluster():
    script = connected(found(), nodes="ab", members="a")
    script.clusters, script.down = {"b": OTHER_CLUSTER}, "a"
    idle(script, 60)
    script.down = ""
    get(script)
    assert script.addresses == "a"


def test_idle_round_does_not_search_after_a_request_has_found_a_node():
    script = Script(found(), nodes=FIFTEEN)
    script.paused = "a"
    steps = script.keys.sender.learn_while_idle()
    status = next(steps)
    get(script)
    with pytest.raises(StopIteration):
        steps.send(script.perform(status))
