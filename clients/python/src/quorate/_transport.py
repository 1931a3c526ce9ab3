"""What both drivers share: the options of channels, credentials, clocks, and the errors of gRPC."""

import logging
import os
import sys
import time
from collections.abc import Iterator
from enum import Enum, auto
from typing import Any

import grpc

from quorate._certificates import Certificates, CertificateSource
from quorate._rules import failures
from quorate._rules.effects import REQUESTS, Call, Environment
from quorate._rules.routes import Routes
from quorate._rules.sender import Sender
from quorate._rules.settings import Settings
from quorate._token import TokenSource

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


class Use(Enum):
    """What a channel carries. Watches would fill the connection of requests, and large ones delay it."""

    SMALL = auto()
    LARGE = auto()
    WATCHES = auto()
    PROBE = auto()
    DIRECT = auto()
    """Small requests to a leader. Closing it affects nothing else."""


def use_of(call: Call) -> Use:
    if call.is_direct:
        return Use.DIRECT
    return Use.LARGE if call.is_large else Use.SMALL


class Transport:
    """How a client connects and identifies itself."""

    def __init__(self, settings: Settings) -> None:
        self.token = TokenSource(settings.token, settings.token_file, _monotonic)
        self.has_streams = settings.has_streams
        self._tls_name = settings.tls_name
        self._certificates = None if settings.tls_dir is None else CertificateSource(settings.tls_dir)

    def read_certificates(self) -> Certificates | None:
        """The current files, or the last ones that were usable."""
        return None if self._certificates is None else self._certificates.current()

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
    environment = Environment(
        _monotonic, lambda: time.time_ns() // 1_000_000, os.urandom, os.getpid, _LOG.warning
    )
    routes = Routes(settings.endpoints, settings.cluster_id)
    return Sender(routes, environment, transport.token.maybe_reread, settings.direct)


def failure_of(address: str, error: Any, use: Use = Use.SMALL) -> failures.Failure:
    """Converts a `grpc.RpcError` of either API. Probes fail as a matter of course, so they are not logged."""
    trailers = {name: value for name, value in error.trailing_metadata() or ()}
    text = error.details() or error.code().name
    failure = failures.of_status(address, text, trailers.get("grpc-status-details-bin", b""))
    if use is not Use.PROBE:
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
