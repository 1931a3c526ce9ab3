from quorate.v1 import cluster_pb2 as _cluster_pb2
from quorate.v1 import kv_pb2 as _kv_pb2
from quorate.v1 import kv_pb2 as _kv_pb2_1
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class NodeRole(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NODE_ROLE_UNSPECIFIED: _ClassVar[NodeRole]
    NODE_ROLE_DATA: _ClassVar[NodeRole]
    NODE_ROLE_PLACEMENT: _ClassVar[NodeRole]

class Duty(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    DUTY_UNSPECIFIED: _ClassVar[Duty]
    DUTY_DRAIN: _ClassVar[Duty]
    DUTY_LEAVE: _ClassVar[Duty]

class AccessLevel(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    ACCESS_LEVEL_UNSPECIFIED: _ClassVar[AccessLevel]
    ACCESS_LEVEL_VIEW: _ClassVar[AccessLevel]
    ACCESS_LEVEL_OPERATE: _ClassVar[AccessLevel]
    ACCESS_LEVEL_ADMIN: _ClassVar[AccessLevel]
NODE_ROLE_UNSPECIFIED: NodeRole
NODE_ROLE_DATA: NodeRole
NODE_ROLE_PLACEMENT: NodeRole
DUTY_UNSPECIFIED: Duty
DUTY_DRAIN: Duty
DUTY_LEAVE: Duty
ACCESS_LEVEL_UNSPECIFIED: AccessLevel
ACCESS_LEVEL_VIEW: AccessLevel
ACCESS_LEVEL_OPERATE: AccessLevel
ACCESS_LEVEL_ADMIN: AccessLevel

class Label(_message.Message):
    __slots__ = ("name", "value")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: str
    def __init__(self, name: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...

class Rule(_message.Message):
    __slots__ = ("prefix", "replicas", "required", "forbidden", "preferred_leaders", "spread")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    REQUIRED_FIELD_NUMBER: _ClassVar[int]
    FORBIDDEN_FIELD_NUMBER: _ClassVar[int]
    PREFERRED_LEADERS_FIELD_NUMBER: _ClassVar[int]
    SPREAD_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    replicas: int
    required: _containers.RepeatedCompositeFieldContainer[Label]
    forbidden: _containers.RepeatedCompositeFieldContainer[Label]
    preferred_leaders: _containers.RepeatedCompositeFieldContainer[Label]
    spread: str
    def __init__(self, prefix: _Optional[bytes] = ..., replicas: _Optional[int] = ..., required: _Optional[_Iterable[_Union[Label, _Mapping]]] = ..., forbidden: _Optional[_Iterable[_Union[Label, _Mapping]]] = ..., preferred_leaders: _Optional[_Iterable[_Union[Label, _Mapping]]] = ..., spread: _Optional[str] = ...) -> None: ...

class Keyspace(_message.Message):
    __slots__ = ("name", "prefix", "hash", "retired")
    class Hash(_message.Message):
        __slots__ = ("buckets", "parts")
        BUCKETS_FIELD_NUMBER: _ClassVar[int]
        PARTS_FIELD_NUMBER: _ClassVar[int]
        buckets: int
        parts: int
        def __init__(self, buckets: _Optional[int] = ..., parts: _Optional[int] = ...) -> None: ...
    NAME_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    RETIRED_FIELD_NUMBER: _ClassVar[int]
    name: str
    prefix: bytes
    hash: Keyspace.Hash
    retired: bool
    def __init__(self, name: _Optional[str] = ..., prefix: _Optional[bytes] = ..., hash: _Optional[_Union[Keyspace.Hash, _Mapping]] = ..., retired: bool = ...) -> None: ...

class ListKeyspacesRequest(_message.Message):
    __slots__ = ("cluster_id",)
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    def __init__(self, cluster_id: _Optional[bytes] = ...) -> None: ...

class ListKeyspacesResponse(_message.Message):
    __slots__ = ("keyspaces",)
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    keyspaces: _containers.RepeatedCompositeFieldContainer[Keyspace]
    def __init__(self, keyspaces: _Optional[_Iterable[_Union[Keyspace, _Mapping]]] = ...) -> None: ...

class ListKeyspaceUsageRequest(_message.Message):
    __slots__ = ("cluster_id",)
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    def __init__(self, cluster_id: _Optional[bytes] = ...) -> None: ...

class ListKeyspaceUsageResponse(_message.Message):
    __slots__ = ("keyspaces",)
    KEYSPACES_FIELD_NUMBER: _ClassVar[int]
    keyspaces: _containers.RepeatedCompositeFieldContainer[KeyspaceUsage]
    def __init__(self, keyspaces: _Optional[_Iterable[_Union[KeyspaceUsage, _Mapping]]] = ...) -> None: ...

class KeyspaceUsage(_message.Message):
    __slots__ = ("name", "bytes", "limit_bytes")
    NAME_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    LIMIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    name: str
    bytes: int
    limit_bytes: int
    def __init__(self, name: _Optional[str] = ..., bytes: _Optional[int] = ..., limit_bytes: _Optional[int] = ...) -> None: ...

class DeleteKeyspace(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class NodeReport(_message.Message):
    __slots__ = ("node", "labels", "role", "capacity_bytes", "used_bytes", "sync_us", "round_trip_us", "clock_ms", "feature_level", "access_number", "processor_percent")
    NODE_FIELD_NUMBER: _ClassVar[int]
    LABELS_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    CAPACITY_BYTES_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    SYNC_US_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIP_US_FIELD_NUMBER: _ClassVar[int]
    CLOCK_MS_FIELD_NUMBER: _ClassVar[int]
    FEATURE_LEVEL_FIELD_NUMBER: _ClassVar[int]
    ACCESS_NUMBER_FIELD_NUMBER: _ClassVar[int]
    PROCESSOR_PERCENT_FIELD_NUMBER: _ClassVar[int]
    node: int
    labels: _containers.RepeatedCompositeFieldContainer[Label]
    role: NodeRole
    capacity_bytes: int
    used_bytes: int
    sync_us: int
    round_trip_us: int
    clock_ms: int
    feature_level: int
    access_number: int
    processor_percent: int
    def __init__(self, node: _Optional[int] = ..., labels: _Optional[_Iterable[_Union[Label, _Mapping]]] = ..., role: _Optional[_Union[NodeRole, str]] = ..., capacity_bytes: _Optional[int] = ..., used_bytes: _Optional[int] = ..., sync_us: _Optional[int] = ..., round_trip_us: _Optional[int] = ..., clock_ms: _Optional[int] = ..., feature_level: _Optional[int] = ..., access_number: _Optional[int] = ..., processor_percent: _Optional[int] = ...) -> None: ...

class ReplicaLag(_message.Message):
    __slots__ = ("replica", "entries")
    REPLICA_FIELD_NUMBER: _ClassVar[int]
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    replica: int
    entries: int
    def __init__(self, replica: _Optional[int] = ..., entries: _Optional[int] = ...) -> None: ...

class ShardReport(_message.Message):
    __slots__ = ("shard", "conf_epoch", "bounds_epoch", "leader", "term", "led_for_ms", "learners", "lags", "keys", "bytes", "load_operations", "load_bytes", "sample")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    CONF_EPOCH_FIELD_NUMBER: _ClassVar[int]
    BOUNDS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    LED_FOR_MS_FIELD_NUMBER: _ClassVar[int]
    LEARNERS_FIELD_NUMBER: _ClassVar[int]
    LAGS_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    LOAD_OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    LOAD_BYTES_FIELD_NUMBER: _ClassVar[int]
    SAMPLE_FIELD_NUMBER: _ClassVar[int]
    shard: int
    conf_epoch: int
    bounds_epoch: int
    leader: int
    term: int
    led_for_ms: int
    learners: _containers.RepeatedScalarFieldContainer[int]
    lags: _containers.RepeatedCompositeFieldContainer[ReplicaLag]
    keys: int
    bytes: int
    load_operations: int
    load_bytes: int
    sample: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, shard: _Optional[int] = ..., conf_epoch: _Optional[int] = ..., bounds_epoch: _Optional[int] = ..., leader: _Optional[int] = ..., term: _Optional[int] = ..., led_for_ms: _Optional[int] = ..., learners: _Optional[_Iterable[int]] = ..., lags: _Optional[_Iterable[_Union[ReplicaLag, _Mapping]]] = ..., keys: _Optional[int] = ..., bytes: _Optional[int] = ..., load_operations: _Optional[int] = ..., load_bytes: _Optional[int] = ..., sample: _Optional[_Iterable[bytes]] = ...) -> None: ...

class OverviewRequest(_message.Message):
    __slots__ = ("cluster_id", "shards", "starting_node")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    STARTING_NODE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    shards: bool
    starting_node: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., shards: bool = ..., starting_node: _Optional[int] = ...) -> None: ...

class NodeOverview(_message.Message):
    __slots__ = ("member", "report", "duty", "health", "silent_for_ms", "replicas", "leaders")
    MEMBER_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    DUTY_FIELD_NUMBER: _ClassVar[int]
    HEALTH_FIELD_NUMBER: _ClassVar[int]
    SILENT_FOR_MS_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    LEADERS_FIELD_NUMBER: _ClassVar[int]
    member: _cluster_pb2.Member
    report: NodeReport
    duty: Duty
    health: str
    silent_for_ms: int
    replicas: int
    leaders: int
    def __init__(self, member: _Optional[_Union[_cluster_pb2.Member, _Mapping]] = ..., report: _Optional[_Union[NodeReport, _Mapping]] = ..., duty: _Optional[_Union[Duty, str]] = ..., health: _Optional[str] = ..., silent_for_ms: _Optional[int] = ..., replicas: _Optional[int] = ..., leaders: _Optional[int] = ...) -> None: ...

class ShardOverview(_message.Message):
    __slots__ = ("shard", "report", "busy_for_ms", "quiet_for_ms")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    REPORT_FIELD_NUMBER: _ClassVar[int]
    BUSY_FOR_MS_FIELD_NUMBER: _ClassVar[int]
    QUIET_FOR_MS_FIELD_NUMBER: _ClassVar[int]
    shard: _cluster_pb2.ShardDescriptor
    report: ShardReport
    busy_for_ms: int
    quiet_for_ms: int
    def __init__(self, shard: _Optional[_Union[_cluster_pb2.ShardDescriptor, _Mapping]] = ..., report: _Optional[_Union[ShardReport, _Mapping]] = ..., busy_for_ms: _Optional[int] = ..., quiet_for_ms: _Optional[int] = ...) -> None: ...

class OperatorOverview(_message.Message):
    __slots__ = ("shard", "number", "aim", "action", "reason", "step", "expires", "progress", "bytes", "from_node", "to_node", "right_shard")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    AIM_FIELD_NUMBER: _ClassVar[int]
    ACTION_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    STEP_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    FROM_NODE_FIELD_NUMBER: _ClassVar[int]
    TO_NODE_FIELD_NUMBER: _ClassVar[int]
    RIGHT_SHARD_FIELD_NUMBER: _ClassVar[int]
    shard: int
    number: int
    aim: str
    action: str
    reason: str
    step: str
    expires: int
    progress: str
    bytes: int
    from_node: int
    to_node: int
    right_shard: int
    def __init__(self, shard: _Optional[int] = ..., number: _Optional[int] = ..., aim: _Optional[str] = ..., action: _Optional[str] = ..., reason: _Optional[str] = ..., step: _Optional[str] = ..., expires: _Optional[int] = ..., progress: _Optional[str] = ..., bytes: _Optional[int] = ..., from_node: _Optional[int] = ..., to_node: _Optional[int] = ..., right_shard: _Optional[int] = ...) -> None: ...

class Event(_message.Message):
    __slots__ = ("at", "text")
    AT_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    at: int
    text: str
    def __init__(self, at: _Optional[int] = ..., text: _Optional[str] = ...) -> None: ...

class Setting(_message.Message):
    __slots__ = ("name", "value", "is_set")
    NAME_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    IS_SET_FIELD_NUMBER: _ClassVar[int]
    name: str
    value: str
    is_set: bool
    def __init__(self, name: _Optional[str] = ..., value: _Optional[str] = ..., is_set: bool = ...) -> None: ...

class OverviewResponse(_message.Message):
    __slots__ = ("driver", "at", "paused", "nodes", "shards", "operators", "rules", "settings", "events")
    DRIVER_FIELD_NUMBER: _ClassVar[int]
    AT_FIELD_NUMBER: _ClassVar[int]
    PAUSED_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    OPERATORS_FIELD_NUMBER: _ClassVar[int]
    RULES_FIELD_NUMBER: _ClassVar[int]
    SETTINGS_FIELD_NUMBER: _ClassVar[int]
    EVENTS_FIELD_NUMBER: _ClassVar[int]
    driver: int
    at: int
    paused: bool
    nodes: _containers.RepeatedCompositeFieldContainer[NodeOverview]
    shards: _containers.RepeatedCompositeFieldContainer[ShardOverview]
    operators: _containers.RepeatedCompositeFieldContainer[OperatorOverview]
    rules: _containers.RepeatedCompositeFieldContainer[Rule]
    settings: _containers.RepeatedCompositeFieldContainer[Setting]
    events: _containers.RepeatedCompositeFieldContainer[Event]
    def __init__(self, driver: _Optional[int] = ..., at: _Optional[int] = ..., paused: bool = ..., nodes: _Optional[_Iterable[_Union[NodeOverview, _Mapping]]] = ..., shards: _Optional[_Iterable[_Union[ShardOverview, _Mapping]]] = ..., operators: _Optional[_Iterable[_Union[OperatorOverview, _Mapping]]] = ..., rules: _Optional[_Iterable[_Union[Rule, _Mapping]]] = ..., settings: _Optional[_Iterable[_Union[Setting, _Mapping]]] = ..., events: _Optional[_Iterable[_Union[Event, _Mapping]]] = ...) -> None: ...

class ExplainRequest(_message.Message):
    __slots__ = ("cluster_id", "shard")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    shard: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., shard: _Optional[int] = ...) -> None: ...

class Finding(_message.Message):
    __slots__ = ("aim", "text", "state", "obstacle", "reason")
    AIM_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    REASON_FIELD_NUMBER: _ClassVar[int]
    aim: str
    text: str
    state: str
    obstacle: str
    reason: str
    def __init__(self, aim: _Optional[str] = ..., text: _Optional[str] = ..., state: _Optional[str] = ..., obstacle: _Optional[str] = ..., reason: _Optional[str] = ...) -> None: ...

class ExplainResponse(_message.Message):
    __slots__ = ("shard", "rule", "findings")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    RULE_FIELD_NUMBER: _ClassVar[int]
    FINDINGS_FIELD_NUMBER: _ClassVar[int]
    shard: ShardOverview
    rule: Rule
    findings: _containers.RepeatedCompositeFieldContainer[Finding]
    def __init__(self, shard: _Optional[_Union[ShardOverview, _Mapping]] = ..., rule: _Optional[_Union[Rule, _Mapping]] = ..., findings: _Optional[_Iterable[_Union[Finding, _Mapping]]] = ...) -> None: ...

class SetDuty(_message.Message):
    __slots__ = ("node", "duty")
    NODE_FIELD_NUMBER: _ClassVar[int]
    DUTY_FIELD_NUMBER: _ClassVar[int]
    node: int
    duty: Duty
    def __init__(self, node: _Optional[int] = ..., duty: _Optional[_Union[Duty, str]] = ...) -> None: ...

class DeleteRule(_message.Message):
    __slots__ = ("prefix",)
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    def __init__(self, prefix: _Optional[bytes] = ...) -> None: ...

class CancelOperator(_message.Message):
    __slots__ = ("shard", "number")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    shard: int
    number: int
    def __init__(self, shard: _Optional[int] = ..., number: _Optional[int] = ...) -> None: ...

class MoveReplica(_message.Message):
    __slots__ = ("shard", "to")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    FROM_FIELD_NUMBER: _ClassVar[int]
    TO_FIELD_NUMBER: _ClassVar[int]
    shard: int
    to: int
    def __init__(self, shard: _Optional[int] = ..., to: _Optional[int] = ..., **kwargs) -> None: ...

class MergeShard(_message.Message):
    __slots__ = ("shard",)
    SHARD_FIELD_NUMBER: _ClassVar[int]
    shard: int
    def __init__(self, shard: _Optional[int] = ...) -> None: ...

class ArrangeRequest(_message.Message):
    __slots__ = ("cluster_id", "set_duty", "set_rule", "delete_rule", "set_setting", "set_paused", "cancel_operator", "move_replica", "merge_shard", "create_keyspace", "delete_keyspace", "remove_node", "put_user", "delete_user", "put_role", "delete_role", "accept_certified")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    SET_DUTY_FIELD_NUMBER: _ClassVar[int]
    SET_RULE_FIELD_NUMBER: _ClassVar[int]
    DELETE_RULE_FIELD_NUMBER: _ClassVar[int]
    SET_SETTING_FIELD_NUMBER: _ClassVar[int]
    SET_PAUSED_FIELD_NUMBER: _ClassVar[int]
    CANCEL_OPERATOR_FIELD_NUMBER: _ClassVar[int]
    MOVE_REPLICA_FIELD_NUMBER: _ClassVar[int]
    MERGE_SHARD_FIELD_NUMBER: _ClassVar[int]
    CREATE_KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    DELETE_KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    REMOVE_NODE_FIELD_NUMBER: _ClassVar[int]
    PUT_USER_FIELD_NUMBER: _ClassVar[int]
    DELETE_USER_FIELD_NUMBER: _ClassVar[int]
    PUT_ROLE_FIELD_NUMBER: _ClassVar[int]
    DELETE_ROLE_FIELD_NUMBER: _ClassVar[int]
    ACCEPT_CERTIFIED_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    set_duty: SetDuty
    set_rule: Rule
    delete_rule: DeleteRule
    set_setting: Setting
    set_paused: bool
    cancel_operator: CancelOperator
    move_replica: MoveReplica
    merge_shard: MergeShard
    create_keyspace: Keyspace
    delete_keyspace: DeleteKeyspace
    remove_node: RemoveNode
    put_user: AccessUser
    delete_user: DeleteUser
    put_role: AccessRole
    delete_role: DeleteRole
    accept_certified: bool
    def __init__(self, cluster_id: _Optional[bytes] = ..., set_duty: _Optional[_Union[SetDuty, _Mapping]] = ..., set_rule: _Optional[_Union[Rule, _Mapping]] = ..., delete_rule: _Optional[_Union[DeleteRule, _Mapping]] = ..., set_setting: _Optional[_Union[Setting, _Mapping]] = ..., set_paused: bool = ..., cancel_operator: _Optional[_Union[CancelOperator, _Mapping]] = ..., move_replica: _Optional[_Union[MoveReplica, _Mapping]] = ..., merge_shard: _Optional[_Union[MergeShard, _Mapping]] = ..., create_keyspace: _Optional[_Union[Keyspace, _Mapping]] = ..., delete_keyspace: _Optional[_Union[DeleteKeyspace, _Mapping]] = ..., remove_node: _Optional[_Union[RemoveNode, _Mapping]] = ..., put_user: _Optional[_Union[AccessUser, _Mapping]] = ..., delete_user: _Optional[_Union[DeleteUser, _Mapping]] = ..., put_role: _Optional[_Union[AccessRole, _Mapping]] = ..., delete_role: _Optional[_Union[DeleteRole, _Mapping]] = ..., accept_certified: bool = ...) -> None: ...

class ChangeClosureRequest(_message.Message):
    __slots__ = ("cluster_id", "expected_changes", "closure")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_CHANGES_FIELD_NUMBER: _ClassVar[int]
    CLOSURE_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    expected_changes: int
    closure: str
    def __init__(self, cluster_id: _Optional[bytes] = ..., expected_changes: _Optional[int] = ..., closure: _Optional[str] = ...) -> None: ...

class ChangeClosureResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class KeyGrant(_message.Message):
    __slots__ = ("range", "read", "write")
    RANGE_FIELD_NUMBER: _ClassVar[int]
    READ_FIELD_NUMBER: _ClassVar[int]
    WRITE_FIELD_NUMBER: _ClassVar[int]
    range: _kv_pb2_1.KeyRange
    read: bool
    write: bool
    def __init__(self, range: _Optional[_Union[_kv_pb2_1.KeyRange, _Mapping]] = ..., read: bool = ..., write: bool = ...) -> None: ...

class AccessRole(_message.Message):
    __slots__ = ("name", "keys", "level")
    NAME_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    LEVEL_FIELD_NUMBER: _ClassVar[int]
    name: str
    keys: _containers.RepeatedCompositeFieldContainer[KeyGrant]
    level: AccessLevel
    def __init__(self, name: _Optional[str] = ..., keys: _Optional[_Iterable[_Union[KeyGrant, _Mapping]]] = ..., level: _Optional[_Union[AccessLevel, str]] = ...) -> None: ...

class AccessToken(_message.Message):
    __slots__ = ("sha256", "expires_ms")
    SHA256_FIELD_NUMBER: _ClassVar[int]
    EXPIRES_MS_FIELD_NUMBER: _ClassVar[int]
    sha256: bytes
    expires_ms: int
    def __init__(self, sha256: _Optional[bytes] = ..., expires_ms: _Optional[int] = ...) -> None: ...

class AccessPassword(_message.Message):
    __slots__ = ("salt", "argon2id", "is_of_token")
    SALT_FIELD_NUMBER: _ClassVar[int]
    ARGON2ID_FIELD_NUMBER: _ClassVar[int]
    IS_OF_TOKEN_FIELD_NUMBER: _ClassVar[int]
    salt: bytes
    argon2id: bytes
    is_of_token: bool
    def __init__(self, salt: _Optional[bytes] = ..., argon2id: _Optional[bytes] = ..., is_of_token: bool = ...) -> None: ...

class AccessUser(_message.Message):
    __slots__ = ("name", "roles", "tokens", "certificates", "change", "password")
    NAME_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    TOKENS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    PASSWORD_FIELD_NUMBER: _ClassVar[int]
    name: str
    roles: _containers.RepeatedScalarFieldContainer[str]
    tokens: _containers.RepeatedCompositeFieldContainer[AccessToken]
    certificates: _containers.RepeatedScalarFieldContainer[str]
    change: int
    password: AccessPassword
    def __init__(self, name: _Optional[str] = ..., roles: _Optional[_Iterable[str]] = ..., tokens: _Optional[_Iterable[_Union[AccessToken, _Mapping]]] = ..., certificates: _Optional[_Iterable[str]] = ..., change: _Optional[int] = ..., password: _Optional[_Union[AccessPassword, _Mapping]] = ...) -> None: ...

class AccessTable(_message.Message):
    __slots__ = ("users", "roles", "refuse_certified", "refused_certificates", "keep_certified")
    USERS_FIELD_NUMBER: _ClassVar[int]
    ROLES_FIELD_NUMBER: _ClassVar[int]
    REFUSE_CERTIFIED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_CERTIFICATES_FIELD_NUMBER: _ClassVar[int]
    KEEP_CERTIFIED_FIELD_NUMBER: _ClassVar[int]
    users: _containers.RepeatedCompositeFieldContainer[AccessUser]
    roles: _containers.RepeatedCompositeFieldContainer[AccessRole]
    refuse_certified: bool
    refused_certificates: _containers.RepeatedScalarFieldContainer[str]
    keep_certified: bool
    def __init__(self, users: _Optional[_Iterable[_Union[AccessUser, _Mapping]]] = ..., roles: _Optional[_Iterable[_Union[AccessRole, _Mapping]]] = ..., refuse_certified: bool = ..., refused_certificates: _Optional[_Iterable[str]] = ..., keep_certified: bool = ...) -> None: ...

class DeleteUser(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class DeleteRole(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: str
    def __init__(self, name: _Optional[str] = ...) -> None: ...

class ListAccessRequest(_message.Message):
    __slots__ = ("cluster_id",)
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    def __init__(self, cluster_id: _Optional[bytes] = ...) -> None: ...

class ListAccessResponse(_message.Message):
    __slots__ = ("number", "table", "pending_nodes")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    TABLE_FIELD_NUMBER: _ClassVar[int]
    PENDING_NODES_FIELD_NUMBER: _ClassVar[int]
    number: int
    table: AccessTable
    pending_nodes: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, number: _Optional[int] = ..., table: _Optional[_Union[AccessTable, _Mapping]] = ..., pending_nodes: _Optional[_Iterable[int]] = ...) -> None: ...

class MarkTimelineRequest(_message.Message):
    __slots__ = ("cluster_id", "dry_run")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    DRY_RUN_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    dry_run: bool
    def __init__(self, cluster_id: _Optional[bytes] = ..., dry_run: bool = ...) -> None: ...

class MarkTimelineResponse(_message.Message):
    __slots__ = ("timeline",)
    TIMELINE_FIELD_NUMBER: _ClassVar[int]
    timeline: str
    def __init__(self, timeline: _Optional[str] = ...) -> None: ...

class CopyAccessRequest(_message.Message):
    __slots__ = ("cluster_id",)
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    def __init__(self, cluster_id: _Optional[bytes] = ...) -> None: ...

class CopyAccessResponse(_message.Message):
    __slots__ = ("table", "caller", "is_admin")
    TABLE_FIELD_NUMBER: _ClassVar[int]
    CALLER_FIELD_NUMBER: _ClassVar[int]
    IS_ADMIN_FIELD_NUMBER: _ClassVar[int]
    table: AccessTable
    caller: str
    is_admin: bool
    def __init__(self, table: _Optional[_Union[AccessTable, _Mapping]] = ..., caller: _Optional[str] = ..., is_admin: bool = ...) -> None: ...

class RemoveNode(_message.Message):
    __slots__ = ("node",)
    NODE_FIELD_NUMBER: _ClassVar[int]
    node: int
    def __init__(self, node: _Optional[int] = ...) -> None: ...

class ArrangeResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class InspectRequest(_message.Message):
    __slots__ = ("cluster_id", "node", "shard")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    SHARD_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    node: int
    shard: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., node: _Optional[int] = ..., shard: _Optional[int] = ...) -> None: ...

class DiskParts(_message.Message):
    __slots__ = ("engine_bytes", "versions_bytes", "log_bytes", "reserve_bytes", "other_bytes")
    ENGINE_BYTES_FIELD_NUMBER: _ClassVar[int]
    VERSIONS_BYTES_FIELD_NUMBER: _ClassVar[int]
    LOG_BYTES_FIELD_NUMBER: _ClassVar[int]
    RESERVE_BYTES_FIELD_NUMBER: _ClassVar[int]
    OTHER_BYTES_FIELD_NUMBER: _ClassVar[int]
    engine_bytes: int
    versions_bytes: int
    log_bytes: int
    reserve_bytes: int
    other_bytes: int
    def __init__(self, engine_bytes: _Optional[int] = ..., versions_bytes: _Optional[int] = ..., log_bytes: _Optional[int] = ..., reserve_bytes: _Optional[int] = ..., other_bytes: _Optional[int] = ...) -> None: ...

class SampledKey(_message.Message):
    __slots__ = ("keyspace", "key")
    KEYSPACE_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    keyspace: str
    key: bytes
    def __init__(self, keyspace: _Optional[str] = ..., key: _Optional[bytes] = ...) -> None: ...

class KeySample(_message.Message):
    __slots__ = ("shard", "operations", "bytes", "size", "keys")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    BYTES_FIELD_NUMBER: _ClassVar[int]
    SIZE_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    operations: int
    bytes: int
    size: int
    keys: _containers.RepeatedCompositeFieldContainer[SampledKey]
    def __init__(self, shard: _Optional[int] = ..., operations: _Optional[int] = ..., bytes: _Optional[int] = ..., size: _Optional[int] = ..., keys: _Optional[_Iterable[_Union[SampledKey, _Mapping]]] = ...) -> None: ...

class SlowedCaller(_message.Message):
    __slots__ = ("name", "limited", "refused", "large_writes", "large_cost")
    NAME_FIELD_NUMBER: _ClassVar[int]
    LIMITED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    LARGE_WRITES_FIELD_NUMBER: _ClassVar[int]
    LARGE_COST_FIELD_NUMBER: _ClassVar[int]
    name: str
    limited: int
    refused: int
    large_writes: int
    large_cost: int
    def __init__(self, name: _Optional[str] = ..., limited: _Optional[int] = ..., refused: _Optional[int] = ..., large_writes: _Optional[int] = ..., large_cost: _Optional[int] = ...) -> None: ...

class MemoryBudget(_message.Message):
    __slots__ = ("name", "limit_bytes", "used_bytes", "waited", "refused")
    NAME_FIELD_NUMBER: _ClassVar[int]
    LIMIT_BYTES_FIELD_NUMBER: _ClassVar[int]
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    WAITED_FIELD_NUMBER: _ClassVar[int]
    REFUSED_FIELD_NUMBER: _ClassVar[int]
    name: str
    limit_bytes: int
    used_bytes: int
    waited: int
    refused: int
    def __init__(self, name: _Optional[str] = ..., limit_bytes: _Optional[int] = ..., used_bytes: _Optional[int] = ..., waited: _Optional[int] = ..., refused: _Optional[int] = ...) -> None: ...

class ExpiringToken(_message.Message):
    __slots__ = ("user", "left_s")
    USER_FIELD_NUMBER: _ClassVar[int]
    LEFT_S_FIELD_NUMBER: _ClassVar[int]
    user: str
    left_s: int
    def __init__(self, user: _Optional[str] = ..., left_s: _Optional[int] = ...) -> None: ...

class InspectResponse(_message.Message):
    __slots__ = ("report", "disk", "refuses_puts", "history_held_ms", "read_time_us", "clock_ahead_ms", "certificate_left_s", "backup_age_ms", "standby_behind_ms", "groups_lacking_replicas", "conditional_writes", "failed_conditions", "disk_reads", "processor_periods", "throttled_periods", "shards", "failed_condition_keys", "slowed_callers", "sync_under_way_ms", "space_returns_in_ms", "expiring_tokens", "short_passwords", "times_deposed", "budgets", "closed_readers", "copies", "writes", "expiry_overdue_shard", "expiry_overdue_ms", "merge_needs_bytes", "closure", "shards_with_lost_entries", "rebuilt_shards", "shards_with_paused_copy", "certified", "small_requests", "slow_small_requests")
    REPORT_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    REFUSES_PUTS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_HELD_MS_FIELD_NUMBER: _ClassVar[int]
    READ_TIME_US_FIELD_NUMBER: _ClassVar[int]
    CLOCK_AHEAD_MS_FIELD_NUMBER: _ClassVar[int]
    CERTIFICATE_LEFT_S_FIELD_NUMBER: _ClassVar[int]
    BACKUP_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    STANDBY_BEHIND_MS_FIELD_NUMBER: _ClassVar[int]
    GROUPS_LACKING_REPLICAS_FIELD_NUMBER: _ClassVar[int]
    CONDITIONAL_WRITES_FIELD_NUMBER: _ClassVar[int]
    FAILED_CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    DISK_READS_FIELD_NUMBER: _ClassVar[int]
    PROCESSOR_PERIODS_FIELD_NUMBER: _ClassVar[int]
    THROTTLED_PERIODS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    FAILED_CONDITION_KEYS_FIELD_NUMBER: _ClassVar[int]
    SLOWED_CALLERS_FIELD_NUMBER: _ClassVar[int]
    SYNC_UNDER_WAY_MS_FIELD_NUMBER: _ClassVar[int]
    SPACE_RETURNS_IN_MS_FIELD_NUMBER: _ClassVar[int]
    EXPIRING_TOKENS_FIELD_NUMBER: _ClassVar[int]
    SHORT_PASSWORDS_FIELD_NUMBER: _ClassVar[int]
    TIMES_DEPOSED_FIELD_NUMBER: _ClassVar[int]
    BUDGETS_FIELD_NUMBER: _ClassVar[int]
    CLOSED_READERS_FIELD_NUMBER: _ClassVar[int]
    COPIES_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    EXPIRY_OVERDUE_SHARD_FIELD_NUMBER: _ClassVar[int]
    EXPIRY_OVERDUE_MS_FIELD_NUMBER: _ClassVar[int]
    MERGE_NEEDS_BYTES_FIELD_NUMBER: _ClassVar[int]
    CLOSURE_FIELD_NUMBER: _ClassVar[int]
    SHARDS_WITH_LOST_ENTRIES_FIELD_NUMBER: _ClassVar[int]
    REBUILT_SHARDS_FIELD_NUMBER: _ClassVar[int]
    SHARDS_WITH_PAUSED_COPY_FIELD_NUMBER: _ClassVar[int]
    CERTIFIED_FIELD_NUMBER: _ClassVar[int]
    SMALL_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    SLOW_SMALL_REQUESTS_FIELD_NUMBER: _ClassVar[int]
    report: NodeReport
    disk: DiskParts
    refuses_puts: bool
    history_held_ms: int
    read_time_us: int
    clock_ahead_ms: int
    certificate_left_s: int
    backup_age_ms: int
    standby_behind_ms: int
    groups_lacking_replicas: int
    conditional_writes: int
    failed_conditions: int
    disk_reads: int
    processor_periods: int
    throttled_periods: int
    shards: _containers.RepeatedCompositeFieldContainer[KeySample]
    failed_condition_keys: KeySample
    slowed_callers: _containers.RepeatedCompositeFieldContainer[SlowedCaller]
    sync_under_way_ms: int
    space_returns_in_ms: int
    expiring_tokens: _containers.RepeatedCompositeFieldContainer[ExpiringToken]
    short_passwords: _containers.RepeatedScalarFieldContainer[str]
    times_deposed: int
    budgets: _containers.RepeatedCompositeFieldContainer[MemoryBudget]
    closed_readers: int
    copies: _containers.RepeatedCompositeFieldContainer[CopyProgress]
    writes: _containers.RepeatedCompositeFieldContainer[WrittenShards]
    expiry_overdue_shard: int
    expiry_overdue_ms: int
    merge_needs_bytes: int
    closure: str
    shards_with_lost_entries: _containers.RepeatedScalarFieldContainer[int]
    rebuilt_shards: _containers.RepeatedScalarFieldContainer[int]
    shards_with_paused_copy: _containers.RepeatedScalarFieldContainer[int]
    certified: _containers.RepeatedCompositeFieldContainer[CertificateNames]
    small_requests: int
    slow_small_requests: int
    def __init__(self, report: _Optional[_Union[NodeReport, _Mapping]] = ..., disk: _Optional[_Union[DiskParts, _Mapping]] = ..., refuses_puts: bool = ..., history_held_ms: _Optional[int] = ..., read_time_us: _Optional[int] = ..., clock_ahead_ms: _Optional[int] = ..., certificate_left_s: _Optional[int] = ..., backup_age_ms: _Optional[int] = ..., standby_behind_ms: _Optional[int] = ..., groups_lacking_replicas: _Optional[int] = ..., conditional_writes: _Optional[int] = ..., failed_conditions: _Optional[int] = ..., disk_reads: _Optional[int] = ..., processor_periods: _Optional[int] = ..., throttled_periods: _Optional[int] = ..., shards: _Optional[_Iterable[_Union[KeySample, _Mapping]]] = ..., failed_condition_keys: _Optional[_Union[KeySample, _Mapping]] = ..., slowed_callers: _Optional[_Iterable[_Union[SlowedCaller, _Mapping]]] = ..., sync_under_way_ms: _Optional[int] = ..., space_returns_in_ms: _Optional[int] = ..., expiring_tokens: _Optional[_Iterable[_Union[ExpiringToken, _Mapping]]] = ..., short_passwords: _Optional[_Iterable[str]] = ..., times_deposed: _Optional[int] = ..., budgets: _Optional[_Iterable[_Union[MemoryBudget, _Mapping]]] = ..., closed_readers: _Optional[int] = ..., copies: _Optional[_Iterable[_Union[CopyProgress, _Mapping]]] = ..., writes: _Optional[_Iterable[_Union[WrittenShards, _Mapping]]] = ..., expiry_overdue_shard: _Optional[int] = ..., expiry_overdue_ms: _Optional[int] = ..., merge_needs_bytes: _Optional[int] = ..., closure: _Optional[str] = ..., shards_with_lost_entries: _Optional[_Iterable[int]] = ..., rebuilt_shards: _Optional[_Iterable[int]] = ..., shards_with_paused_copy: _Optional[_Iterable[int]] = ..., certified: _Optional[_Iterable[_Union[CertificateNames, _Mapping]]] = ..., small_requests: _Optional[int] = ..., slow_small_requests: _Optional[int] = ...) -> None: ...

class CertificateNames(_message.Message):
    __slots__ = ("names",)
    NAMES_FIELD_NUMBER: _ClassVar[int]
    names: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, names: _Optional[_Iterable[str]] = ...) -> None: ...

class WrittenShards(_message.Message):
    __slots__ = ("shards", "per_second", "example", "borders")
    SHARDS_FIELD_NUMBER: _ClassVar[int]
    PER_SECOND_FIELD_NUMBER: _ClassVar[int]
    EXAMPLE_FIELD_NUMBER: _ClassVar[int]
    BORDERS_FIELD_NUMBER: _ClassVar[int]
    shards: _containers.RepeatedScalarFieldContainer[int]
    per_second: int
    example: _containers.RepeatedCompositeFieldContainer[SampledKey]
    borders: _containers.RepeatedScalarFieldContainer[bytes]
    def __init__(self, shards: _Optional[_Iterable[int]] = ..., per_second: _Optional[int] = ..., example: _Optional[_Iterable[_Union[SampledKey, _Mapping]]] = ..., borders: _Optional[_Iterable[bytes]] = ...) -> None: ...

class CopyProgress(_message.Message):
    __slots__ = ("shard", "node", "sent_bytes", "total_bytes", "time_left_ms")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    SENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    TIME_LEFT_MS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    node: int
    sent_bytes: int
    total_bytes: int
    time_left_ms: int
    def __init__(self, shard: _Optional[int] = ..., node: _Optional[int] = ..., sent_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ..., time_left_ms: _Optional[int] = ...) -> None: ...

class DefragRequest(_message.Message):
    __slots__ = ("cluster_id", "node", "force", "ticket")
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    FORCE_FIELD_NUMBER: _ClassVar[int]
    TICKET_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    node: int
    force: bool
    ticket: int
    def __init__(self, cluster_id: _Optional[bytes] = ..., node: _Optional[int] = ..., force: bool = ..., ticket: _Optional[int] = ...) -> None: ...

class DefragResponse(_message.Message):
    __slots__ = ("ticket", "obstacle", "engine_bytes", "returned_bytes")
    TICKET_FIELD_NUMBER: _ClassVar[int]
    OBSTACLE_FIELD_NUMBER: _ClassVar[int]
    ENGINE_BYTES_FIELD_NUMBER: _ClassVar[int]
    RETURNED_BYTES_FIELD_NUMBER: _ClassVar[int]
    ticket: int
    obstacle: str
    engine_bytes: int
    returned_bytes: int
    def __init__(self, ticket: _Optional[int] = ..., obstacle: _Optional[str] = ..., engine_bytes: _Optional[int] = ..., returned_bytes: _Optional[int] = ...) -> None: ...
