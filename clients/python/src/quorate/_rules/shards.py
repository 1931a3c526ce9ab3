"""Finds the shards of keys, so that one write can store many keys of one shard.

A wrong result only costs time: a write can change keys in several shards.
"""

import math
from bisect import bisect_right

from quorate._rules.effects import LIST_KEYSPACES, LOCATE, Steps
from quorate._rules.keys import Keys
from quorate.errors import QuorateError, Unavailable
from quorate.v1.admin_pb2 import ListKeyspacesRequest
from quorate.v1.placement_pb2 import LocateRequest

# Shards split while they are filled.
RANGES_AGE_MAX = 5.0

_WORD = 2**64 - 1
_KEY_LOW, _KEY_HIGH = 0x0706050403020100, 0x0F0E0D0C0B0A0908


class Shards:
    """The ranges of the shards that one `put_many` has met. A shard is named by its first stored key."""

    def __init__(self, keys: Keys) -> None:
        self._keys = keys
        self._prefix: bytes | None = None if keys.keyspace else b""
        self._bucket_bits = 0
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        self._outdated_at = -math.inf

    def refresh(self) -> Steps[None]:
        """Forgets old ranges, and learns how the keyspace stores its keys."""
        now = self._keys.sender.environment.now()
        if now < self._outdated_at:
            return
        self._starts, self._ends, self._outdated_at = [], [], now + RANGES_AGE_MAX
        if self._prefix is None:
            keys = self._keys
            listed = yield from keys.sender.read(LIST_KEYSPACES, ListKeyspacesRequest(), keys.deadline())
            for keyspace in listed.keyspaces:
                if keyspace.name == keys.keyspace:
                    self._prefix = keyspace.prefix
                    self._bucket_bits = max(keyspace.hash.buckets.bit_length() - 1, 0)

    def known(self, key: bytes) -> bytes | None:
        """The shard of a key, or `None` if `locate` must find it."""
        if self._prefix is None:
            return b""
        stored = self._stored(key)
        index = bisect_right(self._starts, stored) - 1
        if index >= 0 and (stored < self._ends[index] or not self._ends[index]):
            return self._starts[index]
        return None

    def locate(self, key: bytes) -> Steps[bytes]:
        request = LocateRequest(key=self._stored(key))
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

    def _stored(self, key: bytes) -> bytes:
        prefix = self._prefix or b""
        if not self._bucket_bits:
            return prefix + key
        return prefix + (siphash(key) >> (64 - self._bucket_bits)).to_bytes(2, "big") + key


def siphash(data: bytes) -> int:
    """SipHash-2-4 with the key 00 01 .. 0f, which selects the bucket in a hash keyspace."""
    a, b = _KEY_LOW ^ 0x736F6D6570736575, _KEY_HIGH ^ 0x646F72616E646F6D
    c, d = _KEY_LOW ^ 0x6C7967656E657261, _KEY_HIGH ^ 0x7465646279746573
    padded = data + bytes(7 - len(data) % 8) + bytes([len(data) % 256])
    for start in range(0, len(padded), 8):
        word = int.from_bytes(padded[start : start + 8], "little")
        a, b, c, d = _rounds(2, a, b, c, d ^ word)
        a ^= word
    a, b, c, d = _rounds(4, a, b, c ^ 0xFF, d)
    return a ^ b ^ c ^ d


def _rounds(count: int, a: int, b: int, c: int, d: int) -> tuple[int, int, int, int]:
    for _ in range(count):
        a, c = (a + b) & _WORD, (c + d) & _WORD
        b, d = (b << 13 & _WORD | b >> 51) ^ a, (d << 16 & _WORD | d >> 48) ^ c
        a, c = ((a << 32 | a >> 32) + d) & _WORD, (c + b) & _WORD
        b, d = (b << 17 & _WORD | b >> 47) ^ c, (d << 21 & _WORD | d >> 43) ^ a
        c = c << 32 & _WORD | c >> 32
    return a, b, c, d
