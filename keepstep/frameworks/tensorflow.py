"""The adapter for TensorFlow with Keras 3: it creates the devices and the strategy, and saves variables by their path.

A part is a Keras model (including its optimizer), an optimizer, a tf.Module, or anything that plain code can use. One process holds all
replicas, so all state belongs to its rank. Metric variables are not saved, because Keras resets them at the start of an epoch.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import tensorflow as tf

from keepstep.frameworks.patching import patched, preceded
from keepstep.frameworks.plain import derive_generators, derive_random, load_into, random_state, refuse, set_random_state, state_of
from keepstep.rank.agreement import Store
from keepstep.rank.environment import Environment
from keepstep.snapshot.tree import StateError


class TensorFlow:
    """The adapter for TensorFlow. ``strategy`` is a MirroredStrategy, or None if the script creates its own from TF_CONFIG."""

    device: Any = None
    store: Store | None = None
    unsaved_optimizers: Sequence[str] = ()

    def __init__(self, strategy: str | None, devices: int | None) -> None:
        self.strategy: Any = None
        self._optimizers: list[Any] = []
        self._iterations: list[int] = []  # iterations of each optimizer after the last step
        self._restored: tuple[dict[str, Any], dict[str, Any]] | None = None  # until the first step, see ``reapply``
        if strategy in (None, "mirrored"):
            self.strategy = tf.distribute.MirroredStrategy(_devices(devices))

    @classmethod
    def join(cls, environment: Environment) -> TensorFlow:
        return cls(environment.strategy, environment.devices)

    def begin(self, parts: dict[str, Any]) -> None:
        for name, part in parts.items():
            refuse(name, part)
        found = (getattr(part, "optimizer", part) for part in parts.values())
        self._optimizers = [optimizer for optimizer in found if hasattr(optimizer, "iterations")]

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return ({}, state of this rank)."""
        return {}, {"parts": {name: _state(part) for name, part in parts.items()}, "random": random_state()}

    def apply(self, parts: dict[str, Any], shared: dict[str, Any], own: dict[str, Any]) -> dict[str, Any]:
        """Restore the parts, and build optimizers that have no variables yet. Raises StateError naming the part and the variable."""
        self._restored = shared, own
        loaded = {}
        for name, part in parts.items():
            state = own["parts"][name]
            if hasattr(part, "variables"):
                self._assign(name, part, state)
                loaded[name] = part
            else:
                loaded[name] = load_into(part, state)
        set_random_state(own["random"])
        return loaded

    def reapply(self, parts: dict[str, Any]) -> None:
        """Restore the parts again, except for plain trees. After the first step this does nothing."""
        if self._restored is not None:
            self.apply(parts, *self._restored)

    def step_finished(self) -> None:
        self._restored = None
        self._iterations = self._counted()

    def changed_since_step(self) -> bool:
        """Whether an optimizer has stepped since the last finished step."""
        return bool(self._iterations) and self._iterations != self._counted()

    def _counted(self) -> list[int]:
        return [int(optimizer.iterations.numpy()) for optimizer in self._optimizers]

    def reseed(self, names: Collection[str], parts: dict[str, Any], rank: int) -> None:
        derive_random(names, rank)
        derive_generators(names, parts, rank)

    def ranks_may_drift(self, parts: dict[str, Any]) -> bool:
        """Return False: replicas always run in step."""
        return False

    def structure(self, parts: dict[str, Any]) -> dict[str, dict[str, Any]]:
        """Return what each part must contain before its saved state fits. An optimizer depends on the number of trainable variables."""
        found: dict[str, dict[str, Any]] = {}
        for name, part in parts.items():
            if hasattr(part, "variables"):
                found[name] = {str(getattr(v, "path", v.name)): tuple(v.shape) for v in part.variables}
                if (optimizer := getattr(part, "optimizer", None)) is not None:
                    found[name]["optimizer"] = (type(optimizer).__name__, len(part.trainable_variables))
        return found

    @contextmanager
    def trace(self, folder: Path, stop: Callable[[], None]) -> Iterator[None]:
        module, wrap = tf.profiler.experimental, partial(preceded, stop)
        with module.Profile(str(folder)), patched(module, "start", wrap), patched(module.Profile, "__enter__", wrap):
            yield

    def close(self) -> None:
        """Do nothing, because nothing is open."""

    def _assign(self, name: str, part: Any, state: dict[str, Any]) -> None:
        optimizer = getattr(part, "optimizer", None)
        if optimizer is not None and not optimizer.built:
            with self.strategy.scope() if self.strategy is not None else tf.name_scope(""):
                optimizer.build(part.trainable_variables)
        variables = _variables(part)
        if variables.keys() != state.keys():
            odd = sorted(variables.keys() ^ state.keys())
            raise StateError(
                f"restore: {name} has {len(variables)} variables, but the saved state has {len(state)}. The first difference is {odd[0]}. "
                "Build the model the same way, with an Input or model.build, before run.restore"
            )
        for path, variable in variables.items():
            value = state[path]
            if tuple(variable.shape) != value.shape:
                raise StateError(f"restore: {name}: {path} has shape {tuple(variable.shape)}, but was saved with {value.shape}")
            variable.assign(value)


