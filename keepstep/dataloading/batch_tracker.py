"""Follows the batches of one source from its hands to the training loop, so that a snapshot saves
the position of training.

``thread_handover`` tells which batch has reached the training thread.
``prefetch_depth`` tells how many of those still wait in a prefetcher. If neither
can tell, snapshots wait a few steps. After that, the job gets a warning.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from threading import get_ident
from typing import Any

from keepstep.dataloading import thread_handover
from keepstep.dataloading.prefetch_depth import COMPARED_STEPS, PrefetchDepth
from keepstep.dataloading.random_draws import AHEAD, global_generator_states, has_drawn

REMEMBERED_AFTER = 16  # batches that training has used
WRONG = "so a restart may skip or repeat samples"
UNKNOWN = (
    f"KeepStep cannot tell which batch of {{name}} training has reached, {WRONG}. "
    "Iterate over {name} in the training loop, or in one thread that hands each batch over "
    "through a queue.Queue"
)
UNKNOWN_DEPTH = (
    "The steps fetch different numbers of batches from {name}. "
    f"KeepStep cannot tell how many wait in a prefetcher, {WRONG}. "
    "State that number before run.restore with keepstep.data.set_prefetch_depth({name}, N). "
    "Without a prefetcher, it is 0"
)
EARLY = (
    f"The script began to read {{name}} before run.restore, {WRONG}. "
    "Create iterators, prefetchers and threads after run.restore"
)
FORKED = (
    f"Another process reads {{name}}, where KeepStep cannot follow it, {WRONG}. "
    "Read it in a thread, or use a loader's num_workers"
)


class BatchTracker:
    """Tracks which batches of one source training has used.

    Create it in the training thread.

    ``warn`` takes a text with the placeholder {name}. Batches are numbered from 1.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.warn = warn
        self.order_warning: str | None = None  # see ``check_order``
        self.handed_out = 0
        self.threaded = False
        self._process = os.getpid()
        self._trainer = get_ident()
        self._received: dict[int, int] = {}  # thread -> the newest batch that has reached it
        self._at_step = 0  # that of the training thread, at the last step
        self._ends: set[int] = set()
        self._fetches_itself = False  # the training thread
        self.depth = PrefetchDepth()
        self.trained = 0  # the last batch that training has used
        self._doubts = 0  # steps in a row with a guessed position
        self._was_at_end = False  # at the last step, the source had nothing left for a prefetcher
        self._begins_late = False  # the first step has fetched nothing
        self._ended_at = 0  # the batch after which an iteration ended last
        self.only_whole_passes = True  # between all steps so far, as with validation data
        self.began_at_end = False  # the first iteration had no batch left
        # Before the first batch, until training gets that.
        self._generators: dict[str, Any] | None = None
        # For the first batch: in the source; up to the second batch or the handover.
        self._drew_inside = self._drew_between = False

    @property
    def may_lag(self) -> bool:
        """Whether training may be behind the batches that were handed out.

        False once we know that training uses each batch as soon as it is handed out.
        """
        return self.threaded or self.depth.is_counting or bool(self.depth.value)

    @property
    def is_guessed(self) -> bool:
        return self._doubts > 0

    @property
    def may_clear_up(self) -> bool:
        """Whether the position is a guess that the next steps may settle."""
        is_running_empty = self._was_at_end and self.trained < self._at_step
        return is_running_empty or 0 < self._doubts <= COMPARED_STEPS

    @property
    def oldest_needed(self) -> int:
        """The first batch whose position a snapshot may still ask for.

        While the depth is unknown, ``trained`` may go back.
        """
        return self.trained - REMEMBERED_AFTER - max(self.depth.counts, default=0)

    def needs_history(self) -> bool:
        """Whether a snapshot may need the position before a later batch than the one that this
        thread fetches now.
        """
        return self.may_lag or get_ident() != self._trainer

    def begin_fetch(self) -> None:
        """Record the global random state before the first batch.

        Call it before the source prepares a batch, at least the first one.
        """
        if not self.handed_out:
            self._generators = global_generator_states()

    def hand_out(self) -> None:
        """Count a batch. Call it in the thread that fetches."""
        self.handed_out = number = self.handed_out + 1
        if os.getpid() != self._process:
            self.warn(FORKED)
        if get_ident() == self._trainer:
            self._fetches_itself = True
            self._note_draws(number)
        else:
            self.threaded = True
            thread_handover.note_arrival(self._receive, number)
        self._receive(number, False)

    def _note_draws(self, number: int) -> None:
        if self._generators is None:
            return
        now = global_generator_states()
        if has_drawn(self._generators, now):  # another thread may have reached ``end`` meanwhile
            self._drew_inside |= number == 1
            self._drew_between = True
        if number > 1 or self.threaded:
            self._generators = None

    def end(self) -> None:
        """Note that an iteration over the source has ended."""
        # The next iteration draws its seed.
        self._ended_at = self.handed_out
        self._generators = None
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

    def used(self) -> int:
        """Return the last batch that the calling thread is done with: as of the last step, unless
        it has fetched more since.
        """
        if not self.may_lag or (get_ident() != self._trainer and get_ident() in self._received):
            return self.handed_out
        if self.changed_since_step():
            return max(self.trained, self._received[self._trainer] - (self.depth.value or 0))
        return self.trained

    def passed(self) -> int:
        """Like ``used``, but an epoch counts as over once its last batch has arrived.

        The loop may skip that batch.
        """
        received = self._received.get(get_ident(), 0)
        return received if received in self._ends else self.used()

    def changed_since_step(self) -> bool:
        return self._received.get(self._trainer, 0) != self._at_step

    def is_inside_step(self) -> bool:
        """Like ``changed_since_step``, but whole passes since the last step do not count: they are
        a validation.
        """
        return self.changed_since_step() and not (
            self.only_whole_passes and self._received[self._trainer] == self._ended_at
        )

    def step_finished(self, is_idle: bool) -> None:
        """Update the count of used batches after a step.

        ``is_idle``: the step has taken its batches from other sources.
        """
        self._trainer = get_ident()
        received = self._received.get(self._trainer, 0)
        self._generators = None if received else self._generators
        self.only_whole_passes &= received == self._ended_at
        if not self.may_lag:
            self.trained = received
            self._doubts += self.is_guessed
        elif self.threaded and not received:  # the batches come another way than through a queue
            self.trained = min(self.trained + 1, self.handed_out)
            self._doubts += 1
        elif received:
            self._count(received, is_idle)
            self._doubts = 0 if self._advance(received) else self._doubts + 1
            self._warn_about_draws()
        else:
            self._begins_late = True
        self._at_step = received
        if self._doubts > COMPARED_STEPS or self.depth.is_contradicted:
            self.warn(UNKNOWN_DEPTH if received else UNKNOWN)

    def _count(self, received: int, is_idle: bool) -> None:
        depth = self.depth
        count = received - self._at_step
        is_at_end = received in self._ends
        rests = not count and (is_idle or self._begins_late)
        repeats_pass = count > 0 and self._was_at_end and self.only_whole_passes
        if (rests or repeats_pass) and not depth.value:  # such as validation data
            depth.counted = 0
            depth.is_counting = False
        elif not depth.counts and is_at_end:  # a prefetcher could not fill up
            depth.is_counting &= depth.value is None
        elif not depth.counts:
            depth.add_step(count)
        elif not self._was_at_end:
            if self._at_step in self._ends:
                depth.drop_short_step()
            if not is_at_end and not is_idle:
                depth.add_step(count)
        self._was_at_end = is_at_end
        self._ends.difference_update([number for number in list(self._ends) if number < received])

    def _advance(self, received: int) -> bool:
        """Move ``trained``, and return whether it is certain."""
        depth = self.depth.value
        sizes = self.depth.sizes
        if depth is None:
            self.trained = received
            return self.only_whole_passes and received > self._at_step and not self.is_guessed
        if not self._was_at_end:
            self.trained = max(0, received - depth)
            return True
        # The prefetcher runs empty, so steps use batches without fetching any.
        self.trained = min(
            received, max(received - depth, self.trained + min(sizes - {0}, default=1))
        )
        return self.trained == received or len(sizes) == 1

    def _warn_about_draws(self) -> None:
        """Warn if a prefetcher draws.

        With a depth of 1, it may be the loop that drew before the second batch, for dropout.
        """
        depth = self.depth.value or 0
        drew = (
            self._drew_between if self.threaded or depth > 1 else self._drew_inside and depth == 1
        )
        if drew and not self.is_guessed and not self.only_whole_passes:
            self._drew_inside = self._drew_between = False
            self.warn(AHEAD)
