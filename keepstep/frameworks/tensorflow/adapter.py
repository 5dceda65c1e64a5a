"""The adapter for TensorFlow with Keras 3 or tf_keras: it creates the devices and the strategy, and
saves variables by their path.

A part is a Keras model (including its optimizer), an optimizer, a metric, a tf.Module, a variable,
a tf.random.Generator, or anything that plain code can use. Ranks share the variables that the
strategy keeps equal. All others, such as batch norm statistics, are saved for each replica. We read
and assign only local replicas, because going through the strategy is slow and may start a
collective.

The parts are passed to ``run.restore``. A script that never calls it may get KeepStep's callback
"unasked". Its model may be unbuilt, or differ a little from the saved one, so we are more lenient
with it. Keras may change or create variables after the restore, so the callback can have the state
applied again, through ``reapply``, until the first step.
"""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Collection
from functools import cache, partial
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from tensorflow.python.ops import resource_variable_ops as resources

from keepstep.common.agreement import open_store
from keepstep.frameworks.base import AllReduce, FrameworkAdapter, refuse_unsupported_part
from keepstep.frameworks.gpu_presence import require_gpus
from keepstep.frameworks.tensorflow import legacy_keras, measurements
from keepstep.frameworks.tensorflow.keras_variables import (
    KerasHyperparameters,
    pair_with_replicas,
    replicas_of,
    unwrap_variable,
)
from keepstep.frameworks.tensorflow.multi_worker import join_workers
from keepstep.patches.tensorflow import MODULES, UNEVEN_BATCHES
from keepstep.protocol.rank_config import RankConfig
from keepstep.snapshot.sampling import choose_arrays
from keepstep.snapshot.sketch import LeafSelector, ReadingKind, SelectedLeaves
from keepstep.state.parts import (
    capture_part,
    get_random_state,
    restore_part,
    set_random_state,
)
from keepstep.state.saved_arrays import load_tree
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.tree import StateError

MULTI_WORKER = "multi_worker_mirrored"
OPTIMIZER_PREFIX = "optimizer#"  # starts the paths of an optimizer's variables
OTHER_DEVICES = (
    "Resuming the state of {before} devices with {now}. "
    "They take the saved batch norm statistics and seeds in turn"
)
# ``tf.Module.variables`` does not list the variables inside these objects.
_UNLISTED_TYPES = (
    keras.Layer,
    keras.Metric,
    keras.Variable,
    keras.random.SeedGenerator,
    tf.random.Generator,
)


