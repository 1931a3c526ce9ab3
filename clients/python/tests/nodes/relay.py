"""TCP relays that lose the response to one request, forget connections, or are slow."""

import socket
import threading
import time
from contextlib import suppress

FRAME_HEADER_BYTES = 9
DATA_FRAME = 0


class Relay:
    """After a request that contains `marker`, it closes the connection instead of passing on a response."""

    def __init__(self, target, marker):
        host, port = target.split(":")
        self._target, self._marker = (host, int(port)), marker
        self._listener = socket.create_server(("127.0.0.1", 0))
        self._has_seen_marker = False
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.connections = 0
        self.lost = None
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def _accept(self):
        with suppress(OSError):
            while True:
                client, node = self._listener.accept()[0], socket.create_connection(self._target)
                self.connections += 1
                for copy in (self._copy_requests, self._copy_responses):
                    threading.Thread(target=copy, args=(client, node), daemon=True).start()

    def _copy_requests(self, client, node):
        with suppress(OSError):
            while data := client.recv(65_536):
                self._has_seen_marker |= self._marker in data
                node.sendall(data)
            node.shutdown(socket.SHUT_RDWR)

    def _copy_responses(self, client, node):
        with suppress(OSError), client, node, node.makefile("rb") as frames:
            while len(header := frames.read(FRAME_HEADER_BYTES)) == FRAME_HEADER_BYTES:
                payload = frames.read(int.from_bytes(header[:3], "big"))
                if header[3] == DATA_FRAME and self._has_seen_marker and self.lost is None:
                    self.lost = payload
                    break
                client.sendall(header + payload)
            client.shutdown(socket.SHUT_RDWR)


class Firewall(Relay):
    """After `forget`, it drops the requests of the existing connections, and does not close them."""

    def __init__(self, target):
        self._known = set()
        super().__init__(target, marker=None)

    def forget(self):
        self._known.clear()

    def _copy_requests(self, client, node):
        self._known.add(client)
        with suppress(OSError):
            while data := client.recv(65_536):
                if client in self._known:
                    node.sendall(data)
            node.shutdown(socket.SHUT_RDWR)


class SlowLink(Relay):
    """Each connection carries `bytes_per_second` in each direction."""

    def __init__(self, target, bytes_per_second):
        self._bytes_per_second = bytes_per_second
        super().__init__(target, marker=None)

    def _copy_requests(self, client, node):
        self._copy(client, node)

    def _copy_responses(self, client, node):
        with client, node:
            self._copy(node, client)

    def _copy(self, source, target):
        with suppress(OSError):
            while data := source.recv(8_192):
                time.sleep(len(data) / self._bytes_per_second)
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
