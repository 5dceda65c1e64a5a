"""Follows the loop of a Hugging Face Trainer, and brings it to a saved position.

The loop keeps its position in local variables, and its own resume differs by version. So after a
restart it begins at epoch 0, and gets empty windows of batches until it has caught up. Callbacks
don't see that. The loop's count of batches stays too low for the rest of that epoch. It decides two
things, which we correct: ``state.epoch``, and the update after a short last window.
"""

from __future__ import annotations

import inspect
import math
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import islice
from typing import Any, Protocol

from transformers import trainer as library
from transformers.trainer_utils import has_length

from keepstep.integrations.trainers.support import TrainerPatches
from keepstep.patches.patch import limit_to_thread
from keepstep.patches.transformers import EPOCH_METHOD, LOOP


@dataclass
class LoopPosition:
    epoch: int = 0
    batches: int = 0  # that were trained in this epoch
    inherited: int = 0  # of these, before the Trainer's own checkpoint from which the job began


class LoopListener(Protocol):
    """What a ``TrainerLoop`` calls as training proceeds."""

    def begin(self) -> None:
        """Restore the state and the loop's ``position``, or ``release`` the loop.

        The first batch comes next.
        """

    def batches(self, loader: Any) -> Iterator[Any]: ...
    def finish_step(self) -> None: ...
    def warn(self, lost: str, remedy: str) -> None: ...


