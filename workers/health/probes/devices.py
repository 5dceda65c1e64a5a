"""Polls a device, which is this machine or a recording.

Both go through the same child processes, deadlines and rules.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from keepstep.accelerators.vendors import detect_vendor
from workers.health.child_client import IsolatedProbe
from workers.health.probes.kernel_log import KernelLog
from workers.health.recording import PlaybackState
from workers.health.signals import PROBES, ProbeReading
from workers.health.tracking import HealthPoll, KernelLogLine
from workers.system.clock import seconds_since_boot
from workers.system.processes import SHM, TMP

WAIT_S = 1.0  # for each probe; a later answer counts for the next poll
IDLE_MEMORY_PERCENT = 5  # in a container, NVML does not list the processes of other containers
NO_GPUS: ProbeReading = {"driver": {"": {"gpus": 0, "error": ""}}, "gpu": {}}


class MonitoredDevice:
    """Reads a real or recorded device through isolated probes.

    ``latest``: the newest reading of each signal whose probe works.
    """

    def __init__(self, timeout_s: float) -> None:
        self._probes = {name: IsolatedProbe(timeout_s) for name in PROBES}
        self.latest: ProbeReading = {}

    def _read(self, calls: dict[str, tuple[Any, ...]], known: ProbeReading) -> ProbeReading:
        """Make one call in each of these probes.

        Return their readings, their own health, and what is ``known`` without them.
        """
        reading = dict(known)
        for name, call in calls.items():
            reading |= self._probes[name].read(WAIT_S, *call)
        reading["probe"] = {
            f"{name} probe": {"name": name, **self._probes[name].status} for name in calls
        }
        self.latest = {
            name: values
            for name, values in (self.latest | reading).items()
            if name not in self._unreadable
        }
        return reading

    @property
    def _unreadable(self) -> frozenset[str]:
        return frozenset(
            signal
            for name, probe in self._probes.items()
            if probe.status.get("failures")
            for signal in PROBES[name]
        )

    @property
    def _tried_gpus(self) -> bool:
        """The kernel log waits for this, because its lines name GPUs only by address."""
        return "driver" in self.latest or "driver" in self._unreadable

    @property
    def complete(self) -> bool:
        """Whether every probe has answered, or has failed more than once."""
        return all(
            PROBES[name][0] in self.latest or probe.status.get("failures", 0) > 1
            for name, probe in self._probes.items()
        )

    def close(self) -> None:
        for probe in self._probes.values():
            probe.close()


class RealDevice(MonitoredDevice):
    """This machine. ``storage``: URL or folder of the installation's storage."""

    def __init__(self, timeout_s: float, storage: str = "") -> None:
        super().__init__(timeout_s)
        self._log = KernelLog()
        self._events = IsolatedProbe(timeout_s)
        self._events_error: str | None = None  # None: not tried yet
        folder = storage.removeprefix("file://")
        shared = {folder: "storage"} if folder.startswith("/") else {}
        self._folders = shared | {str(SHM.parent): "shared_memory", str(TMP.parent): "temporary"}

    def poll(
        self, now: float, clock_offset_s: float | None = None, release_gpus: bool = False
    ) -> HealthPoll:
        calls: dict[str, tuple[Any, ...]] = {
            "host": ("probes.host.read_host",),
            "disks": ("probes.host.read_disks", self._folders),
        }
        vendor = detect_vendor()
        if vendor:
            calls["gpus"] = (f"probes.{vendor.probe}.read_gpus", release_gpus)
        clock: ProbeReading = (
            {}
            if clock_offset_s is None
            else {"clock": {"": {"offset_seconds": round(abs(clock_offset_s), 1)}}}
        )
        reading = self._read(calls, clock if "gpus" in calls else clock | NO_GPUS)
        lines, error = self._lines()
        log = reading["probe"]["kernel log"] = {"name": "kernel", "error": error, "gpus_known": 0}
        xids = []
        if error and vendor and vendor.logs_xids:
            xids = self._read_events(release_gpus)
            log["events_error"] = self._events_error or ""
            log["gpus_known"] = len(self.latest.get("gpu", {})) if self._events_error else 0
        else:
            self._events.close()
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return HealthPoll(
            now, boot_id, seconds_since_boot(), reading, self._unreadable, lines, xids
        )

    def _read_events(self, release_gpus: bool) -> list[str]:
        """Return the new XIDs from NVML's events.

        Their reader would block a reset, so it pauses while an idle node awaits its repair.
        """
        is_idle = all(
            gpu.get("memory_percent", 0) < IDLE_MEMORY_PERCENT
            for gpu in self.latest.get("gpu", {}).values()
        )
        if release_gpus and is_idle:
            self._events.close()
            self._events_error = self._events_error or ""
            return []
        answer = self._events.read(WAIT_S, "probes.xid_events.read_xids").get("events", {}).get("")
        self._events_error = (
            answer["error"] if answer else self._events.status.get("error") or self._events_error
        )
        return answer["lines"] if answer else []

    @property
    def complete(self) -> bool:
        needs_events = "events_error" in self.latest.get("probe", {}).get("kernel log", {})
        return super().complete and not (needs_events and self._events_error is None)

    @property
    def storage_mount(self) -> str:
        disks = self.latest.get("disk", {}).values()
        return next(
            (
                f"{disk['mount']} {'ro' if disk['read_only'] else 'rw'}"
                for disk in disks
                if "mount" in disk
            ),
            "",
        )

    def _lines(self) -> tuple[list[KernelLogLine] | None, str]:
        try:
            return self._log.read() if self._tried_gpus else None, ""
        except OSError as error:
            return None, error.strerror or str(error)

    def close(self) -> None:
        super().close()
        self._log.close()
        self._events.close()


class RecordedDevice(MonitoredDevice):
    """Plays a recording through the probes."""

    def poll(self, now: float, moment: PlaybackState) -> HealthPoll:
        calls = {
            name: (
                "child.play",
                {signal: moment.reading[signal] for signal in signals},
                name in moment.hanging_probes,
            )
            for name, signals in PROBES.items()
        }
        reading = self._read(calls, {"clock": moment.reading["clock"]})
        return HealthPoll(
            now,
            moment.boot_id,
            moment.uptime_s,
            reading,
            self._unreadable,
            moment.lines if self._tried_gpus else None,
        )
