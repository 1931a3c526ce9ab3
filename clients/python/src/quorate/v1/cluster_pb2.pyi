from quorate.v1 import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union
from quorate.v1.kv_pb2 import Freshness as Freshness
from quorate.v1.kv_pb2 import Answered as Answered
from quorate.v1.kv_pb2 import Versioned as Versioned
from quorate.v1.kv_pb2 import TtlOrigin as TtlOrigin
from quorate.v1.kv_pb2 import KeyValue as KeyValue
from quorate.v1.kv_pb2 import KeyRange as KeyRange
from quorate.v1.kv_pb2 import GetRequest as GetRequest
from quorate.v1.kv_pb2 import GetResponse as GetResponse
from quorate.v1.kv_pb2 import BatchGetRequest as BatchGetRequest
from quorate.v1.kv_pb2 import BatchGetItem as BatchGetItem
from quorate.v1.kv_pb2 import BatchGetResponse as BatchGetResponse
from quorate.v1.kv_pb2 import PutRequest as PutRequest
from quorate.v1.kv_pb2 import PutResponse as PutResponse
from quorate.v1.kv_pb2 import DeleteRequest as DeleteRequest
from quorate.v1.kv_pb2 import DeleteResponse as DeleteResponse
from quorate.v1.kv_pb2 import DeleteRangeRequest as DeleteRangeRequest
from quorate.v1.kv_pb2 import DeleteRangeResponse as DeleteRangeResponse
from quorate.v1.kv_pb2 import Condition as Condition
from quorate.v1.kv_pb2 import Operation as Operation
from quorate.v1.kv_pb2 import WriteRequest as WriteRequest
from quorate.v1.kv_pb2 import WriteResponse as WriteResponse
from quorate.v1.kv_pb2 import ScanRequest as ScanRequest
from quorate.v1.kv_pb2 import ScanResponse as ScanResponse
from quorate.v1.kv_pb2 import KeyVersion as KeyVersion
from quorate.v1.kv_pb2 import WatchRequest as WatchRequest
from quorate.v1.kv_pb2 import WatchResponse as WatchResponse
from quorate.v1.kv_pb2 import FollowRequest as FollowRequest
from quorate.v1.kv_pb2 import FollowResponse as FollowResponse
from quorate.v1.kv_pb2 import KeyHistoryRequest as KeyHistoryRequest
from quorate.v1.kv_pb2 import KeyHistoryResponse as KeyHistoryResponse
from quorate.v1.kv_pb2 import ReadRange as ReadRange
from quorate.v1.kv_pb2 import CheckRangesRequest as CheckRangesRequest
from quorate.v1.kv_pb2 import CheckRangesResponse as CheckRangesResponse
from quorate.v1.kv_pb2 import RequestBatch as RequestBatch
from quorate.v1.kv_pb2 import NumberedRequest as NumberedRequest
from quorate.v1.kv_pb2 import AnswerBatch as AnswerBatch
from quorate.v1.kv_pb2 import NumberedAnswer as NumberedAnswer
from quorate.v1.kv_pb2 import ReadKind as ReadKind
from quorate.v1.kv_pb2 import Role as Role
from quorate.v1.kv_pb2 import ScanMoment as ScanMoment

DESCRIPTOR: _descriptor.FileDescriptor
READ_KIND_UNSPECIFIED: _kv_pb2.ReadKind
READ_KIND_LINEARIZABLE: _kv_pb2.ReadKind
READ_KIND_FOLLOWER: _kv_pb2.ReadKind
ROLE_UNSPECIFIED: _kv_pb2.Role
ROLE_LEADER: _kv_pb2.Role
ROLE_FOLLOWER: _kv_pb2.Role
SCAN_MOMENT_UNSPECIFIED: _kv_pb2.ScanMoment
SCAN_MOMENT_ONE: _kv_pb2.ScanMoment
SCAN_MOMENT_ONE_UP_TO_LIMIT: _kv_pb2.ScanMoment
SCAN_MOMENT_PER_SHARD: _kv_pb2.ScanMoment

class StatusRequest(_message.Message):
    __slots__ = ("cluster_id", "state_hash")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    STATE_HASH_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    state_hash: bool
    def __init__(self, cluster_id: _Optional[bytes] = ..., state_hash: bool = ...) -> None: ...

