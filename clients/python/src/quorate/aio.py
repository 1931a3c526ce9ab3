"""The client for asyncio. It has the names of `quorate`, with `await`, `async with` and `async for`.

A write whose task is cancelled may have been applied.
"""

from __future__ import annotations

import asyncio
import functools
import inspect
import os
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, cast, overload
from uuid import UUID
from weakref import finalize

from quorate import ops
from quorate._asyncio import Driver
from quorate._rules import arguments, locks, transactions
from quorate._rules.history import read_history
from quorate._rules.keys import Keys, conditions_of, read_mode
from quorate._rules.many import PutMany
from quorate._rules.pages import count_keys, read_page
from quorate._rules.scans import Scan
from quorate._rules.settings import Settings, settings_of
from quorate._rules.watches import Position, Watcher, watched_range
from quorate._shared import (
    BaseClient,
    BaseLock,
    BaseTransaction,
    call_transactional,
    lease_of,
    undoing_on_error,
)
from quorate._transport import Transport, sender_of
from quorate.errors import (
    ConditionFailed,
    Conflict,
    Denied,
    Full,
    HistoryLost,
    Incomplete,
    Invalid,
    LockLost,
    LockTimeout,
    OutOfBounds,
    QuorateError,
    Unavailable,
    UnknownOutcome,
)
from quorate.types import (
    Conditions,
    Consistency,
    Cursor,
    Data,
    Delete,
    Direct,
    Entry,
    Event,
    History,
    Page,
    Pairs,
    Put,
    Reset,
    Resolved,
    Time,
    Written,
)

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

__all__ = [
    "Client",
    "ConditionFailed",
    "Conflict",
    "Cursor",
    "Delete",
    "Denied",
    "Entry",
    "Event",
    "Full",
    "History",
    "HistoryLost",
    "Incomplete",
    "Invalid",
    "Lock",
    "LockLost",
    "LockTimeout",
    "OutOfBounds",
    "Page",
    "Put",
    "QuorateError",
    "Reset",
    "Resolved",
    "Transaction",
    "Unavailable",
    "UnknownOutcome",
    "Watch",
    "Written",
    "connect",
    "ops",
    "transactional",
]

T = TypeVar("T")
S = TypeVar("S")
P = ParamSpec("P")


def connect(
    endpoints: str | Sequence[str] | None = None,
    *,
    timeout: Time | None = 10,
    cluster: UUID | str | None = None,
    tls_dir: str | os.PathLike[str] | None = None,
    tls_name: str | None = None,
    token: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
    stream: bool = True,
    direct: Direct | None = None,
) -> Client:
    """Creates a client. It connects at its first request. The arguments are those of `quorate.connect`."""
    settings = settings_of(
        os.environ, endpoints, timeout, cluster, tls_dir, token, stream, tls_name, token_file, direct
    )
    return _client_of(settings)


def _client_of(settings: Settings) -> Client:
    transport = Transport(settings)
    sender = sender_of(settings, transport)
    driver = Driver(transport, sender)
    return Client(driver, Keys(sender, driver.run, settings.timeout))


