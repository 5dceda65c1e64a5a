"""The monitor of one node.

The server runs it as a Ray actor and calls ``poll`` every few seconds. It needs no Ray itself.

It keeps the normal CPU priority. On busy cores, a starved monitor would report probes that hang.
"""

from __future__ import annotations

import itertools
import logging
import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, fields, replace
from importlib.util import find_spec
from pathlib import Path

from keepstep.accelerators.vendors import NVIDIA, detect_vendor
from keepstep.frameworks.registry import FRAMEWORKS
from keepstep.launcher.warm.rules import SHORT_MEMORY_PERCENT, choose_framework_to_warm
from keepstep.system.free_memory import cgroup_percent
from workers.contract.health import (
    RECORDED_MARK,
    CheckLevel,
    CheckResult,
    Condition,
    GpuUsage,
    HealthAction,
    HealthReport,
    Usage,
    WarmPolicy,
    WarmUsage,
)
from workers.health import tracking
from workers.health.check_runner import CheckRunner, Rendezvous
from workers.health.child_client import ProbeProcess
from workers.health.coverage import list_unavailable_checks
from workers.health.monitor_state import MonitorState, dump_monitor_state, load_monitor_state
from workers.health.probes.devices import IDLE_MEMORY_PERCENT, RealDevice, RecordedDevice
from workers.health.probes.spot import SpotWatcher
from workers.health.recording import Recording, play_back_until
from workers.health.rules import HealthConfig
from workers.health.signals import ProbeReading
from workers.launchers.warm_inventory import trim_launchers
from workers.launchers.warm_launchers import FAILURES, WarmLauncher, node_folder, register_node
from workers.network.tcp_ports import PortBlock
from workers.system.background import BoundedExecutor
from workers.system.memory_limits import expire_warm_cgroups
from workers.system.processes import SHM
from workers.system.unix_users import list_user_folders

_log = logging.getLogger(__name__)
RETRY_S = 600.0  # from an import of a framework to the next


@dataclass(frozen=True)
class Answer:
    """A monitor's health report, numbered and timestamped.

    ``number`` puts a monitor's answers in order.
    ``node_time``: Unix seconds on the node's clock.
    """

    number: int
    node_time: float
    report: HealthReport


