"""One call of Keras's ``fit``, which KeepStep may run with other arguments.

Importing it loads no framework.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from types import ModuleType

    import keras


@dataclass
class FitCall:
    """One call of Keras's ``fit``.

    ``package`` is keras or tf_keras. ``arguments`` has all of them by name, except for the model.
    """

    package: ModuleType
    fit: Callable[..., Any]
    model: keras.Model
    arguments: dict[str, Any]

    @property
    def callbacks(self) -> list[keras.callbacks.Callback]:
        return self._unnest(self.arguments["callbacks"])

    def _unnest(self, given: Any) -> list[keras.callbacks.Callback]:
        """Return a flat list for ``fit``'s argument ``callbacks``, which may be nested or None."""
        if isinstance(given, self.package.callbacks.CallbackList):
            return list(given.callbacks)
        if isinstance(given, dict):
            given = [given[key] for key in sorted(given)]
        if isinstance(given, list | tuple):
            return [callback for item in given for callback in self._unnest(item)]
        return [] if given is None else [given]

    def callbacks_of(self, class_name: str) -> list[keras.callbacks.Callback]:
        """Return the fit's callbacks of one of Keras's classes, such as "CSVLogger"."""
        return [
            callback
            for callback in self.callbacks
            if isinstance(callback, getattr(self.package.callbacks, class_name, ()))
        ]

    def run(self, **changes: Any) -> keras.callbacks.History:
        """Call the original ``fit``. ``changes`` replace some of the script's arguments."""
        return self.fit(self.model, **self.arguments | changes)

    def create_variables(self) -> None:
        """Train one batch, because layers and optimizers may create their variables only then.

        A restore must follow.
        """

        def stop(batch: int, logs: Any) -> None:
            self.model.stop_training = True

        stopper = self.package.callbacks.LambdaCallback(on_train_batch_end=stop)
        self.run(
            callbacks=[stopper],
            initial_epoch=0,
            epochs=1,
            validation_data=None,
            validation_split=0.0,
            verbose=0,
        )


def pick_numbers(logs: dict[str, Any] | None) -> dict[str, float]:
    """Return the numbers among the logs of a fit. Callbacks may add anything."""
    numbers = {}
    for name, value in (logs or {}).items():
        try:
            numbers[name] = float(value)
        except (TypeError, ValueError):
            continue
    return numbers