class TensorFlowAdapter(FrameworkAdapter):
    """The adapter for TensorFlow.

    ``strategy`` is a MirroredStrategy or a MultiWorkerMirroredStrategy.
    """

    can_reapply = True
    is_unasked = False  # KeepStep has added its callback itself, so the model may be unbuilt
    # Such a model gets its saved values only after a batch has created all variables.
    awaits_variables = False

    def __init__(self, strategy: str | None, devices: int | None) -> None:
        self.strategy: Any = None
        # How parts differ from their saved state, although they have all their weights.
        self.unrestored: list[str] = []
        self._optimizers: list[keras.Optimizer] = []
        self._iterations_at_last_step: list[int] = []  # of each optimizer
        # Why the state is only partly restored so far, for example if it belongs to a later fit.
        self._deferred_error: StateError | None = None
        # The shared and the rank's own state. We keep them until the first step, for ``reapply``.
        self._state_to_reapply: tuple[dict[str, Any], RankLocalState] | None = None
        if strategy in (None, "mirrored"):
            self.strategy = tf.distribute.MirroredStrategy(_create_devices(devices))

    @classmethod
    def join(cls, config: RankConfig) -> TensorFlowAdapter:
        require_gpus("TensorFlow", len(tf.config.list_physical_devices("GPU")))
        adapter = cls(config.strategy, config.devices)
        if config.strategy == MULTI_WORKER:
            # The ranks agree on snapshots through this key-value store.
            adapter.store = open_store(config)
            adapter.strategy = join_workers(config.position)
        # Otherwise we could not save the random state of tf_keras layers such as Dropout.
        legacy_keras.keep_seeds_in_variables()
        return adapter

    def begin(self, parts: dict[str, Any]) -> None:
        for name, part in parts.items():
            refuse_unsupported_part(name, part)
            if not self.is_unasked:
                _refuse_unbuilt(name, part, parts.values())
        self._optimizers = [
            optimizer
            for optimizer in map(_optimizer_of, parts.values())
            if hasattr(optimizer, "iterations")
        ]

    def settings(self, parts: dict[str, Any]) -> KerasHyperparameters:
        return KerasHyperparameters(parts, _optimizer_of)

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], RankLocalState]:
        """Return (state that is equal on all ranks, state of this rank)."""
        shared = {}
        own = {}
        for name, part in parts.items():
            if _has_variables(part):
                shared[name], own[name] = _read_state(part)
            else:
                own[name] = capture_part(part)
        # After a resize, all ranks take the per-rank state of the ``lead`` parts from rank 0. An
        # example is a model's batch norm statistics.
        lead = [name for name, state in shared.items() if state]
        return shared, RankLocalState(own, get_random_state(), lead=lead)

    def apply(
        self, parts: dict[str, Any], shared: dict[str, Any], rank_local: RankLocalState
    ) -> dict[str, Any]:
        """Restore the parts, and build optimizers that have no variables yet.

        Raises StateError naming the part and the variable.
        """
        # ``reapply`` passes the same ``rank_local`` object again, which tells it from a new
        # restore.
        is_first_apply = True
        if self._state_to_reapply is not None:
            _, applied_rank_local = self._state_to_reapply
            is_first_apply = applied_rank_local is not rank_local
        if is_first_apply:
            # Our Keras callback attaches its own state as "fit". If it came unasked, it first
            # trains a batch to create all variables, and then calls ``reapply``.
            self.awaits_variables = self.is_unasked and "fit" in rank_local.attached
        # If other fits came before the one that saved this state, the script may still unfreeze
        # layers or compile again. So we only note a mismatch for now. The interrupted fit calls
        # ``reapply``, which raises if the mismatch remains. If the callback came unasked, even that
        # call only notes it, and ``check_restored`` raises it later.
        earlier_fits = rank_local.attached.get("fit", {}).get("past")
        may_defer_errors = earlier_fits and (is_first_apply or self.is_unasked)
        # Read all arrays now, because ``reapply`` may come after the snapshot is gone.
        shared = load_tree(shared)
        rank_local.parts = load_tree(rank_local.parts)
        self._state_to_reapply = (shared, rank_local)
        self._deferred_error = None
        self.unrestored = []

        restored = {}
        # Optimizers come last, because restoring a model builds its optimizer.
        for name in sorted(parts, key=lambda name: is_optimizer(parts[name])):
            part = parts[name]
            state = rank_local.parts[name]
            if _has_variables(part):
                try:
                    self._restore_variables(name, part, shared.get(name, {}) | state)
                except StateError as error:
                    if not may_defer_errors:
                        raise
                    self._deferred_error = error
                restored[name] = part
            else:
                restored[name] = restore_part(part, state)
        set_random_state(rank_local.random)
        return restored

    def reapply(self, parts: dict[str, Any]) -> None:
        """Restore the parts again, except for plain trees.

        After the first step this does nothing.
        """
        if self._state_to_reapply is not None:
            self.apply(parts, *self._state_to_reapply)

    def check_restored(self) -> None:
        """Raise StateError if the saved state has turned out to be that of another model."""
        if self._deferred_error is not None:
            raise self._deferred_error

    def step_finished(self) -> None:
        self.check_restored()
        self._state_to_reapply = None
        self._iterations_at_last_step = self._read_iteration_counts()

    def changed_since_step(self) -> bool:
        """Return whether an optimizer has updated since the last step, or a restore is partial."""
        if self._deferred_error is not None:
            return True
        if not self._iterations_at_last_step:
            return False
        return self._iterations_at_last_step != self._read_iteration_counts()

    def _read_iteration_counts(self) -> list[int]:
        return [_read_iterations(optimizer) for optimizer in self._optimizers]

    def structure(self, parts: dict[str, Any]) -> dict[str, dict[str, Any]]:
        """Return what each part must contain before its saved state fits.

        An optimizer depends on the number of trainable variables.
        """
        structures: dict[str, dict[str, Any]] = {}
        for name, part in parts.items():
            # An unbuilt model of tf_keras may refuse to list its variables.
            if _has_variables(part) and not legacy_keras.hides_variables(part):
                structures[name] = {
                    _get_path(variable): tuple(variable.shape)
                    for variable in _list_model_variables(part)
                }
                optimizer = _optimizer_of(part)
                if optimizer is not None and optimizer is not part:
                    structures[name]["optimizer"] = (
                        type(optimizer).__name__,
                        len(part.trainable_variables),
                    )
        return structures

    def choose_samples(self, name: str, part: Any) -> LeafSelector | None:
        """Choose a few trained variables and a few others, and return a function that lists them.

        KeepStep samples their first local replica around each step, to check that a restart is
        exact. The ``ReadingKind`` says what a difference proves.
        """
        if not _has_variables(part):
            return None
        variables = _get_variables_by_path(part)
        trained = {
            path: variable
            for path, variable in variables.items()
            if variable.trainable and not path.startswith(OPTIMIZER_PREFIX)
        }
        others = {path: variable for path, variable in variables.items() if path not in trained}
        chosen = choose_arrays(trained, ReadingKind.WEIGHT) | choose_arrays(
            others, ReadingKind.ARRAY, 2
        )
        leaves = [
            (f"/{path}", kind, unwrap_variable(replicas_of(variables[path])[0]))
            for path, kind in chosen.items()
        ]
        owner_ids = id(part), id(_optimizer_of(part))

        def select(current_part: Any) -> SelectedLeaves:
            # Our variables are stale if the script has replaced the part or its optimizer.
            current_ids = id(current_part), id(_optimizer_of(current_part))
            return leaves if current_ids == owner_ids else ()

        return select

    def open_all_reduce(self) -> AllReduce:
        return partial(measurements.prepare_all_reduce, self.strategy)

    def gradient_bytes(self, parts: dict[str, Any]) -> int | None:
        return measurements.gradient_bytes(parts.values(), len(set(map(id, self._optimizers))))

    def communicates(self) -> bool:
        return getattr(self.strategy, "num_replicas_in_sync", 1) > 1

    def _restore_variables(self, name: str, part: Any, state: dict[str, Any]) -> None:
        """Assign the saved values, which ``state`` has by path, to the part's variables.

        Raises StateError if the variables differ from the saved ones, but restores the model's
        weights first.
        """
        optimizer = getattr(part, "optimizer", None)
        if self.awaits_variables:
            # Restore nothing until a batch has created the variables. ``reapply`` then clears this
            # error, so it is raised only if no batch ever runs.
            self._deferred_error = StateError(
                f"restore: this fit ends before its first batch, so {name} cannot be restored. "
                "Raise its epochs"
            )
            return
        # If the state has more variables than the part, we take them to be the optimizer's. Build
        # it only then, because a model may never use its optimizer, as in a GAN.
        is_unbuilt = optimizer is not None and not _is_built(optimizer)
        if is_unbuilt and len(state) > len(_get_variables_by_path(part)):
            self._build_optimizer(part, optimizer)

        variables = _get_variables_by_path(part)
        if self.is_unasked and variables.keys() != state.keys():
            # The layers may only have other names now, as when a restart loads the model from a
            # file.
            state = _match_by_order(part, state)
        unmatched_paths = sorted(variables.keys() ^ state.keys())
        for path, variable in variables.items():
            # The paths of an optimizer's variables are only numbers. After any difference, the same
            # number may mean another variable, so leave the optimizer as it is.
            is_untrusted = unmatched_paths and path.startswith(OPTIMIZER_PREFIX)
            if path in state and not is_untrusted:
                _assign_variable(name, path, variable, state[path])
        if not unmatched_paths:
            return

        has_all_weights = all(
            path in state or path.startswith(OPTIMIZER_PREFIX) for path in variables
        )
        # A script that has not asked for KeepStep may go on if its model is complete. The callback
        # reports ``unrestored`` as a warning.
        if self.is_unasked and has_all_weights:
            self.unrestored.append(f"{name} differs in {unmatched_paths[0]}")
        else:
            raise StateError(
                f"restore: {name} has {len(variables)} variables, "
                f"but the saved state has {len(state)}. "
                f"The first difference is {unmatched_paths[0]}. "
                "Build the model the same way, with an Input or model.build, before run.restore"
            )

    def _build_optimizer(self, model: keras.Model, optimizer: keras.Optimizer) -> None:
        """Create the optimizer's variables, in the scope of the model's strategy."""
        # The script may have built the model outside our scope.
        strategy = getattr(model, "distribute_strategy", self.strategy)
        # Without a strategy, the name scope only stands in as a context manager.
        with strategy.scope() if strategy is not None else tf.name_scope(""):
            # The optimizers in tf_keras.optimizers.legacy have ``_create_all_weights`` instead.
            build = getattr(optimizer, "_create_all_weights", None) or optimizer.build
            build(model.trainable_variables)


