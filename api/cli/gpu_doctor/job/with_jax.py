"""Trains a deep residual network in JAX, with donated state. Without a GPU, it is tiny.

JAX takes the GPU's memory at its start, so a peak says nothing. We leave no room for a second copy
of the state instead.
"""

from functools import partial
from typing import Any

import doctor_plan
import jax
import jax.numpy as jnp

import keepstep

LAYERS = 16
BATCH = 64
ROOM = 0.9  # for a step, as a share of the state


def compute_loss(weights: list[Any], inputs: Any) -> Any:
    hidden = inputs
    for weight in weights:
        hidden = hidden + 0.1 * jnp.tanh(hidden @ weight.astype(jnp.bfloat16))
    return jnp.mean((hidden.astype(jnp.float32) - jnp.sin(inputs)) ** 2)


@partial(jax.jit, donate_argnums=0)
def train_step(state: dict[str, Any], step: int) -> dict[str, Any]:
    inputs = jax.random.normal(jax.random.key(step), (BATCH, len(state["weights"][0])), "bfloat16")
    gradients = jax.grad(compute_loss)(state["weights"], inputs)
    momentum = jax.tree.map(lambda old, new: 0.9 * old + new, state["momentum"], gradients)
    weights = jax.tree.map(lambda old, update: old - 0.1 * update, state["weights"], momentum)
    return {"weights": weights, "momentum": momentum}


def build_state(width: int) -> dict[str, Any]:
    keys = jax.random.split(jax.random.key(0), LAYERS)
    weights = [jax.random.normal(key, (width, width)) / width**0.5 for key in keys]
    return {"weights": weights, "momentum": jax.tree.map(jnp.zeros_like, weights)}


def fill_device(state: dict[str, Any]) -> Any:
    memory = jax.local_devices()[0].memory_stats() or {}
    free_bytes = memory.get("bytes_limit", 0) - memory.get("bytes_in_use", 0)
    room_bytes = int(ROOM * sum(array.nbytes for array in jax.tree.leaves(state)))
    return jnp.empty(max(0, free_bytes - room_bytes), jnp.uint8)


if __name__ == "__main__":
    run = keepstep.start("jax")
    state = build_state(32 if jax.default_backend() == "cpu" else 4096)
    ballast = fill_device(state)
    state = run.restore(state=state).state
    while run.steps < doctor_plan.STEPS:
        state = jax.block_until_ready(train_step(state, run.steps))
        doctor_plan.finish_step(run.steps + 1)
        run.step(state=state)
