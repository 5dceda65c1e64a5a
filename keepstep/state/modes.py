"""Follows whether each torch module is in training or evaluation mode. A ``state_dict`` omits that.

A part's modes are one text, with a character for each submodule: "1" for training, "0" for
evaluation, and "-" if it has the mode that the script had built it with.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from keepstep.state.arrays import isinstance_by_name

AS_BUILT = "-"


class ModuleModes:
    """The modes of the modules among ``parts``. Create it before the restore."""

    def __init__(self, parts: Mapping[str, Any]) -> None:
        self._modules: dict[str, list[Any]] = {}
        self._built: dict[str, list[bool]] = {}
        self.follow(parts)

    def follow(self, parts: Mapping[str, Any]) -> None:
        """Follow these parts from now on. Call it again if one is replaced."""
        self._modules = {
            name: list(part.modules())
            for name, part in parts.items()
            if isinstance_by_name(part, "torch.nn.Module")
        }
        self.record()
        self._built = self._recorded | self._built

    def record(self) -> None:
        """Note the current modes. A last snapshot must not get those of a test after training."""
        self._recorded = {
            name: [module.training for module in modules] for name, modules in self._modules.items()
        }

    def count_training(self) -> dict[str, int]:
        """Return how many modules of each part were recorded in training mode."""
        return {name: sum(modes) for name, modes in self._recorded.items()}

    def state(self) -> dict[str, str]:
        """Return the recorded modes."""
        return {
            name: "".join(
                AS_BUILT if mode == built else str(int(mode))
                for mode, built in zip(modes, self._built[name], strict=False)
            )
            for name, modes in self._recorded.items()
        }

    def load(self, state: Mapping[str, str]) -> None:
        """Set the modes from a result of ``state``. Skip a part with other submodules."""
        for name, modules in self._modules.items():
            if len(state.get(name, "")) == len(modules):
                # ``train()`` would also set the children, and an override may change weights.
                for module, built, mode in zip(
                    modules, self._built[name], state[name], strict=False
                ):
                    module.training = built if mode == AS_BUILT else mode == "1"
        self.record()
