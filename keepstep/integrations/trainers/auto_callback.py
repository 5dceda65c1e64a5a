"""Decides whether KeepStep adds its callback to a trainer, or leaves the training to the script."""

from __future__ import annotations

import sys
import threading
from typing import Any
from weakref import WeakSet

# In the memory of a stage: a callback that KeepStep has added to Keras began it.
IS_AUTOMATIC = "is_automatic"
_HOLDS_TRAINER = "holds_trainer"  # name of the attached state
_added: WeakSet[Any] = WeakSet()


def is_added_callback(callback: Any) -> bool:
    """Return whether KeepStep has added this callback, and not the script."""
    return callback in _added


def step_aside_in_thread() -> bool:
    """Return whether this is not the main thread, and tell the job so.

    After a restart, another thread could get its state.
    """
    from keepstep.protocol.protection import ProtectionLevel, ProtectionReport
    from keepstep.rank.step_down import step_aside

    if threading.current_thread() is threading.main_thread():
        return False
    if not has_script_restored():
        step_aside(
            ProtectionReport(
                ProtectionLevel.NONE, "This training runs in a thread", "Train in the main thread"
            )
        )
    return True


def find_script_run() -> Any:
    """Return the result of ``keepstep.start``, if the script has called that."""
    return getattr(sys.modules.get("keepstep.run"), "started_by_script", None)


def is_left_to_script(is_keras: bool = False) -> bool:
    """Return whether the script makes KeepStep's calls itself around the training that is about to
    begin.

    Then add no callback.
    """
    run = find_script_run()
    if run is None:
        return False
    stage = run._session.stage
    if stage.memory.get(IS_AUTOMATIC):
        return False
    # Its fits join the current stage, and a script needs keepstep.start for its strategy alone.
    if is_keras:
        return bool(stage.restored or stage.stepped)
    if not stage.restored:  # one of its callbacks may restore, or count steps
        return run._session.environment.framework not in ("transformers", "lightning")
    # An earlier training with our callback.
    if "data_position" in stage.parts and "trainer" in stage.parts:
        return False
    # A stage with steps may be a finished loop of the script. So a stage remembers that a trainer
    # ran before its first step.
    if (
        _HOLDS_TRAINER in stage.attached
        or stage.attach(_HOLDS_TRAINER, lambda: True)
        or not stage.steps
    ):
        return True
    del stage.attached[_HOLDS_TRAINER]
    return False


def has_script_restored() -> bool:
    """Return whether the script's own ``run.restore`` protects the current training."""
    run = find_script_run()
    return run is not None and run._session.stage.restored and is_left_to_script()


def ensure_one_callback(kind: type, callbacks: list[Any]) -> list[Any]:
    """Return the callbacks with one of ``kind``.

    The script's own wins, also if it comes after an earlier training.
    """
    kept = [
        callback for callback in callbacks if type(callback) is not kind or callback not in _added
    ]
    if not any(isinstance(callback, kind) for callback in kept):
        kept.append(kind())
        _added.add(kept[-1])
    return kept
