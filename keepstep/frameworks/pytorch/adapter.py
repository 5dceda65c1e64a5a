"""The adapter for PyTorch: it joins the process group and decides which state all ranks share.

Ranks share the parameters that DistributedDataParallel or DeepSpeed replicates, and the state of
known optimizers that have only such parameters. All other state belongs to its rank: buffers (batch
norm statistics differ until the next forward pass), modules outside DDP, schedulers, data and
random generators. A script that runs alone gets a group of one, so that DDP works there too.

The "parts" are the objects that the script has passed to ``run.restore``, by name. An "engine" is
DeepSpeed's. A "flat" module has parameters that FullyShardedDataParallel or ZeRO 3 has flattened
and cut into shards. A "node" is the form in which a DTensor or another tensor subclass is saved. A
"placement" lists the tensors that are on the accelerator, so that a restore can put them back.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import filterfalse
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from torch.optim.optimizer import register_optimizer_step_post_hook
from torch.utils.data import DataLoader

from keepstep.common.agreement import KeyValueStore
from keepstep.dataloading.stateful_loader import begin_restored_epoch
from keepstep.frameworks.base import AllReduce, CopyGate, FrameworkAdapter, refuse_unsupported_part
from keepstep.frameworks.pytorch import measurements
from keepstep.frameworks.pytorch.device import (
    CPU,
    choose_device,
    get_torch_random_state,
    set_torch_random_state,
)
from keepstep.frameworks.pytorch.measurements import TorchQueue
from keepstep.frameworks.pytorch.process_groups import (
    create_group,
    lift_timeouts,
    watch_collectives,
)
from keepstep.frameworks.pytorch.state.base_weights import (
    BaseWeights,
    check_base_weights,
    list_base_weights,
)
from keepstep.frameworks.pytorch.state.completeness import check_optimizer_state, is_optimizer
from keepstep.frameworks.pytorch.state.composites import (
    capture_rest,
    complete_rest,
    expand_parts,
    is_dcp_holder,
)
from keepstep.frameworks.pytorch.state.deepspeed import (
    DeepSpeedState,
    find_engine_state,
    is_replicated,
    is_saved_by,
)
from keepstep.frameworks.pytorch.state.export_notes import (
    describe_lora_adapters,
    describe_pretrained_models,
)
from keepstep.frameworks.pytorch.state.extra_state import permit_own_pickles
from keepstep.frameworks.pytorch.state.fsdp import (
    FlatModule,
    is_flattened,
    reshard_at_each_step,
    reshard_models,
)
from keepstep.frameworks.pytorch.state.gradients import (
    AccumulationTracker,
    BucketOrder,
    list_unsynced,
    restore_unsynced,
    track_bucket_orders,
)
from keepstep.frameworks.pytorch.state.modules import (
    PartStructure,
    RequiresGradTracker,
    load_module,
    module_state,
    module_structure,
    optimizer_structure,
    weight_names,
)
from keepstep.frameworks.pytorch.state.optimizers import (
    TorchHyperparameters,
    is_replicating,
    load_optimizer,
)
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
from keepstep.frameworks.pytorch.state.steady_tensors import announce_updates, find_steady_tensors
from keepstep.frameworks.pytorch.timing import TimingHooks
from keepstep.frameworks.pytorch.wrappers import (
    find_ddp_modules,
    find_grad_scaler,
    is_deepspeed_engine,
    unwrap_compiled,
    unwrap_module,
)
from keepstep.patches.pytorch import (
    DEFAULT_STORE,
    FLIGHT_RECORDER,
    MODULES,
    TENSORS,
    TIMEOUTS,
)
from keepstep.protocol.rank_config import RankConfig, RankPosition
from keepstep.snapshot.sketch import LeafSelector
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.in_place import is_tree
from keepstep.state.parts import (
    derive_seed,
    get_random_state,
    pack_sequences,
    reseed_generators,
    reseed_global_generators,
    restore_part,
    set_random_state,
    unpack_sequences,
)
from keepstep.state.saved_arrays import load_tree
from keepstep.state.saved_stages import RankLocalState
from keepstep.state.shards import ENGINE
from keepstep.state.tree import StateError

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

    def __init__(self, position: RankPosition, launched: bool) -> None:
        """Choose the device, install the hooks, and join the process group.

        ``launched``: a launcher has started this process as a rank.
        """
        check_torch()
        self._is_only_rank = position.world_size == 1
        self._world_size = position.world_size
        self.device = choose_device(position.local_rank)
        self.store: KeyValueStore | None = None
        self._has_created_group = False

        # ``_classify_weights`` sets these at the first capture. The dicts are by the part's name.
        # Parameters added later count as the rank's own, which is always correct.
        self._shared_weight_names: dict[str, frozenset[str]] | None = None
        self._shared_parameter_ids: set[int] = set()
        self._weight_names: dict[str, frozenset[str]] = {}
        self._modules_with_broadcast_buffers: list[str] = []
        self._lora_descriptions: dict[str, str] = {}
        self._pretrained_descriptions: dict[str, str] = {}

        # ``begin`` sets these.
        self._engines: dict[str, DeepSpeedState] = {}
        self._flat_modules: dict[str, FlatModule] = {}
        self._base_weights: dict[str, BaseWeights] = {}
        self._engine_optimizer_names: set[str] = set()  # a DeepSpeed engine saves these parts
        self._unchecked_optimizer_names: set[str] = set()  # no snapshot has had their state yet
        self._is_local_sgd = False
        self._ddp_names_on_subgroups: list[str] = []  # these may be different parts of a model

        self.queue = None if self.device.type == "cpu" else TorchQueue(self.device)
        self._accumulation = AccumulationTracker()
        self._on_step: Callable[[], None] = lambda: None
        self._requires_grad = RequiresGradTracker({})
        self._bucket_orders: dict[str, BucketOrder] = {}
        self.timing = TimingHooks(self.device) if launched else None
        if self.timing:
            # There are no parts yet, but this already measures the waits for data loaders.
            self.timing.watch({})
        self._join_process_group(position, launched)

    def _join_process_group(self, position: RankPosition, launched: bool) -> None:
        """Create the default group unless the script has one, and set ``store`` to its store.

        TIMEOUTS and FLIGHT_RECORDER are patches of PyTorch. Their ``attempt`` calls a function
        unless the patch is turned off.
        """
        # If an agent watches this rank, the job's time limits replace PyTorch's timeouts.
        if "KEEPSTEP_SHM" in os.environ:
            TIMEOUTS.attempt(lift_timeouts, self.device)
        # On an accelerator, a waiting rank looks busy. So tell the agent in which collective it
        # waits, also if the script's group has only gloo.
        if self.device.type != "cpu":
            FLIGHT_RECORDER.attempt(
                watch_collectives,
                dist.get_world_size() if dist.is_initialized() else position.world_size,
            )
        if not dist.is_initialized():
            self.store = create_group(self.device, launched)
            self._has_created_group = True
        elif launched and dist.get_world_size() == position.world_size:
            # The script or its trainer has created a group of all the job's ranks. Use its store.
            default_group = cast(dist.ProcessGroup, dist.group.WORLD)
            _, self.store = dist.distributed_c10d._world.pg_map[default_group]

    @classmethod
    def join(cls, config: RankConfig) -> TorchAdapter:
        return cls(config.position, config.launched)

    def expand(self, parts: dict[str, Any]) -> dict[str, Any]:
        return expand_parts(parts)

    def begin(self, parts: dict[str, Any]) -> None:
        """Refuse parts that we cannot save, and start to track the others.

        ``run.restore`` calls it, and so does a step that has replaced a part.
        """
        for name, part in parts.items():
            refuse_unsupported_part(name, part)
            refuse_unsharded(name, part)
            if isinstance(part, torch.nn.Module):
                # fully_shard may leave weights gathered, but a snapshot reads their shards.
                reshard_at_each_step(part)
        # Free the gathered weights now, or the trackers below would hold them instead of the
        # shards.
        reshard_models()
        self._find_wrappers(parts)
        self._base_weights = {
            name: BaseWeights(unwrap_module(part))
            for name, part in parts.items()
            if isinstance(part, torch.nn.Module)
            and name not in self._flat_modules
            and list_base_weights(part)
        }
        self._unchecked_optimizer_names = {name for name in parts if is_optimizer(parts[name])}
        # With local SGD, the ranks' replicas differ on purpose.
        self._is_local_sgd = not self._is_only_rank and any(
            isinstance_by_name(part, LOCAL_SGD) for part in parts.values()
        )
        self._ddp_names_on_subgroups = [
            name
            for name, ddp in find_ddp_modules(parts).items()
            if ddp.process_group.size() < self._world_size
        ]
        # This makes the next ``capture`` work out again which weights all ranks share.
        self._shared_weight_names = None
        self._accumulation.begin(parts, self._engine_optimizer_names)
        # Pass the earlier trackers, so that they keep what they know about unchanged parts.
        self._requires_grad = RequiresGradTracker(parts, self._requires_grad)
        self._bucket_orders = track_bucket_orders(parts, self._bucket_orders)
        if self.timing:
            self.timing.watch(parts)

    def release_parts(self) -> None:
        self.begin({})
        self._accumulation.release_optimizers()

    def _find_wrappers(self, parts: dict[str, Any]) -> None:
        """Find the DeepSpeed engines, their optimizers, and the modules with flat parameters."""
        self._engines = {}
        self._flat_modules = {}
        self._engine_optimizer_names = set()
        # Find all engines first, because an optimizer may come before its engine. After an error,
        # ``name`` is the part that has caused it.
        try:
            for name, part in parts.items():
                engine = find_engine_state(part)
                if engine:
                    self._engines[name] = engine
            for name, part in parts.items():
                if is_saved_by(self._engines, part):
                    self._engine_optimizer_names.add(name)
                elif isinstance(part, torch.nn.Module) and any(
                    map(is_flattened, part.parameters())
                ):
                    self._flat_modules[name] = FlatModule(unwrap_module(part))
        except StateError as error:
            raise StateError(f"restore: {name}: {error}") from error

    def _without_engines_optimizers(self, parts: dict[str, Any]) -> dict[str, Any]:
        return {
            name: part for name, part in parts.items() if name not in self._engine_optimizer_names
        }

    def settings(self, parts: dict[str, Any]) -> TorchHyperparameters:
        return TorchHyperparameters(parts)

    def capture(self, parts: dict[str, Any]) -> tuple[dict[str, Any], RankLocalState]:
        """Return (state that is equal on all ranks, state of this rank). Tensors are not copied."""
        if self._shared_weight_names is None:
            self._classify_weights(parts)
        assert self._shared_weight_names is not None
        # An engine saves its optimizer's state, so such an optimizer gets only an empty entry.
        own: dict[str, Any] = {name: {} for name in sorted(self._engine_optimizer_names)}
        shared = {}
        placements = {}
        parts = self._without_engines_optimizers(parts)
        for name, part in parts.items():
            state, placements[name] = self._capture_part(name, parts)
            is_unchecked = name in self._unchecked_optimizer_names
            if is_unchecked and check_optimizer_state(name, part, state, parts.values()):
                self._unchecked_optimizer_names.remove(name)
            if isinstance(part, torch.nn.Module):
                # Split the module's state into shared weights and the rest. ``module_nodes``
                # converts DTensors and other tensor subclasses to the form in which they are saved.
                shared_keys = self._shared_weight_names.get(name, frozenset())
                shared[name] = module_nodes(
                    {key: value for key, value in state.items() if key in shared_keys}
                )
                own[name] = module_nodes(
                    {key: value for key, value in state.items() if key not in shared_keys}
                )
            elif self._is_shared_optimizer(part):
                shared[name] = state
            else:
                own[name] = state

        # The order of DDP's gradient buckets affects how sums round, so a restart needs it too.
        bucket_orders = {
            name: order.indices
            for name, order in self._bucket_orders.items()
            if order.indices is not None
        }
        rank_state = RankLocalState(
            own,
            self.random_state(),
            unsynced=list_unsynced(parts),
            buckets=bucket_orders,
            # After a resize, all ranks take these modules from rank 0.
            lead=self._modules_with_broadcast_buffers,
            requires_grad=self._requires_grad.state(),
            lora=self._lora_descriptions,
            pretrained=self._pretrained_descriptions,
            base_weights={name: base.fingerprints for name, base in self._base_weights.items()},
        )
        rank_state.on_device = {} if self.device.type == "cpu" else placements
        # With local SGD, even the "shared" state differs, so each rank must save its own copy.
        rank_state.has_own_replica = self._is_local_sgd
        return shared, rank_state

    def _classify_weights(self, parts: dict[str, Any]) -> None:
        """Find out which weights of the modules are equal on all ranks, for all later captures."""
        # Leave out flat modules: each rank holds its own shards of their weights.
        ordinary_modules = {
            name: part
            for name, part in parts.items()
            if isinstance(part, torch.nn.Module) and name not in self._flat_modules
        }
        shared_names = {
            name: self._find_shared_weight_names(part) for name, part in ordinary_modules.items()
        }
        self._shared_weight_names = shared_names
        # An optimizer is shared if it has only these parameters. ``_weight_names`` tells the
        # weights in a module's state from its other entries.
        self._shared_parameter_ids = set()
        self._weight_names = {}
        for name, part in ordinary_modules.items():
            module = unwrap_module(part)
            for key, parameter in module.named_parameters(remove_duplicate=False):
                if key in shared_names[name]:
                    self._shared_parameter_ids.add(id(parameter))
            self._weight_names[name] = weight_names(module)
        # DDP copies rank 0's buffers to all ranks in these modules, so a resize may do the same.
        self._modules_with_broadcast_buffers = []
        if not self._is_only_rank:
            self._modules_with_broadcast_buffers = [
                name
                for name, part in parts.items()
                if shared_names.get(name) and _broadcasts_buffers(part)
            ]
        # Snapshots carry these, so that a model can be exported without the script.
        self._lora_descriptions = describe_lora_adapters(parts)
        self._pretrained_descriptions = describe_pretrained_models(parts)

    def _is_shared_optimizer(self, part: Any) -> bool:
        """Return whether the part is an optimizer whose state is equal on all ranks."""
        # A ZeroRedundancyOptimizer keeps a different shard of its state on each rank.
        if not isinstance(part, torch.optim.Optimizer) or is_zero_optimizer(part):
            return False
        if self._is_only_rank:
            return True
        parameter_ids = set(map(id, list_parameters(part)))
        return parameter_ids <= self._shared_parameter_ids and is_replicating(part)

    def _capture_part(self, name: str, parts: dict[str, Any]) -> tuple[Any, DevicePlacement]:
        """Return the state of a part, and which of its tensors are on the device.

        The placement leaves out weights and their optimizer state, because they follow the model.
        """
        part = parts[name]
        if isinstance(part, torch.nn.Module):
            return self._capture_module(name, part)
        if isinstance(part, torch.optim.Optimizer):
            return self._capture_optimizer(part)
        return record_placement(capture_rest(part, parts.values()), self.device)

    def _capture_module(
        self, name: str, module: torch.nn.Module
    ) -> tuple[dict[str, Any], DevicePlacement]:
        """Return a module's state, and the placement of all tensors in it that are not weights."""
        weight_keys: Collection[str]
        if name in self._flat_modules:
            state = self._flat_modules[name].state()
            weight_keys = state.keys()
        else:
            state = module_state(unwrap_module(module))
            weight_keys = self._weight_names.get(name, frozenset())
        if name in self._base_weights:
            state = self._base_weights[name].leave_out(state)
        # Entries other than weights, such as extra state, may hold any tree. Make them savable.
        extras = {
            key: tensor_to_node(value) if isinstance(value, DTensor) else pack_sequences(value)
            for key, value in state.items()
            if key not in weight_keys
        }
        if name in self._engines:
            # Add the engine's master weights, moments and counters.
            extras |= self._engines[name].state()
        # Weights need no placement, because a restore reads them into the module's own tensors.
        extras, placement = record_placement(extras, self.device)
        return state | extras, placement

    def _capture_optimizer(
        self, optimizer: torch.optim.Optimizer
    ) -> tuple[dict[str, Any], DevicePlacement]:
        """Return an optimizer's state, and the placement of the tensors outside of "state"."""
        # The ``state_dict`` of a ZeroRedundancyOptimizer would need a collective.
        if is_zero_optimizer(optimizer):
            state = capture_zero_state(optimizer)
        else:
            state = optimizer_nodes(optimizer.state_dict())
        # accelerate keeps the gradient scaler in its optimizer, but not in that ``state_dict``.
        scaler = find_grad_scaler(optimizer)
        if scaler:
            state = state | {SCALER: scaler.state_dict()}
        # The tensors in "state" need no placement, because they follow their parameters.
        extras = {key: value for key, value in state.items() if key != "state"}
        extras, placement = record_placement(extras, self.device)
        return state | extras, placement

    def structure(self, parts: dict[str, Any]) -> PartStructure:
        """Return what each part must contain before its saved state fits."""
        structures = {}
        for name, part in self._without_engines_optimizers(parts).items():
            if isinstance(part, torch.nn.Module):
                structures[name] = module_structure(
                    self._flat_modules[name].contents()
                    if name in self._flat_modules
                    else module_state(unwrap_module(part))
                )
            elif isinstance(part, torch.optim.Optimizer):
                structures[name] = optimizer_structure(part)
        return structures

    def apply(
        self, parts: dict[str, Any], shared: dict[str, Any], rank_local: RankLocalState
    ) -> dict[str, Any]:
        """Restore the state and return the parts.

        A plain tree is replaced by the saved one. Raises StateError naming the part.
        """
        restored = dict(parts)
        for name, part in self._without_engines_optimizers(parts).items():
            kept = self._keep_base_weights(name, part, shared, rank_local)
            try:
                placement = rank_local.on_device.get(name, {})
                if isinstance(part, torch.nn.Module):
                    state = kept | shared.get(name, {}) | rank_local.parts.get(name, {})
                    with permit_own_pickles(state):
                        self._load_module(name, part, state, placement)
                else:
                    state = shared[name] if name in shared else rank_local.parts[name]
                    restored[name] = restore_torch_part(
                        part, state, placement, self.device, rank_local.replaced.get(name, ())
                    )
            except (StateError, RuntimeError, ValueError, KeyError) as error:
                raise StateError(
                    f"the saved state does not fit into {name}: {error}. "
                    "If the script changes its parts during training, "
                    "create them before run.restore as they were at step `run.steps`"
                ) from error
        # Make DDP build the same gradient buckets as before, so that sums round the same way. This
        # runs a backward pass and clears the gradients, so it must come first.
        for name, order in rank_local.buckets.items():
            if name in self._bucket_orders:
                self._bucket_orders[name].replay(order)
        self._accumulation.ignore_gradients()
        restore_unsynced(parts, rank_local.unsynced)
        if rank_local.window:
            from keepstep.older_data.gradient_windows import restore_window

            restore_window(parts, rank_local.window)
        self._requires_grad.apply(rank_local.requires_grad)
        # This comes last, because restoring a loader draws random numbers.
        self.set_random_state(rank_local.random)
        return restored

    def _keep_base_weights(
        self, name: str, part: Any, shared: dict[str, Any], rank_local: RankLocalState
    ) -> dict[str, Any]:
        """Return the live weights that the saved state has left out, for ``load_state_dict``.

        Raises StateError if they are not those of the saved training.
        """
        state, fingerprints = {}, {}
        if name in self._base_weights:
            state = module_state(unwrap_module(part))
            saved = shared.get(name, {}) | rank_local.parts.get(name, {})
            fingerprints = self._base_weights[name].find_missing(state, saved)
        check_base_weights(name, fingerprints, rank_local.base_weights.get(name, {}))
        return {key: state[key].detach() for key in fingerprints}

    def _load_module(
        self, name: str, module: torch.nn.Module, state: dict[str, Any], placement: DevicePlacement
    ) -> None:
        """Load saved state into a module.

        If the module is a DeepSpeed engine, the entry ENGINE has its master weights, moments and
        counters. We take that entry out first, because it is not part of the ``state_dict``.
        """
        if name in self._engines:
            self._engines[name].load(state.pop(ENGINE, None), placement, self.device)
        if name in self._flat_modules:
            self._flat_modules[name].load(state)
        else:
            load_module(unwrap_module(module), state, placement, self.device)

    def choose_samples(self, name: str, part: Any) -> LeafSelector | None:
        """Return a function that picks a few of the part's values, to verify a restart.

        With None, KeepStep picks them from the part's whole state, which is slower.
        """
        if name in self._engines:
            return choose_from_engine(self._engines[name])
        if name in self._engine_optimizer_names or is_dcp_holder(part):
            return lambda _: ()  # the samples of its engine, or of its members, cover it
        if isinstance(part, torch.nn.Module):
            return choose_from_module(part)
        # ``choose_from_optimizer`` reads both attributes, which a subclass may lack.
        is_ordinary_optimizer = (
            isinstance(part, torch.optim.Optimizer)
            and hasattr(part, "state")
            and hasattr(part, "param_groups")
        )
        return choose_from_optimizer(part) if is_ordinary_optimizer else None

    def is_window_open(self, parts: dict[str, Any]) -> bool:
        """Return whether the last step has left gradients that no update has used yet."""
        # A script may accumulate by running several backward passes before it calls
        # ``engine.step``, and DeepSpeed does not count those passes. We recognize this case by two
        # signs: no ``engine.step`` has followed the newest pass, and no optimizer has updated the
        # weights in the last training step.
        engine_is_accumulating = (
            any(engine.awaits_step() for engine in self._engines.values())
            and not self._accumulation.has_any_updated
        )
        return engine_is_accumulating or self._accumulation.is_window_open(parts)

    def lost_changes(self) -> list[str]:
        return [engine.passes.warning for engine in self._engines.values() if engine.passes.warning]

    def fixed_size(self) -> str | None:
        """Return why the state cannot resume with another number of ranks, or None if it can."""
        if self._ddp_names_on_subgroups:
            return (
                f"{self._ddp_names_on_subgroups[0]} uses DDP on a subgroup, "
                "so KeepStep cannot tell whose weights a rank needs after a resize"
            )
        flat_names = [*self._engines, *self._flat_modules]
        if flat_names:
            return f"{flat_names[0]} has flat shards that fit only {self._world_size} ranks"
        return None

    def watch_updates(self, on_update: Callable[[Any], None], on_step: Callable[[], None]) -> None:
        pid = os.getpid()

        def after_update(optimizer: torch.optim.Optimizer, args: Any, options: Any) -> None:
            # Stay out of a compiled graph. Forks inherit the hook.
            if not torch.compiler.is_compiling() and os.getpid() == pid:
                on_update(optimizer)

        register_optimizer_step_post_hook(after_update)
        self._on_step = on_step

    def step_finished(self) -> None:
        self._on_step()
        reshard_models()
        self._accumulation.step_finished()
        for order in self._bucket_orders.values():
            order.step_finished()

    def steady(self, parts: dict[str, Any]) -> list[torch.Tensor]:
        """Return the tensors that only an optimizer's update should change, if we can tell them.

        These are the weights and the optimizers' state. A snapshot may copy them in the background,
        until the next update begins.
        """
        # This tracker lists all parameters of the modules, also the frozen ones.
        weights: Sequence[torch.Tensor] = self._requires_grad.parameters()
        # Flattened parameters are stored in their module's shards, so take those instead.
        if self._flat_modules:
            weights = [
                *filterfalse(is_flattened, weights),
                *(shard for flat in self._flat_modules.values() for shard in flat.shards()),
            ]
        engine_tensors = [
            tensor for engine in self._engines.values() for tensor in engine.list_steady_tensors()
        ]
        return find_steady_tensors(weights, self._without_engines_optimizers(parts), engine_tensors)

    def announce(self, gate: CopyGate) -> contextlib.ExitStack | None:
        return announce_updates(gate)

    def count_device_updates(self) -> int:
        return self._accumulation.most_updates if self.queue else 0

    def has_tuned_kernels(self) -> bool:
        return self.device.type == "cuda" and bool(torch.backends.cudnn.benchmark)

    def changed_since_step(self) -> bool:
        return self._accumulation.changed_since_step

    def reseed(self, names: Collection[str], parts: dict[str, Any], rank: int) -> None:
        """Give a rank that a resize has added its own random numbers.

        It has restored the generators of another rank. So seed each one in ``names`` from one of
        its own draws and from ``rank``.
        """
        reseed_global_generators(names, rank)
        if "torch" in names:
            draw = int(torch.randint(2**62, (1,)))
            torch.default_generator.manual_seed(derive_seed(draw, rank))
        if self.device.type in names and self.device.type != "cpu":
            draw = int(torch.randint(2**62, (1,), device=self.device))
            torch.get_device_module(self.device).manual_seed(derive_seed(draw, rank))
        reseed_generators(names, parts, rank)

    def ranks_may_drift(self, parts: dict[str, Any]) -> bool:
        """Return whether ranks may be several steps apart."""
        return not self._is_only_rank and bool(list_unsynced(parts))

    def open_all_reduce(self) -> AllReduce:
        return partial(measurements.prepare_all_reduce, self.device)

    def gradient_bytes(self, parts: dict[str, Any]) -> int | None:
        return measurements.gradient_bytes(parts)

    def close(self) -> None:
        if self.timing:
            self.timing.close()
        if self._has_created_group and dist.is_initialized():
            dist.destroy_process_group()

    def _find_shared_weight_names(self, module: torch.nn.Module) -> frozenset[str]:
        """Return the names of the module's parameters that are equal on all ranks."""
        named_parameters = unwrap_module(module).named_parameters(remove_duplicate=False)
        wrapper = unwrap_compiled(module)
        # Without other ranks, or in a DeepSpeed engine that replicates the model, all of them are.
        if self._is_only_rank or (is_deepspeed_engine(wrapper) and is_replicated(wrapper)):
            return frozenset(name for name, _ in named_parameters)
        # Otherwise only DDP over all ranks keeps parameters equal. It does not for those that it
        # ignores, and a DTensor may hold another shard on each rank.
        if (
            not isinstance(wrapper, DistributedDataParallel)
            or wrapper.process_group.size() < self._world_size
        ):
            return frozenset()
        ids_ignored_by_ddp = {
            id(param)
            for name, param in wrapper.module.named_parameters(remove_duplicate=False)
            if name in wrapper.parameters_to_ignore
        }
        return frozenset(
            name
            for name, param in named_parameters
            if not isinstance(param, DTensor) and id(param) not in ids_ignored_by_ddp
        )

    def random_state(self) -> dict[str, Any]:
        return get_random_state() | get_torch_random_state(self.device)

    def set_random_state(self, state: dict[str, Any]) -> None:
        set_random_state(state)
        set_torch_random_state(self.device, state)


