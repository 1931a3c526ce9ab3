"""What rules ask of a driver.

A driver sends the result of each effect into the generator. If the effect raises an exception, such as a
cancellation, the driver throws that into the generator, which may yield further effects to clean up.
"""

from collections.abc import Callable, Generator
from dataclasses import dataclass
from typing import Any, Protocol, TypeAlias, TypeVar

from google.protobuf.message import Message
from google.protobuf.wrappers_pb2 import Int32Value

from quorate._rules.turns import Turn
from quorate.v1 import admin_pb2, cluster_pb2, kv_pb2, placement_pb2

T = TypeVar("T")

CANCEL_DELAY_MAX = 1.0


@dataclass(frozen=True)
class Environment:
    """The clocks, the random numbers, the process and the log of a client."""

    now: Callable[[], float]
    """Seconds of a monotonic clock. All deadlines use it."""
    wall_ms: Callable[[], int]
    random_bytes: Callable[[int], bytes]
    process_id: Callable[[], int]
    warn: Callable[[str], None] = lambda _: None

    def jitter(self) -> float:
        """A random number from 0 to below 1."""
        return int.from_bytes(self.random_bytes(4), "big") / 2**32


@dataclass(frozen=True)
class Method:
    path: str
    response: type[Message]
    is_stream: bool = False
    field: str = ""
    """The name of its requests and answers in a call of `REQUESTS`. Empty: it is always a call."""
    new_call: str = ""
    """If nodes of 0.11.0 lack it: the field of the `Invalid` error that the request then gets."""


GET = Method("/quorate.v1.Kv/Get", kv_pb2.GetResponse, field="get")
BATCH_GET = Method("/quorate.v1.Kv/BatchGet", kv_pb2.BatchGetResponse, field="batch_get")
WRITE = Method("/quorate.v1.Kv/Write", kv_pb2.WriteResponse, field="write")
DELETE_RANGE = Method("/quorate.v1.Kv/DeleteRange", kv_pb2.DeleteRangeResponse)
SCAN = Method("/quorate.v1.Kv/Scan", kv_pb2.ScanResponse, is_stream=True)
CHECK_RANGES = Method("/quorate.v1.Kv/CheckRanges", kv_pb2.CheckRangesResponse, new_call="check_ranges")
WATCH = Method("/quorate.v1.Kv/Watch", kv_pb2.WatchResponse, is_stream=True)
FOLLOW = Method("/quorate.v1.Kv/Follow", kv_pb2.FollowResponse)
KEY_HISTORY = Method("/quorate.v1.Kv/KeyHistory", kv_pb2.KeyHistoryResponse)
REQUESTS = Method("/quorate.v1.Kv/Requests", kv_pb2.AnswerBatch, is_stream=True)
LOCATE = Method("/quorate.v1.Placement/Locate", placement_pb2.LocateResponse)
LIST_KEYSPACES = Method("/quorate.v1.Administration/ListKeyspaces", admin_pb2.ListKeyspacesResponse)
STATUS = Method("/quorate.v1.Cluster/Status", cluster_pb2.StatusResponse)
# `Int32Value` has the encoding of `HealthCheckResponse`, which would need another dependency.
HEALTH = Method("/grpc.health.v1.Health/Check", Int32Value)
SERVING = 1


class Stream(Protocol):
    """An open call of `WATCH`."""

    def close(self) -> None:
        """Ends the call without waiting. A pending `Receive` gets a `Failure`."""


class Link(Protocol):
    """A connection that carries only the calls that name it. It ends with one of these methods."""

    def close(self) -> None:
        """Also ends its calls."""

    def keep(self) -> None:
        """Makes it the connection for small requests to its address."""


class Job(Protocol):
    """Steps that run beside those that have started them."""

    def result(self) -> Any:
        """Returns or raises what the steps have, after `Join` has returned the job."""

    def cancel(self) -> object:
        """Ends the steps without waiting. A request that they have sent may still be applied."""


@dataclass(frozen=True)
class Call:
    """Sends a request once. Result: the response, a list of all responses of a stream, or a `Failure`."""

    address: str
    method: Method
    request: Message
    timeout: float
    """Counts from the moment at which the driver sends the request."""
    is_large: bool = False
    """Such a request must not delay small ones, and may keep a slow link busy for all its time."""
    link: Link | None = None
    is_direct: bool = False
    """It uses the connection that was opened to a leader, and fails if that is closed."""


@dataclass(frozen=True)
class Connect:
    """Result: a `Link`, which connects at its first call, or a `Failure` if the client is closed."""

    address: str


@dataclass(frozen=True)
class Open:
    """Begins a call of `WATCH`. Result: a `Stream` or a `Failure`."""

    address: str
    request: kv_pb2.WatchRequest


@dataclass(frozen=True)
class Receive:
    """Result: the next response of the stream, a `Failure` at its end, or `None` after the timeout."""

    stream: Stream
    timeout: float | None


@dataclass(frozen=True)
class Sleep:
    seconds: float


@dataclass(frozen=True)
class Wait:
    """Returns when the turn is granted, or after the timeout, which can be infinite."""

    turn: Turn
    timeout: float


@dataclass(frozen=True)
class Shield:
    """Runs steps that a cancellation of the task does not end at once. Result: theirs.

    The driver raises the cancellation when the steps have ended, or after `CANCEL_DELAY_MAX`.
    """

    steps: "Steps[Any]"
    may_continue: bool
    """Whether the steps continue in the background after that delay."""


@dataclass(frozen=True)
class Invoke:
    """Calls a function of the application. Result: what it returns, awaited if necessary and possible."""

    function: Callable[[], Any]


@dataclass(frozen=True)
class Start:
    """Runs steps concurrently. Result: a `Job`, which the rule must join or cancel."""

    steps: "Steps[Any]"


@dataclass(frozen=True)
class Join:
    """Waits for the end of at least one job, or until the timeout. Result: those that have ended."""

    jobs: list[Any]
    timeout: float | None = None


Effect: TypeAlias = Call | Connect | Open | Receive | Sleep | Wait | Shield | Invoke | Start | Join
Steps: TypeAlias = Generator[Effect, Any, T]
