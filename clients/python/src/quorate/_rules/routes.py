"""The addresses of the nodes. Any node serves any request, so a client uses one until it fails.

The next node may be in a far region. So the client returns to an earlier given address when that is ready.
An address that was silent gets no request until it has answered a probe or a check.
"""

import math
import threading
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum, auto

from quorate._rules.failures import SILENCE_MIN
from quorate.v1.cluster_pb2 import StatusResponse

# Nodes can join and leave without a failure that the client would notice.
LEARN_INTERVAL_MIN = 10.0
LEARN_INTERVAL_MAX = 60.0
# A status lists all replicas of its node. With many, it costs more, and replacing the node takes longer.
LEARN_INTERVAL_PER_GROUP = 0.1
# The pause between two checks of a given address doubles from the first value to the second.
RETURN_PAUSE_FIRST = 1.0
RETURN_PAUSE_MAX = 8.0
# Only this long without a check resets the pause: a node can be ready and still fail each request.
RETURN_PAUSE_RESET = 60.0
# For this time after a silent node, others may be silent for the same reason.
SUSPICION = 10.0


class Certainty(IntEnum):
    """How far a client has chosen its cluster."""

    OPEN = auto()
    PROVISIONAL = auto()
    """A standby whose source may be at an endpoint that has not answered.

    It gets only follower reads and watches, since a drill would make it accept the other requests.
    """
    FINAL = auto()


@dataclass(frozen=True)
class Identity:
    """What a status says about its cluster."""

    id: bytes
    source: bytes = b""
    """That of a standby, also after its promotion."""
    is_standby: bool = False
    """Until its promotion."""
    is_drill: bool = False

    @staticmethod
    def of(status: StatusResponse) -> "Identity":
        return Identity(status.cluster_id, status.source_cluster_id, status.is_standby, status.is_drill)

    @property
    def is_promoted(self) -> bool:
        return bool(self.source) and not self.is_standby

    def succeeds(self, other: "Identity") -> bool:
        """Whether this is the promoted standby of the other cluster."""
        return self.is_promoted and self.source == other.id


