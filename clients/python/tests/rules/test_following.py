"""Other clusters at the endpoints of a client."""

import pytest

import quorate
from quorate import ops

from .script import BROKEN, CLUSTER, OTHER_CLUSTER, Script, done, found


def get(script):
    return script.run(script.keys.get("k"))


def replaced(script, addresses):
    """The client learns its cluster, and then another one takes these addresses."""
    get(script)
    script.calls.clear()
    script.clusters = dict.fromkeys(addresses, OTHER_CLUSTER)
    return script


@pytest.mark.parametrize("fault", ["down", "paused"])
@pytest.mark.parametrize(
    ("others", "kind", "is_followed"),
    [("cd", "", False), ("bcd", "", True), ("bcd", "standbys", False), ("d", "promoted", True)],
)
def test_only_a_majority_of_the_endpoints_or_the_promoted_standby_is_followed(
    fault, others, kind, is_followed
):
    script = replaced(Script(otherwise=found(), nodes="abcd"), others)
    setattr(script, fault, "abcd".removesuffix(others))
    if kind:
        setattr(script, kind, others)

    for _ in range(3):
        if is_followed:
            get(script)
        else:
            with pytest.raises(quorate.Unavailable):
                get(script)
        script.time += 60


@pytest.mark.parametrize("required", [b"", CLUSTER])
@pytest.mark.parametrize("idle_time", [1, 60])
def test_idle_client_passes_another_cluster_at_the_address_of_its_node(required, idle_time):
    script = replaced(Script(otherwise=found(), cluster=required), "a")
    for _ in range(2):
        script.time += idle_time
        get(script)
    assert script.addresses == "bb"


def test_client_leaves_a_standby_for_its_source_and_goes_back_for_good_at_the_promotion():
    script = Script(otherwise=found(), nodes="abcz", members="abc", down="abc")
    script.clusters, script.standbys = {"z": OTHER_CLUSTER}, "z"
    get(script)
    script.down = ""
    script.time += 60
    get(script)
    assert script.addresses == "za"

    script.standbys, script.promoted = "", "z"
    for _ in range(2):
        script.run(script.keys.sender.learn_while_idle())
        script.time += 60
    script.down = "z"
    with pytest.raises(quorate.Unavailable):
        get(script)


def test_uncertain_write_is_not_repeated_in_another_cluster():
    script = replaced(Script(found(), BROKEN, done(), nodes="ab"), "b")
    script.promoted = "b"
    with pytest.raises(quorate.UnknownOutcome) as first:
        script.run(script.keys.write([ops.add("k", 1)]))
    with pytest.raises(quorate.UnknownOutcome) as second:
        first.value.resolve()
    assert (second.value.reason, script.addresses) == ("TOO_LATE_TO_KNOW", "a")

    script.run(script.keys.write([ops.add("k", 1)]))
    assert script.addresses == "ab"
