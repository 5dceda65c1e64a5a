"""Saves what a DeepSpeed engine holds besides its module: master weights, moments, loss scale,
schedule and counters.

Each update copies the master weights over the module's, so the module alone would lose all
training. Each rank saves its flat partitions as they are, without a collective. They fit only the
same number of ranks.

The module's weights are saved too, not derived, because scripts may clamp them after an update.

The "wrapper" is DeepSpeed's optimizer around the script's one. The "base" optimizers inside it do
the actual updates. "Moments" are their state for each master weight.
"""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import Any

import torch
import torch.distributed as dist

from keepstep.frameworks.pytorch.state.fsdp import find_changed_copy
from keepstep.frameworks.pytorch.state.placement import DevicePlacement, restore_placement
from keepstep.frameworks.pytorch.state.sharded import list_parameters, match_strides
from keepstep.frameworks.pytorch.wrappers import (
    ACCELERATE_OPTIMIZER,
    is_deepspeed_engine,
    unwrap_compiled,
)
from keepstep.patches.pytorch import ENGINE_STATE
from keepstep.state.arrays import isinstance_by_name
from keepstep.state.in_place import write_in_place
from keepstep.state.shards import ENGINE
from keepstep.state.tree import StateError

OPTIMIZER_WRAPPER = "deepspeed.runtime.base_optimizer.DeepSpeedOptimizer"
COUNTERS = ("global_steps", "global_samples", "micro_steps", "skipped_steps")
# A fixed loss scale has only some of these.
LOSS_SCALE_FIELDS = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
# By wrapper: where it lists the parameters in the order of its master weights.
PARAMETER_GROUP_ATTRIBUTES = {
    "DeepSpeedZeroOptimizer": "round_robin_bit16_groups",
    "BF16_Optimizer": "bf16_groups",
}
# We look for weights that were changed by hand after the first few updates, and then now and then.
CHECK_FIRST = 3
CHECK_EVERY = 100
CHANGED_COPY = (
    "Your script changed {} outside GatheredParameters. "
    "ZeRO 3 keeps that change only in a temporary copy, so a restart loses it. "
    "Change it inside `with deepspeed.zero.GatheredParameters(param, modifier_rank=0)`"
)


def _manages_accumulation(engine: Any) -> bool:
    """Whether the engine decides which ``step`` updates.

    Newer versions can leave that to the script.
    """
    return not hasattr(type(engine), "managed_gradient_accumulation") or bool(
        engine.managed_gradient_accumulation()
    )


def has_open_window(engine: Any) -> bool:
    """Return whether the engine has accumulated gradients that no update has used yet.

    Where to look depends on who decides when to update: accelerate, the script, or the engine with
    its own count of passes. The three cases below are in that order.
    """
    if engine._is_gradient_accumulation_boundary is not None:  # accelerate sets it for each batch
        return not engine._is_gradient_accumulation_boundary
    if not _manages_accumulation(engine):
        return bool(engine._unmanaged_backward_count)
    return bool(engine.micro_steps % engine.gradient_accumulation_steps())


def is_replicated(engine: Any) -> bool:
    """Whether all ranks hold the same whole parameters."""
    return engine.dp_world_size == dist.get_world_size() and not (
        engine.has_moe_layers or engine.zero_optimization_partition_weights()
    )


def find_engine_state(part: Any) -> DeepSpeedState | None:
    """Return the state of an engine that trains; None for any other part. Raises StateError."""
    engine = unwrap_compiled(part)
    if not is_deepspeed_engine(engine):
        return None
    ENGINE_STATE.check(DeepSpeedEngine=engine)
    return None if engine.basic_optimizer is None else DeepSpeedState(engine)


