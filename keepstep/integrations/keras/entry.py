"""Gives each ``model.fit`` the best protection that fits it: snapshots, Keras's own weight files,
or none.

The hook runs in the middle of an import, and Keras may use another backend. So TensorFlow loads
only when a fit needs it.
"""

from __future__ import annotations

import inspect
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from contextvars import ContextVar
from dataclasses import replace
from functools import cache, partial
from typing import TYPE_CHECKING, Any

from keepstep.common.user_code import note_trainer_caller
from keepstep.frameworks.site.sitecustomize import CALLBACKS_VARIABLE
from keepstep.integrations.keras.fallback import FitCall, fit_with_backups, tolerate_torn_backup
from keepstep.integrations.trainers.entry import (
    find_script_run,
    step_aside_in_thread,
)
from keepstep.patches.patch import PatchMismatch
from keepstep.patches.tensorflow import FIT, LEGACY_RESUME, RESUME
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.run.claim import CONCURRENT_TRAININGS, claim_for_trainer, find_other_launcher
from keepstep.run.step_down import step_down
from keepstep.state.arrays import isinstance_by_name

if TYPE_CHECKING:
    from types import ModuleType

    import keras

_ADD_CALLBACK = (
    "Call keepstep.start(), use run.strategy, and add the callback keepstep.keras.KeepStep"
)
_TESTED_VERSION = "Use TensorFlow from 2.18 with Keras from 3.5"
# A fit inside a callback belongs to the step of the outer one.
_is_fitting = ContextVar("is_fitting", default=False)
_unprotected = partial(ProtectionReport, ProtectionLevel.NONE)


@cache
def hook_keras(package: ModuleType) -> None:
    """Wrap ``fit`` of keras or tf_keras. Raises PatchMismatch."""
    FIT.check(Model=package.Model)
    FIT.wrap(package.Model, fit=partial(_fit, package))


def _fit(
    package: ModuleType, fit: Callable[..., Any], model: keras.Model, /, *args: Any, **options: Any
) -> Any:
    """Stand in for ``Model.fit``. ``fit`` is the original, and ``package`` is keras or tf_keras."""
    try:
        bound = inspect.signature(fit).bind(model, *args, **options)
    except TypeError:
        bound = None  # Keras reports it
    # A fit inside a callback of another fit is part of the outer one's step.
    if bound is None or _is_fitting.get():
        return fit(model, *args, **options)
    # A restart recognizes a training by the code that calls ``fit``. Record that caller, also if it
    # is an installed package and not the script.
    note_trainer_caller(package.__name__)
    _is_fitting.set(True)
    try:
        bound.apply_defaults()
        arguments = dict(list(bound.arguments.items())[1:])  # without ``self``
        return _protect(FitCall(package, fit, model, arguments))
    finally:
        _is_fitting.set(False)


def _protect(call: FitCall) -> keras.callbacks.History:
    """Run the fit with the script's KeepStep callback, with automatic protection, or as it is.

    The script's own callback wins. Without it, a fit in a job gets the best that is possible: no
    protection if we cannot add any callback, backups if we cannot take snapshots of this model, and
    otherwise snapshots.
    """
    for callback in call.callbacks:
        if isinstance_by_name(callback, "keepstep.integrations.keras.callback.KeepStep"):
            obstacle = _find_model_obstacle(call)
            if obstacle is None:
                return callback.run_fit(call)
            return callback.fit_without_snapshots(call, obstacle)

    is_in_job = bool(os.environ.get("KEEPSTEP_SHM"))
    is_turned_off = os.environ.get(CALLBACKS_VARIABLE) == "0"
    if not is_in_job or is_turned_off or _is_left_to_script():
        return call.run()
    with ExitStack() as undo:
        script_backups = call.callbacks_of("BackupAndRestore")
        for callback in script_backups:
            undo.enter_context(FIT.wrap(callback, on_train_begin=tolerate_torn_backup))
        # Outside the main thread, this reports that the fit is unprotected.
        if step_aside_in_thread():
            return call.run()
        obstacle = _find_process_obstacle(call)
        if obstacle:
            if script_backups:  # the script's BackupAndRestore still protects the fit
                obstacle = replace(obstacle, level=ProtectionLevel.OWN_CHECKPOINTS)
            step_down(obstacle)
            return call.run()
        obstacle = _find_model_obstacle(call) or _find_state_obstacle(call)
        if obstacle:
            return fit_with_backups(call, obstacle)
        # Import it late, because it imports TensorFlow.
        from keepstep.integrations.keras.automatic import fit_with_snapshots

        return fit_with_snapshots(call)


def _is_left_to_script() -> bool:
    """Whether the script has restored or stepped itself. ``start`` alone proves nothing."""
    run = find_script_run()
    if run is None:
        return False
    if run.training is None:
        return bool(run.job_steps > run.stages.job_steps)
    return not (run.training.trainer and run.training.trainer.is_added)


def _find_process_obstacle(call: FitCall) -> ProtectionReport | None:
    """Return why KeepStep can add no callback at all, or None if it can add one."""
    config = read_environment()
    # A rank has a role, such as "chief" or "ps", in training with parameter servers.
    # ``find_script_run`` returns None unless the script has called ``keepstep.start``.
    if config.role or (config.position.world_size > 1 and find_script_run() is None):
        return _unprotected(
            "This fit runs on several ranks, and the script connects them itself", _ADD_CALLBACK
        )
    if isinstance(call.arguments["callbacks"], call.package.callbacks.CallbackList):
        return _unprotected("This fit has its own CallbackList", "Pass the callbacks as a list")
    other_launcher = find_other_launcher(config)
    if other_launcher:
        return other_launcher
    return None if claim_for_trainer(config) else CONCURRENT_TRAININGS


def _find_model_obstacle(call: FitCall) -> ProtectionReport | None:
    """Return why the callback ``KeepStep`` cannot follow this fit."""
    backend = call.package.backend.backend()
    if backend != "tensorflow":
        return _unprotected(
            f"KeepStep cannot take snapshots of Keras on the {backend} backend",
            "Set KERAS_BACKEND to tensorflow",
        )
    resume_patch = LEGACY_RESUME if call.package.__name__ == "tf_keras" else RESUME
    try:
        resume_patch.check(Model=call.model)
    except PatchMismatch as mismatch:
        return _unprotected(f"KeepStep cannot take snapshots, because {mismatch}", _TESTED_VERSION)
    executions = getattr(call.model, "steps_per_execution", None)
    # In tf_keras, this setting is a variable.
    if executions is not None and sys.modules["tensorflow"].convert_to_tensor(executions) != 1:
        return _unprotected(
            "This fit runs several steps at once", "Set steps_per_execution to 1 in model.compile"
        )
    return None


def _find_state_obstacle(call: FitCall) -> ProtectionReport | None:
    """Return an obstacle if KeepStep cannot read the model's state, else None.

    The script has not asked for snapshots, so a failing snapshot must not end its training. That
    is why we try to read the state before the fit begins.
    """
    try:
        from keepstep.integrations.keras.automatic import check_state

        check_state(call.model)
    except Exception as error:
        return _unprotected(
            f"KeepStep cannot read the state of this model: {error!r}", _TESTED_VERSION
        )
    return None
