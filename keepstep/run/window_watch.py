"""Follows gradient accumulation, because a snapshot holds no gradients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from keepstep.frameworks.base import FrameworkAdapter

LONGEST_WINDOW = 128  # steps that we expect at most in an accumulation window
NEVER_CLOSES = (
    f"The last {LONGEST_WINDOW} calls of run.step came inside an accumulation window: "
    "an optimizer had gradients that it had not used yet. So none of these steps is saved. "
    "Call run.step right after the update. "
    "If an optimizer will not use its gradients, call its zero_grad() before run.step"
)


class WindowWatch:
    """Counts the ``steps`` of an open accumulation window.

    It also warns about other changes that an engine does not save. ``parts`` is the stage's own
    dict, which changes in place. ``warn`` takes a key and a text.
    """

    def __init__(
        self, framework: FrameworkAdapter, parts: dict[str, Any], warn: Callable[[str, str], None]
    ) -> None:
        self._framework = framework
        self._parts = parts
        self._warn = warn
        self.steps = 0

    def step_finished(self) -> None:
        """Count this step if a window is open, and warn if the window never seems to close.

        Also warn about changes to the weights that a snapshot would miss.
        """
        is_open = self._parts and self._framework.is_window_open(self._parts)
        self.steps = self.steps + 1 if is_open else 0
        if self.steps == LONGEST_WINDOW:
            self._warn("window", NEVER_CLOSES)
        for text in self._framework.lost_changes():
            self._warn(text, text)
