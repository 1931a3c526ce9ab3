"""The parts of the public classes that do not wait, and so are the same in both clients."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING, Any, Generic, TypeVar
from uuid import UUID

from quorate._rules import arguments
from quorate._rules.bounds import bounds_of
from quorate._rules.keys import Keys
from quorate._rules.locks import Lease, LockRequest
from quorate._rules.transactions import Run
from quorate.types import Data, Time

if TYPE_CHECKING:
    from typing_extensions import Self

D = TypeVar("D")


class BaseClient(Generic[D]):
    def __init__(self, driver: D, keys: Keys) -> None:
        self._driver = driver
        self._keys = keys

    def keyspace(self, name: str) -> Self:
        """A client for the keys of a keyspace. It shares the connections of this one."""
        return type(self)(self._driver, self._keys.within(name))

    def session(self) -> Self:
        """A client whose reads with `follower=True` see its own writes and never go back in time."""
        return type(self)(self._driver, self._keys.with_session())

    def with_timeout(self, timeout: Time | None) -> Self:
        """A client with another time limit for each request, or with none. It shares the connections."""
        return type(self)(self._driver, self._keys.with_timeout(timeout))

    def new_request_id(self) -> UUID:
        """An id for one write. Save it first, to repeat the write safely after a restart of the program."""
        return self._keys.sender.ids.new()


class BaseTransaction(Generic[D]):
    def __init__(self, driver: D, run: Run) -> None:
        self._driver = driver
        self._run = run

    def put(self, key: Data, value: Data, *, ttl: Time | None = None) -> None:
        """Stores a value at the end of the transaction."""
        self._run.put(key, value, ttl)

    def delete(self, key: Data) -> None:
        """Deletes a key at the end of the transaction."""
        self._run.delete(key)

    def add(
        self,
        key: Data,
        amount: int,
        *,
        at_least: int = arguments.OMITTED,
        at_most: int = arguments.OMITTED,
        ttl: Time | None = None,
    ) -> None:
        """Adds to a number at the end of the transaction. This causes no conflict unless the key is read.

        If this sum would be below `at_least` or above `at_most`, the transaction raises `OutOfBounds`.
        Only a new counter gets `ttl`, so a later addition to the same key does not change it.
        Add first to the key that most transactions change.
        """
        self._run.add(key, amount, bounds_of(at_least, at_most), ttl)


class BaseLock(Generic[D]):
    def __init__(self, driver: D, keys: Keys, request: LockRequest) -> None:
        self._driver = driver
        self._keys = keys
        self._request = request
        self._lease: Lease | None = None

    @property
    def held(self) -> bool:
        """Whether the lock is taken and its time has not ended."""
        return self._lease is not None and self._lease.is_held

    @property
    def fence(self) -> int:
        """A number that is higher for each later holder. Other systems can refuse lower ones."""
        return self._taken().fence

    def _taken(self) -> Lease:
        if self._lease is None:
            raise arguments.invalid("lock", "it was not taken; use it in a `with` statement")
        return self._lease

    def _check_unused(self) -> None:
        if self._lease is not None:
            raise arguments.invalid("lock", "it was already taken once; call lock() again")


def lease_of(holding: BaseLock[Any]) -> Lease | None:
    return holding._taken() if arguments.has_condition("holding", holding) else None


def undoing_on_error(args: tuple[Any, ...]) -> AbstractContextManager[None]:
    """For the call of a transactional function. If that joins a transaction, an exception undoes its part."""
    target = next((it for it in args[:2] if isinstance(it, BaseClient | BaseTransaction)), None)
    return target._run.joined() if isinstance(target, BaseTransaction) else nullcontext()


def call_transactional(function: Callable[..., Any], args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
    """Calls a function in a transaction. The client or transaction is its first argument besides `self`."""
    found = [isinstance(argument, BaseClient | BaseTransaction) for argument in args[:2]]
    index = 1 if found == [False, True] else 0
    target = args[index] if args else None

    def call(txn: object) -> Any:
        return function(*args[:index], txn, *args[index + 1 :], **kwargs)

    if isinstance(target, BaseTransaction):
        return call(target)
    if (transact := getattr(target, "transact", None)) is None:
        raise TypeError("the first argument of a transactional function must be a client or a transaction")
    return transact(call)
