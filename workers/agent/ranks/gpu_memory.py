"""Holds back a restart until the ended ranks have released their GPUs.

The driver may need longer than their processes. We compare the memory that no running process owns
with the same number before the first launch. So a desktop or a command of ``job exec`` delays
nothing, and the rule still works in a container, where the driver's pids are not ours.

That first number is a GPU's *baseline*. Unowned memory above the baseline is a *leak*.
"""

import asyncio
import math
import threading
import time
from collections.abc import Mapping
from contextlib import closing
from dataclasses import dataclass
from typing import Any

from keepstep.protocol.reasons import EventReason
from keepstep.system.accelerators.vendors import GpuVendor, detect_vendor, identify_gpus
from keepstep.system.process_tree import read_process_state
from workers.agent.node_context import NodeContext
from workers.agent.ranks.launcher_client import LauncherClient
from workers.agent.ranks.processes import RankProcesses
from workers.contract.messages import RankReport
from workers.health.child_client import IsolatedProbe
from workers.system.background import run_in_thread

RELEASE_S = 60.0
SHARED_RELEASE_S = 5.0
TRAINED_AFTER_S = 300.0  # a script that reports no steps has trained if it ran this long
ANSWER_S = 5.0  # for the driver; then the ranks start without this check
POLL_S = 0.2
TOLERANCE = 0.02  # of a GPU's memory
GB = 1 << 30


class GpuOccupied(Exception):
    """The node cannot run the job, because its GPUs stay occupied."""


@dataclass(frozen=True)
class UnownedMemory:
    """The bytes of a GPU that no running process owns, out of ``total``.

    ``pids``: the processes that the driver lists, but that we don't see running.
    """

    size: int
    total: int
    pids: tuple[int, ...]


def gpus_of_job(
    reading: Mapping[str, Any], vendor: GpuVendor, env: Mapping[str, str]
) -> dict[str, Any]:
    """Return the GPUs of a probe's reading, by index, that the job's variables ``env`` select.

    A variable such as CUDA_VISIBLE_DEVICES names them by number, UUID or the start of a UUID. A
    number counts only if ``env`` makes programs number the GPUs in the same order as the probe.
    """
    names = identify_gpus(vendor, env)
    uuids = tuple(name for name in names if name.startswith("GPU-"))
    return {
        index: gpu
        for index, gpu in reading.items()
        if index in names or gpu["uuid"].startswith(uuids)
    }


def _measure_unowned(gpu: Mapping[str, Any]) -> UnownedMemory:
    bytes_by_living_pid = {
        pid: size
        for pid, size in gpu["processes"].items()
        if read_process_state(int(pid)) not in (None, "Z")
    }
    # The driver reads the GPU's used memory and that of the processes at different moments, so the
    # difference can be negative.
    size = max(0, gpu["used"] - sum(bytes_by_living_pid.values()))
    other_pids = tuple(int(pid) for pid in gpu["processes"] if pid not in bytes_by_living_pid)
    return UnownedMemory(size, gpu["total"], other_pids)


def _has_trained(rank: RankReport) -> bool:
    if rank.reports_steps:
        return rank.first_step_at is not None
    ran_s = (rank.ended_at or time.time()) - (rank.started_at or math.inf)
    return ran_s > TRAINED_AFTER_S


def describe_leaked_memory(now: Mapping[str, UnownedMemory], before: Mapping[str, int]) -> str:
    """Describe the GPUs that have more unowned memory than ``before``; empty if there are none."""
    leaks = []
    for index, gpu in now.items():
        leaked_bytes = gpu.size - before.get(index, gpu.size)
        if leaked_bytes > TOLERANCE * gpu.total:
            pids = ", ".join(map(str, gpu.pids))
            owner = f"process {pids}" if pids else "the driver names no process"
            leaks.append(f"GPU {index} still holds {leaked_bytes / GB:.1f} GB ({owner})")
    return ", ".join(leaks)


