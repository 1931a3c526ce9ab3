"""Operations and conditions for `Client.write`."""

from dataclasses import dataclass
from typing import overload

from quorate._rules import arguments
from quorate._rules.bounds import bounds_of
from quorate.types import Data, Time
from quorate.v1.kv_pb2 import Condition, Operation

__all__ = [
    "BoundedAdd",
    "Condition",
    "Operation",
    "absent",
    "add",
    "delete",
    "has_value",
    "has_version",
    "no_other_keys",
    "present",
    "put",
]


@dataclass(frozen=True, slots=True)
class BoundedAdd:
    """What `add` returns with a bound. `write` takes it like an `Operation`."""

    operation: Operation
    conditions: tuple[Condition, ...]


def put(key: Data, value: Data, *, ttl: Time | None = None) -> Operation:
    """Stores a value. With `ttl`, the key is deleted after that time."""
    key, value = arguments.key(key), arguments.value(value)
    if ttl is None:
        return Operation(put={"key": key, "value": value})
    return Operation(put_with_ttl=Operation.PutWithTtl(key=key, value=value, ttl_s=arguments.ttl_s(ttl)))


def delete(key: Data) -> Operation:
    """Deletes a key, which may be absent."""
    return Operation(delete=Operation.Delete(key=arguments.key(key)))


@overload
def add(key: Data, amount: int, *, ttl: Time | None = None) -> Operation: ...


@overload
def add(
    key: Data,
    amount: int,
    *,
    ttl: Time | None = None,
    at_least: int = arguments.OMITTED,
    at_most: int = arguments.OMITTED,
) -> Operation | BoundedAdd: ...


def add(
    key: Data,
    amount: int,
    *,
    ttl: Time | None = None,
    at_least: int = arguments.OMITTED,
    at_most: int = arguments.OMITTED,
) -> Operation | BoundedAdd:
    """Adds to a number in decimal text. An absent key counts as 0. Only a new counter gets `ttl`.

    If the sum would be below `at_least` or above `at_most`, the write raises `OutOfBounds`.
    """
    key, amount = arguments.key(key), arguments.amount(amount)
    if ttl is None:
        operation = Operation(add=Operation.Add(key=key, amount=amount))
    else:
        ttl_s = arguments.ttl_s(ttl)
        operation = Operation(add_with_ttl=Operation.AddWithTtl(key=key, amount=amount, ttl_s=ttl_s))
    if (bounds := bounds_of(at_least, at_most)) is None:
        return operation
    return BoundedAdd(operation, tuple(bounds.before_adding(amount).conditions(key)))


def has_version(key: Data, version: int) -> Condition:
    """Requires that the key has this version. 0 means that it is absent."""
    return Condition(key=arguments.key(key), version=arguments.unsigned("version", version))


def has_value(key: Data, value: Data) -> Condition:
    """Requires that the key exists and has this value."""
    return Condition(key=arguments.key(key), value=arguments.value(value))


def absent(key: Data) -> Condition:
    """Requires that the key does not exist."""
    return has_version(key, 0)


def present(key: Data) -> Condition:
    """Requires that the key exists."""
    return Condition(key=arguments.key(key), exists=True)


def no_other_keys(
    *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None
) -> Condition:
    """Requires that a range has no key except those that other conditions of the write name."""
    return Condition(no_other_keys=arguments.key_range(prefix, start, end))
