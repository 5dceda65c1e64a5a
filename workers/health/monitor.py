"""The monitor of one node.

The server runs it as a Ray actor and calls ``poll`` every few seconds. It needs no Ray itself.

It keeps the normal CPU priority. On busy cores, a starved monitor would report probes that hang.

A *condition* is a fault that a rule has found. A *recording* is a file with a device's readings
over time, which a drill plays through the same rules.
"""

import itertools
import os
import queue
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass, fields, replace
from importlib.util import find_spec

from keepstep.system.accelerators.vendors import NVIDIA, detect_vendor
from workers.contract.health import (
    RECORDED_DRILL,
    RECORDED_MARK,
    SITE_CHECK,
    SITE_COMMANDS,
    CheckLevel,
    CheckResult,
    CheckStatus,
    Condition,
    GpuUsage,
    HealthAction,
    HealthReport,
    MonitorOrders,
    NodeFault,
    RepairResult,
    Usage,
    find_node_fault,
)
from workers.health import tracking
from workers.health.check_runner import CheckRunner, Rendezvous
from workers.health.child_client import ProbeProcess
from workers.health.monitor_state import MonitorState, dump_monitor_state, load_monitor_state
from workers.health.probes.devices import IDLE_MEMORY_PERCENT, RealDevice, RecordedDevice
from workers.health.probes.spot import CloudNoticeWatcher
from workers.health.recording import Recording, play_back_until, play_gpu_drill
from workers.health.rules import HealthConfig
from workers.health.signals import ProbeReading, list_unavailable_checks
from workers.health.site_commands import SiteCheck, SiteRepair
from workers.health.tracking import HealthState
from workers.system.network import PortBlock

NO_ORDERS = MonitorOrders()


@dataclass(frozen=True)
class Answer:
    """A monitor's health report, numbered and timestamped.

    ``number`` puts a monitor's answers in order.
    ``node_time``: Unix seconds on the node's clock.
    """

    number: int
    node_time: float
    report: HealthReport


@dataclass(frozen=True)
class _ServerPoll:
    """The arguments of the server's last poll. ``received_at``: monotonic."""

    now: float
    clock_offset_s: float | None
    recording: Recording | None
    orders: MonitorOrders
    received_at: float