class NodeMonitor:
    """Reports a node's health, and runs its active checks.

    ``storage``: the installation's.
    ``memory``: from the last report of this node. Every ``now`` is the server's time. Thread-safe.
    """

    def __init__(
        self, config: HealthConfig, storage: str, memory: str = "", warm: WarmPolicy | None = None
    ) -> None:
        """``warm``: the frameworks to keep warm; None outside of Ray, and on a node that runs no
        jobs.
        """
        self._warming = (
            None
            if warm is None
            else WarmLauncherManager(node_folder(), warm.frameworks, warm.ahead)
        )
        self._tending = BoundedExecutor(1)
        self._config = config
        self._storage = storage
        self._memory = load_monitor_state(memory)
        self._real = RealDevice(config.probe_timeout_seconds, storage)
        self._has_torch = find_spec("torch") is not None
        self._spot = SpotWatcher(config.cloud, config.metadata_url)
        self._recorded: RecordedDevice | None = None
        self._failing_checks: tuple[str, ...] = ()
        self._killed: dict[str, ProbeProcess] = {}
        self._numbers = itertools.count()
        self._lock = threading.Lock()
        self._checking = threading.Lock()

    def poll(
        self, now: float, clock_offset_s: float | None = None, recording: Recording | None = None
    ) -> Answer:
        """Read the node, and its recorded device if it has one. Takes a few seconds at most."""
        with self._lock:
            state, rules = self._memory.real, self._config.rules
            awaits_repair = any(
                one.action in tracking.BLOCKING for one in tracking.list_conditions(state, rules)
            )
            poll = self._real.poll(now, clock_offset_s, release_gpus=awaits_repair)
            self._memory = replace(self._memory, real=tracking.apply_poll(state, poll, rules))
            self._play(recording, now)
            if self._warming is not None:
                # The last call still runs, or no thread is left.
                with suppress(TimeoutError, RuntimeError):
                    self._tending.begin(
                        self._warming.tend, _usage(self._real.latest), awaits_repair
                    )
            return self._answer(now)

    def _play(self, recording: Recording | None, now: float) -> None:
        wanted = recording.id if recording else ""
        if wanted != self._memory.recording:
            self._stop_playing()
            self._memory = MonitorState(self._memory.real, recording=wanted, playing_since=now)
        if recording is not None:
            self._recorded = self._recorded or RecordedDevice(self._config.probe_timeout_seconds)
            current = play_back_until(recording, now - self._memory.playing_since)
            state = tracking.apply_poll(
                self._memory.recorded, self._recorded.poll(now, current), self._config.rules
            )
            self._memory = replace(self._memory, recorded=state)
            self._failing_checks = current.failing_checks

    def _stop_playing(self) -> None:
        if self._recorded is not None:
            self._recorded.close()
        self._recorded = None
        self._failing_checks = ()

    def clear(self, now: float, condition_type: str | None) -> Answer:
        with self._lock:
            real, recorded = (
                tracking.clear_conditions(one, condition_type, self._config.rules)
                for one in (self._memory.real, self._memory.recorded)
            )
            self._memory = replace(self._memory, real=real, recorded=recorded)
            return self._answer(now, polled=False)

    def _answer(self, now: float, polled: bool = True) -> Answer:
        memory = self._memory
        rules = self._config.rules
        devices = [device for device in (self._real, self._recorded) if device is not None]
        doubt = any(
            tracking.has_pending_fault(state, rules) for state in (memory.real, memory.recorded)
        )
        settled = polled and not doubt and all(device.complete for device in devices)
        shown = {
            name: subjects
            for device in devices
            for name, subjects in device.latest.items()
            if any(subjects.values())
        }
        usage = replace(_usage(shown), warm_launchers=self._warming.latest if self._warming else ())
        report = HealthReport(
            list_all_conditions(memory, rules),
            dump_monitor_state(memory),
            now,
            usage,
            settled,
            self._spot.notice(),
        )
        unavailable = list_unavailable_checks(self._real.latest, self._has_torch)
        report = replace(
            report, unavailable_checks=unavailable, storage_mount=self._real.storage_mount
        )
        return Answer(next(self._numbers), time.time(), report)

    def check(self, level: CheckLevel, use_gpus: bool) -> tuple[CheckResult, ...]:
        """Run the active checks. ``use_gpus``: no job holds a GPU of this node."""
        with self._checking:
            return self._runner(use_gpus, reserved=level is CheckLevel.LOAD).run(level)

    def offer_all_reduce(self, address: str, use_gpus: bool) -> Rendezvous | None:
        """Return where and how this node could meet another one; None: it has no PyTorch."""
        block = PortBlock(address)
        block.free()
        return (
            Rendezvous(address, block.port, len(self._idle_gpus()) if use_gpus else 0)
            if find_spec("torch")
            else None
        )

    def all_reduce(self, rendezvous: Rendezvous, node: int, address: str) -> CheckResult:
        """Be ``node`` 0 or 1 in an all-reduce of two nodes. ``address``: this node's."""
        return self._runner(rendezvous.gpus > 0).network(rendezvous, node, address)

    def _runner(self, use_gpus: bool, reserved: bool = False) -> CheckRunner:
        return CheckRunner(
            self._config,
            self._storage,
            self._idle_gpus(reserved) if use_gpus else [],
            self._failing_checks,
            self._killed,
        )

    def _idle_gpus(self, reserved: bool = False) -> list[str]:
        vendor = detect_vendor() or NVIDIA
        return idle_gpus(
            self._real.latest, os.environ.get(vendor.visible, ""), reserved, vendor.takes_uuids
        )

    def close(self) -> None:
        self._real.close()
        self._spot.close()
        self._stop_playing()


