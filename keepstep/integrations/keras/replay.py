"""Brings a restarted ``fit`` to its position in any data: Keras runs its own loops again, without
training and without other callbacks.

So Keras creates the same iterators as before, in any version. With a seed, their number decides how
tf.data shuffles.

A checkpoint of the iterator would hold the whole shuffle buffer, and fails for generators. We set
no global seed, because Keras 3 would then shuffle arrays the same way in each epoch.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from keepstep.common.progress import PROGRESS
from keepstep.frameworks.tensorflow.legacy_keras import DualKerasCallback
from keepstep.integrations.keras.fit_input import FitInput
from keepstep.patches.tensorflow import REPLAY

if TYPE_CHECKING:
    import keras


@dataclass
class FitPosition:
    """Where the next step of a fit is."""

    first_epoch: int = 0
    epoch: int = 0
    batch: int = 0
    epoch_length: int | None = None  # in batches, if Keras had to find it out


class ReplayCallback(DualKerasCallback):
    """Replaces the training step and all callbacks until the fit reaches its saved position.

    It calls ``arrive`` there. With ``creates_variables``, its first step is a real one.
    """

    def __init__(self, arrive: Callable[[], None], creates_variables: bool) -> None:
        super().__init__()
        self._on_arrival = arrive
        self._creates_variables = creates_variables
        self.undo = ExitStack()
        self._logs: Any = {}

    def start(self, model: keras.Model, callback_list: keras.callbacks.CallbackList) -> None:
        self.set_model(model)
        self._train = model.train_function
        self.undo.enter_context(REPLAY.replace(model, train_function=self._replay_step))
        self.undo.enter_context(REPLAY.replace(callback_list, callbacks=[self]))

    def _replay_step(self, iterator: Any) -> Any:
        """Stand in for ``train_function``: consume one batch, and return logs for Keras."""
        # A long replay must not look like a hang.
        PROGRESS.show()
        # Only a real step creates all variables. The restore that follows discards its update.
        if self._creates_variables:
            self._creates_variables = False
            self._logs = self._train(iterator)
        else:
            next(iterator)
        return self._logs

    def _finish(self) -> None:
        self.undo.close()
        self._on_arrival()


class BatchReplay(ReplayCallback):
    """Reads the finished batches of the current epoch."""

    def __init__(self, arrive: Callable[[], None], batches: int) -> None:
        super().__init__(arrive, creates_variables=True)  # those of the metrics
        self._batches = batches

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        if batch + 1 >= self._batches:
            self._finish()

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        self._finish()  # the data has become shorter


class EpochReplay(ReplayCallback):
    """Passes the epochs before ``position``, and reads only what later epochs depend on.

    After ``limit_s``, it gives up on the order of the data, and only counts the batches.
    """

    def __init__(
        self,
        arrive: Callable[[], None],
        creates_variables: bool,
        data: FitInput,
        position: FitPosition,
        limit_s: float,
    ) -> None:
        super().__init__(arrive, creates_variables)
        self._data = data
        self._position = position
        self._deadline = time.monotonic() + limit_s
        self.has_given_up = False

    def start(self, model: keras.Model, callback_list: keras.callbacks.CallbackList) -> None:
        """Take over the fit, and also its validation, which the replay skips where it can."""
        super().start(model, callback_list)
        self._knows_length = bool(callback_list.params.get("steps") or self._position.epoch_length)
        # Keras asks for the metrics' results although no step may have built them yet.
        self.undo.enter_context(
            REPLAY.wrap(model, evaluate=self._evaluate, get_metrics_result=_tolerate_unbuilt)
        )

    def on_epoch_begin(self, epoch: int, logs: Any = None) -> None:
        """Decide whether we must read every batch of this epoch.

        We must if the epoch fills a cache, if only reading shows where it ends, or if the next
        epoch continues with the same iterator (``spans_epochs``). Otherwise it is enough to count
        the batches.
        """
        data = self._data
        # The deadline applies only if we read to keep the data's order. With ``shares_shuffle``,
        # that reading happens in ``_evaluate``: validation advances the training data's shuffle.
        order_needs_reading = data.spans_epochs or data.shares_shuffle
        self.has_given_up = order_needs_reading and time.monotonic() > self._deadline
        fills_cache = data.has_cache and epoch == self._position.first_epoch
        affects_later_epochs = data.spans_epochs and not self.has_given_up
        self._reads_all = fills_cache or not self._knows_length or affects_later_epochs

    def on_train_batch_begin(self, batch: int, logs: Any = None) -> None:
        self._batch = batch

    def _replay_step(self, iterator: Any) -> Any:
        """Stand in for ``train_function``: read a batch only if we must, or else just count it."""
        # Read the first batch of each new iterator, because the number of started iterators decides
        # how tf.data shuffles.
        starts_iterator = self._batch == 0 and not self._data.spans_epochs
        if self._reads_all or starts_iterator or self._creates_variables:
            super()._replay_step(iterator)
        elif self._batch == self._position.epoch_length:
            raise StopIteration  # as the data would, to show Keras the end of the epoch
        return self._logs

    def _evaluate(self, evaluate: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
        """Skip the validation, unless it advances a shuffle that the training data uses too."""
        if self._data.shares_shuffle and not self.has_given_up:
            return evaluate(*args, **options)
        return {}

    def on_epoch_end(self, epoch: int, logs: Any = None) -> None:
        logs.clear()
        if epoch + 1 >= self._position.epoch:
            self._finish()

    def on_train_end(self, logs: Any = None) -> None:
        self._finish()  # tf_keras ends a fit whose data has become too short


def _tolerate_unbuilt(get_metrics_result: Callable[[], Any]) -> Any:
    try:
        return get_metrics_result()
    except ValueError:  # no step has built the metrics yet
        return {}
