"""PURE: the saved state of a monitor, and how the monitors of one machine add up.

A report's ``memory`` is its monitor's state, which the server stores and hands to the next monitor.
Each worker of a machine has a monitor, because a container sees only its own GPUs and disks.
"""

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from workers.contract.health import (
    CheckResult,
    CheckStatus,
    GpuUsage,
    HealthAction,
    HealthReport,
    Usage,
)
from workers.health.tracking import ConditionOnset, HealthState, renumber_gpus


@dataclass(frozen=True)
class MonitorState:
    """The state that a monitor passes to its successor.

    A recorded device has a state of its own, so that a drill neither hides nor erases a real fault.
    """

    real: HealthState = field(default_factory=HealthState)
    recorded: HealthState = field(default_factory=HealthState)
    recording: str = ""  # the id of the recording that plays
    playing_since: float = 0.0  # Unix seconds


def dump_monitor_state(monitor_state: MonitorState) -> str:
    """Return the state as JSON.

    It holds two health states: "real" for the node's devices, and "recorded" for a recording that a
    drill plays. Their dicts have tuples as keys, so they need encoding.
    """
    encoded = {
        "real": _encode_state(monitor_state.real),
        "recorded": _encode_state(monitor_state.recorded),
    }
    return json.dumps(vars(monitor_state) | encoded, sort_keys=True)


def load_monitor_state(text: str) -> MonitorState:
    """Return the state that ``dump_monitor_state`` has written as ``text``.

    Invalid text gives an empty state, because a monitor that starts over is better than none.
    """
    try:
        plain = json.loads(text)
        return MonitorState(
            _decode_state(plain["real"]),
            _decode_state(plain["recorded"]),
            plain["recording"],
            plain["playing_since"],
        )
    except ValueError, KeyError, TypeError:
        return MonitorState()


def _encode_state(state: HealthState) -> dict[str, Any]:
    """Return the fields of a health state that the next monitor needs, in a form that JSON takes.

    JSON has no tuples as keys, so "onsets" and "events" become lists of (name, subject, value).
    """
    return {
        "boot_id": state.boot_id,
        "last_line": state.last_line,
        "from_nvml": state.from_nvml,
        "slots": state.slots,
        "inventory": state.inventory,
        "onsets": [(*key, asdict(onset)) for key, onset in sorted(state.onsets.items())],
        "events": [(*key, times) for key, times in sorted(state.events.items())],
    }


def _decode_state(plain: dict[str, Any]) -> HealthState:
    """Rebuild a health state from JSON, which has lists of (name, subject, value) for two dicts."""
    onsets = {(name, subject): ConditionOnset(**onset) for name, subject, onset in plain["onsets"]}
    events = {(name, subject): tuple(times) for name, subject, times in plain["events"]}
    return HealthState(
        plain["boot_id"],
        plain["last_line"],
        tuple(plain["slots"]),
        plain["inventory"],
        onsets,
        events,
        plain.get("from_nvml", {}),
    )


_WORST_FIRST = (
    CheckStatus.FAILED,
    CheckStatus.UNKNOWN,
    CheckStatus.BUSY,
    CheckStatus.PASSED,
    CheckStatus.SKIPPED,
)


def merge_reports(reports: Mapping[str, HealthReport]) -> HealthReport:
    """Combine the reports of a machine's workers into one.

    ``reports``: at least one, by Ray's node id, the newest worker last.
    """
    all_reports = list(reports.values())
    *older, newest = all_reports
    mildest_first = sorted(
        (condition for report in all_reports for condition in report.conditions),
        key=lambda condition: list(HealthAction).index(condition.action),
    )
    # If several workers report a condition, the worst one comes last and wins.
    conditions = {(condition.type, condition.subject): condition for condition in mildest_first}
    notices = [report.notice for report in all_reports if report.notice]
    unavailable = dict.fromkeys(
        text for report in all_reports for text in report.unavailable_checks
    )
    return replace(
        newest,
        conditions=tuple(conditions.values()),
        memory=add_conditions(newest.memory, [report.memory for report in older]),
        settled=all(report.settled for report in all_reports),
        notice=notices[-1] if notices else None,
        unavailable_checks=tuple(unavailable),
        # This text only has to change when the storage mount of any worker changes.
        storage_mount=",".join(report.storage_mount for report in all_reports),
        parts=tuple(reports.items()),
        repair_result=next(filter(None, (report.repair_result for report in all_reports)), None),
    )


def add_conditions(memory: str, others: Iterable[str]) -> str:
    """Add the conditions that other monitors have found since the same boot to a monitor's state.

    The arguments and the result are states as ``dump_monitor_state`` writes them.
    """
    state = load_monitor_state(memory)
    other_onsets = {}
    for other in others:
        # Each container numbers its GPUs differently, so translate to this monitor's numbers.
        # ``real`` is the state without the faults that drills simulate. Its ``onsets`` are the
        # conditions that hold now.
        other_health = renumber_gpus(load_monitor_state(other).real, state.real.slots)
        if other_health.boot_id == state.real.boot_id:
            other_onsets.update(other_health.onsets)
    health = replace(state.real, onsets=other_onsets | state.real.onsets)
    return dump_monitor_state(replace(state, real=health))


def forget_inventory(memory: str) -> str:
    """Return a monitor's saved state without its list of devices.

    It is for another worker on the same machine, which must not report those devices as missing.
    """
    state = load_monitor_state(memory)
    health = replace(renumber_gpus(state.real, slots=()), inventory={})
    return dump_monitor_state(replace(state, real=health))


def merge_checks(checks: Iterable[Sequence[CheckResult]]) -> tuple[CheckResult, ...]:
    """Return the worst result of each check."""
    by_name: dict[str, list[CheckResult]] = {}
    for results in checks:
        for result in results:
            by_name.setdefault(result.name, []).append(result)
    return tuple(
        min(results, key=lambda result: _WORST_FIRST.index(result.status))
        for results in by_name.values()
    )


def merge_usage(samples: Sequence[Usage]) -> Usage:
    """Return one sample with each GPU once.

    Every container counts its GPUs from 0, so these get new numbers.
    """
    if len(samples) == 1:
        return samples[0]
    gpus: dict[str | int, GpuUsage] = {}
    for sample in samples:
        for gpu in sample.gpus:
            key = gpu.uuid or gpu.index
            if key not in gpus or gpu.job_id is not None:  # prefer a sample that knows the job
                gpus[key] = gpu
    return replace(
        samples[0], gpus=tuple(replace(gpu, index=index) for index, gpu in enumerate(gpus.values()))
    )
