"""The addresses of the nodes. Any node serves any request, so a client uses one until it fails.

The next node may be in a far region. So the client returns to an earlier given address when that is ready.
An address that was silent gets no request until it has answered a probe or a check.
"""

import math
import threading
from collections.abc import Collection, Sequence
from dataclasses import replace

from quorate._rules.failures import RETRY_SOON, SILENCE_MIN, Failure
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
# A client does not return from another cluster, so a shorter silence of its own must not take it there.
OTHER_CLUSTER_SILENCE = 10.0


class Routes:
    """Shared by all threads or tasks of a client."""

    def __init__(self, given: Sequence[str], cluster_id: bytes) -> None:
        self._mutex = threading.Lock()
        self._given = self.addresses = tuple(dict.fromkeys(given))
        self.current = self._given[0]
        self._required_cluster = self.learned_cluster = cluster_id
        self.members: dict[int, str] = {}
        """The advertised addresses, by node id."""
        self.node_ids: dict[str, int] = {}
        """By advertised address, and by the address that has reported them."""
        self.silent: set[str] = set()
        self._silence_at = self._searching_until = self._returns_paused_until = -math.inf
        self._foreign: set[str] = set()
        """The addresses at which a search has found another cluster."""
        self._found = ""
        self._cluster_answered_at = self._found_at = -math.inf
        self._cluster_silent_since = self._unready_since = math.inf
        self.refusal = ""
        """The most useful failure of a probe since the last answer."""
        self._answered_at: dict[str, float] = {}
        """Only for addresses whose last attempt was answered."""
        self._outdated_at = -math.inf
        self._next_status_at: dict[str, float] = {}
        self._next_return_at = dict.fromkeys(self._given, -math.inf)
        self._return_pauses: dict[str, float] = {}
        self._pause_after_silence = RETURN_PAUSE_FIRST

    def cluster_id(self, address: str) -> bytes:
        """The id to send. A reported address may lead to another cluster from here, as behind a tunnel."""
        return self._required_cluster if address in self._given else self.learned_cluster

    def interpret(self, address: str, failure: Failure) -> Failure:
        """Turns the refusal of another cluster at a learned address into a reason to use the next node."""
        if failure.reason != "WRONG_CLUSTER" or address in self._given:
            return failure
        message = f"{address}: a node of another cluster responds there"
        return replace(failure, reason="UNAVAILABLE", message=message, retry_after=RETRY_SOON)

    def is_given(self, address: str) -> bool:
        return address in self._given

    def may_be_one_of_several(self, status: StatusResponse) -> bool:
        """Whether no cluster is known, and the given addresses may lead to another one than this."""
        reported = {member.client_address for member in status.members}
        return not self.learned_cluster and not reported.issuperset(self._given)

    def is_connected(self, address: str) -> bool:
        return address in self._answered_at

    def has_just_answered(self, address: str, now: float) -> bool:
        return now - self._answered_at.get(address, -math.inf) < SILENCE_MIN

    def has_recent_silence(self, now: float) -> bool:
        return now - self._silence_at < SUSPICION

    def has_untried(self, tried: Collection[str]) -> bool:
        unusable = self.silent | self._passed_over()
        return any(address not in tried and address not in unusable for address in self.addresses)

    def needs_search(self, address: str) -> bool:
        return address in self.silent and len(self.addresses) > 1

    def note_answer(self, address: str, now: float) -> None:
        self._answered_at[address] = now
        self.silent.discard(address)
        if address not in self._foreign:
            self.note_cluster_answer(now)

    def note_cluster_answer(self, now: float) -> None:
        self._cluster_answered_at = now
        self._cluster_silent_since = math.inf
        self.refusal = ""

    def note_cluster_silence(self, began: float) -> None:
        """Takes the start of an attempt or a search that has no answer so far."""
        if began >= self._cluster_answered_at:
            self._cluster_silent_since = min(self._cluster_silent_since, began)

    def other_cluster_at(self) -> float:
        """From when a search may take another cluster although nodes are silent."""
        return self._cluster_silent_since + OTHER_CLUSTER_SILENCE if self.learned_cluster else -math.inf

    def note_no_answer(self, address: str, is_silence: bool, now: float) -> None:
        self._outdated_at = -math.inf
        # One request can be slow at a node that answers others.
        if is_silence and self.has_just_answered(address, now):
            return
        self._answered_at.pop(address, None)
        if is_silence:
            self.silent.add(address)
            self._silence_at = now

    def note_probe(self, address: str, is_silent: bool, is_foreign: bool) -> None:
        if is_foreign:
            self._foreign.add(address)
        else:
            self._foreign.discard(address)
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
            passed_over = self._passed_over()
            others = [address for address in self._from_current()[1:] if address not in passed_over]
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
            self.current = self._found = address
            self._found_at = now
            self._unready_since = min(self._unready_since, now)
            self._returns_paused_until = now + RETURN_PAUSE_FIRST
            self._pause_after_silence = RETURN_PAUSE_FIRST
        if status is not None:
            self.learn(address, status, now)

    def take_turn_to_return(self, now: float) -> str | None:
        """A given address that the caller should check, if one is due. Only one request gets each turn."""
        current = self.current
        preferred = self._given[: self._given.index(current)] if current in self._given else self._given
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

    def may_return_to_any_cluster(self, address: str, origin: str) -> bool:
        """True at a learned address. But a search has passed over the later endpoints, such as a standby."""
        return origin not in self._given and (origin != self._found or address == self._given[0])

    def pause_returns(self, checked_at: float) -> None:
        """Many silent endpoints must not delay more requests than one does."""
        self._returns_paused_until = checked_at + self._pause_after_silence
        self._pause_after_silence = min(2 * self._pause_after_silence, RETURN_PAUSE_MAX)

    def return_to(self, address: str, origin: str) -> None:
        """Uses a given address that is ready, unless the client has left `origin` meanwhile."""
        with self._mutex:
            if self.current == origin:
                self.current = address
                # The address may lead to another cluster now.
                self._outdated_at = self._next_status_at[address] = -math.inf

    def has_left(self, address: str, cluster: bytes, learned_before: bytes) -> bool:
        """Whether the client has moved away from the cluster of a stream.

        A stream to the current address can find a new cluster first, so it stays while the routes have the
        id that they had before the stream.
        """
        learned = self.learned_cluster
        return learned != cluster and (address != self.current or learned != learned_before)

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

    def learn(self, address: str, status: StatusResponse, now: float) -> None:
        reported = [member.client_address for member in status.members]
        with self._mutex:
            # Of several clusters at the given addresses, the client follows the one that gets its requests.
            if address != self.current and self.learned_cluster not in (b"", status.cluster_id):
                return
            if self.learned_cluster not in (b"", status.cluster_id):
                self._foreign.clear()
                self.note_cluster_answer(now)
            if status.ready:
                self._unready_since = math.inf
            self.learned_cluster = status.cluster_id
            self.members = {each.id: each.client_address for each in status.members if each.client_address}
            self.node_ids = {each: node for node, each in self.members.items()} | {address: status.member.id}
            self.addresses = tuple(dict.fromkeys([*self._given, *filter(None, reported)]))
            self.silent.intersection_update(self.addresses)
            if self.current not in self.addresses:
                self.current = self.addresses[0]
            if reported and all(reported):
                interval = LEARN_INTERVAL_PER_GROUP * len(status.groups)
                self._outdated_at = now + min(max(interval, LEARN_INTERVAL_MIN), LEARN_INTERVAL_MAX)

    def _passed_over(self) -> set[str]:
        """Silent nodes precede another cluster until searches have found no ready node for some time."""
        is_lasting = self._found_at - self._unready_since >= OTHER_CLUSTER_SILENCE
        return self._foreign if self.silent and self._foreign and not is_lasting else self.silent

    def _from_current(self) -> tuple[str, ...]:
        index = self.addresses.index(self.current)
        return self.addresses[index:] + self.addresses[:index]