class NodeMonitor:
    """Reports a node's health, and runs its active checks. It is thread-safe.

    ``storage``: the URL of the installation's storage.
    ``memory``: the monitor's state from this node's last report, see ``MonitorState``.
    ``name`` and ``node_id``: the node's name, and its id in Ray.

    Every ``now`` is the server's time. For drills, a monitor also plays a recorded device.
    """

    def __init__(
        self,
        config: HealthConfig,
        storage: str,
        memory: str = "",
        name: str = "",
        node_id: str = "",
    ) -> None:
        self._config = config
        self._storage = storage
        self._memory = load_monitor_state(memory)
        self._real = RealDevice(config.probe_timeout_seconds, storage)
        self._has_torch = find_spec("torch") is not None
        self._spot = CloudNoticeWatcher(config.cloud, config.metadata_url)
        self._site_check = SiteCheck(name, config.site_check_seconds, config.check_timeout_seconds)
        self._site_repair = SiteRepair(name, node_id)
        self._repair_result: RepairResult | None = None
        self._recorded: RecordedDevice | None = None
        self._failing_checks: tuple[str, ...] = ()
        # For each check, the last process that we killed because it took too long.
        self._killed: dict[str, ProbeProcess] = {}
        self._numbers = itertools.count()  # of our answers, so that the server can order them
        self._last_poll: _ServerPoll | None = None
        self._alerts = queue.SimpleQueue[Answer]()  # with a fault that a job has asked about
        self._lock = threading.RLock()  # guards the state and the devices
        self._checking = threading.Lock()  # held while active checks run

    def poll(
        self,
        now: float,
        clock_offset_s: float | None = None,
        recording: Recording | None = None,
        orders: MonitorOrders = NO_ORDERS,
    ) -> Answer:
        """Read the node, and its recorded device if it has one. Takes a few seconds at most."""
        with self._lock:
            self._last_poll = _ServerPoll(now, clock_offset_s, recording, orders, time.monotonic())
            rules = self._config.rules
            if (repaired_at := orders.repaired_at) is not None:
                self._update_states(lambda state: tracking.apply_repair(state, repaired_at, rules))
            state = self._memory.real
            # If a condition keeps jobs off the node, an operator may reset its GPUs. That fails
            # while we have them open.
            awaits_repair = any(
                condition.action in tracking.BLOCKING
                for condition in tracking.list_conditions(state, rules)
            )
            poll = self._real.poll(now, clock_offset_s, release_gpus=awaits_repair)
            self._site_check.poll(now)
            if values := self._site_check.values:
                poll = replace(poll, reading=poll.reading | {"check": {SITE_CHECK: values}})
            elif not self._site_check.command:  # this ends the conditions of an earlier command
                poll = replace(poll, reading=poll.reading | {"check": {}})
            self._memory = replace(self._memory, real=tracking.apply_poll(state, poll, rules))
            self._play(recording, now)
            self._repair_result = self._site_repair.follow(orders.repair)
            return self._answer(now)

    def read_fault(self) -> NodeFault | None:
        """Poll now, for a job that has just failed. Return why it must leave the node, if it must.

        The server gets that fault at once too, so that it places no job here before its next poll.
        """
        with self._lock:
            last = self._last_poll
            if last is None:  # only the server knows its time and its orders
                return None
            now = last.now + time.monotonic() - last.received_at
            answer = self.poll(now, last.clock_offset_s, last.recording, last.orders)
        fault = find_node_fault(
            condition
            for condition in answer.report.conditions
            if (condition.type, condition.subject) not in last.orders.ignored
        )
        if fault is not None:
            self._alerts.put(answer)
        return fault

    def await_alert(self, wait_s: float) -> Answer | None:
        """Return the next answer in which ``read_fault`` finds a fault; None after ``wait_s``."""
        try:
            return self._alerts.get(timeout=wait_s)
        except queue.Empty:
            return None

    def _play(self, recording: Recording | None, now: float) -> None:
        """Poll the recorded device. A new recording starts over, and None ends the playback."""
        recording_id = recording.id if recording else ""
        if recording_id != self._memory.recording:
            self._stop_playing()
            self._memory = MonitorState(
                self._memory.real, recording=recording_id, playing_since=now
            )
        if recording is not None:
            self._recorded = self._recorded or RecordedDevice(self._config.probe_timeout_seconds)
            playback = play_back_until(recording, now - self._memory.playing_since)
            state = tracking.apply_poll(
                self._memory.recorded, self._recorded.poll(now, playback), self._config.rules
            )
            self._memory = replace(self._memory, recorded=state)
            self._failing_checks = playback.failing_checks

    def _stop_playing(self) -> None:
        if self._recorded is not None:
            self._recorded.close()
        self._recorded = None
        self._failing_checks = ()

    def clear(self, now: float) -> Answer:
        """End all conditions, and return the new report."""
        with self._lock:
            self._update_states(lambda state: tracking.clear_conditions(state, self._config.rules))
            return self._answer(now, polled=False)

    def _update_states(self, update: Callable[[HealthState], HealthState]) -> None:
        memory = self._memory
        self._memory = replace(memory, real=update(memory.real), recorded=update(memory.recorded))

    def _answer(self, now: float, polled: bool = True) -> Answer:
        """Build the report from the current state. ``polled``: we have just read the devices."""
        monitor_state = self._memory
        rules = self._config.rules
        devices = [device for device in (self._real, self._recorded) if device is not None]
        # The report is ``settled`` if its lack of conditions can be trusted: every probe has had
        # its chance, and no bad signal is about to become a condition that takes the node out.
        has_pending_fault = any(
            tracking.has_pending_fault(state, rules)
            for state in (monitor_state.real, monitor_state.recorded)
        )
        awaits_site_check = self._site_check.command and self._site_check.values is None
        is_complete = all(device.is_complete for device in devices) and not awaits_site_check
        settled = polled and is_complete and not has_pending_fault
        # Merge the devices' readings, which have values by signal and then by subject. The recorded
        # device comes last, so each signal for which it has any values replaces the real one.
        reading = {
            name: subjects
            for device in devices
            for name, subjects in device.latest.items()
            if any(subjects.values())
        }
        drill_at = self._last_poll.orders.drill_at if self._last_poll else None
        played = [] if drill_at is None else play_gpu_drill(drill_at, rules)
        report = HealthReport(
            (*list_all_conditions(monitor_state, rules), *played),
            dump_monitor_state(monitor_state),
            now,
            _usage(reading),
            settled,
            self._spot.notice(),
            unavailable_checks=list_unavailable_checks(self._real.latest, self._has_torch),
            storage_mount=self._real.storage_mount,
            commands=tuple(name for name in SITE_COMMANDS if os.environ.get(name)),
            site_check_passed_at=self._site_check.passed_at,
            site_check_failed_at=self._site_check.failed_at,
            repair_result=self._repair_result,
        )
        return Answer(next(self._numbers), time.time(), report)

    def check(
        self, level: CheckLevel, use_gpus: bool, offered_gpus: int = 0
    ) -> tuple[CheckResult, ...]:
        """Run the active checks.

        ``use_gpus``: no job holds a GPU of this node. ``offered_gpus``: how many it offers to jobs.
        """
        with self._checking:
            reserved = level is CheckLevel.LOAD
            gpus = self._idle_gpus(reserved) if use_gpus else []
            checkable = checkable_gpus(self._real.latest, _visible_gpus(), reserved)
            left_out = min(offered_gpus, len(checkable)) - len(gpus)
            results = self._runner(gpus).run(level)
        return tuple(mark_left_out_gpus(result, left_out) for result in results)

    def offer_all_reduce(self, address: str, use_gpus: bool) -> Rendezvous | None:
        """Return where and how this node could meet another one; None: it has no PyTorch."""
        block = PortBlock(address)
        block.free()  # we only need a free port
        if not find_spec("torch"):
            return None
        return Rendezvous(address, block.port, gpus=len(self._idle_gpus()) if use_gpus else 0)

    def all_reduce(self, rendezvous: Rendezvous, node: int, address: str) -> CheckResult:
        """Be ``node`` 0 or 1 in an all-reduce of two nodes. ``address``: this node's."""
        gpus = self._idle_gpus() if rendezvous.gpus else []
        return self._runner(gpus).run_network_check(rendezvous, node, address)

    def _runner(self, gpus: list[str]) -> CheckRunner:
        return CheckRunner(self._config, self._storage, gpus, self._failing_checks, self._killed)

    def _idle_gpus(self, reserved: bool = False) -> list[str]:
        vendor = detect_vendor() or NVIDIA
        return idle_gpus(self._real.latest, _visible_gpus(), reserved, vendor.takes_uuids)

    def close(self) -> None:
        self._real.close()
        self._spot.close()
        self._site_check.close()
        self._stop_playing()