def _assign_variable(
    part_name: str, path: str, variable: keras.Variable | tf.Variable, saved: Any
) -> None:
    """Assign ``saved`` to each local replica of a variable. Raises StateError for another shape.

    ``saved`` is one array for all replicas, or a list with one for each former replica.
    """
    is_per_replica = isinstance(saved, list)
    values = saved if is_per_replica else [saved]
    if tuple(variable.shape) != values[0].shape:
        raise StateError(
            f"restore: {part_name}: {path} has shape {tuple(variable.shape)}, "
            f"but was saved with {values[0].shape}"
        )
    replicas = replicas_of(variable)
    if is_per_replica and len(values) != len(replicas):
        _print_once(OTHER_DEVICES.format(before=len(values), now=len(replicas)))
    for replica, value in pair_with_replicas(variable, replicas, values):
        _write_replica(replica, value)


def _fit_uneven(fit: Any, model: keras.Model, /, *args: Any, **options: Any) -> Any:
    """Let a fit on several replicas start with a batch that they cannot split evenly, such as the
    last one of an epoch.

    Keras builds its metrics from the shape of the first batch. For that it averages the replicas'
    parts, which fails if their sizes differ. One part alone is enough.
    """
    strategy: Any = getattr(model, "distribute_strategy", None)  # other backends have none
    if strategy is None or strategy.num_replicas_in_sync == 1:
        return fit(model, *args, **options)

    def reduce_first_batch(reduce: Any, reduce_op: Any, value: Any, axis: Any) -> Any:
        undo.close()  # only the first reduction is about that batch
        try:
            return reduce(reduce_op, value, axis)
        except tf.errors.InvalidArgumentError:
            return strategy.experimental_local_results(value)[0]

    with UNEVEN_BATCHES.wrap(strategy, reduce=reduce_first_batch) as undo:
        return fit(model, *args, **options)


