from quorate.v1 import cluster_pb2 as _cluster_pb2
from quorate.v1 import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Effect(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    EFFECT_UNSPECIFIED: _ClassVar[Effect]
    EFFECT_NONE: _ClassVar[Effect]
    EFFECT_UNKNOWN: _ClassVar[Effect]

class Retry(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    RETRY_UNSPECIFIED: _ClassVar[Retry]
    RETRY_HERE: _ClassVar[Retry]
    RETRY_ELSEWHERE: _ClassVar[Retry]
    RETRY_NEVER: _ClassVar[Retry]
EFFECT_UNSPECIFIED: Effect
EFFECT_NONE: Effect
EFFECT_UNKNOWN: Effect
RETRY_UNSPECIFIED: Retry
RETRY_HERE: Retry
RETRY_ELSEWHERE: Retry
RETRY_NEVER: Retry

class ErrorDetail(_message.Message):
    __slots__ = ("effect", "request_id", "retry_after_ms", "retry", "invalid", "not_leader", "unavailable", "overloaded", "no_space", "unknown", "timeout", "clock_ahead", "too_late_to_know", "stale_epoch", "wrong_cluster", "wrong_node", "not_found", "internal", "spanning", "no_keyspace", "unauthenticated", "permission_denied", "no_sum", "keyspace_full")
    EFFECT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    RETRY_AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    RETRY_FIELD_NUMBER: _ClassVar[int]
    INVALID_FIELD_NUMBER: _ClassVar[int]
    NOT_LEADER_FIELD_NUMBER: _ClassVar[int]
    UNAVAILABLE_FIELD_NUMBER: _ClassVar[int]
    OVERLOADED_FIELD_NUMBER: _ClassVar[int]
    NO_SPACE_FIELD_NUMBER: _ClassVar[int]
    UNKNOWN_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_FIELD_NUMBER: _ClassVar[int]
    CLOCK_AHEAD_FIELD_NUMBER: _ClassVar[int]
    TOO_LATE_TO_KNOW_FIELD_NUMBER: _ClassVar[int]
    STALE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    WRONG_CLUSTER_FIELD_NUMBER: _ClassVar[int]
    WRONG_NODE_FIELD_NUMBER: _ClassVar[int]
    NOT_FOUND_FIELD_NUMBER: _ClassVar[int]
    INTERNAL_FIELD_NUMBER: _ClassVar[int]
    SPANNING_FIELD_NUMBER: _ClassVar[int]
    NO_KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    UNAUTHENTICATED_FIELD_NUMBER: _ClassVar[int]
    PERMISSION_DENIED_FIELD_NUMBER: _ClassVar[int]
    NO_SUM_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FULL_FIELD_NUMBER: _ClassVar[int]
    effect: Effect
    request_id: bytes
    retry_after_ms: int
    retry: Retry
    invalid: InvalidError
    not_leader: NotLeaderError
    unavailable: UnavailableError
    overloaded: OverloadedError
    no_space: NoSpaceError
    unknown: UnknownError
    timeout: TimeoutError
    clock_ahead: ClockAheadError
    too_late_to_know: TooLateToKnowError
    stale_epoch: StaleEpochError
    wrong_cluster: WrongClusterError
    wrong_node: WrongNodeError
    not_found: NotFoundError
    internal: InternalError
    spanning: SpanningError
    no_keyspace: NoKeyspaceError
    unauthenticated: UnauthenticatedError
    permission_denied: PermissionDeniedError
    no_sum: NoSumError
    keyspace_full: KeyspaceFullError
    def __init__(self, effect: _Optional[_Union[Effect, str]] = ..., request_id: _Optional[bytes] = ..., retry_after_ms: _Optional[int] = ..., retry: _Optional[_Union[Retry, str]] = ..., invalid: _Optional[_Union[InvalidError, _Mapping]] = ..., not_leader: _Optional[_Union[NotLeaderError, _Mapping]] = ..., unavailable: _Optional[_Union[UnavailableError, _Mapping]] = ..., overloaded: _Optional[_Union[OverloadedError, _Mapping]] = ..., no_space: _Optional[_Union[NoSpaceError, _Mapping]] = ..., unknown: _Optional[_Union[UnknownError, _Mapping]] = ..., timeout: _Optional[_Union[TimeoutError, _Mapping]] = ..., clock_ahead: _Optional[_Union[ClockAheadError, _Mapping]] = ..., too_late_to_know: _Optional[_Union[TooLateToKnowError, _Mapping]] = ..., stale_epoch: _Optional[_Union[StaleEpochError, _Mapping]] = ..., wrong_cluster: _Optional[_Union[WrongClusterError, _Mapping]] = ..., wrong_node: _Optional[_Union[WrongNodeError, _Mapping]] = ..., not_found: _Optional[_Union[NotFoundError, _Mapping]] = ..., internal: _Optional[_Union[InternalError, _Mapping]] = ..., spanning: _Optional[_Union[SpanningError, _Mapping]] = ..., no_keyspace: _Optional[_Union[NoKeyspaceError, _Mapping]] = ..., unauthenticated: _Optional[_Union[UnauthenticatedError, _Mapping]] = ..., permission_denied: _Optional[_Union[PermissionDeniedError, _Mapping]] = ..., no_sum: _Optional[_Union[NoSumError, _Mapping]] = ..., keyspace_full: _Optional[_Union[KeyspaceFullError, _Mapping]] = ...) -> None: ...

class InvalidError(_message.Message):
    __slots__ = ("field", "reason")
    FIELD_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    field: str
    reason: str
    def __init__(self, field: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class NotLeaderError(_message.Message):
    __slots__ = ("group", "leader")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    group: int
    leader: int
    def __init__(self, group: _Optional[int] = ..., leader: _Optional[int] = ...) -> None: ...

class UnavailableError(_message.Message):
    __slots__ = ("what", "reason")
    WHAT_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    what: str
    reason: str
    def __init__(self, what: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class OverloadedError(_message.Message):
    __slots__ = ("queue",)
    QUEUE_FIELD_NUMBER: _ClassVar[int]
    queue: str
    def __init__(self, queue: _Optional[str] = ...) -> None: ...

class NoSpaceError(_message.Message):
    __slots__ = ("free_bytes",)
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    free_bytes: int
    def __init__(self, free_bytes: _Optional[int] = ...) -> None: ...

class UnknownError(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class TimeoutError(_message.Message):
    __slots__ = ("what", "after_ms")
    WHAT_FIELD_NUMBER: _ClassVar[int]
    AFTER_MS_FIELD_NUMBER: _ClassVar[int]
    what: str
    after_ms: int
    def __init__(self, what: _Optional[str] = ..., after_ms: _Optional[int] = ...) -> None: ...

class ClockAheadError(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class TooLateToKnowError(_message.Message):
    __slots__ = ("retry_window_ms", "behind_ms")
    RETRY_WINDOW_MS_FIELD_NUMBER: _ClassVar[int]
    BEHIND_MS_FIELD_NUMBER: _ClassVar[int]
    retry_window_ms: int
    behind_ms: int
    def __init__(self, retry_window_ms: _Optional[int] = ..., behind_ms: _Optional[int] = ...) -> None: ...

class StaleEpochError(_message.Message):
    __slots__ = ("group", "current")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    group: int
    current: _containers.RepeatedCompositeFieldContainer[_cluster_pb2.ShardDescriptor]
    def __init__(self, group: _Optional[int] = ..., current: _Optional[_Iterable[_Union[_cluster_pb2.ShardDescriptor, _Mapping]]] = ...) -> None: ...

class SpanningError(_message.Message):
    __slots__ = ("key",)
    KEY_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    def __init__(self, key: _Optional[bytes] = ...) -> None: ...

class NoSumError(_message.Message):
    __slots__ = ("key", "out_of_range")
    KEY_FIELD_NUMBER: _ClassVar[int]
    OUT_OF_RANGE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    out_of_range: bool
    def __init__(self, key: _Optional[bytes] = ..., out_of_range: bool = ...) -> None: ...

class WrongClusterError(_message.Message):
    __slots__ = ("expected", "actual")
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    ACTUAL_FIELD_NUMBER: _ClassVar[int]
    expected: bytes
    actual: bytes
    def __init__(self, expected: _Optional[bytes] = ..., actual: _Optional[bytes] = ...) -> None: ...

class WrongNodeError(_message.Message):
    __slots__ = ("expected", "expected_incarnation", "actual", "actual_incarnation")
    EXPECTED_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    ACTUAL_FIELD_NUMBER: _ClassVar[int]
    ACTUAL_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    expected: int
    expected_incarnation: bytes
    actual: int
    actual_incarnation: bytes
    def __init__(self, expected: _Optional[int] = ..., expected_incarnation: _Optional[bytes] = ..., actual: _Optional[int] = ..., actual_incarnation: _Optional[bytes] = ...) -> None: ...

class NotFoundError(_message.Message):
    __slots__ = ("what",)
    WHAT_FIELD_NUMBER: _ClassVar[int]
    what: str
    def __init__(self, what: _Optional[str] = ...) -> None: ...

class NoKeyspaceError(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class UnauthenticatedError(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class PermissionDeniedError(_message.Message):
    __slots__ = ("user", "reason")
    USER_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    user: str
    reason: str
    def __init__(self, user: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class InternalError(_message.Message):
    __slots__ = ("reason",)
    REASON_FIELD_NUMBER: _ClassVar[int]
    reason: str
    def __init__(self, reason: _Optional[str] = ...) -> None: ...

class KeyspaceFullError(_message.Message):
    __slots__ = ("name", "limit_bytes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    LIMIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    limit_bytes: int
    def __init__(self, name: _Optional[str] = ..., limit_bytes: _Optional[int] = ...) -> None: ...
