"""Fingerprints the weights before a script's first update. If a restart has the same ones, it has started over."""

from __future__ import annotations

import torch
import xxhash
from torch.optim.optimizer import Optimizer

from keepstep.protocol.protection import FirstUpdate

SAMPLE_SIZE = 64  # values of each parameter


class InitialWeights:
    """Create it before the update, and call ``describe`` after it. Both wait for the GPU."""

    def __init__(self, optimizer: Optimizer) -> None:
        self._has_optimizer_state = any(optimizer.state.values())
        self._samples = _sample_weights(optimizer)

    def describe(self, optimizer: Optimizer) -> FirstUpdate:
        """A script without a seed still begins with the same constant parameters, such as those of norms. So these get their own hash."""
        constants = {index: sample for index, sample in self._samples.items() if len(sample) > 1 and len(set(sample)) == 1}
        updated = _sample_weights(optimizer)
        constants_train = any(updated.get(index) != sample for index, sample in constants.items())
        evidence = (self._samples, constants) if constants_train else (self._samples,)
        fingerprints = tuple(xxhash.xxh64_hexdigest(repr(samples).encode()) for samples in evidence if samples)
        return FirstUpdate(fingerprints, self._has_optimizer_state)


def _sample_weights(optimizer: Optimizer) -> dict[int, list[float]]:
    """Return values of each trainable parameter by its index. Empty if they cannot be read."""
    try:
        if torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing():
            return {}
        parameters = (parameter for group in optimizer.param_groups for parameter in group["params"] if parameter.requires_grad)
        return {index: sample for index, sample in enumerate(map(_sample, parameters)) if sample}
    except Exception:  # subclasses of Tensor may support none of this
        return {}


def _sample(parameter: torch.Tensor) -> list[float]:
    tensor = parameter.detach()
    values = (tensor.to_local() if hasattr(tensor, "to_local") else tensor).flatten()
    sample: list[float] = values[:: len(values) // SAMPLE_SIZE + 1].tolist()
    return sample
