"""Hashes the hyperparameters that a script has given to its trainer, for the key of its stage.

The trials of a search differ in nothing else. Among the script's own values, only floats count: an
integer may be a seed, and a string may be a path with the time. Importing it loads no framework.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from inspect import signature
from typing import TYPE_CHECKING, Any

from keepstep.protocol.rank_config import read_environment
from keepstep.run.stages.caller import hash_value

if TYPE_CHECKING:
    import keras
    import lightning.pytorch
    import torch
    import transformers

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