class Client(BaseClient[Driver]):
    """Reads and writes keys. Create it with `connect`, and share it among the tasks of one event loop."""

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Closes the connections and ends the watches, also for the clients that share them."""
        self._keys.sender.conflict_lines.close()
        await self._driver.close()

    async def get(self, key: Data, **consistency: Unpack[Consistency]) -> Entry | None:
        """Reads a key. Returns `None` if it is absent."""
        return await self._driver.run(self._keys.get(key, read_mode(**consistency)))

    async def get_many(self, keys: Iterable[Data], **consistency: Unpack[Consistency]) -> list[Entry | None]:
        """Reads up to 1,000 keys at one moment, and returns them in the given order."""
        return await self._driver.run(self._keys.get_many(keys, read_mode(**consistency)))

    def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        per_shard: bool = False,
        **consistency: Unpack[Consistency],
    ) -> AsyncIterator[Entry]:
        """Reads the keys with a prefix, or from `start` to before `end`, all at one moment.

        Raises `HistoryLost` if that takes longer than the history is kept. With `per_shard`, each shard has
        its own moment.
        """
        span, mode = arguments.key_range(prefix, start, end), read_mode(**consistency)
        return self._entries(Scan(self._keys, span, mode, limit, reverse, keys_only, per_shard))

    async def page(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        limit: int = 100,
        cursor: str | None = None,
        reverse: bool = False,
        keys_only: bool = False,
        per_shard: bool = False,
        **consistency: Unpack[Consistency],
    ) -> Page:
        """Reads `limit` keys of a range. For the next page, repeat the call with the `cursor` of this one.

        A cursor may come from an untrusted user: one that is damaged or leaves the range raises `Invalid`.
        """
        span, mode = arguments.key_range(prefix, start, end), read_mode(**consistency)
        steps = read_page(self._keys, span, mode, limit, cursor, reverse, keys_only, per_shard)
        return await self._driver.run(steps)

    async def count(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        per_shard: bool = False,
        **consistency: Unpack[Consistency],
    ) -> int:
        """The number of keys in a range. It scans all of them, without their values."""
        span = arguments.key_range(prefix, start, end)
        return await self._driver.run(count_keys(self._keys, span, read_mode(**consistency), per_shard))

    async def history(self, key: Data, *, limit: int | None = None) -> History:
        """Reads the versions of a key that the cluster still has, or the newest `limit` of them."""
        return await self._driver.run(read_history(self._keys, key, limit))

    async def now(
        self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None
    ) -> int:
        """A timestamp for `at`, at which these keys have every write that was acknowledged before."""
        return await self._driver.run(self._keys.now(arguments.key_range(prefix, start, end)))

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Time | None = None,
        request_id: UUID | str | None = None,
        holding: Lock = arguments.OMITTED,
        **conditions: Unpack[Conditions],
    ) -> int:
        """Stores a value and returns its version. With `ttl`, the key is deleted after that time."""
        put = ops.put(key, value, ttl=ttl)
        steps = self._keys.put(put, conditions_of(key, **conditions), request_id, lease_of(holding))
        return await self._driver.run(steps)

    async def put_many(self, pairs: Pairs, *, ttl: Time | None = None) -> int:
        """Stores any number of pairs in many writes, not atomically, and returns their number.

        Pairs with the same key are stored in their order. Raises `Incomplete` unless all were stored.
        """
        return await self._driver.run(PutMany(self._keys, pairs, ttl).run())

    async def delete(
        self,
        key: Data,
        *,
        request_id: UUID | str | None = None,
        holding: Lock = arguments.OMITTED,
        **conditions: Unpack[Conditions],
    ) -> bool:
        """Deletes a key and returns whether it existed."""
        steps = self._keys.delete(key, conditions_of(key, **conditions), request_id, lease_of(holding))
        return await self._driver.run(steps)

    async def add(
        self,
        key: Data,
        amount: int,
        *,
        at_least: int = arguments.OMITTED,
        at_most: int = arguments.OMITTED,
        ttl: Time | None = None,
        request_id: UUID | str | None = None,
        holding: Lock = arguments.OMITTED,
        **conditions: Unpack[Conditions],
    ) -> int:
        """Adds to a number and returns the sum. An absent key counts as 0. Only a new counter gets `ttl`.

        Raises `OutOfBounds` if the sum would be below `at_least` or above `at_most`.
        """
        add = ops.add(key, amount, ttl=ttl, at_least=at_least, at_most=at_most)
        steps = self._keys.add(add, conditions_of(key, **conditions), request_id, lease_of(holding))
        return await self._driver.run(steps)

    async def renew(self, key: Data, ttl: Time | None = None, *, if_value: Data = arguments.OMITTED) -> bool:
        """Starts the time to live of a key again, keeps its value, and returns whether the key exists.

        Without `ttl`, the key keeps the one with which it was stored. If it has none, nothing is changed.
        With `if_value`, such as the name of an owner, a key with another value counts as absent.
        It reads, sends and stores the whole value again, so keep that small.
        """
        return cast(bool, await self._driver.run(transactions.renew(self._keys, key, ttl, if_value)))

    async def write(
        self,
        operations: Iterable[ops.Operation | ops.BoundedAdd],
        *,
        conditions: Iterable[ops.Condition] = (),
        request_id: UUID | str | None = None,
        holding: Lock = arguments.OMITTED,
    ) -> Written:
        """Applies operations of `quorate.ops` together, if all conditions hold and `holding` is held."""
        steps = self._keys.write(list(operations), list(conditions), request_id, lease_of(holding))
        return cast(Written, await self._driver.run(steps))

    async def delete_range(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        all: bool = False,
    ) -> int:
        """Deletes keys in several writes and returns their number. To delete every key, pass `all=True`."""
        return await self._driver.run(self._keys.delete_range(arguments.key_range(prefix, start, end), all))

    @overload
    async def transact(
        self, function: Callable[[Transaction], Awaitable[T]], *, holding: Lock = arguments.OMITTED
    ) -> T: ...

    @overload
    async def transact(
        self, function: Callable[[Transaction], T], *, holding: Lock = arguments.OMITTED
    ) -> T: ...

    async def transact(
        self, function: Callable[[Transaction], Any], *, holding: Lock = arguments.OMITTED
    ) -> Any:
        """Runs a function, applies its changes together, and returns its result.

        If a key that the function has read changes meanwhile, the function runs again. So it must have no
        other effects. With `holding`, the changes are applied only while that lock is held.
        """
        lease = lease_of(holding)
        steps = transactions.transact(self._keys, lambda run: function(Transaction(self._driver, run)), lease)
        return await self._driver.run(steps)

    def watch(
        self,
        *,
        key: Data | None = None,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        current: bool = False,
        after: int | None = None,
        cluster: UUID | str | None = None,
    ) -> Watch:
        """Follows the changes of keys: from now on, beginning with the current keys, or after a cursor.

        A cursor of another cluster is a loss of history. For one that was saved as a number, pass `cluster`.
        """
        span = watched_range(key, prefix, start, end)
        return Watch(self._driver, Watcher(self._keys, span, Position(current, after, cluster)))

    def lock(self, key: Data, *, ttl: Time = 10, wait: Time | None = None) -> Lock:
        """A lock for `async with`, which waits up to `wait` for it; by default without a limit."""
        return Lock(self._driver, self._keys, locks.lock_request(key, ttl, wait))

    async def _entries(self, scan: Scan) -> AsyncIterator[Entry]:
        while not scan.is_complete:
            for entry in await self._driver.run(scan.next_page()):
                yield entry


class Transaction(BaseTransaction[Driver]):
    """Reads and changes keys in one run of a function. Reads see the changes of the transaction."""

    async def get(self, key: Data) -> bytes | None:
        """The value of a key, or `None` if it is absent."""
        return (await self.get_many([key]))[0]

    async def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """The values of several keys, read with one request."""
        return await self._driver.run(self._run.get_many(keys))

    async def scan(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        limit: int | None = None,
        reverse: bool = False,
    ) -> list[tuple[bytes, bytes]]:
        """The keys with a prefix, or from `start` to before `end`, each with its value.

        If another write adds, changes or deletes a key in the range, the function runs again. A scan with a
        limit depends on the range only up to its last key. Raises `Invalid` in a hash keyspace, and if the
        transaction would have read more than 1,000 keys or 16 separate ranges.
        """
        return await self._driver.run(self._run.scan(arguments.key_range(prefix, start, end), limit, reverse))

    async def ttl(self, key: Data) -> int | None:
        """The time to live with which a key was stored, in seconds. `put` removes it unless it gets it."""
        return await self._driver.run(self._run.ttl(key))


@overload
def transactional(  # type: ignore[overload-overlap]  # `self` is never a transaction.
    function: Callable[Concatenate[Transaction, P], Awaitable[T]],
) -> Callable[Concatenate[Client | Transaction, P], Coroutine[Any, Any, T]]: ...


@overload
def transactional(
    function: Callable[Concatenate[S, Transaction, P], Awaitable[T]],
) -> Callable[Concatenate[S, Client | Transaction, P], Coroutine[Any, Any, T]]: ...


def transactional(function: Callable[..., Any]) -> Callable[..., Any]:
    """Lets a function or method take a client, which runs it as a transaction, or a transaction to join."""

    @functools.wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        with undoing_on_error(args):
            returned = call_transactional(function, args, kwargs)
            return await returned if inspect.isawaitable(returned) else returned

    return call


class Watch:
    """An iterator of events. It begins in `async with`, outlasts failures, and ends if it is dropped."""

    def __init__(self, driver: Driver, watcher: Watcher) -> None:
        self._driver = driver
        self._watcher = watcher
        finalize(self, driver.call_soon, watcher.close).atexit = False

    async def __aenter__(self) -> Self:
        await self._driver.run(self._watcher.open())
        return self

    async def __aexit__(self, *_: object) -> None:
        self.close()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Event:
        event = await self._driver.run(self._watcher.next_or_end())
        if event is None:
            raise StopAsyncIteration
        return event

    def close(self) -> None:
        """Ends the iteration. Any task may call it."""
        self._watcher.close()


class Lock(BaseLock[Driver]):
    """A lock that a task renews. If it is lost, its block is cancelled and raises `LockLost`."""

    async def __aenter__(self) -> Self:
        self._check_unused()
        self._lease = await self._driver.run(locks.acquire(self._keys, self._request))
        self._block = _Block()
        self._renewal = asyncio.create_task(self._renew(self._lease), name="quorate-lock")
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._renewal.cancel()
        is_own_cancellation = self._block.end() and kind is asyncio.CancelledError
        lease = self._taken()
        # Another exception of the block is not replaced: it may be an `UnknownOutcome`.
        if not await self._driver.run(lease.release()) and (kind is None or is_own_cancellation):
            raise lease.lose()

    async def _renew(self, lease: locks.Lease) -> None:
        while lease.is_held:
            await asyncio.sleep(lease.time_to_maintenance())
            await self._driver.run(lease.maintain())
        self._block.cancel()


class _Block:
    """The block of an `async with` statement in the current task."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None, "a coroutine of asyncio runs in a task"
        self._task = task
        self._is_cancelled = False
        if sys.version_info >= (3, 11):
            self._earlier_cancellations = task.cancelling()

    def cancel(self) -> None:
        self._is_cancelled = self._task.cancel()

    def end(self) -> bool:
        """Returns whether `cancel`, and nothing else, has cancelled the block. Python 3.10 does not count."""
        if sys.version_info >= (3, 11) and self._is_cancelled:
            return self._task.uncancel() <= self._earlier_cancellations
        return self._is_cancelled
