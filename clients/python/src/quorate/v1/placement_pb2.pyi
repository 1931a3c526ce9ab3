from quorate.v1 import cluster_pb2 as _cluster_pb2
from quorate.v1 import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class ShardRoute(_message.Message):
    __slots__ = ("shard", "leader")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    shard: _cluster_pb2.ShardDescriptor
    leader: int
    def __init__(self, shard: _Optional[_Union[_cluster_pb2.ShardDescriptor, _Mapping]] = ..., leader: _Optional[int] = ...) -> None: ...

class LocateRequest(_message.Message):
    __slots__ = ("key", "cluster_id")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    cluster_id: bytes
    def __init__(self, key: _Optional[bytes] = ..., cluster_id: _Optional[bytes] = ...) -> None: ...

class LocateResponse(_message.Message):
    __slots__ = ("route",)
    ROUTE_FIELD_NUMBER: _ClassVar[int]
    route: ShardRoute
    def __init__(self, route: _Optional[_Union[ShardRoute, _Mapping]] = ...) -> None: ...

class WatchRoutesRequest(_message.Message):
    __slots__ = ("cluster_id",)
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    cluster_id: bytes
    def __init__(self, cluster_id: _Optional[bytes] = ...) -> None: ...

class WatchRoutesResponse(_message.Message):
    __slots__ = ("routes",)
    ROUTES_FIELD_NUMBER: _ClassVar[int]
    routes: _containers.RepeatedCompositeFieldContainer[ShardRoute]
    def __init__(self, routes: _Optional[_Iterable[_Union[ShardRoute, _Mapping]]] = ...) -> None: ...
