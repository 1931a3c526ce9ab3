"""Finds the shards of keys, so that one write can store many keys of one shard.

A wrong result only costs time: a write can change keys in several shards.
"""

import math
from bisect import bisect_right

from quorate._rules.effects import LIST_KEYSPACES, LOCATE, Steps
from quorate._rules.keys import Keys
from quorate._rules.layouts import Layout, layout_of
from quorate.errors import QuorateError, Unavailable
from quorate.v1.admin_pb2 import ListKeyspacesRequest
from quorate.v1.placement_pb2 import LocateRequest

# Shards split while they are filled.
RANGES_AGE_MAX = 5.0


class Shards:
    """The ranges of the shards that one `put_many` has met. A shard is named by its first stored key."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self._layout = None if keys.keyspace else Layout()
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        self._outdated_at = -math.inf

    def refresh(self) -> Steps[None]:
        """Forgets old ranges, and learns how the keyspace stores its keys."""
        now = self._keys.sender.environment.now()
        if now < self._outdated_at:
            return
        self._starts, self._ends, self._outdated_at = [], [], now + RANGES_AGE_MAX
        if self._layout is None:
            keys = self._keys
            listed = yield from keys.sender.read(LIST_KEYSPACES, ListKeyspacesRequest(), keys.deadline())
            for keyspace in listed.keyspaces:
                if keyspace.name == keys.keyspace:
                    self._layout = layout_of(keyspace)

    def known(self, key: bytes) -> bytes | None:
        """The shard of a key, or `None` if `locate` must find it."""
        if self._layout is None:
            return b""
        stored = self._layout.stored(key)
        index = bisect_right(self._starts, stored) - 1
        if index >= 0 and (stored < self._ends[index] or not self._ends[index]):
            return self._starts[index]
        return None

    def locate(self, key: bytes) -> Steps[bytes]:
        request = LocateRequest(key=(self._layout or Layout()).stored(key))
        try:
            response = yield from self._keys.sender.read(LOCATE, request, self._keys.deadline())
        except Unavailable:
            raise
        except QuorateError:
            # The write finds out whether the key is refused.
            return b""
        found = response.route.shard.range
        index = bisect_right(self._starts, found.start)
        # A shard that has grown replaces those within it.
        last = bisect_right(self._starts, request.key)
        self._starts[index:last], self._ends[index:last] = [found.start], [found.end]
        return bytes(found.start)