class TrainerLoop:
    """One call of ``Trainer.train``.

    It changes nothing until it has a ``listener``. ``call`` is closed when ``train`` returns.
    """

    def __init__(self, trainer: Any, patches: TrainerPatches, call: ExitStack) -> None:
        self.listener: LoopListener | None = None
        self.position = LoopPosition()  # of training
        self.has_begun = False
        self.has_epoch_ended = False
        self.began_at = 0.0  # ``state.epoch``, as on_epoch_begin saw it
        self._trainer = trainer
        self._call = call
        self._reached = LoopPosition()  # by the Trainer's loop
        self._steps_per_epoch = 1
        self._length = 1  # of the epoch, in batches
        self._skipped = 0  # batches that the loop wanted to skip in this epoch
        self._hidden_steps = 0  # see ``start_at_zero``
        self._is_library_code = False
        self._is_partial = False  # this epoch began in another process
        self._is_empty = True  # the loop has seen no batch in this epoch
        self._iterator: Iterator[Any] | None = None
        self._until_fetch = call.enter_context(ExitStack())
        self._until_batch = call.enter_context(ExitStack())
        self._until_epoch_end = call.enter_context(ExitStack())
        patches.wrap(
            LOOP,
            trainer,
            set_initial_training_values=self._note_sizes,
            get_batch_samples=self._fetch,
        )
        self._wrap(
            trainer.callback_handler, on_epoch_begin=self._begin_epoch, on_epoch_end=self._end_epoch
        )
        self._wrap(
            trainer.callback_handler,
            on_step_begin=self._begin_step,
            on_substep_end=self._end_substep,
            on_step_end=self._end_step,
        )
        self._wrap(library, skip_first_batches=self._skip_batches)
        innermost = (
            EPOCH_METHOD if hasattr(library.Trainer, EPOCH_METHOD) else "_inner_training_loop"
        )
        if getattr(library.Trainer, innermost).__module__ == library.__name__:
            self._wrap(library.Trainer, **{innermost: limit_to_thread(self._note_library_code)})
        call.callback(self.release)

    def _wrap(self, owner: Any, **wrappers: Callable[..., Any]) -> None:
        self._call.enter_context(LOOP.wrap(owner, **wrappers))

    def start_at_zero(self) -> None:
        """Hide the step of the checkpoint that the Trainer is about to load.

        The saved position may lie before it.
        """

        def load(original: Any, *args: Any, **options: Any) -> Any:
            state = original(*args, **options)
            self._hidden_steps = state.global_step
            state.global_step = 0
            return state

        self._until_fetch.enter_context(
            LOOP.wrap(library.TrainerState, load_from_json=limit_to_thread(load))
        )

    def note_start(self) -> None:
        """Find out where the loop will start.

        Call it before the hooks for the start of training.
        """
        self._until_fetch.close()
        state = self._trainer.state
        self._reached = self._position_after(state.global_step)
        state.global_step += self._hidden_steps
        self.position = self._position_after(state.global_step)

    def release(self) -> None:
        """Let the loop go on as it would alone."""
        self.listener = None

    @property
    def is_catching_up(self) -> bool:
        """Whether the loop is in an epoch that ended before the restart."""
        return self.listener is not None and self._reached.epoch < self.position.epoch

    def next_epoch(self) -> None:
        """Count the epoch that has ended.

        Call it after the Trainer has logged, evaluated and saved.
        """
        if not self.is_catching_up:
            self.position = LoopPosition(self.position.epoch + 1)
        self._reached = LoopPosition(self._reached.epoch + 1)
        self.has_epoch_ended = False

    def _position_after(self, steps: int) -> LoopPosition:
        epoch, windows = divmod(steps, self._steps_per_epoch)
        return LoopPosition(epoch, windows * self._window, windows * self._window)

    @property
    def _window(self) -> int:
        return int(self._trainer.args.gradient_accumulation_steps)

    def _note_sizes(self, compute: Any, *args: Any, **options: Any) -> Any:
        sizes = compute(*args, **options)
        self._steps_per_epoch = sizes[1]
        return sizes

    def _note_library_code(self, run: Any, /, *args: Any, **options: Any) -> Any:
        # A copy of the loop may have further state in its local variables.
        self._is_library_code = True
        return run(*args, **options)

    # -- epochs

    def _begin_epoch(self, notify: Any, args: Any, state: Any, control: Any, **options: Any) -> Any:
        if self.listener and self.has_begun and (self.is_catching_up or self.position.batches):
            control.should_epoch_stop = False
        else:
            self.began_at = state.epoch
            control = notify(args, state, control, **options)
        if self.listener:
            loader = self._trainer.callback_handler.train_dataloader
            self._length = len(loader) if has_length(loader) else state.max_steps * self._window
            self._is_empty = True
            self._take_over_pass(loader)
        return control

    def _take_over_pass(self, loader: Any) -> None:
        """Give the loop an iterator that starts the loader only at the first batch."""

        def start(original: Any, each: Any) -> Any:
            if each is not loader or not self._is_library_code:
                return original(each)
            self._until_fetch.close()
            self._iterator = self._batches(loader)
            return self._iterator

        self._until_fetch.close()
        self._skipped = 0
        if inspect.isfunction(getattr(type(loader), "__iter__", None)):
            self._until_fetch.enter_context(LOOP.wrap(type(loader), __iter__=start))

    def _batches(self, loader: Any) -> Iterator[Any]:
        yield from (
            self.listener.batches(loader)
            if self.listener and self.has_begun
            else islice(loader, self._skipped, None)
        )

    def _skip_batches(self, skip: Any, dataloader: Any, num_batches: int = 0) -> Any:
        if not (
            self.listener
            and self._is_library_code
            and dataloader is self._trainer.callback_handler.train_dataloader
        ):
            return skip(dataloader, num_batches)
        self._skipped = num_batches
        return dataloader

    def _end_epoch(self, notify: Any, args: Any, state: Any, control: Any, **options: Any) -> Any:
        self._until_batch.close()
        self._until_epoch_end.close()
        self._iterator = None
        self.has_epoch_ended = self.has_begun
        return control if self.is_catching_up else notify(args, state, control, **options)

    # -- batches

    def _fetch(
        self, fetch: Any, epoch_iterator: Any, num_batches: int, *args: Any, **options: Any
    ) -> Any:
        self._until_fetch.close()
        self._check_iterator(epoch_iterator)
        if self.listener:
            self.listener.finish_step()
        if not self.listener:
            return fetch(epoch_iterator, num_batches, *args, **options)
        if self._is_empty:
            self._is_partial = self.position.batches > 0
        if self.is_catching_up:
            self._trainer.control.should_epoch_stop = True
            self._allow_empty_epoch()
            return [], None
        if self._is_empty and self._reached.batches < self.position.batches:
            self._reached.batches += self._window
            return [], None
        # Whether a resumed loop knows its last window depends on the version.
        if self.position.inherited:
            num_batches = min(self._window, self._length - self.position.batches)
        window = fetch(epoch_iterator, num_batches, *args, **options)
        if window[0]:
            if self._reached.batches != self.position.batches:
                self.listener.warn(
                    "the Trainer's count of windows",
                    "Return num_batches batches from get_batch_samples",
                )
            self._reached.batches += self._window
            self._is_empty = False
            self._prepare_batch()
        elif self._is_empty and self._is_partial:
            self._allow_empty_epoch()
        return window

    def _check_iterator(self, iterator: Any) -> None:
        """Begin with the first window, if the loop reads our iterator."""
        if self.listener is None:
            return
        if self.has_begun:
            if iterator is not self._iterator:
                self.listener.warn(
                    "the position in a loader that replaces the Trainer's",
                    "Keep one loader for all epochs",
                )
        elif iterator is self._iterator:
            self.has_begun = True
            self.listener.begin()
        else:
            self.release()

    def _allow_empty_epoch(self) -> None:
        """Keep the loop from warning about an epoch without batches, and from ending training after
        it.
        """
        control = self._trainer.control
        self._until_epoch_end.close()
        self._until_epoch_end.callback(
            setattr, control, "should_training_stop", control.should_training_stop
        )
        self._until_epoch_end.enter_context(LOOP.replace(library.logger, disabled=True))

    def _prepare_batch(self) -> None:
        """Make the loop update after the last batch of a partial epoch.

        It then calls on_step_begin at once, where we undo this.
        """
        if self._is_partial and self.position.batches + 1 == self._length:
            self._until_batch.enter_context(
                LOOP.replace(self._trainer.args, gradient_accumulation_steps=1)
            )

    def _begin_step(self, notify: Any, args: Any, state: Any, control: Any, **options: Any) -> Any:
        self._until_batch.close()
        if not self.has_begun:  # this loop gets its batches elsewhere
            self.release()
        if self.listener and self._is_partial and self.position.batches % self._window:
            return control
        return notify(args, state, control, **options)

    def _end_substep(self, notify: Any, /, *args: Any, **options: Any) -> Any:
        control = notify(*args, **options)
        if self.listener:
            self.position.batches += 1
            self._prepare_batch()
        return control

    def _end_step(self, notify: Any, args: Any, state: Any, control: Any, **options: Any) -> Any:
        if self.listener and self.has_begun:
            position = self.position
            position.batches += 1
            epoch = position.epoch + position.batches / self._length
            if self._is_partial:
                state.epoch = epoch
            elif not math.isclose(state.epoch, epoch):
                self.listener.warn(
                    "the Trainer's own count of batches",
                    "Give its loader the same length in each epoch",
                )
        return notify(args, state, control, **options)