@cache
def _print_once(text: str) -> None:
    print(f"keepstep: {text}", file=sys.stderr, flush=True)


def _create_devices(count: int | None) -> list[str]:
    """Return the device names for ``count`` replicas. Without a GPU, create logical CPU devices."""
    gpus = tf.config.list_physical_devices("GPU")
    if gpus:
        if count is not None and count > len(gpus):
            raise StateError(
                f"devices_per_node is {count}, but this node offers {len(gpus)} GPUs. "
                "Lower it or raise gpus_per_node"
            )
        return [f"/gpu:{i}" for i in range(count or len(gpus))]
    count = count or 1
    if count > 1:
        cpu = tf.config.list_physical_devices("CPU")[0]
        try:
            tf.config.set_logical_device_configuration(
                cpu, [tf.config.LogicalDeviceConfiguration()] * count
            )
        except RuntimeError as error:
            raise StateError(
                "keepstep.start creates the devices, so call it before the first TensorFlow "
                "operation"
            ) from error
    return [f"/cpu:{i}" for i in range(count)]


def _has_variables(part: Any) -> bool:
    """Return whether the part is a variable, a tf.random.Generator, or an object with variables."""
    # Ask the object itself last: asking a distributed variable for a missing attribute may start a
    # collective.
    return (
        hasattr(type(part), "variables")
        or isinstance(unwrap_variable(part), tf.Variable | tf.random.Generator)
        or hasattr(part, "variables")
    )