def is_saved_by(engines: Mapping[str, DeepSpeedState], part: Any) -> bool:
    """Return whether the part is an optimizer that one of these engines saves.

    Raises StateError for an optimizer or a module that DeepSpeed trains, if the script has not
    passed its engine to ``run.restore``.
    """
    inner = part.optimizer if isinstance_by_name(part, ACCELERATE_OPTIMIZER) else part
    if any(inner is each for engine in engines.values() for each in engine.optimizers):
        return True
    # Check a module only if no engine was passed. Otherwise it may be a model that an earlier
    # training of the script has left.
    params = part.parameters() if isinstance(part, torch.nn.Module) and not engines else ()
    # DeepSpeed leaves one of these attributes on the parameters that it trains.
    has_deepspeed_params = any(
        "get_full_hp_param" in vars(param) or vars(param).get("_z3_optimizer") for param in params
    )
    if isinstance_by_name(inner, OPTIMIZER_WRAPPER) or has_deepspeed_params:
        raise StateError(
            "DeepSpeed trains it, and keeps the real weights in its engine. "
            "Pass that engine: run.restore(model=engine)"
        )
    return False


class ForwardPassWatch:
    """Watches the forward passes of an engine that record gradients.

    ``warning`` describes a change that a restart would lose.
    """

    def __init__(self, engine: Any) -> None:
        self.warning: str | None = None
        self.micro_step: int | None = None  # of the newest pass
        self._last_seen_update = None
        self._updates_seen = 0
        # With these options, gathering rounds the weights, so they would differ from their shards.
        uses_autocast = (
            hasattr(engine, "torch_autocast_enabled") and engine.torch_autocast_enabled()
        )
        is_lossy = uses_autocast or engine.zero_quantized_weights()
        self._compares_weights = engine.zero_optimization_partition_weights() and not is_lossy
        engine.keepstep_passes = self
        engine.register_forward_pre_hook(torch.compiler.disable(self._before_forward))

    def _before_forward(self, engine: Any, _: Any) -> None:
        """Note a training pass, and now and then look for weights that the script has changed.

        With ZeRO 3, a change outside ``GatheredParameters`` reaches only a temporary copy, and is
        never saved. Comparing that copy waits for the device. So we do it only in the first pass
        after an update: for the first few updates, and then for every ``CHECK_EVERY``-th.
        """
        if not torch.is_grad_enabled():
            return
        # ``engine.step`` raises this counter, so ``awaits_step`` can tell whether one has followed.
        self.micro_step = engine.micro_steps
        if (
            not self._compares_weights
            or self.warning
            or self._last_seen_update == engine.global_steps
        ):
            return
        is_due = self._updates_seen <= CHECK_FIRST or engine.global_steps % CHECK_EVERY == 0
        self._last_seen_update = engine.global_steps
        self._updates_seen += 1
        if is_due and (name := find_changed_copy(engine.module)):
            self.warning = CHANGED_COPY.format(name)