class Routes:
    """Shared by all threads or tasks of a client."""

    def __init__(self, given: Sequence[str], cluster_id: bytes) -> None:
        self._mutex = threading.Lock()
        self.given = self.addresses = tuple(dict.fromkeys(given))
        self.current = self.given[0]
        self.required_cluster = cluster_id
        self.certainty = Certainty.OPEN if len(self.given) > 1 else Certainty.FINAL
        self.own = Identity(cluster_id)
        """The id is empty until a node has answered."""
        self.members: dict[int, str] = {}
        """The advertised addresses, by node id."""
        self.node_ids: dict[str, int] = {}
        """By advertised address, and by the address that has reported them."""
        self.silent: set[str] = set()
        self._silence_at = self._searching_until = self._returns_paused_until = -math.inf
        self.refusal = ""
        """The most useful failure of a probe since the last answer."""
        self._answered_at: dict[str, float] = {}
        """Only for addresses whose last attempt was answered."""
        self._outdated_at = -math.inf
        self._next_status_at: dict[str, float] = {}
        self._next_return_at = dict.fromkeys(self.given, -math.inf)
        self._return_pauses: dict[str, float] = {}
        self._pause_after_silence = RETURN_PAUSE_FIRST
        self._next_stranger_at = math.inf
        self._stranger_turns = 0

    @property
    def learned_cluster(self) -> bytes:
        return self.own.id

    def cluster_id(self, address: str) -> bytes:
        """The id for a request for the status. At a given address, the client wants to see any cluster."""
        return self.required_cluster if address in self.given else self.learned_cluster

    def is_given(self, address: str) -> bool:
        return address in self.given

    def is_connected(self, address: str) -> bool:
        return address in self._answered_at

    def has_just_answered(self, address: str, now: float) -> bool:
        return now - self._answered_at.get(address, -math.inf) < SILENCE_MIN

    def has_recent_silence(self, now: float) -> bool:
        return now - self._silence_at < SUSPICION

    def has_untried(self, tried: Collection[str]) -> bool:
        return any(address not in tried and address not in self.silent for address in self.addresses)

    def needs_search(self, address: str) -> bool:
        return address in self.silent and len(self.addresses) > 1

    def note_answer(self, address: str, now: float) -> None:
        self._answered_at[address] = now
        self.silent.discard(address)
        self.refusal = ""

    def note_no_answer(self, address: str, is_silence: bool, now: float) -> None:
        self._outdated_at = -math.inf
        # One request can be slow at a node that answers others.
        if is_silence and self.has_just_answered(address, now):
            return
        self._answered_at.pop(address, None)
        if is_silence:
            self.silent.add(address)
            self._silence_at = now

    def note_probe(self, address: str, is_silent: bool) -> None:
        if is_silent:
            self.silent.add(address)
        else:
            self.silent.discard(address)

    def leave(self, failed: str, tried: Collection[str] = ()) -> str:
        """The address for the next attempt. Of several requests that fail at a node, the first moves on.

        Only a search leaves a silent node, because the next ones may be in the same zone.
        """
        with self._mutex:
            if self.current in self.silent:
                return self.current
            others = [address for address in self._from_current()[1:] if address not in self.silent]
            candidates = [*others, failed] if self.current == failed else [self.current, *others]
            self.current = candidates[0]
            return next((address for address in candidates if address not in tried), self.current)

    def take_turn_to_search(self, now: float, until: float) -> bool:
        """Whether the caller should search. It has the turn until `end_search`, or at most until `until`."""
        with self._mutex:
            if now < self._searching_until:
                return False
            self._searching_until = until
            return True

    def continue_search(self, until: float) -> None:
        self._searching_until = until

    def end_search(self) -> None:
        self._searching_until = -math.inf

    def move_to(self, address: str, status: StatusResponse | None, now: float) -> None:
        """Uses the node that a search has found."""
        self.note_answer(address, now)
        with self._mutex:
            # The address can have left the members during the search.
            self.addresses = tuple(dict.fromkeys([*self.addresses, address]))
            self.current = address
            self._returns_paused_until = now + RETURN_PAUSE_FIRST
            self._pause_after_silence = RETURN_PAUSE_FIRST
        if status is not None:
            self.learn(address, status, now)

    def take_turn_to_return(self, now: float) -> str | None:
        """A given address that the caller should check, if one is due. Only one request gets each turn."""
        current = self.current
        preferred = self.given[: self.given.index(current)] if current in self.given else self.given
        if not preferred or now < self._returns_paused_until:
            return None
        with self._mutex:
            address = min(preferred, key=lambda given: self._next_return_at[given])
            due = self._next_return_at[address]
            if now < due:
                return None
            pause = RETURN_PAUSE_FIRST if now - due > RETURN_PAUSE_RESET else self._return_pauses[address]
            self._next_return_at[address] = now + pause
            self._return_pauses[address] = min(2 * pause, RETURN_PAUSE_MAX)
            return address

    def take_turn_for_stranger(self, now: float) -> str | None:
        """A given address that is not known to lead to the own cluster, if it is time to check one."""
        self._next_stranger_at = min(self._next_stranger_at, now + LEARN_INTERVAL_MIN)
        if now < self._next_stranger_at:
            return None
        self._next_stranger_at = now + LEARN_INTERVAL_MIN
        self._stranger_turns += 1
        own = {self.current, *self.members.values()}
        strangers = [address for address in self.given if address not in own]
        return strangers[self._stranger_turns % len(strangers)] if strangers else None

    def pause_returns(self, checked_at: float) -> None:
        """Many silent endpoints must not delay more requests than one does."""
        self._returns_paused_until = checked_at + self._pause_after_silence
        self._pause_after_silence = min(2 * self._pause_after_silence, RETURN_PAUSE_MAX)

    def return_to(self, address: str, origin: str) -> None:
        """Uses a given address that is ready, unless the client has left `origin` meanwhile."""
        with self._mutex:
            if self.current == origin:
                self.current = address
                self._outdated_at = self._next_status_at[address] = -math.inf

    def has_left(self, cluster: bytes) -> bool:
        """Whether the client has followed another cluster than this one."""
        return self.learned_cluster not in (b"", cluster)

    def is_outdated(self, now: float) -> bool:
        return now >= self._outdated_at

    def take_turn_to_learn(self, address: str, now: float) -> bool:
        """Whether the caller should ask this node for its status. Concurrent requests do not all ask."""
        if not self.is_outdated(now):
            return False
        with self._mutex:
            if now < self._next_status_at.get(address, -math.inf):
                return False
            self._next_status_at[address] = now + 1
            return True

    def postpone_learning(self, address: str, until: float) -> None:
        with self._mutex:
            self._next_status_at[address] = max(self._next_status_at[address], until)

    def serves(self, needs_source: bool) -> bool:
        """Whether a cluster is chosen for a request. A standby refuses one that `needs_source`."""
        return self.certainty is Certainty.FINAL or (
            self.certainty is Certainty.PROVISIONAL and not needs_source
        )

    def enter(self, entry: str, witness: str, status: StatusResponse, now: float) -> None:
        """Begins at an endpoint of the cluster that has answered at `witness`."""
        with self._mutex:
            if self.certainty is not Certainty.FINAL:
                self.current = entry
                self.silent.discard(entry)
                self._returns_paused_until = now + RETURN_PAUSE_FIRST
                self._adopt(witness, status, now)

    def conclude(self, certainty: Certainty) -> None:
        """A choice never becomes less certain."""
        with self._mutex:
            self.certainty = max(self.certainty, certainty)

    def learn(self, address: str, status: StatusResponse, now: float) -> None:
        """Ignores other clusters."""
        with self._mutex:
            if not self.has_left(status.cluster_id):
                self._adopt(address, status, now)

    def follow(self, address: str, origin: bytes, status: StatusResponse, now: float) -> None:
        """Moves to the cluster of a status, unless the client requires its own or has left that meanwhile."""
        with self._mutex:
            if not self.required_cluster and self.learned_cluster == origin:
                self.current, self._outdated_at = address, -math.inf
                self.silent.discard(address)
                self._adopt(address, status, now)

    def _adopt(self, address: str, status: StatusResponse, now: float) -> None:
        # A node that has just started does not know the source yet.
        known_source = self.own.source if self.own.id == status.cluster_id else b""
        self.own = replace(Identity.of(status), source=status.source_cluster_id or known_source)

        reported = [member.client_address for member in status.members]
        self.members = {each.id: each.client_address for each in status.members if each.client_address}
        self.node_ids = {each: node for node, each in self.members.items()} | {address: status.member.id}
        self.addresses = tuple(dict.fromkeys([*self.given, *filter(None, reported)]))
        self.silent.intersection_update(self.addresses)
        if self.current not in self.addresses:
            self.current = self.addresses[0]
        if reported and all(reported):
            interval = LEARN_INTERVAL_PER_GROUP * len(status.groups)
            self._outdated_at = now + min(max(interval, LEARN_INTERVAL_MIN), LEARN_INTERVAL_MAX)

    def _from_current(self) -> tuple[str, ...]:
        index = self.addresses.index(self.current)
        return self.addresses[index:] + self.addresses[:index]
