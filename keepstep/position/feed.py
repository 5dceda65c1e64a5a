"""Follows the batches of one source from its hands to the training loop, so that a snapshot saves the position of training.

``handover`` tells which batch has reached the training thread. ``lookahead`` tells how many of those still wait in a prefetcher. If neither
can tell, snapshots wait a few steps. After that, the job gets a warning.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Hashable
from threading import get_ident
from types import FrameType
from typing import Any

from keepstep.position import handover
from keepstep.position.draws import AHEAD, global_generators, has_drawn
from keepstep.position.lookahead import Lookahead, Step
from keepstep.position.signs import Prints, ScriptSigns, callers, prints_of

PATIENCE = 8  # steps, plus two for each batch of a prefetcher
REMEMBERED, REMEMBERED_AFTER = 1024, 16  # batches before and after training has used them
WRONG = "so a restart may skip or repeat samples"
UNKNOWN = (
    f"KeepStep cannot tell which batch of {{name}} training has reached, {WRONG}. "
    "Iterate over {name} in the training loop, or in one thread that hands each batch over through a queue.Queue"
)
EARLY = f"The script began to read {{name}} before run.restore, {WRONG}. Create iterators, prefetchers and threads after run.restore"
FORKED = f"Another process reads {{name}}, where KeepStep cannot follow it, {WRONG}. Read it in a thread, or use a loader's num_workers"


class Feed:
    """Create it in the training thread. ``warn`` takes a text with the placeholder {name}. Batches are numbered from 1."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.warn = warn
        self.handed_out = 0
        self.threaded = False
        self._process, self._trainer = os.getpid(), get_ident()
        self._received: dict[int, int] = {}  # thread -> the newest batch that has reached it
        self._at_step = 0  # that of the training thread, at the last step
        self._ends: set[int] = set()
        self._fetches_itself = False  # the training thread
        self.lookahead = Lookahead()
        self._doubts = 0  # steps in a row with a guessed position
        self._prints: dict[int, Prints] = {}
        self._paths: list[Hashable] = []
        self._fetched_by: list[FrameType] = []
        self._ended_at = 0  # the batch after which an iteration ended last
        self.only_whole_passes = True  # between all steps so far, as with validation data
        self.began_at_end = False  # the first iteration had no batch left
        self._generators: dict[str, Any] | None = None  # before the first batch, until training gets that
        self._drew_inside = self._drew_between = False  # for the first batch: in the source; up to the second batch or the handover

    @property
    def may_lag(self) -> bool:
        """False once we know that training uses each batch as soon as it is handed out."""
        return self.threaded or self.lookahead.calibrating or self.lookahead.ahead > 0

    @property
    def trained(self) -> int:
        return self.lookahead.trained

    @property
    def is_guessed(self) -> bool:
        return self._doubts > 0

    @property
    def may_clear_up(self) -> bool:
        """Whether the position is a guess that the next steps may settle."""
        return 0 < self._doubts <= PATIENCE + 2 * self.lookahead.ahead

    def needs_history(self) -> bool:
        """Whether a snapshot may need the position before a later batch than the one that this thread fetches now."""
        return self.may_lag or get_ident() != self._trainer

    def begin_fetch(self) -> None:
        """Call it before the source prepares a batch, at least the first one."""
        if not self.handed_out:
            self._generators = global_generators()

    def hand_out(self, batch: Any) -> None:
        """Count a batch. Call it in the thread that fetches."""
        self.handed_out = number = self.handed_out + 1
        if os.getpid() != self._process:
            self.warn(FORKED)
        if (self.lookahead.calibrating or self.lookahead.reads_values) and len(self._prints) < REMEMBERED:
            self._prints[number] = prints_of(batch)
        if get_ident() == self._trainer:
            self._fetches_itself = True
            self._note_draws(number)
        else:
            self.threaded = True
            handover.note(self._receive, number)
        self._receive(number, False)

    def _note_draws(self, number: int) -> None:
        if self._generators is None:
            return
        now = global_generators()
        if has_drawn(self._generators, now):  # another thread may have reached ``end`` meanwhile
            self._drew_inside |= number == 1
            self._drew_between = True
        if number > 1 or self.threaded:
            self._generators = None

    def end(self) -> None:
        """Note that an iteration over the source has ended."""
        self._ended_at, self._generators = self.handed_out, None  # the next iteration draws its seed
        self.began_at_end |= not self.handed_out
        if self.may_lag:
            self._ends.add(self.handed_out)

    def _receive(self, number: int, in_order: bool) -> None:
        thread = get_ident()
        newest = self._received.get(thread, 0)
        if number < newest and in_order and thread == self._trainer and not self._fetches_itself:
            self.warn(UNKNOWN)  # several threads overtake each other
        if number > newest:
            self._received[thread] = number
            if thread == self._trainer and self.threaded and self._generators is not None:
                self._note_draws(1)
            if thread == self._trainer and self.lookahead.calibrating and len(self._paths) < REMEMBERED:
                self._fetched_by = callers()
                self._paths.append(tuple((frame.f_code, frame.f_lineno) for frame in self._fetched_by))

    def used(self) -> int:
        """Return the last batch that the calling thread is done with: as of the last step, unless it has fetched more since."""
        if not self.may_lag or (get_ident() != self._trainer and get_ident() in self._received):
            return self.handed_out
        if self.changed_since_step():
            return max(self.trained, self._received[self._trainer] - self.lookahead.ahead)
        return self.trained

    def passed(self) -> int:
        """Like ``used``, but an epoch counts as over once its last batch has arrived. The loop may skip that batch."""
        received = self._received.get(get_ident(), 0)
        return received if received in self._ends else self.used()

    def changed_since_step(self) -> bool:
        return self._received.get(self._trainer, 0) != self._at_step

    def is_inside_step(self) -> bool:
        """Like ``changed_since_step``, but whole passes since the last step do not count: they are a validation."""
        return self.changed_since_step() and not (self.only_whole_passes and self._received[self._trainer] == self._ended_at)

    def step_finished(self) -> None:
        self._trainer = get_ident()
        received, lookahead = self._received.get(self._trainer, 0), self.lookahead
        count, self._at_step = received - self._at_step, received
        self._generators = None if received else self._generators
        self.only_whole_passes &= received == self._ended_at
        if not self.may_lag:
            lookahead.trained = received
        else:
            signs = ScriptSigns(self._prints, self._fetched_by)
            if self.threaded and not received:  # the batches come another way than through a queue
                held = [number for number in signs.held() if number > lookahead.trained]
                lookahead.trained, lookahead.certain = held[-1] if held else min(lookahead.trained + 1, self.handed_out), bool(held)
            else:
                lookahead.step_finished(Step(received, count, received in self._ends, self._paths), signs)
            self._warn_about_draws(signs)
            self._forget(lookahead.trained - REMEMBERED_AFTER if self.may_lag else received + 1)
        self._doubts = 0 if lookahead.certain else self._doubts + 1
        if self._doubts and not self.may_clear_up:
            self.warn(UNKNOWN)

    def _warn_about_draws(self, signs: ScriptSigns) -> None:
        """Warn if a prefetcher draws. Without one in between, it is the loop that drew after the first batch, for dropout."""
        is_ahead = (self.threaded or self.lookahead.ahead) and self.lookahead.certain and not self.only_whole_passes
        if is_ahead and (self._drew_inside or (self._drew_between and signs.may_buffer())):
            self._drew_inside = self._drew_between = False
            self.warn(AHEAD)

    def _forget(self, before: int) -> None:
        self._paths = []
        if not self.lookahead.calibrating:
            self._fetched_by = []
        for number in [number for number in list(self._prints) if number < before]:
            del self._prints[number]
        self._ends.difference_update([number for number in list(self._ends) if number < before])
