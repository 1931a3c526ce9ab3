from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ReadKind(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    READ_KIND_UNSPECIFIED: _ClassVar[ReadKind]
    READ_KIND_LINEARIZABLE: _ClassVar[ReadKind]
    READ_KIND_FOLLOWER: _ClassVar[ReadKind]

class Role(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ROLE_UNSPECIFIED: _ClassVar[Role]
    ROLE_LEADER: _ClassVar[Role]
    ROLE_FOLLOWER: _ClassVar[Role]

class ScanMoment(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    SCAN_MOMENT_UNSPECIFIED: _ClassVar[ScanMoment]
    SCAN_MOMENT_ONE: _ClassVar[ScanMoment]
    SCAN_MOMENT_ONE_UP_TO_LIMIT: _ClassVar[ScanMoment]
    SCAN_MOMENT_PER_SHARD: _ClassVar[ScanMoment]
READ_KIND_UNSPECIFIED: ReadKind
READ_KIND_LINEARIZABLE: ReadKind
READ_KIND_FOLLOWER: ReadKind
ROLE_UNSPECIFIED: Role
ROLE_LEADER: Role
ROLE_FOLLOWER: Role
SCAN_MOMENT_UNSPECIFIED: ScanMoment
SCAN_MOMENT_ONE: ScanMoment
SCAN_MOMENT_ONE_UP_TO_LIMIT: ScanMoment
SCAN_MOMENT_PER_SHARD: ScanMoment

class Freshness(_message.Message):
    __slots__ = ("max_staleness_ms", "after", "at")
    MAX_STALENESS_MS_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    max_staleness_ms: int
    after: int
    at: int
    def __init__(self, max_staleness_ms: _Optional[int] = ..., after: _Optional[int] = ..., at: _Optional[int] = ...) -> None: ...

class Answered(_message.Message):
    __slots__ = ("shard", "replica", "role", "timestamp", "as_of", "request_id")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    AS_OF_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    shard: int
    replica: int
    role: Role
    timestamp: int
    as_of: int
    request_id: bytes
    def __init__(self, shard: _Optional[int] = ..., replica: _Optional[int] = ..., role: _Optional[_Union[Role, str]] = ..., timestamp: _Optional[int] = ..., as_of: _Optional[int] = ..., request_id: _Optional[bytes] = ...) -> None: ...

class Versioned(_message.Message):
    __slots__ = ("value", "version", "ttl_s", "ttl_left_ms", "ttl_origin")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TTL_S_FIELD_NUMBER: _ClassVar[int]
    TTL_LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    TTL_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    version: int
    ttl_s: int
    ttl_left_ms: int
    ttl_origin: TtlOrigin
    def __init__(self, value: _Optional[bytes] = ..., version: _Optional[int] = ..., ttl_s: _Optional[int] = ..., ttl_left_ms: _Optional[int] = ..., ttl_origin: _Optional[_Union[TtlOrigin, _Mapping]] = ...) -> None: ...

class TtlOrigin(_message.Message):
    __slots__ = ("passed_s", "began_unix_s")
    PASSED_S_FIELD_NUMBER: _ClassVar[int]
    BEGAN_UNIX_S_FIELD_NUMBER: _ClassVar[int]
    passed_s: int
    began_unix_s: int
    def __init__(self, passed_s: _Optional[int] = ..., began_unix_s: _Optional[int] = ...) -> None: ...

class KeyValue(_message.Message):
    __slots__ = ("key", "value", "version", "ttl_s", "ttl_origin")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TTL_S_FIELD_NUMBER: _ClassVar[int]
    TTL_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    ttl_s: int
    ttl_origin: TtlOrigin
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., ttl_s: _Optional[int] = ..., ttl_origin: _Optional[_Union[TtlOrigin, _Mapping]] = ...) -> None: ...

class KeyRange(_message.Message):
    __slots__ = ("start", "end")
    START_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    start: bytes
    end: bytes
    def __init__(self, start: _Optional[bytes] = ..., end: _Optional[bytes] = ...) -> None: ...

class GetRequest(_message.Message):
    __slots__ = ("key", "read", "cluster_id", "keyspace", "freshness")
    KEY_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    read: ReadKind
    cluster_id: bytes
    keyspace: str
    freshness: Freshness
    def __init__(self, key: _Optional[bytes] = ..., read: _Optional[_Union[ReadKind, str]] = ..., cluster_id: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., freshness: _Optional[_Union[Freshness, _Mapping]] = ...) -> None: ...

class GetResponse(_message.Message):
    __slots__ = ("found", "answered")
    FOUND_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    found: Versioned
    answered: Answered
    def __init__(self, found: _Optional[_Union[Versioned, _Mapping]] = ..., answered: _Optional[_Union[Answered, _Mapping]] = ...) -> None: ...

class BatchGetRequest(_message.Message):
    __slots__ = ("keys", "read", "cluster_id", "keyspace", "freshness", "delay_writes", "delay_id")
    KEYS_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    DELAY_WRITES_FIELD_NUMBER: _ClassVar[int]
    DELAY_ID_FIELD_NUMBER: _ClassVar[int]
    keys: _containers.RepeatedScalarFieldContainer[bytes]
    read: ReadKind
    cluster_id: bytes
    keyspace: str
    freshness: Freshness
    delay_writes: bool
    delay_id: int
    def __init__(self, keys: _Optional[_Iterable[bytes]] = ..., read: _Optional[_Union[ReadKind, str]] = ..., cluster_id: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., freshness: _Optional[_Union[Freshness, _Mapping]] = ..., delay_writes: bool = ..., delay_id: _Optional[int] = ...) -> None: ...

class BatchGetItem(_message.Message):
    __slots__ = ("found",)
    FOUND_FIELD_NUMBER: _ClassVar[int]
    found: Versioned
    def __init__(self, found: _Optional[_Union[Versioned, _Mapping]] = ...) -> None: ...

class BatchGetResponse(_message.Message):
    __slots__ = ("items", "answered")
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedCompositeFieldContainer[BatchGetItem]
    answered: _containers.RepeatedCompositeFieldContainer[Answered]
    def __init__(self, items: _Optional[_Iterable[_Union[BatchGetItem, _Mapping]]] = ..., answered: _Optional[_Iterable[_Union[Answered, _Mapping]]] = ...) -> None: ...

class PutRequest(_message.Message):
    __slots__ = ("key", "value", "request_id", "cluster_id", "keyspace")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    request_id: bytes
    cluster_id: bytes
    keyspace: str
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., request_id: _Optional[bytes] = ..., cluster_id: _Optional[bytes] = ..., keyspace: _Optional[str] = ...) -> None: ...

class PutResponse(_message.Message):
    __slots__ = ("version", "answered")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    version: int
    answered: Answered
    def __init__(self, version: _Optional[int] = ..., answered: _Optional[_Union[Answered, _Mapping]] = ...) -> None: ...

class DeleteRequest(_message.Message):
    __slots__ = ("key", "request_id", "cluster_id", "keyspace")
    KEY_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    request_id: bytes
    cluster_id: bytes
    keyspace: str
    def __init__(self, key: _Optional[bytes] = ..., request_id: _Optional[bytes] = ..., cluster_id: _Optional[bytes] = ..., keyspace: _Optional[str] = ...) -> None: ...

class DeleteResponse(_message.Message):
    __slots__ = ("version", "deleted", "answered")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    version: int
    deleted: bool
    answered: Answered
    def __init__(self, version: _Optional[int] = ..., deleted: bool = ..., answered: _Optional[_Union[Answered, _Mapping]] = ...) -> None: ...

class DeleteRangeRequest(_message.Message):
    __slots__ = ("range", "limit", "request_id", "cluster_id", "keyspace", "resume_key")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    RESUME_KEY_FIELD_NUMBER: _ClassVar[int]
    range: KeyRange
    limit: int
    request_id: bytes
    cluster_id: bytes
    keyspace: str
    resume_key: bytes
    def __init__(self, range: _Optional[_Union[KeyRange, _Mapping]] = ..., limit: _Optional[int] = ..., request_id: _Optional[bytes] = ..., cluster_id: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., resume_key: _Optional[bytes] = ...) -> None: ...

class DeleteRangeResponse(_message.Message):
    __slots__ = ("version", "deleted", "resume_key", "answered")
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DELETED_FIELD_NUMBER: _ClassVar[int]
    RESUME_KEY_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    version: int
    deleted: int
    resume_key: bytes
    answered: Answered
    def __init__(self, version: _Optional[int] = ..., deleted: _Optional[int] = ..., resume_key: _Optional[bytes] = ..., answered: _Optional[_Union[Answered, _Mapping]] = ...) -> None: ...

class Condition(_message.Message):
    __slots__ = ("key", "version", "value", "exists", "no_other_keys", "at_least", "at_most")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    EXISTS_FIELD_NUMBER: _ClassVar[int]
    NO_OTHER_KEYS_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    AT_MOST_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    version: int
    value: bytes
    exists: bool
    no_other_keys: KeyRange
    at_least: int
    at_most: int
    def __init__(self, key: _Optional[bytes] = ..., version: _Optional[int] = ..., value: _Optional[bytes] = ..., exists: bool = ..., no_other_keys: _Optional[_Union[KeyRange, _Mapping]] = ..., at_least: _Optional[int] = ..., at_most: _Optional[int] = ...) -> None: ...

class Operation(_message.Message):
    __slots__ = ("put", "delete", "add", "put_with_ttl", "add_with_ttl")
    class Put(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        value: bytes
        def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...
    class Delete(_message.Message):
        __slots__ = ("key",)
        KEY_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        def __init__(self, key: _Optional[bytes] = ...) -> None: ...
    class Add(_message.Message):
        __slots__ = ("key", "amount")
        KEY_FIELD_NUMBER: _ClassVar[int]
        AMOUNT_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        amount: int
        def __init__(self, key: _Optional[bytes] = ..., amount: _Optional[int] = ...) -> None: ...
    class PutWithTtl(_message.Message):
        __slots__ = ("key", "value", "ttl_s", "ttl_origin")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        TTL_S_FIELD_NUMBER: _ClassVar[int]
        TTL_ORIGIN_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        value: bytes
        ttl_s: int
        ttl_origin: TtlOrigin
        def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl_s: _Optional[int] = ..., ttl_origin: _Optional[_Union[TtlOrigin, _Mapping]] = ...) -> None: ...
    class AddWithTtl(_message.Message):
        __slots__ = ("key", "amount", "ttl_s")
        KEY_FIELD_NUMBER: _ClassVar[int]
        AMOUNT_FIELD_NUMBER: _ClassVar[int]
        TTL_S_FIELD_NUMBER: _ClassVar[int]
        key: bytes
        amount: int
        ttl_s: int
        def __init__(self, key: _Optional[bytes] = ..., amount: _Optional[int] = ..., ttl_s: _Optional[int] = ...) -> None: ...
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    ADD_FIELD_NUMBER: _ClassVar[int]
    PUT_WITH_TTL_FIELD_NUMBER: _ClassVar[int]
    ADD_WITH_TTL_FIELD_NUMBER: _ClassVar[int]
    put: Operation.Put
    delete: Operation.Delete
    add: Operation.Add
    put_with_ttl: Operation.PutWithTtl
    add_with_ttl: Operation.AddWithTtl
    def __init__(self, put: _Optional[_Union[Operation.Put, _Mapping]] = ..., delete: _Optional[_Union[Operation.Delete, _Mapping]] = ..., add: _Optional[_Union[Operation.Add, _Mapping]] = ..., put_with_ttl: _Optional[_Union[Operation.PutWithTtl, _Mapping]] = ..., add_with_ttl: _Optional[_Union[Operation.AddWithTtl, _Mapping]] = ...) -> None: ...

class WriteRequest(_message.Message):
    __slots__ = ("conditions", "operations", "request_id", "cluster_id", "keyspace")
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    conditions: _containers.RepeatedCompositeFieldContainer[Condition]
    operations: _containers.RepeatedCompositeFieldContainer[Operation]
    request_id: bytes
    cluster_id: bytes
    keyspace: str
    def __init__(self, conditions: _Optional[_Iterable[_Union[Condition, _Mapping]]] = ..., operations: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., request_id: _Optional[bytes] = ..., cluster_id: _Optional[bytes] = ..., keyspace: _Optional[str] = ...) -> None: ...

class WriteResponse(_message.Message):
    __slots__ = ("done", "condition_failed", "answered", "waited_us")
    class Done(_message.Message):
        __slots__ = ("version", "deleted", "numbers")
        VERSION_FIELD_NUMBER: _ClassVar[int]
        DELETED_FIELD_NUMBER: _ClassVar[int]
        NUMBERS_FIELD_NUMBER: _ClassVar[int]
        version: int
        deleted: int
        numbers: _containers.RepeatedScalarFieldContainer[int]
        def __init__(self, version: _Optional[int] = ..., deleted: _Optional[int] = ..., numbers: _Optional[_Iterable[int]] = ...) -> None: ...
    class ConditionFailed(_message.Message):
        __slots__ = ("condition", "actual")
        CONDITION_FIELD_NUMBER: _ClassVar[int]
        ACTUAL_FIELD_NUMBER: _ClassVar[int]
        condition: int
        actual: int
        def __init__(self, condition: _Optional[int] = ..., actual: _Optional[int] = ...) -> None: ...
    DONE_FIELD_NUMBER: _ClassVar[int]
    CONDITION_FAILED_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    WAITED_US_FIELD_NUMBER: _ClassVar[int]
    done: WriteResponse.Done
    condition_failed: WriteResponse.ConditionFailed
    answered: Answered
    waited_us: int
    def __init__(self, done: _Optional[_Union[WriteResponse.Done, _Mapping]] = ..., condition_failed: _Optional[_Union[WriteResponse.ConditionFailed, _Mapping]] = ..., answered: _Optional[_Union[Answered, _Mapping]] = ..., waited_us: _Optional[int] = ...) -> None: ...

class ScanRequest(_message.Message):
    __slots__ = ("range", "prefix", "limit", "reverse", "keys_only", "read", "as_of", "cluster_id", "limit_bytes", "one_cut", "keyspace", "resume_key", "border", "freshness", "moment", "skip_etcd")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    REVERSE_FIELD_NUMBER: _ClassVar[int]
    KEYS_ONLY_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    AS_OF_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    LIMIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    ONE_CUT_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    RESUME_KEY_FIELD_NUMBER: _ClassVar[int]
    BORDER_FIELD_NUMBER: _ClassVar[int]
    FRESHNESS_FIELD_NUMBER: _ClassVar[int]
    MOMENT_FIELD_NUMBER: _ClassVar[int]
    SKIP_ETCD_FIELD_NUMBER: _ClassVar[int]
    range: KeyRange
    prefix: bytes
    limit: int
    reverse: bool
    keys_only: bool
    read: ReadKind
    as_of: int
    cluster_id: bytes
    limit_bytes: int
    one_cut: bool
    keyspace: str
    resume_key: bytes
    border: bytes
    freshness: Freshness
    moment: ScanMoment
    skip_etcd: bool
    def __init__(self, range: _Optional[_Union[KeyRange, _Mapping]] = ..., prefix: _Optional[bytes] = ..., limit: _Optional[int] = ..., reverse: bool = ..., keys_only: bool = ..., read: _Optional[_Union[ReadKind, str]] = ..., as_of: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., limit_bytes: _Optional[int] = ..., one_cut: bool = ..., keyspace: _Optional[str] = ..., resume_key: _Optional[bytes] = ..., border: _Optional[bytes] = ..., freshness: _Optional[_Union[Freshness, _Mapping]] = ..., moment: _Optional[_Union[ScanMoment, str]] = ..., skip_etcd: bool = ...) -> None: ...

class ScanResponse(_message.Message):
    __slots__ = ("items", "resume", "as_of", "answered", "resume_as_of", "unordered", "resume_key", "resume_border")
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    AS_OF_FIELD_NUMBER: _ClassVar[int]
    ANSWERED_FIELD_NUMBER: _ClassVar[int]
    RESUME_AS_OF_FIELD_NUMBER: _ClassVar[int]
    UNORDERED_FIELD_NUMBER: _ClassVar[int]
    RESUME_KEY_FIELD_NUMBER: _ClassVar[int]
    RESUME_BORDER_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedCompositeFieldContainer[KeyValue]
    resume: KeyRange
    as_of: int
    answered: Answered
    resume_as_of: int
    unordered: bool
    resume_key: bytes
    resume_border: bytes
    def __init__(self, items: _Optional[_Iterable[_Union[KeyValue, _Mapping]]] = ..., resume: _Optional[_Union[KeyRange, _Mapping]] = ..., as_of: _Optional[int] = ..., answered: _Optional[_Union[Answered, _Mapping]] = ..., resume_as_of: _Optional[int] = ..., unordered: bool = ..., resume_key: _Optional[bytes] = ..., resume_border: _Optional[bytes] = ...) -> None: ...

class KeyVersion(_message.Message):
    __slots__ = ("key", "value", "version", "ttl_s", "ttl_origin")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    TTL_S_FIELD_NUMBER: _ClassVar[int]
    TTL_ORIGIN_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    ttl_s: int
    ttl_origin: TtlOrigin
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., ttl_s: _Optional[int] = ..., ttl_origin: _Optional[_Union[TtlOrigin, _Mapping]] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("ranges", "prefixes", "keyspace", "current", "after", "progress_ms", "cluster_id")
    RANGES_FIELD_NUMBER: _ClassVar[int]
    PREFIXES_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    CURRENT_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_MS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    ranges: _containers.RepeatedCompositeFieldContainer[KeyRange]
    prefixes: _containers.RepeatedScalarFieldContainer[bytes]
    keyspace: str
    current: bool
    after: int
    progress_ms: int
    cluster_id: bytes
    def __init__(self, ranges: _Optional[_Iterable[_Union[KeyRange, _Mapping]]] = ..., prefixes: _Optional[_Iterable[bytes]] = ..., keyspace: _Optional[str] = ..., current: bool = ..., after: _Optional[int] = ..., progress_ms: _Optional[int] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("changes", "resolved")
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    RESOLVED_FIELD_NUMBER: _ClassVar[int]
    changes: _containers.RepeatedCompositeFieldContainer[KeyVersion]
    resolved: int
    def __init__(self, changes: _Optional[_Iterable[_Union[KeyVersion, _Mapping]]] = ..., resolved: _Optional[int] = ...) -> None: ...

class FollowRequest(_message.Message):
    __slots__ = ("range", "part", "after", "wait_ms", "age_max_ms", "cluster_id", "keyspace", "bytes_max")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    AGE_MAX_MS_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    range: KeyRange
    part: KeyRange
    after: int
    wait_ms: int
    age_max_ms: int
    cluster_id: bytes
    keyspace: str
    bytes_max: int
    def __init__(self, range: _Optional[_Union[KeyRange, _Mapping]] = ..., part: _Optional[_Union[KeyRange, _Mapping]] = ..., after: _Optional[int] = ..., wait_ms: _Optional[int] = ..., age_max_ms: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., bytes_max: _Optional[int] = ...) -> None: ...

class FollowResponse(_message.Message):
    __slots__ = ("versions", "up_to", "end")
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    UP_TO_FIELD_NUMBER: _ClassVar[int]
    END_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedCompositeFieldContainer[KeyVersion]
    up_to: int
    end: bytes
    def __init__(self, versions: _Optional[_Iterable[_Union[KeyVersion, _Mapping]]] = ..., up_to: _Optional[int] = ..., end: _Optional[bytes] = ...) -> None: ...

class KeyHistoryRequest(_message.Message):
    __slots__ = ("key", "below", "limit", "cluster_id", "keyspace")
    KEY_FIELD_NUMBER: _ClassVar[int]
    BELOW_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    below: int
    limit: int
    cluster_id: bytes
    keyspace: str
    def __init__(self, key: _Optional[bytes] = ..., below: _Optional[int] = ..., limit: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., keyspace: _Optional[str] = ...) -> None: ...

class KeyHistoryResponse(_message.Message):
    __slots__ = ("versions", "since", "resume_below")
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    RESUME_BELOW_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedCompositeFieldContainer[KeyVersion]
    since: int
    resume_below: int
    def __init__(self, versions: _Optional[_Iterable[_Union[KeyVersion, _Mapping]]] = ..., since: _Optional[int] = ..., resume_below: _Optional[int] = ...) -> None: ...

class ReadRange(_message.Message):
    __slots__ = ("range", "as_of")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    AS_OF_FIELD_NUMBER: _ClassVar[int]
    range: KeyRange
    as_of: int
    def __init__(self, range: _Optional[_Union[KeyRange, _Mapping]] = ..., as_of: _Optional[int] = ...) -> None: ...

class CheckRangesRequest(_message.Message):
    __slots__ = ("ranges", "cluster_id", "keyspace", "begin_delay", "end_delay")
    RANGES_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    BEGIN_DELAY_FIELD_NUMBER: _ClassVar[int]
    END_DELAY_FIELD_NUMBER: _ClassVar[int]
    ranges: _containers.RepeatedCompositeFieldContainer[ReadRange]
    cluster_id: bytes
    keyspace: str
    begin_delay: int
    end_delay: int
    def __init__(self, ranges: _Optional[_Iterable[_Union[ReadRange, _Mapping]]] = ..., cluster_id: _Optional[bytes] = ..., keyspace: _Optional[str] = ..., begin_delay: _Optional[int] = ..., end_delay: _Optional[int] = ...) -> None: ...

class CheckRangesResponse(_message.Message):
    __slots__ = ("changed", "index")
    CHANGED_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    changed: bool
    index: int
    def __init__(self, changed: bool = ..., index: _Optional[int] = ...) -> None: ...

class RequestBatch(_message.Message):
    __slots__ = ("requests",)
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    requests: _containers.RepeatedCompositeFieldContainer[NumberedRequest]
    def __init__(self, requests: _Optional[_Iterable[_Union[NumberedRequest, _Mapping]]] = ...) -> None: ...

class NumberedRequest(_message.Message):
    __slots__ = ("number", "timeout_ms", "traceparent", "get", "batch_get", "put", "delete", "write", "follow", "cancel")
    class Cancel(_message.Message):
        __slots__ = ()
        def __init__(self) -> None: ...
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_MS_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    BATCH_GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    CANCEL_FIELD_NUMBER: _ClassVar[int]
    number: int
    timeout_ms: int
    traceparent: str
    get: GetRequest
    batch_get: BatchGetRequest
    put: PutRequest
    delete: DeleteRequest
    write: WriteRequest
    follow: FollowRequest
    cancel: NumberedRequest.Cancel
    def __init__(self, number: _Optional[int] = ..., timeout_ms: _Optional[int] = ..., traceparent: _Optional[str] = ..., get: _Optional[_Union[GetRequest, _Mapping]] = ..., batch_get: _Optional[_Union[BatchGetRequest, _Mapping]] = ..., put: _Optional[_Union[PutRequest, _Mapping]] = ..., delete: _Optional[_Union[DeleteRequest, _Mapping]] = ..., write: _Optional[_Union[WriteRequest, _Mapping]] = ..., follow: _Optional[_Union[FollowRequest, _Mapping]] = ..., cancel: _Optional[_Union[NumberedRequest.Cancel, _Mapping]] = ...) -> None: ...

class AnswerBatch(_message.Message):
    __slots__ = ("answers", "closing")
    ANSWERS_FIELD_NUMBER: _ClassVar[int]
    CLOSING_FIELD_NUMBER: _ClassVar[int]
    answers: _containers.RepeatedCompositeFieldContainer[NumberedAnswer]
    closing: bool
    def __init__(self, answers: _Optional[_Iterable[_Union[NumberedAnswer, _Mapping]]] = ..., closing: bool = ...) -> None: ...

class NumberedAnswer(_message.Message):
    __slots__ = ("number", "failure", "get", "batch_get", "put", "delete", "write", "follow")
    class Failure(_message.Message):
        __slots__ = ("code", "message", "details", "stream_full")
        CODE_FIELD_NUMBER: _ClassVar[int]
        MESSAGE_FIELD_NUMBER: _ClassVar[int]
        DETAILS_FIELD_NUMBER: _ClassVar[int]
        STREAM_FULL_FIELD_NUMBER: _ClassVar[int]
        code: int
        message: str
        details: bytes
        stream_full: bool
        def __init__(self, code: _Optional[int] = ..., message: _Optional[str] = ..., details: _Optional[bytes] = ..., stream_full: bool = ...) -> None: ...
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    BATCH_GET_FIELD_NUMBER: _ClassVar[int]
    PUT_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    FOLLOW_FIELD_NUMBER: _ClassVar[int]
    number: int
    failure: NumberedAnswer.Failure
    get: GetResponse
    batch_get: BatchGetResponse
    put: PutResponse
    delete: DeleteResponse
    write: WriteResponse
    follow: FollowResponse
    def __init__(self, number: _Optional[int] = ..., failure: _Optional[_Union[NumberedAnswer.Failure, _Mapping]] = ..., get: _Optional[_Union[GetResponse, _Mapping]] = ..., batch_get: _Optional[_Union[BatchGetResponse, _Mapping]] = ..., put: _Optional[_Union[PutResponse, _Mapping]] = ..., delete: _Optional[_Union[DeleteResponse, _Mapping]] = ..., write: _Optional[_Union[WriteResponse, _Mapping]] = ..., follow: _Optional[_Union[FollowResponse, _Mapping]] = ...) -> None: ...
