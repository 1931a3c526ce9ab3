"""Reads one page of a range, or counts its keys.

A cursor has the form of the HTTP API, without a snapshot, so it never expires. It can come from any user of
the application, and must not reach keys outside of the requested range.
"""

import re
from base64 import urlsafe_b64decode, urlsafe_b64encode

from google.protobuf.message import DecodeError

from quorate._rules import arguments
from quorate._rules.effects import Steps
from quorate._rules.keys import Keys, ReadMode
from quorate._rules.scans import Scan
from quorate.types import Entry, Page
from quorate.v1.kv_pb2 import KeyRange, ScanResponse

# The HTTP API numbers the parts of a range here. A range of the libraries has one part.
_FIRST_PART = b"\0"


def read_page(
    keys: Keys,
    span: KeyRange,
    mode: ReadMode,
    limit: int,
    cursor: str | None,
    reverse: bool,
    keys_only: bool,
    per_shard: bool,
) -> Steps[Page]:
    rest = ScanResponse(resume=span) if cursor is None else _position_in(span, cursor)
    limit = arguments.count("limit", limit)
    scan = Scan(keys, rest.resume, mode, limit, reverse, keys_only, per_shard, rest.resume_key)
    entries: list[Entry] = []
    while not scan.is_complete:
        entries += yield from scan.next_page()
    position = scan.position()
    return Page(entries, None if position is None else _encode(position))


def count_keys(keys: Keys, span: KeyRange, mode: ReadMode, per_shard: bool) -> Steps[int]:
    scan = Scan(keys, span, mode, limit=None, reverse=False, keys_only=True, per_shard=per_shard)
    count = 0
    while not scan.is_complete:
        count += len((yield from scan.next_page()))
    return count


def _position_in(span: KeyRange, cursor: str) -> ScanResponse:
    if not isinstance(cursor, str):
        raise TypeError(f"cursor must be str, not {type(cursor).__name__}")
    position = _decode(cursor)
    if position is None or not position.HasField("resume") or not _is_inside(position.resume, span):
        raise arguments.invalid("cursor", "must be that of an earlier page of the same range")
    return position


def _is_inside(rest: KeyRange, span: KeyRange) -> bool:
    if not rest.end:
        return span.start <= rest.start and not span.end
    return span.start <= rest.start <= rest.end and (not span.end or rest.end <= span.end)


def _encode(position: ScanResponse) -> str:
    return urlsafe_b64encode(_FIRST_PART + position.SerializeToString()).rstrip(b"=").decode()


def _decode(cursor: str) -> ScanResponse | None:
    # The decoder would skip other characters.
    if not re.fullmatch(r"[A-Za-z0-9_-]+", cursor):
        return None
    try:
        decoded = urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4))
        return ScanResponse.FromString(decoded[1:]) if decoded.startswith(_FIRST_PART) else None
    except (ValueError, DecodeError):
        return None
