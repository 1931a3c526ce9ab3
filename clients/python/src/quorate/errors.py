"""The errors of both clients. Only after `UnknownOutcome` and `Incomplete` can a write have been applied."""

from collections.abc import Callable, Iterator
from typing import Any
from uuid import UUID


class QuorateError(Exception):
    """A request has failed. `reason` names the cause in capitals, such as `KEYSPACE_FULL`."""

    reason = "INTERNAL"

    def __init__(self, message: str, reason: str | None = None) -> None:
        super().__init__(message)
        if reason is not None:
            self.reason = reason

    def __reduce__(self) -> tuple[Any, ...]:
        # Process pools pickle errors. The constructors of subclasses differ, and connections stay behind.
        public = {name: value for name, value in vars(self).items() if not name.startswith("_")}
        return Exception.__new__, (type(self), *self.args), {**public, "args": self.args}


class ConditionFailed(QuorateError):
    """`key` is not as a condition requires. Its version is `version`, or 0 if it is absent.

    For `ops.no_other_keys`, `key` is empty, and `version` is that of another key in the range.
    """

    reason = "CONDITION_FAILED"

    def __init__(self, key: bytes, version: int, index: int) -> None:
        self.key = key
        self.version = version
        self.index = index
        """The position of the first failed condition, from 0. Ranges are checked before keys."""
        super().__init__(f"{self._cause()}; nothing was changed")

    def _cause(self) -> str:
        actual = f"its version is {self.version}" if self.version else "it is absent"
        if self.key:
            return f"key {self.key!r} is not as expected: {actual}"
        return f"the range of condition {self.index} has another key: {actual}"


class OutOfBounds(ConditionFailed):
    """An addition to `key` would break its `at_least` or `at_most`, or the value is not a number.

    The bounds of a write follow its conditions in `index`. After a transaction, only `key` has a meaning.
    """

    reason = "OUT_OF_BOUNDS"

    def _cause(self) -> str:
        return f"the sum for key {self.key!r} would be outside its bounds, or its value is not a number"


class Conflict(QuorateError):
    """Other writes changed the keys or ranges that a transaction read, in each run until its deadline.

    It may have spent that time in a line, behind other transactions of its client.
    """

    reason = "CONFLICT"


class Invalid(QuorateError):
    """The request cannot succeed as it is. Change it."""

    reason = "INVALID"
    field = ""
    """The field of the request that a node has refused, if it has named one."""


class Denied(QuorateError):
    """The certificate or token is not accepted, or its user lacks a right."""

    reason = "PERMISSION_DENIED"


class Full(QuorateError):
    """The keyspace or the disks are full. Reads and deletes still work."""

    reason = "KEYSPACE_FULL"


class Unavailable(QuorateError):
    """No node could serve the request before its deadline. Retry later."""

    reason = "UNAVAILABLE"


class HistoryLost(QuorateError):
    """The cluster no longer keeps the versions that a watch or a read of the past needs."""

    reason = "HISTORY_LOST"


class LockTimeout(QuorateError):
    """The lock did not become free in time."""

    reason = "LOCK_TIMEOUT"


class LockLost(QuorateError):
    """The lock has ended, and another client may hold it."""

    reason = "LOCK_LOST"


class UnknownOutcome(QuorateError):
    """The write may have been applied, or may still be. Call `resolve` instead of repeating the write."""

    reason = "UNKNOWN_OUTCOME"
    _resolve: Callable[[], Any] | None = None

    def __init__(self, message: str, request_id: UUID, reason: str | None = None) -> None:
        super().__init__(message, reason)
        self.request_id = request_id

    def resolve(self) -> Any:
        """Sends the same request again. Returns or raises what the first call would have.

        The write is applied at most once. A transaction that was not applied runs again. With `quorate.aio`,
        await the result. Nodes keep results for five minutes. After that, this raises `UnknownOutcome`
        with the reason `TOO_LATE_TO_KNOW`.
        """
        if self._resolve is None:
            raise RuntimeError(
                "a copy of this error cannot be resolved; repeat the write with its request_id"
            )
        return self._resolve()


class Incomplete(QuorateError):
    """`put_many` has not stored all pairs. Each one is in `stored`, `failed`, `unknown` or `rest`."""

    reason = "INCOMPLETE"
    _rest: Iterator[Any] | None = None

    def __init__(
        self,
        stored: int,
        failed: list[tuple[Any, Exception]],
        unknown: list[tuple[list[tuple[bytes, bytes]], UnknownOutcome]],
        stopped_by: Exception | None,
        rest: Iterator[Any],
    ) -> None:
        uncertain = sum(len(pairs) for pairs, _ in unknown)
        message = f"not all pairs were stored: {stored} stored, {len(failed)} failed, {uncertain} unknown; "
        if stopped_by is None:
            message += f"first failed key {failed[0][0]!r:.100}: {failed[0][1]}"
        else:
            message += "resolve the unknown ones, then " if unknown else ""
            message += f"continue with `rest` (stopped by: {stopped_by})"
        super().__init__(message)
        self.stored = stored
        """The number of pairs that were stored."""
        self.failed = failed
        """The key and the error of each refused pair, in their order. Sending it again does not help."""
        self.unknown = unknown
        """The pairs and the error of each write that may have been applied. Call `resolve` of the error."""
        self.stopped_by = stopped_by
        """The error after which no further pairs were sent, or `None`."""
        self._rest = rest

    @property
    def rest(self) -> Iterator[tuple[bytes | str, bytes | str]]:
        """The pairs that were neither stored nor refused, in their order, with those not yet read."""
        if self._rest is None:
            raise RuntimeError("a copy of this error does not have the rest of the pairs")
        return self._rest
