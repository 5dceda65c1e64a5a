"""Injects the faults. Each function returns when its fault is repaired. ``victim`` is the newest step of the rank that it hits."""

import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from benchmarks.bad_month.progress import Step, wait_until
from benchmarks.bad_month.schedule import RANKS
from benchmarks.bad_month.systems import CHECKPOINT_EVERY, FOLDER, HEAD, HOSTS, STORAGE, WORKERS, System

LINK_DOWN_S, SWITCH_DOWN_S, STORAGE_AWAY_S, FULL_MEMORY_S, BAD_NODE_S = 15.0, 45.0, 60.0, 15.0, 180.0
NOTICED_S = 70.0  # ranks may outlive their head by a minute, and their end must count for this fault
# A FUSE mount without its server answers each call with an error, like a network file system that has lost its own.
BROKEN_MOUNT = "-i -t fuse -o fd=0,rootmode=40000,user_id=0,group_id=0,allow_other broken"


def signal_rank(signal: str, system: System, victim: Step) -> None:
    system.hosts.run(victim.host, f"kill -{signal} {victim.pid} || true")


def order(kind: str, system: System, victim: Step) -> None:
    """Let the script suffer a fault in its next step on that host."""
    (system.progress.folder / f"{kind}-host-{victim.host}").touch()


def corrupt(kind: str, system: System, victim: Step) -> None:
    """Wait until it should have shown, so that the rollback counts for this fault."""
    progress = system.progress
    repeated = progress.count_repeated()
    order(kind, system, victim)
    wait_until(lambda: progress.count_repeated() > repeated, BAD_NODE_S)


def spoil_node(kind: str, system: System, victim: Step) -> None:
    order(kind, system, victim)
    wait_until(lambda: all(system.progress.read(rank)[-1].host != victim.host for rank in range(RANKS)), BAD_NODE_S)
    (system.progress.folder / f"{kind}-host-{victim.host}").unlink()


def kill_gpu(system: System, victim: Step) -> None:
    """Log a fatal XID, and wait until the job trains again, on that host or another."""
    system.log_xid(victim.host)
    system.progress.await_new_steps(3 * CHECKPOINT_EVERY, BAD_NODE_S)


def cut_power(system: System, victim: Step) -> None:
    system.hosts.power_off(victim.host)
    time.sleep(LINK_DOWN_S)
    system.hosts.boot(victim.host)


def cut_links(system: System, hosts: tuple[int, ...], seconds: float) -> None:
    for host in hosts:
        system.hosts.cut_network(host)
    time.sleep(seconds)
    for host in hosts:
        system.hosts.restore_network(host)


def kill_head(system: System, victim: Step) -> None:
    system.kill_units(HEAD, system.head_unit)
    time.sleep(NOTICED_S)


def kill_control(system: System, victim: Step) -> None:
    system.kill_control()
    time.sleep(NOTICED_S)


def kill_services(system: System, victim: Step) -> None:
    system.kill_units(HEAD, *system.control_units, system.head_unit)
    for host in WORKERS:
        system.kill_units(host, system.worker_unit)


def clean(folder: str, system: System, victim: Step) -> None:
    """Empty a folder as each rank sees it. A later kill shows whether the job is protected again."""
    for rank in range(RANKS):
        step = system.progress.read(rank)[-1]
        system.hosts.run(step.host, f"rm -rf /proc/{step.pid}/root{folder}/* || true")
    system.progress.await_new_steps(CHECKPOINT_EVERY, BAD_NODE_S)
    signal_rank("KILL", system, system.progress.read()[-1])


def take_storage(mount: str, system: System, victim: Step) -> None:
    with _cover(system, STORAGE, mount):
        time.sleep(5)
        signal_rank("KILL", system, victim)
        time.sleep(STORAGE_AWAY_S - 5)


def fill_memory(system: System, victim: Step) -> None:
    """All hosts share one kernel, so they only read that 96 % are in use."""
    sizes = {"MemTotal": 100, "MemFree": 4, "MemAvailable": 4, "Buffers": 0, "Cached": 0, "SwapTotal": 0, "SwapFree": 0}
    (system.progress.folder / "meminfo").write_text("".join(f"{name}: {percent * 250_000} kB\n" for name, percent in sizes.items()))
    with _cover(system, "/proc/meminfo", f"--bind {FOLDER}/meminfo"):
        time.sleep(FULL_MEMORY_S)


@contextmanager
def _cover(system: System, path: str, mount: str) -> Iterator[None]:
    _run_everywhere(system, f"mount {mount} {path}")
    try:
        yield
    finally:
        _run_everywhere(system, f"while umount -icl {path} 2>/dev/null; do :; done")


def _run_everywhere(system: System, script: str) -> None:
    """Run a script in each mount namespace of each host. Services have their own."""
    namespaces: dict[str, int] = {}
    for host in HOSTS:
        for process in system.hosts.processes(host, ""):
            with suppress(OSError):
                namespaces.setdefault(os.readlink(f"/proc/{process.pid}/ns/mnt"), process.pid)
    for pid in namespaces.values():
        with open("/dev/fuse", "r+b", buffering=0) as fuse:  # for BROKEN_MOUNT, because some services have no devices
            subprocess.run(["nsenter", "--mount", "--pid", f"--target={pid}", "sh", "-c", script], stdin=fuse, check=False)


FAULTS: dict[str, Callable[[System, Step], None]] = {
    "killed_rank": partial(signal_rank, "KILL"),
    "crashed_rank": partial(signal_rank, "SEGV"),
    "frozen_rank": partial(signal_rank, "STOP"),
    "death_at_start": lambda system, _: (system.progress.folder / "dies-at-start").touch(),
    **{kind: partial(order, kind) for kind in ("gpu_error", "failed_read", "out_of_memory")},
    **{kind: partial(corrupt, kind) for kind in ("nan", "flipped_bit")},
    **{kind: partial(spoil_node, kind) for kind in ("slow_node", "failing_node")},
    "dead_gpu": kill_gpu,
    "power_loss": cut_power,
    "link_down": lambda system, victim: cut_links(system, (victim.host,), LINK_DOWN_S),
    "switch_down": lambda system, _: cut_links(system, HOSTS, SWITCH_DOWN_S),
    "killed_agent": lambda system, victim: system.kill_agent(victim.host),
    "killed_head": kill_head,
    "killed_control": kill_control,
    "killed_services": kill_services,
    "cleaned_shm": partial(clean, "/dev/shm"),
    "cleaned_tmp": partial(clean, "/tmp"),
    "storage_errors": partial(take_storage, BROKEN_MOUNT),
    "storage_unmounted": partial(take_storage, "-t tmpfs empty"),
    "full_memory": fill_memory,
}
