"""The arguments, results and events of both clients."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import timedelta
from typing import Literal, TypeAlias, TypedDict

Data: TypeAlias = bytes | str
"""A key or a value. Text is stored as UTF-8."""

Pairs: TypeAlias = (
    Mapping[str, Data] | Mapping[bytes, Data] | Mapping[Data, Data] | Iterable[tuple[Data, Data]]
)
"""Keys with their values."""

Time: TypeAlias = float | timedelta
"""A span of time. A number means seconds."""

Direct: TypeAlias = Literal["auto", "on", "off"]
"""Whether a client sends requests to the leaders of their shards."""


class Consistency(TypedDict, total=False):
    """What a read sees. Give one at most. Without any, the read is linearizable."""

    max_staleness: Time | None
    """Every write that was acknowledged this long before."""
    after: int | None
    """Every write up to this version."""
    at: int | None
    """All shards as they were at this timestamp, such as a version or the result of `now`."""
    follower: bool
    """What the answering node has applied, of any age."""


class Conditions(TypedDict, total=False):
    """What a write requires of its key. Otherwise it raises `ConditionFailed`."""

    if_version: int
    """The key has this version. 0 means that it is absent."""
    if_value: Data
    if_absent: bool
    if_present: bool


class _Timed:
    """Has the time left outside of the fields of `Entry`, since programs compare and unpack those."""

    __slots__ = ("_ttl_left",)


@dataclass(frozen=True, slots=True)
class Entry(_Timed):
    """A key with its value. `ttl` is the time to live with which it was stored, in seconds."""

    key: bytes
    value: bytes
    version: int
    ttl: int | None = None

    @property
    def text(self) -> str:
        """The value, decoded as UTF-8."""
        return self.value.decode()

    @property
    def ttl_left(self) -> float | None:
        """The seconds that were left of `ttl` when the node answered. An estimate; the key can outlast it.

        `None` without a `ttl`, and unless `get` or `get_many` has returned the entry. It is not a field, so
        comparisons ignore it and copies lack it.
        """
        return getattr(self, "_ttl_left", None)


@dataclass(frozen=True, slots=True)
class Page:
    """The result of `page`."""

    entries: list[Entry]
    """As many as the limit, unless the range ends. The last page can be empty."""
    cursor: str | None
    """For the next page; `None` after the last one. It is safe in a URL, and never expires."""


@dataclass(frozen=True, slots=True)
class Written:
    """The result of `write`."""

    version: int
    """The version of all changes; 0 if nothing was changed."""
    deleted: int
    """The number of existing keys that were deleted."""
    numbers: tuple[int, ...]
    """The results of all additions, in their order."""


@dataclass(frozen=True, slots=True)
class Put(Entry):
    """Event of a watch, or version in a history: a key has this value."""


@dataclass(frozen=True, slots=True)
class Delete:
    """Event of a watch, or version in a history: a key was deleted or has expired."""

    key: bytes
    version: int


class Cursor(int):
    """A timestamp that knows its cluster. If you save it as a number, save `cluster` too."""

    cluster: str

    def __new__(cls, timestamp: int, cluster: str) -> "Cursor":
        cursor = super().__new__(cls, timestamp)
        cursor.cluster = cluster
        return cursor

    def __reduce__(self) -> tuple[type["Cursor"], tuple[int, str]]:
        return Cursor, (int(self), self.cluster)


@dataclass(frozen=True, slots=True)
class Resolved:
    """Event of a watch: all changes up to `cursor` were delivered. A later watch can continue after it."""

    cursor: Cursor


@dataclass(frozen=True, slots=True)
class Reset:
    """Event of a watch with `current`: forget all keys. The current ones follow."""


Event: TypeAlias = Put | Delete | Resolved | Reset


@dataclass(frozen=True, slots=True)
class History:
    """The result of `history`."""

    versions: tuple[Put | Delete, ...]
    """The newest first."""
    since: int
    """`versions` has all versions from this timestamp on. Earlier ones can be missing."""
