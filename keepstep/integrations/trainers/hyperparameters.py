"""Reads the hyperparameters that a script has given to its trainer.

Importing it loads no framework. Among the script's own values, only floats count. An integer may be
a seed, and a string may be a path with the time.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import lru_cache
from inspect import signature
from typing import TYPE_CHECKING, Any

from keepstep.integrations.trainers.auto_callback import find_script_run
from keepstep.protocol.rank_config import read_environment
from keepstep.state.stage_hyperparameters import HyperparameterHashes

if TYPE_CHECKING:
    import keras
    import lightning.pytorch
    import torch
    import transformers

_MAX_DEPTH = 4  # of nested settings


def describe_transformers(
    trainer: transformers.Trainer, has_callback: bool
) -> HyperparameterHashes:
    """Hash the trainer's model and settings. ``has_callback``: the script has added ours."""
    args = trainer.args
    return _describe_module(trainer.model, has_callback).add(
        optimizer=lambda: (
            args.learning_rate,
            args.weight_decay,
            args.max_grad_norm,
            str(args.optim),
            str(args.lr_scheduler_type),
        ),
        given_optimizer=lambda: _pick_floats(trainer.optimizer.defaults),
        batch_size=lambda: (args.per_device_train_batch_size, args.gradient_accumulation_steps),
    )


def describe_lightning(
    module: lightning.pytorch.LightningModule, has_callback: bool
) -> HyperparameterHashes:
    """Hash the module and its ``hparams``. ``has_callback``: the script has added ours."""
    return _describe_module(module, has_callback).add(hparams=lambda: _pick_floats(module.hparams))


def add_lightning_setup(
    hashes: HyperparameterHashes, trainer: lightning.pytorch.Trainer
) -> HyperparameterHashes:
    """Add what Lightning creates only inside ``fit``."""
    return hashes.add(
        shapes_after_setup=lambda: _list_shapes(trainer.lightning_module),
        optimizer=lambda: [
            (type(optimizer).__name__, list(map(_pick_floats, optimizer.param_groups)))
            for optimizer in trainer.optimizers
        ],
        batch_size=lambda: (trainer.train_dataloader.batch_size, trainer.accumulate_grad_batches),
    )


def describe_keras(model: keras.Model, batch_size: int | None) -> HyperparameterHashes:
    # Snapshots are "automatic" if the script has not asked for them with ``keepstep.start``.
    return HyperparameterHashes(is_automatic=find_script_run() is None).add(
        layers=lambda: list(_describe_keras_layers(model)),
        shapes=lambda: (
            model.built
            and sorted(tuple(weight.shape) for layer in model.layers for weight in layer.weights)
        ),
        optimizer=lambda: _describe_keras_optimizer(model.optimizer),
        batch_size=lambda: batch_size,
    )


def _describe_keras_optimizer(optimizer: keras.Optimizer) -> object:
    """Return its class and its settings, or None if it has already made steps."""
    # The script has loaded or trained it, and a callback may have changed its rate since.
    if optimizer.iterations.numpy():
        return None
    return type(optimizer).__name__, _pick_floats(optimizer.get_config())


def _describe_module(model: torch.nn.Module, has_callback: bool) -> HyperparameterHashes:
    """Hash the layers and shapes of a model, and note whether the user has asked for snapshots."""
    # The user can ask with our callback, with ``keepstep.start``, or with the job's `framework`.
    is_asked = (
        has_callback
        or find_script_run() is not None
        or read_environment().framework in ("transformers", "lightning")
    )
    return HyperparameterHashes(is_automatic=not is_asked).add(
        # Sort them, because a script may build them from a set.
        layers=lambda: sorted(map(_describe_layer, model.modules())),
        shapes=lambda: _list_shapes(model),
    )


def _list_shapes(model: torch.nn.Module) -> list[tuple[int, ...]]:
    return sorted(tuple(parameter.shape) for parameter in model.parameters())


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