class Member(_message.Message):
    __slots__ = ("id", "incarnation", "name", "node_address", "client_address")
    ID_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    NODE_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CLIENT_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    id: int
    incarnation: bytes
    name: str
    node_address: str
    client_address: str
    def __init__(self, id: _Optional[int] = ..., incarnation: _Optional[bytes] = ..., name: _Optional[str] = ..., node_address: _Optional[str] = ..., client_address: _Optional[str] = ...) -> None: ...

class Replica(_message.Message):
    __slots__ = ("id", "node")
    ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    id: int
    node: int
    def __init__(self, id: _Optional[int] = ..., node: _Optional[int] = ...) -> None: ...

class ShardDescriptor(_message.Message):
    __slots__ = ("id", "range", "conf_epoch", "bounds_epoch", "replicas")
    ID_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    CONF_EPOCH_FIELD_NUMBER: _ClassVar[int]
    BOUNDS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    id: int
    range: _kv_pb2.KeyRange
    conf_epoch: int
    bounds_epoch: int
    replicas: _containers.RepeatedCompositeFieldContainer[Replica]
    def __init__(self, id: _Optional[int] = ..., range: _Optional[_Union[_kv_pb2.KeyRange, _Mapping]] = ..., conf_epoch: _Optional[int] = ..., bounds_epoch: _Optional[int] = ..., replicas: _Optional[_Iterable[_Union[Replica, _Mapping]]] = ...) -> None: ...

class GroupStatus(_message.Message):
    __slots__ = ("group", "replica", "role", "leader", "term", "last_index", "applied_index", "purged_index", "shard", "state_hash")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LAST_INDEX_FIELD_NUMBER: _ClassVar[int]
    APPLIED_INDEX_FIELD_NUMBER: _ClassVar[int]
    PURGED_INDEX_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    STATE_HASH_FIELD_NUMBER: _ClassVar[int]
    group: int
    replica: int
    role: str
    leader: int
    term: int
    last_index: int
    applied_index: int
    purged_index: int
    shard: ShardDescriptor
    state_hash: int
    def __init__(self, group: _Optional[int] = ..., replica: _Optional[int] = ..., role: _Optional[str] = ..., leader: _Optional[int] = ..., term: _Optional[int] = ..., last_index: _Optional[int] = ..., applied_index: _Optional[int] = ..., purged_index: _Optional[int] = ..., shard: _Optional[_Union[ShardDescriptor, _Mapping]] = ..., state_hash: _Optional[int] = ...) -> None: ...

class StatusResponse(_message.Message):
    __slots__ = ("cluster_id", "member", "version", "uptime_s", "ready", "free_bytes", "groups", "members", "disk_full_in_s", "is_standby", "source_cluster_id", "is_drill")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    UPTIME_S_FIELD_NUMBER: _ClassVar[int]
    READY_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    GROUPS_FIELD_NUMBER: _ClassVar[int]
    MEMBERS_FIELD_NUMBER: _ClassVar[int]
    DISK_FULL_IN_S_FIELD_NUMBER: _ClassVar[int]
    IS_STANDBY_FIELD_NUMBER: _ClassVar[int]
    SOURCE_CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    IS_DRILL_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    member: Member
    version: str
    uptime_s: int
    ready: bool
    free_bytes: int
    groups: _containers.RepeatedCompositeFieldContainer[GroupStatus]
    members: _containers.RepeatedCompositeFieldContainer[Member]
    disk_full_in_s: int
    is_standby: bool
    source_cluster_id: bytes
    is_drill: bool
    def __init__(self, cluster_id: _Optional[bytes] = ..., member: _Optional[_Union[Member, _Mapping]] = ..., version: _Optional[str] = ..., uptime_s: _Optional[int] = ..., ready: bool = ..., free_bytes: _Optional[int] = ..., groups: _Optional[_Iterable[_Union[GroupStatus, _Mapping]]] = ..., members: _Optional[_Iterable[_Union[Member, _Mapping]]] = ..., disk_full_in_s: _Optional[int] = ..., is_standby: bool = ..., source_cluster_id: _Optional[bytes] = ..., is_drill: bool = ...) -> None: ...

