"""Adds KeepStep's callback to each call of Lightning's ``Trainer.fit`` in a job.

The hook runs in the middle of Lightning's import, so the callback loads only when training begins.

Lightning's entry point for callbacks would load KeepStep in every Lightning program on the machine,
and cannot see whether the script already has the callback.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from keepstep.integrations.trainers.entry import (
    ensure_one_callback,
    find_script_run,
    is_added_callback,
    step_aside_in_thread,
)
from keepstep.integrations.trainers.resizing import has_shrunk
from keepstep.patches.trainers import ADD_CALLBACK, NODE_COUNT, SAVED_CONFIG
from keepstep.protocol.rank_config import read_environment

if TYPE_CHECKING:
    from types import ModuleType

    from lightning.pytorch import Trainer

_fitting: list[Trainer] = []  # the Lightning trainer that is inside ``fit``


def hook_lightning(module: ModuleType) -> None:
    ADD_CALLBACK.wrap(module.Trainer, fit=_fit_with_callback)
    if NODE_COUNT.fits(module=module):
        NODE_COUNT.wrap(module._AcceleratorConnector, _lazy_init_strategy=_lower_node_count)


def hook_cli(module: ModuleType) -> None:
    SAVED_CONFIG.wrap(module.SaveConfigCallback, setup=_overwrite_at_restart)


def _overwrite_at_restart(
    setup: Callable[..., None], callback: Any, /, *args: Any, **options: Any
) -> None:
    """LightningCLI refuses to run where it finds a configuration file, even its own."""
    if read_environment().position.generation > 0:
        callback.overwrite = True
    setup(callback, *args, **options)


def _lower_node_count(initialize: Callable[[Any], None], connector: Any) -> None:
    """Replace the full job's size in a new trainer's settings with the present one.

    Lightning has chosen the strategy by now, so even a single rank keeps DDP and its sampler.
    """
    config = read_environment()
    ranks = config.position.world_size
    if has_shrunk() and config.node_counts:
        if connector._num_nodes_flag == config.node_counts[0]:
            connector._num_nodes_flag = ranks // config.position.local_world_size
        if getattr(connector.strategy, "_data_parallel_size", None) == config.full_world_size:
            connector.strategy._data_parallel_size = ranks
    initialize(connector)


def _fit_with_callback(
    fit: Callable[..., Any], trainer: Trainer, /, *args: Any, **options: Any
) -> Any:
    """Stand in for ``Trainer.fit``: add our callback, run the original ``fit``, and clean up."""
    from keepstep.common.user_code import note_trainer_caller
    from keepstep.integrations.lightning.callback import KeepStep
    from keepstep.integrations.trainers.entry import remove_patches
    from keepstep.run.step_down import leave_trainer, note_termination

    has_script_callback = any(
        isinstance(callback, KeepStep) and not is_added_callback(callback)
        for callback in trainer.callbacks
    )
    # We take snapshots only in the main thread. In another thread, ``step_aside_in_thread`` reports
    # that the fit is unprotected, and we drop any callback that we have added for an earlier fit.
    if not has_script_callback and step_aside_in_thread():
        trainer.callbacks = [
            callback for callback in trainer.callbacks if not isinstance(callback, KeepStep)
        ]
        return fit(trainer, *args, **options)
    if _fitting:  # a fit inside another one is part of that one's step
        return fit(trainer, *args, **options)
    # If the module's configure_callbacks returns one too, Lightning replaces ours with it.
    trainer.callbacks = ensure_one_callback(KeepStep, trainer.callbacks)
    # A restart recognizes a training by the code that calls ``fit``. Record that caller, also if it
    # is an installed package and not the script.
    note_trainer_caller(fit.__module__)
    _fitting.append(trainer)
    try:
        result = fit(trainer, *args, **options)
    finally:
        _fitting.clear()
        # After SIGTERM, Lightning exits with code 0. That must not look like a finished job.
        if getattr(trainer, "received_sigterm", False):
            note_termination()
    # The script may now work for any time without steps, and that must not look like a hang.
    leave_trainer()
    # If the script has not called keepstep.start, leave its trainer as we found it.
    if find_script_run() is None:
        remove_patches(trainer)
        trainer.callbacks = [
            callback
            for callback in trainer.callbacks
            if not (type(callback) is KeepStep and is_added_callback(callback))
        ]
    return result
