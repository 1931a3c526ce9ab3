"""Checks and converts arguments. A wrong type raises `TypeError`, a wrong value `Invalid`."""

import math
from collections.abc import Iterable
from datetime import timedelta
from typing import Any
from uuid import UUID

from quorate.errors import Invalid
from quorate.types import Data, Time
from quorate.v1.kv_pb2 import KeyRange

KEY_BYTES_MAX = 2_048
VALUE_BYTES_MAX = 1_048_576
NUMBERS = range(-(2**63), 2**63)
OMITTED: Any = object()
"""The default of an argument for which `None` must not mean the same."""


def invalid(name: str, reason: str) -> Invalid:
    return Invalid(f"invalid {name}: {reason}; nothing was changed")


def has_condition(name: str, given: object) -> bool:
    """Whether the argument of a condition was given. `None` comes from a mistake, such as an absent entry."""
    if given is None:
        advice = (
            "; to require an absent key, pass if_absent=True" if name in ("if_version", "if_value") else ""
        )
        raise TypeError(f"{name} must not be None; for no condition, omit the argument{advice}")
    return given is not OMITTED


def data(name: str, given: Data) -> bytes:
    if isinstance(given, str):
        return given.encode()
    if isinstance(given, bytes | bytearray | memoryview):
        return bytes(given)
    raise TypeError(f"{name} must be bytes or str, not {type(given).__name__}")


def key(given: Data) -> bytes:
    encoded = data("key", given)
    if not 1 <= len(encoded) <= KEY_BYTES_MAX:
        raise invalid("key", f"must have 1 to {KEY_BYTES_MAX} bytes, not {len(encoded)}")
    return encoded


def keys(given: Iterable[Data]) -> list[bytes]:
    if isinstance(given, str | bytes):
        raise TypeError("keys must be a list of keys, not one key")
    return [key(one) for one in given]


def value(given: Data) -> bytes:
    encoded = data("value", given)
    if len(encoded) > VALUE_BYTES_MAX:
        raise invalid("value", f"must have at most {VALUE_BYTES_MAX} bytes, not {len(encoded)}")
    return encoded


def _integer(name: str, given: int, allowed: range) -> int:
    if not isinstance(given, int) or isinstance(given, bool):
        raise TypeError(f"{name} must be int, not {type(given).__name__}")
    if not allowed.start <= given < allowed.stop:
        raise invalid(name, f"must be from {allowed.start} to {allowed.stop - 1}, not {given}")
    return given


def number(name: str, given: int) -> int:
    return _integer(name, given, NUMBERS)


def amount(given: int) -> int:
    return number("amount", given)


def count(name: str, given: int) -> int:
    return _integer(name, given, range(1, 2**32))


def unsigned(name: str, given: int) -> int:
    return _integer(name, given, range(2**64))


def seconds(name: str, given: Time) -> float:
    number = given.total_seconds() if isinstance(given, timedelta) else given
    if not isinstance(number, int | float):
        raise TypeError(f"{name} must be seconds or a timedelta, not {type(given).__name__}")
    if not 0 <= number < math.inf:
        raise invalid(name, f"must be finite and not negative, not {number}")
    return number


def positive_seconds(name: str, given: Time) -> float:
    number = seconds(name, given)
    if number == 0:
        raise invalid(name, "must be greater than zero")
    return number


def timeout(given: Time | None) -> float:
    return math.inf if given is None else positive_seconds("timeout", given)


def ttl_s(given: Time) -> int:
    """Rounds up, so that a key never expires early."""
    return _integer("ttl", math.ceil(positive_seconds("ttl", given)), range(1, 2**32))


def milliseconds(name: str, given: Time) -> int:
    return min(int(seconds(name, given) * 1000), 2**32 - 1)


def uuid(name: str, given: UUID | str) -> UUID:
    try:
        return UUID(str(given))
    except ValueError:
        raise invalid(name, f"{given!r} does not have 32 hex digits") from None


def request_id(given: UUID | str | None) -> UUID | None:
    if given is None:
        return None
    parsed = uuid("request_id", given)
    if parsed.version != 7:
        raise invalid("request_id", "must be a UUID of version 7, as from new_request_id()")
    return parsed


def key_range(prefix: Data | None, start: Data | None, end: Data | None) -> KeyRange:
    if prefix is not None:
        if start is not None or end is not None:
            raise invalid("prefix", "cannot be combined with start or end")
        return _range_of_prefix(data("prefix", prefix))
    first = b"" if start is None else data("start", start)
    if end is None:
        return KeyRange(start=first)
    bound = data("end", end)
    # In the protocol, an empty end means all following keys.
    if not bound:
        raise invalid("end", "must not be empty; omit it for a range without an end")
    return KeyRange(start=first, end=bound)


def _range_of_prefix(prefix: bytes) -> KeyRange:
    stem = prefix.rstrip(b"\xff")
    return KeyRange(start=prefix, end=stem[:-1] + bytes([stem[-1] + 1]) if stem else b"")


def range_of_key(given: Data) -> KeyRange:
    start = key(given)
    # A bound cannot be longer than a key. No other key begins with one of the greatest length.
    if len(start) == KEY_BYTES_MAX:
        return _range_of_prefix(start)
    return KeyRange(start=start, end=start + b"\0")
