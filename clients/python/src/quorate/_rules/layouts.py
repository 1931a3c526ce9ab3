"""How a keyspace stores its keys. Shards are ranges of stored keys."""

from dataclasses import dataclass

from quorate.v1.admin_pb2 import Keyspace

_WORD = 2**64 - 1
_KEY_LOW, _KEY_HIGH = 0x0706050403020100, 0x0F0E0D0C0B0A0908


@dataclass(frozen=True)
class Layout:
    """The default is that of keys without a keyspace."""

    prefix: bytes = b""
    bucket_bits: int = 0

    def stored(self, key: bytes) -> bytes:
        if not self.bucket_bits:
            return self.prefix + key
        return self.prefix + (siphash(key) >> (64 - self.bucket_bits)).to_bytes(2, "big") + key


def layout_of(keyspace: Keyspace) -> Layout:
    return Layout(keyspace.prefix, max(keyspace.hash.buckets.bit_length() - 1, 0))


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
