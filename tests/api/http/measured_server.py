"""A server in a process of its own, so that tests can measure its peak memory.

``python -m tests.api.http.measured_server FOLDER DATABASE`` prints its address. For each line of input, it then prints by how many bytes
its resident memory has peaked above the level at the previous line.
"""

from __future__ import annotations

import ctypes
import gc
import re
import resource
import sys
from pathlib import Path

from sqlalchemy import update

from orchestrator.adapters.db.engine import write_transaction
from orchestrator.adapters.db.tables import JOBS
from tests.api.conftest import NoCluster, Running, serving

MAX_GROWTH = 2 * 1024**3  # bytes; a failing test must not exhaust the machine


def read_status_bytes(field: str) -> int:
    return 1024 * int(re.findall(rf"{field}:\s*(\d+)", Path("/proc/self/status").read_text())[0])


def reset_peak() -> int:
    """Return the resident bytes. Release free memory first, or the next request could use it unnoticed."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    return read_status_bytes("VmRSS")


def add_cancelled_job(server: Running) -> None:
    server.submit(name="a")
    with write_transaction(server.control.store._engine) as connection:
        connection.execute(update(JOBS).values(state="CANCELLED", ended_at=JOBS.c.created_at))


def main(folder: str, database: str) -> None:
    with serving(Path(folder), Path(database), NoCluster()) as server:
        limit = read_status_bytes("VmData") + MAX_GROWTH
        resource.setrlimit(resource.RLIMIT_DATA, (limit, limit))
        server.http.get("/openapi.json")  # prepares all routes
        add_cancelled_job(server)
        gc.freeze()
        level = reset_peak()
        print(server.address, flush=True)
        for _ in sys.stdin:
            growth = read_status_bytes("VmHWM") - level
            level = reset_peak()
            print(growth, flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
