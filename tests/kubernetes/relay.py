"""Relay a port of our loopback into another network namespace."""

import os
import socket
import socketserver
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path


@contextmanager
def relay_port(namespace: Path, target: tuple[str, int]) -> Iterator[int]:
    """Yield the local port. If the target refuses a connection, the client sees it closed."""

    class Relay(socketserver.BaseRequestHandler):
        def handle(self) -> None:
            _move_thread(namespace)
            with suppress(OSError), socket.create_connection(target, timeout=10) as inner:
                inner.settimeout(None)
                threading.Thread(target=_copy, args=(self.request, inner), daemon=True).start()
                _copy(inner, self.request)

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Relay) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()


def _move_thread(namespace: Path) -> None:
    with namespace.open() as file:
        os.setns(file)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65536):
            target.sendall(data)
        target.shutdown(socket.SHUT_WR)
