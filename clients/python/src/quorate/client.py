"""The blocking client. `quorate.aio` has the same names for asyncio."""

from __future__ import annotations

import functools
import os
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, TypeVar, cast, overload
from uuid import UUID
from weakref import finalize

from quorate import _process, ops
from quorate._blocking import Driver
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
from quorate.types import (
    Conditions,
    Consistency,
    Data,
    Direct,
    Entry,
    Event,
    History,
    Page,
    Pairs,
    Time,
    Written,
)

if TYPE_CHECKING:
    from typing_extensions import Self, Unpack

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
    """Creates a client. It connects at its first request.

    Args:
        endpoints: Nodes as `HOST:PORT,HOST:PORT`. Default: `QUORATE_ENDPOINTS`, or `127.0.0.1:7400`.
        timeout: The time limit of each request with all its retries. `None`: no limit.
        cluster: The id that `quorate status` prints. The client then follows no other cluster.
        tls_dir: A directory with `ca.crt`, and maybe `tls.crt` and `tls.key`. Default: `QUORATE_TLS_DIR`.
        tls_name: The DNS name of the nodes' certificates. Default: `QUORATE_TLS_NAME`, or `node.quorate`.
        token: The token of a user. Default: `QUORATE_ACCESS_TOKEN`.
        token_file: An alternative to `token`. The client reads it again, so the token can be replaced.
        stream: Whether concurrent requests share the messages of a stream. `False`: each is a gRPC call.
        direct: Whether a busy client sends to the leaders of shards: `on`, `off`, or `auto` for only if its
            endpoint is the advertised address of a node. Default: `QUORATE_DIRECT`, or `auto`.
    """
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
    """Reads and writes keys. Create it with `connect`, and share it among the threads of a process."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Closes the connections and ends the watches, also for the clients that share them."""
        self._keys.sender.conflict_lines.close()
        self._driver.close()

    def get(self, key: Data, **consistency: Unpack[Consistency]) -> Entry | None:
        """Reads a key. Returns `None` if it is absent."""
        return self._driver.run(self._keys.get(key, read_mode(**consistency)))

    def get_many(self, keys: Iterable[Data], **consistency: Unpack[Consistency]) -> list[Entry | None]:
        """Reads up to 1,000 keys at one moment, and returns them in the given order."""
        return self._driver.run(self._keys.get_many(keys, read_mode(**consistency)))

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
    ) -> Iterator[Entry]:
        """Reads the keys with a prefix, or from `start` to before `end`, all at one moment.

        Raises `HistoryLost` if that takes longer than the history is kept. With `per_shard`, each shard has
        its own moment.
        """
        span, mode = arguments.key_range(prefix, start, end), read_mode(**consistency)
        return self._entries(Scan(self._keys, span, mode, limit, reverse, keys_only, per_shard))

    def page(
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
        return self._driver.run(steps)

    def count(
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
        return self._driver.run(count_keys(self._keys, span, read_mode(**consistency), per_shard))

    def history(self, key: Data, *, limit: int | None = None) -> History:
        """Reads the versions of a key that the cluster still has, or the newest `limit` of them."""
        return self._driver.run(read_history(self._keys, key, limit))

    def now(self, *, prefix: Data | None = None, start: Data | None = None, end: Data | None = None) -> int:
        """A timestamp for `at`, at which these keys have every write that was acknowledged before."""
        return self._driver.run(self._keys.now(arguments.key_range(prefix, start, end)))

    def put(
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
        return self._driver.run(steps)

    def put_many(self, pairs: Pairs, *, ttl: Time | None = None) -> int:
        """Stores any number of pairs in many writes, not atomically, and returns their number.

        Pairs with the same key are stored in their order. Raises `Incomplete` unless all were stored.
        """
        return self._driver.run(PutMany(self._keys, pairs, ttl).run())

    def delete(
        self,
        key: Data,
        *,
        request_id: UUID | str | None = None,
        holding: Lock = arguments.OMITTED,
        **conditions: Unpack[Conditions],
    ) -> bool:
        """Deletes a key and returns whether it existed."""
        steps = self._keys.delete(key, conditions_of(key, **conditions), request_id, lease_of(holding))
        return self._driver.run(steps)

    def add(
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
        return self._driver.run(steps)

    def renew(self, key: Data, ttl: Time | None = None, *, if_value: Data = arguments.OMITTED) -> bool:
        """Starts the time to live of a key again, keeps its value, and returns whether the key exists.

        Without `ttl`, the key keeps the one with which it was stored. If it has none, nothing is changed.
        With `if_value`, such as the name of an owner, a key with another value counts as absent.
        It reads, sends and stores the whole value again, so keep that small.
        """
        return cast(bool, self._driver.run(transactions.renew(self._keys, key, ttl, if_value)))

    def write(
        self,
        operations: Iterable[ops.Operation | ops.BoundedAdd],
        *,
        conditions: Iterable[ops.Condition] = (),
        request_id: UUID | str | None = None,
        holding: Lock = arguments.OMITTED,
    ) -> Written:
        """Applies operations of `quorate.ops` together, if all conditions hold and `holding` is held."""
        steps = self._keys.write(list(operations), list(conditions), request_id, lease_of(holding))
        return cast(Written, self._driver.run(steps))

    def delete_range(
        self,
        *,
        prefix: Data | None = None,
        start: Data | None = None,
        end: Data | None = None,
        all: bool = False,
    ) -> int:
        """Deletes keys in several writes and returns their number. To delete every key, pass `all=True`."""
        return self._driver.run(self._keys.delete_range(arguments.key_range(prefix, start, end), all))

    def transact(self, function: Callable[[Transaction], T], *, holding: Lock = arguments.OMITTED) -> T:
        """Runs a function, applies its changes together, and returns its result.

        If a key that the function has read changes meanwhile, the function runs again. So it must have no
        other effects. With `holding`, the changes are applied only while that lock is held.
        """
        lease = lease_of(holding)
        steps = transactions.transact(self._keys, lambda run: function(Transaction(self._driver, run)), lease)
        return cast(T, self._driver.run(steps))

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
        """A lock for a `with` statement, which waits up to `wait` for it; by default without a limit."""
        return Lock(self._driver, self._keys, locks.lock_request(key, ttl, wait))

    def _entries(self, scan: Scan) -> Iterator[Entry]:
        while not scan.is_complete:
            yield from self._driver.run(scan.next_page())


class Transaction(BaseTransaction[Driver]):
    """Reads and changes keys in one run of a function. Reads see the changes of the transaction."""

    def get(self, key: Data) -> bytes | None:
        """The value of a key, or `None` if it is absent."""
        return self.get_many([key])[0]

    def get_many(self, keys: Iterable[Data]) -> list[bytes | None]:
        """The values of several keys, read with one request."""
        return self._driver.run(self._run.get_many(keys))

    def scan(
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
        return self._driver.run(self._run.scan(arguments.key_range(prefix, start, end), limit, reverse))

    def ttl(self, key: Data) -> int | None:
        """The time to live with which a key was stored, in seconds. `put` removes it unless it gets it."""
        return self._driver.run(self._run.ttl(key))


@overload
def transactional(  # type: ignore[overload-overlap]  # `self` is never a transaction.
    function: Callable[Concatenate[Transaction, P], T],
) -> Callable[Concatenate[Client | Transaction, P], T]: ...


@overload
def transactional(
    function: Callable[Concatenate[S, Transaction, P], T],
) -> Callable[Concatenate[S, Client | Transaction, P], T]: ...


def transactional(function: Callable[..., Any]) -> Callable[..., Any]:
    """Lets a function or method take a client, which runs it as a transaction, or a transaction to join."""

    @functools.wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        with undoing_on_error(args):
            return call_transactional(function, args, kwargs)

    return call


class Watch:
    """An iterator of events. It begins in `with`, outlasts failures, and ends if it is dropped."""

    def __init__(self, driver: Driver, watcher: Watcher) -> None:
        self._driver = driver
        self._watcher = watcher
        finalize(self, watcher.close).atexit = False

    def __enter__(self) -> Self:
        self._driver.run(self._watcher.open())
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> Event:
        event = self._driver.run(self._watcher.next_or_end())
        if event is None:
            raise StopIteration
        return event

    def close(self) -> None:
        """Ends the iteration. Any thread may call it."""
        self._watcher.close()


class Lock(BaseLock[Driver]):
    """A lock that a thread renews. If it was lost, the end of its `with` statement raises `LockLost`."""

    def __enter__(self) -> Self:
        self._check_unused()
        self._released = threading.Event()
        self._lease = self._driver.run(locks.acquire(self._keys, self._request))
        try:
            _process.start_thread("quorate-lock", self._renew)
        except BaseException:
            # The thread may be running, and no `__exit__` follows.
            self._release()
            raise
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        # An exception of the block is not replaced: it may be an `UnknownOutcome`.
        if not self._release() and kind is None:
            raise self._taken().lose()

    def _release(self) -> bool:
        # Each of the two steps ends the renewals, in case the other one is interrupted.
        try:
            self._released.set()
        finally:
            was_held = self._driver.run(self._taken().release())
        return was_held

    def _renew(self) -> None:
        lease = self._taken()
        while lease.is_held and not self._released.wait(lease.time_to_maintenance()):
            self._driver.run(lease.maintain())