def list_all_conditions(memory: MonitorState, rules: tracking.HealthRules) -> tuple[Condition, ...]:
    """Return the real and the recorded conditions, the worst first."""

    def worst_and_oldest_first(condition: Condition) -> tuple[int, float]:
        return -list(HealthAction).index(condition.action), condition.since

    recorded = [
        replace(condition, message=f"{condition.message} {RECORDED_MARK}", drill=RECORDED_DRILL)
        for condition in tracking.list_conditions(memory.recorded, rules)
    ]
    real = tracking.list_conditions(memory.real, rules)
    # A real condition replaces the same recorded one.
    merged = {(condition.type, condition.subject): condition for condition in (*recorded, *real)}
    return tuple(sorted(merged.values(), key=worst_and_oldest_first))


def mark_left_out_gpus(result: CheckResult, left_out: int) -> CheckResult:
    """Keep the GPU check from passing if it left out any GPU, which may be the broken one."""
    is_fine = result.status in (CheckStatus.PASSED, CheckStatus.SKIPPED)
    if result.name != "gpu" or left_out <= 0 or not is_fine:
        return result
    message = f"left out {left_out} of the GPUs, which were in use or unreadable"
    return replace(result, status=CheckStatus.BUSY, message=message)


def _visible_gpus() -> str:
    return os.environ.get((detect_vendor() or NVIDIA).visible, "")


def checkable_gpus(reading: ProbeReading, visible: str, reserved: bool) -> list[str]:
    """Return the numbers of the GPUs that checks use if they are idle.

    ``visible``: the node's GPUs, separated by commas; empty for all. Unless the node is
    ``reserved`` for checks, leave out GPUs that allow only one process, because a check would lock
    a starting job out.
    """
    indexes = []
    for index, gpu in reading.get("gpu", {}).items():
        if visible and {index, gpu.get("uuid")}.isdisjoint(visible.split(",")):
            continue
        # KeepStep uses only whole GPUs, so always leave out those that MIG has partitioned.
        if not gpu.get("mig") and (reserved or not gpu.get("exclusive")):
            indexes.append(index)
    return indexes


def idle_gpus(
    reading: ProbeReading, visible: str, reserved: bool, by_uuid: bool = True
) -> list[str]:
    """Return the UUIDs or numbers of the ``checkable_gpus`` that no program uses."""
    names = []
    for index in checkable_gpus(reading, visible, reserved):
        gpu = reading["gpu"][index]
        # In a container, NVML hides the processes of other containers, so look at the memory too.
        is_idle = gpu.get("processes") == 0 and gpu.get("memory_percent", 0) < IDLE_MEMORY_PERCENT
        name = gpu.get("uuid") if by_uuid else index
        if is_idle and name:
            names.append(name)
    return names


def _usage(reading: ProbeReading) -> Usage:
    """Return how much of its CPU, memory, temporary disk and GPUs a node uses."""
    # A reading has values by signal, then by subject, such as a disk. The host's subject is "".
    host = reading.get("host", {}).get("", {})
    disks = reading.get("disk", {}).values()
    temporary_disk = next((disk for disk in disks if disk.get("use") == "temporary"), {})
    free_mb = temporary_disk.get("free_mb")
    free_gb = None if free_mb is None else round(free_mb / 1024, 1)
    # After its index, the fields of GpuUsage are named like the values of a reading.
    value_names = [field.name for field in fields(GpuUsage)[1:]]
    gpus = tuple(
        GpuUsage(int(index), *map(gpu.get, value_names))
        for index, gpu in reading.get("gpu", {}).items()
    )
    return Usage(host.get("cpu_percent"), host.get("memory_percent"), free_gb, gpus)
