"""Lets clients find the server on this machine, and prevents a second server on the same state
folder.

A running server holds a lock on ``server.lock`` and publishes its address in ``server.json``.
A process is stopped only if its pid and start time match the record.
"""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from pathlib import Path

import psutil

from keepstep.client.discovery import ServerRecord, process_start_time, read_server_record
from keepstep.client.errors import SettingsError
from keepstep.protocol.node_files import write_atomically
from workers.system.private_files import lock_file, path_exists

LOCK_FILE = "server.lock"
STOP_S = 15.0  # how long to wait for a server to stop


@contextmanager
def hold_state_lock(folder: Path) -> Iterator[None]:
    """Hold the lock of a state folder.

    Raises SettingsError if another server holds it.
    """
    with lock_file(folder / LOCK_FILE) as locked:
        if not locked:
            record = read_server_record(folder)
            if record is None:
                raise SettingsError(
                    f"a server is starting or stopping on {folder}; "
                    "try again, or choose another --state-dir"
                )
            where = f"at {record.address} (process {record.pid})"
            raise SettingsError(
                f"a server {where} already uses the state folder {folder}; "
                "choose another with --state-dir"
            )
        yield


def is_lock_held(folder: Path) -> bool:
    """Return whether a server is running on this state folder."""
    path = folder / LOCK_FILE
    if not path_exists(path):
        return False
    # Try to take the lock for a moment. That fails only if another process holds it.
    with lock_file(path) as locked:
        return not locked


@contextmanager
def publish_record(folder: Path, address: str, token: str, certificate: str = "") -> Iterator[None]:
    """Publish this process's address and token while the context lasts.

    Only its user can read them. Needs the lock.
    """
    record = ServerRecord(address, os.getpid(), process_start_time(os.getpid()), token, certificate)
    path = folder / "server.json"
    draft = folder / f"{path.name}.{os.getpid()}"
    write_atomically(path, json.dumps(asdict(record)).encode(), draft=draft, mode=0o600)
    try:
        yield
    finally:
        path.unlink(missing_ok=True)


def find_process(record: ServerRecord) -> psutil.Process | None:
    """Return the process that wrote the record, or None if it has ended."""
    try:
        return psutil.Process(record.pid) if record.is_running else None
    except psutil.NoSuchProcess:
        return None
