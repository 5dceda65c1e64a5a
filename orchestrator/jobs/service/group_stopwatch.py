"""Measures how long this server has observed each group in its current state.

Deadlines use these monotonic durations instead of saved times. Time without a server or without
Ray must not count, because no request could reach the group.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from orchestrator.jobs.model.entities import Attempt, GroupPresence, GroupView
from orchestrator.jobs.model.states import AttemptState

AttemptKey = tuple[str, int]
# The most that counts between two observations; if more time passed, this server was suspended.
MAX_COUNTED_GAP_S = 10.0


@dataclass(frozen=True)
class _GroupTimes:
    """The durations that this server has measured for one group, up to its last observation."""

    at: float  # of that observation, on the monotonic clock
    state: AttemptState
    in_state_s: float = 0.0
    absent_s: float | None = None  # None: not absent


class GroupStopwatch:
    """Measures how long this server has observed each group in its current state."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._times: dict[AttemptKey, _GroupTimes] = {}

    def time(
        self,
        views: Mapping[AttemptKey, GroupView],
        attempts: Mapping[str, Attempt],
    ) -> dict[AttemptKey, GroupView]:
        """Return the newly observed ``views`` with how long each state has lasted."""
        now = self._monotonic()
        previous_times = self._times
        times = {}
        for key, view in views.items():
            job_id, _ = key
            times[key] = _advance_times(previous_times.get(key), view, attempts[job_id].state, now)
        # Replace the whole dict, because several threads may observe at the same time.
        self._times = times
        return {key: _with_times(view, times[key]) for key, view in views.items()}


def _with_times(view: GroupView, times: _GroupTimes) -> GroupView:
    absence = view.absence
    if absence is not None and times.absent_s is not None:
        absence = replace(absence, for_s=times.absent_s)
    return replace(view, in_state_s=times.in_state_s, absence=absence)


def _advance_times(
    last: _GroupTimes | None, view: GroupView, state: AttemptState, now: float
) -> _GroupTimes:
    """Return a group's durations after a new observation. ``last`` is None for the first one.

    - ``in_state_s``: how long its attempt has been in ``state``. For one that ends, only the time
      since its final save last made progress counts.
    - ``absent_s``: how long Ray has confirmed that the group is gone.
    """
    is_absent = view.presence is GroupPresence.ABSENT
    is_unknown = view.presence is GroupPresence.UNKNOWN
    if last is None:
        return _GroupTimes(now, state, absent_s=0.0 if is_absent else None)
    # A long gap means that this server was suspended, so only a part of it counts.
    passed_s = min(now - last.at, MAX_COUNTED_GAP_S)
    if state is not last.state:
        in_state_s = 0.0
    elif is_unknown:  # no request could reach the group, so this time does not count
        in_state_s = last.in_state_s
    else:
        in_state_s = last.in_state_s + passed_s
    if state is AttemptState.ENDING and view.report and view.report.save_idle_s is not None:
        in_state_s = min(in_state_s, view.report.save_idle_s)
    absent_s = None
    if is_absent:
        absent_s = 0.0 if last.absent_s is None else last.absent_s + passed_s
    return _GroupTimes(now, state, in_state_s, absent_s)
