"""Real ports on loopback, each with its own event loop, as in an agent, and damage to the files that they serve."""

import asyncio
import contextlib
import threading
from collections.abc import Iterator
from pathlib import Path

from workers.replication.parity_file import serve_stripes
from workers.replication.parity_rebuild import serve_parity
from workers.replication.peer_port import PeerServer
from workers.replication.resize_shares import serve_pieces
from workers.replication.sources import MemorySource, serve_snapshots


@contextlib.contextmanager
def listening(shm: Path) -> Iterator[PeerServer]:
    """Yield a port that serves the snapshots in ``shm``."""
    port, done = PeerServer("127.0.0.1"), threading.Event()
    serve_snapshots(port, MemorySource(shm))
    serve_stripes(port, MemorySource(shm))
    serve_parity(port, shm)
    serve_pieces(port, shm)

    async def run() -> None:
        serving = asyncio.create_task(port.serve())
        await asyncio.to_thread(done.wait)
        serving.cancel()

    thread = threading.Thread(target=asyncio.run, args=(run(),))
    thread.start()
    try:
        yield port
    finally:
        done.set()
        thread.join()


def flip(path: Path, at: int) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ 4]))
