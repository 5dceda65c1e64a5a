"""Probes for CPU, memory, stuck processes, network links and disks.

They run in child processes and use no library, to stay small.
"""

import errno
import os
import time
from contextlib import suppress
from glob import glob
from typing import NamedTuple

SCAN_INTERVAL_S = 60.0  # reading all processes at every poll would cost more than everything else
KTHREADD = "2"  # some of the kernel's own threads always wait in state D
SIGKILL_BIT = 1 << 8  # in the mask of pending signals
HostValues = dict[str, object]


class _Wait(NamedTuple):
    """A process in state D. Once it has run, its context ``switches`` differ."""

    process: str
    switches: str
    is_killed: bool


class HostProbe:
    """Reads the host's CPU, memory, stuck processes and network links.

    ``root``: the folder that has proc and sys.
    """

    def __init__(self, root: str = "") -> None:
        self._root = root
        self._cpu_ticks = [0] * 8
        self._waiting_since: dict[_Wait, float] = {}  # when we first saw each
        self._scanned_at = -SCAN_INTERVAL_S

    def __call__(self, now: float | None = None) -> dict[str, dict[str, HostValues]]:
        """Return the signals "host" and "link". ``now`` is a monotonic time."""
        memory = _read_fields(f"{self._root}/proc/meminfo")
        available_kb = int(memory["MemAvailable"].split()[0])
        total_kb = int(memory["MemTotal"].split()[0])
        memory_percent = _percent(total_kb - available_kb, total_kb)
        stuck = self._find_stuck_process(time.monotonic() if now is None else now)
        host = {"memory_percent": memory_percent, **self._measure_cpu(), **stuck}
        return {"host": {"": host}, "link": self._read_links()}

    def _measure_cpu(self) -> HostValues:
        """Return how busy the CPUs were since the last call, and what the hypervisor stole."""
        previous_ticks = self._cpu_ticks
        # The file begins with the word "cpu", and the ticks of all CPUs in eight states.
        words = _read_text(f"{self._root}/proc/stat").split(maxsplit=9)
        self._cpu_ticks = [int(word) for word in words[1:9]]
        spent = [
            max(0, new - old) for new, old in zip(self._cpu_ticks, previous_ticks, strict=True)
        ]
        _user, _nice, _system, idle, iowait, _irq, _softirq, steal = spent
        return {
            "cpu_percent": _percent(sum(spent) - idle - iowait, sum(spent)),
            "cpu_steal_percent": _percent(steal, sum(spent)),
        }

    def _find_stuck_process(self, now: float) -> HostValues:
        """Find the process that has waited longest in the kernel without running once.

        Also find the one that has done so despite SIGKILL. One that does much I/O runs in between.
        """
        if now - self._scanned_at >= SCAN_INTERVAL_S:
            self._waiting_since = {
                key: self._waiting_since.get(key, now) for key in self._list_waiting_processes()
            }
            self._scanned_at = now
        values: HostValues = {}
        killed = {key: since for key, since in self._waiting_since.items() if key.is_killed}
        for name, waiting_since in (("stuck", self._waiting_since), ("killed", killed)):
            since, process = min(
                ((since, key.process) for key, since in waiting_since.items()),
                default=(self._scanned_at, ""),
            )
            values[f"{name}_seconds"] = round(self._scanned_at - since)
            values[f"{name}_process"] = process
        return values

    def _list_waiting_processes(self) -> list[_Wait]:
        waiting = []
        for path in glob(f"{self._root}/proc/[0-9]*/status"):
            with suppress(OSError, KeyError):
                if "\nState:\tD" not in _read_text(path):  # this is cheaper than parsing each file
                    continue
                status = _read_fields(path)
                # Leave out the kernel's own threads, some of which always wait in state D.
                if status["PPid"] != KTHREADD:
                    process = f"{status['Name']} (pid {status['Pid']})"
                    is_killed = bool(int(status["ShdPnd"], 16) & SIGKILL_BIT)
                    waiting.append(_Wait(process, status["voluntary_ctxt_switches"], is_killed))
        return waiting

    def _read_links(self) -> dict[str, HostValues]:
        """Return the state and the error counters of each Ethernet card and InfiniBand port."""
        links: dict[str, HostValues] = {}
        # Virtual interfaces have no device.
        for card in map(os.path.dirname, glob(f"{self._root}/sys/class/net/*/device")):
            with suppress(OSError):
                counters = _read_counters(
                    card, errors="statistics/rx_errors", outages="carrier_down_count"
                )
                links[os.path.basename(card)] = {
                    "kind": "ethernet",
                    # Linux says "unknown" if the driver does not report the link's state.
                    "up": int(_read_text(f"{card}/operstate") in ("up", "unknown")),
                    **counters,
                }
        for port in glob(f"{self._root}/sys/class/infiniband/*/ports/*"):
            with suppress(OSError):
                *_, card, _, number = port.split("/")
                counters = _read_counters(
                    port, errors="counters/symbol_error", outages="counters/link_downed"
                )
                is_up = "ACTIVE" in _read_text(f"{port}/state")
                links[f"{card} port {number}"] = {
                    "kind": "infiniband",
                    "up": int(is_up),
                    **counters,
                    # A port that is down reports a placeholder as its rate.
                    **(_read_rate(port) if is_up else {}),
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
            is_read_only = bool(usage.f_flag & os.ST_RDONLY)
            # A file system that shut down after an error may still claim to be writable.
            if not is_read_only and use == "temporary":
                is_read_only = _refuses_files(folder)
            values: HostValues = {"use": use, "read_only": is_read_only}
            if use == "storage":
                # This value changes when something else is mounted there.
                info = os.stat(folder)
                values["mount"] = f"{info.st_dev}:{info.st_ino}"
            if usage.f_blocks:  # some file systems have no limits, and report zeros
                values |= {
                    "free_mb": usage.f_bavail * usage.f_frsize >> 20,
                    "free_percent": _percent(usage.f_bavail, usage.f_blocks),
                }
            if usage.f_files:
                values["free_files"] = usage.f_favail
            disks[folder] = values
    return {"disk": disks}


def _refuses_files(folder: str) -> bool:
    """Return whether the file system refuses to create a nameless file in ``folder``."""
    try:
        os.close(os.open(folder, os.O_TMPFILE | os.O_WRONLY, 0o600))
    except OSError as error:
        return error.errno in (errno.EROFS, errno.EIO)
    return False


def _read_counters(folder: str, **files: str) -> HostValues:
    counters: HostValues = {}
    for name, file in files.items():
        with suppress(OSError, ValueError):  # not every driver has every counter
            counters[name] = int(_read_text(f"{folder}/{file}"))
    return counters


def _read_rate(port: str) -> HostValues:
    """Return an InfiniBand port's rate in Gbit/s, from a text such as "400 Gb/sec (4X NDR)"."""
    with suppress(OSError, ValueError):
        return {"rate": float(_read_text(f"{port}/rate").partition(" ")[0])}
    return {}


def _read_text(path: str) -> str:
    with open(path, "rb", buffering=0) as file:
        return file.read().decode(errors="replace").strip()


def _read_fields(path: str) -> dict[str, str]:
    """Read a file with lines of the form "name: value"."""
    return {
        name: value.strip()
        for name, _, value in (line.partition(":") for line in _read_text(path).split("\n"))
    }


def _percent(part: float, whole: float) -> float:
    return round(100 * part / whole, 1) if whole else 0.0
