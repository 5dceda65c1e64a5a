"""Probes for CPU, memory, stuck processes, network links and disks.

They run in child processes and use no library, to stay small.
"""

from __future__ import annotations

import errno
import os
import time
from contextlib import suppress
from glob import glob

SCAN_INTERVAL_S = 60.0  # reading all processes at every poll would cost more than everything else
KTHREADD = "2"  # some of the kernel's own threads always wait in state D
HostValues = dict[str, object]


class HostProbe:
    """Reads the host's CPU, memory, stuck processes and network links.

    ``root``: the folder that has proc and sys.
    """

    def __init__(self, root: str = "") -> None:
        self._root = root
        self._ticks = [0] * 8
        # (process, its context switches): when we first saw it in state D.
        self._waiting: dict[tuple[str, str], float] = {}
        self._scanned_at = -SCAN_INTERVAL_S

    def __call__(self, now: float | None = None) -> dict[str, dict[str, HostValues]]:
        memory = _fields(f"{self._root}/proc/meminfo")
        available, total = (int(memory[name].split()[0]) for name in ("MemAvailable", "MemTotal"))
        stuck = self._stuck(time.monotonic() if now is None else now)
        return {
            "host": {
                "": {"memory_percent": _percent(total - available, total), **self._cpu(), **stuck}
            },
            "link": self._links(),
        }

    def _cpu(self) -> HostValues:
        before = self._ticks
        self._ticks = [
            int(word) for word in _text(f"{self._root}/proc/stat").split(maxsplit=9)[1:9]
        ]
        _, _, _, idle, iowait, _, _, steal = spent = [
            max(0, new - old) for new, old in zip(self._ticks, before, strict=True)
        ]
        return {
            "cpu_percent": _percent(sum(spent) - idle - iowait, sum(spent)),
            "cpu_steal_percent": _percent(steal, sum(spent)),
        }

    def _stuck(self, now: float) -> HostValues:
        """Find the process that has waited longest in the kernel without running once.

        One that does much I/O runs in between.
        """
        if now - self._scanned_at >= SCAN_INTERVAL_S:
            waiting = []
            for path in glob(f"{self._root}/proc/[0-9]*/status"):
                with suppress(OSError, KeyError):
                    if (
                        "\nState:\tD" in _text(path)
                        and (status := _fields(path))["PPid"] != KTHREADD
                    ):
                        waiting.append(
                            (
                                f"{status['Name']} (pid {status['Pid']})",
                                status["voluntary_ctxt_switches"],
                            )
                        )
            self._scanned_at, self._waiting = (
                now,
                {key: self._waiting.get(key, now) for key in waiting},
            )
        since, process = min(
            ((since, key[0]) for key, since in self._waiting.items()),
            default=(self._scanned_at, ""),
        )
        return {"stuck_seconds": round(self._scanned_at - since), "stuck_process": process}

    def _links(self) -> dict[str, HostValues]:
        links: dict[str, HostValues] = {}
        # Virtual interfaces have no device.
        for card in map(os.path.dirname, glob(f"{self._root}/sys/class/net/*/device")):
            with suppress(OSError):
                counters = _counters(
                    card, errors="statistics/rx_errors", outages="carrier_down_count"
                )
                links[os.path.basename(card)] = {
                    "kind": "ethernet",
                    "up": int(_text(f"{card}/operstate") in ("up", "unknown")),
                    **counters,
                }
        for port in glob(f"{self._root}/sys/class/infiniband/*/ports/*"):
            with suppress(OSError):
                *_, card, _, number = port.split("/")
                counters = _counters(
                    port, errors="counters/symbol_error", outages="counters/link_downed"
                )
                links[f"{card} port {number}"] = {
                    "kind": "infiniband",
                    "up": int("ACTIVE" in _text(f"{port}/state")),
                    **counters,
                }
        return links


read_host = HostProbe()


def read_disks(folders: dict[str, str]) -> dict[str, dict[str, HostValues]]:
    """Read the file systems of ``folders``, which maps a path to its use.

    Leaves out folders that don't exist.
    """
    disks = {}
    for folder, use in folders.items():
        with suppress(FileNotFoundError):
            usage = os.statvfs(folder)
            values: HostValues = {
                "use": use,
                "read_only": bool(usage.f_flag & os.ST_RDONLY)
                or (use == "temporary" and _refuses_files(folder)),
            }
            if use == "storage":
                info = os.stat(folder)
                values["mount"] = f"{info.st_dev}:{info.st_ino}"
            if usage.f_blocks:  # some file systems have no limits, and report zeros
                values |= {
                    "free_mb": usage.f_bavail * usage.f_frsize >> 20,
                    "free_percent": _percent(usage.f_bavail, usage.f_blocks),
                }
            disks[folder] = values | ({"free_files": usage.f_favail} if usage.f_files else {})
    return {"disk": disks}


def _refuses_files(folder: str) -> bool:
    """Try to create a nameless file.

    A file system that shut down after an error may still claim to be writable.
    """
    try:
        os.close(os.open(folder, os.O_TMPFILE | os.O_WRONLY, 0o600))
    except OSError as error:
        return error.errno in (errno.EROFS, errno.EIO)
    return False


def _counters(folder: str, **files: str) -> HostValues:
    counters: HostValues = {}
    for name, file in files.items():
        with suppress(OSError, ValueError):  # not every driver has every counter
            counters[name] = int(_text(f"{folder}/{file}"))
    return counters


def _text(path: str) -> str:
    with open(path, "rb", buffering=0) as file:
        return file.read().decode(errors="replace").strip()


def _fields(path: str) -> dict[str, str]:
    return {
        name: value.strip()
        for name, _, value in (line.partition(":") for line in _text(path).split("\n"))
    }


def _percent(part: float, whole: float) -> float:
    return round(100 * part / whole, 1) if whole else 0.0