def _broadcasts_buffers(part: Any) -> bool:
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
    """Load saved state into an optimizer, a tree or another object. Return the restored part.

    A tree is a plain container or an array, without a ``state_dict``. ``places`` says which
    tensors go back to ``device``. We read into the part's existing tensors where we can, except
    at the paths in ``replaced``. There, training had swapped the original tensor for a new one.
    Other code may still use the original, so we must not overwrite it.
    """
    if isinstance(part, torch.optim.Optimizer):
        # The tensors in "state" need no placement, because they follow their parameters.
        extras = {key: value for key, value in state.items() if key != "state"}
        state = state | restore_placement(extras, places or {}, device)
        # We have added the gradient scaler to the state of an optimizer from accelerate.
        scaler_state = state.pop(SCALER, None)
        if scaler_state and (scaler := find_grad_scaler(part)):
            scaler.load_state_dict(scaler_state)
        load_optimizer(part, state, frozenset(replaced))
        return part
    state = complete_rest(part, state)
    if is_tree(part):
        # Deques and named tuples were saved in a packed form, so rebuild them.
        return unpack_sequences(
            restore_placement(state, places or {}, device, part, frozenset(replaced))
        )
    try:
        placed_state = restore_placement(state, places or {}, device)
    except torch.OutOfMemoryError:
        # The device has no room for a second copy, so the object must have its large tensors
        # already. Pass the state on the CPU, and let the object copy it into them.
        placed_state = restore_placement(state, {}, CPU)
    restored = restore_part(part, placed_state)
    if isinstance(part, DataLoader):
        # Create its iterator now, because that draws from the global random generators, which the
        # caller restores afterward.
        begin_restored_epoch(part, load_tree(state))
    return restored
