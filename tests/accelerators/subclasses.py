"""Tensor subclasses like those of libraries for low precision."""

from enum import Enum
from typing import NamedTuple

import torch
from torch.utils._pytree import tree_map_only

aten = torch.ops.aten
KEEP_WRAPPER = {aten.detach, aten.empty_like, aten.new_zeros, aten.slice, aten.copy_, aten.view, aten.as_strided, aten._to_copy, aten.split}


class Rounding(Enum):
    NEAREST = 1


class Recipe(NamedTuple):
    rounding: Rounding
    dtype: torch.dtype


class Wrapped(torch.Tensor):
    """Holds one tensor of its own form, like a weight that becomes float8 for its all-gather."""

    def __new__(cls, inner, recipe=None):
        return cls._make_wrapper_subclass(cls, inner.shape, strides=inner.stride(), dtype=inner.dtype, device=inner.device)

    def __init__(self, inner, recipe=None):
        self.inner, self.recipe = inner, recipe or Recipe(Rounding.NEAREST, torch.float8_e4m3fn)

    def __tensor_flatten__(self):
        return ["inner"], {"recipe": self.recipe}

    @staticmethod
    def __tensor_unflatten__(tensors, settings, shape, stride):
        return Wrapped(tensors["inner"], settings["recipe"])

    @classmethod
    def __torch_dispatch__(cls, op, types, args, options=None):
        args, options = tree_map_only(cls, lambda one: one.inner, (args, options or {}))
        result = op(*args, **options)
        return tree_map_only(torch.Tensor, cls, result) if op.overloadpacket in KEEP_WRAPPER | {aten.clone} else result


class Quantized(torch.Tensor):
    """Holds 8-bit codes and one scale. Every copy quantizes again, so it loses bits."""

    def __new__(cls, codes, scale):
        return cls._make_wrapper_subclass(cls, codes.shape, dtype=torch.float32, device=codes.device)

    def __init__(self, codes, scale):
        self.codes, self.scale = codes, scale

    @classmethod
    def of(cls, values):
        scale = values.abs().max().reshape(1) / 100 + 1e-3
        return cls((values / scale).round().to(torch.int8), scale)

    def __tensor_flatten__(self):
        return ["codes", "scale"], None

    @staticmethod
    def __tensor_unflatten__(tensors, settings, shape, stride):
        return Quantized(**tensors)

    @classmethod
    def __torch_dispatch__(cls, op, types, args, options=None):
        if op.overloadpacket in (aten.detach, aten.view):
            return cls(op(args[0].codes, *args[1:]), args[0].scale)
        values, options = tree_map_only(cls, lambda one: one.codes * one.scale, (args, options or {}))
        result = op(*values, **options)
        if not (op._schema.is_mutable and isinstance(args[0], cls)):
            return result
        fresh = cls.of(result)
        args[0].codes.copy_(fresh.codes), args[0].scale.copy_(fresh.scale)
        return args[0]


class LowBitMomentum(torch.optim.Optimizer):
    """Creates its quantized state at the first step, as shards if the parameters are."""

    def __init__(self, params):
        super().__init__(params, {"lr": 0.1})

    @torch.no_grad()
    def step(self):
        for param in self.param_groups[0]["params"]:
            local, grad = (getattr(one, "_local_tensor", one) for one in (param, param.grad))
            if not (state := self.state[param]):
                zeros = Quantized.of(torch.zeros_like(grad))
                form = {"shape": param.shape, "stride": param.stride()}
                state["momentum"] = zeros if local is param else param.from_local(zeros, param.device_mesh, param.placements, **form)
            momentum = getattr(state["momentum"], "_local_tensor", state["momentum"])
            local.sub_(momentum.lerp_(grad, 0.5) * 0.1)
