"""How a new client chooses its cluster. All libraries share the cases of `clients/choices.txt`."""

import re
from pathlib import Path

import pytest

import quorate
from quorate import ops
from quorate._rules.effects import STATUS, WRITE, Call
from quorate._rules.keys import read_mode
from quorate.v1.cluster_pb2 import Member, StatusResponse

from .script import NewClient, done, found, refusal

CASES = re.findall(r"(?m)^(\w.*?) +-> (.*)", (Path(__file__).parents[3] / "choices.txt").read_text())
SOURCES = {"standby": b"source", "promoted": b"source", "second": b"promoted", "foreign": b"unlisted"}


class Site(NewClient):
    """The endpoints of a case, at the addresses `a`, `b` and so on."""

    def __init__(self, case):
        self.endpoints = dict(zip("abcd", (each.split() for each in case.split(",")), strict=False))
        required = "".join(words[0] for words in self.endpoints.values() if "required" in words)
        super().__init__(nodes="".join(self.endpoints), cluster=required.encode())
        self.down, self.paused = self._having("down"), self._having("silent")
        self.served = []

    def perform(self, effect):
        if not isinstance(effect, Call) or effect.address in self.down + self.paused:
            return super().perform(effect)
        name, *words = self.endpoints[effect.address]
        if effect.method is STATUS:
            self.time += 0.1 if "slow" in words else 0.4 if "late" in words else 0.01
            return self._status(name, name == "drill" or "drilled" in words)
        if getattr(effect.request, "cluster_id", None) is None:
            return super().perform(effect)
        if effect.request.cluster_id != name.encode():
            return refusal("wrong_cluster", actual=name.encode())
        if effect.method is WRITE:
            self.served.append(f"{name} after {round(self.time * 1000)} ms")
        return done() if effect.method is WRITE else found(name.encode())

    def put(self):
        return self.run(self.keys.write([ops.put("k", "v")]))

    def _status(self, name, is_drill):
        members = self._having(name) + (self._having("stray") if name == "source" else "")
        members += "yz" if name == "foreign" else ""
        return StatusResponse(
            cluster_id=name.encode(),
            ready=True,
            members=[Member(client_address=address) for address in members],
            is_standby=name == "standby" and not is_drill,
            source_cluster_id=b"" if is_drill else SOURCES.get(name, b""),
            is_drill=is_drill,
        )

    def _having(self, word):
        return "".join(address for address, words in self.endpoints.items() if word in words)


@pytest.mark.parametrize(("case", "expected"), CASES)
def test_new_client_chooses_the_cluster_that_all_libraries_do(case, expected):
    site = Site(case)
    try:
        site.put()
    except (quorate.Invalid, quorate.Unavailable) as error:
        site.served.append(type(error).__name__.lower())
    assert site.served == [expected]


def test_client_that_begins_at_a_standby_writes_nothing_there_after_a_drill_and_finds_the_source():
    site = Site("standby, standby, source down")
    assert site.run(site.keys.get("k", read_mode(follower=True))).value == b"standby"

    for address in "ab":
        site.endpoints[address].append("drilled")
    with pytest.raises(quorate.Unavailable, match="promoted in a drill"):
        site.put()
    with pytest.raises(quorate.Unavailable):
        site.run(site.keys.get("k"))

    site.down = ""
    for _ in range(2):
        site.time += 10
        entry = site.run(site.keys.get("k", read_mode(follower=True)))
    assert entry.value == b"source"


@pytest.mark.parametrize(
    ("case", "last"),
    [
        ("source, source, source, promoted", ["promoted"]),
        ("source, source, source, promoted down", ["promoted", "late"]),
        ("source down, source down, source down, other", ["other", "late"]),
    ],
)
def test_running_client_does_not_follow_a_source_that_starts_empty(case, last):
    site = Site(case)
    site.put()
    site.endpoints, site.down = {"a": ["empty"], "b": ["empty"], "c": ["empty"], "d": last}, ""
    for _ in range(3):
        site.put()
        assert site.served[-1].split()[0] == last[0]
        site.time += 60


def test_running_client_waits_for_its_promoted_cluster_beside_an_unrelated_one():
    site = Site("other, other, other, promoted")
    site.put()
    site.down = "d"
    with pytest.raises(quorate.QuorateError):
        site.put()
    assert len(site.served) == 1


def test_running_client_does_not_follow_a_drill_that_has_most_of_its_endpoints():
    site = Site("drill, drill, source")
    site.put()
    site.down = "c"
    with pytest.raises(quorate.QuorateError):
        site.put()
    assert len(site.served) == 1
