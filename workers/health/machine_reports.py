"""PURE: combines what the monitors of one machine find.

Each worker has a monitor, because a container sees only its own GPUs and disks. A report's
``memory`` is its monitor's saved state, which the server hands to the next monitor.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from workers.contract.health import (
    CheckResult,
    CheckStatus,
    GpuUsage,
    HealthAction,
    HealthReport,
    Usage,
)
from workers.health.monitor_state import dump_monitor_state, load_monitor_state
from workers.health.tracking import renumber_gpus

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