def is_optimizer(part: Any) -> bool:
    return hasattr(type(part), "apply_gradients")


def _optimizer_of(part: Any) -> Any:
    """Return the part if it is an optimizer, else its optimizer, else None."""
    if isinstance(part, tf.Variable):  # asking it for a missing attribute may start a collective
        return None
    for candidate in (part, getattr(part, "optimizer", None)):
        if is_optimizer(candidate):
            return candidate
    return None


def _read_iterations(optimizer: keras.Optimizer) -> int:
    return int(replicas_of(optimizer.iterations)[0].numpy())


def _is_built(optimizer: keras.Optimizer) -> bool:
    """Return whether the optimizer has created its variables."""
    inner = getattr(optimizer, "inner_optimizer", optimizer)
    if hasattr(inner, "get_slot_names"):  # a legacy optimizer of tf_keras
        return bool(inner.get_slot_names())
    return any(getattr(inner, flag, None) for flag in ("built", "_built"))  # Keras 3, tf_keras


def _refuse_unbuilt(name: str, part: Any, parts: Collection[Any]) -> None:
    """Raise StateError for a part whose variables do not exist yet.

    Otherwise, only the first restart would show the problem. ``parts`` are all parts: a restore can
    build the optimizer of a model among them.
    """
    if is_optimizer(part):
        is_unbuilt = hasattr(part, "build") and not _is_built(part)
        if is_unbuilt and all(getattr(other, "optimizer", None) is not part for other in parts):
            raise StateError(
                f"restore: {name} has no variables yet, so a restart could not restore them. "
                f"Call {name}.build(model.trainable_variables) in the strategy's scope first, "
                "for the model that it trains"
            )
        return
    # A plain tf.Module does not list the variables of the Keras objects inside it.
    has_unlisted_weights = any(
        isinstance(inner, keras.Layer | keras.Variable) for inner in _find_unlisted_objects(part)
    )
    if has_unlisted_weights and (optimizer := _optimizer_of(part)) is not None:
        # We cannot build this part's optimizer, because we cannot know the order of its variables.
        # So pass no parts, which demands that it is built already.
        _refuse_unbuilt(f"{name}.optimizer", optimizer, parts=())
        return
    is_model = hasattr(part, "layers") and _has_variables(part)
    if is_model and not any(getattr(layer, "built", True) for layer in (part, *part.layers)):
        raise StateError(
            f"restore: {name} has no variables yet, so a restart could not restore them. "
            f"Build it first, with an Input or {name}.build"
        )


def _read_state(part: Any) -> tuple[dict[str, Any], dict[str, list[Any]]]:
    """Return the values of a part's variables by path, in two dicts.

    The first has one value for each variable that is equal on all replicas. The second has the
    values of all local replicas for each other variable.
    """
    shared = {}
    own = {}
    for path, variable in _get_variables_by_path(part).items():
        replicas = replicas_of(variable)
        if _stays_equal(path, unwrap_variable(variable)):
            shared[path] = _read_replica(replicas[0])
        else:
            own[path] = [_read_replica(replica) for replica in replicas]
    return shared, own


def _match_by_order(part: Any, state: dict[str, Any]) -> dict[str, Any]:
    """Return the state under the part's paths if only the names of layers differ, else unchanged.

    They differ if a restart loads the model from a file.
    """
    shared, own = _read_state(part)
    paths = [*shared, *own]  # in the order in which they were saved
    if list(map(_get_short_name, paths)) != list(map(_get_short_name, state)):
        return state
    return dict(zip(paths, state.values(), strict=True))


