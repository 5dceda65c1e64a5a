"""Adds KeepStep's callback to each trainer of a job with `framework: transformers` or `framework: lightning`.

The hooks run in the middle of the library's import, so they import our callback only when training begins.
"""

from __future__ import annotations

from functools import wraps
from typing import Any
from weakref import WeakSet

_added: WeakSet[Any] = WeakSet()


def hook_transformers(module: Any) -> None:
    original = module.Trainer.train

    @wraps(original)
    def train(self: Any, resume_from_checkpoint: Any = None, *args: Any, **options: Any) -> Any:
        from keepstep.transformers import KeepStep, checkpoint_to_load

        self.callback_handler.callbacks = with_one(KeepStep, self.callback_handler.callbacks)
        return original(self, checkpoint_to_load(resume_from_checkpoint, self.args.output_dir), *args, **options)

    module.Trainer.train = train


def hook_lightning(module: Any) -> None:
    original = module.Trainer.fit

    @wraps(original)
    def fit(self: Any, *args: Any, **options: Any) -> Any:
        from keepstep.lightning import KeepStep

        self.callbacks = with_one(KeepStep, self.callbacks)  # Lightning replaces it if configure_callbacks returns one
        return original(self, *args, **options)

    module.Trainer.fit = fit


def with_one(kind: type, callbacks: list[Any]) -> list[Any]:
    """Return the callbacks with one of ``kind``. The script's own wins, also if it comes after an earlier training."""
    kept = [callback for callback in callbacks if type(callback) is not kind or callback not in _added]
    if not any(isinstance(callback, kind) for callback in kept):
        kept.append(kind())
        _added.add(kept[-1])
    return kept
