"""The token of a user, which a file can replace while the client runs."""

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from quorate._rules import arguments
from quorate.errors import Invalid

READ_INTERVAL = 1.0


class TokenSource:
    """Has the last token that could be read. Thread-safe without a mutex, which a fork could leave locked."""

    def __init__(self, token: str | None, path: Path | None, now: Callable[[], float]) -> None:
        # The program may change its working directory later. A second read of a pipe would block.
        self._path = path.absolute() if path is not None and os.path.isfile(path) else None
        self._token = token if path is None else _read(path)
        self._now = now
        self._read_at = now()

    def current(self) -> str | None:
        if self._path is not None and self._now() - self._read_at >= READ_INTERVAL:
            self.maybe_reread()
        return self._token

    def maybe_reread(self) -> bool:
        """Reads the file at once. Returns whether there is one."""
        if self._path is None:
            return False
        self._read_at = self._now()
        # The file may be in the middle of its replacement.
        with suppress(Invalid):
            self._token = _read(self._path)
        return True


def _read(path: Path) -> str:
    try:
        token = path.read_text("utf-8-sig", errors="replace").strip()
    except OSError as error:
        raise arguments.invalid("token_file", f"read {path}: {error.strerror}") from error
    # A shorter token is in a file that is only half written.
    if not re.fullmatch(r"qt_[!-~]{64,}", token):
        reason = f"{path} contains no token; create one with `quorate user token`"
        raise arguments.invalid("token_file", reason)
    return token
