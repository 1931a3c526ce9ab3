"""Checks the files of `tls_dir`. gRPC does not name an unusable file, and aborts on an empty one."""

import logging
import os
import re
import ssl
import sys
import tempfile
from codecs import BOM_UTF8, BOM_UTF16_BE, BOM_UTF16_LE
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TypeAlias

from quorate._rules import arguments
from quorate.errors import Invalid

_LOG = logging.getLogger("quorate")

_CERTIFICATE = re.compile(rb"-----BEGIN [A-Z0-9 ]*CERTIFICATE-----.*?-----END [A-Z0-9 ]+-----", re.DOTALL)
_DER_SEQUENCES = (b"\x30\x81", b"\x30\x82", b"\x30\x77\x02", b"\x30\x2e\x02")

Certificates: TypeAlias = tuple[bytes, ...]
"""The content of `ca.crt`, and maybe of `tls.key` and `tls.crt`."""


class CertificateSource:
    """Has the last files that were usable. Thread-safe without a mutex, which a fork could leave locked."""

    def __init__(self, directory: Path) -> None:
        # The program may change its working directory later.
        self._directory = directory.absolute()
        self._usable = _read(self._directory)
        _check(self._directory, self._usable)
        self._reported = ""

    def current(self) -> Certificates:
        """Reads the files again. They may be in the middle of their replacement."""
        try:
            read = _read(self._directory)
            # Without its certificate, the client would have other rights.
            if len(read) < len(self._usable):
                raise _unusable(self._directory / "tls.crt", "is missing")
            if read != self._usable:
                _check(self._directory, read)
            self._usable, self._reported = read, ""
        except Invalid as error:
            if str(error) != self._reported:
                self._reported = str(error)
                _LOG.warning("certificates are unusable, keeping the earlier ones: message=%s", error)
        return self._usable


def _read(directory: Path) -> Certificates:
    identity = [directory / "tls.key", directory / "tls.crt"]
    paths = [directory / "ca.crt", *(identity if any(map(os.path.exists, identity)) else [])]
    try:
        # Some editors add a byte order mark, and concatenated files have it in the middle.
        return tuple(path.read_bytes().replace(BOM_UTF8, b"") for path in paths)
    except OSError as error:
        raise arguments.invalid("tls_dir", f"read {error.filename}: {error.strerror}") from error


def _check(directory: Path, certificates: Certificates) -> None:
    _first_certificate(directory / "ca.crt", certificates[0])
    if len(certificates) > 1:
        own = _first_certificate(directory / "tls.crt", certificates[2])
        _check_key(directory / "tls.key", certificates[1], own)


def _first_certificate(path: Path, content: bytes) -> bytes:
    """gRPC accepts a file whose later certificates are damaged, so only the first one is checked."""
    match = _CERTIFICATE.search(_pem_text(path, content, "certificate"))
    if match is None:
        raise _unusable(path, "is truncated or damaged: its certificate has no end")
    try:
        with _as_file(match[0]) as copy:
            _context().load_verify_locations(copy)
    except ssl.SSLError as error:
        raise _unusable(path, f"contains a damaged certificate ({error.reason or error})") from None
    return match[0]


def _check_key(path: Path, content: bytes, certificate: bytes) -> None:
    def refuse_password() -> bytes:
        raise _unusable(path, "is encrypted; decrypt it with `openssl pkey`")

    key = _pem_text(path, content, "private key")
    try:
        with _as_file(certificate + b"\n" + key) as copy:
            _context().load_cert_chain(copy, password=refuse_password)
    except ssl.SSLError as error:
        # The second reason is that for a key of another algorithm.
        if error.reason in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED", "KEY_TYPE_MISMATCH"):
            raise _unusable(path, "is not the key of tls.crt; copy both files together") from None
        raise _unusable(path, "is truncated or damaged: its private key cannot be read") from None


def _pem_text(path: Path, content: bytes, kind: str) -> bytes:
    """The part of a file that gRPC reads, which ends at a zero byte."""
    text = content.partition(b"\0")[0]
    if re.search(rb"-----BEGIN [A-Z0-9 ]*" + kind.upper().encode() + b"-----", text):
        return text
    if not content.strip():
        raise _unusable(path, f"is empty; it must contain a {kind} in PEM format")
    if content.startswith((BOM_UTF16_LE, BOM_UTF16_BE)) or b"B\0E\0G\0I\0N" in content:
        raise _unusable(path, "is in UTF-16; save it as UTF-8")
    if content.startswith(_DER_SEQUENCES):
        raise _unusable(path, "is in DER format; convert it to PEM with openssl")
    raise _unusable(path, f"contains no {kind} in PEM format")


def _context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # This context makes no connection. Its policy must not refuse a key that gRPC accepts.
    context.set_ciphers("ALL:@SECLEVEL=0")
    return context


@contextmanager
def _as_file(content: bytes) -> Iterator[str]:
    """`ssl` reads only files, and the original can have changed. On Linux, the copy stays in memory."""
    if sys.platform == "linux" and hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):
        with open(os.memfd_create("quorate"), "wb", buffering=0) as file:
            file.write(content)
            yield f"/proc/self/fd/{file.fileno()}"
        return
    with tempfile.TemporaryDirectory() as directory:
        path = Path(directory, "copy.pem")
        path.write_bytes(content)
        yield str(path)


def _unusable(path: Path, cause: str) -> Invalid:
    return arguments.invalid("tls_dir", f"{path} {cause}")