class DeepSpeedState:
    """Saves and restores what a DeepSpeed engine holds besides its module.

    ``optimizers`` has all objects that a script may know as the engine's optimizer. The constructor
    raises StateError for an engine that we cannot save.
    """

    def __init__(self, engine: Any) -> None:
        self._engine = engine
        self.module = engine.module
        # DeepSpeed's optimizer around the script's. There is none with fp32 and without ZeRO.
        self._wrapper: Any = (
            None if engine.optimizer is engine.basic_optimizer else engine.optimizer
        )
        if self._wrapper is not None:
            _check_wrapper(self._wrapper)
        # These do the actual updates. The second one serves a partial offload.
        bases = (
            getattr(self._wrapper, "optimizer", engine.optimizer),
            getattr(self._wrapper, "backup_optimizer", None),
        )
        self._base_optimizers = [base for base in bases if base is not None]
        self.optimizers = [engine.optimizer, engine.basic_optimizer, *self._base_optimizers]
        self._layout = self._describe_layout()
        # This optimizer keeps beta ** step as a running product, which rounds differently than the
        # power that it computes after a restart. The hook makes it compute the power in every step.
        if isinstance_by_name(self._base_optimizers[0], "deepspeed.ops.adam.DeepSpeedCPUAdam"):
            ENGINE_STATE.check(DeepSpeedCPUAdam=self._base_optimizers[0])
            self._base_optimizers[0].register_step_pre_hook(_reset_beta_powers)
        # Reuse the engine's watch, so that it gets only one hook.
        self.passes: ForwardPassWatch = vars(engine).get("keepstep_passes") or ForwardPassWatch(
            engine
        )

    def awaits_step(self) -> bool:
        """Whether no ``engine.step`` has followed the newest pass.

        A script may accumulate in this way, which the engine does not count.
        """
        return bool(self.passes.micro_step == self._engine.micro_steps)

    def _describe_layout(self) -> dict[str, Any]:
        """Return what must stay the same for the flat partitions to keep their meaning."""
        names = {id(param): name for name, param in self.module.named_parameters()}
        # Find the parameters in the order in which they were flattened. Each class of wrapper lists
        # them in another attribute. Without a wrapper, take the optimizer's own.
        attribute = PARAMETER_GROUP_ATTRIBUTES.get(type(self._wrapper).__name__, "fp16_groups")
        groups = getattr(self._wrapper, attribute, None) or [self.list_updated_tensors()]
        order = (
            [[names.get(id(param)) for param in group] for group in groups],
            getattr(self._wrapper, "round_robin_bit16_offsets", None),
        )
        return {
            "number of ranks": dist.get_world_size(),
            "optimizer": type(self._engine.optimizer).__name__,
            "checksum of the trained parameters and their order": zlib.crc32(repr(order).encode()),
        }

    def list_updated_tensors(self) -> list[torch.Tensor]:
        """Return the tensors that the optimizer updates.

        In ZeRO 3 we take them from the wrapper, because the optimizer's groups are empty between
        updates.
        """
        return getattr(self._wrapper, "fp32_partitioned_groups_flat", None) or list_parameters(
            self._base_optimizers[0]
        )

    def _get_masters_and_moments(self) -> dict[str, Any]:
        """Return the live master weights, and each base optimizer's state for each of them."""
        updated = self.list_updated_tensors()
        moments = [
            [dict(base.state.get(each, {})) for each in updated] for base in self._base_optimizers
        ]
        return {"masters": [] if self._wrapper is None else list(updated), "moments": moments}

    def list_steady_tensors(self) -> list[torch.Tensor]:
        """Return the master weights and the moments, which only an update changes."""
        live = self._get_masters_and_moments()
        tensors = list(live["masters"])
        for parameter_states in live["moments"]:
            for state in parameter_states:
                tensors.extend(filter(torch.is_tensor, state.values()))
        return tensors

    def _get_loss_scaler_fields(self) -> dict[str, Any]:
        """Return the loss scaler's own ``__dict__``, so that a change to the result changes it."""
        return {} if self._wrapper is None else vars(_find_loss_scaler(self._wrapper))

    def _get_scheduler_and_scaler(self) -> dict[str, Any]:
        """Return the learning rate scheduler and torch's gradient scaler by name, if they exist.

        With torch's autocast, the engine holds that scaler without ZeRO, and the wrapper with ZeRO.
        """
        scaler = getattr(self._engine, "torch_autocast_z0_gradscaler", None) or getattr(
            self._wrapper, "torch_autocast_gradscaler", None
        )
        return {
            name: each
            for name, each in {"scheduler": self._engine.lr_scheduler, "scaler": scaler}.items()
            if each is not None
        }

    def state(self) -> dict[str, Any]:
        """Return an entry for the state of the engine's module. Tensors are not copied."""
        if getattr(self._wrapper, "offloaded_states", None):
            raise StateError(
                "run.step: engine.offload_states has moved the state away. "
                "Call run.step before it, or after reload_states"
            )
        settings_and_counters = {
            "layout": self._layout,
            "groups": [
                [
                    {key: group[key] for key in group if key != "params"}
                    for group in base.param_groups
                ]
                for base in self._base_optimizers
            ],
            "scale": {
                name: value
                for name, value in self._get_loss_scaler_fields().items()
                if name in LOSS_SCALE_FIELDS
            },
            "counters": {name: getattr(self._engine, name) for name in COUNTERS},
        }
        state = self._get_masters_and_moments() | settings_and_counters
        for name, helper in self._get_scheduler_and_scaler().items():
            state[name] = helper.state_dict()
        return {ENGINE: state}

    def load(
        self, saved: dict[str, Any] | None, places: DevicePlacement, device: torch.device
    ) -> None:
        """Load the entry ``ENGINE`` that ``state`` has returned. Raises StateError, KeyError."""
        if saved is None:
            raise StateError(
                "it was saved without a DeepSpeed engine. "
                "Export its weights, and load them before deepspeed.initialize"
            )
        for name, current in self._layout.items():
            if saved["layout"][name] != current:
                raise StateError(
                    f"the {name} was {saved['layout'][name]}, but is now {current}. "
                    "DeepSpeed's partitions need the same one"
                )
        live = self._get_masters_and_moments()
        # Read the saved tensors straight into the live ones where they fit. ``places`` says which
        # of the others go to ``device``. Its paths begin with ENGINE.
        state = restore_placement({ENGINE: saved}, places, device, {ENGINE: live})[ENGINE]
        for master, saved_master in zip(live["masters"], state["masters"], strict=True):
            if not write_in_place(master, saved_master):
                raise StateError(
                    "DeepSpeed's master weights had another size or type. "
                    "Keep the model and the precision"
                )
        self._load_base_optimizers(state)
        # A checkpoint may come from anyone, so set only the fields that we save ourselves.
        self._get_loss_scaler_fields().update(
            {name: value for name, value in state["scale"].items() if name in LOSS_SCALE_FIELDS}
        )
        vars(self._engine).update(
            {name: value for name, value in state["counters"].items() if name in COUNTERS}
        )
        for name, helper in self._get_scheduler_and_scaler().items():
            helper.load_state_dict(state[name])

    def _load_base_optimizers(self, state: dict[str, Any]) -> None:
        """Give each base optimizer its saved moments and the settings of its groups."""
        for optimizer, parameter_states, saved_groups in zip(
            self._base_optimizers, state["moments"], state["groups"], strict=True
        ):
            for param, parameter_state in zip(
                self.list_updated_tensors(), parameter_states, strict=True
            ):
                optimizer.state[param] = {
                    key: _move_to_parameter(param, value) for key, value in parameter_state.items()
                }
            for group, saved_group in zip(optimizer.param_groups, saved_groups, strict=True):
                group.update(saved_group)


