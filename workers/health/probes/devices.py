"""Polls a device, which is this machine or a recording, and records this machine.

Both kinds go through the same child processes, deadlines and rules. A probe is such a child
process. Its reading has values by signal, such as "gpu", and subject, such as one GPU. Signals of
the whole node have the subject "".

The kernel log has the XIDs, NVIDIA's GPU errors. Reading it never blocks, so it needs no child.
"""

import os
import re
import time
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

from keepstep.system.accelerators.vendors import detect_vendor
from workers.health import signals
from workers.health.child_client import IsolatedProbe
from workers.health.recording import WHOLE_NODE, PlaybackState, make_merge_patch
from workers.health.rules import HealthConfig, passes_all_tests
from workers.health.signals import PROBES, ProbeReading
from workers.health.tracking import HealthPoll, KernelLogLine
from workers.system.clock import seconds_since_boot
from workers.system.processes import SHM, TMP

RECORD_BYTES = 8192  # the kernel refuses a read that is too short for a record
RECORDS_PER_POLL = 20_000
# Priority, number, microseconds since boot, flags; text.
_RECORD = re.compile(r"^\d+,(\d+),(\d+),[^;\n]*;(.*)", re.MULTILINE)


class KernelLog:
    """Follows the kernel log in /dev/kmsg."""

    def __init__(self) -> None:
        self._descriptor: int | None = None

    def read(self) -> list[KernelLogLine]:
        """Return the lines since the last call; at first, all that the kernel still has.

        Raises OSError.
        """
        if self._descriptor is None:
            self._descriptor = os.open("/dev/kmsg", os.O_RDONLY | os.O_NONBLOCK)
        records = []
        for _ in range(RECORDS_PER_POLL):
            try:
                records.append(os.read(self._descriptor, RECORD_BYTES))
            except BrokenPipeError:
                # The kernel overwrote unread records, and continues with its oldest.
                continue
            except BlockingIOError:
                break
            if not records[-1]:
                # Some containers put /dev/null there.
                raise OSError("/dev/kmsg is not the kernel's log")
        return parse_kmsg(b"".join(records), time.monotonic())

    def close(self) -> None:
        if self._descriptor is not None:
            os.close(self._descriptor)
            self._descriptor = None


def parse_kmsg(records: bytes, now: float) -> list[KernelLogLine]:
    """Return the lines in records of /dev/kmsg.

    ``now``: monotonic, like the kernel's timestamps.
    """
    return [
        KernelLogLine(int(number), age_s=now - int(microseconds) / 1e6, text=text)
        for number, microseconds, text in _RECORD.findall(records.decode(errors="replace"))
    ]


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

    def _read_probes(
        self, calls: dict[str, tuple[Any, ...]], other_signals: ProbeReading
    ) -> ProbeReading:
        """Make one call in each of these probes, and update ``latest``.

        ``calls``: for each probe, the function and its arguments. Return their readings, their own
        health as the signal "probe", and the ``other_signals``, which need no probe.
        """
        reading = dict(other_signals)
        for name, call in calls.items():
            reading |= self._probes[name].read(WAIT_S, *call)
        reading["probe"] = {
            f"{name} probe": {"name": name, **self._probes[name].status} for name in calls
        }
        # The values of a slow probe stay until its next answer. Those of a failing probe go.
        self.latest = {
            name: values
            for name, values in (self.latest | reading).items()
            if name not in self._unreadable_signals
        }
        return reading

    @property
    def _unreadable_signals(self) -> frozenset[str]:
        return frozenset(
            signal
            for name, probe in self._probes.items()
            if probe.status.get("failures")
            for signal in PROBES[name]
        )

    @property
    def _has_tried_gpus(self) -> bool:
        """Whether the GPU probe has answered or failed.

        We read the kernel log only after that, because its lines name GPUs only by address.
        """
        return "driver" in self.latest or "driver" in self._unreadable_signals

    @property
    def is_complete(self) -> bool:
        """Whether every probe has answered, or has failed more than once."""
        # A probe has answered if we have the first of its signals.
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
        self._kernel_log = KernelLog()
        self._events_probe = IsolatedProbe(timeout_s)
        self._events_error: str | None = None  # None: not tried yet
        # The folders whose disks we check, each with its use. The storage is among them only if it
        # is a local path, and not a bucket.
        folder = storage.removeprefix("file://")
        storage_folder = {folder: "storage"} if folder.startswith("/") else {}
        self._folders = storage_folder | {
            str(SHM.parent): "shared_memory",
            str(TMP.parent): "temporary",
        }

    def poll(
        self, now: float, clock_offset_s: float | None = None, release_gpus: bool = False
    ) -> HealthPoll:
        """Read this machine once. With ``release_gpus``, keep no GPU open, so it can be reset."""
        calls: dict[str, tuple[Any, ...]] = {
            "host": ("probes.host.read_host",),
            "disks": ("probes.host.read_disks", self._folders),
        }
        other_signals: ProbeReading = {}
        if clock_offset_s is not None:
            other_signals["clock"] = {"": {"offset_seconds": round(abs(clock_offset_s), 1)}}
        vendor = detect_vendor()
        if vendor:
            calls["gpus"] = (f"probes.{vendor.probe}.read_gpus", release_gpus)
        else:
            other_signals |= NO_GPUS
        reading = self._read_probes(calls, other_signals)

        lines, log_error = self._read_kernel_log()
        # Report the kernel log like a probe, so that users learn which faults go unseen.
        log_status = {"name": "kernel", "error": log_error, "gpus_known": 0}
        reading["probe"]["kernel log"] = log_status
        xids = []
        if log_error and vendor and vendor.logs_xids:  # then NVML's events stand in for the log
            xids = self._read_events(release_gpus)
            log_status["events_error"] = self._events_error or ""
            if self._events_error:  # the XIDs of this many GPUs go unseen
                log_status["gpus_known"] = len(self.latest.get("gpu", {}))
        else:
            self._events_probe.close()
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        return HealthPoll(
            now, boot_id, seconds_since_boot(), reading, self._unreadable_signals, lines, xids
        )

    def _read_events(self, release_gpus: bool) -> list[str]:
        """Return the new XIDs from NVML's events.

        The process that reads them would block a reset of the GPUs. So with ``release_gpus``, we
        end it once no job uses the GPUs. ``_events_error`` is None before the first try, and ""
        while no error is known.
        """
        is_idle = all(
            gpu.get("memory_percent", 0) < IDLE_MEMORY_PERCENT
            for gpu in self.latest.get("gpu", {}).values()
        )
        if release_gpus and is_idle:
            self._events_probe.close()
            self._events_error = self._events_error or ""
            return []
        reading = self._events_probe.read(WAIT_S, "probes.nvml.read_xids")
        answer = reading.get("events", {}).get("")
        if not answer:  # the probe is slow, or has failed
            self._events_error = self._events_probe.status.get("error") or self._events_error
            return []
        self._events_error = answer["error"]
        lines: list[str] = answer["lines"]
        return lines

    @property
    def is_complete(self) -> bool:
        """Whether all probes have had their chance, and NVML's events too if we need them."""
        needs_events = "events_error" in self.latest.get("probe", {}).get("kernel log", {})
        has_tried_events = self._events_error is not None
        return super().is_complete and (has_tried_events or not needs_events)

    @property
    def storage_mount(self) -> str:
        """A text that changes when the storage is mounted differently; empty if it is no disk."""
        for disk in self.latest.get("disk", {}).values():
            if "mount" in disk:  # only the reading of the storage's disk has this key
                mode = "ro" if disk["read_only"] else "rw"
                return f"{disk['mount']} {mode}"
        return ""

    def _read_kernel_log(self) -> tuple[list[KernelLogLine] | None, str]:
        """Return the new lines, or None if we did not read any. Also return the error, or ""."""
        # The log names GPUs only by address, so wait until the GPU probe has answered or failed.
        if not self._has_tried_gpus:
            return None, ""
        try:
            return self._kernel_log.read(), ""
        except OSError as error:
            return None, error.strerror or str(error)

    def close(self) -> None:
        super().close()
        self._kernel_log.close()
        self._events_probe.close()


