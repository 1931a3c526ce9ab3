"""What both drivers share: the options of channels, credentials, clocks, and the errors of gRPC."""

import logging
import os
import sys
import time
from codecs import BOM_UTF8
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from pathlib import Path
from typing import Any, TypeAlias

import grpc

from quorate._rules import arguments, failures
from quorate._rules.effects import REQUESTS, Environment
from quorate._rules.routes import Routes
from quorate._rules.sender import Sender
from quorate._rules.settings import Settings
from quorate._token import TokenSource
from quorate.errors import Invalid

_LOG = logging.getLogger("quorate")

_OPTIONS: list[tuple[str, int | str]] = [
    # By default, gRPC waits for up to two minutes before it tries a restarted node again.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 800),
    ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    # Despite its name, this is the time limit for establishing a connection.
    ("grpc.min_reconnect_backoff_ms", 5_000),
    # Without pings, a watch on a paused node would be silent forever.
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.http2.max_pings_without_data", 0),
    # gRPC would also send pings while data arrives, to size its window. On a slow link, their responses are
    # too late, because they follow that data. So the window is fixed.
    ("grpc.http2.bdp_probe", 0),
    ("grpc.http2.lookahead_bytes", 2**20),
    # The status of a node grows with its shards, and the details of an error can exceed the default of 8 KiB.
    ("grpc.max_receive_message_length", 64 * 2**20),
    ("grpc.max_metadata_size", 64 * 2**10),
    # Connect directly, as the command line does, and share no connection with other clients.
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
]

_PING_TIMEOUT_MS = 2_000
# A ping waits behind the requests before it. A node gives a request this time to arrive.
_PING_TIMEOUT_LARGE_MS = 30_000

Certificates: TypeAlias = tuple[bytes, ...]
"""The content of `ca.crt`, and maybe of `tls.key` and `tls.crt`."""


class Use(Enum):
    """What a channel carries. Watches would fill the connection of requests, and large ones delay it."""

    SMALL = auto()
    LARGE = auto()
    WATCHES = auto()


class Transport:
    """How a client connects and identifies itself."""

    def __init__(self, settings: Settings) -> None:
        self.token = TokenSource(settings.token, settings.token_file, _monotonic)
        self.has_streams = settings.has_streams
        self._tls_name = settings.tls_name
        # The program may change its working directory later.
        self._tls_dir = None if settings.tls_dir is None else settings.tls_dir.absolute()
        self._certificates = None if self._tls_dir is None else _read_certificates(self._tls_dir)

    def read_certificates(self) -> Certificates | None:
        """The current files. While they are being replaced, the last ones that could be read."""
        if self._tls_dir is not None and self._certificates is not None:
            with suppress(Invalid):
                read = _read_certificates(self._tls_dir)
                # Without its certificate, the client would have other rights.
                if all(read) and len(read) >= len(self._certificates):
                    self._certificates = read
        return self._certificates

    def open_channel(self, api: Any, address: str, use: Use, certificates: Certificates | None) -> Any:
        """A channel of `api`, which is the module `grpc` or `grpc.aio`."""
        # Without the scheme, a host with the name "unix" or "dns" would be read as one.
        target = f"dns:///{address}"
        ping_ms = _PING_TIMEOUT_LARGE_MS if use is Use.LARGE else _PING_TIMEOUT_MS
        options = [*_OPTIONS, ("grpc.keepalive_timeout_ms", ping_ms), ("grpc.http2.ping_timeout_ms", ping_ms)]
        if certificates is None:
            return api.insecure_channel(target, options)
        name = ("grpc.ssl_target_name_override", self._tls_name)
        return api.secure_channel(target, grpc.ssl_channel_credentials(*certificates), [*options, name])

    def start(self, stub: Any, request: Any, timeout: float | None) -> Any:
        """Makes a call."""
        return stub(request, timeout=timeout, metadata=self._metadata())

    def start_stream(self, channel: Any, batches: Iterator[bytes]) -> Any:
        """Begins a call of `REQUESTS`. Its messages stay encoded in both directions."""
        return channel.stream_stream(REQUESTS.path)(batches, metadata=self._metadata())

    def _metadata(self) -> tuple[tuple[str, str], ...]:
        token = self.token.current()
        return () if token is None else (("authorization", f"Bearer {token}"),)


def sender_of(settings: Settings, transport: Transport) -> Sender:
    environment = Environment(_monotonic, lambda: time.time_ns() // 1_000_000, os.urandom, os.getpid)
    return Sender(Routes(settings.endpoints, settings.cluster_id), environment, transport.token.maybe_reread)


def failure_of(address: str, error: Any) -> failures.Failure:
    """Converts a `grpc.RpcError` of either API."""
    trailers = {name: value for name, value in error.trailing_metadata() or ()}
    text = error.details() or error.code().name
    failure = failures.of_status(address, text, trailers.get("grpc-status-details-bin", b""))
    log_failure(address, failure)
    return failure


def log_failure(address: str, failure: failures.Failure) -> None:
    text = failure.message.removeprefix(f"{address}: ")
    _LOG.debug("attempt failed: node=%s reason=%s message=%s", address, failure.reason, text)


def end_of_stream(address: str) -> failures.Failure:
    return failures.no_answer(address, "the stream has ended")


def _monotonic() -> float:
    # A lock also ends while the machine is suspended. On Linux, `time.monotonic` stops then.
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()


def _read_certificates(directory: Path) -> Certificates:
    identity = [directory / "tls.key", directory / "tls.crt"]
    paths = [directory / "ca.crt", *(identity if any(map(os.path.exists, identity)) else [])]
    try:
        # Some editors add a byte order mark, and concatenated files have it in the middle.
        return tuple(path.read_bytes().replace(BOM_UTF8, b"") for path in paths)
    except OSError as error:
        raise arguments.invalid("tls_dir", f"read {error.filename}: {error.strerror}") from error
