"""Start and end the cluster.

A keeper process holds its namespaces. It cleans up when its standard input closes, so also after its owner was killed.
If the keeper itself is killed, the kernel ends the cluster, and the next start removes the files and empty cgroups.
"""

import fcntl
import os
import select
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil

from tests.kubernetes import cgroups
from tests.kubernetes.cluster import STATE, Kubernetes, cluster_environment
from tests.kubernetes.tools import CACHE, ROOT

LOGS = CACHE / "logs"  # they stay until the next start
READY = STATE / "ready"
UNSHARE_PID = STATE / "unshare.pid"
GROUPS = STATE / "cgroups"


def find_cluster() -> Kubernetes | None:
    """Return the cluster that is ready, if any."""
    with suppress(FileNotFoundError, psutil.NoSuchProcess):
        for init in psutil.Process(int(UNSHARE_PID.read_text())).children():
            if READY.exists() and "tests.kubernetes.boot" in init.cmdline():
                return Kubernetes(init.pid)
    return None


@contextmanager
def start_cluster() -> Iterator[Kubernetes]:
    """Yield an empty cluster with the images of the last build."""
    with subprocess.Popen([sys.executable, "-m", __name__], cwd=ROOT, stdin=subprocess.PIPE, start_new_session=True) as keeper:
        while (cluster := find_cluster()) is None:
            assert keeper.poll() is None, f"Kubernetes did not start. See {LOGS}"
            time.sleep(0.5)
        yield cluster


def stop_cluster(cluster: Kubernetes) -> None:
    init = psutil.Process(cluster.init_pid)
    keeper = init.parent().parent()
    init.terminate()
    keeper.wait()


def _keep_cluster() -> None:
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir()
    STATE.mkdir(mode=0o700)
    groups = cgroups.create_groups(f"keepstep-kubernetes-{os.getpid()}")
    GROUPS.write_text("\n".join(map(str, groups)))
    namespaces = ["--net", "--mount", "--uts", "--ipc", "--cgroup", "--pid", "--mount-proc", "--kill-child"]
    command = ["setpriv", "--pdeathsig=KILL", "unshare", *namespaces, "catatonit", "--", sys.executable, "-m", "tests.kubernetes.boot"]
    unshare = psutil.Popen(command, env=cluster_environment(), stdin=subprocess.DEVNULL, preexec_fn=lambda: cgroups.join_groups(groups))
    try:
        UNSHARE_PID.write_text(str(unshare.pid))
        while unshare.poll() is None and not select.select([sys.stdin], [], [], 0.2)[0]:
            pass
    finally:
        while unshare.poll() is None:  # it waits for the init, which takes all other processes with it
            with suppress(psutil.NoSuchProcess):
                for init in unshare.children():
                    init.terminate()
            time.sleep(0.2)


def _remove_leftovers() -> None:
    if GROUPS.exists():
        cgroups.remove_groups([Path(line) for line in GROUPS.read_text().splitlines()])
    shutil.rmtree(STATE, ignore_errors=True)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (CACHE / "cluster.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _remove_leftovers()
        try:
            _keep_cluster()
        finally:
            _remove_leftovers()
