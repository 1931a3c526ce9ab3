"""A TCP relay that loses the response to one request."""

import socket
import threading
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
