"""PURE: combines what the monitors of one machine find.

Each worker has its own, because a container sees only its own GPUs and disks.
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

_WORST_FIRST = (CheckStatus.FAILED, CheckStatus.UNKNOWN, CheckStatus.PASSED, CheckStatus.SKIPPED)


def merge_reports(reports: Mapping[str, HealthReport]) -> HealthReport:
    """Return the report of a machine.

    ``reports``: at least one, by Ray's node id, the newest worker last.
    """
    each = list(reports.values())
    mildest_first = sorted(
        (one for report in each for one in report.conditions),
        key=lambda one: list(HealthAction).index(one.action),
    )
    return replace(
        each[-1],
        conditions=tuple({(one.type, one.subject): one for one in mildest_first}.values()),
        memory=add_conditions(each[-1].memory, [report.memory for report in each[:-1]]),
        settled=all(report.settled for report in each),
        notice=next((report.notice for report in reversed(each) if report.notice), None),
        unavailable_checks=tuple(
            dict.fromkeys(text for report in each for text in report.unavailable_checks)
        ),
        storage_mount=",".join(report.storage_mount for report in each),
        parts=tuple(reports.items()),
    )


def add_conditions(memory: str, others: Iterable[str]) -> str:
    """Return ``memory`` with the conditions of the ``others`` that are of the same boot."""
    own = load_monitor_state(memory)
    states = (renumber_gpus(load_monitor_state(other).real, own.real.slots) for other in others)
    onsets = {
        key: onset
        for state in states
        if state.boot_id == own.real.boot_id
        for key, onset in state.onsets.items()
    }
    return dump_monitor_state(replace(own, real=replace(own.real, onsets=onsets | own.real.onsets)))


def forget_inventory(memory: str) -> str:
    """Return ``memory`` for a worker with other devices, which must not miss those of its
    sibling.
    """
    own = load_monitor_state(memory)
    return dump_monitor_state(replace(own, real=replace(renumber_gpus(own.real, ()), inventory={})))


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
    for gpu in (gpu for sample in samples for gpu in sample.gpus):
        key = gpu.uuid or gpu.index
        if key not in gpus or gpu.job_id is not None:
            gpus[key] = gpu
    return replace(
        samples[0], gpus=tuple(replace(gpu, index=index) for index, gpu in enumerate(gpus.values()))
    )
