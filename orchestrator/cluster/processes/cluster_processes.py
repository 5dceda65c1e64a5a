"""Finds the processes of an embedded cluster on this machine by a mark in their environment.

The mark is the variable CLUSTER_MARK with the cluster's id.

One of these processes, the guard holder, keeps the "guards" open: sockets that are bound to the
server's port, so that no job can take that port while no server runs.
"""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import Path

import psutil

from orchestrator.cluster.processes.cluster_record import ClusterRecord
from orchestrator.errors import Unavailable
from workers.system.processes import CLUSTER_MARK, read_variable

GUARD_MARK = "KEEPSTEP_PORT_GUARD"  # set on the process that holds the guards of the server's port
KILL_INTERVAL_S = 0.1
HEAD_PROCESSES = {"gcs_server", "raylet"}


def find_head(cluster: ClusterRecord) -> dict[str, psutil.Process]:
    """Return the running processes of Ray's head, by name: "gcs_server" and "raylet".

    The cluster is lost if either of them is missing.
    """
    head_processes = {}
    for process in list_own_processes(cluster):
        command = read_command_line(process)
        name = Path(command[0]).name if command else ""
        if name == "gcs_server" or (name == "raylet" and "--head" in command):
            head_processes[name] = process
    return head_processes


def hold_guards(cluster: ClusterRecord, guards: Sequence[int]) -> None:
    """Keep the sockets that guard the server's port open for as long as the cluster runs.

    A new sleeping process inherits the descriptors ``guards``. Only then do we kill the holder that
    the previous server has left, so the port is never unguarded. Raises Unavailable.
    """
    previous = list_guard_holders(cluster)
    try:
        subprocess.check_call(
            # The shell exits at once, and leaves ``sleep`` behind as a daemon.
            ["sh", "-c", "sleep infinity </dev/null >/dev/null 2>&1 &"],
            pass_fds=guards,
            cwd="/",
            env={
                "PATH": os.environ.get("PATH", os.defpath),
                CLUSTER_MARK: cluster.id,
                GUARD_MARK: "1",
            },
            start_new_session=True,
        )
    except (OSError, subprocess.CalledProcessError) as error:
        raise Unavailable(f"port: cannot start the process that reserves it ({error})") from error
    kill_all(previous)


def list_guard_holders(cluster: ClusterRecord) -> set[psutil.Process]:
    return {
        process for process in list_own_processes(cluster) if read_variable(process.pid, GUARD_MARK)
    }


def kill_all(processes: set[psutil.Process]) -> None:
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    psutil.wait_procs(processes, timeout=KILL_INTERVAL_S)


def list_cluster_processes(cluster_id: str) -> set[psutil.Process]:
    """Return the living processes with the cluster's mark, and their descendants.

    This process and its ancestors are left out.
    """
    marked: set[psutil.Process] = set()
    for process in psutil.process_iter():
        try:
            if (
                read_variable(process.pid, CLUSTER_MARK) == cluster_id
                and process.status() != psutil.STATUS_ZOMBIE
            ):
                marked |= {process, *process.children(recursive=True)}
        except (psutil.NoSuchProcess, psutil.AccessDenied):
            continue
    caller = psutil.Process()
    return marked - {caller, *caller.parents()}


def list_own_processes(cluster: ClusterRecord) -> Iterator[psutil.Process]:
    """Yield the cluster's processes that belong to this Unix user.

    Other users can read the cluster's id from folder names, so they could put its mark on a fake
    Ray process.
    """
    for process in list_cluster_processes(cluster.id):
        with suppress(psutil.NoSuchProcess):
            if process.uids().real == os.getuid():
                yield process


def read_command_line(process: psutil.Process) -> list[str]:
    try:
        return process.cmdline()
    except psutil.Error:
        return []


def is_running(process: psutil.Process) -> bool:
    try:
        return process.is_running() and process.status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False
