"""Reads the failure of one attempt, and selects the error for the caller.

Only `ErrorDetail` comes from a node. The gRPC code and the text may come from the network or from a library,
and do not say what the node did.
"""

import re
from dataclasses import dataclass, replace

from google.protobuf.message import DecodeError
from google.rpc.status_pb2 import Status

from quorate.errors import Denied, Full, HistoryLost, Invalid, QuorateError, Unavailable
from quorate.v1.error_pb2 import EFFECT_NONE, RETRY_ELSEWHERE, RETRY_HERE, RETRY_NEVER, ErrorDetail, Retry

RETRY_SOON = 0.05
# A failure after this time without an answer is no refusal of the connection.
SILENCE_MIN = 0.45

# The texts of gRPC for a ping or a handshake without an answer, which may have begun before the attempt.
_SILENT_CONNECTION = re.compile(
    r"keepalive (watchdog )?timeout|ping timeout|timed out|timeout occurred", re.I
)

_CLASSES: dict[str, type[QuorateError]] = {
    "INVALID": Invalid,
    "SPANNING": Invalid,
    "NO_SUM": Invalid,
    "NO_KEYSPACE": Invalid,
    "WRONG_CLUSTER": Invalid,
    "CLOSED": Invalid,
    "UNAUTHENTICATED": Denied,
    "PERMISSION_DENIED": Denied,
    "NO_SPACE": Full,
    "KEYSPACE_FULL": Full,
}


@dataclass(frozen=True)
class Failure:
    """How one attempt has failed."""

    reason: str
    message: str
    retry_after: float | None = None
    """Seconds. `None`: a retry does not help."""
    may_be_applied: bool = False
    is_from_node: bool = True
    subject: str = ""
    """The shard or queue that has refused the request, or its invalid field."""
    clock_error_ms: int | None = None
    """What must be added to the time in the request id, if the node has refused that time."""
    is_unimplemented: bool = False
    """Whether the server does not know the method."""
    actual_cluster: bytes = b""
    """That of a node that has answered `WRONG_CLUSTER`."""
    is_silence: bool = False
    """Whether nothing at all has come back, as from a paused node or an address that drops packets."""
    is_cluster_replaced: bool = False
    """Whether the request belongs to a cluster that the client has left."""
    stays_at_node: bool = False
    """Whether the node says that no other one helps."""
    leader: str = ""
    """The address of a direct attempt. Such a failure says nothing about the client's own node."""

    def after(self, seconds: float) -> "Failure":
        """The same failure, given the time that the attempt has taken."""
        return replace(self, is_silence=True) if seconds >= SILENCE_MIN and not self.is_from_node else self

    @property
    def is_history_lost(self) -> bool:
        return self.reason == "INVALID" and self.subject in ("after", "as_of")

    def error(self) -> QuorateError:
        """The error for a request that has had no effect."""
        if self.is_history_lost:
            return HistoryLost(self.message)
        default = QuorateError if self.retry_after is None else Unavailable
        error = _CLASSES.get(self.reason, default)(self.message, self.reason)
        if isinstance(error, Invalid):
            error.field = self.subject
        return error


CLOSED = Failure("CLOSED", "the client is closed", is_from_node=False)
NOT_CONNECTED = Failure("UNAVAILABLE", "the connection to the leader is closed", 0, is_from_node=False)
NO_TURN = Failure(
    "OVERLOADED",
    "this client has too many requests in progress; start fewer at once, or allow a longer timeout",
    RETRY_SOON,
    is_from_node=False,
)


def no_answer(address: str, text: str) -> Failure:
    failure = Failure(
        "UNAVAILABLE", f"{address}: {text}", RETRY_SOON, may_be_applied=True, is_from_node=False
    )
    return replace(failure, is_silence=True) if _SILENT_CONNECTION.search(text) else failure


def other_cluster_at(address: str) -> Failure:
    return Failure("UNAVAILABLE", f"{address}: a node of another cluster responds there", RETRY_SOON)


def unsupported(address: str, call: str) -> Failure:
    return Failure("INVALID", f"{address} does not support {call}; upgrade all nodes", subject=call)


def cluster_replaced(address: str) -> Failure:
    """A loss of history."""
    message = f"{address} belongs to another cluster now, as after a restore"
    return Failure("INVALID", message, subject="after", is_cluster_replaced=True)


def of_status(address: str, text: str, trailer: bytes) -> Failure:
    """The failure of a call, from its text and its trailer `grpc-status-details-bin`."""
    detail = _find_detail(trailer)
    if detail is None:
        failure = no_answer(address, _with_advice_on_port(text))
        return replace(failure, is_unimplemented=text == "UNIMPLEMENTED")
    kind = detail.WhichOneof("kind") or "other"
    is_behind = detail.too_late_to_know.HasField("behind_ms")
    is_known = detail.retry in (RETRY_HERE, RETRY_ELSEWHERE, RETRY_NEVER)
    retry = detail.retry if is_known else _retry_of_old_node(kind, detail)
    return Failure(
        reason="UNKNOWN_OUTCOME" if kind == "unknown" else kind.upper(),
        message=text,
        retry_after=None if retry == RETRY_NEVER else detail.retry_after_ms / 1000,
        stays_at_node=retry == RETRY_HERE,
        # A write can be applied after a timeout. With `behind_ms`, the effect refers to earlier attempts.
        may_be_applied=kind == "timeout" or (detail.effect != EFFECT_NONE and not is_behind),
        subject=detail.unavailable.what or detail.overloaded.queue or detail.invalid.field,
        clock_error_ms=_clock_error_ms(detail),
        actual_cluster=detail.wrong_cluster.actual,
    )


def _retry_of_old_node(kind: str, detail: ErrorDetail) -> Retry:
    """Stands in for `ErrorDetail.retry`, which nodes of 0.11.0 and before do not send."""
    if not detail.HasField("retry_after_ms"):
        return RETRY_NEVER
    # They mark their limit of connections only by this name.
    if "client connections" in detail.overloaded.queue:
        return RETRY_ELSEWHERE
    return RETRY_HERE if kind in ("overloaded", "clock_ahead") else RETRY_ELSEWHERE


def _with_advice_on_port(text: str) -> str:
    """The request is still retried, because another endpoint may be right, or a proxy may recover."""
    advice = "use the port for clients, 7400 by default"
    if text.endswith("status: 404"):
        return f"this is a port for HTTP (status 404); {advice}"
    if text == "UNIMPLEMENTED":
        return f"UNIMPLEMENTED: this is a port of another API, such as etcd's; {advice}"
    return text


def _find_detail(trailer: bytes) -> ErrorDetail | None:
    detail = ErrorDetail()
    try:
        is_found = any(packed.Unpack(detail) for packed in Status.FromString(trailer).details)
    except DecodeError:
        return None
    return detail if is_found else None


def _clock_error_ms(detail: ErrorDetail) -> int | None:
    if detail.HasField("clock_ahead"):
        return -detail.retry_after_ms
    if detail.too_late_to_know.HasField("behind_ms"):
        return detail.too_late_to_know.behind_ms
    return None
