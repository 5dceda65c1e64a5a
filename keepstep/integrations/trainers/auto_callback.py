"""Decides whether KeepStep adds its callback to a trainer, or leaves the training to the script.

A *stage* is one training of a job, from one ``run.restore`` to the next. Either the script begins
it, or our callback does. To *attach* a value to a stage is to save it with each snapshot.
"""

from __future__ import annotations

import sys
import threading
from typing import Any
from weakref import WeakSet

# A key in the memory of a stage. It is true if a callback that KeepStep added to Keras began it.
IS_AUTOMATIC = "is_automatic"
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
    """Return whether the script itself makes KeepStep's calls around the coming training.

    If so, the caller must add no callback. That can only be if the script has called
    ``keepstep.start``, and then the current stage decides. This may attach a note to that stage.
    """
    run = find_script_run()
    if run is None:
        return False
    stage = run._session.stage
    # A callback that KeepStep added to Keras has begun this stage, and not the script.
    if stage.memory.get(IS_AUTOMATIC):
        return False
    # A script for Keras calls keepstep.start to get its strategy, so that alone proves nothing. The
    # fit joins the current stage only if the script has restored or stepped in it.
    if is_keras:
        return bool(stage.restored or stage.stepped)
    # The script has not restored yet, but one of its own callbacks may still do that, or count
    # steps. We assume so unless the job names a trainer as its framework.
    if not stage.restored:
        return run._session.config.framework not in ("transformers", "lightning")
    is_from_our_callback = "data_position" in stage.parts and "trainer" in stage.parts
    if is_from_our_callback:  # the stage is that of an earlier training
        return False
    # The script has called run.restore, either for this trainer or for an earlier loop of its own.
    # A stage without steps is meant for this trainer. But after a restart, the stage has steps in
    # both cases. So we mark the trainer's stage with a note that comes back with the snapshot.
    # ``attach`` returns the restored note, if there is one.
    if _HOLDS_TRAINER in stage.attached:
        return True
    held_trainer_before_restart = stage.attach(_HOLDS_TRAINER, lambda: True)
    if held_trainer_before_restart or not stage.steps:
        return True
    # The stage belongs to an earlier loop, so take the note back.
    del stage.attached[_HOLDS_TRAINER]
    return False


def has_script_restored() -> bool:
    """Return whether the script's own ``run.restore`` protects the current training."""
    run = find_script_run()
    return run is not None and run._session.stage.restored and is_left_to_script()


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