class GpuMemoryGate:
    """Lets a generation start once the memory of its GPUs is free."""

    def __init__(
        self, context: NodeContext, launcher: LauncherClient, ranks: RankProcesses
    ) -> None:
        self._context = context
        self._launcher = launcher
        self._ranks = ranks
        self._vendor = detect_vendor() if context.spec.resources.gpus_per_node else None
        self._probe = IsolatedProbe(ANSWER_S)
        self._closed = threading.Event()
        # By GPU: the unowned memory that is not a leak, because it was there before or did no harm.
        self._baseline_bytes: dict[str, int] = {}
        # By GPU: the unowned memory when the last ranks started, if they started beside a leak.
        self._tolerated_bytes: dict[str, int] = {}
        self._wait_task: asyncio.Task[None] | None = None
        self._awaited_generation = -1

    async def wait_until_released(self, generation: int, wait_s: float) -> bool:
        """Wait at most ``wait_s``, and return whether ``generation`` may start.

        If not, call again: the check goes on in the background. Raises GpuOccupied.
        """
        if self._vendor is None:
            return True
        # A running check serves any generation. A finished one counts only for its own.
        if self._wait_task is None or (
            self._wait_task.done() and generation != self._awaited_generation
        ):
            # If the previous ranks have trained beside a leak, the check accepts that leak as
            # harmless.
            has_trained = any(map(_has_trained, self._ranks.reports()))
            self._wait_task = asyncio.create_task(
                run_in_thread(self._await_release, self._vendor, has_trained)
            )
        self._awaited_generation = generation
        task = self._wait_task
        await asyncio.wait([task], timeout=wait_s)
        if task.done():
            task.result()  # raises its error
        return task.done()

    def close(self) -> None:
        self._closed.set()

    def _await_release(self, vendor: GpuVendor, has_trained: bool) -> None:
        """Wait at most RELEASE_S until the GPUs have no leak. Raises GpuOccupied.

        If a leak stays, the job may still fit beside it. So we tolerate the leak for one start, and
        warn the user. At the next restart, ``has_trained`` says whether those ranks made a step.
        If they did, the leak is harmless, and becomes part of the baseline. If they did not and the
        leak is still there, the node is to blame.
        """
        # In place, other programs may share the GPUs. In a container, theirs looks like a leak.
        is_shared = self._context.spec.in_place is not None
        deadline = time.monotonic() + (SHARED_RELEASE_S if is_shared else RELEASE_S)
        failed_beside_leak = bool(self._tolerated_bytes) and not has_trained
        if has_trained:  # the job fits, so don't wait for the same memory again
            self._baseline_bytes |= self._tolerated_bytes
        with closing(self._probe):
            while True:
                gpus = self._read_unowned_memory(vendor)
                leaks = describe_leaked_memory(gpus, self._baseline_bytes)
                if not leaks or failed_beside_leak or time.monotonic() >= deadline:
                    break
                if self._closed.wait(POLL_S):
                    return
        leaks = "" if is_shared else leaks
        remedy = "Look for the owner with nvidia-smi or amd-smi, or reset the GPU"
        if leaks and failed_beside_leak:
            raise GpuOccupied(
                f"{leaks} of ended ranks, and new ranks finished no step beside that. {remedy}"
            )
        if leaks:
            spec = self._context.spec
            index = self._context.index
            node = next(place.label for place in spec.nodes if place.index == index)
            text = (
                f"on node {node}, {leaks} after a wait of {RELEASE_S:g} s. "
                f"The ranks restart, but may run out of memory. {remedy}"
            )
            self._context.notes.add(spec.processes_on(index)[0], EventReason.NOTICE, text)
        self._tolerated_bytes = {index: gpu.size for index, gpu in gpus.items()} if leaks else {}
        # The first reading sets a GPU's baseline. Later ones only lower it.
        self._baseline_bytes |= {
            index: min(gpu.size, self._baseline_bytes.get(index, gpu.size))
            for index, gpu in gpus.items()
        }

    def _read_unowned_memory(self, vendor: GpuVendor) -> dict[str, UnownedMemory]:
        """Return the unowned memory of each of the job's GPUs.

        The result is empty if the driver does not answer. The node's monitor reports that.
        """
        reading = self._probe.read(ANSWER_S, f"probes.{vendor.probe}.read_memory")
        return {
            index: _measure_unowned(gpu)
            for index, gpu in gpus_of_job(reading, vendor, self._launcher.variables).items()
        }
