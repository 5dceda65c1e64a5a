"""The adapter for PyTorch: it joins the process group and decides which state all ranks share.

Ranks share the parameters that DistributedDataParallel or DeepSpeed replicates, and the state of
optimizers that have only such parameters. All other state belongs to its rank: buffers (batch norm
statistics differ between ranks until the next forward pass), modules outside DDP, schedulers, data
and random generators. A script that runs alone gets a group of one, so that DDP works there too.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import filterfalse
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

from keepstep.common.network.agreement import KeyValueStore
from keepstep.dataloading.sources import begin_restored_epoch
from keepstep.frameworks.base import AllReduce, CopyGate, FrameworkAdapter
from keepstep.frameworks.plain import refuse_unsupported_part
from keepstep.frameworks.pytorch.device import (
    CPU,
    choose_device,
    device_random_state,
    set_device_random_state,
)
from keepstep.frameworks.pytorch.distributed import gloo_threads
from keepstep.frameworks.pytorch.distributed.default_group import create_group
from keepstep.frameworks.pytorch.distributed.process_groups import watch_collectives
from keepstep.frameworks.pytorch.distributed.timeouts import lift_timeouts
from keepstep.frameworks.pytorch.monitoring import measurements, sizes
from keepstep.frameworks.pytorch.monitoring.device_queue import TorchQueue
from keepstep.frameworks.pytorch.monitoring.profiler import record_trace
from keepstep.frameworks.pytorch.monitoring.timing import TimingHooks
from keepstep.frameworks.pytorch.state.accumulation import (
    AccumulationTracker,
    ranks_may_drift,
    restore_window,
)
from keepstep.frameworks.pytorch.state.ddp_buckets import BucketOrder, track_bucket_orders
from keepstep.frameworks.pytorch.state.deepspeed import (
    DeepSpeedState,
    find_engine_state,
    is_replicated,
    is_saved_by,
)
from keepstep.frameworks.pytorch.state.flat_params import FlatModule, is_flattened
from keepstep.frameworks.pytorch.state.hyperparameters import TorchHyperparameters
from keepstep.frameworks.pytorch.state.lora import describe_lora_adapters
from keepstep.frameworks.pytorch.state.modules import load_module, module_state, weight_names
from keepstep.frameworks.pytorch.state.optimizer_tensors import OptimizerTensorFinder
from keepstep.frameworks.pytorch.state.optimizers import load_optimizer
from keepstep.frameworks.pytorch.state.placement import (
    DevicePlacement,
    record_placement,
    restore_placement,
)
from keepstep.frameworks.pytorch.state.samples import (
    choose_from_engine,
    choose_from_module,
    choose_from_optimizer,
)
from keepstep.frameworks.pytorch.state.sharded import (
    capture_zero_state,
    is_zero_optimizer,
    list_parameters,
    module_nodes,
    optimizer_nodes,
    refuse_unsharded,
    tensor_to_node,
)
from keepstep.frameworks.pytorch.state.structure_changes import (
    PartStructure,
    RequiresGradTracker,
    module_structure,
    optimizer_structure,
)
from keepstep.frameworks.pytorch.state.unsharded import reshard_at_each_step, reshard_models
from keepstep.frameworks.pytorch.state.update_hooks import announce_updates
from keepstep.frameworks.pytorch.wrappers import (
    find_ddp_modules,
    find_grad_scaler,
    is_engine,
    unwrap_compiled,
    unwrap_module,
)
from keepstep.patches.pytorch import (
    BACKGROUND_COPIES,
    DEFAULT_STORE,
    FLIGHT_RECORDER,
    MODULES,
    TENSORS,
    TIMEOUTS,
)
from keepstep.protocol.rank_config import RankConfig, RankPosition
from keepstep.snapshot.async_copy.mutation_guard import OptimizerTensors
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.in_place import is_tree
from keepstep.state.parts import (
    capture_part,
    derive_seed,
    get_random_state,
    reseed_generators,
    reseed_global_generators,
    restore_part,
    set_random_state,
)
from keepstep.state.rank_local import RankLocalState
from keepstep.state.saved_arrays import load_tree
from keepstep.state.sequences import pack_sequences, unpack_sequences
from keepstep.state.shards import ENGINE
from keepstep.state.tree import StateError
from keepstep.verification.sketch import LeafSelector

LOCAL_SGD = "torch.distributed.optim.PostLocalSGDOptimizer"  # its replicas differ on purpose
SCALER = "keepstep:scaler"  # in the state of an optimizer from accelerate


def check_torch() -> None:
    """Raise PatchMismatch unless this version has what each snapshot needs."""
    TENSORS.check(torch=torch, distributed=dist)
    MODULES.check(Module=torch.nn.Module())
    DEFAULT_STORE.check(distributed=dist)


class TorchAdapter(FrameworkAdapter):
    """The adapter for PyTorch.

    ``device`` is the rank's GPU, or else the CPU. ``strategy`` is None.
    """

    def __init__(self, place: RankPosition, launched: bool) -> None:
        check_torch()
        self._alone = place.world_size == 1
        self._world_size = place.world_size
        self.device = choose_device(place.local_rank)
        self.store: KeyValueStore | None = None
        self._joined = False
        # Set at the first capture. Parameters added later count as the rank's own, which is always
        # correct.
        self._equal: dict[str, frozenset[str]] | None = None
        self._replicated: set[int] = set()
        self._weights: dict[str, frozenset[str]] = {}
        self._lead: list[str] = []
        self._lora: dict[str, str] = {}
        self._engines: dict[str, DeepSpeedState] = {}
        self._flat: dict[str, FlatModule] = {}
        self._in_engines: set[str] = set()  # optimizers that an engine saves
        self._is_local_sgd = False
        self._on_subgroups: list[str] = []  # of DDP. They may be different parts of a model
        self.queue = None if self.device.type == "cpu" else TorchQueue(self.device)
        self._windows = AccumulationTracker()
        self._trainable = RequiresGradTracker({})
        self._ownership = OptimizerTensorFinder()
        self._orders: dict[str, BucketOrder] = {}
        self.timing = TimingHooks(self.device) if launched else None
        if self.timing:
            self.timing.watch({})
        if "KEEPSTEP_SHM" in os.environ:
            TIMEOUTS.attempt(lift_timeouts, self.device)
        if self.device.type != "cpu":  # also if the script's group has only gloo
            FLIGHT_RECORDER.attempt(
                watch_collectives,
                dist.get_world_size() if dist.is_initialized() else place.world_size,
            )
        if not dist.is_initialized():
            self.store = create_group(self.device, launched)
            self._joined = True
        elif launched and dist.get_world_size() == place.world_size:
            # The script or its trainer has joined.
            _, self.store = dist.distributed_c10d._world.pg_map[dist.group.WORLD]

    @classmethod
    def join(cls, environment: RankConfig) -> TorchAdapter:
        return cls(environment.place, environment.launched)

    def begin(self, parts: dict[str, Any]) -> None:
        for name, part in parts.items():
            refuse_unsupported_part(name, part)
            refuse_unsharded(name, part)
            if isinstance(part, torch.nn.Module):
                reshard_at_each_step(part)
        reshard_models()  # or we would track the gathered parameters
        self._find_wrappers(parts)
        self._is_local_sgd = not self._alone and any(
            isinstance_by_name(part, LOCAL_SGD) for part in parts.values()
        )
        self._on_subgroups = [
            name
            for name, ddp in find_ddp_modules(parts).items()
            if ddp.process_group.size() < self._world_size
        ]
        self._equal = None
        self._windows.begin(parts)
        self._trainable = RequiresGradTracker(parts, self._trainable)
        self._orders = track_bucket_orders(parts, self._orders)
        if self.timing:
            self.timing.watch(parts)

    def release_parts(self) -> None:
        self.begin({})
        self._windows.release_optimizers()

    def _find_wrappers(self, parts: dict[str, Any]) -> None:
        self._engines = {}
        self._flat = {}
        self._in_engines = set()
        try:
            for name, part in parts.items():
                engine = find_engine_state(part)
                if engine:
                    self._engines[name] = engine
            for name, part in parts.items():
                if is_saved_by(self._engines, part):
                    self._in_engines.add(name)
                elif isinstance(part, torch.nn.Module) and any(
                    map(is_flattened, part.parameters())
                ):
                    self._flat[name] = FlatModule(unwrap_module(part))
        except StateError as error:
            raise StateError(f"restore: {name}: {error}") from error

    def _without_engines_optimizers(self, parts: dict[str, Any]) -> dict[str, Any]:
        return {name: part for name, part in parts.items() if name not in self._in_engines}

    def settings(self, parts: dict[str, Any]) -> TorchHyperparameters:
        return TorchHyperparameters(parts)

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], RankLocalState]:
        """Return (state that is equal on all ranks, state of this rank). Tensors are not copied."""
        if self._equal is None:
            ordinary = {
                name: part
                for name, part in parts.items()
                if isinstance(part, torch.nn.Module) and name not in self._flat
            }
            self._equal = {name: self._equal_names(part) for name, part in ordinary.items()}
            named = [(names, unwrap_module(parts[part])) for part, names in self._equal.items()]
            self._replicated = {
                id(p)
                for names, module in named
                for name, p in module.named_parameters(remove_duplicate=False)
                if name in names
            }
            self._weights = {name: weight_names(unwrap_module(parts[name])) for name in self._equal}
            self._lead = (
                []
                if self._alone
                else [
                    name
                    for name, part in parts.items()
                    if self._equal.get(name) and _copies_buffers(part)
                ]
            )
            self._lora = describe_lora_adapters(parts)
        own: dict[str, Any] = {name: {} for name in sorted(self._in_engines)}
        shared = {}
        places = {}
        parts = self._without_engines_optimizers(parts)
        for name, part in parts.items():
            state, places[name] = self._state(name, part)
            if isinstance(part, torch.nn.Module):
                equal = self._equal.get(name, frozenset())
                shared[name] = module_nodes(
                    {key: value for key, value in state.items() if key in equal}
                )
                own[name] = module_nodes(
                    {key: value for key, value in state.items() if key not in equal}
                )
            elif isinstance(part, torch.optim.Optimizer) and not is_zero_optimizer(part):
                equal_params = (
                    self._alone or {id(p) for p in list_parameters(part)} <= self._replicated
                )
                (shared if equal_params else own)[name] = state
            else:
                own[name] = state
        orders = {
            name: order.known for name, order in self._orders.items() if order.known is not None
        }
        random = self._random_state()
        window = self._windows.state(parts)
        mine = RankLocalState(
            own,
            random,
            window=window,
            buckets=orders,
            lead=self._lead,
            requires_grad=self._trainable.state(),
            lora=self._lora,
        )
        mine.on_device = {} if self.device.type == "cpu" else places
        mine.has_own_replica = self._is_local_sgd
        return shared, mine

    def _state(self, name: str, part: Any) -> tuple[Any, DevicePlacement]:
        """Return the state of a part, and where its tensors are.

        Weights and their optimizer state need no note: they follow the model.
        """
        if isinstance(part, torch.nn.Module):
            state = (
                self._flat[name].state()
                if name in self._flat
                else module_state(unwrap_module(part))
            )
            weights = state if name in self._flat else self._weights.get(name, frozenset())
            rest = {
                key: tensor_to_node(value) if isinstance(value, DTensor) else pack_sequences(value)
                for key, value in state.items()
                if key not in weights
            }
            others, places = record_placement(
                rest | (self._engines[name].state() if name in self._engines else {}), self.device
            )
        elif isinstance(part, torch.optim.Optimizer):
            state = (
                capture_zero_state(part)
                if is_zero_optimizer(part)
                else optimizer_nodes(part.state_dict())
            )
            state = state | (
                {SCALER: scaler.state_dict()} if (scaler := find_grad_scaler(part)) else {}
            )
            others, places = record_placement(
                {key: value for key, value in state.items() if key != "state"}, self.device
            )
        else:
            return record_placement(capture_part(part), self.device)
        return state | others, places

    def structure(self, parts: dict[str, Any]) -> PartStructure:
        """Return what each part must contain before its saved state fits."""
        form = {}
        for name, part in self._without_engines_optimizers(parts).items():
            if isinstance(part, torch.nn.Module):
                form[name] = module_structure(
                    self._flat[name].contents()
                    if name in self._flat
                    else module_state(unwrap_module(part))
                )
            elif isinstance(part, torch.optim.Optimizer):
                form[name] = optimizer_structure(part)
        return form

    def apply(
        self, parts: dict[str, Any], shared: dict[str, Any], own: RankLocalState
    ) -> dict[str, Any]:
        """Restore the state and return the parts.

        A plain tree is replaced by the saved one. Raises StateError naming the part.
        """
        restored = dict(parts)
        for name, part in self._without_engines_optimizers(parts).items():
            try:
                places = own.on_device.get(name, {})
                if isinstance(part, torch.nn.Module):
                    self._load_module(
                        name, part, shared.get(name, {}) | own.parts.get(name, {}), places
                    )
                else:
                    state = shared[name] if name in shared else own.parts[name]
                    restored[name] = restore_torch_part(
                        part, state, places, self.device, own.replaced.get(name, ())
                    )
            except (StateError, RuntimeError, ValueError, KeyError) as error:
                raise StateError(
                    f"the saved state does not fit into {name}: {error}. "
                    "If the script changes its parts during training, "
                    "create them before run.restore as they were at step `run.steps`"
                ) from error
        for name, order in own.buckets.items():
            if name in self._orders:
                self._orders[name].replay(order)
        if own.window:
            restore_window(parts, own.window)
        self._trainable.apply(own.requires_grad)
        self._set_random_state(own.random)
        return restored

    def _load_module(
        self, name: str, part: Any, state: dict[str, Any], places: DevicePlacement
    ) -> None:
        if name in self._engines:
            self._engines[name].load(state.pop(ENGINE, None), places, self.device)
        if name in self._flat:
            self._flat[name].load(state)
        else:
            load_module(unwrap_module(part), state, places, self.device)

    def choose_samples(self, name: str, part: Any) -> LeafSelector | None:
        if name in self._engines:
            return choose_from_engine(self._engines[name])
        if name in self._in_engines:
            return lambda _: ()
        if isinstance(part, torch.nn.Module):
            return choose_from_module(part)
        is_ordinary = (
            isinstance(part, torch.optim.Optimizer)
            and hasattr(part, "state")
            and hasattr(part, "param_groups")
        )
        return choose_from_optimizer(part) if is_ordinary else None

    def hides_gradients(self, parts: dict[str, Any]) -> bool:
        by_hand = (
            any(engine.awaits_step() for engine in self._engines.values())
            and not self._windows.stepped
        )
        return by_hand or self._windows.is_hidden(parts)

    def lost_changes(self) -> list[str]:
        return [engine.passes.warning for engine in self._engines.values() if engine.passes.warning]

    def fixed_size(self) -> str | None:
        if self._on_subgroups:
            return (
                f"{self._on_subgroups[0]} uses DDP on a subgroup, "
                "so KeepStep cannot tell whose weights a rank needs after a resize"
            )
        return next(
            (
                f"{name} has flat shards that fit only {self._world_size} ranks"
                for name in (*self._engines, *self._flat)
            ),
            None,
        )

    def step_finished(self) -> None:
        reshard_models()
        self._windows.step_finished()
        for order in self._orders.values():
            order.step_finished()

    def steady(self, parts: dict[str, Any]) -> OptimizerTensors | None:
        weights = self._trainable.parameters()
        if self._flat:
            weights = [
                *filterfalse(is_flattened, weights),
                *(shard for flat in self._flat.values() for shard in flat.shards()),
            ]
        of_engines = [tensor for engine in self._engines.values() for tensor in engine.steady()]
        owned: OptimizerTensors | None = BACKGROUND_COPIES.attempt(
            self._ownership.find, weights, self._without_engines_optimizers(parts), of_engines
        )
        return owned

    def announce(self, gate: CopyGate) -> contextlib.ExitStack | None:
        return announce_updates(gate)

    def stepped_optimizers(self) -> Sequence[Any]:
        return self._windows.stepped

    def count_device_updates(self) -> int:
        return self._windows.most_updates if self.queue else 0

    def changed_since_step(self) -> bool:
        return self._windows.changed_since_step

    def reseed(self, names: Collection[str], parts: dict[str, Any], rank: int) -> None:
        reseed_global_generators(names, rank)
        if "torch" in names:
            torch.default_generator.manual_seed(derive_seed(int(torch.randint(2**62, (1,))), rank))
        if self.device.type in names and self.device.type != "cpu":
            torch.get_device_module(self.device).manual_seed(
                derive_seed(int(torch.randint(2**62, (1,), device=self.device)), rank)
            )
        reseed_generators(names, parts, rank)

    def ranks_may_drift(self, parts: dict[str, Any]) -> bool:
        """Return whether ranks may be several steps apart."""
        return not self._alone and ranks_may_drift(parts)

    def trace(
        self, folder: Path, stop: Callable[[], None]
    ) -> contextlib.AbstractContextManager[None]:
        return record_trace(folder, stop)

    def open_all_reduce(self) -> AllReduce:
        return partial(measurements.prepare_all_reduce, self.device)

    def gradient_bytes(self, parts: dict[str, Any]) -> int | None:
        return sizes.gradient_bytes(parts)

    def close(self) -> None:
        if self.timing:
            self.timing.close()
        if self._joined and dist.is_initialized():
            dist.destroy_process_group()
        gloo_threads.wait_until_idle()

    def _equal_names(self, module: torch.nn.Module) -> frozenset[str]:
        named = unwrap_module(module).named_parameters(remove_duplicate=False)
        ddp = unwrap_compiled(module)
        if self._alone or (is_engine(ddp) and is_replicated(ddp)):
            return frozenset(name for name, _ in named)
        if (
            not isinstance(ddp, DistributedDataParallel)
            or ddp.process_group.size() < self._world_size
        ):
            return frozenset()
        ignored = {
            id(p)
            for name, p in ddp.module.named_parameters(remove_duplicate=False)
            if name in ddp.parameters_to_ignore
        }
        return frozenset(
            name
            for name, param in named
            if not isinstance(param, DTensor) and id(param) not in ignored
        )

    def _random_state(self) -> dict[str, Any]:
        return (
            get_random_state() | {"torch": torch.get_rng_state()} | device_random_state(self.device)
        )

    def _set_random_state(self, state: dict[str, Any]) -> None:
        set_random_state(state)
        torch.set_rng_state(state["torch"])
        set_device_random_state(self.device, state)


def _copies_buffers(part: Any) -> bool:
    """Whether all ranks copy rank 0's buffers before each forward pass, and everything else in the
    module is shared.
    """
    ddp = unwrap_compiled(part)
    return (
        isinstance(ddp, DistributedDataParallel)
        and ddp.broadcast_buffers
        and not ddp.parameters_to_ignore
    )


def restore_torch_part(
    part: Any,
    state: Any,
    places: DevicePlacement | None = None,
    device: torch.device = CPU,
    replaced: Collection[str] = (),
) -> Any:
    """Restore ``part`` like ``restore_part``, with its tensors at their ``places``.

    ``replaced``: see ``OriginalArrays``.
    """
    if isinstance(part, torch.optim.Optimizer):
        others = restore_placement(
            {key: value for key, value in state.items() if key != "state"}, places or {}, device
        )
        state = state | others
        scale = state.pop(SCALER, None)
        if scale and (scaler := find_grad_scaler(part)):
            scaler.load_state_dict(scale)
        load_optimizer(part, state, frozenset(replaced))
        return part
    if is_tree(part):
        return unpack_sequences(
            restore_placement(state, places or {}, device, part, frozenset(replaced))
        )
    try:
        uploaded = restore_placement(state, places or {}, device)
    except torch.OutOfMemoryError:
        # Then the object has its large tensors already, and copies into them.
        uploaded = restore_placement(state, {}, CPU)
    restored = restore_part(part, uploaded)
    if isinstance(part, DataLoader):
        begin_restored_epoch(part, load_tree(state))
    return restored
