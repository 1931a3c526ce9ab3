"""Asks the nodes whether scanned ranges have changed, and lets them delay the writes that disturb a run."""

from contextlib import suppress
from enum import Enum, auto

from quorate._rules.effects import CHECK_RANGES, Steps
from quorate._rules.keys import Keys
from quorate._rules.read_set import Part, Span
from quorate.errors import Denied, Invalid, QuorateError
from quorate.v1.kv_pb2 import CheckRangesRequest, ReadRange

# The most ranges of one request.
PARTS_MAX = 1_000


class Grant(Enum):
    """The answer to a request for a delay of ranges."""

    GRANTED = auto()
    DENIED = auto()
    """The user may not write them."""
    UNKNOWN = auto()


def find_changed(keys: Keys, parts: list[Part]) -> Steps[Part | None]:
    """A part that a write may have changed since it was read. Deletions and undecided writes count."""
    for first in range(0, len(parts), PARTS_MAX):
        asked = parts[first : first + PARTS_MAX]
        ranges = [ReadRange(range=part.span.message(), as_of=part.as_of) for part in asked]
        request = CheckRangesRequest(ranges=ranges, keyspace=keys.keyspace)
        response = yield from keys.sender.read(CHECK_RANGES, request, keys.deadline(), lane=keys.lane)
        if response.changed:
            return asked[int(response.index)]
    return None


def is_unsupported(error: Invalid) -> bool:
    """Whether the cluster still has nodes of 0.11.0."""
    return error.field == CHECK_RANGES.new_call


def begin_delay(keys: Keys, spans: list[Span], delay_id: int) -> Steps[Grant]:
    """Makes all writes in the ranges wait. No result depends on that."""
    try:
        yield from _send_delay(keys, spans, CheckRangesRequest(begin_delay=delay_id))
    except Denied:
        return Grant.DENIED
    except QuorateError:
        return Grant.UNKNOWN
    return Grant.GRANTED


def end_delay(keys: Keys, spans: list[Span], delay_id: int) -> Steps[None]:
    with suppress(QuorateError):
        yield from _send_delay(keys, spans, CheckRangesRequest(end_delay=delay_id))


def _send_delay(keys: Keys, spans: list[Span], request: CheckRangesRequest) -> Steps[None]:
    request.keyspace = keys.keyspace
    request.ranges.extend(ReadRange(range=span.message()) for span in spans)
    yield from keys.sender.read(CHECK_RANGES, request, keys.deadline(), lane=keys.lane)
