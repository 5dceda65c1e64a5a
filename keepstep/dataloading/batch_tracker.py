"""Follows the batches of one source to the training loop, so that a snapshot saves the position of
training.

A source, such as a loader, "hands out" a batch when it produces it. A "pass" is one iteration over
the source. A prefetcher may hold batches that training has not used yet, so training "lags" behind
the source. The "depth" is the number of batches that have reached the training thread, but still
wait in a prefetcher at the end of a step.

``thread_handover`` tells which batch has reached the training thread, and ``prefetch_depth`` tells
the depth. If they cannot tell, the position is a guess, and snapshots wait a few steps. After that,
the job gets a warning.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from threading import get_ident
from typing import Any

from keepstep.dataloading import thread_handover
from keepstep.dataloading.prefetch_depth import COMPARED_STEPS, PrefetchDepth
from keepstep.dataloading.random_draws import (
    PREFETCHER_DRAWS_WARNING,
    global_generator_states,
    has_drawn,
)

REMEMBERED_USED_BATCHES = 16  # we keep the positions of this many batches behind training
_CONSEQUENCE = "so a restart may skip or repeat samples"
UNKNOWN_BATCH_WARNING = (
    f"KeepStep cannot tell which batch of {{name}} training has reached, {_CONSEQUENCE}. "
    "Iterate over {name} in the training loop, or in one thread that hands each batch over "
    "through a queue.Queue"
)
UNKNOWN_DEPTH_WARNING = (
    "The steps fetch different numbers of batches from {name}. "
    f"KeepStep cannot tell how many wait in a prefetcher, {_CONSEQUENCE}. "
    "State that number before run.restore with keepstep.data.set_prefetch_depth({name}, N). "
    "Without a prefetcher, it is 0"
)
READ_BEFORE_RESTORE_WARNING = (
    f"The script began to read {{name}} before run.restore, {_CONSEQUENCE}. "
    "Create iterators, prefetchers and threads after run.restore"
)
OTHER_PROCESS_WARNING = (
    f"Another process reads {{name}}, where KeepStep cannot follow it, {_CONSEQUENCE}. "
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
        self.handed_out = 0  # how many batches the source has produced
        self.last_trained_batch = 0  # the last batch that training has used
        self._surely_trained_batch = 0  # a lower bound for it, while that is an estimate
        self.depth = PrefetchDepth()

        self.is_threaded = False  # a thread other than the training thread has fetched
        self._training_thread_fetches = False
        self._pid = os.getpid()
        self._training_thread = get_ident()
        self._newest_batch_by_thread: dict[int, int] = {}
        # The newest batch that had reached the training thread when the last step finished.
        self._received_at_last_step = 0
        # The last step had batches to train on: it received new ones, or some seemed to be waiting.
        self._last_step_had_batches = False
        self._guessed_steps = 0  # steps in a row with a guessed position
        self._first_step_fetched_nothing = False

        # A pass is one iteration over the source. These are the last batches of recent passes.
        self._pass_end_batches: set[int] = set()
        self._last_pass_end_batch = 0
        # At the last step, the source had nothing left for a prefetcher.
        self._source_was_exhausted = False
        # No step has finished in the middle of a pass so far, as with validation data.
        self.only_whole_passes = True
        self.began_at_end = False  # the first pass had no batch left

        # The global random state before the first batch. None once we have stopped comparing.
        self._initial_rng_states: dict[str, Any] | None = None
        # Random numbers were drawn while the source prepared the first batch.
        self._drew_for_first_batch = False
        # Random numbers were drawn up to the second batch, or up to the handover of the first.
        self._drew_before_second_batch = False

    @property
    def may_lag(self) -> bool:
        """Whether training may be behind the batches that were handed out.

        False once we know that training uses each batch as soon as it is handed out.
        """
        return self.is_threaded or self.depth.is_counting or bool(self.depth.value)

    @property
    def is_guessed(self) -> bool:
        return self._guessed_steps > 0

    @property
    def may_clear_up(self) -> bool:
        """Whether the position is a guess that the next steps may settle.

        That is so while a prefetcher runs empty at the end of a pass, and during the first
        ``COMPARED_STEPS`` guessed steps, in which the depth may still become known.
        """
        is_running_empty = (
            self._source_was_exhausted and self.last_trained_batch < self._received_at_last_step
        )
        # Only the source's next pass settles an overestimate. Don't wait for that pass if the last
        # step had no batches of this source, because the loop has then turned to other data.
        is_set_aside = self._may_overestimate and not self._last_step_had_batches
        return is_running_empty or (0 < self._guessed_steps <= COMPARED_STEPS and not is_set_aside)

    @property
    def _may_overestimate(self) -> bool:
        """Whether a prefetcher that runs empty may still hold batches that count as trained.

        We cannot count a step's batches then, and it may have used fewer than all steps before.
        """
        is_estimated = self._source_was_exhausted and self.depth.value is not None
        return is_estimated and self.last_trained_batch > self._surely_trained_batch

    @property
    def oldest_needed(self) -> int:
        """The first batch whose position a snapshot may still ask for.

        It lies a fixed margin before ``last_trained_batch``. We also subtract the largest possible
        depth, because ``last_trained_batch`` may go back that far once we learn the depth. The
        depth is at most what one of the first steps has fetched.
        """
        return (
            self.last_trained_batch
            - REMEMBERED_USED_BATCHES
            - max(self.depth.first_fetch_counts, default=0)
        )

    def needs_history(self) -> bool:
        """Return whether the caller must remember the source's position after each batch.

        That is so if a snapshot may later ask for a position that the source has already passed.
        """
        return self.may_lag or get_ident() != self._training_thread

    def note_fetching_thread(self) -> None:
        """Note whether the caller is another thread. Call it before the source moves."""
        if get_ident() != self._training_thread:
            self.is_threaded = True

    def begin_fetch(self) -> None:
        """Note which thread fetches, and record the global random state before the first batch.

        Call it before the source prepares a batch, at least the first one.
        """
        self.note_fetching_thread()
        if not self.handed_out:
            self._initial_rng_states = global_generator_states()

    def hand_out(self) -> None:
        """Count a batch. Call it in the thread that fetches."""
        number = self.handed_out + 1
        self.handed_out = number
        # A fork counts in its own copy of this tracker, which the rank never sees.
        if os.getpid() != self._pid:
            self.warn(OTHER_PROCESS_WARNING)
        if get_ident() == self._training_thread:
            self._training_thread_fetches = True
            self._note_draws(number)
        else:
            self.is_threaded = True
            # Have ``_receive`` called in each thread that gets this batch through a queue.
            thread_handover.note_arrival(self._receive, number)
        # In both cases, the batch has now reached the fetching thread itself.
        self._receive(number, in_order=False)

    def _note_draws(self, batch_number: int) -> None:
        """Note whether random numbers were drawn since ``begin_fetch`` of the first batch.

        ``_warn_about_draws`` tells from the two flags whether a prefetcher drew them. Only draws
        before training has its first batch show that, so we stop comparing at the second batch.
        With a fetching thread, we compare only once, when the first batch reaches training.
        """
        if self._initial_rng_states is None:
            return
        rng_states = global_generator_states()
        # Another thread may have set the initial states to None by now. That counts as no draw.
        if has_drawn(self._initial_rng_states, rng_states):
            if batch_number == 1:
                self._drew_for_first_batch = True
            self._drew_before_second_batch = True
        if batch_number > 1 or self.is_threaded:
            self._initial_rng_states = None

    def end(self) -> None:
        """Note that a pass over the source has ended."""
        self._last_pass_end_batch = self.handed_out
        # Stop comparing the random state, because the next pass draws its seed.
        self._initial_rng_states = None
        if not self.handed_out:
            self.began_at_end = True
        # If training may lag, it reaches the end of this pass only later, so remember that batch.
        if self.may_lag:
            self._pass_end_batches.add(self.handed_out)

    def _receive(self, number: int, in_order: bool) -> None:
        """Note that batch ``number`` has reached the calling thread.

        ``in_order``: it came through a queue, so it should be the newest batch so far.
        """
        thread = get_ident()
        is_training_thread = thread == self._training_thread
        newest = self._newest_batch_by_thread.get(thread, 0)
        was_overtaken = number < newest and in_order
        if was_overtaken and is_training_thread and not self._training_thread_fetches:
            # Fetching threads overtake each other, so the newest batch no longer tells which ones
            # training has used.
            self.warn(UNKNOWN_BATCH_WARNING)
        if number > newest:
            self._newest_batch_by_thread[thread] = number
            # Another thread has handed the first batch over. Training has not used a batch yet, so
            # we attribute any random numbers so far to the prefetcher.
            if is_training_thread and self.is_threaded and self._initial_rng_states is not None:
                self._note_draws(batch_number=1)

    def used(self) -> int:
        """Return the number of the last batch that the calling thread is done with.

        A prefetching thread is done with all batches that were handed out. Any other thread gets
        the position of training: that of the last step, or a later one if the training thread has
        received more batches since.
        """
        if not self.may_lag:
            return self.handed_out
        thread = get_ident()
        is_prefetch_thread = (
            thread != self._training_thread and thread in self._newest_batch_by_thread
        )
        if is_prefetch_thread:
            return self.handed_out
        if self.changed_since_step():
            received = self._newest_batch_by_thread[self._training_thread]
            return max(self.last_trained_batch, received - (self.depth.value or 0))
        return self.last_trained_batch

    def passed(self) -> int:
        """Like ``used``, but an epoch counts as over once its last batch has arrived.

        The loop may skip that batch.
        """
        received = self._newest_batch_by_thread.get(get_ident(), 0)
        return received if received in self._pass_end_batches else self.used()

    def changed_since_step(self) -> bool:
        """Return whether a batch has reached the training thread since the last step."""
        return (
            self._newest_batch_by_thread.get(self._training_thread, 0)
            != self._received_at_last_step
        )

    def is_inside_step(self) -> bool:
        """Return whether training has taken a batch for a step that has not finished yet.

        Whole passes since the last step do not count, because they are a validation.
        """
        if not self.changed_since_step():
            return False
        received = self._newest_batch_by_thread[self._training_thread]
        is_validation = self.only_whole_passes and received == self._last_pass_end_batch
        return not is_validation

    def step_finished(self, is_idle: bool) -> None:
        """Work out which batch training has reached after a step, and warn if we cannot tell.

        ``is_idle``: the step has taken its batches from other sources. There are four cases:

        - Nothing prefetches, so training has used all batches that it has received.
        - Another thread fetches, but we have seen no batch reach training. We can only guess.
        - Batches have reached training, but some may wait in a prefetcher. We subtract its depth.
        - No step has used this source yet, or it is empty.
        """
        # The thread that reports steps is the one that trains, even if another has created us.
        self._training_thread = get_ident()
        received = self._newest_batch_by_thread.get(self._training_thread, 0)
        if received:
            # Stop comparing the random state, because the step itself may have drawn numbers.
            self._initial_rng_states = None
        if received != self._last_pass_end_batch:
            self.only_whole_passes = False
        self._last_step_had_batches = self.last_trained_batch < received

        if not self.may_lag:
            self.last_trained_batch = received
            # Measuring the depth has ended, so nothing can confirm an earlier guess any more. Keep
            # counting such steps, which leads to the warning below.
            if self.is_guessed:
                self._guessed_steps += 1
        elif self.is_threaded and self.handed_out and not received:
            # The batches come another way than through a queue. Guess one batch per step.
            self.last_trained_batch = min(self.last_trained_batch + 1, self.handed_out)
            self._guessed_steps += 1
        elif received:
            self._measure_prefetch_depth(received, is_idle)
            is_certain = self._advance_trained_batch(received, is_idle)
            self._guessed_steps = 0 if is_certain else self._guessed_steps + 1
            self._warn_about_draws()
        else:
            self._first_step_fetched_nothing = True
        self._received_at_last_step = received

        # The script can do nothing about an overestimate, so only a restart from one warns.
        has_guessed_for_long = self._guessed_steps > COMPARED_STEPS and not self._may_overestimate
        if has_guessed_for_long or self.depth.is_contradicted:
            self.warn(UNKNOWN_DEPTH_WARNING if received else UNKNOWN_BATCH_WARNING)

    def _measure_prefetch_depth(self, received: int, is_idle: bool) -> None:
        """Tell ``depth`` how many batches this step has fetched, if the step is a typical one.

        ``received`` is the newest batch that has reached the training thread. Steps in which a
        prefetcher runs empty or fills up again are not typical.
        """
        depth = self.depth
        fetched = received - self._received_at_last_step
        is_exhausted = received in self._pass_end_batches
        # Two patterns suggest validation data: the step has not used this source at all, or it has
        # read the source again after a whole pass.
        was_left_unused = not fetched and (is_idle or self._first_step_fetched_nothing)
        repeats_whole_pass = fetched > 0 and self._source_was_exhausted and self.only_whole_passes
        is_first_measurement = not depth.first_fetch_counts
        if (was_left_unused or repeats_whole_pass) and not depth.value:
            # No prefetcher holds batches of such data, so the measured depth is 0 for good.
            depth.counted = 0
            depth.is_counting = False
        elif is_first_measurement and is_exhausted:
            # The pass has ended before a prefetcher could fill up, so this count says nothing.
            # Rely on a stated or restored depth, if there is one.
            if depth.value is not None:
                depth.is_counting = False
        elif is_first_measurement:
            depth.add_step(fetched)
        elif not self._source_was_exhausted:
            # This is a later step, and it does not refill the prefetcher for a new pass. We may
            # learn only now that the previous step took the last batch of a pass. That step may
            # have found too few batches, and then its count must go.
            last_step_ended_pass = self._received_at_last_step in self._pass_end_batches
            if last_step_ended_pass:
                depth.drop_short_step()
            if not is_exhausted and not is_idle:
                depth.add_step(fetched)
        self._source_was_exhausted = is_exhausted
        # Forget the ends of passes that training has left behind. Iterate over a copy, because a
        # fetching thread may add to the set.
        old_ends = [number for number in list(self._pass_end_batches) if number < received]
        self._pass_end_batches.difference_update(old_ends)

    def _advance_trained_batch(self, received: int, is_idle: bool) -> bool:
        """Set ``last_trained_batch`` after a step. Return whether it is certain, not a guess.

        ``received`` is the newest batch that has reached the training thread.
        """
        depth = self.depth.value
        if depth is None:
            # The depth is unknown, so guess that no batch waits in a prefetcher. That is certain
            # only if each step has read whole passes.
            self.last_trained_batch = received
            has_fetched = received > self._received_at_last_step
            return self.only_whole_passes and has_fetched and not self.is_guessed
        if self._source_was_exhausted:
            return self._estimate_trained_batch(received, depth, is_idle)
        # The prefetcher is full.
        self.last_trained_batch = max(0, received - depth)
        self._surely_trained_batch = self.last_trained_batch
        return True

    def _estimate_trained_batch(self, received: int, depth: int, is_idle: bool) -> bool:
        """Like ``_advance_trained_batch``, while the prefetcher may run empty at the end of a pass.

        Steps then use batches without fetching any, so we cannot count them. We assume that this
        step has used as many as the smallest one so far.
        """
        step_sizes = self.depth.batches_per_step
        smallest_step_size = min(step_sizes - {0}, default=1)
        estimate = max(received - depth, self.last_trained_batch + smallest_step_size)
        self.last_trained_batch = min(received, estimate)

        # A step uses at least one batch, unless it has trained on another source instead.
        may_have_used_none = is_idle and not self.only_whole_passes
        surely_used = 0 if may_have_used_none else 1
        lower_bound = max(received - depth, self._surely_trained_batch + surely_used)
        self._surely_trained_batch = min(received, lower_bound)
        if self._may_overestimate:
            return False
        return self.last_trained_batch == received or len(step_sizes) == 1

    def _warn_about_draws(self) -> None:
        """Warn once if a prefetcher draws random numbers ahead of training.

        The numbers are the prefetcher's if they were drawn before training got its first batch. A
        thread, or a prefetcher with a depth above 1, may prepare the second batch by then too.
        """
        depth = self.depth.value or 0
        if self.is_threaded or depth > 1:
            prefetcher_drew = self._drew_before_second_batch
        else:
            # With a depth of 1, the loop itself may draw before the second batch, as for dropout.
            prefetcher_drew = self._drew_for_first_batch and depth == 1
        is_training_data = not self.only_whole_passes
        if prefetcher_drew and not self.is_guessed and is_training_data:
            # Clear both flags, so that the warning does not repeat.
            self._drew_for_first_batch = False
            self._drew_before_second_batch = False
            self.warn(PREFETCHER_DRAWS_WARNING)
