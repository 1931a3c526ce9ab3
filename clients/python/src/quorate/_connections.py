"""The channels of one client, and which of them carries a call."""

import threading
from dataclasses import dataclass, field
from typing import Any

from quorate._certificates import Certificates
from quorate._rules import retries
from quorate._rules.effects import Method
from quorate._rules.failures import Failure
from quorate._transport import Transport, Use

# Calls on one connection. A node takes 1,024, but proxies only 100 or 128, and gRPC delays further ones
# without an error. Full: another connection is opened.
CALLS_MAX = 100


@dataclass(eq=False)
class Connection:
    channel: Any
    address: str
    use: Use
    certificates: Certificates | None
    calls: int = 0
    is_retired: bool = False
    """It gets no further calls, and is closed after its last one."""
    answered_at: float | None = None
    """When the node last answered a call, not counting watches and streams."""
    stubs: dict[str, Any] = field(default_factory=dict)
    """By the path of their method. gRPC takes long to create one."""

    def stub(self, method: Method) -> Any:
        """What makes calls of a method. They return what the API of the channel returns."""
        stub = self.stubs.get(method.path)
        if stub is None:
            create = self.channel.unary_stream if method.is_stream else self.channel.unary_unary
            stub = self.stubs[method.path] = create(method.path, _encode, method.response.FromString)
        return stub

    def note(self, outcome: object, now: float) -> None:
        """Retires a connection that has become silent, so that the retry gets a new one.

        Pings take twice as long as an attempt to notice that, and a client with one address does not search.
        A connection that has never answered stays: gRPC may still be establishing it.
        """
        if not isinstance(outcome, Failure) or outcome.is_from_node:
            self.answered_at = now
        elif (
            self.use is Use.SMALL
            and self.answered_at is not None
            and retries.has_timed_out(now - self.answered_at, retries.ATTEMPT_FIRST)
        ):
            self.is_retired = True


class Connections:
    """Opens channels as calls need them. The driver closes those that it gets back. Thread-safe."""

    def __init__(self, transport: Transport, api: Any) -> None:
        self._transport = transport
        self._api = api
        self._mutex = threading.Lock()
        self._open: dict[tuple[str, Use], list[Connection]] = {}
        self.is_closed = False

    def take(self, address: str, use: Use) -> Connection | None:
        """A connection for one call, which ends with `give_back`. `None` after `close`.

        Also `None` for `DIRECT` outside of `add_direct` and `remove`: nothing would notice its silence.
        """
        with self._mutex:
            if self.is_closed or (use is Use.DIRECT and (address, use) not in self._open):
                return None
            # A watch on a connection of its own makes gRPC crash in many forked children.
            if use is Use.WATCHES and self._calls(address, Use.SMALL) < CALLS_MAX:
                use = Use.SMALL
            known = self._open.setdefault((address, use), [])
            found = next((each for each in known if not each.is_retired and each.calls < CALLS_MAX), None)
            if found is None or use is Use.PROBE:
                certificates = self._transport.read_certificates()
                channel = self._transport.open_channel(self._api, address, use, certificates)
                known.append(found := Connection(channel, address, use, certificates))
            found.calls += 1
            return found

    def add_direct(self, address: str) -> None:
        """Permits connections to a leader."""
        with self._mutex:
            self._open.setdefault((address, Use.DIRECT), [])

    def end_probe(self, connection: Connection, is_kept: bool) -> list[Any]:
        """Ends the use `PROBE`. If kept, it replaces those for small requests. Returns channels to close."""
        with self._mutex:
            probes = self._open.get((connection.address, Use.PROBE), [])
            if connection not in probes:
                return []
            probes.remove(connection)
            if not is_kept:
                return [connection.channel]
            connection.use, connection.calls = Use.SMALL, 0
            replaced = self._open.get((connection.address, Use.SMALL), [])
            for each in replaced:
                each.is_retired = True
            self._open[connection.address, Use.SMALL] = [
                connection,
                *(each for each in replaced if each.calls),
            ]
            return [each.channel for each in replaced if not each.calls]

    def remove(self, address: str, use: Use) -> list[Any]:
        """Returns the channels to a node. Closing them ends their calls."""
        with self._mutex:
            removed = self._open.pop((address, use), [])
            for connection in removed:
                connection.is_retired = True
        return [connection.channel for connection in removed]

    def give_back(self, connection: Connection, outcome: object) -> bool:
        """Ends a call. Returns whether the driver must close the channel."""
        is_outdated = isinstance(outcome, Failure) and self._is_outdated(connection, outcome)
        with self._mutex:
            connection.calls -= 1
            connection.is_retired |= is_outdated
            known = self._open.get((connection.address, connection.use), [])
            if connection.calls or not connection.is_retired or connection not in known:
                return False
            known.remove(connection)
            return True

    def successor(self) -> "Connections":
        """The same without any channel, for another process or event loop."""
        successor = Connections(self._transport, self._api)
        successor.is_closed = self.is_closed
        return successor

    def close(self) -> list[Any]:
        """Returns all channels."""
        with self._mutex:
            known, self._open, self.is_closed = self._open, {}, True
        return [connection.channel for connections in known.values() for connection in connections]

    def _calls(self, address: str, use: Use) -> int:
        return sum(connection.calls for connection in self._open.get((address, use), []))

    def _is_outdated(self, connection: Connection, failure: Failure) -> bool:
        if failure.is_from_node and failure.reason != "UNAUTHENTICATED":
            return False
        # Pings would notice late that a connection for large requests is dead. And a channel connects
        # again with the certificates that it was opened with.
        return connection.use is Use.LARGE or self._transport.read_certificates() != connection.certificates


def _encode(request: Any) -> Any:
    return request.SerializeToString()
