"""Reads a range in pages. Each page is a request of its own, so a slow reader keeps no call open."""

from quorate._rules import arguments
from quorate._rules.effects import SCAN, Steps
from quorate._rules.keys import Keys, ReadMode
from quorate._rules.pins import ClusterPin
from quorate.types import Entry
from quorate.v1.kv_pb2 import (
    SCAN_MOMENT_ONE,
    SCAN_MOMENT_ONE_UP_TO_LIMIT,
    SCAN_MOMENT_PER_SHARD,
    KeyRange,
    ScanMoment,
    ScanRequest,
    ScanResponse,
)

PAGE_KEYS = 1_000
PAGE_BYTES = 262_144


class Scan:
    """The unread rest of a range."""

    def __init__(
        self,
        keys: Keys,
        span: KeyRange,
        mode: ReadMode,
        limit: int | None,
        reverse: bool,
        keys_only: bool,
        per_shard: bool,
        resume_key: bytes = b"",
    ) -> None:
        self._keys = keys
        self._mode = mode
        self._per_shard = per_shard
        self._pin = ClusterPin(keys.sender.routes)
        self._left = 2**64 if limit is None else arguments.unsigned("limit", limit)
        # With `one_cut`, a range of many empty shards does not have to fit into the time of one attempt.
        self._rest = ScanRequest(
            range=span, reverse=reverse, keys_only=keys_only, limit_bytes=PAGE_BYTES, one_cut=True
        )
        self._rest.resume_key = resume_key
        self._has_rest = True
        self.is_complete = self._left == 0
        self.is_unordered = False
        """Whether a page has come from a hash keyspace."""
        self.pages: list[ScanResponse] = []
        """The responses to the last call of `next_page`."""

    def next_page(self) -> Steps[list[Entry]]:
        """The next keys. A page can be empty although the scan is not complete."""
        request = ScanRequest(limit=min(self._left, PAGE_KEYS), **self._keys.read_fields(self._mode))
        request.MergeFrom(self._rest)
        request.moment = self._moment()
        pages = yield from self._keys.sender.read(
            SCAN, request, self._keys.deadline(), self._pin, self._keys.lane
        )
        self.pages = pages
        for page in pages:
            self._keys.observe(page.answered, max(page.answered.as_of, page.as_of))
            self._continue_after(page)
        items = (item for page in pages for item in page.items)
        return [Entry(item.key, item.value, item.version, item.ttl_s or None) for item in items]

    def position(self) -> ScanResponse | None:
        """Where another scan can continue, with a new snapshot. `None` at the end of the range."""
        if not self._has_rest:
            return None
        rest = self._rest
        return ScanResponse(resume=rest.range, unordered=self.is_unordered, resume_key=rest.resume_key)

    def _moment(self) -> ScanMoment:
        if self._per_shard:
            return SCAN_MOMENT_PER_SHARD
        return SCAN_MOMENT_ONE_UP_TO_LIMIT if self._left <= PAGE_KEYS else SCAN_MOMENT_ONE

    def _continue_after(self, page: ScanResponse) -> None:
        self._left -= len(page.items)
        self.is_unordered |= page.unordered
        self._has_rest = page.HasField("resume")
        self.is_complete = self._left <= 0 or not self._has_rest
        self._rest.range.CopyFrom(page.resume)
        self._rest.as_of = page.resume_as_of
        self._rest.border = page.resume_border
        self._rest.resume_key = page.resume_key
