"""Measures how long this server has observed each group in its current state, with the monotonic
clock.

Deadlines use these durations instead of saved times: the clocks of two servers may differ, and time
without a server or without Ray must not count, because no request could reach the group.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

from orchestrator.core.model.entities import Attempt, GroupPresence, GroupView
from orchestrator.core.model.states import AttemptState

AttemptKey = tuple[str, int]
# The most that counts between two observations; if more time passed, this server was suspended.
LONGEST_S = 10.0
BREAK_S = 30.0  # a longer time between two observations is a break in watching


@dataclass(frozen=True)
class _GroupTimes:
    at: float
    state: AttemptState
    in_state_s: float = 0.0
    absent_s: float | None = None  # None: not absent
    watched_s: float = 0.0
    unknown: bool = False


class GroupStopwatch:
    """Measures how long this server has observed each group in its current state."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._seen: dict[AttemptKey, _GroupTimes] = {}
        self._fence: int | None = None

    def time(
        self,
        views: Mapping[AttemptKey, GroupView],
        attempts: Mapping[str, Attempt],
        fence: int | None,
    ) -> dict[AttemptKey, GroupView]:
        """Return the newly observed ``views`` with how long each state has lasted.

        A new ``fence`` resets them, because another server may have led.
        """
        now = self._monotonic()
        before = self._seen if fence == self._fence else {}
        seen = {
            key: _advance_times(before.get(key), view, attempts[key[0]].state, now)
            for key, view in views.items()
        }
        # At once, for several may look at a time.
        self._seen = seen
        self._fence = fence
        return {key: _with_times(view, seen[key]) for key, view in views.items()}


def _with_times(view: GroupView, seen: _GroupTimes) -> GroupView:
    absence = view.absence
    if absence is not None and seen.absent_s is not None:
        absence = replace(absence, for_s=seen.absent_s)
    return replace(view, in_state_s=seen.in_state_s, absence=absence, watched_s=seen.watched_s)


def _advance_times(
    last: _GroupTimes | None, view: GroupView, state: AttemptState, now: float
) -> _GroupTimes:
    absent = view.presence is GroupPresence.ABSENT
    unknown = view.presence is GroupPresence.UNKNOWN
    if last is None:
        return _GroupTimes(now, state, absent_s=0.0 if absent else None, unknown=unknown)
    passed_s = min(now - last.at, LONGEST_S)
    in_state_s = (
        last.in_state_s + (passed_s if view.presence is not GroupPresence.UNKNOWN else 0.0)
        if state is last.state
        else 0.0
    )
    absent_s = None if not absent else 0.0 if last.absent_s is None else last.absent_s + passed_s
    watched_s = 0.0 if last.unknown or now - last.at > BREAK_S else last.watched_s + now - last.at
    return _GroupTimes(now, state, in_state_s, absent_s, watched_s, unknown)


class RemoteClock:
    """Computes the age of times that another machine reports.

    Its clock may differ: the smallest age ever seen counts as zero.
    """

    def __init__(self) -> None:
        self._reported: float | None = None
        self._moves = False
        self._offset = math.inf

    def age(self, reported: float | None, now: float) -> float | None:
        """Return the age of ``reported`` in seconds. ``now``: this machine's clock."""
        if reported is None:
            return None
        self._moves = self._moves or self._reported not in (None, reported)
        self._reported = reported
        self._offset = min(self._offset, now - reported)
        # Until the reported time has changed once, assume that both clocks agree.
        return now - reported - (self._offset if self._moves else min(self._offset, 0.0))
