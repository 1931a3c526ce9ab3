"""What both drivers share: the options of channels, credentials, clocks, and the errors of gRPC."""

import logging
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import grpc

from quorate._rules import arguments, failures
from quorate._rules.effects import Environment, Method, Steps
from quorate._rules.keys import Keys
from quorate._rules.routes import Routes
from quorate._rules.sender import Sender
from quorate._rules.settings import Settings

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
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.http2.ping_timeout_ms", 2_000),
    ("grpc.http2.max_pings_without_data", 0),
    # The status of a node grows with its shards, and the details of an error can exceed the default of 8 KiB.
    ("grpc.max_receive_message_length", 64 * 2**20),
    ("grpc.max_metadata_size", 64 * 2**10),
    # Connect directly, as the command line does, and share no connection with other clients.
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
]


class Transport:
    """How a client connects and identifies itself."""

    def __init__(self, settings: Settings) -> None:
        self.metadata = () if settings.token is None else (("authorization", f"Bearer {settings.token}"),)
        self._credentials = None if settings.tls_dir is None else _read_credentials(settings.tls_dir)

    def open_channel(self, api: Any, address: str) -> Any:
        """A channel of `api`, which is the module `grpc` or `grpc.aio`."""
        # Without the scheme, a host with the name "unix" or "dns" would be read as one.
        target = f"dns:///{address}"
        if self._credentials is None:
            return api.insecure_channel(target, _OPTIONS)
        name = ("grpc.ssl_target_name_override", "node.quorate")
        return api.secure_channel(target, self._credentials, [*_OPTIONS, name])

    def start(self, channel: Any, method: Method, request: Any, timeout: float | None) -> Any:
        """Makes a call. Returns what the API of the channel returns for it."""
        create = channel.unary_stream if method.is_stream else channel.unary_unary
        call = create(method.path, type(request).SerializeToString, method.response.FromString)
        return call(request, timeout=timeout, metadata=self.metadata)


def keys_of(settings: Settings, run: Callable[[Steps[Any]], Any]) -> Keys:
    environment = Environment(_monotonic, lambda: time.time_ns() // 1_000_000, os.urandom)
    return Keys(Sender(Routes(settings.endpoints, settings.cluster_id), environment), run, settings.timeout)


def failure_of(address: str, error: Any) -> failures.Failure:
    """Converts a `grpc.RpcError` of either API."""
    trailers = {name: value for name, value in error.trailing_metadata() or ()}
    text = error.details() or error.code().name
    failure = failures.of_status(address, text, trailers.get("grpc-status-details-bin", b""))
    _LOG.debug("attempt failed: node=%s reason=%s message=%s", address, failure.reason, text)
    return failure


def end_of_stream(address: str) -> failures.Failure:
    return failures.no_answer(address, "the stream has ended")


def _monotonic() -> float:
    # A lock also ends while the machine is suspended. On Linux, `time.monotonic` stops then.
    if sys.platform == "linux":
        return time.clock_gettime(time.CLOCK_BOOTTIME)
    return time.monotonic()


def _read_credentials(directory: Path) -> grpc.ChannelCredentials:
    identity = [directory / "tls.key", directory / "tls.crt"]
    paths = [directory / "ca.crt", *(identity if any(map(os.path.exists, identity)) else [])]
    try:
        return grpc.ssl_channel_credentials(*(path.read_bytes() for path in paths))
    except OSError as error:
        raise arguments.invalid("tls_dir", f"read {error.filename}: {error.strerror}") from error
