"""Keeps Ray's folder usable and small.

A cleaner of /tmp, such as systemd-tmpfiles, may remove Ray's sockets and our certificates. Without
its socket, a raylet stays in the cluster but can start no worker. A removed file still works
through an open descriptor. So we keep one open for each, and put a link to /proc/PID/fd/N in place
of a removed file.
"""

import contextlib
import errno
import os
import re
import secrets
import socket
import time
from collections.abc import Collection, Mapping
from pathlib import Path

import psutil

from workers.system.private_files import HeldFolders, make_private, ownership_problem

TRIM_INTERVAL_S = 60.0
# Above the size at which Ray rotates; it does not rotate the output of workers.
MAX_LOG_BYTES = 16 << 20
MAX_DEAD_FILES = 400
MAX_DEAD_BYTES = 64 << 20
_WORKER_LOG = re.compile(
    r"(?:worker-|python-core-|event_).*[-_](?P<pid>\d+)(?:\.\d+)?\.(?:log|out|err)(?:\.\d+)?"
)


def logs_to_remove(sizes: Mapping[Path, int], living: Collection[int]) -> list[Path]:
    """Return the oldest logs of dead workers, as far as they exceed the limits.

    The newest logs stay, up to MAX_DEAD_FILES files and MAX_DEAD_BYTES. ``sizes``: bytes, the
    newest file first. ``living``: pids.
    """
    dead_logs = []
    for path in sizes:
        name = _WORKER_LOG.fullmatch(path.name)
        if name and int(name["pid"]) not in living:
            dead_logs.append(path)
    total_bytes = 0
    for count, path in enumerate(dead_logs):
        total_bytes += sizes[path]
        if count == MAX_DEAD_FILES or total_bytes > MAX_DEAD_BYTES:
            return dead_logs[count:]
    return []


def empty_if_large(log: Path) -> None:
    """Let a log start over. Its writer must append."""
    with contextlib.suppress(OSError):
        if log.stat().st_size > MAX_LOG_BYTES:
            os.truncate(log, 0)


class SessionFolder:
    """Keeps Ray's session folder usable and small.

    ``private``: the folder above Ray's, which only we can enter. ``session``: Ray's folder for this
    start.
    """

    def __init__(self, private: Path, session: Path) -> None:
        self._private = private
        self._session = session
        self._held = HeldFolders()
        self._held.hold(private)
        self._descriptors: dict[Path, int] = {}  # of sockets and certificates
        self._trimmed_at = time.monotonic()

    def tend(self) -> None:
        """Restore what a cleaner of /tmp has removed, and trim the logs when that is due."""
        # An error means that a cleaner is still at work, or that Ray has just rotated a log.
        with contextlib.suppress(OSError):
            self._repair()
        if time.monotonic() - self._trimmed_at > TRIM_INTERVAL_S:
            self._trimmed_at = time.monotonic()
            with contextlib.suppress(OSError):
                self.trim_logs()

    def _claim_folder(self) -> None:
        """Make sure that the private folder exists and is ours. Raises OSError.

        After a cleaner has removed it, another user can create a folder of that name, and plant
        sockets and links there. Root takes such a folder back.
        """
        if os.geteuid() == 0 and ownership_problem(self._private):
            self._private.rename(f"{self._private}.taken-{secrets.token_hex(4)}")
        make_private(self._private)

    def _repair(self) -> None:
        """Recreate missing folders, and link to our descriptors in place of removed files."""
        # If a cleaner has removed the private folder, another user may have created one of that
        # name. So first make sure that it exists and is ours.
        self._claim_folder()
        # Our lock makes systemd-tmpfiles skip the folder. A recreated folder needs a new lock.
        if self._held.list_removed():
            self._held.hold(self._private)
        for name in ("sockets", "logs/events"):
            (self._session / name).mkdir(parents=True, exist_ok=True)
        # Open each real file now, while it exists. Links are our own replacements.
        for path in (*self._session.glob("sockets/*"), *self._private.glob("*.pem")):
            if not path.is_symlink():
                self._keep_open(path)
        targets = {
            path: Path(f"/proc/{os.getpid()}/fd/{descriptor}")
            for path, descriptor in self._descriptors.items()
        }
        targets[self._session.with_name("session_latest")] = self._session
        # Link each missing name to its target, unless that is a socket on which nothing listens
        # anymore. Such a name must stay free for a node that restarts.
        for path, target in targets.items():
            if not os.path.lexists(path) and not _is_dead_socket(target):
                path.symlink_to(target)

    def _keep_open(self, path: Path) -> None:
        descriptor = os.open(path, os.O_PATH)
        if path in self._descriptors:
            os.close(self._descriptors[path])
        self._descriptors[path] = descriptor

    def trim_logs(self) -> None:
        """Remove excess logs of dead workers, and empty oversized logs. Raises OSError."""
        # Make sure that the folder is still ours, because another user could plant links in it.
        self._claim_folder()
        stats = {
            path: path.lstat()
            for path in (self._session / "logs").rglob("*.*")
            if not path.is_symlink()
        }
        newest_first = sorted(stats, key=lambda path: -stats[path].st_mtime)
        for path in logs_to_remove(
            {path: stats[path].st_size for path in newest_first}, set(psutil.pids())
        ):
            path.unlink(missing_ok=True)
        for path in stats:
            empty_if_large(path)


def _is_dead_socket(path: Path) -> bool:
    """Return whether a path is a Unix socket on which nothing listens anymore.

    Its name must stay free for a node that restarts. The probe is a datagram socket, which a living
    stream socket refuses with another error, so Ray sees no connection.
    """
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as probe:
        return path.is_socket() and probe.connect_ex(str(path)) == errno.ECONNREFUSED