def list_all_conditions(memory: MonitorState, rules: tracking.HealthRules) -> tuple[Condition, ...]:
    """Return the real and the recorded conditions, the worst first."""
    recorded = [
        replace(one, message=f"{one.message} {RECORDED_MARK}")
        for one in tracking.list_conditions(memory.recorded, rules)
    ]
    merged = {
        (one.type, one.subject): one
        for one in (*recorded, *tracking.list_conditions(memory.real, rules))
    }
    return tuple(
        sorted(merged.values(), key=lambda one: (-list(HealthAction).index(one.action), one.since))
    )


def idle_gpus(
    reading: ProbeReading, visible: str, reserved: bool, by_uuid: bool = True
) -> list[str]:
    """Return the UUIDs or numbers of the GPUs that no program uses.

    ``visible``: the node's list of GPUs; empty: all. Unless the node is ``reserved`` for checks,
    leave out GPUs that allow only one process. A check would lock a starting job out.
    """
    names = [
        gpu.get("uuid") if by_uuid else index
        for index, gpu in reading.get("gpu", {}).items()
        if not visible or {index, gpu.get("uuid")} & set(visible.split(","))
        if not gpu.get("mig") and (reserved or not gpu.get("exclusive"))
        if gpu.get("processes") == 0 and gpu.get("memory_percent", 0) < IDLE_MEMORY_PERCENT
    ]
    return [name for name in names if name]


def _usage(reading: ProbeReading) -> Usage:
    host = reading.get("host", {}).get("", {})
    free_mb = next(
        (
            disk.get("free_mb")
            for disk in reading.get("disk", {}).values()
            if disk.get("use") == "temporary"
        ),
        None,
    )
    names = [one.name for one in fields(GpuUsage)[1:]]
    gpus = tuple(
        GpuUsage(int(index), *map(gpu.get, names)) for index, gpu in reading.get("gpu", {}).items()
    )
    return Usage(
        host.get("cpu_percent"),
        host.get("memory_percent"),
        None if free_mb is None else round(free_mb / 1024, 1),
        gpus,
    )


class WarmLauncherManager:
    """Starts a node's warm launchers while it is idle, ends them, and reports their memory.

    ``wanted``: the frameworks that the operator allows. ``ahead``: import them before a job
    asks. ``latest``: what ``tend`` saw last."""

    def __init__(self, folder: Path, wanted: Sequence[str], ahead: bool = True) -> None:
        self._folder = folder
        self._wanted = wanted
        self._launchers = {name: WarmLauncher(folder, name) for name in wanted if ahead}
        self._retry_at: dict[str, float] = {}
        self.latest: tuple[WarmUsage, ...] = ()

    def tend(self, usage: Usage, release_gpus: bool = False) -> None:
        """Apply the rules once. May hang on a sick disk.

        ``release_gpus``: end those with libraries. A library that has counted the GPUs keeps their
        files open, which prevents a reset.
        """
        memory_percent = max(usage.memory_percent or 0.0, cgroup_percent())
        try:
            register_node(self._folder)
            self.latest = trim_launchers(self._folder, self._wanted, memory_percent, release_gpus)
            expire_warm_cgroups(memory_percent >= SHORT_MEMORY_PERCENT)
            if (
                self._launchers
                and usage.cpu_percent is not None
                and usage.memory_percent is not None
            ):
                self._start_next(usage.cpu_percent, memory_percent)
        except FAILURES as error:
            _log.warning("cannot tend the warm launchers: %s", error)

    def _start_next(self, cpu_percent: float, memory_percent: float) -> None:
        now = time.monotonic()
        ready = {
            name: launcher.is_ready
            for name, launcher in self._launchers.items()
            if launcher.process() is not None
        }
        self._retry_at = {name: at for name, at in self._retry_at.items() if at > now}
        self._retry_at |= {name: now + RETRY_S for name in ready if not ready[name]}
        possible = [
            name
            for name in self._wanted
            if name not in self._retry_at and find_spec(str(FRAMEWORKS[name].module))
        ]
        possible = [name for name in possible if self._launchers[name].unusable is None]
        has_jobs = any(any(root.glob("job-*")) for root in (SHM, *list_user_folders(SHM)))
        name = choose_framework_to_warm(possible, ready, has_jobs, cpu_percent, memory_percent)
        if name is not None:
            self._retry_at[name] = now + RETRY_S
            self._launchers[name].start()