class RecordedDevice(MonitoredDevice):
    """Plays a recording through the probes."""

    def poll(self, now: float, moment: PlaybackState) -> HealthPoll:
        """Let each probe answer with the recorded values, or hang if the recording says so."""
        # In each probe's process, ``child.play`` gets that probe's values and whether to hang.
        calls = {
            name: (
                "child.play",
                {signal: moment.reading[signal] for signal in signals},
                name in moment.hanging_probes,
            )
            for name, signals in PROBES.items()
        }
        reading = self._read_probes(calls, {"clock": moment.reading["clock"]})
        return HealthPoll(
            now,
            moment.boot_id,
            moment.uptime_s,
            reading,
            self._unreadable_signals,
            # As on a real machine, hold back the kernel log until the GPU probe has answered or
            # failed, because the log names GPUs only by address.
            moment.lines if self._has_tried_gpus else None,
        )


def record_device(config: HealthConfig, seconds: float) -> Iterator[dict[str, Any]]:
    """Yield a frame for each poll that finds a change.

    A frame has its time, and either the changed values or one line of the kernel log. Polls for
    ``seconds``, and at least until every probe has had its chance.
    """
    previous_values: dict[str, Any] = {"hanging_probes": []}
    began = time.monotonic()
    elapsed_s = 0.0
    with closing(RealDevice(config.probe_timeout_seconds)) as device:
        while True:
            poll = device.poll(time.time())
            lines = [line for line in poll.lines or () if _is_read_by_a_rule(line, config)]
            # A kernel line is dated to when it was logged, not to this poll.
            yield from (
                {"at": round(elapsed_s - line.age_s, 1), "kernel": [line.text]} for line in lines
            )
            values = previous_values | _as_frame(device.latest)
            changes = make_merge_patch(previous_values, values)
            if changes:
                yield {"at": round(elapsed_s, 1), **changes}
            if elapsed_s >= seconds and device.is_complete:
                return
            time.sleep(min(config.poll_seconds, max(0.1, seconds - elapsed_s)))
            previous_values = values
            elapsed_s = time.monotonic() - began


def _as_frame(reading: signals.ProbeReading) -> dict[str, Any]:
    """Return a reading in the form that a recording's file has.

    A reading is {signal: {subject: values}}, where a subject is a GPU, for example. A signal of the
    whole node has only the subject "", so the frame omits that level. The signal "probe" describes
    the probes themselves, and the frame only names those that have timed out.
    """
    frame: dict[str, Any] = {
        name: subjects[""] if name in WHOLE_NODE else subjects
        for name, subjects in reading.items()
        if name != "probe"
    }
    if "gpu" in frame:
        frame["gpu"] = {int(index): values for index, values in frame["gpu"].items()}
    return frame | {
        "hanging_probes": [
            probe["name"] for probe in reading["probe"].values() if probe.get("timeouts")
        ]
    }


def _is_read_by_a_rule(line: KernelLogLine, config: HealthConfig) -> bool:
    """Return whether a rule reacts to this line. We record no other, as it may be private."""
    signal = signals.parse_log_signal(line.text, slots=())
    return any(
        rule.signal == signal.name and passes_all_tests(signal, rule.when)
        for rule in config.rules.values()
    )
