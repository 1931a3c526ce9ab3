"""Client for Quorate, a sharded Raft key-value store. Begin with `connect`, or with `aio.connect`."""

from quorate import aio, ops
from quorate.client import Client, Lock, Transaction, Watch, connect, transactional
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
from quorate.types import Cursor, Delete, Entry, Event, History, Page, Put, Reset, Resolved, Written

__version__ = "0.11.0"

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
    "aio",
    "connect",
    "ops",
    "transactional",
]
