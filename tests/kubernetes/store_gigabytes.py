"""An API server with 10 GiB of ConfigMaps in one keyspace. It needs 55 GB of disk and 20 GiB of memory, so
it runs only by name: `tests/kubernetes/store gigabytes`."""

import base64
import json
import os
import ssl
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.client import HTTPSConnection
from pathlib import Path

from store_programs import MAPS, NODES, ControlPlane, Programs, etcdctl, shell, until, wait_for_nodes

VALUE_BYTES = 12 * 1024
OBJECTS = 875_000
OBJECTS_PER_WRITE = 50
WRITERS = 4
START_SECONDS = 900
STORED = "/api/v1/namespaces/big/configmaps"


def field(number: int, content: bytes) -> bytes:
    """A field of Protocol Buffers with a length."""
    head, length = bytearray([number << 3 | 2]), len(content)
    while length > 127:
        head.append(length & 127 | 128)
        length >>= 7
    return bytes([*head, length]) + content


def put_of(number: int) -> str:
    """Stores a ConfigMap as the API server does, which would take hours for all."""
    name = f"map-{number:07}".encode()
    metadata = field(1, name) + field(3, b"big")
    body = field(1, metadata) + field(3, field(1, b"value") + field(2, os.urandom(VALUE_BYTES)))
    stored = b"k8s\0" + field(1, field(1, b"v1") + field(2, b"ConfigMap")) + field(2, body)
    key, value = (base64.b64encode(it).decode() for it in (b"/registry/configmaps/big/" + name, stored))
    return f'{{"request_put":{{"key":"{key}","value":"{value}"}}}}'


def store(writer: int) -> None:
    context = ssl.create_default_context(cafile="certs/ca.crt")
    context.load_cert_chain("certs/apiserver/tls.crt", "certs/apiserver/tls.key")
    connection = HTTPSConnection("10.0.0.1", 2379, context=context)

    def write(body: str) -> bool:
        connection.request("POST", "/v3/kv/txn", body)
        return b'"succeeded":true' in connection.getresponse().read()

    for first in range(writer * OBJECTS_PER_WRITE, OBJECTS, WRITERS * OBJECTS_PER_WRITE):
        puts = ",".join(map(put_of, range(first, first + OBJECTS_PER_WRITE)))
        until("objects are stored", lambda: write(f'{{"success":[{puts}]}}'))  # noqa: B023


@contextmanager
def reported(what: str, programs: Programs) -> Iterator[None]:
    """Prints the time, and for each node the most memory so far and its disk space."""
    began = time.monotonic()
    yield
    print(f"{what}: {time.monotonic() - began:.1f} s")
    for name in (f"n{node}" for node in NODES if f"n{node}" in programs.running):
        status = Path(f"/proc/{programs.running[name].pid}/status").read_text()
        memory, disk = int(status.split("VmHWM:")[1].split()[0]) >> 10, shell(f"du -sm data/{name} || true")
        print(f"  {name}: {memory} MiB of memory, {disk.split()[0]} MiB of disk", flush=True)


def serve(plane: ControlPlane, name: str, seconds: float) -> None:
    """Creates objects, and lists a page that the cache of the API server must have up to date."""
    end, slowest, count = time.monotonic() + seconds, 0.0, 0
    while (began := time.monotonic()) < end:
        plane.create(MAPS, f"{name}-{count}")
        slowest, count = max(slowest, time.monotonic() - began), count + 1
    print(f"{count} objects created in {seconds} s; the slowest took {slowest:.2f} s")
    left = f"{STORED}?limit=100"
    until("a page is listed", lambda: plane.get(left)["metadata"]["remainingItemCount"] == OBJECTS - 100)


def gigabytes(programs: Programs) -> None:
    programs.start_nodes("--engine=fjall")
    with reported("the objects are stored", programs), ThreadPoolExecutor(WRITERS) as threads:
        list(threads.map(store, range(WRITERS)))
    plane = ControlPlane(programs)
    # Go would otherwise let the garbage grow to the size of the cache.
    os.environ["GOMEMLIMIT"] = "15GiB"
    with reported("the API server has all objects in its cache", programs):
        plane.start_api_server(seconds=START_SECONDS)
        last = f"{STORED}?resourceVersion=0&fieldSelector=metadata.name%3Dmap-{OBJECTS - 1:07}"
        until("the cache is filled", lambda: plane.get(last)["items"], START_SECONDS)
    (status,) = json.loads(shell(f"{etcdctl('n1')} endpoint status --write-out json"))
    revision, leader = status["Status"]["header"]["revision"], status["Status"]["leader"]
    with reported("a compaction", programs), ThreadPoolExecutor(1) as thread:
        served = thread.submit(serve, plane, "compacted", 10)
        shell(f"{etcdctl('n1')} compact --physical {revision} --command-timeout 5m")
        served.result()
    with reported("the leader is killed", programs):
        programs.kill(f"n{leader}")
        serve(plane, "killed", 10)
    with reported("it is ready again", programs):
        programs.start_node(leader, "--engine=fjall")
        wait_for_nodes()
