"""Decides whether KeepStep adds its callback to a trainer, or leaves the training to the script."""

from __future__ import annotations

import threading
from typing import Any
from weakref import WeakSet

from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
from keepstep.run.step_down import find_run, step_down

MAX_UNASKED_STAGES = 10  # each snapshot holds them all
_HOLDS_TRAINER = "holds_trainer"  # name of the attached state
_added_callbacks: WeakSet[Any] = WeakSet()


def is_added_callback(callback: Any) -> bool:
    """Return whether KeepStep has added this callback, and not the script."""
    return callback in _added_callbacks


def step_aside_in_thread() -> bool:
    """Return whether the caller must add no callback, because this is not the main thread.

    We take no snapshots in other threads, because after a restart a different thread could get the
    saved state. So report that the training is unprotected, unless the script's own
    ``run.restore`` protects it.
    """
    if threading.current_thread() is threading.main_thread():
        return False
    if not has_script_restored():
        step_down(
            ProtectionReport(
                ProtectionLevel.NONE, "This training runs in a thread", "Train in the main thread"
            )
        )
    return True


def find_script_run() -> Any:
    """Return the result of ``keepstep.start``, if the script has called that."""
    run = find_run()
    return None if run is None or run.is_unasked else run


def is_left_to_script() -> bool:
    """Return whether the script itself makes KeepStep's calls around the coming PyTorch trainer.

    If so, the caller must add no callback. This may attach a note to the script's training.
    """
    run = find_script_run()
    if run is None:
        return False
    training = run.training
    # One of the script's own callbacks may still restore, unless the job names a trainer.
    if training is None:
        return run.config.framework not in ("transformers", "lightning")
    if training.trainer:  # our callback has begun it, for an earlier trainer
        return False
    # The script has called run.restore, either for this trainer or for an earlier loop of its own.
    # A training without steps is meant for this trainer. After a restart, only our note says so.
    if _HOLDS_TRAINER in training.attached:
        return True
    if training.attach(_HOLDS_TRAINER, lambda: True) or not training.steps:
        return True
    del training.attached[_HOLDS_TRAINER]
    return False


def has_script_restored() -> bool:
    """Return whether the script's own ``run.restore`` protects the current training."""
    run = find_script_run()
    return run is not None and run.training is not None and is_left_to_script()


def find_limit(run: Any) -> ProtectionReport | None:
    """Return why a further training gets no snapshots unless the user asks for them, or None."""
    is_asked = not run.is_unasked or run.config.framework in ("transformers", "lightning")
    if is_asked or run.stages.begun_count < MAX_UNASKED_STAGES:
        return None
    return ProtectionReport(
        ProtectionLevel.NONE,
        f"KeepStep takes snapshots of only the first {MAX_UNASKED_STAGES} trainings of a job",
        "Use a sweep, or add KeepStep's callback",
    )


def ensure_one_callback(kind: type, callbacks: list[Any]) -> list[Any]:
    """Return the callbacks, with a new one of the class ``kind`` unless the script has its own.

    Drop the one that we have added for an earlier training.
    """
    result = [
        callback
        for callback in callbacks
        if not (type(callback) is kind and is_added_callback(callback))
    ]
    if not any(isinstance(callback, kind) for callback in result):
        ours = kind()
        result.append(ours)
        _added_callbacks.add(ours)
    return result