class TransferLeaderRequest(_message.Message):
    __slots__ = ("group", "to", "cluster_id")
    GROUP_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    group: int
    to: int
    cluster_id: bytes
    def __init__(self, group: _Optional[int] = ..., to: _Optional[int] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class TransferLeaderResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class SplitShardRequest(_message.Message):
    __slots__ = ("shard", "at", "cluster_id")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    shard: int
    at: bytes
    cluster_id: bytes
    def __init__(self, shard: _Optional[int] = ..., at: _Optional[bytes] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class SplitShardResponse(_message.Message):
    __slots__ = ("left", "right")
    LEFT_FIELD_NUMBER: _ClassVar[int]
    RIGHT_FIELD_NUMBER: _ClassVar[int]
    left: ShardDescriptor
    right: ShardDescriptor
    def __init__(self, left: _Optional[_Union[ShardDescriptor, _Mapping]] = ..., right: _Optional[_Union[ShardDescriptor, _Mapping]] = ...) -> None: ...

class AddReplicaRequest(_message.Message):
    __slots__ = ("shard", "node", "cluster_id")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node: int
    cluster_id: bytes
    def __init__(self, shard: _Optional[int] = ..., node: _Optional[int] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class AddReplicaResponse(_message.Message):
    __slots__ = ("shard",)
    SHARD_FIELD_NUMBER: _ClassVar[int]
    shard: ShardDescriptor
    def __init__(self, shard: _Optional[_Union[ShardDescriptor, _Mapping]] = ...) -> None: ...

class RemoveReplicaRequest(_message.Message):
    __slots__ = ("shard", "replica", "cluster_id")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    shard: int
    replica: int
    cluster_id: bytes
    def __init__(self, shard: _Optional[int] = ..., replica: _Optional[int] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class RemoveReplicaResponse(_message.Message):
    __slots__ = ("shard",)
    SHARD_FIELD_NUMBER: _ClassVar[int]
    shard: ShardDescriptor
    def __init__(self, shard: _Optional[_Union[ShardDescriptor, _Mapping]] = ...) -> None: ...

class RaiseTimestampRequest(_message.Message):
    __slots__ = ("key", "at_least", "cluster_id", "skip_undecided")
    KEY_FIELD_NUMBER: _ClassVar[int]
    AT_LEAST_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SKIP_UNDECIDED_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    at_least: int
    cluster_id: bytes
    skip_undecided: bool
    def __init__(self, key: _Optional[bytes] = ..., at_least: _Optional[int] = ..., cluster_id: _Optional[bytes] = ..., skip_undecided: bool = ...) -> None: ...

class RaiseTimestampResponse(_message.Message):
    __slots__ = ("shard", "last_timestamp", "oldest_timestamp", "history_ms", "clock_ms")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    LAST_TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    OLDEST_TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    HISTORY_MS_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    shard: ShardDescriptor
    last_timestamp: int
    oldest_timestamp: int
    history_ms: int
    clock_ms: int
    def __init__(self, shard: _Optional[_Union[ShardDescriptor, _Mapping]] = ..., last_timestamp: _Optional[int] = ..., oldest_timestamp: _Optional[int] = ..., history_ms: _Optional[int] = ..., clock_ms: _Optional[int] = ...) -> None: ...

class HoldHistoryRequest(_message.Message):
    __slots__ = ("key", "oldest_timestamp", "cluster_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    OLDEST_TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    oldest_timestamp: int
    cluster_id: bytes
    def __init__(self, key: _Optional[bytes] = ..., oldest_timestamp: _Optional[int] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class HoldHistoryResponse(_message.Message):
    __slots__ = ("shard",)
    SHARD_FIELD_NUMBER: _ClassVar[int]
    shard: ShardDescriptor
    def __init__(self, shard: _Optional[_Union[ShardDescriptor, _Mapping]] = ...) -> None: ...

class BeginHistoryRequest(_message.Message):
    __slots__ = ("key", "timestamp", "cluster_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    TIMESTAMP_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    timestamp: int
    cluster_id: bytes
    def __init__(self, key: _Optional[bytes] = ..., timestamp: _Optional[int] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class BeginHistoryResponse(_message.Message):
    __slots__ = ("shard",)
    SHARD_FIELD_NUMBER: _ClassVar[int]
    shard: ShardDescriptor
    def __init__(self, shard: _Optional[_Union[ShardDescriptor, _Mapping]] = ...) -> None: ...

class ReadChangesRequest(_message.Message):
    __slots__ = ("range", "after", "up_to", "below", "cluster_id")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    UP_TO_FIELD_NUMBER: _ClassVar[int]
    BELOW_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    range: _kv_pb2.KeyRange
    after: int
    up_to: int
    below: int
    cluster_id: bytes
    def __init__(self, range: _Optional[_Union[_kv_pb2.KeyRange, _Mapping]] = ..., after: _Optional[int] = ..., up_to: _Optional[int] = ..., below: _Optional[int] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class ReadChangesResponse(_message.Message):
    __slots__ = ("versions", "resume", "resume_below", "tags")
    VERSIONS_FIELD_NUMBER: _ClassVar[int]
    RESUME_FIELD_NUMBER: _ClassVar[int]
    RESUME_BELOW_FIELD_NUMBER: _ClassVar[int]
    TAGS_FIELD_NUMBER: _ClassVar[int]
    versions: _containers.RepeatedCompositeFieldContainer[_kv_pb2.KeyVersion]
    resume: _kv_pb2.KeyRange
    resume_below: int
    tags: bytes
    def __init__(self, versions: _Optional[_Iterable[_Union[_kv_pb2.KeyVersion, _Mapping]]] = ..., resume: _Optional[_Union[_kv_pb2.KeyRange, _Mapping]] = ..., resume_below: _Optional[int] = ..., tags: _Optional[bytes] = ...) -> None: ...

class RecoverRequest(_message.Message):
    __slots__ = ("cluster_id", "lost", "plan", "accept_loss", "running", "suspend_users")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    LOST_FIELD_NUMBER: _ClassVar[int]
    PLAN_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_LOSS_FIELD_NUMBER: _ClassVar[int]
    RUNNING_FIELD_NUMBER: _ClassVar[int]
    SUSPEND_USERS_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    lost: _containers.RepeatedScalarFieldContainer[str]
    plan: str
    accept_loss: bool
    running: _containers.RepeatedScalarFieldContainer[int]
    suspend_users: bool
    def __init__(self, cluster_id: _Optional[bytes] = ..., lost: _Optional[_Iterable[str]] = ..., plan: _Optional[str] = ..., accept_loss: bool = ..., running: _Optional[_Iterable[int]] = ..., suspend_users: bool = ...) -> None: ...

class RecoverResponse(_message.Message):
    __slots__ = ("plan", "placement", "shards", "lost_ranges", "undecided_keys", "standby", "users", "suspended_users")
    PLAN_FIELD_NUMBER: _ClassVar[int]
    PLACEMENT_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    LOST_RANGES_FIELD_NUMBER: _ClassVar[int]
    UNDECIDED_KEYS_FIELD_NUMBER: _ClassVar[int]
    STANDBY_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    SUSPENDED_USERS_FIELD_NUMBER: _ClassVar[int]
    plan: str
    placement: str
    shards: _containers.RepeatedCompositeFieldContainer[RecoveredShard]
    lost_ranges: _containers.RepeatedCompositeFieldContainer[_kv_pb2.KeyRange]
    undecided_keys: _containers.RepeatedScalarFieldContainer[bytes]
    standby: bool
    users: _containers.RepeatedScalarFieldContainer[str]
    suspended_users: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, plan: _Optional[str] = ..., placement: _Optional[str] = ..., shards: _Optional[_Iterable[_Union[RecoveredShard, _Mapping]]] = ..., lost_ranges: _Optional[_Iterable[_Union[_kv_pb2.KeyRange, _Mapping]]] = ..., undecided_keys: _Optional[_Iterable[bytes]] = ..., standby: bool = ..., users: _Optional[_Iterable[str]] = ..., suspended_users: _Optional[_Iterable[str]] = ...) -> None: ...

class RecoveredShard(_message.Message):
    __slots__ = ("shard", "range", "node", "complete_up_to", "last_contact")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    RANGE_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    COMPLETE_UP_TO_FIELD_NUMBER: _ClassVar[int]
    LAST_CONTACT_FIELD_NUMBER: _ClassVar[int]
    shard: int
    range: _kv_pb2.KeyRange
    node: str
    complete_up_to: int
    last_contact: int
    def __init__(self, shard: _Optional[int] = ..., range: _Optional[_Union[_kv_pb2.KeyRange, _Mapping]] = ..., node: _Optional[str] = ..., complete_up_to: _Optional[int] = ..., last_contact: _Optional[int] = ...) -> None: ...

class DescribeNodeRequest(_message.Message):
    __slots__ = ("cluster_id",)
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    def __init__(self, cluster_id: _Optional[bytes] = ...) -> None: ...

class DescribeNodeResponse(_message.Message):
    __slots__ = ("engine",)
    ENGINE_FIELD_NUMBER: _ClassVar[int]
    engine: str
    def __init__(self, engine: _Optional[str] = ...) -> None: ...

class MemberStatusRequest(_message.Message):
    __slots__ = ("cluster_id", "node")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    node: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., node: _Optional[int] = ...) -> None: ...