def _get_short_name(path: str) -> str:
    """Return a variable's name without its layers and its number: "kernel" for "dense/kernel#2"."""
    _, _, numbered_name = path.rpartition("/")
    name, _, _ = numbered_name.partition("#")
    return name


def _read_replica(replica: tf.Variable) -> np.ndarray[Any, Any]:
    """Return the value of one replica of a variable.

    The bare operation is several times faster than ``numpy``, and does not copy the value.
    """
    if type(replica) is resources.ResourceVariable:
        return np.asarray(resources.read_variable_op(replica.handle, replica.dtype))
    return np.asarray(replica.numpy())


def _write_replica(replica: tf.Variable, value: Any) -> None:
    if type(replica) is resources.ResourceVariable:
        resources.assign_variable_op(replica.handle, tf.constant(value, replica.dtype))
    else:
        replica.assign(value)


def _get_path(variable: keras.Variable | tf.Variable) -> str:
    """Return a variable's full name.

    Never ask a distributed variable for an attribute that it lacks: that may start a collective.
    """
    return str(variable.path if hasattr(type(variable), "path") else variable.name)


def _stays_equal(path: str, variable: tf.Variable) -> bool:
    """Whether every update of a variable is the same on all replicas: it comes from summed
    gradients, or it is aggregated.
    """
    # Nothing keeps an undistributed variable equal. The replicas of an ON_READ variable differ, and
    # are only combined when it is read.
    if (
        not isinstance(variable, tf.distribute.DistributedValues)
        or variable.synchronization == tf.VariableSynchronization.ON_READ
    ):
        return False
    return bool(
        variable.trainable
        or path.startswith(OPTIMIZER_PREFIX)
        or variable.aggregation.name in ("SUM", "MEAN")
    )


def _list_model_variables(part: Any) -> list[keras.Variable | tf.Variable]:
    """Return a part's variables without those of an optimizer."""
    if isinstance(part, tf.random.Generator | keras.random.SeedGenerator):
        return [part.state]
    if isinstance(unwrap_variable(part), tf.Variable):
        return [part]
    if is_optimizer(part) or legacy_keras.hides_variables(part):
        return []
    # ``variables`` lacks the random state of tf_keras layers, and the Keras objects inside a plain
    # tf.Module.
    variables = [
        *part.variables,
        *legacy_keras.list_seed_variables(part),
        *(
            inner_variable
            for inner in _find_unlisted_objects(part)
            for inner_variable in _list_model_variables(inner)
        ),
    ]
    # Drop duplicates, and keep the order.
    return list({id(variable): variable for variable in variables}.values())


def _find_unlisted_objects(part: Any) -> list[Any]:
    """Return the objects in a tf.Module whose variables it does not list."""
    if not isinstance(part, tf.Module) or legacy_keras.is_layer(part):
        return []
    MODULES.check(Module=part)
    return list(part._flatten(predicate=lambda value: isinstance(value, _UNLISTED_TYPES)))


def _get_variables_by_path(part: Any) -> dict[str, keras.Variable | tf.Variable]:
    """Return the variables of a part and of its optimizer, by path.

    Repeated paths get a number, in order of creation. An optimizer's variables only get numbers,
    because their names depend on who built it.
    """
    variables: dict[str, Any] = {}
    path_counts: Counter[str] = Counter()
    for variable in _list_model_variables(part):
        path = _get_path(variable)
        path_counts[path] += 1
        if path_counts[path] > 1:
            path = f"{path}#{path_counts[path]}"
        variables[path] = variable
    optimizer = _optimizer_of(part)
    if optimizer is not None:
        listed = optimizer.variables
        if callable(listed):  # it is a method in some optimizers, and a property in others
            listed = listed()
        for number, variable in enumerate([*listed, *legacy_keras.optimizer_settings(optimizer)]):
            variables[f"{OPTIMIZER_PREFIX}{number}"] = variable
    return variables


UNEVEN_BATCHES.wrap(keras.Model, fit=_fit_uneven)
