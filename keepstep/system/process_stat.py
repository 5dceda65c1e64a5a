"""Reads /proc/PID/stat (see proc_pid_stat(5)), because a job's interpreter may lack psutil."""

from __future__ import annotations

import os
from typing import NamedTuple


class ProcessStat(NamedTuple):
    """What the kernel reports about a process or a thread."""

    name: bytes
    state: str  # such as R, S, D, T or Z
    flags: int  # the kernel's PF_* bits
    cpu_seconds: float  # user and system time, without children
    started_at: float  # seconds since the machine started


def read_process_stat(pid: int) -> ProcessStat:
    """Return what the kernel reports about a process. Raises OSError if it is gone."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        return parse_process_stat(file.read())


def parse_process_stat(line: bytes) -> ProcessStat:
    """Parse the stat file of a process or a thread. Raises OSError if it is incomplete."""
    pid_and_name, _, rest = line.rpartition(b")")  # the name may contain spaces and parentheses
    fields = rest.split()  # index 0 is field 3 in proc_pid_stat(5)
    if len(fields) < 20:
        raise ProcessLookupError("its stat file in /proc is incomplete")
    ticks_per_second = os.sysconf("SC_CLK_TCK")
    return ProcessStat(
        name=pid_and_name.partition(b"(")[2],
        state=fields[0].decode(),
        flags=int(fields[6]),
        cpu_seconds=(int(fields[11]) + int(fields[12])) / ticks_per_second,
        started_at=int(fields[19]) / ticks_per_second,
    )
