"""Notices draws from the global random generators, which a seek in a stream would not repeat."""

from __future__ import annotations

import os
import random
import sys
from pathlib import Path
from typing import Any

from keepstep.protocol.notes import leave_note
from keepstep.protocol.reasons import EventReason
from keepstep.system.accelerators.torch_build import accelerator_type


def global_generator_states() -> dict[str, Any]:
    """Return the states of the global generators of Python, NumPy and torch, as far as these are
    loaded.
    """
    states: dict[str, Any] = {"python": random.getstate()}
    numpy = sys.modules.get("numpy.random")
    if numpy:
        # The state mixes an array with plain values. Bytes and texts can be compared with ``!=``.
        states["numpy"] = [
            getattr(value, "tobytes", value.__repr__)() for value in numpy.get_state()
        ]
    torch = sys.modules.get("torch")
    if torch:
        states["torch"] = torch.get_rng_state().numpy().tobytes()
    accelerator = accelerator_type()
    if accelerator:
        device_module = sys.modules["torch"].get_device_module(accelerator)
        if hasattr(device_module, "is_initialized") and device_module.is_initialized():
            # Read all devices, because each thread has its own current one.
            states[accelerator] = [
                device_module.get_rng_state(index).numpy().tobytes()
                for index in range(device_module.device_count())
            ]
    return states


def has_drawn(before: dict[str, Any] | None, now: dict[str, Any]) -> bool:
    """Return whether a generator has moved between two results of ``global_generator_states``."""
    return before is not None and any(state != now[name] for name, state in before.items())


def warn_from_spawned_worker(warning: str) -> None:
    """Print a warning in a loader's worker that is not a fork, and leave it for the agent.

    Only forks inherit the ``Run`` through which we usually warn. From Python 3.14 on, workers are
    not forks by default.
    """
    text = warning.format(name="a loader")
    print(f"keepstep: {text}", flush=True)
    shm = os.environ.get("KEEPSTEP_SHM")
    if shm:
        leave_note(
            Path(shm),
            int(os.environ.get("KEEPSTEP_RANK", 0)),
            EventReason.STATE_NOT_SAVED,
            text,  # the key: of the notes with the same key, only the first is kept
            text,
        )
