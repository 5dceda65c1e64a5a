"""Stops a rank of a GPU job before JAX falls back to the CPU, also in scripts that never import KeepStep."""

from __future__ import annotations

from typing import Any

import jax

from keepstep.accelerators.presence import given_gpus, require_gpus
from keepstep.patches.jax import GPU_CHECK
from keepstep.protocol.rank_config import read_environment


def check_at_first_use() -> None:
    """Check the GPUs when JAX starts its backends. Any earlier would start them before the script can configure them."""
    GPU_CHECK.check(jax=jax)
    original = jax._src.xla_bridge.backends

    def checked() -> Any:
        backends = original()
        if given_gpus() is not None:
            if not jax.config.jax_platforms:  # else the user has chosen, and JAX raises an error by itself
                seen = sum(backend.local_device_count() for name, backend in backends.items() if name != "cpu")
                require_gpus("JAX", seen, shares=read_environment().place.local_world_size)
            undo.close()
        return backends

    undo = GPU_CHECK.replace(jax._src.xla_bridge, backends=checked)  # ``wrap`` would swallow the error about missing GPUs
