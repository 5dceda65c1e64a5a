"""What happens as any trainer begins. It imports no framework, so it loads with any version.

We decide whether to add KeepStep's callback, or to leave the training to the script.

We also hash the trainer's hyperparameters for the key of its stage, because the trials of a search
differ in nothing else. Among the script's own values, only floats count: an integer may be a seed,
and a string may be a path with the time.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from functools import lru_cache
from inspect import signature
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from keepstep.patches.patch import LibraryPatch
from keepstep.protocol.rank_config import read_environment
from keepstep.protocol.report import ProtectionLevel, ProtectionReport
from keepstep.run.stages.caller import hash_value
from keepstep.run.step_down import find_run, step_down
from keepstep.state.tree import StateError

if TYPE_CHECKING:
    import keras
    import lightning.pytorch
    import torch
    import transformers


def is_in_job() -> bool:
    return read_environment().shm is not None


def remove_patches(trainer: Any) -> None:
    """Undo the trainer's ``TrainerPatches``. With them, it cannot be pickled or copied."""
    patches = vars(trainer).pop("keepstep_patches", None)
    if patches:
        patches.close()


class Unsupported(StateError):
    """KeepStep cannot snapshot this training. ``report`` says why."""

    def __init__(self, reason: str, remedy: str) -> None:
        super().__init__(f"{reason}. {remedy}")
        self.report = ProtectionReport(ProtectionLevel.NONE, reason, remedy)


class TrainerPatches(ExitStack):
    """The wrappers of one training.

    If the script has called ``keepstep.start``, they stay to announce later evaluations.
    """

    def __init__(self, trainer: Any) -> None:
        super().__init__()
        remove_patches(trainer)
        trainer.keepstep_patches = self

    def wrap(self, patch: LibraryPatch, owner: Any, /, **wrappers: Callable[..., Any]) -> None:
        self.enter_context(patch.wrap(owner, **wrappers))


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


_MAX_DEPTH = 4  # of nested settings


def describe_transformers(trainer: transformers.Trainer) -> str:
    args = trainer.args
    return _hash_settings(
        lambda: (
            _describe_module(trainer.model),
            (args.learning_rate, args.weight_decay, args.max_grad_norm),
            (str(args.optim), str(args.lr_scheduler_type)),
            (args.per_device_train_batch_size, args.gradient_accumulation_steps),
        )
    )


def describe_lightning(module: lightning.pytorch.LightningModule) -> str:
    return _hash_settings(lambda: (_describe_module(module), _pick_floats(module.hparams)))


def describe_keras(model: keras.Model, batch_size: int | None) -> str:
    return _hash_settings(
        lambda: (list(_describe_keras_layers(model)), _describe_optimizer(model), batch_size)
    )


def _hash_settings(read: Callable[[], object]) -> str:
    # Ranks must agree on their stage, but a value may differ on just one.
    config = read_environment()
    if max(config.position.world_size, config.full_world_size) > 1:
        return ""
    try:
        return hash_value(read())
    except Exception:  # the script's objects may fail in any way, as lazy parameters do
        return ""


def _describe_optimizer(model: keras.Model) -> object:
    # After its first step, a callback may have changed its rate.
    if model.optimizer.iterations.numpy():
        return None
    return type(model.optimizer).__name__, _pick_floats(model.optimizer.get_config())


def _describe_module(model: torch.nn.Module) -> object:
    # Sort them, because a script may build them from a set.
    layers = sorted(map(_describe_layer, model.modules()))
    return layers, sorted(tuple(parameter.shape) for parameter in model.parameters())


def _describe_keras_layers(layer: keras.Layer) -> Iterator[object]:
    # An unbuilt layer has no shapes, so take the sizes from its arguments.
    sizes = [vars(layer).get(name) for name in ("units", "filters", "output_dim")]
    yield _describe_layer(layer), [size for size in sizes if isinstance(size, int)]
    for inner in getattr(layer, "layers", ()):
        yield from _describe_keras_layers(inner)


def _describe_layer(layer: torch.nn.Module | keras.Layer) -> tuple[str, list[str]]:
    """Return its class, and the float arguments that it keeps, such as a dropout rate."""
    cls: type = type(layer)
    arguments = {name: vars(layer).get(name) for name in _list_arguments(cls)}
    return cls.__name__, _pick_floats(arguments, depth=1)


@lru_cache
def _list_arguments(kind: Any) -> list[str]:
    return list(signature(kind.__init__).parameters)


def _pick_floats(settings: Mapping[Any, Any], depth: int = _MAX_DEPTH) -> list[str]:
    """Return "name=value" for each float in up to ``depth`` levels of settings, sorted."""
    floats = []
    for name, value in settings.items():
        if isinstance(name, str) and isinstance(value, float):
            floats.append(f"{name}={value:.5g}")  # other hardware may compute other last digits
        elif isinstance(value, Mapping) and depth > 1:
            floats += _pick_floats(value, depth - 1)
    return sorted(floats)
