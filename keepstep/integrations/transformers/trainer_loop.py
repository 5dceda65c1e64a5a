"""Follows the loop of a Hugging Face Trainer, and brings it to a saved position.

The loop keeps its position in local variables, and its own resume differs by version. So after a
restart it begins at epoch 0, and gets empty windows of batches until it has caught up. Callbacks
don't see that. The loop's count of batches stays too low for the rest of that epoch. It decides two
things, which we correct: ``state.epoch``, and the update after a short last window.

The log history is saved as one line of JSON for each entry. Each snapshot encodes its texts again,
but only copies its arrays. So recent entries are a text, and older ones move into an array.
"""

from __future__ import annotations

import inspect
import json
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Any, Protocol

import numpy as np
from transformers import trainer as library
from transformers.trainer_utils import has_length

from keepstep.integrations.trainers.entry import TrainerPatches
from keepstep.patches.patch import limit_to_thread
from keepstep.patches.trainers import EPOCH_METHOD, LOOP

if TYPE_CHECKING:
    from torch.utils.data import DataLoader
    from transformers import Trainer, TrainerControl, TrainerState, TrainingArguments


BLOCK_ENTRIES = 500


class LogHistoryEncoder:
    """Encodes a history that only grows, and each of its entries only once."""

    def __init__(self) -> None:
        self._older = np.zeros(0, np.uint8)
        self._older_count = 0
        self._recent_lines: list[str] = []

    def encode(self, entries: Sequence[Any]) -> dict[str, Any]:
        """Return ``history``, a text, and for a long one also ``older_history``, a uint8 vector."""
        new_entries = entries[self._older_count + len(self._recent_lines) :]
        self._recent_lines += [f"{json.dumps(entry, default=str)}\n" for entry in new_entries]
        # Verification compares arrays, and a repeated step logs other times. So the newest block
        # always stays in the text.
        moved_count = (len(self._recent_lines) // BLOCK_ENTRIES - 1) * BLOCK_ENTRIES
        if moved_count > 0:
            moved = "".join(self._recent_lines[:moved_count]).encode()
            self._older = np.concatenate([self._older, np.frombuffer(moved, np.uint8)])
            self._older_count += moved_count
            del self._recent_lines[:moved_count]
        state: dict[str, Any] = {"history": "".join(self._recent_lines)}
        if self._older_count:
            state["older_history"] = self._older
        return state


def decode_log_history(saved: Mapping[str, Any]) -> list[Any]:
    """Return the entries from a result of ``LogHistoryEncoder.encode``."""
    older = saved["older_history"].tobytes().decode() if "older_history" in saved else ""
    text = older + saved["history"]
    return [json.loads(line) for line in text.splitlines()]


@dataclass
class LoopPosition:
    """A position in the training, in epochs and batches."""

    epoch: int = 0
    batches: int = 0  # how many of this epoch have been trained
    inherited: int = 0  # how many of these precede the Trainer's checkpoint that the job began from


class LoopListener(Protocol):
    """What a ``TrainerLoop`` calls as training proceeds."""

    def begin(self) -> None:
        """Restore the state and the loop's ``position``. The first batch comes next."""

    def batches(self, loader: DataLoader[Any]) -> Iterator[Any]: ...
    def finish_step(self) -> None: ...
    def warn(self, lost: str, remedy: str) -> None: ...


class TrainerLoop:
    """Follows the loop of one call of ``Trainer.train``, and lets it catch up after a restart.

    It changes nothing until it has a ``listener``. ``call`` is closed when ``train`` returns. A
    *window* is the batches of one update. Most private methods wrap one of the library, and get
    the original as their first argument.
    """

    def __init__(self, trainer: Trainer, patches: TrainerPatches, call: ExitStack) -> None:
        self.listener: LoopListener | None = None
        self.position = LoopPosition()  # where the training really is
        self.has_begun = False  # the listener has restored the state
        self.has_epoch_ended = False
        self.began_at = 0.0  # ``state.epoch``, as on_epoch_begin saw it
        self._trainer = trainer
        self._until_train_returns = call
        self._loop_position = LoopPosition()  # where the Trainer's loop believes it is
        self._steps_per_epoch = 1
        self._epoch_length = 1  # in batches
        self._batches_to_skip = 0  # as many as the loop wanted to skip in this epoch
        self._hidden_steps = 0  # see ``start_at_zero``
        self._is_library_code = False  # the library's loop runs, and not a subclass's copy
        self._is_resumed_epoch = False  # this epoch began in another process
        self._awaits_first_batch = True  # the loop has seen no batch in this epoch
        self._iterator: Iterator[Any] | None = None
        # Each of these undoes temporary patches, at the moment that it names.
        self._until_fetch = call.enter_context(ExitStack())
        self._until_batch = call.enter_context(ExitStack())
        self._until_epoch_end = call.enter_context(ExitStack())
        patches.wrap(
            LOOP,
            trainer,
            set_initial_training_values=self._note_sizes,
            get_batch_samples=self._fetch_window,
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
        # Learn whether the library's own loop runs, because we cannot resume a subclass's copy of
        # it. Only later versions have a method for one epoch.
        innermost = (
            EPOCH_METHOD if hasattr(library.Trainer, EPOCH_METHOD) else "_inner_training_loop"
        )
        if getattr(library.Trainer, innermost).__module__ == library.__name__:
            self._wrap(library.Trainer, **{innermost: limit_to_thread(self._note_library_code)})
        call.callback(self.release)

    def _wrap(self, owner: Any, **wrappers: Callable[..., Any]) -> None:
        self._until_train_returns.enter_context(LOOP.wrap(owner, **wrappers))

    def start_at_zero(self) -> None:
        """Make the loop start at step 0, although the Trainer is about to load its own checkpoint.

        KeepStep's saved position may lie before that checkpoint, and the loop can only catch up
        forward. ``note_start`` puts the hidden steps back into the Trainer's state.
        """

        def load(original: Callable[..., TrainerState], *args: Any, **options: Any) -> TrainerState:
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
        # ``start_at_zero`` may have hidden the steps of the Trainer's checkpoint. Remove its patch.
        # The loop starts without those steps, but the real position includes them.
        self._until_fetch.close()
        state = self._trainer.state
        self._loop_position = self._position_after(state.global_step)
        state.global_step += self._hidden_steps
        self.position = self._position_after(state.global_step)

    def release(self) -> None:
        """Let the loop go on as it would alone."""
        self.listener = None

    @property
    def is_catching_up(self) -> bool:
        """Whether the loop is in an epoch that ended before the restart."""
        return self.listener is not None and self._loop_position.epoch < self.position.epoch

    def next_epoch(self) -> None:
        """Count the epoch that has ended.

        Call it after the Trainer has logged, evaluated and saved.
        """
        if not self.is_catching_up:
            self.position = LoopPosition(self.position.epoch + 1)
        self._loop_position = LoopPosition(self._loop_position.epoch + 1)
        self.has_epoch_ended = False

    def _position_after(self, steps: int) -> LoopPosition:
        """Return where a Trainer starts whose own checkpoint has this many steps."""
        epoch, windows = divmod(steps, self._steps_per_epoch)
        batches = windows * self._window_length
        return LoopPosition(epoch, batches=batches, inherited=batches)

    @property
    def _window_length(self) -> int:
        return int(self._trainer.args.gradient_accumulation_steps)

    def _note_sizes(self, compute: Callable[..., Any], *args: Any, **options: Any) -> Any:
        """Wrap ``set_initial_training_values``, whose second result is the steps per epoch."""
        sizes = compute(*args, **options)
        self._steps_per_epoch = sizes[1]
        return sizes

    def _note_library_code(self, run: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Wrap the library's innermost loop, to learn that it runs.

        We cannot resume a subclass's copy, which may have further state in its local variables.
        """
        self._is_library_code = True
        return run(*args, **options)

    # -- epochs

    def _begin_epoch(
        self,
        notify: Callable[..., TrainerControl],
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **options: Any,
    ) -> TrainerControl:
        """Wrap ``on_epoch_begin``: hide the epochs that began before the restart from callbacks."""
        # Either the whole epoch is finished, or the saved position is in its middle.
        began_before_restart = self.is_catching_up or self.position.batches
        if self.listener and self.has_begun and began_before_restart:
            control.should_epoch_stop = False  # as the original does
        else:
            self.began_at = state.epoch
            control = notify(args, state, control, **options)
        if self.listener:
            loader = self._trainer.callback_handler.train_dataloader
            # If the loader has no length, the Trainer lets an epoch run for up to ``max_steps``.
            self._epoch_length = (
                len(loader) if has_length(loader) else state.max_steps * self._window_length
            )
            self._awaits_first_batch = True
            self._replace_iterator(loader)
        return control

    def _replace_iterator(self, loader: DataLoader[Any]) -> None:
        """Give the loop an iterator that starts the loader only at the first batch.

        The loop calls ``iter(loader)`` before we have restored the position. So we patch
        ``__iter__`` of the loader's class until that one call has come.
        """

        def create_iterator(
            original: Callable[[Any], Iterator[Any]], instance: DataLoader[Any]
        ) -> Iterator[Any]:
            if instance is not loader or not self._is_library_code:
                return original(instance)
            self._until_fetch.close()  # removes this patch
            self._iterator = self._iterate_batches(loader)
            return self._iterator

        self._until_fetch.close()
        self._batches_to_skip = 0
        if inspect.isfunction(getattr(type(loader), "__iter__", None)):
            self._until_fetch.enter_context(LOOP.wrap(type(loader), __iter__=create_iterator))

    def _iterate_batches(self, loader: DataLoader[Any]) -> Iterator[Any]:
        """Yield the epoch's batches: from the listener, or as the loop would get them alone."""
        yield from (
            self.listener.batches(loader)
            if self.listener and self.has_begun
            else islice(loader, self._batches_to_skip, None)
        )

    def _skip_batches(
        self, skip: Callable[..., Any], dataloader: DataLoader[Any], num_batches: int = 0
    ) -> Any:
        """Wrap ``skip_first_batches``: return the training loader as it is, and note the number.

        A new loader would bypass our iterator. That iterator skips the batches itself, unless the
        listener supplies them.
        """
        is_our_loader = (
            self.listener
            and self._is_library_code
            and dataloader is self._trainer.callback_handler.train_dataloader
        )
        if not is_our_loader:
            return skip(dataloader, num_batches)
        self._batches_to_skip = num_batches
        return dataloader

    def _end_epoch(
        self,
        notify: Callable[..., TrainerControl],
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **options: Any,
    ) -> TrainerControl:
        """Wrap ``on_epoch_end``: hide the epochs that ended before the restart from callbacks."""
        self._until_batch.close()
        self._until_epoch_end.close()
        self._iterator = None
        self.has_epoch_ended = self.has_begun
        return control if self.is_catching_up else notify(args, state, control, **options)

    # -- batches

    def _fetch_window(
        self,
        fetch: Callable[..., Any],
        epoch_iterator: Iterator[Any],
        num_batches: int,
        *args: Any,
        **options: Any,
    ) -> Any:
        """Wrap ``get_batch_samples``: count the last step, and return (batches, number of items).

        Until the loop has caught up with the saved position, the window is empty: first for whole
        epochs, then for the finished windows of the interrupted epoch. After that, it has real
        batches.
        """
        self._until_fetch.close()
        # At the first window, this makes the listener restore the state and ``position``.
        self._check_iterator(epoch_iterator)
        if not self.listener:
            return fetch(epoch_iterator, num_batches, *args, **options)
        self.listener.finish_step()
        if self._awaits_first_batch:
            self._is_resumed_epoch = self.position.batches > 0
        if self.is_catching_up:  # skip the whole epoch
            self._trainer.control.should_epoch_stop = True
            self._allow_empty_epoch()
            return [], None
        if self._awaits_first_batch and self._loop_position.batches < self.position.batches:
            self._loop_position.batches += self._window_length  # skip one window
            return [], None
        # ``inherited`` is set if the Trainer began this epoch from its own checkpoint. In some
        # versions, its loop then misjudges the length of the last window.
        if self.position.inherited:
            num_batches = min(self._window_length, self._epoch_length - self.position.batches)
        window = fetch(epoch_iterator, num_batches, *args, **options)
        batches = window[0]
        if batches:
            # We count a full window for each fetch. If that is off, a subclass has returned another
            # number of batches, and a restart could not catch up exactly.
            if self._loop_position.batches != self.position.batches:
                self.listener.warn(
                    "the Trainer's count of windows",
                    "Return num_batches batches from get_batch_samples",
                )
            self._loop_position.batches += self._window_length
            self._awaits_first_batch = False
            self._force_update_if_last()
        elif self._awaits_first_batch and self._is_resumed_epoch:
            # The snapshot came after the last batch of this epoch, so none is left.
            self._allow_empty_epoch()
        return window

    def _check_iterator(self, iterator: Any) -> None:
        """Check that the loop reads our iterator, without which we cannot control its position.

        At the first window, let the listener restore the state if it does. If not, drop the
        listener, so that the loop runs unchanged. At later windows, only warn.
        """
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
        """Keep the loop from warning about an epoch without batches, and from stopping after it."""
        control = self._trainer.control
        self._until_epoch_end.close()
        # At the end of the epoch, set the flag back to its present value.
        self._until_epoch_end.callback(
            setattr, control, "should_training_stop", control.should_training_stop
        )
        self._until_epoch_end.enter_context(LOOP.replace(library.logger, disabled=True))

    def _force_update_if_last(self) -> None:
        """If the next batch is the last of a resumed epoch, make the loop update after it.

        The loop's own count of batches is too low to notice the end. So we set
        ``gradient_accumulation_steps`` to 1, which makes it update after any batch. The loop then
        calls ``on_step_begin``, where we put the real value back.
        """
        if self._is_resumed_epoch and self.position.batches + 1 == self._epoch_length:
            self._until_batch.enter_context(
                LOOP.replace(self._trainer.args, gradient_accumulation_steps=1)
            )

    def _begin_step(
        self,
        notify: Callable[..., TrainerControl],
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **options: Any,
    ) -> TrainerControl:
        """Wrap ``on_step_begin``: hide from callbacks the extra call that a forced update causes.

        To force an update after the last batch of a resumed epoch, we have set
        ``gradient_accumulation_steps`` to 1. The loop then takes that batch for a new step.
        """
        self._until_batch.close()  # puts the real ``gradient_accumulation_steps`` back
        # If a step comes before we have begun, the loop gets its batches elsewhere. Leave it alone.
        if not self.has_begun:
            self.release()
        # A real step begins with a window. Only our forced update causes a call inside of one.
        is_inside_window = self.position.batches % self._window_length != 0
        if self.listener and self._is_resumed_epoch and is_inside_window:
            return control
        return notify(args, state, control, **options)

    def _end_substep(
        self, notify: Callable[..., TrainerControl], /, *args: Any, **options: Any
    ) -> TrainerControl:
        """Wrap ``on_substep_end``: count a batch after which no update comes."""
        control = notify(*args, **options)
        if self.listener:
            self.position.batches += 1
            # The loop would miss the update after the last batch of a resumed epoch.
            self._force_update_if_last()
        return control

    def _end_step(
        self,
        notify: Callable[..., TrainerControl],
        args: TrainingArguments,
        state: TrainerState,
        control: TrainerControl,
        **options: Any,
    ) -> TrainerControl:
        """Wrap ``on_step_end``: count the batch, and correct ``state.epoch`` in a resumed epoch."""
        if self.listener and self.has_begun:
            position = self.position
            position.batches += 1
            epoch = position.epoch + position.batches / self._epoch_length
            if self._is_resumed_epoch:
                state.epoch = epoch
            elif not math.isclose(state.epoch, epoch):
                self.listener.warn(
                    "the Trainer's own count of batches",
                    "Give its loader the same length in each epoch",
                )
        return notify(args, state, control, **options)
