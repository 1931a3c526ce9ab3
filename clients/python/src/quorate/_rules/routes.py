"""The addresses of the nodes. Any node serves any request, so a client uses one until it fails.

The next node may be in a far region. So the client returns to an earlier given address when that is ready.
"""

import math
import threading
from collections.abc import Collection, Sequence
from dataclasses import replace

from quorate._rules.failures import RETRY_SOON, Failure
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


class Routes:
    """Shared by all threads or tasks of a client."""

    def __init__(self, given: Sequence[str], cluster_id: bytes) -> None:
        self._mutex = threading.Lock()
        self._given = self.addresses = tuple(dict.fromkeys(given))
        self.current = self._given[0]
        self._required_cluster = self.learned_cluster = cluster_id
        self._connected: set[str] = set()
        self._outdated_at = -math.inf
        self._next_status_at: dict[str, float] = {}
        self._next_return_at = dict.fromkeys(self._given, -math.inf)
        self._return_pauses: dict[str, float] = {}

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

    def is_connected(self, address: str) -> bool:
        return address in self._connected

    def note_answer(self, address: str) -> None:
        self._connected.add(address)

    def note_silence(self, address: str) -> None:
        self._connected.discard(address)
        self._outdated_at = -math.inf

    def leave(self, failed: str, tried: Collection[str] = ()) -> str:
        """The address for the next attempt. Of several requests that fail at a node, the first moves on."""
        with self._mutex:
            if self.current == failed:
                self.current = self._from_current()[1 % len(self.addresses)]
            return next((address for address in self._from_current() if address not in tried), self.current)

    def take_turn_to_return(self, now: float) -> str | None:
        """A given address that the caller should check, if one is due. Only one request gets each turn."""
        current = self.current
        preferred = self._given[: self._given.index(current)] if current in self._given else self._given
        if not preferred:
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

    def take_turn_to_learn(self, address: str, now: float) -> bool:
        """Whether the caller should ask this node for its status. Concurrent requests do not all ask."""
        if now < self._outdated_at:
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
            self.learned_cluster = status.cluster_id
            self.addresses = tuple(dict.fromkeys([*self._given, *filter(None, reported)]))
            if self.current not in self.addresses:
                self.current = self.addresses[0]
            if reported and all(reported):
                interval = LEARN_INTERVAL_PER_GROUP * len(status.groups)
                self._outdated_at = now + min(max(interval, LEARN_INTERVAL_MIN), LEARN_INTERVAL_MAX)

    def _from_current(self) -> tuple[str, ...]:
        index = self.addresses.index(self.current)
        return self.addresses[index:] + self.addresses[:index]
