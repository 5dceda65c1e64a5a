"""PURE: faults that are only played: a recorded device, and the drill ``gpu``.

A recording has what NVML, the kernel log and the host say over time. The drill is one line of the
kernel log. Both go through the node's real rules with a state of their own, so they neither hide a
real fault nor leave a trace.
"""

from dataclasses import dataclass, field, replace
from typing import Any

from workers.contract.health import GPU_DRILL, Condition
from workers.health.signals import ProbeReading
from workers.health.tracking import (
    HealthPoll,
    HealthRules,
    HealthState,
    KernelLogLine,
    apply_poll,
    list_conditions,
)

UPTIME_S = 86_400.0  # when playback starts, so that no rule is in its quiet time
WHOLE_NODE = ("host", "clock", "driver")  # signals without a subject
FrameValues = dict[str, Any]


@dataclass(frozen=True)
class Frame:
    """What changes ``at`` seconds after the start. None as a value removes it."""

    at: float
    host: FrameValues = field(default_factory=dict)
    clock: FrameValues = field(default_factory=dict)
    driver: FrameValues = field(default_factory=dict)
    gpu: dict[int, FrameValues | None] = field(default_factory=dict)
    disk: dict[str, FrameValues | None] = field(default_factory=dict)
    link: dict[str, FrameValues | None] = field(default_factory=dict)
    kernel: tuple[str, ...] = ()
    hanging_probes: tuple[str, ...] | None = None
    failing_checks: tuple[str, ...] | None = None
    reboot: bool = False

    @property
    def changes(self) -> dict[str, dict[str, FrameValues | None]]:
        """The changed values, by signal and subject."""
        gpus = {str(index): values for index, values in self.gpu.items()}
        return {"gpu": gpus, "disk": self.disk, "link": self.link} | {
            name: {"": getattr(self, name)} for name in WHOLE_NODE
        }


@dataclass(frozen=True)
class Recording:
    """The frames of a recorded device.

    ``id`` changes whenever the file is written, which starts the playback over.
    """

    id: str
    frames: tuple[Frame, ...]


@dataclass(frozen=True)
class PlaybackState:
    """The recorded device at one time. ``lines``: all since its last boot."""

    reading: ProbeReading
    lines: list[KernelLogLine]
    boot_id: str
    uptime_s: float
    hanging_probes: tuple[str, ...]
    failing_checks: tuple[str, ...]


def play_back_until(recording: Recording, at: float) -> PlaybackState:
    """Return the device ``at`` seconds after the start. After the last frame, it stays as it is."""
    past = [frame for frame in recording.frames if frame.at <= at]
    # Without a reboot, the device has been up for long, so that no rule waits for its start.
    booted_at = max((frame.at for frame in past if frame.reboot), default=-UPTIME_S)
    reading = apply_merge_patch({}, Frame(at=0).changes)  # every signal, without values
    lines: list[KernelLogLine] = []
    hanging_probes: tuple[str, ...] = ()
    failing_checks: tuple[str, ...] = ()
    for frame in past:
        reading = apply_merge_patch(reading, frame.changes)
        if frame.at >= booted_at:  # a reboot empties the kernel log
            for text in frame.kernel:
                lines.append(KernelLogLine(number=len(lines), age_s=at - frame.at, text=text))
        if frame.hanging_probes is not None:
            hanging_probes = frame.hanging_probes
        if frame.failing_checks is not None:
            failing_checks = frame.failing_checks
    # Unless the recording says otherwise, the driver works and finds all recorded GPUs.
    # A reading is keyed by signal and then by subject, where "" means the whole node.
    driver = reading["driver"][""]
    driver.setdefault("error", "")
    if not driver["error"]:
        driver.setdefault("gpus", len(reading["gpu"]))
    # The time of the boot also serves as the boot id.
    return PlaybackState(
        reading, lines, str(booted_at), at - booted_at, hanging_probes, failing_checks
    )


def apply_merge_patch(target: object, changes: FrameValues) -> FrameValues:
    """Apply changes as in JSON Merge Patch (RFC 7396)."""
    old = target if isinstance(target, dict) else {}
    merged = old | {
        key: apply_merge_patch(old.get(key), value) if isinstance(value, dict) else value
        for key, value in changes.items()
    }
    return {key: value for key, value in merged.items() if value is not None}


def make_merge_patch(old: FrameValues, new: FrameValues) -> FrameValues:
    """Return the changes with which ``apply_merge_patch`` turns ``old`` into ``new``."""
    changed = {key: new.get(key) for key in old | new if old.get(key) != new.get(key)}
    return {
        key: make_merge_patch(old.get(key, {}), value) if isinstance(value, dict) else value
        for key, value in changed.items()
    }


PCI_ADDRESS = "0000:3b:00"
XID_LINE = f"NVRM: Xid (PCI:{PCI_ADDRESS}): 79, GPU has fallen off the bus."
REMEDY = "Nothing to do. The drill ends by itself."


def play_gpu_drill(began_at: float, rules: HealthRules) -> list[Condition]:
    """Return the conditions that ``rules`` raise if GPU 0 falls off the bus at ``began_at``."""
    line = KernelLogLine(number=0, age_s=0.0, text=XID_LINE)
    poll = HealthPoll(began_at, boot_id="", uptime_s=0.0, lines=[line])
    state = apply_poll(HealthState(slots=(PCI_ADDRESS,)), poll, rules)
    return [
        replace(
            condition,
            # Its own subject keeps a real fault of GPU 0 from being taken for the drill's.
            subject=f"{condition.subject} (drill)",
            message=f"{condition.message} (drill)",
            remedy=REMEDY,
            latched=False,
            drill=GPU_DRILL,
        )
        for condition in list_conditions(state, rules)
    ]
