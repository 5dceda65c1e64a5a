"""Leaves the weights of a quantized base model out of snapshots, because the script loads them.

That applies to each frozen, quantized parameter of a tensor type that we cannot save. A snapshot
has only their fingerprints, and a restore compares those with what the script has loaded.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from functools import partial
from typing import Any

import torch
from torch.nn.parameter import is_lazy

from keepstep.frameworks.pytorch.state.extra_state import is_extra_state
from keepstep.frameworks.pytorch.state.tensor_subclasses import PLAIN_TENSOR_TYPES
from keepstep.snapshot.writing.fingerprints import fingerprint_tensors
from keepstep.state.arrays import inner_tensors, memory_span
from keepstep.state.tree import StateError

# Scales come from sums, which another kind of GPU rounds differently.
SCALE_TOLERANCE = 1e-3
OTHER_BASE = (
    "the frozen weight {key} of {part} differs from the one in the saved training. "
    "KeepStep does not save quantized weights, because your script loads them. Load the same "
    "revision of the base model, quantize it the same way before run.restore, and do not change "
    "it in training"
)


def check_base_weights(
    name: str, live: Mapping[str, list[Any]], saved: Mapping[str, list[Any]]
) -> None:
    """Raise StateError unless the part ``name`` has the saved ``BaseWeights.fingerprints``."""
    for key in {**saved, **live}:
        live_bits, *live_sums = live.get(key, [None])
        saved_bits, *saved_sums = saved.get(key, [None])
        has_same_scales = len(live_sums) == len(saved_sums) and all(
            map(partial(math.isclose, rel_tol=SCALE_TOLERANCE), live_sums, saved_sums)
        )
        if live_bits != saved_bits or not has_same_scales:
            raise StateError(OTHER_BASE.format(key=key, part=name))


def list_base_weights(module: torch.nn.Module) -> list[torch.nn.Parameter]:
    """Return the frozen, quantized parameters of a tensor type that we cannot save."""
    return [
        param
        for param in module.parameters()
        if type(param) not in PLAIN_TENSOR_TYPES
        and not (param.requires_grad or is_lazy(param) or inner_tensors(param))
        and _is_quantized(param)
    ]


def _is_quantized(param: torch.nn.Parameter) -> bool:
    """Training may change any other frozen weight unseen, as in a teacher's average."""
    is_packed = hasattr(param, "quant_state")  # FSDP needs its 4 bits stored as floats
    return is_packed or param.element_size() == 1 or not param.is_floating_point()


class BaseWeights:
    """The base weights of a module. ``state`` is its current ``state_dict``."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        self._keys: dict[str, list[str]] = {}  # see ``_group_keys``
        self._versions: list[Any] = []
        self.fingerprints: dict[str, list[Any]] = {}  # by key, as of the last ``leave_out``

    def leave_out(self, state: dict[str, Any]) -> dict[str, Any]:
        """Return the state without the base weights and their scales.

        We read the weights only at first, and after the script has replaced or changed one.
        Raises StateError if it differs then, because no restart could load it.
        """
        weights = list_base_weights(self._module)
        versions = [(memory_span(each), each.is_inference() or each._version) for each in weights]
        if versions != self._versions:
            self._keys = self._group_keys(state, {span for span, _ in versions})
            fingerprints = self._take_fingerprints(state)
            check_base_weights("the model", fingerprints, self.fingerprints or fingerprints)
            self.fingerprints = fingerprints
            self._versions = versions
        left_out = {key for keys in self._keys.values() for key in keys}
        return {key: value for key, value in state.items() if key not in left_out}

    def find_missing(self, state: dict[str, Any], saved: Mapping[str, Any]) -> dict[str, list[Any]]:
        """Return the fingerprints of the weights that ``saved`` does not have with their scales."""
        self.leave_out(state)
        missing = [key for key, keys in self._keys.items() if not saved.keys() >= set(keys)]
        return {key: self.fingerprints[key] for key in missing}

    def _group_keys(self, state: dict[str, Any], spans: set[Any]) -> dict[str, list[str]]:
        """Return by the key of each base weight all keys that belong to it, its own first.

        Those are the tensors of its layer that are neither parameters, buffers nor extra state.
        """
        registered = (*self._module.parameters(), *torch.nn.Module.buffers(self._module))
        registered_spans = {memory_span(each) for each in registered if not is_lazy(each)}
        tensors = {
            key: memory_span(value) for key, value in state.items() if torch.is_tensor(value)
        }
        groups = {key: [key] for key, span in tensors.items() if span and span in spans}
        by_layer = {key.rpartition(".")[0]: keys for key, keys in groups.items()}
        for key, span in tensors.items():
            if span not in registered_spans and not is_extra_state(key):
                # It is named "layer.scale", or "layer.weight.scale" with any number of dots.
                parents = (key.rsplit(".", depth)[0] for depth in range(1, key.count(".") + 1))
                owners = [*map(groups.get, parents), by_layer.get(key.rpartition(".")[0])]
                next(filter(None, owners), []).append(key)
        return groups

    def _take_fingerprints(self, state: dict[str, Any]) -> dict[str, list[Any]]:
        """Return by key the weight's fingerprint, and then the sum of each tensor of scales.

        The fingerprint alone is the same for any multiple of a quantized weight.
        """
        fingerprints = {}
        for key, (_, *scale_keys) in self._keys.items():
            weight = state[key].detach()
            # Without memory on its device, take the same fingerprint on the host.
            bits = fingerprint_tensors({0: weight}) or fingerprint_tensors({0: weight.cpu()})
            scales = [state[each] for each in scale_keys if state[each].is_floating_point()]
            fingerprints[key] = [bits[0], *(float(each.float().abs().sum()) for each in scales)]
        return fingerprints
