"""The settings of a client, from the arguments of `connect` and from environment variables."""

import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import cast, get_args
from uuid import UUID

from quorate._rules import arguments
from quorate.types import Direct, Time

_ADDRESS = re.compile(r"(?:https?://)?((?:[A-Za-z0-9._-]+|\[[0-9A-Fa-f:.]+\]):([0-9]{1,5}))/?")


@dataclass(frozen=True)
class Settings:
    endpoints: list[str]
    timeout: float
    cluster_id: bytes
    tls_dir: Path | None
    tls_name: str
    token: str | None = field(repr=False)
    token_file: Path | None
    has_streams: bool
    direct: Direct


def settings_of(
    variables: Mapping[str, str],
    endpoints: str | Sequence[str] | None,
    timeout: Time | None,
    cluster: UUID | str | None,
    tls_dir: str | os.PathLike[str] | None,
    token: str | None,
    stream: bool = True,
    tls_name: str | None = None,
    token_file: str | os.PathLike[str] | None = None,
    direct: str | None = None,
) -> Settings:
    if endpoints is None:
        endpoints = variables.get("QUORATE_ENDPOINTS", "127.0.0.1:7400")
    if tls_dir is None:
        tls_dir = variables.get("QUORATE_TLS_DIR") or None
    if tls_name is None:
        tls_name = variables.get("QUORATE_TLS_NAME") or None
    if tls_name is not None and tls_dir is None:
        raise arguments.invalid("tls_name", "needs TLS; set tls_dir or QUORATE_TLS_DIR")
    if token_file is not None and token is not None:
        raise arguments.invalid("token_file", "cannot be combined with token")
    if token_file is not None and tls_dir is None:
        raise arguments.invalid("token_file", "needs TLS; set tls_dir or QUORATE_TLS_DIR")
    if token is None and token_file is None:
        token = variables.get("QUORATE_ACCESS_TOKEN") or None
    if token is not None and tls_dir is None:
        raise arguments.invalid("token", "is only sent with TLS; set tls_dir or QUORATE_TLS_DIR")
    if direct is None:
        direct = variables.get("QUORATE_DIRECT") or "auto"
    if direct not in get_args(Direct):
        raise arguments.invalid("direct", f"{direct!r} is not auto, on or off; see also QUORATE_DIRECT")
    return Settings(
        endpoints=_endpoints(endpoints, has_tls=tls_dir is not None),
        timeout=arguments.timeout(timeout),
        cluster_id=b"" if cluster is None else arguments.uuid("cluster", cluster).bytes,
        tls_dir=None if tls_dir is None else Path(tls_dir),
        tls_name="node.quorate" if tls_name is None else _tls_name(tls_name),
        token=None if token is None else _token(token.strip()),
        token_file=None if token_file is None else Path(token_file),
        has_streams=stream,
        direct=cast(Direct, direct),
    )


def _endpoints(given: str | Sequence[str], has_tls: bool) -> list[str]:
    text = given if isinstance(given, str) else ",".join(given)
    addresses = [_address(part, has_tls) for part in text.replace(",", " ").split()]
    if not addresses:
        raise arguments.invalid("endpoints", "at least one HOST:PORT is needed")
    return addresses


def _address(text: str, has_tls: bool) -> str:
    """A bad second address would otherwise fail only after the first node did."""
    match = _ADDRESS.fullmatch(text)
    if match is None or not 1 <= int(match[2]) <= 65_535:
        raise arguments.invalid("endpoints", f"{text!r} is not HOST:PORT, such as n1:7400 or [::1]:7400")
    if text.startswith("https://") and not has_tls:
        raise arguments.invalid("endpoints", f"{text!r} needs TLS; set tls_dir or QUORATE_TLS_DIR")
    return match[1]


def _token(text: str) -> str:
    """Without this check, an empty token would leave the certificate, which may have more rights."""
    if not re.fullmatch(r"qt_[!-~]*", text):
        raise arguments.invalid("token", "must begin with qt_; create one with `quorate user token`")
    return text


def _tls_name(text: str) -> str:
    name = text.rstrip(".").lower()
    if not re.fullmatch(r"([a-z0-9_-]+\.)*(?![0-9]+$)[a-z0-9_-]+", name):
        reason = "must be a DNS name, without a wildcard or a port, and not an IP address"
        raise arguments.invalid("tls_name", reason)
    return name