def _check_wrapper(wrapper: Any) -> None:
    """Raise unless we can save this DeepSpeed optimizer, in this version and configuration."""
    kind = type(wrapper).__name__
    # ``needs`` lists each class that we can save, with the private names that we use in it.
    if kind not in ENGINE_STATE.needs:
        raise StateError(
            f"KeepStep cannot save DeepSpeed's {kind}. "
            "Use plain ZeRO, with or without offload_optimizer"
        )
    ENGINE_STATE.check(**{kind: wrapper})
    if kind != "BF16_Optimizer":  # that one scales no loss
        ENGINE_STATE.check(LossScaler=_find_loss_scaler(wrapper))
    if getattr(wrapper, "swap_optimizer", False) or getattr(
        wrapper, "params_in_nvme_and_cpu", False
    ):
        raise StateError(
            "KeepStep cannot save what DeepSpeed offloads to NVMe. Offload to the device `cpu`"
        )


def _find_loss_scaler(wrapper: Any) -> Any:
    """Return the object that has the fields ``LOSS_SCALE_FIELDS``.

    In older versions, an fp16 optimizer without ZeRO has them itself.
    """
    return getattr(wrapper, "loss_scaler", None) or getattr(wrapper, "loss_scale_config", wrapper)


def _move_to_parameter(param: torch.Tensor, value: Any) -> Any:
    """Give a value of the optimizer's state the device and the strides of its parameter.

    A retry may have turned offloading on or off, and fused optimizers rely on the strides. A value
    without the parameter's shape, such as the step count, stays as it is.
    """
    return (
        match_strides(param, value.to(param.device))
        if torch.is_tensor(value) and value.shape == param.shape
        else value
    )


def _reset_beta_powers(optimizer: Any, *_: Any) -> None:
    """Make DeepSpeedCPUAdam compute beta ** step, as it does after a restart.

    Otherwise its C++ code keeps a product, which rounds.
    """
    dummies = torch.zeros(4, 1, dtype=torch.float32, device="cpu")
    # An update of dummies with other betas (here 0.0) resets the product.
    optimizer.ds_opt_adam.adam_update(optimizer.opt_id, 1, 0.0, 0.0, 0.0, 1.0, 0.0, False, *dummies)