def accept_uneven_batches() -> None:
    """Let a fit on several replicas start with a batch that they cannot split evenly, such as the last one of an epoch.

    Keras builds its metrics from the shape of the first batch. For that it averages the replicas' parts, which fails if their sizes differ.
    One part alone is enough.
    """
    import keras
    from keras.src.backend.tensorflow.trainer import TensorFlowTrainer

    build = getattr(TensorFlowTrainer, "_maybe_symbolic_build", None)
    if build is None or hasattr(build, "accepts_uneven"):
        return

    def build_from_one_part(model: Any, iterator: Any = None, data_batch: Any = None) -> None:
        if iterator is not None and model._distribute_strategy is not None:
            _, _, batches = next(iter(iterator))
            parts = model.distribute_strategy.experimental_local_results
            data_batch, iterator = keras.tree.map_structure(lambda value: parts(value)[0], next(batches)), None
        build(model, iterator=iterator, data_batch=data_batch)

    build_from_one_part.accepts_uneven = True  # type: ignore[attr-defined]
    TensorFlowTrainer._maybe_symbolic_build = build_from_one_part


def _devices(count: int | None) -> list[str]:
    """Return the device names for ``count`` replicas. Without a GPU, create logical CPU devices."""
    gpus = tf.config.list_physical_devices("GPU")
    if gpus:
        if count is not None and count > len(gpus):
            raise StateError(f"devices_per_node is {count}, but this node offers {len(gpus)} GPUs. Lower it or raise gpus_per_node")
        return [f"/gpu:{i}" for i in range(count or len(gpus))]
    count = count or 1
    if count > 1:
        cpu = tf.config.list_physical_devices("CPU")[0]
        try:
            tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * count)
        except RuntimeError as error:
            raise StateError("keepstep.start creates the devices, so call it before the first TensorFlow operation") from error
    return [f"/cpu:{i}" for i in range(count)]


def _state(part: Any) -> Any:
    if hasattr(part, "variables"):
        return {path: np.asarray(_one_replica(variable).numpy()) for path, variable in _variables(part).items()}
    return state_of(part)


def _one_replica(variable: Any) -> Any:
    """Return the first replica of a variable that is equal on all, because reading it through the strategy takes ten times as long."""
    inner = getattr(variable, "value", variable)  # a Keras variable wraps a TensorFlow variable
    replicas = getattr(inner, "values", None)
    return replicas[0] if replicas and inner.synchronization != tf.VariableSynchronization.ON_READ else variable


def _variables(part: Any) -> dict[str, Any]:
    """Return variables by path. Repeated paths get a number, in order of creation."""
    optimizer = getattr(part, "optimizer", None)
    found: dict[str, Any] = {}
    for variable in [*part.variables, *(optimizer.variables if optimizer is not None else [])]:
        path = str(getattr(variable, "path", variable.name))
        count = 1
        while path in found:
            count += 1
            path = f"{path.rsplit('#', 1)[0]}#{count}"
        found[path] = variable
    return found
