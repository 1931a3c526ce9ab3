"""Reads the versions of one key. Each page is a request with its own time limit."""

from quorate._rules import arguments
from quorate._rules.effects import KEY_HISTORY, Steps
from quorate._rules.keys import Keys
from quorate._rules.pins import ClusterPin
from quorate._rules.watches import change_of
from quorate.types import Data, Delete, History, Put
from quorate.v1.kv_pb2 import KeyHistoryRequest


def read_history(keys: Keys, key: Data, limit: int | None) -> Steps[History]:
    request = KeyHistoryRequest(key=arguments.key(key), keyspace=keys.keyspace)
    if limit is not None:
        request.limit = arguments.count("limit", limit)
    versions: list[Put | Delete] = []
    pin = ClusterPin(keys.sender.routes)
    while True:
        page = yield from keys.sender.read(KEY_HISTORY, request, keys.deadline(), pin)
        versions += map(change_of, page.versions)
        if not page.resume_below or (limit is not None and len(versions) >= limit):
            break
        request.below = page.resume_below
        if limit is not None:
            request.limit = limit - len(versions)
    if keys.session is not None and versions:
        keys.session.observe(versions[0].version)
    return History(tuple(versions), page.since)
